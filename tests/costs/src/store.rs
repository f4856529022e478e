//! The data with which a member is filled, and the words by which requests can refer to it.

use engine::auth::{Access, AuthRequest, Permission, ROOT};
use engine::replica::Replica;
use engine::request::{KeyRange, LeaseGrant, Op, Put, Txn, Write};
use engine::types::LeaseId;

/// The texts of generated requests. Each `#` stands for the next [`serial`], so that the copies of a field differ.
pub(crate) const WORDS: [&str; 14] =
    ["k#", "k#", "k#", "k", "k", "kaaa", "p#", "l", "\0", "", "user", "role", "root", "http://#:1"];

/// The numbers of generated requests. The small ones are also revisions and leases.
pub(crate) const NUMBERS: [i64; 8] = [0, 1, 1, 2, 2, 3, -1, 1 << 40];

/// The users that have a token. Only the second one is an administrator.
pub(crate) const USERS: [&str; 2] = ["user", "root"];

/// The stored hash of every password. No password is ever checked against it.
const PASSWORD_HASH: &[u8] = b"hash";

/// The number of keys that start with `k`. One permission covers all of them, and they belong to lease 2.
const KEYS: usize = 128;

/// The number of keys that start with `p`. Each has a permission of its own, and they belong to lease 1.
const PERMISSIONS: usize = 32;

/// The number of keys that start with `k` and have a long key or a long value, and that length in bytes.
const LONG_KEYS: usize = 4;
const LONG_BYTES: usize = 4 << 10;

const LEASES: i64 = 8;

/// Returns the three letters that stand for `number`.
pub(crate) fn serial(number: usize) -> [u8; 3] {
    [b'a' + (number / 676 % 26) as u8, b'a' + (number / 26 % 26) as u8, b'a' + (number % 26) as u8]
}

fn key(prefix: &[u8], number: usize) -> Vec<u8> {
    [prefix, &serial(number)].concat()
}

/// Passes the writes that create the leases and keys to `write`. Keys are written twice, so that they have a history.
pub(crate) fn write_keys(mut write: impl FnMut(Write<'_>)) {
    for id in 1..=LEASES {
        write(Write::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl: 1 << 30 }));
    }
    let long = vec![b'z'; LONG_BYTES];
    let mut pairs: Vec<(Vec<u8>, &[u8], i64)> = Vec::new();
    pairs.extend((0..KEYS).map(|n| (key(b"k", n), &long[..if n < LONG_KEYS { LONG_BYTES } else { 8 }], 2)));
    pairs.extend((0..LONG_KEYS).map(|n| ([&key(b"k", n), &long[..]].concat(), &long[..8], 2)));
    pairs.extend((0..PERMISSIONS).map(|n| (key(b"p", n), &long[..8], 1)));
    for pairs in [&pairs[..], &pairs[..KEYS / 2]] {
        let puts = pairs
            .iter()
            .map(|(key, value, lease)| Op::Put(Put { key, value, lease: LeaseId(*lease), ..Put::default() }));
        write(Write::Txn(Txn { success: puts.collect(), ..Txn::default() }));
    }
}

/// Passes the writes that create [`USERS`] and their roles, and that enable authentication, to `write`.
pub(crate) fn write_users(mut write: impl FnMut(Write<'_>)) {
    let mut auth = |request: AuthRequest<'_>| write(Write::Auth(request));
    auth(AuthRequest::RoleAdd(b"role"));
    let ranges = (0..PERMISSIONS).map(|n| (key(b"p", n), Vec::new())).chain([(b"k".into(), b"l".into())]);
    for (key, range_end) in ranges {
        auth(AuthRequest::RoleGrant(b"role", Some(Permission { access: Access::ReadWrite, key, range_end })));
    }
    for (user, role) in USERS.into_iter().zip([b"role", ROOT]) {
        auth(AuthRequest::UserAdd(user.as_bytes(), PASSWORD_HASH, false));
        auth(AuthRequest::UserGrantRole(user.as_bytes(), role));
    }
    auth(AuthRequest::Enable);
}

/// Returns the write that gives `user` a token, which consists of its name and the index of that write.
pub(crate) fn login(user: &str) -> Write<'_> {
    Write::Auth(AuthRequest::Authenticate(user, user, PASSWORD_HASH))
}

/// Returns whether earlier requests have left the store similar enough to a new one. `auth_revision` is that of the
/// new store, if it had authentication enabled.
pub(crate) fn is_usable(replica: &Replica, auth_revision: Option<u64>) -> bool {
    let (view, store, auth) = (replica.view(), replica.store(), replica.auth());
    let key_count = view.index.count(KeyRange::new(b"\0", b"\0")).map_or(0, |count| count as usize);
    (KEYS..4 * KEYS).contains(&key_count)
        && (1..=2).all(|id| view.lease(LeaseId(id)).is_ok_and(|lease| lease.is_some()))
        && auth.enabled.then_some(auth.revision) == auth_revision
        && store.compacted().0 <= 2
        && store.alarms().next().is_none()
        && replica.members().has_only_had_one_member()
        && replica.members().members().all(|member| member.peer_urls.is_empty())
}
