//! Takes running clusters from etcd to the server under test and back, in place and under load.
//!
//! The load and the watchers run through all steps. Every acknowledged write must then be in one history without
//! gaps, which every member and every watcher has. The IDs, the members, the leases and the users are compared at
//! each step.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::TcpStream;

use anyhow::{Context, Result};
use kontiki_tests::harness::auth::add_admin;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::model::Checker;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{get, op, put, txn};
use kontiki_tests::harness::rollback::roll_back;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::watcher::Watcher;
use kontiki_tests::harness::workload::{ClientOptions, LEASE_TTL, Mix, RetryPolicy, Workload};

use super::{MISMATCH, run_tool, state};
use crate::subject;

/// Flags for both servers that shorten the hashing of passwords and the wait before a membership change.
const FLAGS: [&str; 2] = ["--bcrypt-cost=4", "--strict-reconfig-check=false"];
/// The number of voters. A learner has the index after theirs.
const VOTERS: usize = 3;
/// The number of writes that the clients must get acknowledged after each change of members.
const WRITES_MIN: u64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Server {
    Etcd,
    Kontiki,
}

/// The variant of one test.
#[derive(Clone, Copy, Debug)]
struct Plan {
    /// The server that founds the cluster. If it is Kontiki, a member is removed and a learner is added.
    first: Server,
    /// Whether the cluster uses mutual TLS and authentication, and Kontiki has frontend threads.
    is_secured: bool,
    /// Whether all members change one at a time. Otherwise one goes first, and the rest go together.
    is_rolling: bool,
}

const SECURED: Plan = Plan { first: Server::Etcd, is_secured: true, is_rolling: false };
const ROLLING: Plan = Plan { first: Server::Etcd, is_secured: false, is_rolling: true };
const NEVER_ETCD: Plan = Plan { first: Server::Kontiki, is_secured: false, is_rolling: false };

#[test]
fn secured_cluster_is_switched_rolled_back_and_switched_again() -> Result<()> {
    run(Binary::etcd()?, SECURED)
}

#[test]
#[ignore = "needs etcd 3.6"]
fn secured_cluster_is_switched_rolled_back_and_switched_again_with_etcd_3_6() -> Result<()> {
    run(Binary::etcd_3_6()?, SECURED)
}

#[test]
#[ignore = "is slow, and needs etcd 3.6"]
fn members_are_switched_and_rolled_back_one_at_a_time() -> Result<()> {
    [Binary::etcd()?, Binary::etcd_3_6()?].into_iter().try_for_each(|etcd| run(etcd, ROLLING))
}

#[test]
#[ignore = "is slow, and needs etcd 3.6"]
fn cluster_that_was_never_etcd_is_rolled_back_with_a_learner_and_a_removed_member() -> Result<()> {
    [Binary::etcd()?, Binary::etcd_3_6()?].into_iter().try_for_each(|etcd| run(etcd, NEVER_ETCD))
}

/// Runs `plan` on a new cluster. The data and logs of a failure are kept.
fn run(etcd: Binary, plan: Plan) -> Result<()> {
    println!("{plan:?} with {}", etcd.path.display());
    let subject = if plan.is_secured { subject::three_threads()? } else { subject::kontiki()? };
    let (etcd, subject) = (etcd.with_flags(&FLAGS), subject.with_flags(&FLAGS));
    let scratch = Scratch::new("round-trip")?;
    let start = if plan.is_secured { Cluster::start_with_tls } else { Cluster::start };
    let cluster = match plan.first {
        Server::Etcd => start(&etcd, Network::Loopback, scratch.path(), VOTERS)?,
        Server::Kontiki => start(&subject, Network::Loopback, scratch.path(), VOTERS + 1)?,
    };
    let mut trip = RoundTrip { cluster, etcd, subject, plan, leases: Vec::new(), removed: None };
    trip.run().expect("the round trip should succeed");
    Ok(())
}

struct RoundTrip {
    cluster: Cluster,
    etcd: Binary,
    subject: Binary,
    plan: Plan,
    /// The ID of each lease, and the revision at which its key was written.
    leases: Vec<(i64, i64)>,
    /// The ID of the member that has been removed.
    removed: Option<u64>,
}

impl RoundTrip {
    fn run(&mut self) -> Result<()> {
        self.prepare()?;
        let voters = &self.cluster.clients()[..VOTERS];
        let mut checker = Checker::default();
        let watchers = Watcher::on_each(voters, checker.revision());
        // Each member gets a client with a token and one with a certificate. The clients stay with their member,
        // because an etcd that has no quorum would hold all others in their TLS handshake.
        let users = [[self.plan.is_secured.then_some("root"); VOTERS], [None; VOTERS]].concat();
        let clients = users.into_iter().map(|user| ClientOptions { policy: RetryPolicy::Sticky, user });
        let workload = Workload::start(voters, Mix::CONTENDED, clients, subject::seed()?);
        if self.plan.first == Server::Etcd {
            self.change_to(Server::Kontiki, &workload).context("the first switch")?;
        }
        self.change_to(Server::Etcd, &workload).context("the rollback")?;
        if let Some(id) = self.removed {
            self.check_etcd_rejects(id)?;
            self.promote_learner()?;
        }
        self.change_to(Server::Kontiki, &workload).context("the switch after the rollback")?;
        let calls = workload.stop()?.calls;

        let newest = expect_ok(self.connect(0)?.range(&get("last")))?.header.unwrap_or_default().revision;
        let lease_revisions: BTreeSet<i64> = self.leases.iter().map(|(_, revision)| *revision).collect();
        checker.verify_round(&self.cluster, watchers, &calls, newest, &lease_revisions)?;
        let mut log = self.cluster.members().iter().flat_map(|member| member.log());
        assert_eq!(log.find(|line| line.contains(MISMATCH)), None, "a member was repaired");
        self.check_etcds_files_can_be_deleted()
    }

    /// Enables authentication or changes the members, as the plan says.
    fn prepare(&mut self) -> Result<()> {
        if self.plan.is_secured {
            let mut client = self.connect(0)?;
            // The harness connects to each member with that member's certificate.
            self.cluster.members().iter().try_for_each(|member| add_admin(&mut client, &member.name))?;
            state::enable_auth(&mut client)?;
            // A login fails on a member that has not applied these changes.
            (0..VOTERS).try_for_each(|index| self.describe(index).map(drop))?;
        }
        if self.plan.first == Server::Kontiki {
            self.removed = Some(self.header(VOTERS)?.member_id);
            self.cluster.remove(VOTERS)?;
            let learner = self.cluster.add_without_waiting(None, true)?;
            self.cluster.wait_ready(learner)?;
        }
        Ok(())
    }

    /// Moves all members to `server`. The first one misses the writes that the others accept in the meantime.
    fn change_to(&mut self, server: Server, workload: &Workload) -> Result<()> {
        workload.wait_for_more_writes(WRITES_MIN)?;
        self.add_lease_and_user()?;
        let expected = self.describe_voters()?;
        let leader = self.cluster.wait_leader()?;
        let count = self.cluster.members().len();
        let mut order: Vec<usize> = (1..=count).map(|offset| (leader + offset) % count).collect();
        order.sort_by_key(|index| *index >= VOTERS);
        let rest = order[1..].chunks(if self.plan.is_rolling { 1 } else { count });
        for group in [&order[..1]].into_iter().chain(rest) {
            for &index in group {
                // A killed Kontiki leaves entries after its checkpoint, which the rollback must convert.
                let is_graceful = server == Server::Etcd && index != leader;
                if is_graceful { self.cluster.stop(index) } else { self.cluster.kill(index) }?;
            }
            group.iter().try_for_each(|&index| self.launch(index, server))?;
            workload.wait_for_more_writes(WRITES_MIN).with_context(|| format!("after members {group:?}"))?;
        }
        order.iter().try_for_each(|&index| self.cluster.wait_ready(index))?;
        assert_eq!(self.describe_voters()?, expected, "the state has changed on the way to {server:?}");
        self.check_hashes_agree()
    }

    /// Starts `server` on a stopped member of the other kind.
    fn launch(&mut self, index: usize, server: Server) -> Result<()> {
        if server == Server::Etcd {
            roll_back(&self.subject, &self.etcd, &self.cluster.members()[index].flags())?;
        }
        self.cluster.use_binary(if server == Server::Etcd { &self.etcd } else { &self.subject }.clone());
        Ok(self.cluster.launch(index)?)
    }

    /// Adds a lease with one key, and a user, so that each server passes on some of its own.
    fn add_lease_and_user(&mut self) -> Result<()> {
        let mut client = self.connect(self.cluster.wait_leader()?)?;
        let id = self.leases.len() as i64 + 1;
        let (name, grant) = (format!("lease-{id}"), pb::LeaseGrantRequest { id, ttl: LEASE_TTL });
        expect_ok::<()>(client.call("/etcdserverpb.Lease/LeaseGrant", &grant))?;
        let request = txn([], [op(pb::PutRequest { lease: id, ..put(name.clone(), "") })], []);
        self.leases.push((id, expect_ok(client.txn(&request))?.header.unwrap_or_default().revision));
        // A new user would make the requests in flight fail, because they have an older auth revision.
        if !self.plan.is_secured {
            add_admin(&mut client, &name)?;
        }
        Ok(())
    }

    fn connect(&self, index: usize) -> Result<Client> {
        Ok(Client::open(self.cluster.clients()[index])?)
    }

    /// Returns the header of a linearizable read on a member.
    fn header(&self, index: usize) -> Result<pb::ResponseHeader> {
        Ok(expect_ok(self.connect(index)?.range(&get("last")))?.header.unwrap_or_default())
    }

    fn describe_voters(&self) -> Result<Vec<Vec<String>>> {
        (0..VOTERS).map(|index| self.describe(index)).collect()
    }

    /// Describes all of a member's state that the load does not change.
    fn describe(&self, index: usize) -> Result<Vec<String>> {
        let (header, mut client) = (self.header(index)?, self.connect(index)?);
        let mut lines = state::describe_replicated_state(&mut client)?;
        // The first line has the revision and the hash.
        lines[0] = format!("member {:x} of cluster {:x}", header.member_id, header.cluster_id);
        for &(id, _) in &self.leases {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let lease: pb::LeaseTimeToLiveResponse =
                expect_ok(client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request))?;
            lines.push(format!("lease {id} of {} s has the keys {:?}", lease.granted_ttl, lease.keys));
        }
        Ok(lines)
    }

    fn check_hashes_agree(&self) -> Result<()> {
        let (revision, mut hashes) = (self.header(0)?.revision, Vec::new());
        for index in 0..VOTERS {
            // The read makes the member catch up.
            self.header(index)?;
            hashes.push(expect_ok(self.connect(index)?.hash_kv(revision))?.hash);
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "the hashes at {revision} differ: {hashes:?}");
        Ok(())
    }

    /// Checks that etcd tells the member `id` that it has been removed, when that opens a stream of Raft messages.
    fn check_etcd_rejects(&mut self, id: u64) -> Result<()> {
        let headers = format!(
            "X-Etcd-Cluster-ID: {:x}\r\nX-Server-Version: 3.6.0\r\nX-Min-Cluster-Version: 3.0.0",
            self.header(0)?.cluster_id
        );
        for member in self.cluster.members() {
            let mut stream = TcpStream::connect(member.addrs.peer)?;
            stream.set_read_timeout(Some(HANG_TIMEOUT))?;
            write!(stream, "GET /raft/stream/message/{id:x} HTTP/1.0\r\n{headers}\r\n\r\n")?;
            let response = io::read_to_string(stream)?;
            assert!(response.contains("removed member"), "{} responded with {response}", member.name);
        }
        Ok(())
    }

    /// Promotes the learner, which serves neither watches nor hashes until then.
    fn promote_learner(&self) -> Result<()> {
        self.cluster.promote(VOTERS)?;
        let is_voter = || self.cluster.status(VOTERS).is_some_and(|status| !status.is_learner);
        wait_until(HANG_TIMEOUT, is_voter).map(drop).context("the learner was not promoted")
    }

    /// Deletes the files that the last import has kept on one member, and restarts it.
    fn check_etcds_files_can_be_deleted(&mut self) -> Result<()> {
        let expected = self.describe(0)?;
        self.cluster.stop(0)?;
        let dir = self.cluster.members()[0].dir().join("data");
        for command in ["delete-etcd-files", "verify"] {
            run_tool(&self.subject, &["utl".into(), command.into(), dir.display().to_string()], 0)?;
        }
        assert!(!dir.join("member/snap.etcd").exists(), "etcd's files are still there");
        self.cluster.launch(0)?;
        self.cluster.wait_ready(0)?;
        assert_eq!(self.describe(0)?, expected, "the state has changed without etcd's files");
        self.check_hashes_agree()
    }
}
