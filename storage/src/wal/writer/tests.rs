//! Tests of the WAL writer's batching, durability tracking, seals and failure handling.

use std::time::Duration;

use raft::MemberId;

use super::super::frame::Frame;
use super::super::layout::Header;
use super::super::recover::{Voters, recover};
use super::super::{Identity, open};
use super::*;
use crate::disk::mem::MemDisk;
use crate::disk::{Disk, Output};

fn writer(mode: Mode) -> Writer {
    let mut disk = MemDisk::new();
    let identity = Identity { cluster: 1, member: MemberId(1) };
    let recovered = recover(&mut disk, identity, EntryId::default(), Voters::Single).unwrap();
    let config = Config { mode, segment_bytes_first: 3 << 20, ..Config::default() };
    let mut writer = open(&mut disk, &recovered, config, 1).unwrap();
    // Complete the initial preallocation, so that the tests see only block writes.
    while let Some((token, op)) = writer.poll(true) {
        let outcome = disk.run(op);
        writer.on_completed(token, outcome).unwrap();
    }
    writer
}

/// Regression test: a follower used to acknowledge replacement entries while their blocks were still
/// being written.
#[test]
fn position_shared_by_several_pushes_is_durable_only_with_its_last_block() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    push(&mut writer, 10);
    let keep = writer.last;
    writer.push_truncate(5, keep);
    let entry = |index| Entry { term: 1, index, kind: 0, data: vec![7; 200 << 10].into() };
    writer.push_entries(5, &[2, 3, 4].map(entry));
    let mut tokens = Vec::new();
    while let Some((token, op)) = writer.poll(true) {
        if matches!(op, Op::Write { .. }) {
            tokens.push(token);
        }
    }
    let last = tokens.pop().unwrap();
    assert!(tokens.len() >= 2);
    for token in tokens {
        done(&mut writer, token);
        assert!(writer.durable() < 5);
    }
    done(&mut writer, last);
    assert_eq!(writer.durable(), 5);
}

/// Pushes one entry of `len` bytes, using its index as the position.
fn push(writer: &mut Writer, len: usize) {
    let index = writer.last.index + 1;
    writer.push_entries(index, &[Entry { term: 1, index, kind: 0, data: vec![7; len].into() }]);
}

fn done(writer: &mut Writer, token: Token) {
    writer.on_completed(token, Ok(Output::Done)).unwrap();
}

/// Returns the header and the frames of the block that `op` writes.
fn decode(op: &Op) -> (Header, Vec<Frame>) {
    let Op::Write { data, .. } = op else { panic!("expected a write, got: {op}") };
    let (header, _) = Header::decode(data).unwrap();
    let body = data.slice(HEADER_BYTES..HEADER_BYTES + header.body_length as usize);
    (header, frame::decode(&body).unwrap())
}

fn entries(op: &Op) -> usize {
    decode(op).1.iter().filter(|frame| matches!(frame, Frame::Entry(_))).count()
}

#[test]
fn block_is_submitted_immediately_when_nothing_is_in_flight() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    push(&mut writer, 300);
    push(&mut writer, 300);
    let (token, op) = writer.poll(false).unwrap();
    assert_eq!(entries(&op), 2);
    assert!(matches!(op, Op::Write { durability: Durability::Synced, .. }));
    assert_eq!(writer.durable(), 0);
    done(&mut writer, token);
    assert_eq!(writer.durable(), 2);
}

#[test]
fn block_waits_for_an_idle_iteration_or_a_full_batch_while_others_are_in_flight() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    push(&mut writer, 300);
    writer.poll(false).unwrap();
    push(&mut writer, 300);
    assert!(writer.poll(false).is_none(), "a busy iteration keeps batching");
    push(&mut writer, 300);
    assert_eq!(entries(&writer.poll(true).unwrap().1), 2, "an idle iteration submits the block");
    push(&mut writer, 10 << 10);
    assert!(writer.poll(false).is_none());
    push(&mut writer, 6 << 10);
    assert_eq!(entries(&writer.poll(false).unwrap().1), 2, "16 KiB make a full batch");
}

#[test]
fn frames_accumulate_in_bounded_blocks_at_the_maximum_depth() {
    let mut writer = writer(Mode::Dsync { depth: 2 });
    let mut tokens = Vec::new();
    for _ in 0..2 {
        push(&mut writer, 300);
        tokens.push(writer.poll(true).unwrap().0);
    }
    for _ in 0..40 {
        push(&mut writer, 10_000);
    }
    push(&mut writer, 1 << 20);
    assert!(writer.poll(true).is_none(), "two blocks are already in flight");
    let mut sizes = Vec::new();
    for _ in 0..3 {
        done(&mut writer, tokens.remove(0));
        let (token, op) = writer.poll(true).unwrap();
        let Op::Write { data, .. } = &op else { panic!("{op}") };
        sizes.push((entries(&op), data.len()));
        tokens.push(token);
    }
    // The header (128 bytes) and 26 frames of 10,024 bytes fit in 256 KiB. The 1 MiB entry gets an
    // oversized block.
    assert_eq!(sizes, [(26, 262_144), (14, 143_360), (1, 1_052_672)]);
}

#[test]
fn out_of_order_completions_wait_for_earlier_blocks() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    let tokens: Vec<Token> = (0..4)
        .map(|_| {
            push(&mut writer, 300);
            writer.poll(true).unwrap().0
        })
        .collect();
    for (completed, durable) in [(2, 0), (1, 0), (0, 3), (3, 4)] {
        done(&mut writer, tokens[completed]);
        assert_eq!(writer.durable(), durable, "after block {completed}");
    }
}

#[test]
fn push_that_spans_blocks_is_durable_with_the_last_block() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    let entries: Vec<Entry> =
        (1..=40).map(|index| Entry { term: 1, index, kind: 0, data: vec![7; 10_000].into() }).collect();
    writer.push_entries(9, &entries);
    let first = writer.poll(true).unwrap().0;
    let second = writer.poll(true).unwrap().0;
    assert!(writer.poll(true).is_none());
    done(&mut writer, first);
    assert_eq!(writer.durable(), 0);
    done(&mut writer, second);
    assert_eq!(writer.durable(), 9);
}

#[test]
fn fdatasync_mode_syncs_after_the_write_and_keeps_one_outstanding() {
    let mut writer = writer(Mode::Fdatasync);
    push(&mut writer, 300);
    let (write, op) = writer.poll(true).unwrap();
    assert!(matches!(op, Op::Write { durability: Durability::Cached, .. }));
    push(&mut writer, 300);
    assert!(writer.poll(true).is_none(), "the first write is still in flight");
    done(&mut writer, write);
    let (sync, op) = writer.poll(true).unwrap();
    assert!(matches!(op, Op::Sync { .. }));
    assert!(writer.poll(true).is_none(), "the sync is still in flight");
    assert_eq!(writer.durable(), 0, "a write is not durable before its sync completes");
    done(&mut writer, sync);
    assert_eq!(writer.durable(), 1);
    assert_eq!(entries(&writer.poll(true).unwrap().1), 1);
}

#[test]
fn no_fsync_blocks_report_nothing_as_durable() {
    let mut writer = writer(Mode::NoFsync { depth: 2 });
    for _ in 0..2 {
        push(&mut writer, 300);
        let (token, op) = writer.poll(true).unwrap();
        let Op::Write { data, durability: Durability::Cached, .. } = op else { panic!("{op}") };
        let (header, _) = Header::decode(&data).unwrap();
        assert_eq!((header.durable_upto, header.flags), (0, flags::NO_FSYNC));
        done(&mut writer, token);
    }
    assert_eq!(writer.durable(), 2);
}

#[test]
fn durable_upto_records_what_was_durable_at_submission() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    let mut upto = Vec::new();
    let mut tokens = Vec::new();
    for round in 0..4 {
        push(&mut writer, 300);
        let (token, op) = writer.poll(true).unwrap();
        let Op::Write { data, .. } = op else { panic!("{op}") };
        upto.push(Header::decode(&data).unwrap().0.durable_upto);
        tokens.push(token);
        if round == 1 {
            done(&mut writer, tokens[1]);
            done(&mut writer, tokens[0]);
        }
    }
    // Block 1 is the head block, which `open` made durable.
    assert_eq!(upto, [1, 1, 3, 3]);
}

#[test]
fn one_seal_is_written_per_idle_period_and_does_not_delay_writes() {
    for mode in [Mode::Dsync { depth: 1 }, Mode::Fdatasync] {
        let mut writer = writer(mode);
        #[allow(clippy::disallowed_methods, reason = "an origin for the simulated clock")]
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(writer.poll_timer(at(0)), None, "nothing to seal");
        push(&mut writer, 300);
        assert_eq!(writer.poll_timer(at(0)), None, "the writer is not idle");
        while let Some((token, _)) = writer.poll(true) {
            done(&mut writer, token);
        }
        assert_eq!(writer.poll_timer(at(10)), Some(at(110)));
        assert_eq!(writer.poll_timer(at(109)), Some(at(110)));
        assert_eq!(writer.poll_timer(at(110)), None);
        let (seal, op) = writer.poll(false).unwrap();
        assert_eq!(entries(&op), 0);
        push(&mut writer, 300);
        let (put, op) = writer.poll(false).expect("the seal must not delay the next block");
        assert_eq!(entries(&op), 1);
        for token in [seal, put] {
            done(&mut writer, token);
        }
        while let Some((token, _)) = writer.poll(true) {
            done(&mut writer, token);
        }
        assert_eq!(writer.durable(), 2);
        writer.poll_timer(at(200));
        writer.poll_timer(at(300));
        let (token, _) = writer.poll(false).expect("a new idle period gets a new seal");
        done(&mut writer, token);
        while let Some((token, _)) = writer.poll(true) {
            done(&mut writer, token);
        }
        writer.poll_timer(at(400));
        writer.poll_timer(at(900));
        assert!(writer.poll(true).is_none(), "an idle period gets only one seal");
    }
}

#[test]
fn block_buffers_are_reused() {
    let mut writer = writer(Mode::Dsync { depth: 1 });
    for _ in 0..10 {
        push(&mut writer, 300);
        let (token, op) = writer.poll(true).unwrap();
        drop(op);
        done(&mut writer, token);
        assert_eq!(writer.buffers.len(), 1);
    }
}

#[test]
fn segment_is_not_recycled_while_its_head_block_copy_is_in_flight() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    let mut copy = None;
    // Write until there are three segments: one of 3 MiB, one of 6 MiB, and a third.
    while writer.last.index < 6 || copy.is_none() || writer.total_bytes() < 16 << 20 {
        push(&mut writer, 1 << 20);
        while let Some((token, op)) = writer.poll(true) {
            match op {
                Op::Write { offset, .. } if offset == (3 << 20) - 4096 || offset == (6 << 20) - 4096 => {
                    copy.get_or_insert(token);
                    if copy != Some(token) {
                        done(&mut writer, token);
                    }
                }
                _ => done(&mut writer, token),
            }
        }
    }
    for _ in 0..2 {
        writer.release(writer.last.index, false);
    }
    let write_manifest = |writer: &mut Writer| {
        let (token, op) = writer.poll(true).unwrap();
        assert_eq!(op.file(), FileName::WalManifest);
        done(writer, token);
    };
    write_manifest(&mut writer);
    assert!(writer.poll(true).is_none(), "the pending write could land in a recycled file");
    done(&mut writer, copy.unwrap());
    write_manifest(&mut writer);
    assert!(matches!(writer.poll(true), Some((_, Op::Remove { .. } | Op::Rename { .. }))));
}

#[test]
fn write_of_the_manifest_shows_progress_only_while_no_block_is_in_flight() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    push(&mut writer, 10);
    let (block, _) = writer.poll(true).unwrap();
    writer.release(1, false);
    let (manifest, op) = writer.poll(true).unwrap();
    assert_eq!(op.file(), FileName::WalManifest);
    assert!(!writer.shows_progress(manifest));
    assert!(writer.shows_progress(block));
    done(&mut writer, block);
    assert!(writer.shows_progress(manifest));
}

/// Recovery replays a block below the applied entry from its header alone.
#[test]
fn header_of_a_snapshot_mark_shows_that_the_log_continues_after_the_mark() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    writer.push_snapshot_mark(1, EntryId { index: 9, term: 1 });
    let (header, _) = decode(&writer.poll(true).unwrap().1);
    assert_eq!((header.first_index, header.last_index), (10, 9));
}

/// Recovery skips the segments before a head block only if every block before its cut was durable.
#[test]
fn head_block_within_an_incarnation_cuts_at_its_own_number() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    // The first segment holds only one of these entries.
    for _ in 0..2 {
        push(&mut writer, 3 << 19);
    }
    writer.poll(true).unwrap();
    let (header, frames) = decode(&writer.poll(true).unwrap().1);
    let Frame::SegmentStart(start) = &frames[0] else {
        panic!("block {} is not a head block", header.number)
    };
    assert_eq!(start.cut, header.number);
}

/// The leader decides which entries are written, and its size limit may be higher than this member's.
#[test]
fn entry_larger_than_the_segment_size_is_written() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    for len in [300, 9 << 20, 300, 70 << 20, 300, 9 << 20] {
        push(&mut writer, len);
        while let Some((token, _)) = writer.poll(true) {
            done(&mut writer, token);
        }
        assert_eq!(writer.durable(), writer.last.index, "after {len} bytes");
    }
}

#[test]
fn writer_stops_permanently_after_a_failure() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    push(&mut writer, 300);
    let (first, _) = writer.poll(true).unwrap();
    push(&mut writer, 300);
    let (second, op) = writer.poll(true).unwrap();
    let error = DiskError::new(op.to_string(), &std::io::Error::from(std::io::ErrorKind::Other));
    let failure = writer.on_completed(second, Err(error.clone())).unwrap_err();
    assert_eq!(failure, WalFailure { error });
    assert_eq!(writer.on_completed(first, Ok(Output::Done)), Err(failure.clone()));
    push(&mut writer, 300);
    assert_eq!((writer.poll(true), writer.durable(), writer.failure()), (None, 0, Some(&failure)));
    assert_eq!(writer.queued_bytes(), 0);
}

fn full() -> Outcome {
    Err(DiskError::new("write", &std::io::ErrorKind::StorageFull.into()))
}

#[test]
fn block_that_finds_the_disk_full_is_repeated_and_holds_up_all_later_ones() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    let [first, second, third] = [(); 3].map(|()| {
        push(&mut writer, 300);
        writer.poll(true).unwrap()
    });
    done(&mut writer, first.0);
    done(&mut writer, third.0);
    for _ in 0..2 {
        writer.on_completed(second.0, full()).unwrap();
        push(&mut writer, 300);
        assert_eq!((writer.poll(true), writer.durable()), (None, 1));
        assert!(writer.needs_space() && !writer.is_idle());
        writer.retry_space();
        assert_eq!(writer.poll(true).as_ref(), Some(&second));
    }
    done(&mut writer, second.0);
    assert_eq!((writer.durable(), writer.needs_space()), (3, false));
    assert_eq!(entries(&writer.poll(true).unwrap().1), 2);
}

#[test]
fn sync_that_finds_the_disk_full_stops_the_writer() {
    let mut writer = writer(Mode::Fdatasync);
    push(&mut writer, 300);
    let (write, _) = writer.poll(true).unwrap();
    done(&mut writer, write);
    let (sync, _) = writer.poll(true).unwrap();
    writer.on_completed(sync, full()).unwrap_err();
    writer.retry_space();
    assert_eq!((writer.poll(true), writer.durable()), (None, 0));
}

#[test]
fn spares_make_room_for_a_refused_block_and_return_when_space_is_no_longer_low() {
    let mut writer = writer(Mode::Dsync { depth: 4 });
    let complete_all = |writer: &mut Writer| {
        while let Some((token, _)) = writer.poll(true) {
            done(writer, token);
        }
        writer.preallocated_bytes()
    };
    for _ in 0..40 {
        push(&mut writer, 1 << 20);
        complete_all(&mut writer);
    }
    let (before, segment_bytes) = (writer.preallocated_bytes(), writer.config.segment_bytes);
    push(&mut writer, 300);
    let (token, _) = writer.poll(true).unwrap();
    writer.on_completed(token, full()).unwrap();
    assert!(complete_all(&mut writer) <= before - segment_bytes);
    writer.release(0, true);
    assert!(complete_all(&mut writer) <= before - segment_bytes);
    writer.release(0, false);
    assert!(complete_all(&mut writer) >= 2 * segment_bytes);
}

/// The operations include head blocks, their copies, stamps, the manifest, renames and deletions.
#[test]
fn any_operation_but_a_sync_may_find_the_disk_full() {
    let identity = Identity { cluster: 1, member: MemberId(1) };
    let config = Config {
        block_bytes_max: 8 << 10,
        entry_bytes_max: 8 << 10,
        segment_bytes_first: 32 << 10,
        segment_bytes: 32 << 10,
        preallocated_bytes_min: 64 << 10,
        ..Config::default()
    };
    for refused in 0.. {
        let mut disk = MemDisk::new();
        let recovered = recover(&mut disk, identity, EntryId::default(), Voters::Single).unwrap();
        let (mut writer, mut count) = (open(&mut disk, &recovered, config, 1).unwrap(), 0);
        for index in 1..=20 {
            push(&mut writer, 5000);
            while let Some((token, op)) = writer.poll(true) {
                // The operation that follows the refused one is refused too.
                let is_refused = (refused..refused + 2).contains(&count);
                writer.on_completed(token, if is_refused { full() } else { disk.run(op) }).unwrap();
                count += 1;
            }
            writer.release(index - 1, index > 12);
        }
        while let Some((token, op)) = writer.poll(true) {
            writer.on_completed(token, disk.run(op)).unwrap();
        }
        assert!(writer.is_idle() && writer.durable() == 20, "operation {refused}");
        let sizes = disk.list().unwrap().into_iter().filter(|(file, _)| *file != FileName::WalManifest);
        assert_eq!(sizes.map(|(_, len)| len).sum::<u64>(), writer.total_bytes(), "operation {refused}");
        let recovered = recover(&mut disk, identity, EntryId { index: 19, term: 1 }, Voters::Single).unwrap();
        assert_eq!(recovered.last().index, 20, "operation {refused}");
        if count <= refused {
            return;
        }
    }
}

#[test]
#[should_panic(expected = "entry 3 does not follow 0")]
fn entry_that_leaves_a_gap_panics() {
    let entry = Entry { term: 1, index: 3, kind: 0, data: Bytes::new() };
    writer(Mode::Dsync { depth: 1 }).push_entries(1, &[entry]);
}
