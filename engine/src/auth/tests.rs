//! Tests of users, roles, permissions and tokens. The expected errors are etcd's.

use std::time::{Duration, Instant};

use super::permission::{Access, Permission, cover};
use super::record::parse_row;
use super::tokens::Tokens;
use super::*;

fn may(access: Access, key: &str, range_end: &str) -> Option<Permission> {
    Some(Permission { access, key: key.into(), range_end: range_end.into() })
}

/// Returns the state after the member itself has executed `requests`, all of which must succeed.
fn after(requests: &[AuthRequest<'_>]) -> Auth {
    requests.iter().fold(Auth::default(), |auth, request| {
        let (_, after, _) =
            auth.answer(By::Member, request).unwrap_or_else(|error| panic!("{request:?}: {error}"));
        after.unwrap_or(auth)
    })
}

/// Returns a state with authentication enabled and two users: `root` and `ann`. The user `ann` may read
/// `[a, c)`, write `b`, and read and write all keys from `x` on.
pub(crate) fn enabled() -> Auth {
    use AuthRequest::*;
    after(&[
        UserAdd(ROOT, b"hash", false),
        UserGrantRole(ROOT, ROOT),
        UserAdd("ann", b"", true),
        RoleAdd("some"),
        RoleAdd("rest"),
        RoleGrant("some", may(Access::Read, "a", "b")),
        RoleGrant("some", may(Access::ReadWrite, "b", "")),
        RoleGrant("some", may(Access::Read, "b\0", "c")),
        RoleGrant("rest", may(Access::ReadWrite, "x", "\0")),
        UserGrantRole("ann", "some"),
        UserGrantRole("ann", "rest"),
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
        assert_eq!(auth.check(By::User("ann", 12), access, keys), expected, "{access:?} {key:?} {end:?}");
        assert_eq!(auth.check(By::User(ROOT, 12), access, keys), Ok(()));
    };
    check(Access::Read, "a", "c", true);
    check(Access::Read, "a", "c\0", false);
    check(Access::Write, "b", "", true);
    check(Access::Write, "b", "b\0", true);
    check(Access::Write, "b", "c", false);
    check(Access::Write, "z", "\0", true);
    check(Access::Read, "w", "\0", false);
    let keys = KeyRange::new(b"b", b"");
    assert_eq!(auth.check(By::Nobody, Access::Read, keys), Err(ApiError::UserEmpty));
    assert_eq!(auth.check(By::User("ann", 11), Access::Read, keys), Err(ApiError::AuthOldRevision));
    assert_eq!(auth.check(By::User("eve", 12), Access::Read, keys), Err(ApiError::PermissionDenied));
    assert_eq!(auth.check_admin(By::User("eve", 12)), Err(ApiError::UserNotFound));
    assert_eq!(Auth::default().check(By::Nobody, Access::Write, keys), Ok(()));
}

#[test]
fn granted_ranges_cover_a_request_only_without_gaps() {
    let covers = |granted: &[(&'static str, &'static str)], key: &str, end: &str| {
        let granted = granted.iter().map(|(key, end)| KeyRange::new(key.as_bytes(), end.as_bytes()));
        cover(granted, KeyRange::new(key.as_bytes(), end.as_bytes()))
    };
    assert!(covers(&[("c", "f"), ("a", "d")], "b", "f"));
    assert!(!covers(&[("c", "f"), ("a", "b")], "a", "f"));
    assert!(!covers(&[("a", "z")], "a", "\0"));
    assert!(covers(&[("m", "\0"), ("a", "n")], "a", "\0"));
    assert!(!covers(&[], "a", ""));
    assert!(covers(&[("c", "d"), ("a", "b")], "a", "") && !covers(&[("a", "c")], "c", ""));
    assert!(covers(&[("0", "z")], "b", "a") && !covers(&[("b", "z")], "b", "a") && !covers(&[], "b", "a"));
}

#[test]
fn invalid_requests_get_etcds_errors() {
    use AuthRequest::*;
    let check = |auth: &Auth, by, request: AuthRequest<'_>, expected: ApiError| {
        assert_eq!(auth.answer(by, &request).unwrap_err(), expected, "{request:?}");
    };
    let (off, on) = (after(&[UserAdd(ROOT, b"", false), RoleAdd("r")]), enabled());
    check(&Auth::default(), By::Nobody, Enable, ApiError::RootUserNotExist);
    check(&off, By::Nobody, Enable, ApiError::RootRoleNotExist);
    check(&off, By::Nobody, UserAdd(ROOT, b"", false), ApiError::UserExists);
    check(&off, By::Nobody, UserAdd("", b"", false), ApiError::UserEmpty);
    check(&off, By::Nobody, UserGrantRole("x", "r"), ApiError::UserNotFound);
    check(&off, By::Nobody, UserGrantRole(ROOT, "x"), ApiError::RoleNotFound);
    check(&off, By::Nobody, UserRevokeRole(ROOT, "r"), ApiError::RoleNotGranted);
    check(&off, By::Nobody, RoleGrant("r", None), ApiError::PermissionNotGiven);
    check(&off, By::Nobody, RoleGrant("r", may(Access::Read, "b", "a")), ApiError::InvalidAuthManagement);
    check(&off, By::Nobody, RoleGrant("r", may(Access::Read, "", "")), ApiError::InvalidAuthManagement);
    check(&off, By::Nobody, RoleRevoke("r", b"a", b""), ApiError::PermissionNotGranted);
    check(&off, By::Nobody, RoleGet(ROOT), ApiError::RoleNotFound);
    check(&off, By::Nobody, Authenticate(ROOT, "", b""), ApiError::AuthNotEnabled);
    check(&on, By::Nobody, Status, ApiError::UserEmpty);
    check(&on, By::User("ann", 12), UserList, ApiError::PermissionDenied);
    check(&on, By::User("ann", 12), UserGet(ROOT), ApiError::PermissionDenied);
    check(&on, By::User("ann", 12), RoleGet("other"), ApiError::PermissionDenied);
    check(&on, By::Member, UserDelete(ROOT), ApiError::InvalidAuthManagement);
    check(&on, By::Member, RoleDelete(ROOT), ApiError::InvalidAuthManagement);
    check(&on, By::Member, UserRevokeRole(ROOT, ROOT), ApiError::InvalidAuthManagement);
    check(&on, By::Nobody, Authenticate("ann", "", b""), ApiError::NoPasswordUser);
    check(&on, By::Nobody, Authenticate("eve", "", b""), ApiError::AuthFailed);
    check(&on, By::Nobody, Authenticate(ROOT, "", b"an older hash"), ApiError::AuthFailed);
    assert!(on.answer(By::Nobody, &Authenticate(ROOT, "letters", b"hash")).is_ok());
    assert!(on.answer(By::User("ann", 12), &UserGet("ann")).is_ok());
    assert!(on.answer(By::User("ann", 12), &RoleGet("some")).is_ok());
}

#[test]
fn only_changes_increment_the_auth_revision() {
    use AuthRequest::*;
    let auth = enabled();
    let same = [Enable, Status, UserList, UserGrantRole("ann", "some"), RoleGet("some")];
    assert!(same.iter().all(|request| auth.answer(By::Member, request).unwrap().1.is_none()));
    let (_, after, forgotten) = auth.answer(By::Member, &Disable).unwrap();
    assert_eq!((after.unwrap().revision, forgotten), (13, Forgotten::All));
    let (_, after, forgotten) = auth.answer(By::Member, &RoleDelete("some")).unwrap();
    assert_eq!((after.unwrap().users["ann"].roles.len(), forgotten), (1, Forgotten::None));
}

#[test]
fn rows_and_requests_round_trip() {
    let auth = enabled();
    let rows = auth.rows().into_iter().map(|(key, value)| parse_row(&key, &value).unwrap());
    assert_eq!(Auth::of_rows(rows.collect()), auth);
    assert_eq!(Auth::default().rows(), []);
    for request in [
        AuthRequest::UserAdd("ann", b"hash", true),
        AuthRequest::RoleGrant("some", may(Access::Write, "a", "b")),
        AuthRequest::RoleGrant("some", None),
        AuthRequest::Enable,
    ] {
        assert_eq!(AuthRequest::of_parts(request.parts()), Some(request.clone()));
    }
    assert_eq!(AuthRequest::of_parts((0, [b"more", b"", b""], 0)), None);
    assert_eq!(AuthRequest::of_parts((17, [b"", b"", b""], 0)), None);
}

#[test]
fn token_expires_unless_it_is_used() {
    #[allow(clippy::disallowed_methods, reason = "arbitrary start time; only offsets matter")]
    let (start, life) = (Instant::now(), Duration::from_secs(300));
    let mut tokens = Tokens::new(life, 6);
    tokens.add(start, "old.6".into(), "ann".into());
    assert_eq!(tokens.show(start, "old.6"), None);
    tokens.add(start, "abc.7".into(), "ann".into());
    tokens.add(start, "def.8".into(), "bob".into());
    assert_eq!(tokens.show(start + life / 2, "abc.7"), Some("ann"));
    assert_eq!(tokens.show(start + life, "abc.7"), Some("ann"));
    assert_eq!(tokens.show(start + life, "def.8"), None);
    tokens.forget(&Forgotten::User("ann".into()));
    assert_eq!(tokens.show(start + life, "abc.7"), None);
    assert_eq!(
        (tokens::entry_of("abc.7"), tokens::entry_of("abc"), tokens::entry_of("a.x")),
        (Some(7), None, None)
    );
}

#[test]
fn role_cannot_exceed_the_row_size_limit() {
    let long = "k".repeat(1 << 20);
    let mut auth = after(&[AuthRequest::RoleAdd("all")]);
    let refused = (0..20).find_map(|number| {
        let grant = AuthRequest::RoleGrant("all", may(Access::Read, &format!("{number}{long}"), ""));
        match auth.answer(By::Member, &grant) {
            Ok((_, changed, _)) => auth = changed.expect("a new permission changes the state"),
            Err(error) => return Some((number, error)),
        }
        None
    });
    assert_eq!(refused, Some((15, ApiError::RequestTooLarge)));
    let first = format!("0{long}");
    let revoke = AuthRequest::RoleRevoke("all", first.as_bytes(), b"");
    assert!(auth.answer(By::Member, &revoke).is_ok(), "a full role must still allow revocation");
}
