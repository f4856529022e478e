//! Identifies the password with which a user has logged in, so that a JWT or a watch does not outlive that password.

use aws_lc_rs::digest::{Context, SHA256};
use engine::auth::Auth;

/// Separates these digests from any other digest of a password hash.
const PURPOSE: &[u8] = b"kontiki password id\0";

/// A digest of a user's stored password hash. It changes whenever the password is set, even to the same text, and when
/// the user is created again.
///
/// The ID is no help in guessing the password. Testing a guess needs the 128 random bits of bcrypt's salt, which are in
/// the stored hash, and the digest does not reveal them. The ID needs no key, so members that can only verify tokens
/// compute it too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PasswordId(pub(crate) [u8; 16]);

impl PasswordId {
    /// Returns the ID of the password whose bcrypt hash is `hash`.
    pub fn of_hash(hash: &[u8]) -> PasswordId {
        let mut digest = Context::new(&SHA256);
        digest.update(PURPOSE);
        digest.update(hash);
        PasswordId(*digest.finish().as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes"))
    }

    /// Returns the ID of the current password of the user `name`, or `None` if there is no such user.
    pub(crate) fn of_user(auth: &Auth, name: &str) -> Option<PasswordId> {
        auth.users.get(name.as_bytes()).map(|user| PasswordId::of_hash(&user.password))
    }
}
