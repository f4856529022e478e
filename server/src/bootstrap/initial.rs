//! Parses `--initial-cluster` and derives the member IDs and the cluster ID from it.
//!
//! The IDs are hashes (see `engine::membership::id`), so the members of a new cluster compute the same IDs
//! without communicating.

use std::collections::BTreeMap;
use std::fmt;

use datadir::Identity;
use engine::membership::id;
use engine::types::Member;
use net::gocompat::url::Url;

use super::error::InvalidUrl;

/// The members of a new cluster, as a map from each name to its sorted peer URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct InitialCluster(BTreeMap<String, Vec<Url>>);

impl InitialCluster {
    /// Parses a list of the form `name=url,name=url2,other=url`.
    pub(super) fn parse(text: &str) -> Result<InitialCluster, InvalidUrl> {
        let mut cluster: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
            cluster.entry(name.to_owned()).or_default().push(Url::parse(url).map_err(InvalidUrl::new)?);
        }
        cluster.values_mut().for_each(|urls| urls.sort());
        Ok(InitialCluster(cluster))
    }

    /// Creates a cluster with a single member.
    pub(super) fn single(name: &str, urls: &[Url]) -> InitialCluster {
        let mut urls = urls.to_vec();
        urls.sort();
        InitialCluster([(name.to_owned(), urls)].into())
    }

    /// Returns the peer URLs of the member `name`, if it is in the cluster.
    pub(super) fn urls_of(&self, name: &str) -> Option<&[Url]> {
        self.0.get(name).map(Vec::as_slice)
    }

    /// Returns the sorted peer URLs of all members except `name`.
    pub(super) fn urls_except(&self, name: &str) -> Vec<Url> {
        let others = self.0.iter().filter(|(other, _)| *other != name);
        let mut urls: Vec<Url> = others.flat_map(|(_, urls)| urls).cloned().collect();
        urls.sort();
        urls
    }

    /// Returns true if any URL occurs more than once.
    pub(super) fn has_duplicate_url(&self) -> bool {
        let mut urls: Vec<&Url> = self.0.values().flatten().collect();
        urls.sort();
        urls.windows(2).any(|pair| pair[0] == pair[1])
    }

    /// Returns each member with its parsed peer URLs, sorted by the ID that it gets under the cluster token
    /// `token`.
    pub(super) fn members(&self, token: &str) -> Vec<(Member, &[Url])> {
        let to_member = |(name, urls): (&String, _)| {
            let urls: &Vec<Url> = urls;
            let peer_urls = urls.iter().map(|url| url.as_str().to_owned()).collect();
            let id = id::of_member(urls.iter().map(Url::as_str), token);
            (Member { id, name: name.clone(), peer_urls, ..Member::default() }, urls.as_slice())
        };
        let mut members: Vec<_> = self.0.iter().map(to_member).collect();
        members.sort_by_key(|(member, _)| member.id);
        members
    }

    /// Returns the identity of the member `name` in a new cluster with the token `token`.
    ///
    /// # Panics
    ///
    /// Panics if `name` is not in the cluster.
    pub(super) fn identity_of(&self, name: &str, token: &str) -> Identity {
        let members: Vec<Member> = self.members(token).into_iter().map(|(member, _)| member).collect();
        let local = members.iter().find(|member| member.name == name).expect("the caller checked the name");
        let cluster_id = id::of_cluster(members.iter().map(|member| member.id));
        Identity { cluster_id, member_id: local.id, initial_members: members }
    }
}

/// Formats the cluster as sorted, comma-separated `name=url` pairs.
impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs =
            self.0.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        let mut pairs: Vec<String> = pairs.collect();
        pairs.sort();
        f.write_str(&pairs.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_derive_the_same_cluster() {
        let text = "c=http://127.0.0.1:3,a=http://127.0.0.1:1,b=http://127.0.0.1:4,b=http://127.0.0.1:2";
        let cluster = InitialCluster::parse(text).unwrap();
        let (a, b) = (cluster.identity_of("a", "t"), cluster.identity_of("b", "t"));
        assert_eq!((a.cluster_id, &a.initial_members), (b.cluster_id, &b.initial_members));
        assert!(a.initial_members.is_sorted_by_key(|member| member.id));
        let local = b.initial_members.iter().find(|member| member.id == b.member_id).unwrap();
        assert_eq!(
            (local.name.as_str(), local.peer_urls.join(" ")),
            ("b", "http://127.0.0.1:2 http://127.0.0.1:4".into())
        );
        assert_eq!(
            net::gocompat::url::join(&cluster.urls_except("b")),
            "http://127.0.0.1:1,http://127.0.0.1:3"
        );
        assert_eq!(
            cluster.to_string(),
            "a=http://127.0.0.1:1,b=http://127.0.0.1:2,b=http://127.0.0.1:4,c=http://127.0.0.1:3"
        );
    }

    #[test]
    fn member_id_depends_on_the_token_but_not_on_the_name() {
        let id = |name: &str, token: &str| {
            InitialCluster::parse(&format!("{name}=http://127.0.0.1:1"))
                .unwrap()
                .identity_of(name, token)
                .member_id
        };
        assert_eq!(id("a", "t"), id("b", "t"));
        assert_ne!(id("a", "t"), id("a", "u"));
    }
}
