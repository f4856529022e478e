//! Normalizes request paths like the router of Go's `net/http`.
//!
//! A client whose endpoint URL ends with a slash sends paths such as `//v3/kv/range`. etcd redirects them to
//! their canonical form, and most HTTP libraries follow that redirect without the application noticing.

use std::borrow::Cow;

use net::gocompat::query;

/// Returns the canonical form of `path`, which has no empty, `.` or `..` segments, or `None` if `path` is already
/// canonical. A trailing slash is kept.
pub(super) fn clean(path: &str) -> Option<String> {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            name => segments.push(name),
        }
    }
    if path.ends_with('/') {
        segments.push("");
    }
    Some(format!("/{}", segments.join("/"))).filter(|canonical| canonical != path)
}

/// Decodes the percent escapes of `path`. A path with an escaped slash, or with an escape that cannot be decoded,
/// is returned unchanged, and so it matches no endpoint.
pub(super) fn decode(path: &str) -> Cow<'_, str> {
    let has_escaped_slash = path.contains("%2F") || path.contains("%2f");
    query::decode(path).filter(|_| !has_escaped_slash).unwrap_or(path.into())
}

/// Builds the target of a redirect to `path`. Characters that a URL cannot contain are escaped, including the
/// backslash, which a browser would take for the start of a host name.
pub(super) fn location(path: &str, query: &str) -> String {
    let separator = if query.is_empty() { "" } else { "?" };
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-._~!$&()*+,;=:@/?%[]".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    [path, separator, query].concat().bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_that_are_not_canonical_are_cleaned() {
        for path in ["/", "/a", "/a/", "/a/b.c", "/..."] {
            assert_eq!(clean(path), None, "{path}");
        }
        for (path, canonical) in
            [("//", "/"), ("//a", "/a"), ("/a//", "/a/"), ("/a/.", "/a"), ("/../a/..", "/")]
        {
            assert_eq!(clean(path).as_deref(), Some(canonical), "{path}");
        }
    }

    proptest::proptest! {
        #[test]
        fn redirect_stays_on_the_server_and_does_not_loop(path in "[/./\\\\a<\" é%]{0,12}") {
            let target = location(&clean(&path).unwrap_or(path), "");
            assert!(target.starts_with('/') && clean(&target).is_none(), "{target}");
            assert!(target.is_ascii() && !target.contains(['\\', '<', '"', ' ']), "{target}");
        }
    }
}
