//! `--initial-cluster`, and the ids that follow from it.
//!
//! Ids are hashes (`engine/src/members/id.rs`), so that the members of a new cluster agree on them without speaking.

use std::collections::BTreeMap;
use std::fmt;

use engine::membership::id;
use engine::types::Member;

use crate::datadir::Identity;
use net::gocompat::url::Url;

/// Names and their peer URLs, sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialCluster(BTreeMap<String, Vec<Url>>);

impl InitialCluster {
    /// Reads `name=url,name=url2,other=url`.
    pub fn parse(text: &str) -> Result<InitialCluster, String> {
        let mut cluster: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
            cluster.entry(name.to_owned()).or_default().push(Url::parse(url)?);
        }
        cluster.values_mut().for_each(|urls| urls.sort());
        Ok(InitialCluster(cluster))
    }

    /// One member and nobody else.
    pub fn of_one(name: &str, urls: &[Url]) -> InitialCluster {
        let mut urls = urls.to_vec();
        urls.sort();
        InitialCluster([(name.to_owned(), urls)].into())
    }

    /// The URLs of `name`, if it is there.
    pub fn urls_of(&self, name: &str) -> Option<&[Url]> {
        self.0.get(name).map(Vec::as_slice)
    }

    /// The URLs of everybody else, sorted.
    pub fn urls_beside(&self, name: &str) -> Vec<Url> {
        let others = self.0.iter().filter(|(other, _)| *other != name);
        let mut urls: Vec<Url> = others.flat_map(|(_, urls)| urls).cloned().collect();
        urls.sort();
        urls
    }

    /// Whether a URL is there twice.
    pub fn has_duplicate_url(&self) -> bool {
        let mut urls: Vec<&Url> = self.0.values().flatten().collect();
        urls.sort();
        urls.windows(2).any(|pair| pair[0] == pair[1])
    }

    /// All members with the ids they have if they begin a cluster under `token`, ascending.
    pub fn founders(&self, token: &str) -> Vec<(Member, &[Url])> {
        let founder = |(name, urls): (&String, _)| {
            let urls: &Vec<Url> = urls;
            let peer_urls = urls.iter().map(|url| url.as_str().to_owned()).collect();
            let id = id::of_member(urls.iter().map(Url::as_str), token);
            (Member { id, name: name.clone(), peer_urls, ..Member::default() }, urls.as_slice())
        };
        let mut founders: Vec<_> = self.0.iter().map(founder).collect();
        founders.sort_by_key(|(founder, _)| founder.id);
        founders
    }

    /// The cluster that all of its members make alike, as the one of them sees it that is called `name`.
    pub fn found(&self, name: &str, token: &str) -> Identity {
        let founders: Vec<Member> = self.founders(token).into_iter().map(|(founder, _)| founder).collect();
        let own = founders.iter().find(|founder| founder.name == name).expect("looked up before");
        let cluster_id = id::of_cluster(founders.iter().map(|founder| founder.id));
        Identity { cluster_id, member_id: own.id, founders }
    }
}

/// `name=url`, sorted, with commas between.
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
    fn a_cluster_is_the_same_to_all_its_members() {
        let text = "c=http://127.0.0.1:3,a=http://127.0.0.1:1,b=http://127.0.0.1:4,b=http://127.0.0.1:2";
        let cluster = InitialCluster::parse(text).unwrap();
        let (a, b) = (cluster.found("a", "t"), cluster.found("b", "t"));
        assert_eq!((a.cluster_id, &a.founders), (b.cluster_id, &b.founders));
        assert!(a.founders.is_sorted_by_key(|founder| founder.id));
        let own = b.founders.iter().find(|founder| founder.id == b.member_id).unwrap();
        assert_eq!(
            (own.name.as_str(), own.peer_urls.join(" ")),
            ("b", "http://127.0.0.1:2 http://127.0.0.1:4".into())
        );
        assert_eq!(
            net::gocompat::url::join(&cluster.urls_beside("b")),
            "http://127.0.0.1:1,http://127.0.0.1:3"
        );
        assert_eq!(
            cluster.to_string(),
            "a=http://127.0.0.1:1,b=http://127.0.0.1:2,b=http://127.0.0.1:4,c=http://127.0.0.1:3"
        );
    }

    #[test]
    fn names_do_not_count_and_tokens_do() {
        let id = |name: &str, token: &str| {
            InitialCluster::parse(&format!("{name}=http://127.0.0.1:1")).unwrap().found(name, token).member_id
        };
        assert_eq!(id("a", "t"), id("b", "t"));
        assert_ne!(id("a", "t"), id("a", "u"));
    }
}
