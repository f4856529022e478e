//! The kinds of operation that a workload can mix, and the generator that draws them.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::operation::{Change, Operation, Outcome, PREFIX};
use crate::harness::proto::{authpb, etcdserverpb as pb};
use crate::harness::random::Random;
use crate::harness::requests::{compact, compare, del_range, get, op, put, txn};
use crate::harness::wire::Status;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};

/// The prefix of the keys of [`Kind::Insert`].
pub const INSERTED_PREFIX: &str = "recorded/";
/// The TTL in seconds of the leases of the workload. They end only by being revoked.
pub const LEASE_TTL: i64 = 3600;
/// The role whose users and permissions the workload changes.
pub const ROLE: &str = "limited";

/// The gRPC codes of a member that is temporarily unable to serve: `CANCELLED`, `DEADLINE_EXCEEDED`,
/// `RESOURCE_EXHAUSTED` (a full disk) and `UNAVAILABLE`.
const TRANSIENT_CODES: [i32; 4] = [1, 4, 8, UNAVAILABLE];
const UNAVAILABLE: i32 = 14;
const UNAUTHENTICATED: i32 = 16;
/// The message that a removed etcd member returns, with the code `UNKNOWN`.
const STOPPED: &str = "raft: stopped";

/// A kind of operation. The model predicts the effects of the kinds up to [`Kind::List`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A put outside a transaction.
    Put,
    /// A put of a new key with [`INSERTED_PREFIX`], which no other operation overwrites or deletes.
    Insert,
    /// A transaction that changes several different keys.
    Txn {
        /// The number of puts.
        puts: usize,
        /// The number of deletes.
        deletes: usize,
    },
    /// A compare-and-swap of the key that the client has read last.
    CompareAndSwap,
    /// A read of one key.
    Get {
        /// Whether the read is serializable instead of linearizable.
        serializable: bool,
    },
    /// A read of all keys.
    List {
        /// Whether the read is serializable instead of linearizable.
        serializable: bool,
    },
    /// A delete of a range of keys, on its own or in a transaction.
    DeleteRange,
    /// A transaction that puts a key and deletes it, so that one revision has two events for that key.
    PutAndDelete,
    /// A transaction that compares a version, and has another transaction in one branch.
    NestedTxn,
    /// A put with a lease, on its own or in a transaction.
    PutWithLease,
    /// A grant of a lease for [`LEASE_TTL`] seconds.
    GrantLease,
    /// A revocation of a lease.
    RevokeLease,
    /// A compaction at one of the last 30 revisions that the client knows of.
    Compact,
    /// A login as `root`, whose token is not used.
    Authenticate,
    /// The addition of one of three users.
    AddUser,
    /// The deletion of one of those users.
    DeleteUser,
    /// A grant of [`ROLE`] to one of those users.
    GrantRole,
    /// A grant of the permission to read and write the keys from `a` to `z` to [`ROLE`].
    GrantPermission,
    /// The revocation of that permission.
    RevokePermission,
}

/// The error responses that a test expects. Any other one fails the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedErrors {
    /// Only `UNAVAILABLE`, which a server returns while it stops.
    Unavailable,
    /// The errors of a member that is temporarily unable to serve, for example because it has no leader.
    Transient,
    /// Transient errors, and the rejection of a token, which a member forgets when it installs a Raft snapshot.
    TransientOrToken,
    /// Every error. The clients then also use leases that may not exist, and grant ones that do.
    All,
}

impl ExpectedErrors {
    /// Returns whether `status` is one of these errors.
    pub fn contain(self, status: &Status) -> bool {
        match self {
            ExpectedErrors::Unavailable => status.code == UNAVAILABLE,
            ExpectedErrors::Transient => TRANSIENT_CODES.contains(&status.code) || status.message == STOPPED,
            ExpectedErrors::TransientOrToken => !is_rejection(status),
            ExpectedErrors::All => true,
        }
    }
}

/// Returns whether `status` rejects only this request, so that a new connection or login would not help.
pub(super) fn is_rejection(status: &Status) -> bool {
    !ExpectedErrors::Transient.contain(status) && status.code != UNAUTHENTICATED
}

/// The operations of a workload, their keys and their pace.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// The kinds of operation, each with its relative frequency.
    pub weights: &'static [(Kind, u64)],
    /// The number of keys to choose from. It must suffice for the largest [`Kind::Txn`].
    pub keys: u64,
    /// The maximum number of bytes that are appended to a value.
    pub padding_bytes_max: u64,
    /// Whether those bytes are random, so that they do not compress.
    pub has_random_padding: bool,
    /// The number of calls that each client has in flight.
    ///
    /// If it is 1, all clients share the keys that [`shared_key`] returns. Otherwise, each position in each
    /// client's pipeline has its own keys, so that no two calls in flight touch the same key.
    pub pipeline_depth: u64,
    /// The minimum time between the starts of a client's calls. It bounds the load regardless of the server's
    /// speed.
    pub interval: Duration,
    /// The error responses that do not fail the workload.
    pub expected_errors: ExpectedErrors,
}

impl Mix {
    /// Reads, writes and compare-and-swaps of so few keys that clients conflict often. This is the mix for
    /// checking the linearizability of a cluster.
    pub const CONTENDED: Mix = Mix {
        weights: &[
            (Kind::Txn { puts: 1, deletes: 0 }, 35),
            (Kind::Txn { puts: 1, deletes: 1 }, 5),
            (Kind::CompareAndSwap, 20),
            (Kind::Get { serializable: false }, 25),
            (Kind::List { serializable: false }, 5),
            (Kind::Get { serializable: true }, 5),
            (Kind::List { serializable: true }, 5),
        ],
        keys: 12,
        padding_bytes_max: 0,
        has_random_padding: false,
        pipeline_depth: 1,
        interval: Duration::from_millis(8),
        expected_errors: ExpectedErrors::Transient,
    };

    /// The requests of kube-apiserver, in about the proportions of the benchmarks' Kubernetes mix. Each
    /// compare-and-swap follows a read of its key, so half of its weight goes to reads.
    pub const KUBERNETES: Mix = Mix {
        weights: &[
            (Kind::CompareAndSwap, 92),
            (Kind::Txn { puts: 1, deletes: 1 }, 6),
            (Kind::List { serializable: false }, 2),
        ],
        keys: 500,
        padding_bytes_max: 2000,
        has_random_padding: true,
        interval: Duration::from_millis(40),
        ..Mix::CONTENDED
    };

    /// Pipelined writes, as fast as the server accepts them. This is the mix for checking durability.
    pub const PIPELINED_WRITES: Mix = Mix {
        weights: &[
            (Kind::Txn { puts: 1, deletes: 0 }, 72),
            (Kind::Txn { puts: 2, deletes: 0 }, 18),
            (Kind::Txn { puts: 1, deletes: 1 }, 8),
            (Kind::Txn { puts: 2, deletes: 1 }, 2),
        ],
        keys: 20,
        padding_bytes_max: 300,
        has_random_padding: false,
        pipeline_depth: 8,
        interval: Duration::ZERO,
        expected_errors: ExpectedErrors::Unavailable,
    };
}

/// Returns key `number` of a mix without pipelining. The first 10,000 keys sort in the order of their
/// numbers.
pub fn shared_key(number: u64) -> Bytes {
    format!("{PREFIX}{number:04}").into()
}

/// The source of one client's operations.
#[derive(Debug)]
pub(super) struct Generator {
    mix: Mix,
    client: usize,
    seed: u64,
    random: Random,
    /// The number of unique texts that have been generated.
    sequence: u64,
    /// The key that was read last and its mod revision, for use in a compare-and-swap.
    last_read: Option<(Bytes, i64)>,
    /// The newest revision in any response.
    revision: i64,
    /// The leases that this client has granted and not revoked.
    leases: Vec<i64>,
}

impl Generator {
    pub(super) fn new(mix: Mix, seed: u64, client: usize) -> Generator {
        let random = Random::new(seed << 16 | client as u64);
        Generator { mix, client, seed, random, sequence: 0, last_read: None, revision: 0, leases: Vec::new() }
    }

    /// Remembers the parts of a response on which later operations depend.
    pub(super) fn observe(&mut self, operation: &Operation, outcome: &Outcome) {
        self.revision = self.revision.max(outcome.revision);
        if let Operation::Read { key: Some(key), .. } = operation {
            self.last_read = Some((key.clone(), outcome.kvs.first().map_or(0, |kv| kv.mod_revision)));
        }
    }

    /// Returns the next operation for position `slot` of the pipeline.
    pub(super) fn draw(&mut self, slot: u64) -> Operation {
        let weights = self.mix.weights;
        let (kind, _) = weights[self.random.weighted(weights.iter().map(|(_, weight)| *weight))];
        let (key, user) = (self.key(slot), format!("user{}", self.random.below(3)));
        match kind {
            Kind::Put => Operation::Put(self.put(key)),
            Kind::Insert => {
                let key = Bytes::from(format!("{INSERTED_PREFIX}{}", self.unique_text()));
                Operation::Put(Change { key: key.clone(), value: Some(key) })
            }
            Kind::Txn { puts, deletes } => Operation::Write(self.changes(slot, puts, deletes)),
            Kind::CompareAndSwap => match self.last_read.take() {
                Some((key, revision)) => Operation::CompareAndSwap(self.put(key), revision),
                None => Operation::Read { key: Some(key), serializable: false },
            },
            Kind::Get { serializable } => Operation::Read { key: Some(key), serializable },
            Kind::List { serializable } => Operation::Read { key: None, serializable },
            Kind::DeleteRange => {
                let request = del_range(key, self.key(slot));
                self.alone_or_in_txn("KV/DeleteRange", request)
            }
            Kind::PutAndDelete => {
                other("KV/Txn", &txn([], [op(put("z", self.value())), op(del_range("z", "\0"))], []))
            }
            Kind::NestedTxn => {
                let (key, one) = (&key[..], TargetUnion::Version(1));
                let is_old = compare(key, CompareTarget::Version, CompareResult::Greater, one);
                let nested = txn([], [op(get(key)), op(put(self.key(slot), "nested"))], []);
                let otherwise = [op(put(key, "a")), op(put(format!("{PREFIX}t"), "b"))];
                other("KV/Txn", &txn([is_old], [op(nested)], otherwise))
            }
            Kind::PutWithLease | Kind::GrantLease | Kind::RevokeLease => self.use_lease(kind, key),
            Kind::Compact => other("KV/Compact", &compact(self.revision - self.random.between(1, 30))),
            Kind::Authenticate => {
                let request = pb::AuthenticateRequest { name: "root".into(), password: "root".into() };
                other("Auth/Authenticate", &request)
            }
            Kind::AddUser => other(
                "Auth/UserAdd",
                &pb::AuthUserAddRequest { name: user.clone(), password: user, ..Default::default() },
            ),
            Kind::DeleteUser => other("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: user }),
            Kind::GrantRole => {
                other("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user, role: ROLE.into() })
            }
            Kind::GrantPermission => {
                let perm_type = authpb::permission::Type::Readwrite as i32;
                let perm = Some(authpb::Permission { perm_type, key: "a".into(), range_end: "z".into() });
                let request = pb::AuthRoleGrantPermissionRequest { name: ROLE.into(), perm };
                other("Auth/RoleGrantPermission", &request)
            }
            Kind::RevokePermission => {
                let (role, key, range_end) = (ROLE.into(), "a".into(), "z".into());
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                other("Auth/RoleRevokePermission", &request)
            }
        }
    }

    fn key(&mut self, slot: u64) -> Bytes {
        let number = self.random.below(self.mix.keys);
        match self.mix.pipeline_depth {
            1 => shared_key(number),
            _ => format!("{PREFIX}{}/{slot}/{number}", self.client).into(),
        }
    }

    fn unique_text(&mut self) -> String {
        self.sequence += 1;
        format!("{}-{}-{}", self.seed, self.client, self.sequence)
    }

    fn value(&mut self) -> Vec<u8> {
        let len = self.random.below(self.mix.padding_bytes_max + 1) as usize;
        let mut padding = if self.mix.has_random_padding { self.random.bytes(len) } else { vec![b'v'; len] };
        // A digit would continue the unique text.
        padding.iter_mut().take(1).for_each(|first| *first = b'v');
        [self.unique_text().into_bytes(), padding].concat()
    }

    fn put(&mut self, key: Bytes) -> Change {
        Change { key, value: Some(self.value().into()) }
    }

    /// Returns puts and deletes of different keys. A put comes first, if there is one.
    fn changes(&mut self, slot: u64, puts: usize, deletes: usize) -> Vec<Change> {
        assert!(puts + deletes <= self.mix.keys as usize, "{:?} has too few keys", self.mix);
        let mut changes: Vec<Change> = Vec::new();
        while changes.len() < puts + deletes {
            let key = self.key(slot);
            if changes.iter().all(|change| change.key != key) {
                changes.push(if changes.len() < puts { self.put(key) } else { Change { key, value: None } });
            }
        }
        if self.random.percent(50) {
            changes[1..].reverse();
        }
        changes
    }

    /// Returns an operation of one of the kinds that use a lease. If it must succeed and the client has no
    /// lease, the operation is a grant.
    fn use_lease(&mut self, mut kind: Kind, key: Bytes) -> Operation {
        let id = if self.mix.expected_errors == ExpectedErrors::All {
            self.random.between(1, 6)
        } else if kind == Kind::GrantLease || self.leases.is_empty() {
            kind = Kind::GrantLease;
            let id = self.random.between(1, i64::MAX);
            self.leases.push(id);
            id
        } else if kind == Kind::RevokeLease {
            self.leases.swap_remove(self.random.below(self.leases.len() as u64) as usize)
        } else {
            *self.random.pick(&self.leases)
        };
        match kind {
            Kind::GrantLease => other("Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: LEASE_TTL }),
            Kind::RevokeLease => other("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }),
            _ => {
                let request = pb::PutRequest { lease: id, ..put(key, self.value()) };
                self.alone_or_in_txn("KV/Put", request)
            }
        }
    }

    fn alone_or_in_txn(
        &mut self,
        method: &'static str,
        request: impl Message + Into<pb::RequestOp>,
    ) -> Operation {
        if self.random.percent(50) {
            other(method, &request)
        } else {
            other("KV/Txn", &txn([], [op(request)], []))
        }
    }
}

fn other(method: &'static str, request: &impl Message) -> Operation {
    Operation::Other { method, message: request.encode_to_vec().into() }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::*;

    /// The model finds a write without a response by its first value, which no other call may overwrite.
    #[test]
    fn pipelined_writes_begin_with_a_unique_value_and_share_no_key() {
        let (mut values, mut owners) = (HashSet::new(), HashMap::new());
        for (seed, client) in [(1, 0), (1, 1), (2, 0)] {
            let mut generator = Generator::new(Mix::PIPELINED_WRITES, seed, client);
            for slot in (0..Mix::PIPELINED_WRITES.pipeline_depth).cycle().take(1000) {
                let operation = generator.draw(slot);
                assert!(values.insert(operation.changes()[0].value.clone().unwrap()), "{operation:?}");
                for change in operation.changes() {
                    assert_eq!(*owners.entry(change.key.clone()).or_insert((client, slot)), (client, slot));
                }
            }
        }
    }
}
