//! Describes the machine on which a benchmark ran, for the setup section of its report.

use std::path::Path;
use std::process::Command;
use std::{fs, thread};

/// Returns the labels and values that describe this host and the disk that holds the directory `data`.
pub(crate) fn describe(data: &Path) -> Vec<(&'static str, String)> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    let (device, kind) = mount_of(&read("/proc/mounts"), data);
    vec![
        ("Host", read("/proc/sys/kernel/hostname")),
        ("Kernel", read("/proc/sys/kernel/osrelease")),
        ("CPU", field(&read("/proc/cpuinfo"), "model name")),
        ("CPUs", thread::available_parallelism().map_or("unknown".into(), |count| count.to_string())),
        ("Memory", field(&read("/proc/meminfo"), "MemTotal")),
        ("File system", format!("{kind} on {device}")),
        ("Disks", disks()),
        (
            "Load average at the end of the run",
            read("/proc/loadavg").split(' ').take(3).collect::<Vec<_>>().join(", "),
        ),
    ]
}

/// Returns the first line that `program --version` prints. Kontiki also prints an etcd version for
/// compatibility, so its own version line is preferred.
pub(crate) fn version(program: &Path) -> String {
    let output = Command::new(program).arg("--version").output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    let own = text.lines().find(|line| line.starts_with("Kontiki Version"));
    own.or(text.lines().next()).unwrap_or("unknown").to_owned()
}

/// Returns today's date in the form 2026-01-31.
pub(crate) fn date() -> String {
    let output = Command::new("date").arg("+%F").output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

/// Returns whether this process may give its threads real-time priority.
pub(crate) fn allows_realtime_priority() -> bool {
    Command::new("chrt").args(["--fifo", "1", "true"]).output().is_ok_and(|output| output.status.success())
}

fn field(text: &str, name: &str) -> String {
    let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_default();
    line.split_once(':').map_or_else(|| "unknown".into(), |(_, value)| value.trim().to_owned())
}

/// Returns the device and the type of the file system that holds `data`, which is the one with the longest
/// matching mount point.
fn mount_of(mounts: &str, data: &Path) -> (String, String) {
    let lines = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let containing = lines.filter(|fields| fields.len() > 2 && data.starts_with(fields[1]));
    containing
        .max_by_key(|fields| fields[1].len())
        .map_or_else(|| ("unknown".into(), "unknown".into()), |fields| (fields[0].into(), fields[2].into()))
}

fn disks() -> String {
    let entries = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut names =
        names.filter(|name| !name.starts_with("loop") && !name.starts_with("ram")).collect::<Vec<_>>();
    names.sort();
    let describe_disk = |name: &String| {
        let read = |file: &str| fs::read_to_string(format!("/sys/block/{name}/{file}")).unwrap_or_default();
        let device = format!("{name} {}", read("device/model"));
        format!("{} (cache mode: {})", device.trim(), read("queue/write_cache").trim())
    };
    names.iter().map(describe_disk).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_matching_mount_point_is_chosen() {
        let mounts = "/dev/a / ext4 rw\n/dev/b /data xfs rw\n/dev/c /da tmpfs rw";
        assert_eq!(mount_of(mounts, Path::new("/data/x")), ("/dev/b".into(), "xfs".into()));
        assert_eq!(mount_of(mounts, Path::new("/database")), ("/dev/a".into(), "ext4".into()));
    }
}
