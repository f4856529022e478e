//! A deterministic simulator that tests Kontiki under crashes, network faults, disk faults and hostile clients.
//!
//! The simulator runs the real replica and the real service layer on a simulated clock, disk and network.
//! Simulated clients send random requests over HTTP/2, and checkers compare the replies and the stored data with
//! a reference model of etcd. A run uses one thread and takes all its randomness from one seed, so every
//! failure can be reproduced.
//!
//! TLS and real sockets are not simulated; the differential tests and the process tests cover them.
//! Running a whole system on one thread from one seed is FoundationDB's idea, and specifying the faults that
//! each file may suffer is TigerBeetle's. `docs/internals/testing/simulator.md` describes the design and the
//! command line.
//!
//! # Example
//!
//! This runs one member through a random workload with several restarts, and then replays the run.
//!
//! ```
//! let report = sim::seeds::run(1)?;
//! assert!(report.stats.dumps > 0, "the store was verified");
//!
//! let replay = sim::seeds::run(1)?;
//! assert_eq!(replay.trace, report.trace);
//! # Ok::<(), String>(())
//! ```
//!
//! # Modules
//!
//! Scenarios decide what happens in a run:
//!
//! - [`seeds`] restarts and crashes a single member.
//! - [`cluster`] runs three or five members under network, process and disk faults.
//! - [`catch_up`] returns a member to a busy cluster over a slow or distant link.
//! - [`liveness`] leaves faults in place, and requires the healthy members to serve the clients.
//! - [`directed`] steers a cluster into situations that random faults rarely produce.
//! - [`operator`] restores, imports and wipes members. It has its own event loop and checks.
//!   [`operator::old_copies`] puts a majority back to old copies of its disks.
//!   [`operator::empty_majority`] starts a majority without its volumes.
//!   [`operator::filler`] lets one prefix fill the store while others are written.
//! - [`joins`] lets hosts join by themselves and replace members, under faults and beside their clones.
//! - [`fairness`] attacks every method while well-behaved clients use locks, elections and the gateway.
//!   [`fairness::writers`] sends floods of costly writes to replica threads whose work takes time.
//! - [`links`] runs the state machines of the peer connections over slow, distant and proxied links.
//!   [`links::twins`] adds replicas, and starts second processes with the IDs of running members.
//! - [`faults`] injects one kind of fault at many points of a single member's run.
//! - `bugs` checks that deliberately seeded bugs are detected. It needs the `seeded-bugs` feature.
//!
//! The environment executes a run:
//!
//! - [`world`] is the event loop. It uses a [`clock`] for each node, a [`network`] and random [`settings`].
//! - [`workload`] generates the requests defined in [`call`], and [`wire`] converts them to protobuf.
//! - A [`connection`] carries them to a [`service_thread`], which holds a real dispatcher.
//! - Each thread has [`tasks`], which serve locks, elections and [`http`] connections.
//! - [`watch_clients`] and [`hostile`] simulate the other clients.
//!
//! Checkers decide whether a run is correct. They report a violation as a message for the developer:
//!
//! - [`checker`] compares the replies and a [`dump`] of the store with the [`model`].
//! - [`watchers`] checks watch events, and [`auth_checker`] checks users and roles.
//! - [`consensus`] and [`leader_stickiness`] check Raft's invariants.
//! - [`memory_checker`] checks the limit on the memory held for clients.
//! - [`scheduler_checker`] checks the work in each event-loop iteration.
//! - [`sleep_checker`] checks that no thread sleeps with work left.
//! - [`hash`] computes the expected `HashKV` result, and [`compaction_hashes`] compares members' hashes.
//!
//! [`trace`], [`coverage`], [`outcome`] and [`parallel`] record and summarize runs. [`new_seeds`] chooses the seeds of
//! the nightly run.

pub mod auth_checker;
#[cfg(feature = "seeded-bugs")]
pub mod bugs;
pub mod call;
pub mod catch_up;
pub mod checker;
pub mod clock;
pub mod cluster;
pub mod compaction_hashes;
pub mod connection;
pub mod consensus;
pub mod coverage;
pub mod directed;
pub mod dump;
pub mod fairness;
pub mod faults;
pub mod hash;
pub mod hostile;
pub mod http;
pub mod joins;
pub mod leader_stickiness;
pub mod links;
pub mod liveness;
pub mod memory_checker;
pub mod model;
pub mod network;
pub mod new_seeds;
pub mod operator;
pub mod outcome;
pub mod parallel;
pub mod scheduler_checker;
pub mod seeds;
pub mod service_thread;
pub mod settings;
pub mod sleep_checker;
pub mod tasks;
pub mod term_checker;
pub mod trace;
pub mod watch_clients;
pub mod watchers;
pub mod wire;
pub mod workload;
pub mod world;
