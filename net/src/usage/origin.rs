//! The client and the key to which a call is attributed, in the usage report and in the slow request log.

use core::net::SocketAddr;
use std::fmt::Write;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

/// Maximum length of a key prefix, in bytes.
const KEY_HEAD_BYTES_MAX: usize = 64;
/// Length at which user names, certificate names and user agents are cut off, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// The address and names of the client of one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    /// The client's address, or `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// The common name of the client's certificate.
    pub certificate_name: Option<Rc<str>>,
    /// The `user-agent` header of the connection's first request. The client can choose it freely.
    pub user_agent: Option<Rc<str>>,
}

impl ClientInfo {
    /// Converts a name from a client to text, keeping its first 64 bytes. Returns `None` if it is empty.
    pub fn name(bytes: &[u8]) -> Option<Rc<str>> {
        (!bytes.is_empty()).then(|| String::from_utf8_lossy(&bytes[..bytes.len().min(NAME_BYTES_MAX)]).into())
    }
}

/// The client, user and key of one call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallOrigin {
    /// The client of the call's connection.
    pub client: Rc<ClientInfo>,
    /// The authenticated user. Calls on one connection can have different users.
    pub user: Option<Rc<str>>,
    /// The first key of the latest request, or the key of the watcher whose events are being sent.
    pub key: KeyHead,
}

impl CallOrigin {
    /// Returns the name of the authenticated user, or else that of the client's certificate.
    pub fn user_name(&self) -> Option<&Rc<str>> {
        self.user.as_ref().or(self.client.certificate_name.as_ref())
    }
}

/// The first 64 bytes of a key, stored without an allocation. It is empty if a call has no key.
#[derive(Clone, Copy, Debug)]
pub struct KeyHead {
    bytes: [u8; KEY_HEAD_BYTES_MAX],
    len: u8,
}

impl KeyHead {
    /// Replaces the contents with the start of `key`.
    #[inline]
    pub fn set(&mut self, key: &[u8]) {
        let len = key.len().min(KEY_HEAD_BYTES_MAX);
        self.bytes[..len].copy_from_slice(&key[..len]);
        self.len = len as u8;
    }

    /// Returns the key's prefix of at most `depth` parts, or `None` if there is no key or `depth` is 0.
    ///
    /// Each part ends with a slash, and a slash at the start of the key is not a part. What follows the last slash
    /// is never included, so the prefix of a key without a slash is empty. With a depth of 2, the prefix of
    /// `/registry/pods/default/web` is `/registry/pods/`, and that of `jobs/17` is `jobs/`.
    ///
    /// A range over the whole store starts at the key `\0`, whose prefix is `*`.
    pub fn prefix(&self, depth: usize) -> Option<KeyHead> {
        let key = self.as_bytes();
        if key == b"\0" && depth > 0 {
            return Some(KeyHead { bytes: [b'*'; KEY_HEAD_BYTES_MAX], len: 1 });
        }
        let slashes_max = depth.saturating_add(usize::from(*key.first().filter(|_| depth > 0)? == b'/'));
        let slashes = (1..=self.len).zip(key).filter(|(_, byte)| **byte == b'/');
        Some(KeyHead { len: slashes.take(slashes_max).last().map_or(0, |(end, _)| end), ..*self })
    }

    /// Returns the bytes as text, with escapes such as `\xff` for invalid UTF-8.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for chunk in self.as_bytes().utf8_chunks() {
            write!(text, "{}{}", chunk.valid(), chunk.invalid().escape_ascii()).expect("a string can grow");
        }
        text
    }

    fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

impl Default for KeyHead {
    fn default() -> KeyHead {
        KeyHead { bytes: [0; KEY_HEAD_BYTES_MAX], len: 0 }
    }
}

// The bytes beyond `len` are left over from earlier keys, so these traits cannot be derived.
impl PartialEq for KeyHead {
    fn eq(&self, other: &KeyHead) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for KeyHead {}

impl Hash for KeyHead {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn prefix(key: &[u8], depth: usize) -> Option<KeyHead> {
        let mut head = KeyHead::default();
        head.set(&[b'/'; 100]);
        head.set(key);
        head.prefix(depth)
    }

    #[test]
    fn prefix_ends_at_a_slash_within_the_depth() {
        let long = format!("/a/{}/b", "x".repeat(KEY_HEAD_BYTES_MAX));
        for (key, depth, expected) in [
            (&b"/registry/pods/default/web"[..], 2, Some("/registry/pods/")),
            (b"/registry/pods/default/web", 3, Some("/registry/pods/default/")),
            (b"/registry/pods/default/web", usize::MAX, Some("/registry/pods/default/")),
            (b"/registry/pods/", 2, Some("/registry/pods/")),
            (b"registry/pods/default/web", 2, Some("registry/pods/")),
            (b"jobs/17", 2, Some("jobs/")),
            (b"/name", 2, Some("/")),
            (b"name", 2, Some("")),
            (b"\xff/name", 2, Some("\\xff/")),
            (long.as_bytes(), 2, Some("/a/")),
            (b"\0", 2, Some("*")),
            (b"\0", 0, None),
            (b"", 2, None),
            (b"/registry/pods/", 0, None),
        ] {
            let found = prefix(key, depth).map(|prefix| prefix.to_text());
            assert_eq!(found.as_deref(), expected, "{} at depth {depth}", key.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn prefix_never_reveals_the_last_part_of_a_key(key in "[ab/]{1,90}", depth in 1..40usize) {
            let prefix = prefix(key.as_bytes(), depth).unwrap().to_text();
            prop_assert!(key.starts_with(&prefix) && prefix.len() <= KEY_HEAD_BYTES_MAX);
            prop_assert!(prefix.is_empty() || prefix.ends_with('/'));
            prop_assert!(prefix.bytes().skip(1).filter(|byte| *byte == b'/').count() <= depth);
        }
    }
}
