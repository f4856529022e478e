//! Stores users and roles as rows of the index.
//!
//! The values are the protobuf messages that etcd keeps in its own buckets (`authpb.User` and `authpb.Role`),
//! so the same encoding serves for etcd snapshot files. Sizes are in bytes.
//!
//! ```text
//! table Auth   's'         ->  enabled 1, auth revision 8, big endian
//!              'u', name   ->  authpb.User
//!              'r', name   ->  authpb.Role
//! ```

use super::permission::{Access, Permission};
use super::{Auth, AuthRequest, Role, User};
use crate::wire::{put_bytes_field, put_int_field, put_varint, read_varint};

/// The key of the row that holds the enabled flag and the auth revision.
const STATE: u8 = b's';

/// The first byte of the key of a user's row.
const USER: u8 = b'u';

/// The first byte of the key of a role's row.
const ROLE: u8 = b'r';

/// An encoded row: its key and its value.
pub(crate) type EncodedAuthRow = (Vec<u8>, Vec<u8>);

/// A decoded row of the auth table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthRow {
    /// Whether authentication is enabled, and the auth revision.
    State(bool, u64),
    /// A user and its name.
    User(Vec<u8>, User),
    /// A role and its name.
    Role(Vec<u8>, Role),
}

impl Auth {
    /// Builds the state from the decoded rows of the auth table.
    pub fn from_rows(rows: Vec<AuthRow>) -> Auth {
        let mut auth = Auth::default();
        for row in rows {
            match row {
                AuthRow::State(enabled, revision) => {
                    auth.enabled = enabled;
                    auth.revision = revision;
                }
                AuthRow::User(name, user) => auth.users.insert_mut(name, user),
                AuthRow::Role(name, role) => auth.roles.insert_mut(name, role),
            }
        }
        auth
    }

    /// Encodes the state as rows. The default state has no rows.
    pub fn rows(&self) -> Vec<EncodedAuthRow> {
        let Auth { enabled: _, revision: _, users, roles } = self;
        let mut rows = Vec::new();
        if *self != Auth::default() {
            rows.push((vec![STATE], self.encode_state()));
        }
        rows.extend(users.iter().map(|(name, user)| (row_key(USER, name), encode_user(name, user))));
        rows.extend(roles.iter().map(|(name, role)| (row_key(ROLE, name), encode_role(name, role))));
        rows
    }

    /// Returns the keys of the rows that `request` changed when it turned `self` into `after`, each with its
    /// new value, or with `None` if the row was deleted.
    pub fn changed_rows(&self, after: &Auth, request: &AuthRequest<'_>) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        use AuthRequest::*;
        let user =
            |name: &[u8]| (row_key(USER, name), after.users.get(name).map(|user| encode_user(name, user)));
        let role =
            |name: &[u8]| (row_key(ROLE, name), after.roles.get(name).map(|role| encode_role(name, role)));
        let mut rows = vec![(vec![STATE], Some(after.encode_state()))];
        match *request {
            UserAdd(name, ..)
            | UserDelete(name)
            | UserChangePassword(name, _)
            | UserGrantRole(name, _)
            | UserRevokeRole(name, _) => rows.push(user(name)),
            RoleAdd(name) | RoleGrant(name, _) | RoleRevoke(name, ..) => rows.push(role(name)),
            RoleDelete(name) => rows.extend(self.holders_of(name).map(|name| user(name)).chain([role(name)])),
            Enable | Disable | Status | Authenticate(..) | UserGet(_) | UserList | RoleGet(_) | RoleList => {}
        }
        rows
    }

    fn encode_state(&self) -> Vec<u8> {
        [&[u8::from(self.enabled)][..], &self.revision.to_be_bytes()].concat()
    }
}

fn row_key(kind: u8, name: &[u8]) -> Vec<u8> {
    crate::steps::count();
    [&[kind], name].concat()
}

/// Decodes a row of the auth table. Returns `None` if it is malformed.
pub(crate) fn parse_row(key: &[u8], value: &[u8]) -> Option<AuthRow> {
    let (&table, name) = key.split_first()?;
    let name = name.to_vec();
    Some(match table {
        STATE => {
            let (&enabled, revision) = value.split_first()?;
            AuthRow::State(enabled == 1, u64::from_be_bytes(revision.try_into().ok()?))
        }
        USER => AuthRow::User(name, parse_user(value)?),
        ROLE => AuthRow::Role(name, parse_role(value).filter(|(_, unknown)| *unknown == 0)?.0),
        _ => return None,
    })
}

/// Encodes an `authpb.User`. Its field numbers are name 1, password 2, roles 3 and options 4, in which
/// `no_password` is field 1.
pub(crate) fn encode_user(name: &[u8], user: &User) -> Vec<u8> {
    // The grants are a cache of the permissions of the roles.
    let User { password, no_password, roles, grants: _ } = user;
    let mut out = Vec::new();
    put_bytes_field(&mut out, 1, name);
    put_bytes_field(&mut out, 2, password);
    roles.iter().for_each(|role| put_message(&mut out, 3, role));
    let mut options = Vec::new();
    put_int_field(&mut options, 1, i64::from(*no_password));
    put_message(&mut out, 4, &options);
    out
}

/// Encodes an `authpb.Role`. Its field numbers are name 1 and permissions 2. A permission has type 1, key 2
/// and `range_end` 3.
pub(crate) fn encode_role(name: &[u8], role: &Role) -> Vec<u8> {
    let Role { permissions } = role;
    let mut out = Vec::new();
    put_bytes_field(&mut out, 1, name);
    for Permission { access, key, range_end } in permissions {
        let mut permission = Vec::new();
        put_int_field(&mut permission, 1, *access as i64);
        put_bytes_field(&mut permission, 2, key);
        put_bytes_field(&mut permission, 3, range_end);
        put_message(&mut out, 2, &permission);
    }
    out
}

/// Appends a length-delimited protobuf field, even if `bytes` is empty.
fn put_message(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    out.push(field << 3 | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// The value of a protobuf field: a varint or a length-delimited byte string.
enum Field<'a> {
    Int(u64),
    Bytes(&'a [u8]),
}

/// Calls `visit` with the number and value of each field of a protobuf message. Returns `None` if the message
/// is malformed or `visit` rejects a field.
fn for_each_field<'a>(mut bytes: &'a [u8], mut visit: impl FnMut(u8, Field<'a>) -> Option<()>) -> Option<()> {
    while let Some((&tag, rest)) = bytes.split_first() {
        let (number, rest) = read_varint(rest)?;
        let (field, rest) = match tag & 7 {
            0 => (Field::Int(number), rest),
            2 => {
                let (content, rest) = rest.split_at_checked(usize::try_from(number).ok()?)?;
                (Field::Bytes(content), rest)
            }
            _ => return None,
        };
        visit(tag >> 3, field)?;
        bytes = rest;
    }
    Some(())
}

/// Decodes an `authpb.User`. Returns `None` if it is malformed.
pub fn parse_user(bytes: &[u8]) -> Option<User> {
    let mut user = User::default();
    for_each_field(bytes, |number, field| {
        match (number, field) {
            (1, Field::Bytes(_)) => {}
            (2, Field::Bytes(password)) => user.password = password.to_vec(),
            (3, Field::Bytes(role)) => user.roles.push(role.to_vec()),
            // etcd keeps the unknown fields that a client sent in the options, and stores them last.
            (4, Field::Bytes(options)) => user.no_password = options.starts_with(&[1 << 3, 1]),
            _ => return None,
        }
        Some(())
    })?;
    user.roles.sort();
    user.roles.dedup();
    Some(user)
}

/// Decodes an `authpb.Role`. Returns `None` if it is malformed.
///
/// etcd also stores permissions of an unknown type, which allow nothing. They are left out, and the second
/// value is their number.
pub fn parse_role(bytes: &[u8]) -> Option<(Role, usize)> {
    let (mut role, mut unknown) = (Role::default(), 0);
    for_each_field(bytes, |number, field| {
        match (number, field) {
            (1, Field::Bytes(_)) => {}
            (2, Field::Bytes(permission)) => {
                let (access, key, range_end) = parse_permission(permission)?;
                match u8::try_from(access).ok().and_then(Access::from_number) {
                    Some(access) => role.permissions.push(Permission { access, key, range_end }),
                    None => unknown += 1,
                }
            }
            _ => return None,
        }
        Some(())
    })?;
    Some((role, unknown))
}

/// Decodes an `authpb.Permission` into its type, key and range end.
fn parse_permission(bytes: &[u8]) -> Option<(u64, Vec<u8>, Vec<u8>)> {
    let mut permission = (0, Vec::new(), Vec::new());
    for_each_field(bytes, |number, field| {
        match (number, field) {
            (1, Field::Int(access)) => permission.0 = access,
            (2, Field::Bytes(key)) => permission.1 = key.to_vec(),
            (3, Field::Bytes(range_end)) => permission.2 = range_end.to_vec(),
            _ => return None,
        }
        Some(())
    })?;
    Some(permission)
}
