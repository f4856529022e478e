//! A disk of one member's own: a file system in a file, which can be filled up or fail, and whose writes can be made to wait.
//!
//! Waiting is the kernel's: a control group (version 1 or 2) may have so many writes a second on this device. On a shared
//! one it would hold up the journal, and with it everybody else.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::harness::network::run;

/// Room for a log, its next file, the store, another one's state on its way, and what is made of that.
const SIZE_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 4096;
const FILLER: &str = "filler";
/// Where control groups that count writes are, by version, and how the limit is said.
const GROUPS: [(&str, &str, &str); 2] = [
    ("/sys/fs/cgroup/blkio", "blkio.throttle.write_iops_device", ""),
    ("/sys/fs/cgroup", "io.max", "wiops="),
];

/// The file system, unmounted when dropped.
#[derive(Debug)]
pub struct Disk {
    dir: PathBuf,
    /// The group, the file that limits it, and how.
    slow: Option<(PathBuf, &'static str, String)>,
}

impl Disk {
    /// Makes one and mounts it at `dir`. A program that is killed leaves it there, unless its mounts are its own.
    pub fn mount(dir: &Path) -> io::Result<Disk> {
        let image = dir.with_extension("img");
        File::create(&image)?.set_len(SIZE_BYTES)?;
        let (image, at) = (image.display().to_string(), dir.display().to_string());
        // No blocks are kept for root, who would fill them last.
        run("mkfs.ext4", &["-q", "-F", "-m", "0", &image])?;
        fs::create_dir_all(dir)?;
        run("mount", &["-o", "loop", &image, &at])?;
        let mut disk = Disk { dir: dir.to_path_buf(), slow: None };
        disk.slow = disk.group()?;
        Ok(disk)
    }

    /// A control group for this disk, if the kernel has a kind that can limit it.
    fn group(&self) -> io::Result<Option<(PathBuf, &'static str, String)>> {
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let at = self.dir.display().to_string();
        let device = mounts.lines().find_map(|line| {
            let (device, rest) = line.split_once(' ')?;
            (rest.split(' ').next() == Some(&at)).then(|| device.trim_start_matches("/dev/").to_owned())
        });
        let Some(device) = device else { return Ok(None) };
        let number = fs::read_to_string(format!("/sys/block/{device}/dev"))?.trim().to_owned();
        for (root, file, unit) in GROUPS {
            let group = Path::new(root).join(format!("kontiki-disk-{}", std::process::id()));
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

    /// Leaves no room.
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

    /// Gives the room back.
    pub fn free(&self) -> io::Result<()> {
        fs::remove_file(self.dir.join(FILLER))
    }

    /// From now on every write and every sync fails, as when ext4 has met an error of its disk.
    pub fn fail(&self) -> io::Result<()> {
        run("mount", &["-o", "remount,abort", &self.dir.display().to_string()])
    }

    /// Mounts it again, with what had reached the device. Nobody may have a file open there.
    pub fn mend(&mut self) -> io::Result<()> {
        let (image, at) =
            (self.dir.with_extension("img").display().to_string(), self.dir.display().to_string());
        run("umount", &[&at])?;
        run("mount", &["-o", "loop", &image, &at])?;
        // It may be another device now.
        self.slow = self.group()?;
        Ok(())
    }

    /// Whether writes can be made to wait.
    pub fn can_slow(&self) -> bool {
        self.slow.is_some()
    }

    /// Lets the process `id` write so many times a second here; 0 for as often as it likes.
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

impl Drop for Disk {
    fn drop(&mut self) {
        // What cannot be taken back goes with this program's mounts, or stays as an empty group.
        let _ = run("umount", &["-l", &self.dir.display().to_string()]);
        if let Some((group, ..)) = &self.slow {
            let _ = fs::remove_dir(group);
        }
    }
}
