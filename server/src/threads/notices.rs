//! Logs the replica's notices about stuck members, lost data, rejected terms and its markers.

use engine::replica::{Notice, RESTORE_ADVICE, dispute_advice};
use engine::types::MemberId;

use crate::telemetry::logging::Logger;

/// Writes `notice` to `log`. Member IDs are hexadecimal, as `etcdctl` shows and accepts them.
pub(super) fn log_notice(log: &Logger, notice: &Notice) {
    let hex = |member: &MemberId| format!("{member:x}");
    match notice {
        Notice::DataLost => log.warn(
            "this member has lost data that it had acknowledged; it does not vote or count toward a quorum \
             until every other voter has reported its term and it has caught up with the leader",
            &[],
        ),
        Notice::StillRecovering { awaited_voters, has_quorum } => {
            let message = match (has_quorum, awaited_voters.is_empty()) {
                (true, true) => "still recovering from data loss; waiting to catch up with the leader",
                (true, false) => {
                    "still recovering from data loss; waiting for voters to report their term. Start them, or run \
                     `etcdctl member remove` for any that is gone for good"
                }
                (false, _) => {
                    &format!("still recovering from data loss; waiting for a quorum of intact voters. If a peer has refused \
                     this process as a copy of a running member, stop it and change nothing else. Otherwise start the \
                     voters that are down. If a majority of the voters has lost data or is gone for good, {RESTORE_ADVICE}")
                }
            };
            log.warn(
                message,
                &[("awaited-member-ids", &awaited_voters.iter().map(hex).collect::<Vec<_>>().join(","))],
            );
        }
        Notice::Recovered => {
            log.info("recovered from data loss; this member counts toward a quorum again", &[])
        }
        Notice::FollowerLostData(follower) => log.warn(
            "follower has lost data that it had acknowledged; repairing it, and not counting it toward a \
             quorum until then",
            &[("remote-peer-id", &hex(follower))],
        ),
        Notice::FollowerRecovered(follower) => {
            log.info("follower has recovered from data loss", &[("remote-peer-id", &hex(follower))]);
        }
        Notice::TermRejected { from, term } => log.warn(
            "rejected a peer message whose term is more than 2^32 ahead; check that only cluster members can \
             reach the peer port",
            &[("remote-peer-id", &hex(from)), ("message-term", term)],
        ),
        Notice::WalReadFailed { follower, index, reason } => log.warn(
            "cannot read entries from the WAL for a lagging follower; sending it a snapshot instead. Check the \
             disk of the WAL",
            &[("remote-peer-id", &hex(follower)), ("index", index), ("error", reason)],
        ),
        Notice::MemberStuck { member, cause } => log.warn(
            &format!("member {member:x} is stuck: {cause}. {}", cause.remedy()),
            &[("member-id", &hex(member)), ("cause", &cause.name())],
        ),
        Notice::MemberUnstuck(member) => {
            log.info(&format!("member {member:x} is no longer stuck"), &[("member-id", &hex(member))]);
        }
        Notice::Resigning(cause) => {
            log.warn("giving up leadership, because this member is stuck", &[("cause", &cause.name())]);
        }
        Notice::SheddingBegan(cause) => log.warn(
            "sending clients to the other members, because this member is stuck and cannot serve them",
            &[("cause", &cause.name())],
        ),
        Notice::SheddingEnded => log.info("serving clients again", &[]),
        Notice::Disputed(claimant) => log.error(
            &format!(
                "refusing requests for keys, because this cluster may have started without its data. {}",
                dispute_advice(*claimant)
            ),
            &[("remote-peer-id", &hex(claimant))],
        ),
        Notice::DisputeEnded => {
            log.info("serving keys again; the member with the earlier data has been removed, or has joined", &[]);
        }
        Notice::PurgePaused => log.warn(
            "the purge of compacted values waits for free disk space; it continues when the disk has room",
            &[],
        ),
        Notice::PurgeCompleted(revision) => {
            log.info("finished purging compacted values from the history", &[("compact-revision", &revision.0)]);
        }
        Notice::RollbackClosed => {
            log.info("joining a quorum of Kontiki members; etcd's old files are now out of date", &[]);
        }
        Notice::DataCompared { peer, is_equal: true } => {
            log.info("this member has the same data as a peer", &[("remote-peer-id", &hex(peer))]);
        }
        Notice::DataCompared { peer, is_equal: false } => log.warn(
            "the data of this member differs from that of a peer; a member that is outvoted stops and keeps its files",
            &[("remote-peer-id", &hex(peer))],
        ),
        Notice::MarkerFailed { reason } => log.warn(
            "cannot update a marker file in the data directory; retrying every second. Check the disk, and its \
             free space and inodes",
            &[("error", reason)],
        ),
        Notice::IntactMemberTooFarBehind { member, applied, first_index } => log.warn(
            &format!("cannot repair this member from an intact one, because this member's WAL no longer holds the \
             entries that the intact one lacks. Start all members that are down. If there is still no leader, \
             {RESTORE_ADVICE}"),
            &[
                ("intact-member-id", &hex(member)),
                ("intact-applied-index", applied),
                ("local-first-index", first_index),
            ],
        ),
        Notice::WalBudgetExceeded { follower, bytes_max, is_disk_short } => {
            let message = if *is_disk_short {
                "the disk has no space for the WAL that a lagging follower needs, so the follower will need a new \
                 snapshot. Free disk space, or reduce the rate of writes"
            } else {
                "a lagging follower needs more WAL than may be kept, so it will need a new snapshot. If this \
                 repeats, raise --kontiki-catch-up-wal-bytes, or reduce the rate of writes"
            };
            log.warn(message, &[("remote-peer-id", &hex(follower)), ("limit-bytes", bytes_max)]);
        }
    }
}
