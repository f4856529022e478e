//! The lines of the audit log that wait for the writer thread, and the choice of those to drop if there are too many.
//!
//! A full queue drops the newest lines of the client that has the most bytes in it, so a client that is alone can use
//! all of it, and no client loses a line to a larger one. Addresses cost nothing, so the clients without a name are
//! compared with the others by their total. Changes of users, roles and members have additional room of their own.

use std::collections::BTreeMap;

use service::audit::{AuditRecord, ClientText};
use service::{ClientId, FairQueue};

/// Maximum size of the lines of all clients together.
pub(super) const QUEUE_BYTES_MAX: usize = 32 << 20;

/// The room for changes of users, roles and members is smaller than the queue by this factor. Further ones compete like
/// other lines.
const ADMIN_ROOM_DIVISOR: usize = 4;

/// The number of clients beyond which further addresses count as one. It bounds the search for the largest client.
const CLIENTS_MAX: usize = 256;

/// One formatted line.
#[derive(Debug)]
pub(super) struct Line {
    /// The position of the line in the order of arrival.
    number: u64,
    pub client: ClientId,
    pub is_admin_change: bool,
    pub text: Box<[u8]>,
}

impl Line {
    fn memory_bytes(&self) -> usize {
        size_of::<Line>() + self.text.len()
    }
}

/// The lines that one client has in the queue, and those that it has lost.
#[derive(Debug)]
struct Account {
    name: Option<ClientText>,
    bytes: usize,
    dropped: u64,
}

/// The lines since the writer thread last took them.
#[derive(Debug)]
pub(super) struct LineQueue {
    bytes_max: usize,
    lines: FairQueue<Line>,
    bytes: usize,
    admin_changes: Vec<Line>,
    admin_bytes: usize,
    accounts: BTreeMap<ClientId, Account>,
    pushed: u64,
}

impl LineQueue {
    pub(super) fn new(bytes_max: usize) -> LineQueue {
        LineQueue {
            bytes_max,
            lines: FairQueue::default(),
            bytes: 0,
            admin_changes: Vec::new(),
            admin_bytes: 0,
            accounts: BTreeMap::new(),
            pushed: 0,
        }
    }

    /// Returns whether there is neither a line nor a loss to report.
    pub(super) fn is_empty(&self) -> bool {
        self.pushed == 0
    }

    /// Adds `text`, which is the line of `record`. Returns the number of lines that were dropped, which may include
    /// the new one.
    pub(super) fn push(&mut self, record: &AuditRecord, text: Box<[u8]>) -> u64 {
        let (client, name) = record.client();
        let line = Line { number: self.pushed, client, is_admin_change: record.is_admin_change, text };
        let bytes = line.memory_bytes();
        self.pushed += 1;
        if line.is_admin_change && self.admin_bytes + bytes <= self.bytes_max / ADMIN_ROOM_DIVISOR {
            self.admin_bytes += bytes;
            self.admin_changes.push(line);
            return 0;
        }
        let has_account =
            name.is_some() || self.accounts.len() < CLIENTS_MAX || self.accounts.contains_key(&client);
        let client = if has_account { client } else { ClientId::Unknown };
        let new_account = || Account { name: name.cloned(), bytes: 0, dropped: 0 };
        self.accounts.entry(client).or_insert_with(new_account).bytes += bytes;
        self.bytes += bytes;
        self.lines.push(client, line);
        let mut dropped = 0;
        while self.bytes > self.bytes_max {
            self.drop_from_largest();
            dropped += 1;
        }
        dropped
    }

    fn drop_from_largest(&mut self) {
        let unnamed = self.accounts.values().filter(|account| account.name.is_none());
        let unnamed_bytes: usize = unnamed.map(|account| account.bytes).sum();
        let largest = self.accounts.iter_mut().max_by_key(|(_, account)| {
            (if account.name.is_some() { account.bytes } else { unnamed_bytes }, account.bytes)
        });
        let (client, account) = largest.expect("a full queue has a client");
        let line = self.lines.remove_newest(*client).expect("the largest client has a line");
        account.bytes -= line.memory_bytes();
        account.dropped += 1;
        self.bytes -= line.memory_bytes();
    }

    /// Returns the contents, and leaves the queue empty. It takes constant time, so the caller may hold a lock.
    pub(super) fn take(&mut self) -> LineQueue {
        std::mem::replace(self, LineQueue::new(self.bytes_max))
    }

    /// Removes all lines, and returns them in the order of their arrival.
    pub(super) fn drain(&mut self) -> Vec<Line> {
        let mut lines = std::mem::take(&mut self.admin_changes);
        lines.extend(std::iter::from_fn(|| self.lines.take()));
        lines.sort_by_key(|line| line.number);
        lines
    }

    /// Returns the clients that have lost lines, each with their number.
    pub(super) fn losses(&self) -> impl Iterator<Item = (ClientId, u64)> {
        self.accounts
            .iter()
            .map(|(client, account)| (*client, account.dropped))
            .filter(|(_, count)| *count > 0)
    }

    /// Returns the name or the address of a client that has had lines in this queue.
    pub(super) fn label(&self, client: ClientId) -> ClientText {
        match (client, self.accounts.get(&client).and_then(|account| account.name.as_ref())) {
            (_, Some(name)) => name.clone(),
            (ClientId::Address(address), None) => ClientText::new(address.to_string()),
            _ => ClientText::new("unknown"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use super::*;

    const BYTES_MAX: usize = 100_000;

    fn user(name: &str) -> AuditRecord {
        AuditRecord { user: Some(ClientText::new(name)), ..Default::default() }
    }

    fn host(number: u32) -> AuditRecord {
        AuditRecord { remote: Some(SocketAddr::from((Ipv4Addr::from(number), 1))), ..Default::default() }
    }

    fn push(queue: &mut LineQueue, record: &AuditRecord, len: usize) -> u64 {
        let dropped = queue.push(record, vec![0; len].into());
        assert!(queue.bytes <= BYTES_MAX && queue.accounts.len() <= CLIENTS_MAX + 3);
        dropped
    }

    #[test]
    fn flood_costs_only_its_own_lines_and_every_loss_is_counted() {
        let floods: [fn(u32) -> AuditRecord; 3] = [|_| user("ann"), |_| host(1), host];
        for (flood, len) in floods.into_iter().flat_map(|flood| [(flood, 100), (flood, 10_000)]) {
            let (mut queue, root, mut dropped) = (LineQueue::new(BYTES_MAX), user("root"), 0);
            for number in 0..5000 {
                dropped += push(&mut queue, &flood(number), len);
                if number % 50 == 0 {
                    dropped += push(&mut queue, &root, 300);
                }
            }
            let lines = queue.drain();
            assert_eq!(lines.iter().filter(|line| line.client == root.client().0).count(), 100);
            assert!(lines.is_sorted_by_key(|line| line.number));
            assert_eq!(lines.len() as u64 + dropped, 5100);
            assert_eq!(queue.losses().map(|(_, count)| count).sum::<u64>(), dropped);
        }
    }

    #[test]
    fn one_address_does_not_lose_lines_to_another() {
        let mut queue = LineQueue::new(BYTES_MAX);
        (0..1000).for_each(|_| _ = push(&mut queue, &host(1), 300));
        (0..100).for_each(|_| _ = push(&mut queue, &host(2), 300));
        let losers: Vec<_> = queue.losses().map(|(client, _)| queue.label(client)).collect();
        assert_eq!(losers, [ClientText::new("0.0.0.1")]);
    }

    #[test]
    fn lone_client_can_fill_the_queue_and_still_loses_no_admin_change() {
        let (mut queue, root) = (LineQueue::new(BYTES_MAX), user("root"));
        let (len, change) = (1000 - size_of::<Line>(), AuditRecord { is_admin_change: true, ..root.clone() });
        let mut dropped = |record, count| (0..count).map(|_| push(&mut queue, record, len)).sum::<u64>();
        assert_eq!([dropped(&root, 100), dropped(&change, 25), dropped(&root, 7)], [0, 0, 7]);
        assert_eq!(queue.drain().iter().filter(|line| line.is_admin_change).count(), 25);
    }
}
