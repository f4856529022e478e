//! Renews the JSON Web Token of a running benchmark before it expires. A simple token is extended by each use.

use std::convert::Infallible;
use std::sync::PoisonError;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use client::{Client, Endpoint};
use load::Target;

/// The shortest time between two logins. Each costs the server a password check, which disturbs the measurement.
const LOGIN_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Logs in at `endpoint` whenever the token of `target` is due, and passes the new one to the load generator. A login
/// that fails is repeated. If none succeeds in time, the requests fail and end the benchmark.
pub(super) async fn keep_valid(client: &Client, endpoint: &Endpoint, target: &Target) -> Infallible {
    let client = Client { token: None, ..client.clone() };
    let mut token = target.token.clone().filter(|_| client.credentials.is_some());
    let now = || UNIX_EPOCH.elapsed().unwrap_or_default();
    while let Some(delay) = token.as_deref().and_then(|token| renewal_delay(token, now())) {
        tokio::time::sleep(delay).await;
        if let Ok(connection) = client.connect(endpoint).await {
            token = connection.token().map(str::to_owned);
            target.renewed_token.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&token);
        }
    }
    std::future::pending().await
}

/// Returns half of the time for which `token` is valid after the Unix time `now`, or `None` if it states no expiry.
fn renewal_delay(token: &str, now: Duration) -> Option<Duration> {
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let expiry = serde_json::from_slice::<serde_json::Value>(&claims).ok()?.get("exp")?.as_u64()?;
    Some((Duration::from_secs(expiry).saturating_sub(now) / 2).max(LOGIN_INTERVAL_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_with_an_expiry_is_renewed() {
        let jwt =
            format!("header.{}.signature", BASE64_URL_SAFE_NO_PAD.encode(r#"{"exp":1300,"username":"a"}"#));
        for (token, now, expected) in
            [(&jwt[..], 1000, Some(150)), (&jwt, 2000, Some(1)), ("simple.12", 1000, None)]
        {
            assert_eq!(renewal_delay(token, Duration::from_secs(now)), expected.map(Duration::from_secs));
        }
    }
}
