//! The table of the clients that have a connection on this thread, with what each of them uses.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use slotmap::SlotMap;

use crate::ids::{ClientId, Key};
use crate::limits::memory::ClientBytes;

/// The resources that one client uses on all of its connections to this thread.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub id: ClientId,
    connections: usize,
    pub memory: ClientBytes,
    /// The memory of its complete writes that have no response yet, in bytes.
    pub unanswered_bytes: usize,
}

/// The clients of one thread. A client has an entry for as long as it has a connection.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    entries: SlotMap<Key, Client>,
    by_id: BTreeMap<ClientId, Key>,
}

impl Clients {
    /// Counts a further connection of the client `id`, and returns the key of its entry.
    pub(crate) fn join(&mut self, id: ClientId) -> Key {
        let key =
            *self.by_id.entry(id).or_insert_with(|| self.entries.insert(Client { id, ..Client::default() }));
        self.entries[key].connections += 1;
        key
    }

    /// Counts one connection less. That connection must no longer be charged for anything.
    pub(crate) fn leave(&mut self, key: Key) {
        let client = &mut self.entries[key];
        client.connections -= 1;
        if client.connections == 0 {
            assert_eq!(
                (client.memory.held(), client.unanswered_bytes),
                (0, 0),
                "{client:?} has left with charges"
            );
            self.by_id.remove(&client.id);
            self.entries.remove(key);
        }
        assert_eq!(self.entries.len(), self.by_id.len(), "a client is missing from the index");
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Client> {
        self.entries.values()
    }
}

impl Index<Key> for Clients {
    type Output = Client;

    #[inline]
    fn index(&self, key: Key) -> &Client {
        &self.entries[key]
    }
}

impl IndexMut<Key> for Clients {
    #[inline]
    fn index_mut(&mut self, key: Key) -> &mut Client {
        &mut self.entries[key]
    }
}
