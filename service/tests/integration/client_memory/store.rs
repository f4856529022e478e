//! Fills the store before a scenario starts. The last argument of each function is the scenario's scale.

use bytes::Bytes;
use net::pb::etcdserverpb::{self as pb, request_op::Request};
use prost::Message;
use storage::sched::Class;

use crate::node::Node;

/// The lease that [`keys`] attaches its keys to.
pub(super) const LEASE: i64 = 1;

/// The length of the value of [`large_value`] at a scale of 1.
pub(super) const LARGE_VALUE_BYTES: usize = 32 << 10;

/// Starts a member with small files and tables, because filling them would take most of the time of the
/// tests. If `queues_writes` is set, only one write may be in flight, and the others wait in the write queue.
pub(super) fn empty(queues_writes: bool) -> Node {
    Node::with(|config| {
        if queues_writes {
            config.raft.apply_gap_max = 8;
        }
        config.reserve_bytes = 0;
        config.index_limits.page_count_max = 1 << 14;
        config.index_limits.frame_count_max = 1 << 14;
        config.wal.entry_bytes_max = 600 << 10;
        let bytes = config.wal.min_segment_bytes();
        config.wal.segment_bytes_first = bytes;
        config.wal.segment_bytes = bytes;
        config.wal.preallocated_bytes_min = 0;
        // Charges are sampled between iterations. With a larger grant, many scans could grow and finish within
        // one iteration, and only their heap would be seen.
        for share in &mut config.scheduling.shares[Class::Bulk as usize] {
            share.max = share.min;
        }
    })
}

/// Returns `len` bytes that sort before all keys of [`keys`].
pub(super) fn long_key(len: usize) -> Bytes {
    vec![b'a'; len].into()
}

pub(super) fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Makes the calls on a connection of their own. All of them must succeed.
pub(super) fn call_all<M: Message>(node: &mut Node, path: &str, requests: impl IntoIterator<Item = M>) {
    call_all_as(node, None, path, requests);
}

/// Works like [`call_all`] for the user of `token`.
pub(super) fn call_all_as<M: Message>(
    node: &mut Node,
    token: Option<&str>,
    path: &str,
    requests: impl IntoIterator<Item = M>,
) {
    let (client, headers) = (node.connect(1 << 20), token.map(|token| ("token", token)));
    let streams: Vec<u32> = requests
        .into_iter()
        .map(|request| node.send_with(client, path, headers.as_slice(), &request))
        .collect();
    node.run_until_idle();
    for stream in streams {
        node.take_response::<()>(client, stream).unwrap();
    }
    node.close(client);
}

fn grant(node: &mut Node, ids: std::ops::RangeInclusive<i64>) {
    call_all(node, "/etcdserverpb.Lease/LeaseGrant", ids.map(|id| pb::LeaseGrantRequest { id, ttl: 5 }));
}

/// Grants [`LEASE`].
pub(super) fn one_lease(node: &mut Node, _: usize) {
    grant(node, LEASE..=LEASE);
}

/// Grants 64 leases for each unit of scale.
pub(super) fn leases(node: &mut Node, scale: usize) {
    grant(node, 1 << 60..=(1 << 60) + 64 * scale as i64);
}

/// Puts 128 keys that start with `k` for each unit of scale.
pub(super) fn keys(node: &mut Node, scale: usize) {
    one_lease(node, scale);
    let put = |n: usize| {
        let (key, value) = (format!("k{n:031}").into(), format!("{n:032}").into());
        op(Request::RequestPut(pb::PutRequest { key, value, lease: LEASE, ..Default::default() }))
    };
    let txn =
        |n| pb::TxnRequest { success: (128 * n..128 * (n + 1)).map(put).collect(), ..Default::default() };
    call_all(node, "/etcdserverpb.KV/Txn", (0..scale).map(txn));
}

/// Does the same as [`keys`], and then compacts the store.
pub(super) fn compacted_keys(node: &mut Node, scale: usize) {
    keys(node, scale);
    let compact = pb::CompactionRequest { revision: 1 + scale as i64, physical: false };
    call_all(node, "/etcdserverpb.KV/Compact", [compact]);
}

/// Puts the key `k/1` with [`LARGE_VALUE_BYTES`] for each unit of scale. That key also holds the lock and leads the election
/// called `k`.
pub(super) fn large_value(node: &mut Node, scale: usize) {
    let put = pb::PutRequest {
        key: "k/1".into(),
        value: long_key(scale * LARGE_VALUE_BYTES),
        ..Default::default()
    };
    call_all(node, "/etcdserverpb.KV/Put", [put]);
}

/// Adds the user `u` and the role `r`, and four users, roles and permissions with long names for each unit of
/// scale. The user has all of the roles, and the role has all of the permissions.
pub(super) fn users_and_roles(node: &mut Node, scale: usize) {
    let long_names = || (0..4 * scale).map(|n| format!("{n:01000}"));
    let names = |short: &str| long_names().chain([short.to_owned()]);
    let options = Some(net::pb::authpb::UserAddOptions { no_password: true });
    let users = names("u").map(|name| pb::AuthUserAddRequest { name, options, ..Default::default() });
    call_all(node, "/etcdserverpb.Auth/UserAdd", users);
    call_all(node, "/etcdserverpb.Auth/RoleAdd", names("r").map(|name| pb::AuthRoleAddRequest { name }));
    let grants = long_names().map(|role| pb::AuthUserGrantRoleRequest { user: "u".into(), role });
    call_all(node, "/etcdserverpb.Auth/UserGrantRole", grants);
    let permissions = long_names().map(|key| pb::AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm: Some(net::pb::authpb::Permission { key: key.into(), ..Default::default() }),
    });
    call_all(node, "/etcdserverpb.Auth/RoleGrantPermission", permissions);
}

/// Enables authentication, with the user `root` whose password is `p`.
pub(super) fn authentication(node: &mut Node, _: usize) {
    let root = pb::AuthUserAddRequest { name: "root".into(), password: "p".into(), ..Default::default() };
    call_all(node, "/etcdserverpb.Auth/UserAdd", [root]);
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    call_all(node, "/etcdserverpb.Auth/UserGrantRole", [grant]);
    call_all(node, "/etcdserverpb.Auth/AuthEnable", [()]);
}

/// Enables [`authentication`] if it is disabled, and returns a token of `root`.
pub(super) fn root_token(node: &mut Node) -> String {
    let login = pb::AuthenticateRequest { name: "root".into(), password: "p".into() };
    let client = node.connect(1 << 20);
    let log_in = |node: &mut Node| node.call(client, "/etcdserverpb.Auth/Authenticate", &login);
    let response: pb::AuthenticateResponse = log_in(node).unwrap_or_else(|_| {
        authentication(node, 1);
        log_in(node).unwrap()
    });
    node.close(client);
    response.token
}
