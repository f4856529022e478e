//! Determines whether this process can use io_uring.
//!
//! The server checks this before it starts the io_uring runtime, which would otherwise panic with a
//! misleading message. Containers block io_uring by default (the `RuntimeDefault` seccomp profile), and some
//! distributions disable it with a sysctl.

use std::fs;

use rustix::io::Errno;

use super::ring_driver;
use crate::ProbeError;

/// The sysctl that controls io_uring: 0 allows it, 1 restricts it to one user group, and 2 disables it.
const SYSCTL: &str = "/proc/sys/kernel/io_uring_disabled";

/// The oldest kernel version that has all io_uring operations that the runtime uses.
const KERNEL_MIN: (u32, u32) = (6, 1);

/// Checks that io_uring works by creating a small instance and closing it again.
///
/// # Errors
///
/// Returns a [`ProbeError`] that names the likely cause and its remedy if the kernel is older than 6.1 or the
/// instance cannot be created.
pub fn allowed() -> Result<(), ProbeError> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let sysctl = fs::read_to_string(SYSCTL).ok().and_then(|text| text.trim().parse().ok());
    explain(ring_driver::set_up().map(drop), &release, sysctl)
}

/// Interprets the result of `io_uring_setup`, given the kernel release and the value of [`SYSCTL`].
fn explain(result: Result<(), Errno>, release: &str, sysctl: Option<u32>) -> Result<(), ProbeError> {
    let is_old = kernel_version(release).is_some_and(|version| version < KERNEL_MIN);
    let text = match (result, sysctl) {
        (Ok(()), _) if !is_old => return Ok(()),
        (Ok(()) | Err(Errno::NOSYS), _) if is_old => {
            let (major, minor) = KERNEL_MIN;
            format!("kernel {release} is too old for the io_uring backend: run {major}.{minor} or newer")
        }
        (Err(Errno::NOSYS), _) => {
            "io_uring is not available, usually because of a seccomp profile: allow io_uring_setup, \
             io_uring_enter and io_uring_register in it"
                .to_owned()
        }
        (Err(Errno::PERM | Errno::ACCESS), Some(2)) => {
            "io_uring is disabled on this host: set the sysctl kernel.io_uring_disabled to 0".to_owned()
        }
        (Err(Errno::PERM | Errno::ACCESS), Some(1)) => {
            "io_uring is restricted to one group on this host: set the sysctl kernel.io_uring_disabled to 0, \
             or add this user to the group in kernel.io_uring_group"
                .to_owned()
        }
        (Err(Errno::PERM | Errno::ACCESS), _) => {
            "io_uring is not permitted, usually because of the container's seccomp profile: allow \
             io_uring_setup, io_uring_enter and io_uring_register in it"
                .to_owned()
        }
        (Err(Errno::NOMEM), _) => {
            "cannot allocate memory for io_uring: raise the locked memory limit (ulimit -l, LimitMEMLOCK=) \
             or the container's memory limit"
                .to_owned()
        }
        (Err(Errno::MFILE | Errno::NFILE), _) => {
            "cannot open a file descriptor for io_uring: raise the limit on open files \
             (ulimit -n, LimitNOFILE=)"
                .to_owned()
        }
        (Err(error), _) => format!("cannot set up io_uring ({error}): see the kernel's log for the reason"),
        (Ok(()), _) => unreachable!("success on a supported kernel is handled by the first arm"),
    };
    Err(ProbeError(text))
}

/// Parses the major and minor version from a kernel release. For example, `6.18.44-generic` gives `(6, 18)`.
fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut parts = release.split(|c: char| !c.is_ascii_digit());
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setup_failure_names_a_remedy() {
        for (result, release, sysctl, remedy) in [
            (Err(Errno::PERM), "6.1.0", Some(2), "set the sysctl kernel.io_uring_disabled to 0"),
            (Err(Errno::PERM), "6.6.0", Some(1), "kernel.io_uring_group"),
            (Err(Errno::PERM), "6.6.0", Some(0), "seccomp profile: allow io_uring_setup"),
            (Err(Errno::PERM), "5.15.0", None, "seccomp profile: allow io_uring_setup"),
            (Err(Errno::NOSYS), "6.6.0", Some(0), "seccomp profile: allow io_uring_setup"),
            (Err(Errno::NOSYS), "4.19.0-rc1", None, "run 6.1 or newer"),
            (Ok(()), "6.0.19", None, "run 6.1 or newer"),
            (Err(Errno::NOMEM), "6.6.0", Some(0), "LimitMEMLOCK="),
            (Err(Errno::MFILE), "6.6.0", Some(0), "LimitNOFILE="),
            (Err(Errno::INVAL), "6.6.0", Some(0), "see the kernel's log"),
        ] {
            let text = explain(result, release, sysctl).unwrap_err().to_string();
            assert!(text.contains(remedy), "{text}");
        }
        for release in ["6.1.0", "6.18.44-generic", "nonsense"] {
            assert_eq!(explain(Ok(()), release, Some(0)), Ok(()));
        }
    }

    #[test]
    fn probe_does_not_panic_on_this_host() {
        // The result depends on the host, so either outcome is acceptable.
        let _ = allowed();
    }
}
