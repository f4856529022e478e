//! The server under test in each of its configurations, and the settings that all tests share.

use std::env;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::server::Binary;

/// Returns the server under test with the flags in `KONTIKI_TEST_FLAGS`, and otherwise with the settings that it
/// chooses for this host. It runs under the system call filter of a hardened unit, so every test also checks that.
pub(crate) fn default() -> Result<Binary> {
    let flags = env::var("KONTIKI_TEST_FLAGS").unwrap_or_default();
    let binary = Binary { has_system_call_filter: true, ..Binary::subject()? };
    Ok(binary.with_flags(&flags.split_whitespace().collect::<Vec<_>>()))
}

/// Returns the server under test like [`default`], and fails if it is not Kontiki.
pub(crate) fn kontiki() -> Result<Binary> {
    let binary = default()?;
    ensure!(
        binary.is_kontiki()?,
        "{} is not Kontiki, and this test is only for Kontiki",
        binary.path.display()
    );
    Ok(binary)
}

/// Returns Kontiki with the settings that it chooses for this host, whatever `KONTIKI_TEST_FLAGS` says.
pub(crate) fn unconfigured() -> Result<Binary> {
    Ok(Binary { flags: Vec::new(), ..kontiki()? })
}

/// Returns Kontiki on the io_uring backend.
pub(crate) fn io_uring() -> Result<Binary> {
    Ok(unconfigured()?.with_flags(&["--kontiki-io-backend=io_uring"]))
}

/// Returns Kontiki on the epoll backend.
pub(crate) fn epoll() -> Result<Binary> {
    Ok(kontiki()?.with_flags(&["--kontiki-io-backend=epoll"]))
}

/// Returns Kontiki with one frontend thread besides the replica thread.
pub(crate) fn frontend_thread() -> Result<Binary> {
    Ok(kontiki()?.with_flags(&["--kontiki-threads=2"]))
}

/// Returns Kontiki with the replica thread alone.
pub(crate) fn one_thread() -> Result<Binary> {
    Ok(unconfigured()?.with_flags(&["--kontiki-threads=1"]))
}

/// Returns Kontiki with two frontend threads besides the replica thread.
pub(crate) fn three_threads() -> Result<Binary> {
    Ok(kontiki()?.with_flags(&["--kontiki-threads=3"]))
}

/// Returns `large` if the variable `KONTIKI_TEST_LARGE` is set, and `usual` otherwise.
pub(crate) fn size<T>(usual: T, large: T) -> T {
    if env::var_os("KONTIKI_TEST_LARGE").is_some() { large } else { usual }
}

/// Returns the seed for random choices, such as the time of a kill: `KONTIKI_TEST_SEED` if set, and 1
/// otherwise.
pub(crate) fn seed() -> Result<u64> {
    env::var("KONTIKI_TEST_SEED")
        .map_or(Ok(1), |seed| seed.parse().context("KONTIKI_TEST_SEED is not a number"))
}

/// Returns the duration of a long test: `KONTIKI_TEST_MINUTES` if set, and `default_minutes` otherwise.
pub(crate) fn duration(default_minutes: u64) -> Result<Duration> {
    let minutes = env::var("KONTIKI_TEST_MINUTES").map_or(Ok(default_minutes), |text| text.parse());
    Ok(Duration::from_secs(60 * minutes.context("KONTIKI_TEST_MINUTES is not a number")?))
}
