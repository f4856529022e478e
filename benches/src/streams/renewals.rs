//! Lease renewals at the highest rate that the server sustains. Each lease always has one keep-alive request
//! in flight.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use load::{DRAIN_TIMEOUT, Latencies, Summary, Target};
use prost::Message;

use super::connection::{GrpcConnection, poll_connections};
use super::fields::number;

const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// The TTL of the leases in seconds, which is longer than any run.
const TTL_SECONDS: i64 = 3600;
/// The number of LeaseGrant calls that are in flight at once during setup.
const GRANTS_IN_FLIGHT: usize = 100;

/// The parameters of a run of lease renewals.
#[derive(Clone, Copy, Debug)]
pub struct RenewalPlan {
    /// The number of leases. It must be a positive multiple of the total number of streams, which share the
    /// leases equally.
    pub leases: usize,
    /// The number of connections.
    pub connections: usize,
    /// The number of keep-alive streams on each connection.
    pub streams: usize,
    /// The duration of the run.
    pub duration: Duration,
}

/// A run of lease renewals whose leases have been granted and whose streams are open.
pub struct Renewals {
    plan: RenewalPlan,
    connections: Vec<GrpcConnection>,
    /// The streams of each connection, in order of stream ID.
    streams: Vec<Vec<Stream>>,
}

impl std::fmt::Debug for Renewals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Renewals").field("plan", &self.plan).finish_non_exhaustive()
    }
}

/// A keep-alive stream and the leases that it renews.
struct Stream {
    id: u32,
    leases: Vec<i64>,
    /// The lease index and the send time of each renewal in flight, oldest first. Responses arrive in this
    /// order.
    in_flight: VecDeque<(usize, Instant)>,
}

impl Renewals {
    /// Grants the leases and opens the streams.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection or a grant fails.
    ///
    /// # Panics
    ///
    /// Panics if there are fewer leases than streams.
    pub fn open(target: &Target, plan: &RenewalPlan) -> io::Result<Renewals> {
        // Grant the leases before connecting, because a server soon closes a connection that sends nothing.
        let granted = grant(target.address, plan.leases)?;
        let mut leases = granted.chunks_exact(plan.leases / (plan.connections * plan.streams));
        let mut connections = (0..plan.connections)
            .map(|_| GrpcConnection::open(target, PATH))
            .collect::<io::Result<Vec<_>>>()?;
        let mut open = |conn: &mut GrpcConnection| {
            let leases = leases.next().expect("there is a chunk of leases for every stream").to_vec();
            Stream { id: conn.start_stream(), leases, in_flight: VecDeque::new() }
        };
        let streams =
            connections.iter_mut().map(|conn| (0..plan.streams).map(|_| open(conn)).collect()).collect();
        Ok(Renewals { plan: *plan, connections, streams })
    }

    /// Renews the leases for the planned duration and returns the measurements. The leases are not revoked
    /// afterwards.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection or a stream fails, or if a lease no longer exists.
    pub fn run(mut self) -> io::Result<Summary> {
        let start = Instant::now();
        for (conn, streams) in self.connections.iter_mut().zip(&mut self.streams) {
            for stream in streams {
                (0..stream.leases.len()).try_for_each(|lease| stream.renew(conn, lease))?;
            }
        }
        let end = start + self.plan.duration;
        let mut latencies = Latencies::default();
        while Instant::now() < end {
            self.poll_once(end, true, &mut latencies)?;
        }
        let (elapsed, completed) = (start.elapsed(), latencies.len() as u64);
        let drain_deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.in_flight() > 0 && Instant::now() < drain_deadline {
            self.poll_once(drain_deadline, false, &mut latencies)?;
        }
        let (failures, operations) = (self.in_flight() as u64, latencies.len() as u64);
        Ok(Summary {
            completed,
            failures,
            first_failure: None,
            elapsed,
            operations,
            latencies,
            kept_up: true,
        })
    }

    fn in_flight(&self) -> usize {
        self.streams.iter().flatten().map(|stream| stream.in_flight.len()).sum()
    }

    /// Processes the available responses. If `repeat` is set, each renewed lease is renewed again.
    fn poll_once(&mut self, end: Instant, repeat: bool, latencies: &mut Latencies) -> io::Result<()> {
        let timeout = end.saturating_duration_since(Instant::now()).min(Duration::from_millis(100));
        let all = &mut self.streams;
        poll_connections(&mut self.connections, timeout, |index, conn, id, message| {
            // Client streams have the IDs 1, 3, 5 and so on, and this connection has no other streams.
            let stream = &mut all[index][(id / 2) as usize];
            let (lease, sent) = stream.on_response(message)?;
            latencies.add(sent.elapsed());
            if repeat { stream.renew(conn, lease) } else { Ok(()) }
        })
    }
}

impl Stream {
    fn renew(&mut self, conn: &mut GrpcConnection, lease: usize) -> io::Result<()> {
        let request = pb::LeaseKeepAliveRequest { id: self.leases[lease] };
        self.in_flight.push_back((lease, Instant::now()));
        conn.send_message(self.id, &request.encode_to_vec())
    }

    /// Matches a response with the oldest renewal in flight, and returns that renewal. Fails if the response
    /// is for another lease or reports that the lease does not exist.
    fn on_response(&mut self, message: &[u8]) -> io::Result<(usize, Instant)> {
        let renewed = number(message, 3).is_some_and(|ttl| ttl > 0);
        let oldest = self.in_flight.pop_front().filter(|(lease, _)| {
            renewed && number(message, 2).is_some_and(|id| id == self.leases[*lease] as u64)
        });
        oldest.ok_or_else(|| {
            io::Error::other(format!(
                "unexpected keep-alive response: {:?}",
                pb::LeaseKeepAliveResponse::decode(message)
            ))
        })
    }
}

fn grant(address: SocketAddr, count: usize) -> io::Result<Vec<i64>> {
    let mut client = Client::open(address)?;
    let request = pb::LeaseGrantRequest { ttl: TTL_SECONDS, id: 0 };
    let mut leases = Vec::new();
    while leases.len() < count {
        let window = GRANTS_IN_FLIGHT.min(count - leases.len());
        let grant = |_| client.start("/etcdserverpb.Lease/LeaseGrant", &request);
        let sent = (0..window).map(grant).collect::<io::Result<Vec<_>>>()?;
        for stream in sent {
            let response = client.finish::<pb::LeaseGrantResponse>(stream)?;
            leases.push(
                response
                    .map_err(|status| io::Error::other(format!("the LeaseGrant call failed: {status:?}")))?
                    .id,
            );
        }
    }
    Ok(leases)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_must_match_the_oldest_renewal() {
        let mut stream = Stream { id: 1, leases: vec![7, -8], in_flight: VecDeque::new() };
        let response = |id, ttl| pb::LeaseKeepAliveResponse { header: None, id, ttl }.encode_to_vec();
        let now = Instant::now();
        stream.in_flight.extend([(1, now), (0, now), (1, now)]);
        assert_eq!(stream.on_response(&response(-8, 5)).unwrap().0, 1);
        assert!(
            stream.on_response(&response(-8, 5)).is_err(),
            "a response for another lease must be rejected"
        );
        assert!(stream.on_response(&response(-8, 0)).is_err(), "an expired lease must be an error");
        assert!(
            stream.on_response(&response(7, 5)).is_err(),
            "a response without a request must be rejected"
        );
    }
}
