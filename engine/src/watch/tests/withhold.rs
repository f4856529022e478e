//! Tests of watchers that lose their permission and regain it.

use super::*;

impl Model {
    /// Permits only the watchers of `client` whose first key is at least `min_key`.
    fn permit_from(&mut self, client: usize, min_key: u8) {
        let (id, current) = (self.clients[client].id, Revision(self.revision));
        let mut next = Some(i64::MIN);
        while let Some(first) = next {
            let is_permitted = |keys: KeyRange<'_>| keys.key[0] >= min_key;
            next = self.watchers.authorize(self.now, (id, first), current, &mut Budget(2), is_permitted);
        }
    }

    /// Returns how far each watcher of `client` whose first key is below `min_key` has come.
    fn positions_below(&self, client: usize, min_key: u8) -> BTreeMap<i64, usize> {
        let denied = self.clients[client].watchers.iter().filter(|(_, watcher)| watcher.keys.0[0] < min_key);
        denied.map(|(id, watcher)| (*id, watcher.at)).collect()
    }
}

/// The model also checks that no progress notification passes a withheld event, and that reclaim waits for it.
#[test]
fn withheld_watchers_receive_nothing_and_resume_without_a_gap() {
    let mut withheld_steps = 0;
    for seed in 0..24 {
        let mut model = Model::new(seed, config(1 + seed as usize % 8, 3));
        for _ in 0..12 {
            let min_key = b'a' + model.below(7) as u8;
            model.permit_from(0, min_key);
            let before = model.positions_below(0, min_key);
            for _ in 0..model.below(120) {
                model.step();
                if seed % 2 == 0 && model.below(40) == 0 {
                    model.retry_with_loads(|watchers, view| watchers.rebase(view));
                    (0..model.clients.len()).for_each(|client| while model.read(client, 1) {});
                }
                withheld_steps += usize::from(model.watchers.is_withholding(model.clients[0].id));
            }
            for (id, at) in model.positions_below(0, min_key) {
                assert!(before.get(&id).is_none_or(|before| *before == at), "seed {seed}, watcher {id}");
            }
        }
        model.permit_from(0, 0);
        assert_eq!(model.watchers.next_denial(), None);
        model.finish();
    }
    assert!(withheld_steps > 1000, "{withheld_steps}");
}

#[test]
fn each_watcher_has_its_own_time_to_regain_its_permission() {
    let mut model = Model::new(1, WatchConfig::default());
    let (id, start) = (model.clients[0].id, model.now);
    for key in [b"a", b"b"] {
        let create =
            CreateRequest { keys: KeyRange::new(key, b""), start: 0, id: 0, options: Options::default() };
        model.watchers.create(id, &create, &model.world.store.view());
    }
    model.permit_from(0, b'b');
    model.now += Duration::from_secs(3);
    model.permit_from(0, b'c');
    assert_eq!(model.watchers.next_denial(), Some(start + WITHHOLDING_DURATION));
    model.watchers.cancel(id, 0, Revision(1));
    assert_eq!(model.watchers.poll_denied(start + WITHHOLDING_DURATION), None);
    assert_eq!(model.watchers.poll_denied(model.now + WITHHOLDING_DURATION), Some(id));
    model.watchers.close(id);
    assert_eq!((model.watchers.counts().watchers, model.watchers.table.len()), (0, 0));
}
