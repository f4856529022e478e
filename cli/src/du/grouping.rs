//! Assigns each key to the prefix under which `kontiki du` counts it.

use crate::kubernetes;

/// Returns the prefix under which `kontiki du` counts `key` if it has no arguments.
pub(crate) fn default_prefix(key: &[u8]) -> &[u8] {
    Grouping { start: 0, separator: b"/", depth: None }.group_of(key).0
}

/// The rule that assigns each key to one group.
#[derive(Clone, Copy)]
pub(super) struct Grouping<'a> {
    /// The length of the prefix that all keys share.
    pub(super) start: usize,
    pub(super) separator: &'a [u8],
    /// The number of levels, if the user has chosen one.
    pub(super) depth: Option<usize>,
}

impl Grouping<'_> {
    /// Returns the prefix of the group of `key`, and whether the key has fewer levels than the depth.
    pub(super) fn group_of<'k>(&self, key: &'k [u8]) -> (&'k [u8], bool) {
        let is_default = self.start == 0 && self.depth.is_none() && self.separator == b"/";
        if is_default && key.starts_with(kubernetes::ROOT.as_bytes()) {
            let resource = kubernetes::resource_prefix(kubernetes::ROOT, key);
            return (resource.unwrap_or(kubernetes::ROOT.as_bytes()), resource.is_none());
        }
        let mut end = self.start.min(key.len());
        // A leading separator is not a level, or else `/a/1` and `/b/2` would both be in the group `/`.
        if key[end..].starts_with(self.separator) {
            end += self.separator.len();
        }
        for _ in 0..self.depth.unwrap_or(1) {
            match key[end..].windows(self.separator.len()).position(|window| window == self.separator) {
                Some(offset) => end += offset + self.separator.len(),
                None => return (&key[..end], true),
            }
        }
        (&key[..end], false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_grouped_by_its_first_levels_below_the_prefix() {
        for (prefix, separator, depth, key, group, is_direct) in [
            ("", "/", 1, "a/b/c", "a/", false),
            ("", "/", 1, "/a/b/c", "/a/", false),
            ("", "/", 2, "/a/b/c", "/a/b/", false),
            ("", "/", 3, "/a/b/c", "/a/b/", true),
            ("", "/", 1, "a", "", true),
            ("/a", "/", 1, "/a/b/c", "/a/b/", false),
            ("/a/", "/", 1, "/a/b/c", "/a/b/", false),
            ("/a/", "/", 1, "/a/", "/a/", true),
            ("", "::", 1, "a:b::c", "a:b::", false),
        ] {
            let grouping =
                Grouping { start: prefix.len(), separator: separator.as_bytes(), depth: Some(depth) };
            assert_eq!(
                grouping.group_of(key.as_bytes()),
                (group.as_bytes(), is_direct),
                "{prefix} {depth} {key}"
            );
        }
    }

    #[test]
    fn keys_of_kubernetes_are_grouped_by_resource_unless_a_depth_is_given() {
        for (depth, key, group, is_direct) in [
            (None, "/registry/pods/shop/web", "/registry/pods/", false),
            (None, "/registry/example.com/widgets/a", "/registry/example.com/widgets/", false),
            (None, "/registry/health", "/registry/", true),
            (None, "/app/a/b", "/app/", false),
            (Some(1), "/registry/pods/shop/web", "/registry/", false),
        ] {
            let grouping = Grouping { start: 0, separator: b"/", depth };
            assert_eq!(grouping.group_of(key.as_bytes()), (group.as_bytes(), is_direct), "{key}");
        }
    }
}
