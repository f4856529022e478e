//! Samples the traffic of one thread, and counts the samples by client and by key prefix.
//!
//! The gRPC layer reports each response message together with the requests that preceded it. Such an *exchange* is
//! always counted if it is large. A small one is counted with the probability `1 / period`, and then stands for
//! `period` exchanges, which keeps the estimates unbiased (Horvitz and Thompson, 1952). The meter draws the distance
//! to the next sample in advance, so an exchange that is skipped costs two comparisons and a decrement.
//!
//! The period starts at 1 after each report and grows with the traffic. A quiet thread is therefore counted
//! exactly, and a busy one cheaply.

use core::net::IpAddr;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use rand_pcg::Pcg64Mcg;
use rand_pcg::rand_core::Rng as _;

use super::heavy_hitters::{HeavyHitters, Traffic};
use super::origin::{CallOrigin, KeyHead};
use super::report::{ClientUsage, PortUsage, PrefixUsage, Rates, UsageReport};
use crate::method_id::MethodId;

/// An exchange of at least this many bytes is always counted. Copying it costs more than counting it.
const LARGE_EXCHANGE_BYTES_MIN: u64 = 32 << 10;
/// The period grows by one for each this many small exchanges.
const EXCHANGES_PER_PERIOD_STEP: u64 = 128;
/// The longest period. It trades the cost on a busy thread against the sampling error.
const PERIOD_MAX: u64 = 256;

/// Returns the key that a request message of the given method refers to, or `None` if it has none.
pub type KeyFinder = fn(MethodId, &[u8]) -> Option<&[u8]>;

/// The usage accounting of one thread. It counts nothing until [`UsageMeter::enable`] is called.
#[derive(Debug, Default)]
pub struct UsageMeter {
    find_key: Cell<Option<KeyFinder>>,
    /// Number of small exchanges to skip before the next sample.
    skips_left: Cell<u64>,
    counts: RefCell<Option<Box<Counts>>>,
}

/// The connections that are reported as one client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ClientKey {
    address: Option<IpAddr>,
    user: Option<Rc<str>>,
    user_agent: Option<Rc<str>>,
}

impl ClientKey {
    fn of(origin: &CallOrigin) -> ClientKey {
        ClientKey {
            address: origin.client.address.map(|address| address.ip().to_canonical()),
            user: origin.user_name().cloned(),
            user_agent: origin.client.user_agent.clone(),
        }
    }

    /// Returns the client's entry for a report, without any traffic.
    fn to_usage(&self) -> ClientUsage {
        ClientUsage {
            address: self.address,
            user: self.user.as_deref().map(str::to_owned),
            user_agent: self.user_agent.as_deref().map(str::to_owned),
            ..ClientUsage::default()
        }
    }
}

/// The counts since the previous report.
#[derive(Debug)]
struct Counts {
    prefix_depth: usize,
    random: Pcg64Mcg,
    /// The estimated number of small exchanges up to the latest sample.
    small_exchanges: u64,
    total: Traffic,
    clients: HeavyHitters<ClientKey>,
    prefixes: HeavyHitters<KeyHead>,
    client_ports: HeavyHitters<(ClientKey, u16)>,
    client_prefixes: HeavyHitters<(ClientKey, KeyHead)>,
    /// The requests that were slowed down. They are not sampled.
    slowed_clients: HeavyHitters<ClientKey>,
}

impl UsageMeter {
    /// Starts counting. `prefix_depth` is the argument of [`KeyHead::prefix`]; with 0, no prefixes are counted.
    pub fn enable(&self, find_key: KeyFinder, prefix_depth: usize) {
        self.find_key.set(Some(find_key));
        self.skips_left.set(0);
        self.counts.replace(Some(Box::new(Counts {
            prefix_depth,
            // The samples only have to be independent of regular patterns in the traffic, so any seed will do.
            random: Pcg64Mcg::new(1),
            small_exchanges: 0,
            total: Traffic::default(),
            clients: HeavyHitters::new(),
            prefixes: HeavyHitters::new(),
            client_ports: HeavyHitters::new(),
            client_prefixes: HeavyHitters::new(),
            slowed_clients: HeavyHitters::new(),
        })));
    }

    /// Returns the key that a request refers to. It is empty if there is none, or if the meter is not enabled.
    #[inline]
    pub fn key_of<'a>(&self, method: MethodId, message: &'a [u8]) -> &'a [u8] {
        self.find_key.get().and_then(|find_key| find_key(method, message)).unwrap_or_default()
    }

    /// Reports one exchange of a call.
    #[inline]
    pub fn record(&self, origin: &CallOrigin, traffic: Traffic) {
        match self.skips_left.get().checked_sub(1) {
            Some(left) if traffic.bytes() < LARGE_EXCHANGE_BYTES_MIN => self.skips_left.set(left),
            _ => self.count(origin, traffic),
        }
    }

    /// Reports that one request had to wait for its client's share of a resource. Each such request is
    /// counted.
    pub fn record_slowed(&self, origin: &CallOrigin) {
        if let Some(counts) = &mut *self.counts.borrow_mut() {
            counts.slowed_clients.add(ClientKey::of(origin), Traffic { requests: 1, ..Traffic::default() });
        }
    }

    #[cold]
    fn count(&self, origin: &CallOrigin, mut traffic: Traffic) {
        let Some(counts) = &mut *self.counts.borrow_mut() else { return };
        if traffic.bytes() < LARGE_EXCHANGE_BYTES_MIN {
            let period = counts.period();
            traffic.requests *= period;
            traffic.received_bytes *= period;
            traffic.sent_bytes *= period;
            counts.small_exchanges += period;
            self.skips_left.set(counts.draw_skips());
        }
        counts.add(origin, traffic);
    }

    /// Returns the rates since the previous call, which was `elapsed` ago, and starts again from zero. `elapsed`
    /// must not be zero.
    pub fn take_report(&self, elapsed: Duration) -> UsageReport {
        self.skips_left.set(0);
        self.counts.borrow_mut().as_mut().map(|counts| counts.take_report(elapsed)).unwrap_or_default()
    }
}

impl Counts {
    fn period(&self) -> u64 {
        (1 + self.small_exchanges / EXCHANGES_PER_PERIOD_STEP).min(PERIOD_MAX)
    }

    /// Draws from the geometric distribution, which has the same effect as a separate draw for each exchange. A
    /// fixed distance could always miss a client that alternates with others.
    fn draw_skips(&mut self) -> u64 {
        let uniform = (f64::from(self.random.next_u32()) + 0.5) / (1u64 << 32) as f64;
        // With a period of 1, the divisor is negative infinity and the result is 0.
        (uniform.ln() / (1.0 - 1.0 / self.period() as f64).ln()) as u64
    }

    fn add(&mut self, origin: &CallOrigin, traffic: Traffic) {
        let client = ClientKey::of(origin);
        if let Some(prefix) = origin.key.prefix(self.prefix_depth) {
            self.prefixes.add(prefix, traffic);
            self.client_prefixes.add((client.clone(), prefix), traffic);
        }
        if let Some(address) = origin.client.address {
            self.client_ports.add((client.clone(), address.port()), traffic);
        }
        self.clients.add(client, traffic);
        self.total.add(traffic);
    }

    fn take_report(&mut self, elapsed: Duration) -> UsageReport {
        self.small_exchanges = 0;
        let per_second = |count: u64| count as f64 / elapsed.as_secs_f64();
        let rates = |traffic: Traffic| Rates {
            requests_per_second: per_second(traffic.requests),
            received_bytes_per_second: per_second(traffic.received_bytes),
            sent_bytes_per_second: per_second(traffic.sent_bytes),
        };
        let prefix_usage =
            |prefix: KeyHead, traffic| PrefixUsage { prefix: prefix.to_text(), rates: rates(traffic) };
        let mut clients = HashMap::new();
        for (client, traffic) in self.clients.drain() {
            let usage = ClientUsage { rates: rates(traffic), ..client.to_usage() };
            clients.insert(client, usage);
        }
        for (client, slowed) in self.slowed_clients.drain() {
            let usage = clients.entry(client).or_insert_with_key(ClientKey::to_usage);
            usage.slowed_requests_per_second = per_second(slowed.requests);
        }
        for ((client, port), traffic) in self.client_ports.drain() {
            if let Some(client) = clients.get_mut(&client) {
                client.ports.push(PortUsage { port, rates: rates(traffic) });
            }
        }
        for ((client, prefix), traffic) in self.client_prefixes.drain() {
            if let Some(client) = clients.get_mut(&client) {
                client.prefixes.push(prefix_usage(prefix, traffic));
            }
        }
        let mut report = UsageReport {
            window_seconds: elapsed.as_secs_f64(),
            total: rates(std::mem::take(&mut self.total)),
            clients: clients.into_values().collect(),
            prefixes: self.prefixes.drain().map(|(prefix, traffic)| prefix_usage(prefix, traffic)).collect(),
            hides_prefixes: self.prefix_depth == 0,
        };
        report.keep_busiest();
        report
    }
}

#[cfg(test)]
mod tests {
    use core::net::SocketAddr;

    use super::*;
    use crate::usage::{ClientInfo, Measure};

    const SECOND: Duration = Duration::from_secs(1);
    const PUT: Traffic = Traffic { requests: 1, received_bytes: 300, sent_bytes: 30 };

    fn meter(prefix_depth: usize) -> UsageMeter {
        let meter = UsageMeter::default();
        meter.enable(|_, _| None, prefix_depth);
        meter
    }

    fn origin(host: u32, port: u16, key: &str) -> CallOrigin {
        let address = Some(SocketAddr::from((host.to_be_bytes(), port)));
        let mut origin = CallOrigin {
            client: Rc::new(ClientInfo { address, ..ClientInfo::default() }),
            ..CallOrigin::default()
        };
        origin.key.set(key.as_bytes());
        origin
    }

    #[test]
    fn light_traffic_is_counted_exactly_and_connections_add_up() {
        let meter = meter(2);
        (0..100_000).for_each(|_| meter.record(&CallOrigin::default(), PUT));
        meter.take_report(SECOND);
        (0..60).for_each(|port| meter.record(&origin(1, port, "a/1"), PUT));
        (0..40).for_each(|_| meter.record(&origin(1, 5000, "b/1"), PUT));
        let report = meter.take_report(2 * SECOND);
        let [client] = &report.clients[..] else { panic!("{report:?}") };
        assert_eq!((client.rates.requests_per_second, client.rates.sent_bytes_per_second), (50.0, 1500.0));
        assert_eq!((client.ports[0].port, client.ports[0].rates.requests_per_second), (5000, 20.0));
        let prefixes: Vec<_> =
            report.prefixes.iter().map(|row| (&*row.prefix, row.rates.requests_per_second)).collect();
        assert_eq!(prefixes, [("a/", 30.0), ("b/", 20.0)]);
        assert_eq!((&client.prefixes, client.rates), (&report.prefixes, report.total));
        assert_eq!(meter.take_report(SECOND).total, Rates::default());
    }

    #[test]
    fn frequent_client_and_one_huge_response_are_found_among_many_clients() {
        let meter = meter(2);
        let (frequent, huge) = (origin(1, 1, "/hot/key"), origin(2, 1, "/list/"));
        for number in 10..200_010 {
            // The frequent client comes at a regular distance that divides the period.
            match number % 8 {
                0 => meter.record(&frequent, PUT),
                _ => meter.record(&origin(number, 1, &format!("/cold/{number}/key")), PUT),
            }
            if number == 50_000 {
                meter.record(&huge, Traffic { requests: 1, received_bytes: 0, sent_bytes: 20 << 20 });
            }
        }
        let mut report = meter.take_report(SECOND);
        assert!((report.total.requests_per_second / 200_000.0 - 1.0).abs() < 0.06, "{:?}", report.total);
        let (client, prefix) = (&report.clients[0], &report.prefixes[0]);
        assert_eq!((client.address, &*prefix.prefix), (Some([0, 0, 0, 1].into()), "/hot/"));
        assert!((client.rates.requests_per_second / 25_000.0 - 1.0).abs() < 0.15, "{client:?}");
        report.sort(Measure::Bytes);
        let (client, prefix) = (&report.clients[0], &report.prefixes[0]);
        assert_eq!((client.address, &*prefix.prefix), (Some([0, 0, 0, 2].into()), "/list/"));
        assert_eq!(client.rates.sent_bytes_per_second, f64::from(20 << 20));
    }

    #[test]
    fn one_slowed_request_is_reported_among_many_busier_clients() {
        let (meter, slowed) = (meter(2), origin(1, 1, "a/1"));
        for number in 0..50_000 {
            meter.record(&origin(10 + number % 500, 1, "b/1"), PUT);
            if number == 25_000 {
                meter.record_slowed(&slowed);
            }
        }
        let report = UsageReport::sum(&[meter.take_report(2 * SECOND)]);
        let [client] = report.most_slowed(10)[..] else { panic!("{report:?}") };
        assert_eq!((client.address, client.slowed_requests_per_second), (Some([0, 0, 0, 1].into()), 0.5));
        assert!(meter.take_report(SECOND).clients.is_empty());
    }

    #[test]
    fn busy_thread_counts_few_exchanges() {
        let (meter, origin) = (meter(2), origin(1, 1, "a/1"));
        let mut samples = 0;
        for _ in 0..200_000 {
            samples += u64::from(meter.skips_left.get() == 0);
            meter.record(&origin, PUT);
        }
        assert!(samples < 200_000 / 50, "{samples} samples");
    }

    #[test]
    fn depth_zero_hides_all_prefixes() {
        let meter = meter(0);
        meter.record(&origin(1, 1, "/secret/key"), PUT);
        let report = meter.take_report(SECOND);
        assert!(report.hides_prefixes && report.prefixes.is_empty() && report.clients[0].prefixes.is_empty());
    }
}
