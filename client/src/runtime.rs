//! The use of Tokio: running futures from synchronous code, and timeouts.

use std::time::Duration;

use crate::error::Error;

/// Runs `future` to completion on a temporary single-threaded runtime.
///
/// Connections that the future opened are closed when this function returns.
///
/// # Errors
///
/// Returns the error of `future`, or [`Error::Runtime`] if the runtime cannot be created.
///
/// # Panics
///
/// Panics if it is called from within a Tokio runtime.
pub fn block_on<T, E: From<Error>>(future: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
    runtime.map_err(Error::Runtime)?.block_on(future)
}

/// Runs `future`, and fails with [`Error::Timeout`] if it takes longer than `timeout`.
pub(crate) async fn with_timeout<T>(
    timeout: Duration,
    future: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(timeout, future).await.unwrap_or(Err(Error::Timeout(timeout)))
}
