//! A dedicated disk for one member: a file system on a loop device that can be filled, frozen, failed or
//! throttled.
//!
//! Throttling uses a cgroup (v1 or v2) that limits write operations per second on the device. It needs a
//! dedicated device, because on a shared file system it would stall the journal and with it every process.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::thread::gettid;

use crate::harness::network::run;

/// The size of the file system. It must hold the WAL with its next segment, the store, an incoming Raft
/// snapshot, and the store that is built from that snapshot.
const SIZE_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 4096;
const FILLER: &str = "filler";
/// For cgroup v1 and v2: the mount point, the file that limits write operations, and the key before the
/// limit.
const CGROUPS: [(&str, &str, &str); 2] = [
    ("/sys/fs/cgroup/blkio", "blkio.throttle.write_iops_device", ""),
    ("/sys/fs/cgroup", "io.max", "wiops="),
];

/// A mounted file system in an image file. It is unmounted on drop.
#[derive(Debug)]
pub struct Disk {
    dir: PathBuf,
    /// The throttling cgroup, the name of its limit file, and the text to write before the limit.
    slow: Option<(PathBuf, &'static str, String)>,
}

impl Disk {
    /// Creates an ext4 file system and mounts it at `dir`.
    ///
    /// If this process is killed, the mount remains unless the process has a private mount namespace.
    ///
    /// # Errors
    ///
    /// Fails if the image cannot be created or mounted, for example without root privileges.
    pub fn mount(dir: &Path) -> io::Result<Disk> {
        // Reserve no blocks for root, so that the disk is equally full for every user.
        Disk::mount_with(dir, "mkfs.ext4", &["-F", "-m", "0"])
    }

    /// Works like [`Disk::mount`], with the file system that the program `mkfs` creates with `options`.
    ///
    /// # Errors
    ///
    /// Fails if the image cannot be created or mounted.
    pub fn mount_with(dir: &Path, mkfs: &str, options: &[&str]) -> io::Result<Disk> {
        let image = dir.with_extension("img");
        File::create(&image)?.set_len(SIZE_BYTES)?;
        let (image, at) = (image.display().to_string(), dir.display().to_string());
        run(mkfs, &[options, &["-q", &image]].concat())?;
        fs::create_dir_all(dir)?;
        run("mount", &["-o", "loop", &image, &at])?;
        let mut disk = Disk { dir: dir.to_path_buf(), slow: None };
        disk.slow = disk.create_cgroup()?;
        Ok(disk)
    }

    /// Creates a cgroup that can throttle this disk, if the kernel supports one.
    fn create_cgroup(&self) -> io::Result<Option<(PathBuf, &'static str, String)>> {
        let mounts = fs::read_to_string("/proc/thread-self/mounts")?;
        let at = self.dir.display().to_string();
        let device = mounts.lines().find_map(|line| {
            let (device, rest) = line.split_once(' ')?;
            (rest.split(' ').next() == Some(&at)).then(|| device.trim_start_matches("/dev/").to_owned())
        });
        let Some(device) = device else { return Ok(None) };
        let number = fs::read_to_string(format!("/sys/block/{device}/dev"))?.trim().to_owned();
        for (root, file, unit) in CGROUPS {
            let group = Path::new(root).join(format!("kontiki-disk-{}", gettid().as_raw_nonzero()));
            if !group.exists() && fs::create_dir(&group).is_err() {
                continue;
            }
            if group.join(file).exists() {
                return Ok(Some((group, file, format!("{number} {unit}"))));
            }
            fs::remove_dir(&group)?;
        }
        Ok(None)
    }

    /// Allocates all free space to a filler file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created or extended for a reason other than a full disk.
    pub fn fill(&self) -> io::Result<()> {
        let filler = File::create(self.dir.join(FILLER))?;
        let (mut len, mut part) = (0, SIZE_BYTES);
        while part >= BLOCK_BYTES {
            match fallocate(&filler, FallocateFlags::empty(), len, part) {
                Ok(()) => len += part,
                Err(Errno::NOSPC) => part /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Frees the space that [`Disk::fill`] allocated.
    ///
    /// # Errors
    ///
    /// Fails if the filler file cannot be removed.
    pub fn free(&self) -> io::Result<()> {
        fs::remove_file(self.dir.join(FILLER))
    }

    /// Makes every write hang until the result is dropped. A process that hangs cannot be killed until then.
    ///
    /// # Errors
    ///
    /// Fails if `fsfreeze` does.
    pub fn freeze(&self) -> io::Result<Frozen<'_>> {
        run("fsfreeze", &["--freeze", &self.dir.display().to_string()]).map(|()| Frozen(self))
    }

    /// Makes every later write and sync fail, as ext4 does after a device error.
    ///
    /// # Errors
    ///
    /// Fails if the file system cannot be remounted.
    pub fn fail(&self) -> io::Result<()> {
        run("mount", &["-o", "remount,abort", &self.dir.display().to_string()])
    }

    /// Recovers from [`Disk::fail`] by mounting the image again, with the data that had reached the device.
    ///
    /// # Errors
    ///
    /// Fails if a process still has a file open on the disk, or if the image cannot be mounted.
    pub fn repair(&mut self) -> io::Result<()> {
        let (image, at) =
            (self.dir.with_extension("img").display().to_string(), self.dir.display().to_string());
        run("umount", &[&at])?;
        run("mount", &["-o", "loop", &image, &at])?;
        // The new mount may use a different loop device.
        self.slow = self.create_cgroup()?;
        Ok(())
    }

    /// Returns whether the kernel can throttle writes to this disk.
    pub fn can_slow(&self) -> bool {
        self.slow.is_some()
    }

    /// Limits the process `id` to `writes_per_second` write operations on this disk. Zero removes the limit.
    /// Does nothing if throttling is unavailable.
    ///
    /// # Errors
    ///
    /// Fails if the cgroup files cannot be written.
    pub fn slow(&self, id: u32, writes_per_second: u32) -> io::Result<()> {
        let Some((group, file, start)) = &self.slow else { return Ok(()) };
        let rate = match writes_per_second {
            0 if start.ends_with('=') => "max".to_owned(),
            rate => rate.to_string(),
        };
        fs::write(group.join(file), format!("{start}{rate}"))?;
        fs::write(group.join("cgroup.procs"), id.to_string())
    }
}

/// Keeps a [`Disk`] frozen until it is dropped.
#[derive(Debug)]
pub struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        // After an error, the test finds that the member does not recover.
        let _ = run("fsfreeze", &["--unfreeze", &self.0.dir.display().to_string()]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Errors are ignored. A remaining mount disappears with the mount namespace, and a remaining cgroup
        // is empty.
        let _ = run("umount", &["-l", &self.dir.display().to_string()]);
        if let Some((group, ..)) = &self.slow {
            let _ = fs::remove_dir(group);
        }
    }
}
