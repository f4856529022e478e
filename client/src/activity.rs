//! Timeouts that count the silence of a server, so that a large response can take its time on a slow link.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::error::Error;

/// The time at which a connection last received a part of any response. Clones share it.
#[derive(Clone, Debug)]
pub struct Activity(Arc<Mutex<Instant>>);

impl Activity {
    pub(crate) fn new() -> Activity {
        Activity(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) fn on_received(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Returns the time since something was last received, or since the connection was opened.
    pub fn silence(&self) -> Duration {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    /// Waits for `response` for at least `limit`, and beyond that while anything is being received.
    ///
    /// # Errors
    ///
    /// Returns the error of `response`, or [`Error::Timeout`] after a silence of `limit`.
    pub async fn unless_silent<T>(
        &self,
        limit: Duration,
        response: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let (mut response, mut wait) = (pin!(response), limit);
        loop {
            if let Ok(result) = timeout(wait, &mut response).await {
                return result;
            }
            wait = limit.saturating_sub(self.silence());
            if wait.is_zero() {
                return Err(Error::Timeout(limit));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_gap_between_two_parts_of_a_response_times_out() {
        for (gaps, is_ok) in [([4, 4, 4], true), ([4, 6, 1], false), ([6, 1, 1], false)] {
            let activity = Activity::new();
            let response = async {
                for seconds in gaps {
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                    activity.on_received();
                }
                Ok(())
            };
            assert_eq!(activity.unless_silent(Duration::from_secs(5), response).await.is_ok(), is_ok);
        }
    }
}
