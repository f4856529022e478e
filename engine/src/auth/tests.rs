//! Tests of users, roles, permissions and tokens. The expected errors are etcd's.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::permission::{Access, GrantedRanges, Permission};
use super::record::parse_row;
use super::tokens::Tokens;
use super::*;
use crate::steps;

fn permission(access: Access, key: &str, range_end: &str) -> Option<Permission> {
    Some(Permission { access, key: key.into(), range_end: range_end.into() })
}

/// Returns the state after the member itself has executed `requests`, all of which must succeed.
fn state_after(requests: &[AuthRequest<'_>]) -> Auth {
    requests.iter().fold(Auth::default(), |auth, request| {
        let (_, new_state, _) =
            auth.execute(Principal::Member, request).unwrap_or_else(|error| panic!("{request:?}: {error}"));
        new_state.unwrap_or(auth)
    })
}

/// Returns a state with authentication enabled and two users: `root` and `ann`. The user `ann` may read
/// `[a, c)`, write `b`, and read and write all keys from `x` on.
pub(crate) fn enabled() -> Auth {
    use AuthRequest::*;
    state_after(&[
        UserAdd(ROOT, b"hash", false),
        UserGrantRole(ROOT, ROOT),
        UserAdd(b"ann", b"", true),
        RoleAdd(b"some"),
        RoleAdd(b"rest"),
        RoleGrant(b"some", permission(Access::Read, "a", "b")),
        RoleGrant(b"some", permission(Access::ReadWrite, "b", "")),
        RoleGrant(b"some", permission(Access::Read, "b\0", "c")),
        RoleGrant(b"rest", permission(Access::ReadWrite, "x", "\0")),
        UserGrantRole(b"ann", b"some"),
        UserGrantRole(b"ann", b"rest"),
        Enable,
    ])
}

#[test]
fn permissions_of_all_roles_are_combined() {
    let auth = enabled();
    assert_eq!((auth.enabled, auth.revision), (true, 12));
    let check = |access, key: &str, end: &str, allowed: bool| {
        let keys = KeyRange::new(key.as_bytes(), end.as_bytes());
        let expected = if allowed { Ok(()) } else { Err(ApiError::PermissionDenied) };
        assert_eq!(
            auth.check(Principal::User("ann", 12), access, keys),
            expected,
            "{access:?} {key:?} {end:?}"
        );
        assert_eq!(auth.check(Principal::User("root", 12), access, keys), Ok(()));
    };
    check(Access::Read, "a", "c", true);
    check(Access::Read, "a", "c\0", false);
    check(Access::Write, "b", "", true);
    check(Access::Write, "b", "b\0", true);
    check(Access::Write, "b", "c", false);
    check(Access::Write, "z", "\0", true);
    check(Access::Read, "w", "\0", false);
    let keys = KeyRange::new(b"b", b"");
    assert_eq!(auth.check(Principal::Anonymous, Access::Read, keys), Err(ApiError::UserEmpty));
    assert_eq!(auth.check(Principal::User("ann", 11), Access::Read, keys), Err(ApiError::AuthOldRevision));
    assert_eq!(auth.check(Principal::User("eve", 12), Access::Read, keys), Err(ApiError::PermissionDenied));
    assert_eq!(auth.check_admin(Principal::User("eve", 12)), Err(ApiError::UserNotFound));
    assert_eq!(auth.check_admin(Principal::User("", 12)), Err(ApiError::UserEmpty));
    assert_eq!(Auth::default().check(Principal::Anonymous, Access::Write, keys), Ok(()));
}

#[test]
fn granted_ranges_cover_a_request_only_without_gaps() {
    let covers = |granted: &[(&'static str, &'static str)], key: &str, end: &str| {
        let granted = granted.iter().map(|(key, end)| KeyRange::new(key.as_bytes(), end.as_bytes()));
        GrantedRanges::new(granted).covers(KeyRange::new(key.as_bytes(), end.as_bytes()))
    };
    assert!(covers(&[("c", "f"), ("a", "d")], "b", "f"));
    assert!(!covers(&[("c", "f"), ("a", "b")], "a", "f"));
    assert!(!covers(&[("a", "z")], "a", "\0"));
    assert!(covers(&[("m", "\0"), ("a", "n")], "a", "\0"));
    assert!(!covers(&[], "a", ""));
    assert!(covers(&[("c", "d"), ("a", "b")], "a", "") && !covers(&[("a", "c")], "c", ""));
    assert!(covers(&[("m", "p")], "m", "m") && covers(&[("m", "")], "m", "m"));
    assert!(!covers(&[("m", "p")], "p", "p") && !covers(&[("m", "p")], "l", "l"));
    assert!(covers(&[("0", "z")], "b", "a") && covers(&[("b", "z")], "b", "a") && !covers(&[], "b", "a"));
    // etcd stops its search at a range between the two keys of an inverted request.
    assert!(covers(&[("m", "p"), ("c", "d")], "n", "a") && !covers(&[("c", "d"), ("m", "p")], "n", "a"));
}

#[test]
fn stored_permission_with_an_empty_key_allows_nothing() {
    let mut auth = enabled();
    let permissions = Vec::from_iter(permission(Access::ReadWrite, "", "\0"));
    auth.roles.insert_mut(b"rest".to_vec(), Role { permissions });
    let outcome = auth.check(Principal::User("ann", 12), Access::Write, KeyRange::new(b"k", b""));
    assert_eq!(outcome, Err(ApiError::PermissionDenied));
}

#[test]
fn user_without_a_password_does_not_get_one() {
    let change = AuthRequest::UserChangePassword(b"ann", b"hash");
    let after = enabled().execute(Principal::Member, &change).unwrap().1.unwrap();
    assert_eq!((after.revision, after.users[&b"ann"[..]].password.len()), (13, 0));
}

#[test]
fn invalid_requests_get_etcds_errors() {
    use AuthRequest::*;
    let check = |auth: &Auth, principal, request: AuthRequest<'_>, expected: ApiError| {
        assert_eq!(auth.execute(principal, &request).unwrap_err(), expected, "{request:?}");
    };
    let (off, on) = (state_after(&[UserAdd(ROOT, b"", false), RoleAdd(b"r")]), enabled());
    check(&Auth::default(), Principal::Anonymous, Enable, ApiError::RootUserNotExist);
    check(&off, Principal::Anonymous, Enable, ApiError::RootRoleNotExist);
    check(&off, Principal::Anonymous, UserAdd(ROOT, b"", false), ApiError::UserExists);
    check(&off, Principal::Anonymous, UserAdd(b"", b"", false), ApiError::UserEmpty);
    check(&off, Principal::Anonymous, UserGrantRole(b"x", b"r"), ApiError::UserNotFound);
    check(&off, Principal::Anonymous, UserGrantRole(ROOT, b"x"), ApiError::RoleNotFound);
    check(&off, Principal::Anonymous, UserRevokeRole(ROOT, b"r"), ApiError::RoleNotGranted);
    check(&off, Principal::Anonymous, RoleGrant(b"r", None), ApiError::PermissionNotGiven);
    check(
        &off,
        Principal::Anonymous,
        RoleGrant(b"r", permission(Access::Read, "b", "a")),
        ApiError::InvalidAuthManagement,
    );
    check(
        &off,
        Principal::Anonymous,
        RoleGrant(b"r", permission(Access::Read, "", "")),
        ApiError::InvalidAuthManagement,
    );
    check(&off, Principal::Anonymous, RoleRevoke(b"r", b"a", b""), ApiError::PermissionNotGranted);
    check(&off, Principal::Anonymous, RoleGet(ROOT), ApiError::RoleNotFound);
    check(&off, Principal::Anonymous, Authenticate("root", "", b""), ApiError::AuthNotEnabled);
    check(&on, Principal::Anonymous, Status, ApiError::UserEmpty);
    check(&on, Principal::User("ann", 12), UserList, ApiError::PermissionDenied);
    check(&on, Principal::User("ann", 12), UserGet(ROOT), ApiError::PermissionDenied);
    check(&on, Principal::User("ann", 12), RoleGet(b"other"), ApiError::PermissionDenied);
    check(&on, Principal::Member, UserDelete(ROOT), ApiError::InvalidAuthManagement);
    check(&on, Principal::Member, RoleDelete(ROOT), ApiError::InvalidAuthManagement);
    check(&on, Principal::Member, UserRevokeRole(ROOT, ROOT), ApiError::InvalidAuthManagement);
    check(&on, Principal::Anonymous, Authenticate("ann", "", b""), ApiError::NoPasswordUser);
    check(&on, Principal::Anonymous, Authenticate("eve", "", b""), ApiError::AuthFailed);
    check(&on, Principal::Anonymous, Authenticate("root", "", b"an older hash"), ApiError::AuthFailed);
    assert!(on.execute(Principal::Anonymous, &Authenticate("root", "letters", b"hash")).is_ok());
    let with_another_salt = || Authenticate("root", "letters", b"the hash of another member");
    assert!(on.execute(Principal::User("root", on.revision), &with_another_salt()).is_ok());
    check(&on, Principal::User("root", on.revision - 1), with_another_salt(), ApiError::AuthFailed);
    assert!(on.execute(Principal::User("ann", 12), &UserGet(b"ann")).is_ok());
    assert!(on.execute(Principal::User("ann", 12), &RoleGet(b"some")).is_ok());
}

#[test]
fn only_changes_increment_the_auth_revision() {
    use AuthRequest::*;
    let auth = enabled();
    let same = [Enable, Status, UserList, UserGrantRole(b"ann", b"some"), RoleGet(b"some")];
    assert!(same.iter().all(|request| auth.execute(Principal::Member, request).unwrap().1.is_none()));
    let (_, new_state, invalidated) = auth.execute(Principal::Member, &Disable).unwrap();
    assert_eq!((new_state.unwrap().revision, invalidated), (13, InvalidatedTokens::All));
    let (_, new_state, invalidated) = auth.execute(Principal::Member, &RoleDelete(b"some")).unwrap();
    assert_eq!(
        (new_state.unwrap().users[&b"ann"[..]].roles.len(), invalidated),
        (1, InvalidatedTokens::None)
    );
}

#[test]
fn rows_and_requests_round_trip() {
    let auth = enabled();
    let rows = auth.rows().into_iter().map(|(key, value)| parse_row(&key, &value).unwrap());
    assert_eq!(Auth::from_rows(rows.collect()), auth);
    assert_eq!(Auth::default().rows(), []);
    for request in [
        AuthRequest::UserAdd(b"ann", b"hash", true),
        AuthRequest::RoleGrant(b"some", permission(Access::Write, "a", "b")),
        AuthRequest::RoleGrant(b"some", None),
        AuthRequest::Enable,
    ] {
        assert_eq!(AuthRequest::from_parts(request.to_parts()), Some(request.clone()));
    }
    assert_eq!(AuthRequest::from_parts((0, [b"more", b"", b""], 0)), None);
    assert_eq!(AuthRequest::from_parts((17, [b"", b"", b""], 0)), None);
}

#[test]
fn token_expires_unless_it_is_used() {
    #[allow(clippy::disallowed_methods, reason = "arbitrary start time; only offsets matter")]
    let (start, ttl) = (Instant::now(), Duration::from_secs(300));
    let tokens = Tokens::new(ttl, 6);
    let (ann, invalid) = (Ok(TokenLookup::User("ann".into())), Err(ApiError::InvalidAuthToken));
    tokens.add(start, "old.6".into(), "ann".into(), 3);
    assert_eq!(tokens.lookup(start, "old.6", 3), invalid);
    tokens.add(start, "abc.7".into(), "ann".into(), 3);
    tokens.add(start, "def.8".into(), "bob".into(), 3);
    let reopened = Tokens::new(ttl, 20);
    reopened.inherit(&tokens);
    assert_eq!(
        [start + ttl, start].map(|now| reopened.lookup(now, "abc.7", 3)),
        [invalid.clone(), ann.clone()]
    );
    let other_thread = tokens.clone();
    assert_eq!(other_thread.lookup(start + ttl / 2, "abc.7", 3), ann);
    // A thread whose clock reading is older must not shorten the lifetime.
    assert_eq!(tokens.lookup(start, "abc.7", 3), ann);
    assert_eq!(tokens.lookup(start + ttl, "abc.7", 3), ann);
    assert_eq!(tokens.lookup(start + ttl, "def.8", 3), invalid);
    for (text, auth_revision) in [("abc.7", 2), ("ghi.9", 3)] {
        assert_eq!(tokens.lookup(start + ttl, text, auth_revision), Ok(TokenLookup::NotYetApplied));
    }
    tokens.invalidate(&InvalidatedTokens::User("ann".into()));
    assert_eq!(other_thread.lookup(start + ttl, "abc.7", 3), invalid);
    assert_eq!(
        (tokens::log_index_of("abc.7"), tokens::log_index_of("abc"), tokens::log_index_of("a.x")),
        (Some(7), None, None)
    );
}

#[test]
fn role_cannot_exceed_the_row_size_limit() {
    let long = "k".repeat(1 << 20);
    let mut auth = state_after(&[AuthRequest::RoleAdd(b"all")]);
    let rejected = (0..20).find_map(|number| {
        let grant = AuthRequest::RoleGrant(b"all", permission(Access::Read, &format!("{number}{long}"), ""));
        match auth.execute(Principal::Member, &grant) {
            Ok((_, changed, _)) => auth = changed.expect("a new permission changes the state"),
            Err(error) => return Some((number, error)),
        }
        None
    });
    assert_eq!(rejected, Some((15, ApiError::RequestTooLarge)));
    let first = format!("0{long}");
    let revoke = AuthRequest::RoleRevoke(b"all", first.as_bytes(), b"");
    assert!(auth.execute(Principal::Member, &revoke).is_ok(), "a full role must still allow revocation");
}

proptest::proptest! {
    /// Keys are single bytes, so the possible bounds are a byte, and a byte followed by zero.
    #[test]
    fn merged_ranges_agree_with_checking_every_key(
        granted in proptest::collection::vec((0..12usize, 0..14usize), 0..6),
    ) {
        let keys: Vec<Vec<u8>> = (1..=6).flat_map(|byte| [vec![byte], vec![byte, 0]]).collect();
        let ends: Vec<Vec<u8>> = keys.iter().cloned().chain([vec![], vec![0]]).collect();
        let granted = granted.iter().map(|&(key, end)| KeyRange::new(&keys[key], &ends[end]));
        let granted: Vec<_> = granted.filter(|keys| keys.contains(keys.key)).collect();
        let merged = GrantedRanges::new(granted.iter().copied());
        let probes: Vec<Vec<u8>> = (1..=6).flat_map(|byte| [vec![byte], vec![byte, 0], vec![byte, 1]]).collect();
        for requested in keys.iter().flat_map(|key| ends.iter().map(|end| KeyRange::new(key, end))) {
            let expected = match requested.end {
                RangeEnd::Before(bound) if bound <= requested.key => {
                    let is_granted = granted.iter().any(|keys| keys.contains(requested.key));
                    let is_between = |keys: &KeyRange<'_>| {
                        (bound..requested.key).contains(&keys.key) && !keys.contains(requested.key)
                    };
                    // The shape of etcd's tree then decides. `tests/process/import` compares that with etcd.
                    if is_granted && granted.iter().any(is_between) {
                        continue;
                    }
                    is_granted
                }
                _ => (probes.iter().filter(|key| requested.contains(key)))
                    .all(|key| granted.iter().any(|keys| keys.contains(key))),
            };
            proptest::prop_assert_eq!(merged.covers(requested), expected, "{:?}", requested);
        }
    }
}

#[test]
fn every_change_updates_the_stored_rows_and_the_cached_permissions() {
    use AuthRequest::*;
    let mut auth = enabled();
    let mut stored = BTreeMap::from_iter(auth.rows());
    let grant = || RoleGrant(b"new", permission(Access::Write, "m", ""));
    for (request, may_write) in [
        (RoleAdd(b"new"), false),
        (grant(), false),
        (UserGrantRole(b"ann", b"new"), true),
        (RoleRevoke(b"new", b"m", b""), false),
        (grant(), true),
        (UserChangePassword(b"ann", b"other"), true),
        (UserRevokeRole(b"ann", b"new"), false),
        (UserGrantRole(b"ann", b"new"), true),
        (RoleDelete(b"new"), false),
        (UserDelete(b"ann"), false),
        (UserAdd(b"ann", b"", true), false),
        (Disable, true),
        (Enable, false),
    ] {
        let after = auth.execute(Principal::Member, &request).unwrap().1.unwrap();
        for (key, value) in auth.changed_rows(&after, &request) {
            match value {
                Some(value) => stored.insert(key, value),
                None => stored.remove(&key),
            };
        }
        auth = after;
        assert_eq!(stored, BTreeMap::from_iter(auth.rows()), "{request:?}");
        let outcome =
            auth.check(Principal::User("ann", auth.revision), Access::Write, KeyRange::new(b"m", b""));
        assert_eq!(outcome.is_ok(), may_write, "{request:?}");
    }
}

#[test]
fn change_touches_only_its_own_rows_and_a_check_does_not_visit_every_permission() {
    use AuthRequest::*;
    let change = |auth: &Auth, request| auth.execute(Principal::Member, &request).unwrap().1.unwrap();
    let names: Vec<String> = (0..128).map(|n| format!("k{n:03}")).collect();
    let auth = names.iter().fold(enabled(), |auth, name| {
        let auth = change(&auth, UserAdd(name.as_bytes(), b"", true));
        change(&auth, RoleGrant(b"some", permission(Access::Read, name, "")))
    });
    let check = |auth: &Auth, end: &[u8]| {
        let ann = Principal::User("ann", auth.revision);
        steps::measure(|| auth.check(ann, Access::Read, KeyRange::new(b"k127", end)).unwrap())
    };
    assert!(check(&auth, b"") > 128);
    let mut after = Auth::default();
    assert_eq!(steps::measure(|| after = change(&auth, UserChangePassword(b"k000", b"hash"))), 1);
    assert!(std::ptr::eq(&auth.users[&b"k001"[..]], &after.users[&b"k001"[..]]));
    assert!(check(&after, b"") <= 10 && check(&after, b"k127\0") <= 10);
}
