//! Compares the term that a lagging member reports with etcd's.
//!
//! Clients such as Patroni reject a response whose term is older than one that they have seen. That works only if the
//! term is that of the last applied entry, and not the member's current term.

use anyhow::{Context, Result, bail};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::relay::Downlink;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::subject;

const LAGGING: usize = 2;
/// The number of clusters in which the test tries to make a member lag.
const ATTEMPTS_MAX: usize = 8;
/// The rate of a link that carries all that a test sends at once, in bytes per second.
const UNLIMITED: u64 = 1 << 40;

/// A value that a member has returned, and whether the terms in its header and in `Status` are the new leader's.
type Answer = (String, [bool; 2]);

#[test]
#[ignore = "waits for real election timeouts"]
fn lagging_member_reports_the_term_of_its_data_as_etcd_does() -> Result<()> {
    let expected = [("old".to_owned(), [false; 2]), ("new".to_owned(), [true; 2])];
    assert_eq!(lag_and_catch_up(&Binary::etcd()?)?, expected);
    for threads in ["--kontiki-threads=1", "--kontiki-threads=3"] {
        assert_eq!(lag_and_catch_up(&subject::kontiki()?.with_flags(&[threads]))?, expected, "{threads}");
    }
    Ok(())
}

/// Returns the answers of a member that knows the new leader, before and after it has received the log.
fn lag_and_catch_up(binary: &Binary) -> Result<[Answer; 2]> {
    for _ in 0..ATTEMPTS_MAX {
        // The relays may hold the whole backlog, which the member can then apply before it is asked.
        let [before, after] = try_to_lag_and_catch_up(binary)?;
        if before.0 == "old" {
            return Ok([before, after]);
        }
    }
    bail!("the member did not lag in any of {ATTEMPTS_MAX} attempts")
}

fn try_to_lag_and_catch_up(binary: &Binary) -> Result<[Answer; 2]> {
    let (scratch, link) = (Scratch::new("applied-term")?, Downlink::default());
    link.limit(UNLIMITED);
    let cluster = Cluster::start(binary, Network::Limited(LAGGING, link.clone()), scratch.path(), 3)?;
    let lead = |member| {
        let has_moved = wait_until(HANG_TIMEOUT, || {
            let leader = cluster.leader();
            let _ = leader.filter(|leader| *leader != member).map(|from| cluster.move_leader(from, member));
            leader == Some(member)
        });
        has_moved.context("the leadership has not moved")
    };
    let write = |key: &[u8], value: &[u8]| expect_ok(Client::open(cluster.clients()[0])?.put(key, value));
    lead(0)?;
    cluster.wait_applied(write(b"owner", b"old")?.header.unwrap_or_default().revision)?;

    cluster.pause(LAGGING, true)?;
    for _ in 0..60 {
        write(b"backlog", &[7; 250_000])?;
    }
    write(b"owner", b"new")?;
    lead(1)?;
    let new = write(b"term", b"")?.header.unwrap_or_default();
    let leader = cluster.status(1).context("the leader has no status")?.leader;
    link.limit(1_000_000);
    cluster.pause(LAGGING, false)?;

    let ask = || -> Result<Answer> {
        let mut client = Client::open(cluster.clients()[LAGGING])?;
        let status = expect_ok(client.status())?;
        let range = expect_ok(client.range(&pb::RangeRequest { serializable: true, ..get("owner") }))?;
        let terms = [range.header.unwrap_or_default().raft_term, status.raft_term];
        Ok((String::from_utf8_lossy(&range.kvs[0].value).into(), terms.map(|term| term >= new.raft_term)))
    };
    wait_until(HANG_TIMEOUT, || cluster.status(LAGGING).is_some_and(|status| status.leader == leader))
        .context("the lagging member has not learned of the new leader")?;
    let before = ask()?;
    link.limit(UNLIMITED);
    cluster.wait_applied(new.revision)?;
    Ok([before, ask()?])
}
