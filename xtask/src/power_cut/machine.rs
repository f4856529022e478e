//! Builds and controls the virtual machine of the power-cut test.
//!
//! QEMU emulates the processors in software, so the test needs no access to KVM. Killing QEMU loses the
//! machine's memory and the writes that its disks have not completed. Completed writes survive, whether or
//! not they were flushed.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::{Case, Error};
use crate::root;

/// The number of CPUs of the machine, which is enough for a server with frontend threads.
pub(super) const CPUS: usize = 4;

/// The size of each disk. Its file is sparse.
const DISK_BYTES: u64 = 1 << 30;

const KERNEL_ARGUMENTS: &str = "console=ttyS0 loglevel=3 panic=-1 mitigations=off tsc=reliable";

/// Replaces the contents of `dir` with the machine's image and a formatted disk for each case. Returns the
/// release of the machine's kernel.
pub(super) fn build(dir: &Path, server: &Path, kernel: &str, cases: &[Case]) -> Result<String, Error> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    fs::create_dir_all(dir)?;
    let line = |case: &Case| format!("{} {} {} {}\n", case.name, case.file_system, case.backend, case.port);
    fs::write(dir.join("cases"), cases.iter().map(line).collect::<String>())?;
    let script = root().join("tests/power-cut/build-image.sh");
    run(Command::new("bash").arg(script).arg(server).arg(kernel).arg(dir.with_file_name("cache")).arg(dir))?;
    for case in cases {
        let disk = disk_path(dir, case);
        File::create(&disk)?.set_len(DISK_BYTES)?;
        let mut mkfs = Command::new(format!("mkfs.{}", case.file_system));
        match case.file_system.as_str() {
            "ext4" => mkfs.args(["-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0"]),
            "xfs" => mkfs.args(["-s", &format!("size={}", case.block_bytes)]),
            _ => &mut mkfs,
        };
        run(mkfs.arg("-q").arg(disk).stdout(Stdio::null()))?;
    }
    Ok(fs::read_to_string(dir.join("release"))?.trim().to_owned())
}

/// Deletes the disks that [`build`] created.
pub(super) fn remove_disks(dir: &Path, cases: &[Case]) -> io::Result<()> {
    cases.iter().try_for_each(|case| fs::remove_file(disk_path(dir, case)))
}

fn disk_path(dir: &Path, case: &Case) -> PathBuf {
    dir.join(format!("{}.disk", case.name))
}

/// Runs `command`, which may be a system administration tool that is not on an ordinary user's `PATH`.
fn run(command: &mut Command) -> Result<(), Error> {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
    let succeeded = command.env("PATH", path).status()?.success();
    if succeeded { Ok(()) } else { Err(Error::Command(format!("{command:?}"))) }
}

/// A running virtual machine. Dropping it cuts the power.
pub(super) struct Machine {
    qemu: Child,
    console: PathBuf,
}

impl Machine {
    /// Boots the image in `dir`. The servers get `log_mode` as their `--kontiki-wal-sync`, and `number` names
    /// the file of the console log.
    pub(super) fn boot(dir: &Path, cases: &[Case], log_mode: &str, number: u16) -> io::Result<Machine> {
        let console = format!("console-{number}.log");
        let forward = |case: &Case| format!(",hostfwd=tcp:127.0.0.1:{0}-:{0}", case.port);
        let forwards: String = cases.iter().map(forward).collect();
        let mut qemu = Command::new("qemu-system-x86_64");
        // One thread emulates all CPUs. That leaves the host's other CPUs to the clients, and lets the
        // machine boot on a busy host that has fewer CPUs than the machine.
        qemu.current_dir(dir)
            .args(["-accel", "tcg,thread=single", "-machine", "q35", "-cpu", "Westmere", "-m", "2048"])
            .args(["-smp", &CPUS.to_string(), "-nodefaults", "-no-reboot", "-display", "none"])
            .args(["-monitor", "stdio", "-serial", &format!("file:{console}")])
            .args(["-kernel", "vmlinuz", "-initrd", "initramfs"])
            .args(["-append", &format!("{KERNEL_ARGUMENTS} LOG_MODE={log_mode}")])
            .args(["-netdev", &format!("user,id=net,restrict=on{forwards}")])
            .args(["-device", "virtio-net-pci,netdev=net,romfile="]);
        for Case { name, block_bytes, .. } in cases {
            let sizes = format!("logical_block_size={block_bytes},physical_block_size={block_bytes}");
            qemu.args(["-drive", &format!("file={name}.disk,format=raw,if=none,id={name},cache=unsafe")])
                .args(["-device", &format!("nvme,drive={name},serial={name},{sizes}")]);
        }
        let qemu = qemu.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        Ok(Machine { qemu, console: dir.join(console) })
    }

    /// Limits each disk to `iops` writes per second.
    ///
    /// An unthrottled disk often completes a write before the emulated processor has finished submitting it.
    /// The kernel then takes its synchronous path, which hides faults of the asynchronous one.
    pub(super) fn throttle(&mut self, cases: &[Case], iops: u32) -> io::Result<()> {
        let monitor = self.qemu.stdin.as_mut().expect("the monitor was opened as a pipe");
        cases
            .iter()
            .try_for_each(|case| writeln!(monitor, "block_set_io_throttle {} 0 0 0 0 0 {iops}", case.name))
    }

    /// Returns the console log so far. Fails if QEMU or one of the servers has exited.
    pub(super) fn read_console(&mut self) -> Result<String, Error> {
        if self.qemu.try_wait()?.is_some() {
            return Err(Error::MachineExited);
        }
        let console = fs::read(&self.console).unwrap_or_default();
        let console = String::from_utf8_lossy(&console).into_owned();
        match console.lines().find_map(|line| line.split_once(": exited with status")) {
            Some((name, _)) => Err(Error::ServerExited(name.to_owned())),
            None => Ok(console),
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Both calls fail only if QEMU has already exited.
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}
