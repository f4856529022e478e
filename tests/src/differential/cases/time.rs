//! kv.md section 7, lease.md section 8, errors.md section 7 and grpcwire.md: what servers do when time passes, or too little of it.

use std::cell::RefCell;
use std::io::{self, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use crate::harness::proto::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, RangeRequest};
use crate::harness::wire::{ANSWER_MAX, Frame, FrameKind, PREFACE};

use super::super::build::{compact, get, put};
use super::super::call::{Outcome, Reply};
use super::super::pair::Pair;
use super::{COMPACTED, Case, OUT_OF_RANGE};

/// With the store compacted each second.
pub const PERIODIC: &[Case] = &[Case {
    rows: &["kv/7/auto-compaction-periodic"],
    run: |p| {
        for _ in 0..2 {
            let now = write(p, 5);
            // What is compacted was the newest a second ago, and a period may end just before that.
            sleep(Duration::from_secs(4));
            compacted_at(p, now);
        }
    },
}];

/// PINGs that come too early.
pub const PINGS: &[Case] = &[Case {
    rows: &["errors/7/pings"],
    run: |p| {
        let [expected, found] = p.addresses().map(|address| hear(address, 4).map_err(|error| error.kind()));
        p.compare_stream("four PINGs and no stream", &expected, &found);
        let end = expected.as_ref().ok().and_then(|frames| frames.last());
        p.expect(
            end.is_some_and(|end| end.ends_with("too_many_pings")),
            &format!("it goes away: {expected:?}"),
        );
    },
}];

/// With clients that must answer a PING each second.
pub const ASKED: &[Case] = &[Case {
    rows: &["wire/keepalive"],
    run: |p| {
        let [expected, found] = p.addresses().map(|address| hear(address, 0).map_err(|error| error.kind()));
        p.compare_stream("a client that does not answer PINGs", &expected, &found);
        let fits = expected.as_ref().is_ok_and(|frames| frames.len() == 1 && frames[0].starts_with("PING"));
        p.expect(fits, &format!("one PING and the end: {expected:?}"));
    },
}];

/// With all but ten revisions compacted, and the time left of leases noted: etcd does both every five minutes.
pub const MINUTES: &[Case] = &[Case {
    rows: &["kv/7/auto-compaction-revision", "lease/8/checkpoint"],
    run: |p| {
        let leases = [(1, 1000), (2, 5000)];
        for (id, ttl) in leases {
            p.succeeds(LeaseGrantRequest { id, ttl });
        }
        let now = write(p, 30);
        sleep(Duration::from_secs(303));
        compacted_at(p, now - 10);
        p.restart();
        for (id, ttl) in leases {
            let left = seconds_left(p, id);
            // What was noted, an election timeout more, and the time that two starts take.
            let fits = left.iter().all(|left| (ttl - 310..=ttl - 298).contains(left));
            p.expect(fits, &format!("of {ttl} s of a lease the servers leave {left:?}"));
        }
    },
}];

/// Of a lease, as each server says.
fn seconds_left(p: &mut Pair, id: i64) -> Vec<i64> {
    let told = RefCell::new(Vec::new());
    p.each(LeaseTimeToLiveRequest { id, keys: false }.into(), |outcome| {
        let Outcome::Reply { reply, .. } = outcome else { return Vec::new() };
        let Reply::LeaseTimeToLive(lease) = *reply else { return Vec::new() };
        told.borrow_mut().push(lease.ttl);
        Vec::new()
    });
    told.into_inner()
}

/// Some revisions; the newest.
fn write(p: &mut Pair, count: usize) -> i64 {
    for number in 0..count {
        p.succeeds(put("time", number.to_string()));
    }
    p.revision()
}

/// The store was compacted at `revision`, and not further.
fn compacted_at(p: &mut Pair, revision: i64) {
    p.fails(RangeRequest { revision: revision - 1, ..get("time") }, OUT_OF_RANGE, COMPACTED);
    p.succeeds(RangeRequest { revision, ..get("time") });
    p.fails(compact(revision), OUT_OF_RANGE, COMPACTED);
}

/// What a server says while nothing is asked, up to the end of the connection, to so many PINGs that come at once.
fn hear(address: SocketAddr, pings: u8) -> io::Result<Vec<String>> {
    let mut writer = TcpStream::connect(address)?;
    writer.set_read_timeout(Some(ANSWER_MAX))?;
    let mut bytes = PREFACE.to_vec();
    Frame::new(FrameKind::Settings, 0, 0, []).write(&mut bytes)?;
    for number in 0..pings {
        Frame::new(FrameKind::Ping, 0, 0, [number; 8]).write(&mut bytes)?;
    }
    writer.write_all(&bytes)?;
    let (mut reader, mut heard) = (BufReader::new(writer), Vec::new());
    loop {
        match Frame::read(&mut reader) {
            Ok(frame) if frame.kind == FrameKind::GoAway => {
                let text = String::from_utf8_lossy(&frame.payload[8..]).into_owned();
                heard.push(format!("GOAWAY {} {text}", frame.word(4)?));
            }
            Ok(frame) if frame.kind == FrameKind::Ping => heard.push(format!("PING {:?}", frame.payload)),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(heard),
            Err(error) => return Err(error),
        }
    }
}
