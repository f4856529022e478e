//! Sends a seeded sequence of requests of every type that changes the state, as several users.
//!
//! The key operations come from the generator of the differential tests. The users' roles and permissions change
//! all the time, so many requests are denied, and many are close to the edge of a permission. No response is
//! checked. Each call and its outcome are printed, so that a failed test shows them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use kontiki_tests::differential::Generator;
use kontiki_tests::differential::call::{ADDED_ID, Call, Normalizer, OWN_ID, Outcome, Reply};
use kontiki_tests::harness::proto::authpb::{Permission, UserAddOptions};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{compare, del_range, op, put, range, txn};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::wire::Conn;
use pb::alarm_request::AlarmAction;
use pb::compare::{CompareResult, CompareTarget};
use pb::request_op::Request as Op;

const ROOT: &str = "root";
/// The users besides `root`.
pub(super) const USERS: [&str; 3] = ["ann", "bob", "eve"];
/// The password that a user may have instead of its name.
pub(super) const OTHER_PASSWORD: &str = "other";
const ROLES: [&str; 4] = ["r1", "r2", "r3", "r4"];
/// A key that every user may write, and the role that allows it.
const SHARED: &str = "shared";
/// In a larger role, etcd leaves the order of permissions with the same first key to Go's unstable sort.
const ROLE_PERMISSIONS_MAX: usize = 12;
const LEASE_IDS: [i64; 5] = [1, 2, 3, -4, i64::MAX];

/// A client that knows enough about the server's state to keep most requests meaningful.
pub(super) struct Requests {
    address: SocketAddr,
    conn: Option<Conn>,
    normalizer: Normalizer,
    random: Random,
    keys: Generator,
    /// Whether to leave out the requests because of which an import from a release before etcd 3.7 would ask for
    /// a clean stop of etcd.
    avoids_ambiguity: bool,
    has_jwts: bool,
    is_auth_enabled: bool,
    /// The password of each user that exists.
    passwords: BTreeMap<String, String>,
    /// The users whose token is not known to be invalid.
    logged_in: Vec<&'static str>,
    /// The role and the range of each permission that may exist.
    permissions: Vec<(String, Permission)>,
    alarms: Vec<pb::AlarmRequest>,
    /// The revisions in which a transaction may have deleted a key and put it again. If etcd is compacted at exactly
    /// such a revision, it drops that put from its database.
    rewriting_revisions: Vec<i64>,
}

impl Requests {
    /// Connects to an empty server, creates the users and roles, and enables authentication.
    pub(super) fn start(address: SocketAddr, seed: u64, avoids_ambiguity: bool) -> Result<Requests> {
        let mut random = Random::new(seed);
        let mut requests = Requests {
            address,
            conn: None,
            normalizer: Normalizer::default(),
            keys: Generator::new(random.bits()),
            random,
            avoids_ambiguity,
            has_jwts: has_jwts(seed),
            is_auth_enabled: false,
            passwords: BTreeMap::new(),
            logged_in: Vec::new(),
            permissions: Vec::new(),
            alarms: Vec::new(),
            rewriting_revisions: Vec::new(),
        };
        for name in ROLES.into_iter().chain([SHARED]) {
            requests.require(pb::AuthRoleAddRequest { name: name.into() })?;
        }
        let perm = Some(Permission { perm_type: 2, key: SHARED.into(), ..Default::default() });
        requests.require(pb::AuthRoleGrantPermissionRequest { name: SHARED.into(), perm })?;
        requests.require(add_user(ROOT, false))?;
        requests.require(grant_role(ROOT, ROOT))?;
        for (user, role) in USERS.into_iter().zip(ROLES) {
            requests.require(add_user(user, false))?;
            requests.require(grant_role(user, SHARED))?;
            requests.require(grant_role(user, role))?;
        }
        for _ in 0..12 {
            let grant = requests.change_permission();
            requests.send(Some(ROOT), &grant)?;
        }
        requests.require(pb::AuthEnableRequest {})?;
        Ok(requests)
    }

    /// Sends `count` random requests.
    pub(super) fn run(&mut self, count: u64) -> Result<()> {
        for _ in 0..count {
            let (root_percent, call) = match self.random.weighted([38, 30, 9, 12, 7, 2, 2]) {
                0 => (35, self.key_operation()),
                1 => (0, self.edge_txn().into()),
                2 => (25, self.lease_operation()),
                3 => (90, self.change_permission()),
                4 => (90, self.change_user_or_role()),
                5 => (60, self.alarm().into()),
                _ => (90, self.change_member()),
            };
            let needs_root =
                self.avoids_ambiguity && (matches!(call, Call::Txn(_)) || !self.alarms.is_empty());
            let user = if self.random.percent(root_percent) || needs_root {
                Some(ROOT)
            } else {
                Some(*self.random.pick(&USERS)).filter(|_| self.random.percent(97))
            };
            if needs_root && self.has_jwts {
                // An old token would lead to a denial.
                self.logged_in.retain(|name| *name != ROOT);
            }
            if self.avoids_ambiguity && matches!(call, Call::Alarm(_)) {
                self.clear_alarms()?;
            }
            self.send(user, &call)?;
            // An alarm or disabled authentication would otherwise decide most outcomes.
            if self.random.percent(12) {
                self.clear_alarms()?;
            }
            if !self.is_auth_enabled && self.random.percent(10) {
                self.require(pb::AuthEnableRequest {})?;
            }
        }
        if self.avoids_ambiguity { self.clear_alarms() } else { Ok(()) }
    }

    /// Drops the connection and the tokens, so that the server can be restarted before the next request.
    pub(super) fn disconnect(&mut self) {
        self.conn = None;
        self.logged_in = Vec::new();
    }

    /// Attaches a key to a new lease, and waits until the server has revoked that.
    pub(super) fn let_lease_expire(&mut self) -> Result<()> {
        self.clear_alarms()?;
        self.require(pb::LeaseGrantRequest { id: 99, ttl: 1 })?;
        self.send(Some(ROOT), &pb::PutRequest { lease: 99, ..put("expiring", "") }.into())?;
        let list = pb::LeaseLeasesRequest {}.into();
        let waited = wait_until(HANG_TIMEOUT, || {
            let outcome = self.send(Some(ROOT), &list).ok();
            matches!(outcome.as_ref().and_then(Outcome::reply), Some(Reply::LeaseLeases(list))
                if list.leases.iter().all(|lease| lease.id != 99))
        });
        ensure!(waited.is_some(), "the lease did not expire");
        Ok(())
    }

    /// Writes a key, so that the last revision is not compacted, and may then raise an alarm.
    pub(super) fn finish(mut self) -> Result<()> {
        self.clear_alarms()?;
        self.require(put("last", ""))?;
        let alarm = self.alarm();
        self.require(alarm)
    }

    fn clear_alarms(&mut self) -> Result<()> {
        let action = AlarmAction::Deactivate as i32;
        std::mem::take(&mut self.alarms)
            .into_iter()
            .try_for_each(|alarm| self.require(pb::AlarmRequest { action, ..alarm }))
    }

    /// Sends a request as `root`, with a new token. It must succeed.
    fn require(&mut self, call: impl Into<Call>) -> Result<()> {
        let call = call.into();
        self.logged_in.retain(|user| *user != ROOT);
        let outcome = self.send(Some(ROOT), &call)?;
        ensure!(outcome.reply().is_some(), "{call:?} failed: {outcome:?}");
        Ok(())
    }

    fn send(&mut self, user: Option<&'static str>, call: &Call) -> Result<Outcome> {
        let user = user.filter(|_| self.is_auth_enabled);
        if let Some(name) = user.filter(|name| !self.logged_in.contains(name))
            && let Some(password) = self.passwords.get(name).cloned()
        {
            self.send(None, &pb::AuthenticateRequest { name: name.into(), password }.into())?;
            self.logged_in.push(name);
        }
        self.normalizer.current_user = user.map(String::from);
        let mut conn = self.conn.take().map_or_else(|| Conn::open(self.address), Ok)?;
        let response = conn.exchange(&call.request(&self.normalizer))?;
        self.conn = Some(conn);
        let outcome = Outcome::read(call, &response, &mut self.normalizer);
        match &outcome {
            Outcome::Reply { .. } => {
                println!("{user:?}: {call:?}: revision {:?}", outcome.revision());
                self.on_success(call);
                if matches!(call, Call::Txn(txn) if has_open_ended_delete(txn)) {
                    self.rewriting_revisions.extend(outcome.revision());
                }
            }
            Outcome::Error(status) => {
                println!("{user:?}: {call:?}: {}", status.message);
                if status.message.contains("auth token") || status.message.contains("auth store is old") {
                    self.logged_in.retain(|name| Some(*name) != user);
                }
            }
            Outcome::Broken(problem) => bail!("{call:?} failed: {problem}"),
        }
        self.keys.observe(call, &outcome);
        Ok(outcome)
    }

    fn on_success(&mut self, call: &Call) {
        match call {
            Call::AuthEnable(_) => self.is_auth_enabled = true,
            Call::AuthDisable(_) => {
                self.is_auth_enabled = false;
                self.logged_in = Vec::new();
            }
            Call::Alarm(alarm) if alarm.action == AlarmAction::Activate as i32 => self.alarms.push(*alarm),
            Call::RoleGrantPermission(grant) => {
                self.permissions.extend(grant.perm.clone().map(|perm| (grant.name.clone(), perm)));
            }
            Call::RoleRevokePermission(revoke) => self.permissions.retain(|(role, held)| {
                (role, &held.key, &held.range_end) != (&revoke.role, &revoke.key, &revoke.range_end)
            }),
            Call::UserAdd(pb::AuthUserAddRequest { name, password, .. })
            | Call::UserChangePassword(pb::AuthUserChangePasswordRequest { name, password, .. }) => {
                self.passwords.insert(name.clone(), password.clone());
            }
            Call::UserDelete(delete) => self.passwords.retain(|name, _| *name != delete.name),
            Call::RoleDelete(delete) => self.permissions.retain(|(role, _)| *role != delete.role),
            _ => {}
        }
        // A JWT becomes outdated by any change of users or roles. Most of them are then replaced.
        if call.path().contains("Auth/") && !matches!(call, Call::Authenticate(_)) {
            self.logged_in.retain(|_| !self.has_jwts || self.random.percent(30));
        }
    }

    /// Returns a put, a delete, a transaction or a compaction.
    fn key_operation(&mut self) -> Call {
        let mut call = self.keys.call().1;
        match &mut call {
            Call::Put(request) => self.add_lease(request),
            Call::Txn(request) => self.add_leases(request),
            Call::Compact(request) if self.rewriting_revisions.contains(&request.revision) => {
                return self.key_operation();
            }
            // After a compaction at revision 0, etcd answers `HashKV` for the current revision from its cache.
            Call::Compact(request) if request.revision != 0 => {}
            Call::Delete(_) => {}
            _ => return self.key_operation(),
        }
        call
    }

    fn add_lease(&mut self, request: &mut pb::PutRequest) {
        if !request.ignore_lease && self.random.percent(25) {
            request.lease = *self.random.pick(&LEASE_IDS);
        }
    }

    fn add_leases(&mut self, request: &mut pb::TxnRequest) {
        for op in request.success.iter_mut().chain(&mut request.failure) {
            match &mut op.request {
                Some(Op::RequestPut(request)) => self.add_lease(request),
                Some(Op::RequestTxn(nested)) => self.add_leases(nested),
                _ => {}
            }
        }
    }

    /// Returns a transaction that writes the shared key if one further access is permitted.
    fn edge_txn(&mut self) -> pb::TxnRequest {
        let key = self.edge_key();
        let end = match self.random.below(4) {
            0 => key.clone(),
            1 => self.keys.end(&key),
            _ => self.edge_key(),
        };
        let mut request = txn([], [], []);
        match self.random.below(5) {
            0 => {
                let any = compare(key, CompareTarget::Version, CompareResult::NotEqual, None);
                request.compare.push(pb::Compare { range_end: end.into(), ..any });
                request.failure.push(op(put(SHARED, "failure")));
            }
            1 => request.success.push(op(range(key, end))),
            2 => {
                let prev_kv = self.random.percent(50);
                request.failure.push(op(pb::DeleteRangeRequest { prev_kv, ..del_range(key, end) }));
            }
            3 => request.success.push(op(del_range(key, end))),
            _ => {
                request.success.push(op(pb::PutRequest { prev_kv: self.random.percent(50), ..put(key, "") }))
            }
        }
        request.success.push(op(put(SHARED, "success")));
        self.add_leases(&mut request);
        if self.random.percent(20) { txn([], [op(request)], []) } else { request }
    }

    /// Returns a key, which is often one at which a permission starts or ends.
    fn edge_key(&mut self) -> Vec<u8> {
        if self.permissions.is_empty() || self.random.percent(40) {
            return self.keys.key();
        }
        let (_, held) = self.random.pick(&self.permissions);
        if held.range_end.is_empty() || self.random.percent(60) { &held.key } else { &held.range_end }
            .to_vec()
    }

    fn lease_operation(&mut self) -> Call {
        let id = *self.random.pick(&LEASE_IDS);
        match self.random.below(20) {
            0..6 => pb::LeaseRevokeRequest { id }.into(),
            6 => pb::LeaseGrantRequest { id, ttl: i64::MAX }.into(),
            _ => pb::LeaseGrantRequest { id, ttl: self.random.between(3600, 9000) }.into(),
        }
    }

    fn change_permission(&mut self) -> Call {
        let role = self.random.pick(&ROLES).to_string();
        let held: Vec<_> = self.permissions.iter().filter(|(name, _)| *name == role).collect();
        if self.random.below(ROLE_PERMISSIONS_MAX as u64) < held.len() as u64 {
            let Permission { key, range_end, .. } = self.random.pick(&held).1.clone();
            return pb::AuthRoleRevokePermissionRequest { role, key, range_end }.into();
        }
        let key = self.edge_key();
        let end = self.keys.end(&key);
        let is_valid = !key.is_empty() && (matches!(end[..], [] | [0]) || end > key);
        if self.avoids_ambiguity && !is_valid {
            return self.change_permission();
        }
        let perm_type = *self.random.pick(&[0, 1, 2, 2]);
        let perm = Some(Permission { perm_type, key: key.into(), range_end: end.into() });
        pb::AuthRoleGrantPermissionRequest { name: role, perm }.into()
    }

    fn change_user_or_role(&mut self) -> Call {
        let name = *self.random.pick(&USERS);
        let role = if self.random.percent(4) { ROOT } else { *self.random.pick(&ROLES) };
        match self.random.below(40) {
            0 => pb::AuthUserDeleteRequest { name: name.into() }.into(),
            1..9 => add_user(name, self.random.percent(5)).into(),
            9..11 => {
                let password = self.random.pick(&[name, OTHER_PASSWORD]).to_string();
                pb::AuthUserChangePasswordRequest { name: name.into(), password, ..Default::default() }.into()
            }
            11..21 => grant_role(name, role).into(),
            21..26 => grant_role(name, SHARED).into(),
            26..31 => pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() }.into(),
            31 if role != ROOT => pb::AuthRoleDeleteRequest { role: role.into() }.into(),
            31..37 => pb::AuthRoleAddRequest { name: role.into() }.into(),
            37 => pb::AuthEnableRequest {}.into(),
            _ => pb::AuthDisableRequest {}.into(),
        }
    }

    fn alarm(&mut self) -> pb::AlarmRequest {
        let (action, alarm) = (*self.random.pick(&[0, 1, 1, 1, 2]), *self.random.pick(&[0, 1, 1, 2]));
        pb::AlarmRequest { action, member_id: *self.random.pick(&[OWN_ID, 7]), alarm }
    }

    /// Adds or removes a learner, which never starts.
    fn change_member(&mut self) -> Call {
        if self.random.percent(40) {
            return pb::MemberRemoveRequest { id: ADDED_ID }.into();
        }
        // etcd derives the ID from the URL and the current second, so a repeated URL could name a removed member.
        let peer_ur_ls =
            vec![format!("http://127.0.{}.{}:1", self.random.below(256), self.random.below(256))];
        pb::MemberAddRequest { peer_ur_ls, is_learner: true }.into()
    }
}

/// Returns whether the servers use JWTs for `seed`. Unlike a simple token, a JWT can have an outdated auth revision.
pub(super) fn has_jwts(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

fn add_user(name: &str, no_password: bool) -> pb::AuthUserAddRequest {
    let options = Some(UserAddOptions { no_password });
    pb::AuthUserAddRequest { name: name.into(), password: name.into(), options, ..Default::default() }
}

fn grant_role(user: &str, role: &str) -> pb::AuthUserGrantRoleRequest {
    pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

/// Returns whether `txn` deletes all keys from one on. Only such a range may contain a key that it also puts.
fn has_open_ended_delete(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestDeleteRange(delete)) => delete.range_end[..] == [0],
        Some(Op::RequestTxn(nested)) => has_open_ended_delete(nested),
        _ => false,
    })
}
