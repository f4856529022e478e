//! Tests of the passes that unsynced watchers share. They count work in units of [`Budget`].

use super::cases::{compact, origin};
use super::*;

/// The budget of one turn of a stream.
const TURN_UNITS: u32 = 256;

/// Watchers of two-byte prefixes, whose streams take turns.
struct Clients {
    world: World,
    watchers: Watchers,
    streams: Vec<StreamId>,
    /// The revisions of the events that each stream has received, or the negated compaction revision.
    received: Vec<Vec<i64>>,
    units: u64,
}

impl Clients {
    /// Puts one key for each of `prefixes`, from revision 2 on.
    fn new(config: WatchConfig, prefixes: impl Iterator<Item = u16>) -> Clients {
        let mut world = World::with_chunks(0, 1 << 20, 0, 1 << 30, 4096);
        for prefix in prefixes {
            world.run(&Write::Put(Put { key: &prefix.to_be_bytes(), ..Put::default() })).unwrap();
        }
        Clients {
            world,
            watchers: Watchers::new(config),
            streams: Vec::new(),
            received: Vec::new(),
            units: 0,
        }
    }

    /// Creates a watcher on stream number `stream`, which is opened if necessary.
    fn watch(&mut self, stream: usize, prefix: u16, start: i64) {
        while self.streams.len() <= stream {
            self.streams.push(self.watchers.open(origin(), 0));
            self.received.push(Vec::new());
        }
        let (key, end) = (prefix.to_be_bytes(), (prefix + 1).to_be_bytes());
        let create =
            CreateRequest { keys: KeyRange::new(&key, &end), start, id: 0, options: Options::default() };
        self.watchers.create(self.streams[stream], &create, &self.world.store.view());
    }

    /// Gives a stream one turn. Returns `false` if it has become idle.
    fn turn(&mut self, stream: usize) -> bool {
        let (view, mut budget, mut encoding) =
            (self.world.store.view(), Budget(TURN_UNITS), Budget(u32::MAX));
        let has_more = loop {
            match self.watchers.poll(self.streams[stream], &view, &mut budget).unwrap() {
                Poll::Message(Message::Events(mut batch)) => {
                    while let Next::Event(event) = batch.events.next(&view, &mut encoding).unwrap() {
                        self.received[stream].push(event.record.main().0);
                    }
                }
                Poll::Message(Message::Compacted { compacted, .. }) => {
                    self.received[stream].push(-compacted.0)
                }
                Poll::Message(_) => {}
                poll => break poll == Poll::More,
            }
        };
        self.units += u64::from(TURN_UNITS - budget.0) + u64::from(u32::MAX - encoding.0);
        has_more
    }

    fn finish(&mut self) {
        while (0..self.streams.len()).filter(|&stream| self.turn(stream)).count() > 0 {}
        assert!(self.watchers.passes.is_empty() && self.watchers.counts().unsynced == 0);
    }
}

#[test]
fn work_of_resuming_watchers_does_not_grow_with_their_number() {
    const WRITES: u16 = 30_000;
    // Twenty watchers that each read the history alone would examine it ten times, and then again to encode it.
    for (count, streams) in [(20, 1), (20, 20), (200, 1), (200, 50), (200, 200)] {
        // Either each watcher has one event at the end, or all writes are divided among the watchers.
        for first_watched in [WRITES - count, 0] {
            let prefix = |write: u16| if write < first_watched { u16::MAX } else { write % count };
            let mut clients = Clients::new(WatchConfig::default(), (0..WRITES).map(prefix));
            let mut expected = 0;
            for watcher in 0..count {
                let first = clients.world.random.below(usize::from(WRITES - count)) as u16;
                clients.watch(usize::from(watcher) % streams, watcher, i64::from(first) + 2);
                expected += (first..WRITES).filter(|write| prefix(*write) == watcher).count();
            }
            clients.finish();
            assert_eq!(clients.received.iter().map(Vec::len).sum::<usize>(), expected);
            let units = clients.units;
            assert!(units <= 5 * u64::from(WRITES), "{units} units: {count}, {streams}, {first_watched}");
        }
    }
}

#[test]
fn watcher_is_not_delayed_by_an_older_or_a_stalled_one() {
    let mut clients = Clients::new(WatchConfig::default(), (0..20_000).map(|_| 1).chain([2]));
    // The first watcher is far behind. The second one is nearby, has many events, and stops reading.
    clients.watch(0, 3, 2);
    clients.watch(1, 1, 16_000);
    clients.watch(2, 2, 17_000);
    (0..2).for_each(|stream| assert!(clients.turn(stream)));
    let mut turns = 0;
    while clients.turn(2) {
        turns += 1;
        assert!(clients.turn(0) && turns <= 2 * 3000 / TURN_UNITS, "{turns} turns");
    }
    assert_eq!(clients.received, [vec![], vec![], vec![20_002]]);
    clients.finish();
    assert_eq!(clients.received[1], Vec::from_iter(16_000..20_002));
}

#[test]
fn watchers_that_keep_arriving_do_not_starve_an_earlier_one() {
    let mut clients = Clients::new(WatchConfig::default(), (0..8000).map(|_| 1).chain([2]));
    clients.watch(0, 2, 3000);
    let mut arrivals = 0;
    while clients.turn(0) {
        arrivals += 1;
        clients.watch(arrivals, 3, 2);
        clients.turn(arrivals);
        assert!(arrivals as u32 <= 2 * 8000 / TURN_UNITS);
    }
    assert_eq!(clients.received[0], [8002]);
}

#[test]
fn pass_does_not_carry_a_watcher_over_its_reclaimed_events() {
    let lag = LagLimits { time_max: Duration::ZERO, ..LagLimits::default() };
    let writes = (0..1000).map(|write| if write % 400 == 99 { 2 } else { 1 });
    let mut clients = Clients::new(WatchConfig { lag, ..WatchConfig::default() }, writes);
    clients.watch(0, 2, 2);
    clients.watch(1, 2, 450);
    clients.watchers.on_published(origin(), &clients.world.store.view(), &mut Budget(0)).unwrap();
    (0..2).for_each(|stream| assert!(clients.turn(stream)));
    // The watchers are in one band, so the turns of the second one move the first.
    compact(&mut clients.world, Revision(450));
    while clients.turn(1) {}
    clients.finish();
    assert_eq!(clients.received, [vec![-450], vec![501, 901]]);
}
