//! Computes member and cluster IDs as etcd does (`membership/member.go` and `membership/cluster.go`).
//!
//! The IDs are hashes of the configuration, so the initial members agree on them without communicating.

use raft::MemberId;
use sha1::{Digest, Sha1};

/// Returns a member ID: the first 8 bytes of the SHA-1 of the sorted peer URLs and `salt`, without
/// separators.
///
/// `salt` is the cluster token for an initial member, and the Unix time in decimal seconds for a member that
/// is added later. The member's name does not affect the ID.
pub fn of_member<'a>(peer_urls: impl IntoIterator<Item = &'a str>, salt: &str) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.into_iter().collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    urls.iter().for_each(|url| hash.update(url));
    hash.update(salt);
    MemberId(digest_prefix(hash))
}

/// Returns an ID for a member that a [join](super::join) adds. Each `salt` gives another.
///
/// The upper half of the ID is a hash of the lower half. The membership thus shows which learners are joining, in a way
/// that every release stores and passes on.
pub fn of_joiner(peer_urls: &[String], salt: u64) -> MemberId {
    mark_as_joiner(of_member(peer_urls.iter().map(String::as_str), &salt.to_string()))
}

/// Returns whether `id` comes from [`of_joiner`]. One in 2³² other IDs looks as if it did.
pub fn is_of_joiner(id: MemberId) -> bool {
    mark_as_joiner(id) == id
}

fn mark_as_joiner(id: MemberId) -> MemberId {
    let lower = id.0 as u32;
    let mark = digest_prefix(Sha1::new_with_prefix("join").chain_update(lower.to_be_bytes()));
    MemberId((mark << 32) | u64::from(lower))
}

/// Returns a cluster ID: the first 8 bytes of the SHA-1 of the initial members' IDs, sorted in ascending
/// order and encoded as 8 big-endian bytes each.
pub fn of_cluster(initial_members: impl IntoIterator<Item = MemberId>) -> u64 {
    let mut ids: Vec<MemberId> = initial_members.into_iter().collect();
    ids.sort_unstable();
    let mut hash = Sha1::new();
    ids.iter().for_each(|id| hash.update(id.0.to_be_bytes()));
    digest_prefix(hash)
}

fn digest_prefix(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    u64::from_be_bytes(*digest.first_chunk().expect("a SHA-1 digest has 20 bytes"))
}
