//! An ext4 file system on an imitation of a cloud volume, which serves a limited number of requests per second.
//!
//! The file system is on a loop device with direct I/O. The device's image is a FUSE file, which this process serves
//! from memory, and whose responses it delays. The limit therefore covers everything that reaches the device, including
//! the journal and writeback, after the kernel has merged adjacent requests. Flushes are free.
//!
//! The kernel's `io.max` is not suitable for measuring latency. It admits the requests of 100 ms at once, and then
//! stalls all others for the rest of that time.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::consts::{FOPEN_DIRECT_IO, FUSE_ASYNC_DIO};
use fuser::{
    BackgroundSession, FileAttr, FileType, Filesystem, KernelConfig, ReplyAttr, ReplyData, ReplyOpen,
    ReplyWrite, Request,
};
use kontiki_tests::harness::network::run;
use nix::libc::{EIO, ENOTSUP};
use rustix::fs::{MemfdFlags, memfd_create};

/// The reason that is reported if [`Volume::mount`] fails.
pub(super) const NO_VOLUME: &str =
    "a volume with limited IOPS requires root, FUSE, loop devices and mkfs.ext4";

/// The size of the volume. Only the blocks that have been written take memory.
const SIZE_BYTES: u64 = 8 << 30;
/// The time that each request takes in addition to its wait for the limits.
const LATENCY: Duration = Duration::from_millis(1);
const BYTES_PER_SECOND: f64 = 125e6;
/// A larger request counts as several.
const REQUEST_BYTES_MAX: u32 = 256 << 10;
/// An idle volume saves up its unused rate for at most this time.
const BURST_MAX: Duration = Duration::from_millis(50);
/// The number of requests that the kernel may have in flight. It exceeds the queue of a loop device.
const IN_FLIGHT_MAX: u16 = 1024;

/// A mounted volume. It has no limits until [`Volume::limit`] is called, and is unmounted on drop.
///
/// If this process is killed, the mounts and the loop device remain.
pub(super) struct Volume {
    dir: String,
    device: String,
    limits: Arc<Mutex<Option<Limits>>>,
    _image: BackgroundSession,
}

impl Volume {
    /// Creates an empty volume and mounts it at `dir`. Its image appears beside `dir`.
    pub(super) fn mount(dir: &Path) -> io::Result<Volume> {
        let (path, limits) = (dir.with_extension("img"), Arc::default());
        fs::create_dir_all(dir)?;
        File::create(&path)?;
        let image = fuser::spawn_mount2(Image::new(Arc::clone(&limits))?, &path, &[])?;
        let volume = Volume { dir: dir.display().to_string(), device: attach(path)?, limits, _image: image };
        // The inode tables are initialized now, because the kernel would otherwise do that during a measurement.
        run("mkfs.ext4", &["-q", "-N", "4096", "-E", "nodiscard,lazy_itable_init=0", &volume.device])?;
        run("mount", &[&volume.device, &volume.dir])?;
        Ok(volume)
    }

    /// Limits reads and writes together to `iops` requests per second. `None` removes all limits and the latency.
    pub(super) fn limit(&self, iops: Option<u32>) {
        *self.limits.lock().expect("no holder of the lock panics") =
            iops.map(|iops| Limits::new(iops, Instant::now()));
    }

    /// Mounts the volume again, so that nothing of it is in the page cache, as after a reboot. No file may be open.
    pub(super) fn remount(&self) -> io::Result<()> {
        run("umount", &[&self.dir])?;
        run("mount", &[&self.device, &self.dir])
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.limit(None);
        // Errors are ignored, because the volume may never have been mounted.
        let _ = run("umount", &[&self.dir]);
        let _ = run("losetup", &["--detach", &self.device]);
    }
}

/// Returns the path of a new loop device for `image`. Without direct I/O, it would serve one request at a time.
fn attach(image: PathBuf) -> io::Result<String> {
    let output = Command::new("losetup").args(["--find", "--show", "--direct-io=on"]).arg(image).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Computes when requests complete. They wait in one queue for both the request rate and the bandwidth.
struct Limits {
    request_interval: Duration,
    /// The times up to which earlier requests have used the request rate and the bandwidth.
    requests_used_until: Instant,
    bytes_used_until: Instant,
}

impl Limits {
    fn new(iops: u32, now: Instant) -> Limits {
        Limits {
            request_interval: Duration::from_secs(1) / iops,
            requests_used_until: now,
            bytes_used_until: now,
        }
    }

    /// Accounts for a request of `len` bytes that arrives at `now`, and returns the time of its completion.
    fn admit(&mut self, len: u32, now: Instant) -> Instant {
        let requests = self.request_interval * len.div_ceil(REQUEST_BYTES_MAX);
        let transfer = Duration::from_secs_f64(f64::from(len) / BYTES_PER_SECOND);
        self.requests_used_until = self.requests_used_until.max(now - BURST_MAX) + requests;
        self.bytes_used_until = self.bytes_used_until.max(now - BURST_MAX) + transfer;
        now.max(self.requests_used_until).max(self.bytes_used_until) + LATENCY
    }
}

/// A function that sends the response to a request.
type Respond = Box<dyn FnOnce() + Send>;

/// The FUSE file system, whose root is the image file.
struct Image {
    contents: File,
    limits: Arc<Mutex<Option<Limits>>>,
    /// The responses with the times at which they are due, in that order. There are at most [`IN_FLIGHT_MAX`].
    delayed: mpsc::Sender<(Instant, Respond)>,
}

impl Image {
    fn new(limits: Arc<Mutex<Option<Limits>>>) -> io::Result<Image> {
        let contents = File::from(memfd_create("volume", MemfdFlags::CLOEXEC)?);
        contents.set_len(SIZE_BYTES)?;
        let (delayed, responses) = mpsc::channel::<(Instant, Respond)>();
        thread::spawn(move || {
            for (due, respond) in responses {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                respond();
            }
        });
        Ok(Image { contents, limits, delayed })
    }

    /// Calls `respond` when the limits allow a request of `len` bytes to complete.
    fn complete(&self, len: u32, respond: impl FnOnce() + Send + 'static) {
        match self.limits.lock().expect("no holder of the lock panics").as_mut() {
            Some(limits) => {
                let response = (limits.admit(len, Instant::now()), Box::new(respond) as Respond);
                self.delayed.send(response).expect("the receiver runs for as long as the image exists");
            }
            None => respond(),
        }
    }
}

impl Filesystem for Image {
    fn init(&mut self, _: &Request<'_>, config: &mut KernelConfig) -> Result<(), i32> {
        let is_accepted = config.add_capabilities(FUSE_ASYNC_DIO).is_ok()
            && config.set_max_background(IN_FLIGHT_MAX).is_ok()
            && config.set_max_write(REQUEST_BYTES_MAX).is_ok();
        if is_accepted { Ok(()) } else { Err(ENOTSUP) }
    }

    fn getattr(&mut self, _: &Request<'_>, ino: u64, _: Option<u64>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: SIZE_BYTES,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
            blksize: 4096,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn open(&mut self, _: &Request<'_>, _: u64, _: i32, reply: ReplyOpen) {
        reply.opened(0, FOPEN_DIRECT_IO);
    }

    fn read(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        len: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyData,
    ) {
        let mut data = vec![0; len as usize];
        match self.contents.read_exact_at(&mut data, offset as u64) {
            Ok(()) => self.complete(len, move || reply.data(&data)),
            Err(_) => reply.error(EIO),
        }
    }

    fn write(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        data: &[u8],
        _: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyWrite,
    ) {
        let len = data.len() as u32;
        match self.contents.write_all_at(data, offset as u64) {
            Ok(()) => self.complete(len, move || reply.written(len)),
            Err(_) => reply.error(EIO),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds after which the last of `count` simultaneous requests completes.
    fn completion_ms(iops: u32, idle: Duration, count: usize, len: u32) -> u128 {
        let start = Instant::now();
        let (mut limits, now) = (Limits::new(iops, start), start + idle);
        let last = (0..count).map(|_| limits.admit(len, now)).max().unwrap();
        (last - now).as_millis()
    }

    #[test]
    fn requests_wait_for_the_rate_and_for_the_bandwidth() {
        assert_eq!(completion_ms(500, Duration::ZERO, 500, 4096), 1001);
        assert_eq!(completion_ms(100, Duration::ZERO, 1, 1 << 20), 41);
        assert_eq!(completion_ms(10_000, Duration::ZERO, 500, 250_000), 1001);
    }

    #[test]
    fn idle_volume_allows_only_a_short_burst() {
        assert_eq!(completion_ms(500, Duration::from_secs(60), 25, 4096), 1);
        assert_eq!(completion_ms(500, Duration::from_secs(60), 26, 4096), 3);
    }
}
