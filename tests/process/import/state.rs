//! The mixed load that etcd receives before its directory is imported, and the state that is compared after.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::auth::{call_auth, log_in};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::workload::{Call, ExpectedErrors, Kind, Mix, ROLE, Session};
use prost::Message;

/// The user whose permissions the load changes. It has the role of the same name.
pub(super) const LIMITED: &str = ROLE;

/// Every type of request that etcd writes to its WAL in normal use. Many of the requests fail on purpose.
pub(super) const MIX: Mix = Mix {
    weights: &[
        (Kind::Insert, 20),
        (Kind::Put, 4),
        (Kind::PutWithLease, 2),
        (Kind::DeleteRange, 1),
        (Kind::NestedTxn, 3),
        (Kind::GrantLease, 2),
        (Kind::RevokeLease, 1),
        (Kind::Compact, 1),
        (Kind::Authenticate, 1),
        (Kind::AddUser, 1),
        (Kind::DeleteUser, 1),
        (Kind::GrantRole, 1),
        (Kind::GrantPermission, 2),
        (Kind::RevokePermission, 1),
    ],
    keys: 20,
    padding_bytes_max: 3000,
    has_random_padding: false,
    pipeline_depth: 1,
    interval: Duration::ZERO,
    expected_errors: ExpectedErrors::All,
};

/// Inserts one key, which depends only on `seed`. The write must succeed.
pub(super) fn insert(client: &mut Client, seed: u64) -> Result<Vec<Call>> {
    let mix = Mix { weights: &[(Kind::Insert, 1)], expected_errors: ExpectedErrors::Unavailable, ..MIX };
    Session::new(mix, seed).run(client, 1)
}

/// Connects as `root`, or without credentials if authentication is disabled.
pub(super) fn connect(address: SocketAddr) -> Result<Client> {
    Ok(log_in(address, "root").or_else(|_| Client::open(address))?)
}

/// Enables authentication, with the users `root` and [`LIMITED`]. Each has a role of the same name.
pub(super) fn enable_auth(client: &mut Client) -> Result<()> {
    for name in ["root", LIMITED] {
        let user = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
        call_auth(client, "UserAdd", &user)?;
        call_auth(client, "RoleAdd", &pb::AuthRoleAddRequest { name: name.into() })?;
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        call_auth(client, "UserGrantRole", &grant)?;
    }
    Ok(call_auth(client, "AuthEnable", &pb::AuthEnableRequest {})?)
}

/// Writes one key, and then describes everything that an import must preserve, one item in each line.
pub(super) fn describe_state(client: &mut Client) -> Result<Vec<String>> {
    // etcd responds from a cache if the current revision is that of a compaction.
    let header = expect_ok(client.put(b"last", b""))?.header.unwrap_or_default();
    let mut lines = vec![format!("member {:x} of cluster {:x}", header.member_id, header.cluster_id)];
    lines.extend(describe_replicated_state(client)?);
    Ok(lines)
}

/// Describes the state that all members share, one item in each line.
pub(super) fn describe_replicated_state(client: &mut Client) -> Result<Vec<String>> {
    fn ask<R: Message + Default>(client: &mut Client, method: &str, request: &impl Message) -> Result<R> {
        Ok(expect_ok(client.call(&format!("/etcdserverpb.{method}"), request))?)
    }
    // The linearizable read makes the member catch up.
    let header = expect_ok(client.range(&get("last")))?.header.unwrap_or_default();
    let hash = expect_ok(client.hash_kv(0))?;
    let leases: pb::LeaseLeasesResponse = ask(client, "Lease/LeaseLeases", &())?;
    let mut leases: Vec<i64> = leases.leases.iter().map(|lease| lease.id).collect();
    leases.sort_unstable();
    let auth: pb::AuthStatusResponse = ask(client, "Auth/AuthStatus", &())?;
    let mut lines = vec![
        format!("revision {}, compacted at {}, hash {}", header.revision, hash.compact_revision, hash.hash),
        format!("leases {leases:?}"),
        format!("auth enabled: {}, at revision {}", auth.enabled, auth.auth_revision),
    ];
    for name in ask::<pb::AuthUserListResponse>(client, "Auth/UserList", &())?.users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let user: pb::AuthUserGetResponse = ask(client, "Auth/UserGet", &request)?;
        lines.push(format!("user {name} has {:?}", user.roles));
    }
    for role in ask::<pb::AuthRoleListResponse>(client, "Auth/RoleList", &())?.roles {
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let response: pb::AuthRoleGetResponse = ask(client, "Auth/RoleGet", &request)?;
        // Since etcd 3.6, the response for `root` is a fixed permission for all keys, whatever is stored.
        lines.push(format!("role {role} has {:?}", (role != "root").then_some(response.perm)));
    }
    lines.extend(describe_members(client)?);
    Ok(lines)
}

/// Describes the members of the cluster, one in each line.
pub(super) fn describe_members(client: &mut Client) -> Result<Vec<String>> {
    let request = pb::MemberListRequest { linearizable: true };
    let mut list: pb::MemberListResponse =
        expect_ok(client.call("/etcdserverpb.Cluster/MemberList", &request))?;
    list.members.sort_by_key(|member| member.id);
    let describe = |member: &pb::Member| {
        format!("{:x} {} at {:?}, learner: {}", member.id, member.name, member.peer_ur_ls, member.is_learner)
    };
    Ok(list.members.iter().map(describe).collect())
}

/// Adds two learners that never start, and removes the first. The cluster keeps its quorum.
pub(super) fn change_members(client: &mut Client) -> Result<()> {
    // etcd 3.5 can respond before a change is complete. A linearizable read waits for that.
    let settle = |client: &mut Client| expect_ok(client.range(&get("last"))).map(drop);
    for port in [1, 2] {
        let request =
            pb::MemberAddRequest { peer_ur_ls: vec![format!("http://127.0.0.1:{port}")], is_learner: true };
        let added: pb::MemberAddResponse =
            expect_ok(client.call("/etcdserverpb.Cluster/MemberAdd", &request))?;
        settle(client)?;
        if port == 1 {
            let id = added.member.map_or(0, |member| member.id);
            expect_ok::<()>(
                client.call("/etcdserverpb.Cluster/MemberRemove", &pb::MemberRemoveRequest { id }),
            )?;
            settle(client)?;
        }
    }
    Ok(())
}
