//! Ids of members and clusters: hashes, so that the founders of a cluster agree on them without speaking (etcd's
//! `membership/member.go`, `membership/cluster.go`).

use sha1::{Digest, Sha1};

/// The id of a member: first 8 bytes of SHA-1 over its sorted peer URLs and `salt`, without separators.
///
/// `salt` is the cluster's token for a founder, and the decimal Unix second for one that is added. A name does not count.
pub fn of_member<'a>(peer_urls: impl IntoIterator<Item = &'a str>, salt: &str) -> u64 {
    let mut urls: Vec<&str> = peer_urls.into_iter().collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    urls.iter().for_each(|url| hash.update(url));
    hash.update(salt);
    first_8(hash)
}

/// The id of a cluster with these founders: first 8 bytes of SHA-1 over their ids, ascending, 8 bytes each, big-endian.
pub fn of_cluster(founders: impl IntoIterator<Item = u64>) -> u64 {
    let mut ids: Vec<u64> = founders.into_iter().collect();
    ids.sort_unstable();
    let mut hash = Sha1::new();
    ids.iter().for_each(|id| hash.update(id.to_be_bytes()));
    first_8(hash)
}

fn first_8(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    u64::from_be_bytes(*digest.first_chunk().expect("a SHA-1 digest has 20 bytes"))
}
