//! Cases for `HashKV` (rows `kv/12`). Their order matters, because each hash covers all earlier writes.

use crate::harness::proto::etcdserverpb::CompactionRequest;
use crate::harness::requests::{del, del_range, hash_kv, op, put, txn};

use super::super::pair::Pair;
use super::{COMPACTED, Case, FUTURE, OUT_OF_RANGE};

/// Returns a compaction request whose response is sent only after the compaction has finished and its hash
/// has been stored.
fn physical(revision: i64) -> CompactionRequest {
    CompactionRequest { revision, physical: true }
}

/// Compares the hashes at all revisions from `from - 1` to one past the current revision, and at revision 0.
fn compare_hashes(p: &mut Pair, from: i64) {
    for revision in from - 1..=p.revision() + 1 {
        p.call(hash_kv(revision));
    }
    p.succeeds(hash_kv(0));
}

fn write(p: &mut Pair) {
    for round in 0..4 {
        for key in ["h/1", "h/2", "h/3"] {
            p.succeeds(put(key, format!("value {round}")));
        }
        p.succeeds(txn([], [op(put("h/4", "")), op(put("h/0", vec![b'v'; 5000])), op(del("h/1"))], []));
        p.succeeds(put("h/1", "again"));
    }
}

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["kv/12/empty", "kv/12/negative"],
        run: |p| {
            p.succeeds(hash_kv(0));
            p.succeeds(hash_kv(1));
            p.succeeds(hash_kv(-1));
            p.succeeds(hash_kv(i64::MIN));
            p.fails(hash_kv(2), OUT_OF_RANGE, FUTURE);
        },
    },
    Case {
        rows: &["kv/12/hash-kv"],
        run: |p| {
            write(p);
            compare_hashes(p, 2);
        },
    },
    Case {
        rows: &["kv/12/bounds", "kv/12/cache"],
        run: |p| {
            let now = p.revision();
            p.succeeds(physical(now - 7));
            p.fails(hash_kv(now - 8), OUT_OF_RANGE, COMPACTED);
            p.fails(hash_kv(now + 1), OUT_OF_RANGE, FUTURE);
            compare_hashes(p, now - 7);
            p.succeeds(physical(now - 3));
            p.succeeds(physical(now));
            // The hash stored by a compaction stays available after its revision has become unreadable.
            for revision in [now - 7, now - 5, now - 3, now] {
                p.call(hash_kv(revision));
            }
            write(p);
            compare_hashes(p, now);
        },
    },
    Case {
        rows: &["kv/12/tombstone"],
        run: |p| {
            write(p);
            p.succeeds(del("h/2"));
            let at = p.revision();
            p.succeeds(put("h/2", "back"));
            p.succeeds(physical(at));
            compare_hashes(p, at);
            p.succeeds(del("h/2"));
            p.succeeds(physical(at + 1));
            compare_hashes(p, at + 1);
        },
    },
    Case {
        rows: &["kv/12/nothing-kept"],
        run: |p| {
            let at = p.revision();
            p.succeeds(physical(at));
            p.succeeds(del_range("\0", "\0"));
            compare_hashes(p, at);
            p.succeeds(put("h/5", "1"));
            compare_hashes(p, at);
            p.succeeds(physical(at + 1));
            compare_hashes(p, at + 1);
        },
    },
    Case {
        rows: &["kv/12/cache-ten"],
        run: |p| {
            write(p);
            let now = p.revision();
            for revision in now - 13..now {
                p.succeeds(physical(revision));
            }
            for revision in now - 14..=now {
                p.call(hash_kv(revision));
            }
        },
    },
    Case {
        rows: &["kv/12/restart"],
        run: |p| {
            write(p);
            let at = p.revision() - 3;
            p.succeeds(physical(at));
            p.restart();
            p.succeeds(hash_kv(at));
            compare_hashes(p, at);
        },
    },
];
