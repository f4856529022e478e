//! Cases for behaviour that is driven by timers: automatic compaction, lease checkpoints and HTTP/2
//! keepalive.

use std::cell::RefCell;
use std::io::{self, BufReader, Write};
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use crate::harness::proto::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, RangeRequest};
use crate::harness::requests::{compact, get, put};
use crate::harness::wire::{Frame, FrameKind, PREFACE, connect};

use super::super::call::{Outcome, Reply};
use super::super::pair::Pair;
use super::{COMPACTED, Case, OUT_OF_RANGE};

/// Cases for servers with periodic compaction and a retention of one second.
pub(super) const PERIODIC: &[Case] = &[Case {
    rows: &["kv/7/auto-compaction-periodic"],
    run: |p| {
        for _ in 0..2 {
            let now = write(p, 5);
            // Each period compacts at the revision that was current one second earlier, and a period may have
            // ended just before the last write. Several periods can therefore pass.
            let previous = RangeRequest { revision: now - 1, ..get("time") };
            p.wait_within(Duration::from_secs(4), previous, |outcome| {
                outcome.is_error(OUT_OF_RANGE, COMPACTED)
            });
            expect_compacted_at(p, now);
        }
    },
}];

/// Cases for a client that sends PING frames too often.
pub(super) const PINGS: &[Case] = &[Case {
    rows: &["errors/7/pings"],
    run: |p| {
        let [expected, found] =
            p.addresses().map(|address| ping_and_read_until_close(address, 4).map_err(|error| error.kind()));
        p.compare_values("four PINGs and no stream", &expected, &found);
        let end = expected.as_ref().ok().and_then(|frames| frames.last());
        p.expect(
            end.is_some_and(|end| end.ends_with("too_many_pings")),
            &format!("the server sends GOAWAY with too_many_pings (got {expected:?})"),
        );
    },
}];

/// Cases for servers that send a keepalive PING after one second and expect an acknowledgement within
/// another.
pub(super) const KEEPALIVE: &[Case] = &[Case {
    rows: &["wire/keepalive"],
    run: |p| {
        let [expected, found] =
            p.addresses().map(|address| ping_and_read_until_close(address, 0).map_err(|error| error.kind()));
        p.compare_values("a client that does not acknowledge PINGs", &expected, &found);
        let as_expected =
            expected.as_ref().is_ok_and(|frames| frames.len() == 1 && frames[0].starts_with("PING"));
        p.expect(
            as_expected,
            &format!("the server sends one PING and closes the connection (got {expected:?})"),
        );
    },
}];

/// Cases for revision-based compaction with a retention of ten revisions, and for lease checkpoints. etcd
/// performs both every five minutes.
pub(super) const FIVE_MINUTE_TIMERS: &[Case] = &[Case {
    rows: &["kv/7/auto-compaction-revision", "lease/8/checkpoint"],
    run: |p| {
        let leases = [(1, 1000), (2, 5000)];
        for (id, ttl) in leases {
            p.succeeds(LeaseGrantRequest { id, ttl });
        }
        let now = write(p, 30);
        sleep(Duration::from_secs(303));
        expect_compacted_at(p, now - 10);
        p.restart();
        for (id, ttl) in leases {
            let remaining = remaining_ttls(p, id);
            // Expect the checkpointed TTL, with a margin for an election timeout and the two restarts.
            let as_expected = remaining.iter().all(|remaining| (ttl - 310..=ttl - 298).contains(remaining));
            p.expect(
                as_expected,
                &format!("both servers restore the checkpointed TTL of a {ttl} s lease (got {remaining:?})"),
            );
        }
    },
}];

/// Returns the remaining TTL of a lease in seconds, as reported by each server.
fn remaining_ttls(p: &mut Pair, id: i64) -> Vec<i64> {
    let ttls = RefCell::new(Vec::new());
    p.call_each(LeaseTimeToLiveRequest { id, keys: false }.into(), |outcome| {
        let Outcome::Reply { reply, .. } = outcome else { return Vec::new() };
        let Reply::LeaseTimeToLive(lease) = *reply else { return Vec::new() };
        ttls.borrow_mut().push(lease.ttl);
        Vec::new()
    });
    ttls.into_inner()
}

/// Writes `count` revisions and returns the last one.
fn write(p: &mut Pair, count: usize) -> i64 {
    for number in 0..count {
        p.succeeds(put("time", number.to_string()));
    }
    p.revision()
}

/// Checks that the store has been compacted at exactly `revision`.
fn expect_compacted_at(p: &mut Pair, revision: i64) {
    p.fails(RangeRequest { revision: revision - 1, ..get("time") }, OUT_OF_RANGE, COMPACTED);
    p.succeeds(RangeRequest { revision, ..get("time") });
    p.fails(compact(revision), OUT_OF_RANGE, COMPACTED);
}

/// Opens a connection, sends `pings` PING frames at once, and returns a description of the PING and GOAWAY
/// frames received until the server closes the connection.
fn ping_and_read_until_close(address: SocketAddr, pings: u8) -> io::Result<Vec<String>> {
    let mut writer = connect(address, "h2")?;
    let mut bytes = PREFACE.to_vec();
    Frame::new(FrameKind::Settings, 0, 0, []).write(&mut bytes)?;
    for number in 0..pings {
        Frame::new(FrameKind::Ping, 0, 0, [number; 8]).write(&mut bytes)?;
    }
    writer.write_all(&bytes)?;
    let (mut reader, mut frames_seen) = (BufReader::new(writer), Vec::new());
    loop {
        match Frame::read(&mut reader) {
            Ok(frame) if frame.kind == FrameKind::GoAway => {
                let text = String::from_utf8_lossy(&frame.payload[8..]).into_owned();
                frames_seen.push(format!("GOAWAY {} {text}", frame.u32_at(4)?));
            }
            Ok(frame) if frame.kind == FrameKind::Ping => {
                frames_seen.push(format!("PING {:?}", frame.payload))
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(frames_seen),
            Err(error) => return Err(error),
        }
    }
}
