//! Divides the data of a store into the groups whose growth is counted.

/// Only this many bytes at the beginning of a key are searched for its prefix.
const PREFIX_BYTES_MAX: usize = 128;

/// The name of [`Prefix::Leases`]. It is no prefix of keys, because those end with a slash.
const LEASES: &[u8] = b"leases";

/// A group of data whose growth is counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefix<'a> {
    /// The keys that have this prefix, which ends with a slash. Keys with a longer prefix form their own groups.
    Keys(&'a [u8]),
    /// All keys that have no slash.
    Missing,
    /// The leases.
    Leases,
}

impl<'a> Prefix<'a> {
    /// Returns the prefix of `key`: its first two parts, or three if the second contains a dot.
    ///
    /// Under Kubernetes that is one resource, such as `/registry/pods/` or `/registry/example.io/reports/`. The last
    /// part of a key names the object, so it never belongs to the prefix.
    pub fn of(key: &'a [u8]) -> Prefix<'a> {
        let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
        let mut len = usize::from(key.starts_with(b"/"));
        let parts = key[len..].split_inclusive(|&byte| byte == b'/');
        for (number, part) in (1..=3).zip(parts).take_while(|(_, part)| part.ends_with(b"/")) {
            len += part.len();
            if number == 2 && !part.contains(&b'.') {
                break;
            }
        }
        Prefix::from_name(&key[..len])
    }

    /// Returns the bytes that identify the group in the table and on disk.
    pub(super) fn name(self) -> &'a [u8] {
        match self {
            Prefix::Keys(prefix) => prefix,
            Prefix::Missing => b"",
            Prefix::Leases => LEASES,
        }
    }

    pub(super) fn from_name(name: &'a [u8]) -> Prefix<'a> {
        match name {
            b"" => Prefix::Missing,
            LEASES => Prefix::Leases,
            prefix => Prefix::Keys(prefix),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_the_resource_and_never_the_name_of_an_object() {
        for (key, prefix) in [
            ("/registry/pods/shop/web-1", "/registry/pods/"),
            ("/registry/minions/node.example.com", "/registry/minions/"),
            ("/registry/example.io/reports/shop/a", "/registry/example.io/reports/"),
            ("/registry/example.io/a", "/registry/example.io/"),
            ("example.io/service/db/leader", "example.io/service/"),
            ("/jobs/17", "/jobs/"),
            ("leases/17", "leases/"),
            ("/17", "/"),
            ("////", "///"),
        ] {
            assert_eq!(Prefix::of(key.as_bytes()), Prefix::Keys(prefix.as_bytes()), "{key}");
        }
    }

    #[test]
    fn key_without_a_slash_near_its_beginning_has_no_prefix() {
        let long = [&[b'a'; PREFIX_BYTES_MAX][..], b"/b/c"].concat();
        for key in [&b"compact_rev_key"[..], b"", LEASES, &long] {
            assert_eq!(Prefix::of(key), Prefix::Missing);
        }
    }
}
