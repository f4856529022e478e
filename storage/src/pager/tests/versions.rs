//! A property test that runs random changes, checkpoints, pins and power failures, and compares each version
//! of the tree with a model, which is a plain list of its values.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::disk::MemDisk;
use super::toy::{build, change, load_values, open_toy, values};
use crate::disk::{Disk, Outcome, Token};
use crate::pager::page::{PAGE_HEADER, PageNo, ReadPages, WritePages};
use crate::pager::{Checkpoint, Limits, LoadStatus, Loader, Reader, TAG_WORDS, VersionGuard, Writer, open};

/// One action in a generated test case.
#[derive(Clone, Debug)]
enum Action {
    /// Replaces, appends or removes a value in the current batch.
    Change(usize, Option<u64>),
    /// Publishes the current batch.
    Publish,
    /// The given reader drops its guard and pins the newest version.
    Pin(usize),
    /// The given reader drops its guard.
    Unpin(usize),
    /// Starts a checkpoint if none is in progress, and executes its next disk operation.
    Checkpoint,
    /// Reports the completion of one of the checkpoint's operations.
    Complete(usize),
    /// Evicts clean pages down to the given number of resident pages.
    Evict(u32),
}

const READERS: usize = 3;

fn step() -> impl Strategy<Value = Action> {
    prop_oneof![
        6 => (0usize..12, prop::option::weighted(0.85, any::<u64>())).prop_map(|(i, n)| Action::Change(i, n)),
        3 => Just(Action::Publish),
        2 => (0..READERS).prop_map(Action::Pin),
        1 => (0..READERS).prop_map(Action::Unpin),
        4 => Just(Action::Checkpoint),
        4 => (0usize..4).prop_map(Action::Complete),
        1 => (0u32..16).prop_map(Action::Evict),
    ]
}

/// The store and its model during one process run, which ends in a power failure.
struct ProcessRun<'r> {
    disk: MemDisk,
    writer: Writer,
    /// The root of the current batch. `batch` holds its expected values.
    root: PageNo,
    batch: Vec<u64>,
    /// The values of the newest published version.
    published: Vec<u64>,
    pins: Vec<Option<(VersionGuard<'r>, Vec<u64>)>>,
    readers: &'r [Reader],
    checkpoint: Option<Checkpoint>,
    /// The values of the version that the latest checkpoint writes.
    checkpointing: Vec<u64>,
    outstanding: VecDeque<(Token, Outcome)>,
    loader: Loader,
    /// Whether pages may have been evicted, so that misses are allowed.
    may_miss: bool,
    /// The values of the newest durable version.
    durable: Vec<u64>,
}

impl ProcessRun<'_> {
    fn run(&mut self, step: Action) {
        match step {
            Action::Change(i, number) => {
                let i = i.min(self.batch.len());
                self.root = change(&mut self.writer, self.root, i, number);
                match number {
                    Some(number) if i < self.batch.len() => self.batch[i] = number,
                    Some(number) => self.batch.push(number),
                    None if i < self.batch.len() => drop(self.batch.remove(i)),
                    None => {}
                }
            }
            Action::Publish => {
                self.writer.publish(self.root, [self.batch.len() as u64; TAG_WORDS]);
                self.published.clone_from(&self.batch);
            }
            Action::Pin(i) => {
                self.pins[i] = None;
                let guard = self.readers[i].pin();
                assert_eq!(guard.version().tag[0], self.published.len() as u64);
                self.pins[i] = Some((guard, self.published.clone()));
            }
            Action::Unpin(i) => self.pins[i] = None,
            Action::Checkpoint => self.poll_checkpoint(),
            Action::Complete(i) => self.complete(i),
            Action::Evict(resident_max) => {
                self.writer.evict(resident_max);
                self.may_miss = true;
            }
        }
        self.check_pins();
        self.reload_batch();
        assert_eq!(values(&self.writer, self.root), Ok(self.batch.clone()), "the current batch");
    }

    fn poll_checkpoint(&mut self) {
        let writer = &mut self.writer;
        let checkpoint = self.checkpoint.get_or_insert_with(|| {
            self.checkpointing.clone_from(&self.published);
            writer.begin_checkpoint(&[])
        });
        if let Some((token, op)) = checkpoint.poll() {
            let outcome = self.disk.run(op);
            self.outstanding.push_back((token, outcome));
        }
    }

    fn complete(&mut self, i: usize) {
        let Some(checkpoint) = &mut self.checkpoint else { return };
        if self.outstanding.is_empty() {
            return;
        }
        let (token, outcome) = self.outstanding.remove(i % self.outstanding.len()).expect("in range");
        checkpoint.on_completed(token, outcome).unwrap();
        if checkpoint.is_durable() {
            self.writer.finish_checkpoint(self.checkpoint.take().expect("a checkpoint is in progress"));
            self.durable.clone_from(&self.checkpointing);
        }
    }

    fn check_pins(&self) {
        for (guard, numbers) in self.pins.iter().flatten() {
            match guard.root().map_or(Ok(Vec::new()), |root| values(guard, root)) {
                Ok(found) => assert_eq!(found, *numbers, "version {}", guard.version().number),
                Err(miss) => assert!(self.may_miss, "{miss:?} although nothing was evicted"),
            }
        }
    }

    /// Loads all evicted pages of the current batch.
    fn reload_batch(&mut self) {
        while let Err(miss) = values(&self.writer, self.root) {
            assert!(self.may_miss, "{miss:?} although nothing was evicted");
            let status = self.loader.load(&mut self.writer, &mut self.disk, miss.page);
            assert_eq!(status, Ok(LoadStatus::Ready));
        }
    }
}

/// Runs `steps` and then simulates a power failure. Returns the disk and the versions that it may contain.
fn run_until_power_failure(
    mut disk: MemDisk,
    durable: Vec<u64>,
    steps: Vec<Action>,
    torn: u64,
) -> (MemDisk, Vec<Vec<u64>>) {
    let mut writer = open_toy(&mut disk).writer;
    assert_eq!(load_values(&mut disk, &mut writer), durable);
    let readers: Vec<Reader> = (0..READERS).map(|_| writer.reader()).collect();
    let root = match writer.version().root {
        Some(root) => root,
        None => build(&mut writer, &[]),
    };
    writer.publish(root, [durable.len() as u64; TAG_WORDS]);
    let mut process = ProcessRun {
        disk,
        writer,
        root,
        batch: durable.clone(),
        published: durable.clone(),
        pins: (0..READERS).map(|_| None).collect(),
        readers: &readers,
        checkpoint: None,
        checkpointing: durable.clone(),
        outstanding: VecDeque::new(),
        loader: Loader::new(),
        may_miss: false,
        durable,
    };
    for step in steps {
        process.run(step);
    }
    // With no readers and no checkpoint in progress, everything must be free except the live pages and the
    // slots that the durable checkpoints hold.
    if process.checkpoint.is_none() {
        process.pins.clear();
        process.check_no_leaks();
    }
    let mut bits = torn;
    let image = process.disk.power_cut(|| {
        bits = bits.rotate_left(7).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        bits >> 63 == 1
    });
    (image, vec![process.durable, process.checkpointing])
}

impl ProcessRun<'_> {
    fn check_no_leaks(&mut self) {
        self.writer.publish(self.root, [0; TAG_WORDS]);
        while self.writer.reclaim() {}
        let usage = self.writer.usage();
        assert_eq!(usage.in_limbo, 0, "{usage:?}");
        assert_eq!(
            usage.frames - usage.frames_free,
            usage.live,
            "every frame in use holds a live page: {usage:?}"
        );
        let used = SLOT_COUNT - self.writer.slots.available();
        assert_eq!(used as usize, 2 + usage.live as usize + usage.held, "slots were leaked: {usage:?}");
        assert!(self.writer.page(self.root).is_ok());
    }
}

const SLOT_COUNT: u32 = super::toy::LIMITS.page_count_max;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(miri) { 2 } else { 200 }))]
    #[test]
    fn pinned_versions_never_change_and_a_power_failure_leaves_a_checkpointed_one(
        runs in prop::collection::vec((prop::collection::vec(step(), 0..150), any::<u64>()), 1..5),
    ) {
        let mut disk = MemDisk::default();
        let mut may_hold = vec![Vec::new()];
        for (steps, torn) in runs {
            let mut found = open_toy(&mut disk.clone()).writer;
            let numbers = load_values(&mut disk.clone(), &mut found);
            prop_assert!(may_hold.contains(&numbers), "{numbers:?} is none of {may_hold:?}");
            (disk, may_hold) = run_until_power_failure(disk, numbers, steps, torn);
        }
    }
}

/// Regression test: memory used to grow without bound when each publication retired more pages than it
/// reclaimed.
#[test]
fn retired_pages_do_not_accumulate() {
    let limits = Limits { page_count_max: 1 << 16, frame_count_max: 1 << 17, readers_max: 8 };
    let mut writer = open(&mut MemDisk::default(), None, limits).unwrap().writer;
    let mut pages: Vec<PageNo> = Vec::new();
    for _ in 0..20 {
        pages.drain(..).for_each(|no| writer.retire(no));
        pages.extend((0..5000).map(|_| writer.allocate()));
        writer.publish(pages[0], [0; TAG_WORDS]);
        assert!(writer.usage().in_limbo <= 5000, "{:?}", writer.usage());
    }
}

#[test]
fn new_pages_keep_nothing_of_the_previous_contents_of_their_frame() {
    let mut writer = open_toy(&mut MemDisk::default()).writer;
    let [original, discarded] = [1, 2].map(|byte| {
        let no = writer.allocate();
        writer.page_mut(no)[PAGE_HEADER..].fill(byte);
        no
    });
    writer.retire(discarded);
    let copy = writer.allocate_copy(original);
    assert!(writer.page(copy).unwrap()[PAGE_HEADER..].iter().all(|byte| *byte == 1));
    writer.retire(copy);
    let blank = writer.allocate();
    assert!(writer.page(blank).unwrap()[PAGE_HEADER..].iter().all(|byte| *byte == 0));
}
