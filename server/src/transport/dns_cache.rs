//! Where the names in peer URLs lead.
//!
//! Members must find each other while name servers are slow or away, which they may be because of this very cluster. So
//! an answer is kept even if it comes when nobody waits for it any more, and the last one counts until there is another.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::runtime::{LOOKUPS_MAX, Runtime, Workers};

/// A name that was found before is waited for no longer; there must be time left to connect.
const LOOK_UP_WAIT: Duration = Duration::from_secs(1);

/// More names than members have. Beyond, the first ones are forgotten.
const NAMES_MAX: usize = 64;

/// Names with their addresses.
pub struct Names {
    workers: Workers,
    /// As they were last told.
    found: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
}

impl Names {
    /// No name yet.
    pub fn new() -> Names {
        Names { workers: Workers::new(LOOKUPS_MAX), found: Arc::default() }
    }

    /// Where `name`, a host with its port, leads. Of several addresses each `attempt` has the next.
    pub async fn address_of(&self, runtime: Runtime, name: &str, attempt: usize) -> io::Result<SocketAddr> {
        let addresses =
            self.addresses_by(runtime, name, |name| Ok(name.to_socket_addrs()?.collect())).await?;
        Ok(addresses[attempt % addresses.len()])
    }

    /// At least one.
    async fn addresses_by(
        &self,
        runtime: Runtime,
        name: &str,
        look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let (found, asked) = (Arc::clone(&self.found), name.to_owned());
        let looking = self.workers.run(runtime, move || {
            let mut addresses = look_up(&asked)?;
            if addresses.is_empty() {
                return Err(io::Error::other("its name has no address"));
            }
            // Go prefers IPv4 when a name has both.
            addresses.sort_by_key(SocketAddr::is_ipv6);
            let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
            if found.len() == NAMES_MAX && !found.contains_key(&asked) {
                found.pop_first();
            }
            found.insert(asked, addresses.clone());
            Ok(addresses)
        });
        let late = || Err(io::Error::new(io::ErrorKind::TimedOut, "its name is not found in time"));
        let looked_up = runtime.in_time(LOOK_UP_WAIT, looking).await.unwrap_or_else(late);
        looked_up.or_else(|error| {
            let found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
            found.get(name).cloned().ok_or(error)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_address_counts_while_name_servers_are_slow_or_away() {
        let runtime = Runtime::Portable;
        let tested = runtime.run_beside(async move {
            let names = Names::new();
            let [four, six] = ["10.0.0.1:2380", "[::1]:2380"].map(|address| address.parse().unwrap());
            let away = |_: &str| Err(io::Error::other("no such host"));
            let slow = move |_: &str| {
                std::thread::sleep(LOOK_UP_WAIT + Duration::from_millis(300));
                Ok(vec![six, four])
            };
            let ask = async |name| names.addresses_by(runtime, name, away).await.map_err(|e| e.to_string());
            assert_eq!(ask("a:2380").await, Err("no such host".to_owned()));
            let late = names.addresses_by(runtime, "a:2380", slow).await;
            assert_eq!(late.unwrap_err().kind(), io::ErrorKind::TimedOut);
            runtime.sleep(Duration::from_millis(600)).await;
            assert_eq!(ask("a:2380").await, Ok(vec![four, six]));
            assert_eq!(names.addresses_by(runtime, "a:2380", slow).await.unwrap(), [four, six]);
            assert_eq!(ask("b:2380").await, Err("no such host".to_owned()));
        });
        tested.unwrap();
    }

    /// A member that listens on the second one alone was never reached.
    #[test]
    fn each_attempt_has_the_next_address() {
        let runtime = Runtime::Portable;
        let tested = runtime.run_beside(async move {
            let names = Names::new();
            let expected: Vec<SocketAddr> = "localhost:2380".to_socket_addrs().unwrap().collect();
            for attempt in 0..2 * expected.len() {
                let address = names.address_of(runtime, "localhost:2380", attempt).await.unwrap();
                let again = names.address_of(runtime, "localhost:2380", attempt + expected.len()).await;
                assert!(expected.contains(&address));
                assert_eq!(again.unwrap(), address);
            }
        });
        tested.unwrap();
    }
}
