//! The mixed load that etcd receives before its directory is imported, and the state that is compared after.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use prost::Message;

use crate::{Failure, ensure, expect_ok};
use kontiki_tests::harness::client::{Client, Reply};
use kontiki_tests::harness::proto::{authpb, etcdserverpb as pb};
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{compare, del_range, get, op, put, range, txn};

const PASSWORD: &str = "password";

/// The prefix of the keys that are written once and never deleted.
const RECORDED: &str = "recorded/";

/// Calls a method whose response is of no interest.
fn call(client: &mut Client, method: &str, request: &impl Message) -> Reply<()> {
    client.call(&format!("/etcdserverpb.{method}"), request)
}

/// Connects as `user`, or without credentials if authentication is disabled.
pub fn connect(address: SocketAddr, user: &str) -> std::io::Result<Client> {
    let mut client = Client::open(address)?;
    let request = pb::AuthenticateRequest { name: user.into(), password: PASSWORD.into() };
    let response: Result<pb::AuthenticateResponse, _> =
        client.call("/etcdserverpb.Auth/Authenticate", &request)?;
    client.token = response.ok().map(|response| response.token);
    Ok(client)
}

fn add_user(client: &mut Client, name: &str) -> Reply<()> {
    let request =
        pb::AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() };
    call(client, "Auth/UserAdd", &request)
}

/// Enables authentication, with the users `root` and `limited`. Each has a role of the same name.
pub fn enable_auth(client: &mut Client) -> Result<()> {
    for name in ["root", "limited"] {
        expect_ok(add_user(client, name))?;
        expect_ok(call(client, "Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.into() }))?;
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        expect_ok(call(client, "Auth/UserGrantRole", &grant))?;
    }
    expect_ok(call(client, "Auth/AuthEnable", &pb::AuthEnableRequest {}))
}

/// Writes the recorded key `name`. Returns the key if the write was acknowledged.
pub fn put_recorded(client: &mut Client, name: &str) -> Reply<String> {
    let key = format!("{RECORDED}{name}");
    Ok(client.put(key.as_bytes(), key.as_bytes())?.map(|_| key))
}

/// Sends up to `count` pairs of requests, or fewer if the connection breaks, and counts them in `sent`. Many
/// of them fail on purpose. Returns the recorded keys that were acknowledged.
pub fn run(client: &mut Client, seed: u64, count: u64, sent: &AtomicU64) -> Vec<String> {
    let (mut random, mut acknowledged) = (Random::new(seed), Vec::new());
    for number in 0..count {
        let Ok(outcome) = put_recorded(client, &format!("{seed}/{number}")) else { break };
        acknowledged.extend(outcome);
        if send_random(client, &mut random).is_err() {
            break;
        }
        sent.fetch_add(1, Ordering::Relaxed);
    }
    acknowledged
}

fn send_random(client: &mut Client, random: &mut Random) -> Reply<()> {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let [key, other] = [(); 2].map(|()| format!("key/{}", random.below(20)));
    let (lease, user) = (random.between(1, 6), format!("user{}", random.below(3)));
    match random.below(20) {
        0..=3 => call(client, "KV/Put", &put(key, vec![b'v'; random.below(3000) as usize])),
        4 | 5 => call(client, "KV/Put", &pb::PutRequest { lease, ..put(key, "leased") }),
        6 => call(client, "KV/DeleteRange", &del_range(key, other)),
        7..=9 => {
            let is_old =
                compare(&*key, CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(1));
            let nested = txn([], [op(get(&*key)), op(put(&*other, "nested"))], []);
            call(client, "KV/Txn", &txn([is_old], [op(nested)], [op(put(key, "a")), op(put("key/t", "b"))]))
        }
        10 | 11 => call(client, "Lease/LeaseGrant", &pb::LeaseGrantRequest { id: lease, ttl: 3600 }),
        12 => call(client, "Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: lease }),
        13 => {
            let revision = client.status()?.ok().and_then(|status| status.header).map_or(0, |h| h.revision);
            Ok(client.compact(revision - random.between(1, 30), false)?.map(drop))
        }
        14 => add_user(client, &user),
        15 => call(client, "Auth/UserDelete", &pb::AuthUserDeleteRequest { name: user }),
        16 => {
            call(client, "Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user, role: "limited".into() })
        }
        17 | 18 => {
            let perm_type = authpb::permission::Type::Readwrite as i32;
            let perm = Some(authpb::Permission { perm_type, key: "a".into(), range_end: "z".into() });
            let request = pb::AuthRoleGrantPermissionRequest { name: "limited".into(), perm };
            call(client, "Auth/RoleGrantPermission", &request)
        }
        _ => {
            let (role, key, range_end) = ("limited".into(), "a".into(), "z".into());
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            call(client, "Auth/RoleRevokePermission", &request)
        }
    }
}

/// Checks that every key of `acknowledged` exists.
pub fn check_acknowledged(client: &mut Client, acknowledged: &[String]) -> Result<()> {
    let stored = expect_ok(client.range(&range(RECORDED, "recorded0")))?.kvs;
    let is_lost = |key: &&String| stored.binary_search_by(|kv| kv.key[..].cmp(key.as_bytes())).is_err();
    let lost: Vec<&String> = acknowledged.iter().filter(is_lost).collect();
    assert!(lost.is_empty(), "acknowledged writes are missing: {lost:?}");
    Ok(())
}

/// Writes one key, and then describes everything that an import must preserve, one item in each line.
pub fn describe_state(client: &mut Client) -> Result<Vec<String>> {
    // etcd responds from a cache if the current revision is that of a compaction.
    let header = expect_ok(client.put(b"last", b""))?.header.unwrap_or_default();
    let mut lines = vec![format!("member {:x} of cluster {:x}", header.member_id, header.cluster_id)];
    lines.extend(describe_replicated_state(client)?);
    Ok(lines)
}

/// Describes the state that all members share, one item in each line.
pub fn describe_replicated_state(client: &mut Client) -> Result<Vec<String>> {
    fn ask<R: Message + Default>(client: &mut Client, method: &str, request: &impl Message) -> Result<R> {
        expect_ok(client.call(&format!("/etcdserverpb.{method}"), request))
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
pub fn describe_members(client: &mut Client) -> Result<Vec<String>> {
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
pub fn change_members(client: &mut Client) -> Result<()> {
    for port in [1, 2] {
        let request =
            pb::MemberAddRequest { peer_ur_ls: vec![format!("http://127.0.0.1:{port}")], is_learner: true };
        let added: pb::MemberAddResponse =
            expect_ok(client.call("/etcdserverpb.Cluster/MemberAdd", &request))?;
        if port == 1 {
            let id = added.member.map_or(0, |member| member.id);
            expect_ok(call(client, "Cluster/MemberRemove", &pb::MemberRemoveRequest { id }))?;
        }
    }
    Ok(())
}
