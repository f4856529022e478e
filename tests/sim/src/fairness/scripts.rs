//! The scripts that the well-behaved clients run in each episode, and the checks of their results.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, try_join_all};
use net::pb::etcdserverpb::request_op;
use net::pb::etcdserverpb::watch_request::RequestUnion;
use net::pb::v3electionpb::{self as election, LeaderKey};
use net::pb::{authpb, etcdserverpb as pb, v3lockpb as lock};

use super::client::{Bound, Client, Pending};
use super::{Place, Run, attacker, ensure, messages};
use crate::wire;
use crate::world::RunError;

/// The number of well-behaved clients. Each has a user and a lease.
pub(super) const CLIENTS: usize = 9;

/// The prefix of their keys.
const PREFIX: &str = "w/";

/// The TTL of their leases, which outlasts a run.
const TTL_SECONDS: i64 = 3600;

/// The length of a value that does not fit into one frame.
const LARGE_VALUE_BYTES: usize = 40 << 10;

/// The time within which the server acts on a cancellation. It is enough for hundreds of iterations.
const CANCEL_TIME: Duration = Duration::from_millis(20);

/// The number of times that a client looks for the keys of contenders before it reports them, at intervals of
/// [`CANCEL_TIME`].
const KEY_CHECKS_MAX: u32 = 50;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";

type Outcome = Result<(), RunError>;

fn user_name(index: usize) -> String {
    format!("user-{index}")
}

fn lease_of(client: &Client<'_, '_>) -> i64 {
    1_000 + client.index as i64
}

/// Returns the end of the range of the keys that start with `prefix`, which ends with a slash.
fn prefix_end(prefix: &str) -> Bytes {
    format!("{}0", &prefix[..prefix.len() - 1]).into()
}

/// Creates the users, enables auth and grants the leases. Returns the well-behaved clients, and the tokens of
/// `attackers` hostile ones.
pub(super) async fn set_up<'r, 'w>(
    run: &'r Run<'w>,
    attackers: usize,
) -> Result<(Vec<Client<'r, 'w>>, Vec<String>), RunError> {
    let (admin, place) = (Client { run, index: CLIENTS, token: None }, run.random_place());
    let users = (0..CLIENTS).map(|index| (user_name(index), PREFIX));
    let users: Vec<_> =
        users.chain((0..attackers).map(|index| (attacker::user_name(index), messages::PREFIX))).collect();
    for role in [PREFIX, messages::PREFIX] {
        let add = pb::AuthRoleAddRequest { name: role.into() };
        admin.call::<()>(place, "/etcdserverpb.Auth/RoleAdd", &add, Bound::Time).await?;
        let perm_type = authpb::permission::Type::Readwrite.into();
        let perm = Some(authpb::Permission { perm_type, key: role.into(), range_end: prefix_end(role) });
        let grant = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm };
        admin.call::<()>(place, "/etcdserverpb.Auth/RoleGrantPermission", &grant, Bound::Time).await?;
    }
    for (user, role) in users.iter().chain([&("root".into(), "root")]) {
        let add = pb::AuthUserAddRequest { name: user.clone(), password: user.clone(), ..Default::default() };
        admin.call::<()>(place, "/etcdserverpb.Auth/UserAdd", &add, Bound::Time).await?;
        let grant = pb::AuthUserGrantRoleRequest { user: user.clone(), role: (*role).into() };
        admin.call::<()>(place, "/etcdserverpb.Auth/UserGrantRole", &grant, Bound::Time).await?;
    }
    admin.call::<()>(place, "/etcdserverpb.Auth/AuthEnable", &(), Bound::Time).await?;
    let mut tokens = Vec::new();
    for (user, _) in users {
        tokens.push(log_in(&admin, place, user).await?);
    }
    let attacker_tokens = tokens.split_off(CLIENTS);
    let clients: Vec<_> = tokens
        .into_iter()
        .enumerate()
        .map(|(index, token)| Client { run, index, token: Some(token) })
        .collect();
    for client in &clients {
        let grant = pb::LeaseGrantRequest { id: lease_of(client), ttl: TTL_SECONDS };
        client.call::<()>(place, "/etcdserverpb.Lease/LeaseGrant", &grant, Bound::Time).await?;
    }
    Ok((clients, attacker_tokens))
}

/// Runs all scripts at the same time, mostly at `target`. `episode` makes their values unique.
pub(super) async fn run_all(clients: &[Client<'_, '_>], target: Place, episode: usize) -> Outcome {
    let [small, large, watcher, renewer, newcomer, http_user, first, second, third] = clients else {
        unreachable!("there are {CLIENTS} clients");
    };
    let (run, value) = (small.run, format!("value {episode}"));
    let place = || run.place_near(target);
    let kind = if run.below(2) == 0 { Contest::Lock } else { Contest::Election };
    let scripts = [
        put_and_get(small, place(), value.clone()).boxed_local(),
        put_large_value(large, place(), value.clone()).boxed_local(),
        watch(watcher, place(), value.clone()).boxed_local(),
        renew(renewer, place()).boxed_local(),
        log_in(newcomer, place(), user_name(newcomer.index)).map(|token| token.map(drop)).boxed_local(),
        use_gateway(http_user, place(), value).boxed_local(),
        contend(kind, [(first, place()), (second, place()), (third, place())]).boxed_local(),
    ];
    run_together(run, scripts, 500).await
}

/// Runs the scripts that need no large request and no lock at the same time, mostly at `target`. `episode` makes
/// their values unique. Returns the number of writes that they have made.
pub(super) async fn run_beside_writers(
    clients: &[Client<'_, '_>],
    target: Place,
    episode: usize,
) -> Result<u64, RunError> {
    let [small, deleter, watcher, renewer, http_user, ..] = clients else {
        unreachable!("there are {CLIENTS} clients");
    };
    let (run, value) = (small.run, format!("value {episode}"));
    let place = || run.place_near(target);
    let scripts = [
        put_and_get(small, place(), value.clone()).boxed_local(),
        delete_range(deleter, place()).boxed_local(),
        watch(watcher, place(), value.clone()).boxed_local(),
        use_gateway(http_user, place(), value).boxed_local(),
        renew(renewer, place()).boxed_local(),
    ];
    // Each script but the renewal writes once.
    let write_count = scripts.len() as u64 - 1;
    run_together(run, scripts, 200_000).await.map(|()| write_count)
}

/// Runs `scripts` at the same time. Each starts within `start_us_max` microseconds.
async fn run_together<const N: usize>(
    run: &Run<'_>,
    scripts: [LocalBoxFuture<'_, Outcome>; N],
    start_us_max: u64,
) -> Outcome {
    try_join_all(scripts.map(async |script| {
        // Some scripts start with the attack, and others after it has filled the queues.
        run.sleep(Duration::from_micros(run.below(2) * run.below(start_us_max))).await;
        script.await
    }))
    .await
    .map(drop)
}

fn key_of(client: &Client<'_, '_>) -> Bytes {
    format!("{PREFIX}key-{}", client.index).into()
}

/// Logs in as the user `name`, whose password is its name, and returns the token.
pub(super) async fn log_in(client: &Client<'_, '_>, place: Place, name: String) -> Result<String, RunError> {
    let request = pb::AuthenticateRequest { password: name.clone(), name };
    let response = client.call(place, "/etcdserverpb.Auth/Authenticate", &request, Bound::Password).await;
    response.map(|response: pb::AuthenticateResponse| response.token)
}

async fn put(client: &Client<'_, '_>, place: Place, value: &str, bound: Bound) -> Outcome {
    let request =
        pb::PutRequest { key: key_of(client), value: value.to_owned().into(), ..Default::default() };
    client.call(place, PUT, &request, bound).await
}

/// Reads the client's key, and checks that it has `value`.
async fn get(
    client: &Client<'_, '_>,
    place: Place,
    value: &str,
    serializable: bool,
    bound: Bound,
) -> Outcome {
    let request = pb::RangeRequest { key: key_of(client), serializable, ..Default::default() };
    let response: pb::RangeResponse = client.call(place, RANGE, &request, bound).await?;
    let has_value = response.kvs.first().is_some_and(|kv| kv.value == value);
    ensure(has_value, || format!("an acknowledged write was lost: {request:?} returned {response:?}"))
}

async fn put_and_get(client: &Client<'_, '_>, place: Place, value: String) -> Outcome {
    let request =
        pb::RangeRequest { key: format!("{PREFIX}absent").into(), serializable: true, ..Default::default() };
    client.call::<()>(place, RANGE, &request, Bound::Turn).await?;
    put(client, place, &value, Bound::Steps(1)).await?;
    get(client, place, &value, true, Bound::Steps(1)).await?;
    get(client, client.run.random_place(), &value, false, Bound::Steps(1)).await
}

/// Deletes an empty range in a transaction. The server cannot know beforehand that this write is cheap.
async fn delete_range(client: &Client<'_, '_>, place: Place) -> Outcome {
    let prefix = format!("{PREFIX}empty/");
    let delete = pb::DeleteRangeRequest { range_end: prefix_end(&prefix), key: prefix.into(), prev_kv: true };
    let op = pb::RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) };
    let request = pb::TxnRequest { success: vec![op], ..Default::default() };
    client.call(place, "/etcdserverpb.KV/Txn", &request, Bound::Steps(1)).await
}

async fn put_large_value(client: &Client<'_, '_>, place: Place, value: String) -> Outcome {
    let value = value.repeat(LARGE_VALUE_BYTES / value.len());
    put(client, place, &value, Bound::Time).await?;
    get(client, place, &value, false, Bound::Steps(2)).await
}

async fn watch(client: &Client<'_, '_>, place: Place, value: String) -> Outcome {
    let create = pb::WatchCreateRequest { key: key_of(client), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let call = client.open(place, wire::WATCH, &request);
    let created: Vec<pb::WatchResponse> = client.messages(call, Bound::Steps(1)).await?;
    ensure(created[0].created && !created[0].canceled, || format!("a watcher was rejected: {created:?}"))?;
    put(client, client.run.place_near(place), &value, Bound::Steps(1)).await?;
    let mut events = Vec::new();
    while events.is_empty() {
        let responses: Vec<pb::WatchResponse> = client.messages(call, Bound::Steps(3)).await?;
        events.extend(responses.into_iter().flat_map(|response| response.events));
    }
    client.cancel(call);
    let is_expected = matches!(&events[..], [event] if event.kv.as_ref().is_some_and(|kv| kv.value == value));
    ensure(is_expected, || format!("a watcher expected {value:?}, and received {events:?}"))
}

async fn renew(client: &Client<'_, '_>, place: Place) -> Outcome {
    let request = pb::LeaseKeepAliveRequest { id: lease_of(client) };
    let response: pb::LeaseKeepAliveResponse =
        client.call(place, wire::KEEP_ALIVE, &request, Bound::Steps(1)).await?;
    ensure(response.ttl == TTL_SECONDS, || format!("a renewal response has the wrong TTL: {response:?}"))
}

/// Writes through the gateway, and reads the value over gRPC and through the gateway.
async fn use_gateway(client: &Client<'_, '_>, place: Place, value: String) -> Outcome {
    let (key, encoded) = (BASE64_STANDARD.encode(key_of(client)), BASE64_STANDARD.encode(&value));
    client.post(place, "/v3/kv/put", &format!(r#"{{"key":"{key}","value":"{encoded}"}}"#)).await?;
    get(client, client.run.random_place(), &value, false, Bound::Steps(1)).await?;
    let body = client.post(place, "/v3/kv/range", &format!(r#"{{"key":"{key}"}}"#)).await?;
    let has_value = body.contains(&format!(r#""value":"{encoded}""#));
    ensure(has_value, || format!("an acknowledged write was lost: the gateway returned {body}"))
}

/// Something that only one client at a time may hold.
#[derive(Clone, Copy, Debug)]
enum Contest {
    Lock,
    Election,
}

/// The name of the lock and of the election.
const NAME: &str = "w/contest";

impl Contest {
    fn enter(self, client: &Client<'_, '_>, place: Place) -> Pending {
        let (name, lease) = (NAME.into(), lease_of(client));
        match self {
            Contest::Lock => client.start(place, "/v3lockpb.Lock/Lock", &lock::LockRequest { name, lease }),
            Contest::Election => {
                let request = election::CampaignRequest { name, lease, value: key_of(client) };
                client.start(place, "/v3electionpb.Election/Campaign", &request)
            }
        }
    }

    /// Waits until `call` has won, and returns its key.
    async fn win(self, client: &Client<'_, '_>, call: Pending, bound: Bound) -> Result<LeaderKey, RunError> {
        if let Contest::Lock = self {
            let response: lock::LockResponse = client.response(call, bound).await?;
            return Ok(LeaderKey { key: response.key, ..Default::default() });
        }
        let won =
            client.response::<election::CampaignResponse>(call, bound).await?.leader.unwrap_or_default();
        let (place, request) = (client.run.random_place(), election::LeaderRequest { name: NAME.into() });
        let leader: election::LeaderResponse =
            client.call(place, "/v3electionpb.Election/Leader", &request, Bound::Steps(2)).await?;
        let is_leader = leader.kv.as_ref().is_some_and(|kv| kv.key == won.key && kv.value == key_of(client));
        ensure(is_leader, || format!("{won:?} has won the election, but the leader is {leader:?}"))?;
        Ok(won)
    }

    async fn leave(self, client: &Client<'_, '_>, place: Place, won: LeaderKey) -> Outcome {
        match self {
            Contest::Lock => {
                let request = lock::UnlockRequest { key: won.key };
                client.call(place, "/v3lockpb.Lock/Unlock", &request, Bound::Steps(2)).await
            }
            Contest::Election => {
                let request = election::ResignRequest { leader: Some(won) };
                client.call(place, "/v3electionpb.Election/Resign", &request, Bound::Steps(2)).await
            }
        }
    }
}

/// Lets one client win, while a second one waits and a third one gives up. The second one must win after the
/// first has left and not before, and no key may remain.
async fn contend(contest: Contest, clients: [(&Client<'_, '_>, Place); 3]) -> Outcome {
    let [(holder, holder_place), (waiter, waiter_place), (quitter, quitter_place)] = clients;
    let run = holder.run;
    let pause = || run.sleep(Duration::from_micros(run.below(200)));
    let won = contest.win(holder, contest.enter(holder, holder_place), Bound::Steps(3)).await?;
    let abandoned = contest.enter(quitter, quitter_place);
    pause().await;
    let waiting = contest.enter(waiter, waiter_place);
    pause().await;
    quitter.ensure_waiting(abandoned, "another contender has won")?;
    quitter.cancel(abandoned);
    // A contender that wins before the server has seen the cancellation rightly keeps its key.
    run.sleep(CANCEL_TIME).await;
    waiter.ensure_waiting(waiting, "another contender has won")?;
    contest.leave(holder, holder_place, won).await?;
    let won = contest.win(waiter, waiting, Bound::Time).await?;
    contest.leave(waiter, waiter_place, won).await?;

    let prefix = format!("{NAME}/");
    let request =
        pb::RangeRequest { range_end: prefix_end(&prefix), key: prefix.into(), ..Default::default() };
    let mut left = pb::RangeResponse::default();
    for _ in 0..KEY_CHECKS_MAX {
        left = holder.call(holder_place, RANGE, &request, Bound::Steps(2)).await?;
        if left.kvs.is_empty() {
            return Ok(());
        }
        run.sleep(CANCEL_TIME).await;
    }
    Err(RunError::Violation(format!("all contenders have left, but their keys remain: {:?}", left.kvs)))
}
