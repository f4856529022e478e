//! Directed scenarios with many renewals in flight on one stream.
//!
//! The model knows only calls with one request, so these scenarios check the responses themselves.

use std::time::Duration;

use engine::replica::message::{LeaseBody, Message};
use net::pb::etcdserverpb as pb;

use super::Scenario;
use super::script::{Script, Step, violation};
use crate::call::Request;
use crate::connection::{Reading, SimulatedConnection};
use crate::network::NetworkProfile;
use crate::service_thread::ClientId;
use crate::wire;

/// The TTL of the leases that outlast a scenario, in seconds.
const LONG_TTL: i64 = 600;

/// A client of each member renews existing and missing leases, while the leader changes and the network loses, repeats
/// and reorders messages.
pub const PIPELINED_RENEWALS: Scenario = Scenario { name: "pipelined-renewals", steps: pipelined_renewals };

fn pipelined_renewals(script: &mut Script<'_>) -> Step {
    let nodes @ [old, new, _] = script.start()?;
    for id in 1..=4 {
        script.call(old, Request::Grant { id, ttl: LONG_TTL })?;
    }
    script.world.network.profile = NetworkProfile {
        delay_us: 5_000,
        lost_one_in: 50,
        duplicate_one_in: 10,
        duplicate_delay_us_max: 1_000_000,
        late_one_in: 50,
        in_order: false,
    };
    let mut streams = nodes.map(|node| RenewalStream::open(script, node));
    for burst in 0..40 {
        for stream in &mut streams {
            for _ in 0..script.world.rng.below(8) {
                let id = 1 + script.world.rng.below(5) as i64;
                stream.renew(script, id, if id <= 4 { LONG_TTL } else { 0 });
            }
        }
        if burst == 10 {
            script.move_leader(old, new)?;
        }
        script.world.wait(Duration::from_millis(20))?;
    }
    script.world.network.profile = NetworkProfile::reliable();
    streams.into_iter().try_for_each(|stream| stream.check(script))
}

/// A lease is renewed, and expires while its response waits behind that of an older renewal.
pub const EXPIRY_BEHIND_RENEWAL: Scenario =
    Scenario { name: "expiry-behind-renewal", steps: expiry_behind_renewal };

fn expiry_behind_renewal(script: &mut Script<'_>) -> Step {
    let [leader, follower, _] = script.start()?;
    script.call(leader, Request::Grant { id: 1, ttl: LONG_TTL })?;
    script.call(leader, Request::Grant { id: 2, ttl: 2 })?;
    let older = script.world.hold(
        |message| matches!(message, Message::Lease { body: LeaseBody::Request { id, .. }, .. } if id.0 == 1),
    );
    let mut stream = RenewalStream::open(script, follower);
    stream.renew(script, 1, LONG_TTL);
    stream.renew(script, 2, 0);
    script.until_on(leader, "the second lease is renewed and expires", |replica| {
        let stats = replica.leases().lessor().stats();
        stats.renewed == 1 && stats.expired == 1
    })?;
    script.world.release(older);
    stream.check(script)
}

/// A `LeaseKeepAlive` stream, with the lease ID and the TTL of each response that it must get.
struct RenewalStream {
    node: usize,
    stream: u32,
    expected: Vec<(i64, i64)>,
}

impl RenewalStream {
    fn open(script: &mut Script<'_>, node: usize) -> RenewalStream {
        RenewalStream {
            node,
            stream: connection(script, node).begin(wire::KEEP_ALIVE, 0),
            expected: Vec::new(),
        }
    }

    fn renew(&mut self, script: &mut Script<'_>, id: i64, expected_ttl: i64) {
        connection(script, self.node).send(self.stream, &wire::encode(&Request::Renew(id)).1);
        self.expected.push((id, expected_ttl));
    }

    /// Gives the members time to repeat lost messages, checks the responses, and cancels the stream.
    fn check(self, script: &mut Script<'_>) -> Step {
        script.world.wait(Duration::from_secs(3))?;
        let connection = connection(script, self.node);
        if let Some(ended) = connection.poll_ended() {
            return Err(violation(format!(
                "a request was lost: a renewal stream ended with {:?}",
                ended.status
            )));
        }
        let responses =
            connection.take_messages(self.stream).into_iter().map(wire::parse::<pb::LeaseKeepAliveResponse>);
        let found: Vec<_> = responses.map(|response| (response.id, response.ttl)).collect();
        connection.cancel(self.stream);
        if found != self.expected {
            return Err(violation(format!(
                "a renewal response is wrong or missing: {found:?}, not {:?}",
                self.expected
            )));
        }
        Ok(())
    }
}

/// Returns the client's connection to the last thread of `node`, which is a frontend thread if there is one.
fn connection<'a>(script: &'a mut Script<'_>, node: usize) -> &'a mut SimulatedConnection {
    let thread = script.world.settings().frontends;
    let (server, now) = script.world.wake_thread(node, thread);
    server.connection(now, ClientId::Scripted(0), || SimulatedConnection::new(Reading::Eager, 1 << 20))
}
