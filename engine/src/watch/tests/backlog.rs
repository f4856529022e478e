//! Tests of the limit on all queues together.

use super::*;

const TOTAL_QUEUED_MAX: usize = 2000;

fn model() -> Model {
    Model::new(1, WatchConfig { total_queued_max: TOTAL_QUEUED_MAX, ..WatchConfig::default() })
}

/// Opens a stream with `count` watchers of the key `k`.
fn open(model: &mut Model, count: usize) -> StreamId {
    let id = model.watchers.open(model.now, 0);
    let create =
        CreateRequest { keys: KeyRange::new(b"k", b""), start: 0, id: 0, options: Options::default() };
    (0..count).for_each(|_| _ = model.watchers.create(id, &create, &model.world.store.view()));
    id
}

/// Puts the key `k` `count` times, and then matches all of these revisions.
fn write(model: &mut Model, count: usize) {
    for _ in 0..count {
        model.world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    }
    let now = model.now;
    while model.retry_with_loads(|watchers, view| watchers.on_published(now, view, &mut Budget(1000))) {}
}

fn poll(model: &mut Model, id: StreamId) -> Poll {
    model.retry_with_loads(|watchers, view| watchers.poll(id, view, &mut Budget(u32::MAX)))
}

#[test]
fn stalled_streams_keep_only_positions_and_leave_a_reading_stream_synced() {
    let mut model = model();
    let reading = open(&mut model, 20);
    let stalled: Vec<_> = (0..50).map(|_| open(&mut model, 1)).collect();
    let idle_bytes = model.watchers.memory_bytes(stalled[0]);
    // The first revision of the stalled streams is older than any that the reading stream has queued later.
    for batch in [1].into_iter().chain([50; 45]) {
        write(&mut model, batch);
        assert!(model.watchers.counts().queued <= TOTAL_QUEUED_MAX);
        assert!(model.watchers.stream(reading.0).unsynced.is_empty());
        assert_eq!(model.watchers.stream(reading.0).events, 20 * batch);
        while poll(&mut model, reading) != Poll::Idle {}
    }
    let counts = model.watchers.counts();
    assert_eq!((counts.unsynced, counts.queued), (stalled.len(), 0));
    assert!(stalled.iter().all(|id| model.watchers.memory_bytes(*id) == idle_bytes));
    assert_eq!(model.watchers.oldest(model.now), Some(Revision(1)));
}

#[test]
fn queue_that_is_almost_drained_releases_its_memory() {
    let mut model = model();
    let id = open(&mut model, 1);
    let idle_bytes = model.watchers.memory_bytes(id);
    write(&mut model, 500);
    assert!(model.watchers.memory_bytes(id) > idle_bytes);
    while model.watchers.counts().queued > 1 {
        poll(&mut model, id);
    }
    assert_eq!(model.watchers.memory_bytes(id), idle_bytes);
}

#[test]
fn search_for_the_oldest_revision_visits_only_the_streams_that_have_had_output() {
    let mut model = model();
    let streams: Vec<_> = (0..100).map(|_| open(&mut model, 1)).collect();
    let check = |model: &mut Model, oldest, visited| {
        model.now += Duration::from_secs(1);
        let search = || assert_eq!(model.watchers.oldest(model.now), Some(Revision(oldest)));
        assert_eq!(steps::measure(search), visited);
    };
    check(&mut model, 1, 100);
    check(&mut model, 1, 0);
    write(&mut model, 3);
    for &stream in &streams[1..] {
        while poll(&mut model, stream) != Poll::Idle {}
    }
    check(&mut model, 1, 100);
    check(&mut model, 1, 1);
    model.watchers.close(streams[0]);
    check(&mut model, 4, 0);
}
