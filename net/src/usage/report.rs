//! The busiest clients and key prefixes, in the form that `/status/data` returns.
//!
//! Names and prefixes come from clients and may contain control characters. They must be escaped for display.

use core::net::IpAddr;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Number of clients, and of prefixes, that a report keeps for each [`Measure`].
const ROWS_MAX: usize = 32;
/// Number of further clients that a report keeps because they were slowed down the most.
const SLOWED_ROWS_MAX: usize = 32;
/// Number of ports, and of prefixes, that a report keeps for each client and [`Measure`].
const DETAILS_MAX: usize = 3;

/// The recent traffic of a thread, a member or a cluster. Under load, all rates are estimates.
///
/// Each list has the entries with the most requests and those with the most bytes. It is sorted by requests unless
/// [`UsageReport::sort`] has been called.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageReport {
    /// The length of the time over which the rates are averaged.
    pub window_seconds: f64,
    /// All traffic, including that of the clients and prefixes that are not listed.
    pub total: Rates,
    /// The busiest clients, at most 64, and up to 32 others that were slowed down.
    pub clients: Vec<ClientUsage>,
    /// The busiest key prefixes, at most 64.
    pub prefixes: Vec<PrefixUsage>,
    /// Whether a member is configured not to report prefixes.
    pub hides_prefixes: bool,
}

/// The rates of some traffic. Bytes are those of uncompressed protobuf messages, without framing or headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rates {
    /// Request messages, including those on streams, such as lease renewals.
    pub requests_per_second: f64,
    /// Bytes of requests.
    pub received_bytes_per_second: f64,
    /// Bytes of responses, including watch events.
    pub sent_bytes_per_second: f64,
}

/// The traffic of all connections that have the same IP address, user and user agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientUsage {
    /// The IP address, or `None` for a Unix socket.
    pub address: Option<IpAddr>,
    /// The authenticated user, or else the common name of the client's certificate.
    pub user: Option<String>,
    /// The `user-agent` header.
    pub user_agent: Option<String>,
    /// The client's traffic.
    #[serde(flatten)]
    pub rates: Rates,
    /// The requests that had to wait for the client's fair share of a resource. They are counted without
    /// sampling.
    #[serde(default)]
    pub slowed_requests_per_second: f64,
    /// The client's busiest connections, at most 6. They tell apart several programs on one host.
    pub ports: Vec<PortUsage>,
    /// The client's busiest key prefixes, at most 6.
    pub prefixes: Vec<PrefixUsage>,
}

/// The traffic of one connection of a client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PortUsage {
    /// The TCP port on the client's side.
    pub port: u16,
    /// The connection's traffic.
    #[serde(flatten)]
    pub rates: Rates,
}

/// The traffic of the keys with one prefix.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PrefixUsage {
    /// The prefix, as defined by [`KeyHead::prefix`](super::KeyHead::prefix). It is empty for keys without a slash.
    pub prefix: String,
    /// The traffic of these keys.
    #[serde(flatten)]
    pub rates: Rates,
}

/// The quantity by which traffic is ranked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Requests per second.
    Requests,
    /// Received and sent bytes per second, added together.
    Bytes,
}

impl Rates {
    /// Returns the rate of `measure`.
    pub fn of(&self, measure: Measure) -> f64 {
        match measure {
            Measure::Requests => self.requests_per_second,
            Measure::Bytes => self.received_bytes_per_second + self.sent_bytes_per_second,
        }
    }

    fn add(&mut self, more: &Rates, weight: f64) {
        self.requests_per_second += weight * more.requests_per_second;
        self.received_bytes_per_second += weight * more.received_bytes_per_second;
        self.sent_bytes_per_second += weight * more.sent_bytes_per_second;
    }
}

impl ClientUsage {
    /// Returns whether any request of the client was slowed down.
    pub fn is_slowed(&self) -> bool {
        self.slowed_requests_per_second > 0.0
    }
}

fn most_slowed_first(a: &ClientUsage, b: &ClientUsage) -> Ordering {
    b.slowed_requests_per_second.total_cmp(&a.slowed_requests_per_second)
}

impl UsageReport {
    /// Returns the sum of reports from different threads or members.
    pub fn sum<'a>(reports: impl IntoIterator<Item = &'a UsageReport>) -> UsageReport {
        UsageReport::weighted_sum(reports.into_iter().map(|report| (report, 1.0)).collect())
    }

    /// Returns the average of consecutive reports from one source.
    pub fn average(reports: &[&UsageReport]) -> UsageReport {
        let window_seconds = reports.iter().map(|report| report.window_seconds).sum();
        let weighted = reports.iter().map(|report| (*report, report.window_seconds / window_seconds));
        UsageReport { window_seconds, ..UsageReport::weighted_sum(weighted.collect()) }
    }

    /// Sorts all lists by `measure`, with the busiest entry first.
    pub fn sort(&mut self, measure: Measure) {
        sort(&mut self.clients, measure);
        sort(&mut self.prefixes, measure);
        for client in &mut self.clients {
            sort(&mut client.ports, measure);
            sort(&mut client.prefixes, measure);
        }
    }

    /// Returns up to `count` clients that were slowed down, beginning with the one that was slowed most
    /// often.
    pub fn most_slowed(&self, count: usize) -> Vec<&ClientUsage> {
        let mut slowed: Vec<_> = self.clients.iter().filter(|client| client.is_slowed()).collect();
        slowed.sort_by(|a, b| most_slowed_first(a, b));
        slowed.truncate(count);
        slowed
    }

    /// Shortens all lists to their limits, and sorts them by requests.
    pub(super) fn keep_busiest(&mut self) {
        let mut others = keep_busiest(&mut self.clients, ROWS_MAX);
        others.retain(ClientUsage::is_slowed);
        others.sort_by(most_slowed_first);
        self.clients.extend(others.into_iter().take(SLOWED_ROWS_MAX));
        sort(&mut self.clients, Measure::Requests);
        keep_busiest(&mut self.prefixes, ROWS_MAX);
        for client in &mut self.clients {
            keep_busiest(&mut client.ports, DETAILS_MAX);
            keep_busiest(&mut client.prefixes, DETAILS_MAX);
        }
    }

    fn weighted_sum(reports: Vec<(&UsageReport, f64)>) -> UsageReport {
        let mut sum = UsageReport {
            clients: merge(&reports, |report| &report.clients),
            prefixes: merge(&reports, |report| &report.prefixes),
            ..UsageReport::default()
        };
        for (report, weight) in reports {
            sum.window_seconds = sum.window_seconds.max(report.window_seconds);
            sum.total.add(&report.total, weight);
            sum.hides_prefixes |= report.hides_prefixes;
        }
        sum.keep_busiest();
        sum
    }
}

/// An entry of one of the lists in a report.
trait Row: Sized {
    /// Returns the value that is equal for entries that must be added together.
    fn identity(&self) -> impl Ord;

    fn rates(&self) -> &Rates;

    /// Combines one or more weighted entries with the same identity. `rates` is the sum of their rates.
    fn combine(parts: &[(&Self, f64)], rates: Rates) -> Self;
}

impl Row for ClientUsage {
    fn identity(&self) -> impl Ord {
        (self.address, &self.user, &self.user_agent)
    }

    fn rates(&self) -> &Rates {
        &self.rates
    }

    fn combine(parts: &[(&Self, f64)], rates: Rates) -> Self {
        let (first, _) = parts[0];
        ClientUsage {
            address: first.address,
            user: first.user.clone(),
            user_agent: first.user_agent.clone(),
            rates,
            slowed_requests_per_second: parts
                .iter()
                .map(|(part, weight)| weight * part.slowed_requests_per_second)
                .sum(),
            ports: merge(parts, |client| &client.ports),
            prefixes: merge(parts, |client| &client.prefixes),
        }
    }
}

impl Row for PortUsage {
    fn identity(&self) -> impl Ord {
        self.port
    }

    fn rates(&self) -> &Rates {
        &self.rates
    }

    fn combine(parts: &[(&Self, f64)], rates: Rates) -> Self {
        PortUsage { port: parts[0].0.port, rates }
    }
}

impl Row for PrefixUsage {
    fn identity(&self) -> impl Ord {
        &self.prefix
    }

    fn rates(&self) -> &Rates {
        &self.rates
    }

    fn combine(parts: &[(&Self, f64)], rates: Rates) -> Self {
        PrefixUsage { prefix: parts[0].0.prefix.clone(), rates }
    }
}

/// Merges the lists that `rows` selects from each of the weighted `sources`.
fn merge<S, R: Row>(sources: &[(&S, f64)], rows: fn(&S) -> &Vec<R>) -> Vec<R> {
    let mut groups = BTreeMap::<_, (Vec<_>, Rates)>::new();
    for &(source, weight) in sources {
        for row in rows(source) {
            let (parts, rates) = groups.entry(row.identity()).or_default();
            parts.push((row, weight));
            rates.add(row.rates(), weight);
        }
    }
    groups.into_values().map(|(parts, rates)| R::combine(&parts, rates)).collect()
}

/// Sorts `rows` in descending order. Ties are ordered by bytes, and then by identity so that they keep their places.
fn sort(rows: &mut [impl Row], measure: Measure) {
    rows.sort_unstable_by(|a, b| {
        let by = |measure| b.rates().of(measure).total_cmp(&a.rates().of(measure));
        by(measure).then_with(|| by(Measure::Bytes)).then_with(|| a.identity().cmp(&b.identity()))
    });
}

/// Keeps the `count` rows with the most bytes, and the `count` others with the most requests. Returns the
/// rest.
fn keep_busiest<R: Row>(rows: &mut Vec<R>, count: usize) -> Vec<R> {
    let mut rest = Vec::new();
    if rows.len() > 2 * count {
        sort(rows, Measure::Bytes);
        sort(&mut rows[count..], Measure::Requests);
        rest = rows.split_off(2 * count);
    }
    sort(rows, Measure::Requests);
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(requests_per_second: f64) -> Rates {
        Rates { requests_per_second, ..Rates::default() }
    }

    fn report(window_seconds: f64, user: &str, port: u16, requests: f64) -> UsageReport {
        let rates = rates(requests);
        let prefixes = vec![PrefixUsage { prefix: "a/".into(), rates }];
        let (user, ports) = (Some(user.to_owned()), vec![PortUsage { port, rates }]);
        let client = ClientUsage { user, rates, ports, prefixes: prefixes.clone(), ..ClientUsage::default() };
        UsageReport { window_seconds, total: rates, clients: vec![client], prefixes, hides_prefixes: false }
    }

    #[test]
    fn sum_adds_up_equal_clients_and_keeps_their_ports_apart() {
        let sum = UsageReport::sum(&[
            report(5.0, "ann", 1, 2.0),
            report(4.0, "bob", 2, 4.0),
            report(5.0, "ann", 3, 3.0),
        ]);
        assert_eq!((sum.window_seconds, sum.total, sum.prefixes[0].rates), (5.0, rates(9.0), rates(9.0)));
        let [ann, bob] = &sum.clients[..] else { panic!("{sum:?}") };
        assert_eq!((ann.rates, ann.prefixes[0].rates, bob.rates), (rates(5.0), rates(5.0), rates(4.0)));
        assert_eq!(
            ann.ports,
            [PortUsage { port: 3, rates: rates(3.0) }, PortUsage { port: 1, rates: rates(2.0) }]
        );
        assert_eq!(serde_json::from_str::<UsageReport>(&serde_json::to_string(&sum).unwrap()).unwrap(), sum);
    }

    #[test]
    fn average_weights_each_report_by_its_duration() {
        let average = UsageReport::average(&[&report(1.0, "ann", 1, 8.0), &report(3.0, "ann", 1, 4.0)]);
        assert_eq!(average, report(4.0, "ann", 1, 5.0));
        assert_eq!(UsageReport::average(&[]), UsageReport::default());
    }

    #[test]
    fn slowed_requests_are_averaged_and_may_be_missing_from_the_json() {
        let mut slowed = report(1.0, "ann", 1, 8.0);
        let json = serde_json::to_string(&slowed).unwrap();
        let older = json.replace(r#""slowed_requests_per_second":0.0,"#, "");
        assert!(older != json && serde_json::from_str::<UsageReport>(&older).unwrap() == slowed);
        slowed.clients[0].slowed_requests_per_second = 8.0;
        let average = UsageReport::average(&[&slowed, &report(3.0, "ann", 1, 4.0)]);
        assert_eq!(average.clients[0].slowed_requests_per_second, 2.0);
    }

    #[test]
    fn number_of_slowed_clients_is_limited() {
        let client = |number: u8| ClientUsage {
            address: Some([10, 0, 0, number].into()),
            rates: rates(f64::from(200 - number)),
            slowed_requests_per_second: number.into(),
            ..ClientUsage::default()
        };
        let sum = UsageReport::sum(&[UsageReport {
            clients: (0..200).map(client).collect(),
            ..UsageReport::default()
        }]);
        assert_eq!(sum.clients, (0..64).chain(168..200).map(client).collect::<Vec<_>>());
        assert_eq!(sum.most_slowed(2), [&client(199), &client(198)]);
    }

    #[test]
    fn shortened_list_keeps_the_busiest_by_both_measures() {
        let row = |port: u16| PortUsage {
            port,
            rates: Rates { sent_bytes_per_second: f64::from(100 - port), ..rates(port.into()) },
        };
        let mut rows: Vec<_> = (0..100).map(row).collect();
        keep_busiest(&mut rows, 2);
        assert_eq!(rows, [99, 98, 1, 0].map(row));
    }
}
