//! Tests for the individual rules of Ongaro's thesis, "Consensus: Bridging Theory and Practice" (2014).
//!
//! Most tests run only member 1 and construct the messages of the other members with [`helpers`]. Tests that
//! need several running members use the cluster in [`harness`](crate::harness).

mod bounds;
mod divergence;
mod elections;
mod failover;
mod follower_commit;
mod helpers;
mod lost_state;
mod membership;
mod reads;
mod recovering;
mod replication;
mod restart;
mod safety;
mod snapshots;
mod unknown_loss;
