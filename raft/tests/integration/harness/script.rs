//! The interpreter for the scenario files in `tests/testdata`.
//!
//! A file is a sequence of blocks separated by blank lines. Each block has one command per line, then `----`,
//! then the expected trace (see [`trace`]). Lines that start with `#` are comments. Running the tests with
//! `KONTIKI_REWRITE=1` writes the actual traces into the files; review the result like any other change.
//!
//! Arguments are member IDs unless noted otherwise, and brackets mark optional arguments.
//!
//! | Command | Effect |
//! |---|---|
//! | `set keep 0` | changes a setting for members started later; see [`set`] |
//! | `bootstrap 1 2 3` | starts the initial members of a new cluster |
//! | `bootstrap-with-leader 1 2 3` | also elects the first member, and omits the trace |
//! | `join 4` | starts a member with an empty disk |
//! | `voters 1 2 3` | sets the membership for the `log` commands that follow |
//! | `log 1 term 3: 1 1 2` | starts member 1 in term 3 with durable entries of terms 1, 1 and 2 |
//! | `campaign 1`, `tick 1 [times]` | starts an election; advances one member's clock |
//! | `tick-all [times]` | ticks every member and stabilizes after each round of ticks |
//! | `propose 1 a b`, `forward 2 a` | proposes the given commands, directly or through a follower |
//! | `read 1`, `transfer 1 to 2` | starts a linearizable read; starts a leader transfer |
//! | `read-and-propose 1 a b` | does both before any message is sent |
//! | `conf 1 add 4` | proposes a membership change: `add`, `learner`, `remove` or `update` |
//! | `write 1`, `persist 1 [count]` | starts the open write; completes the oldest writes in flight |
//! | `deliver [from to]`, `drop [from to]` | delivers or drops the messages in flight on one or all links |
//! | `duplicate [from to]`, `reverse` | duplicates the messages in flight; reverses their order |
//! | `keep-for-later [from to]`, `replay` | saves copies of the messages in flight; sends the copies |
//! | `stabilize` | completes writes and delivers messages until there is no more work |
//! | `step [times]` | completes each member's writes, then delivers the messages in flight |
//! | `stall-disk 1`, `resume-disk 1` | makes `stabilize` and `step` skip the member's writes; undoes that |
//! | `isolate 1`, `heal [1]` | blocks all links of a member; unblocks its links, or all links |
//! | `block 1 2`, `unblock 1 2` | blocks or unblocks the link from member 1 to member 2 |
//! | `unreachable 1 2` | reports to member 1 that its messages to member 2 are being lost |
//! | `restart 1`, `kill 1`, `start 1` | crashes and restarts a member; only crashes it; starts it again |
//! | `corrupt 1 2` | restarts member 1 without its 2 most recent completed writes |
//! | `wipe 1` | restarts member 1 with an empty disk, in the recovering state |
//! | `roll-back 1 2` | works like `corrupt`, but member 1 does not know that it has lost anything |
//! | `checkpoint 1`, `compact 1 7` | makes the applied state durable; compacts the log up to index 7 |
//! | `pause-apply 1`, `resume-apply 1` | stops or resumes applying committed entries |
//! | `status`, `clear-trace` | traces the state of every member; discards this block's trace so far |
//! | `expect 1 leader`, `expect converged` | fails the test unless the condition holds; see [`expect`] |

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use bytes::Bytes;
use raft::{
    ConfChange, ConfChangeOp, ConfState, Config, Entry, EntryKind, HardState, LogIndex, MemberId, Message,
    Role, Term,
};

use super::{Cluster, Disk, trace};

/// Runs the scenario in `path` and compares its traces with the file. If `KONTIKI_REWRITE` is set, it
/// rewrites the file instead.
pub(crate) fn run(path: &Path) {
    let text = std::fs::read_to_string(path).expect("cannot read the scenario file");
    let mut scenario = Scenario::default();
    let mut actual = String::new();
    for block in text.split("\n\n") {
        let command = block.split("\n----").next().expect("split always yields at least one part").trim_end();
        actual += command;
        actual += "\n";
        let is_command = |line: &&str| !line.starts_with('#') && !line.is_empty();
        if command.lines().any(|line| is_command(&line)) {
            for line in command.lines().filter(is_command) {
                scenario.execute(line);
            }
            actual += "----\n";
            actual += &std::mem::take(&mut scenario.cluster.trace);
        }
        actual += "\n";
    }
    let actual = format!("{}\n", actual.trim_end());
    if std::env::var_os("KONTIKI_REWRITE").is_some() {
        std::fs::write(path, actual).expect("cannot write the scenario file");
    } else if actual != text {
        let line = actual.lines().zip(text.lines()).take_while(|(is, was)| is == was).count();
        panic!(
            "{}: line {} differs\n  expected: {}\n  actual:   {}\n\
             Set KONTIKI_REWRITE=1 to accept this output:\n\n{actual}",
            path.display(),
            line + 1,
            text.lines().nth(line).unwrap_or("(end)"),
            actual.lines().nth(line).unwrap_or("(end)"),
        );
    }
}

/// The state of a running scenario.
struct Scenario {
    cluster: Cluster,
    /// The membership for members started by the `log` command.
    voters: Vec<MemberId>,
    /// The disks of the members that were stopped with `kill`.
    disks: BTreeMap<u64, Disk>,
    /// The messages saved by `keep-for-later`.
    saved_messages: Vec<Message>,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            cluster: Cluster::empty(),
            voters: Vec::new(),
            disks: BTreeMap::new(),
            saved_messages: Vec::new(),
        }
    }
}

impl Scenario {
    fn execute(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let numbers =
            || words[1..].iter().map(|word| word.parse::<u64>().unwrap_or_else(|_| panic!("{line}")));
        let cluster = &mut self.cluster;
        match words[0] {
            "bootstrap" => {
                let ids: Vec<u64> = numbers().collect();
                ids.iter().for_each(|&id| cluster.bootstrap(id, &ids));
            }
            "set" => set(&mut cluster.config, words[1], words[2]),
            "bootstrap-with-leader" => {
                *cluster = Cluster { config: cluster.config.clone(), ..Cluster::empty() };
                let ids: Vec<u64> = numbers().collect();
                cluster.bootstrap_all(&ids);
                cluster.elect(ids[0]);
            }
            "voters" => self.voters = numbers().map(MemberId).collect(),
            "log" => {
                let (id, rest) = line[4..].split_once(" term ").unwrap_or_else(|| panic!("{line}"));
                let (term, terms) = rest.split_once(':').unwrap_or_else(|| panic!("{line}"));
                let disk = disk_with(&self.voters, term.parse().unwrap(), terms);
                cluster.start(id.parse().unwrap(), disk);
            }
            "tick-all" => cluster.tick_all(numbers().next().unwrap_or(1) as usize),
            "deliver" => deliver(cluster, link(&words), Cluster::deliver),
            "drop" => deliver(cluster, link(&words), Cluster::drop),
            "duplicate" => {
                let copies = on_link(cluster, link(&words));
                cluster.in_flight.extend(copies);
            }
            "keep-for-later" => self.saved_messages.extend(on_link(cluster, link(&words))),
            "replay" => cluster.in_flight.extend(self.saved_messages.drain(..)),
            "reverse" => cluster.in_flight = cluster.in_flight.drain(..).rev().collect(),
            "block" => {
                cluster.blocked.extend(link(&words));
            }
            "unblock" => cluster.blocked.retain(|blocked| Some(*blocked) != link(&words)),
            "stabilize" => cluster.stabilize(),
            "step" => (0..numbers().next().unwrap_or(1)).for_each(|_| step(cluster)),
            "heal" if words.len() == 1 => cluster.heal(),
            "start" => {
                let id = numbers().next().unwrap();
                cluster.start(id, self.disks.remove(&id).unwrap_or_default());
            }
            "kill" => {
                let id = numbers().next().unwrap();
                self.disks.insert(id, cluster.kill(id));
            }
            "status" => status(cluster),
            "clear-trace" => cluster.trace.clear(),
            "expect" => expect(cluster, &words[1..]),
            _ => execute_on_member(cluster, line, &words),
        }
    }
}

/// Executes a command whose first argument is a member ID.
fn execute_on_member(cluster: &mut Cluster, line: &str, words: &[&str]) {
    let number = |n: usize| words.get(n).map(|word| word.parse::<u64>().unwrap_or_else(|_| panic!("{line}")));
    let id = number(1).unwrap_or_else(|| panic!("{line}: the member ID is missing"));
    match words[0] {
        "join" => cluster.join(id),
        "campaign" => {
            cluster.raft(id).campaign();
            cluster.observe(id);
        }
        "tick" => (0..number(2).unwrap_or(1)).for_each(|_| cluster.tick(id)),
        "propose" => {
            let proposed = cluster.propose(id, &words[2..]);
            trace_error(cluster, proposed);
        }
        "forward" => {
            let data = words[2..].iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let forwarded = cluster.raft(id).forward(EntryKind::Normal, data);
            trace_error(cluster, forwarded);
            cluster.observe(id);
        }
        "read-and-propose" => {
            let round = cluster.read_and_propose(id, &words[2..]);
            writeln!(cluster.trace, "round {round}").unwrap();
        }
        "read" => match cluster.read(id) {
            Ok(round) => writeln!(cluster.trace, "round {round}").unwrap(),
            Err(error) => writeln!(cluster.trace, "{error:?}").unwrap(),
        },
        "transfer" => {
            let transferred = cluster.raft(id).transfer(MemberId(words[3].parse().unwrap()));
            trace_error(cluster, transferred);
            cluster.observe(id);
        }
        "conf" => conf_change(cluster, id, words[2], words[3]),
        "write" => {
            cluster.write(id);
        }
        "persist" => {
            for _ in 0..number(2).unwrap_or(1) {
                assert!(cluster.persist(id), "{line}: no write is in flight");
            }
        }
        "isolate" => cluster.isolate(id),
        "heal" => cluster.rejoin(id),
        "stall-disk" => cluster.node(id).disk_stalled = true,
        "resume-disk" => cluster.node(id).disk_stalled = false,
        "pause-apply" => cluster.node(id).auto_apply = false,
        "resume-apply" => {
            cluster.node(id).auto_apply = true;
            cluster.observe(id);
        }
        "restart" => cluster.restart(id),
        "corrupt" => cluster.corrupt(id, number(2).expect("the number of writes is missing") as usize),
        "wipe" => cluster.wipe(id),
        "roll-back" => {
            cluster.roll_back(id, number(2).expect("the number of writes is missing") as usize, false)
        }
        "checkpoint" => cluster.checkpoint(id),
        "unreachable" => cluster.unreachable(id, number(2).expect("the peer ID is missing")),
        "compact" => cluster.raft(id).compact(LogIndex(number(2).expect("the index is missing"))),
        _ => panic!("unknown command: {line}"),
    }
}

/// Completes the writes of every member whose disk is not stalled, then delivers the messages in flight.
fn step(cluster: &mut Cluster) {
    for id in cluster.ids() {
        if !cluster.nodes[&id].disk_stalled {
            cluster.write(id);
            while cluster.persist(id) {}
        }
    }
    deliver(cluster, None, Cluster::deliver);
}

/// Appends the error to the trace if `result` is one.
fn trace_error<T, E: std::fmt::Debug>(cluster: &mut Cluster, result: Result<T, E>) {
    if let Err(error) = result {
        writeln!(cluster.trace, "{error:?}").unwrap();
    }
}

/// Executes the `set` command, which changes one field of [`Config`].
fn set(config: &mut Config, name: &str, value: &str) {
    let number = || value.parse::<u64>().unwrap_or_else(|_| panic!("set {name} {value}"));
    match name {
        "pre-vote" => config.pre_vote = value == "on",
        "check-quorum" => config.check_quorum = value == "on",
        "keep" => config.kept_entries_max = number(),
        "window" => config.inflight_bytes_max = number() * Config::APPEND_OVERHEAD_BYTES,
        "window-bytes" => config.inflight_bytes_max = number(),
        "append-bytes" => config.append_bytes_max = number(),
        "uncommitted-bytes" => config.uncommitted_bytes_max = number(),
        "apply-gap" => config.apply_gap_max = number(),
        _ => panic!("unknown setting: {name}"),
    }
}

/// Returns a disk in `term` whose entries have the terms listed in `terms`. Its commit index is zero.
fn disk_with(voters: &[MemberId], term: u64, terms: &str) -> Disk {
    let entry = |(at, word): (usize, &str)| Entry {
        term: Term(word.parse().unwrap()),
        index: LogIndex(at as u64 + 1),
        kind: EntryKind::Normal,
        data: Bytes::copy_from_slice(word.as_bytes()),
    };
    Disk {
        hard_state: HardState { term: Term(term), ..HardState::default() },
        conf_state: ConfState::new(voters.iter().copied(), []),
        entries: terms.split_whitespace().enumerate().map(entry).collect(),
        ..Disk::default()
    }
}

/// Executes the `expect` command, which checks one member or the whole cluster.
///
/// `expect 1 sees 3 probe match 4` checks the progress state and the match index that leader 1 has for
/// follower 3. `expect converged` checks [`Cluster::has_converged`].
fn expect(cluster: &Cluster, words: &[&str]) {
    let number = |n: usize| words[n].parse::<u64>().unwrap_or_else(|_| panic!("expect {words:?}"));
    let holds = match *words {
        ["converged"] => cluster.has_converged(),
        ["no-leader"] => cluster.leader().is_none(),
        ["in-flight", count] => cluster.in_flight.len().to_string() == count,
        [_, name, ref value @ ..] => {
            let node = &cluster.nodes[&number(0)];
            let (raft, status) = (&node.raft, node.raft.status());
            match (name, value) {
                ("leader", []) => raft.role() == Role::Leader,
                ("candidate", []) => raft.role() == Role::Candidate,
                ("pre-candidate", []) => raft.role() == Role::PreCandidate,
                ("follower", []) => raft.role() == Role::Follower,
                ("follows", ["none"]) => raft.leader().is_none(),
                ("follows", [_]) => raft.leader() == Some(MemberId(number(2))) && !raft.is_leader(),
                ("term", [_]) => raft.term() == Term(number(2)),
                ("commit", [_]) => raft.commit_index() == LogIndex(number(2)),
                ("applied", [_]) => raft.applied_index() == LogIndex(number(2)),
                ("first", [_]) => raft.first_index() == LogIndex(number(2)),
                ("last", [_]) => raft.last_index() == LogIndex(number(2)),
                ("stable", [_]) => status.stable_index == LogIndex(number(2)),
                ("recovering", []) => status.recovering,
                ("not-recovering", []) => !status.recovering,
                ("voters", ids) => {
                    let ids = ids.iter().map(|id| MemberId(id.parse().unwrap()));
                    status.conf_state.voters == ids.collect::<Vec<_>>()
                }
                ("learners", ids) => {
                    let ids = ids.iter().map(|id| MemberId(id.parse().unwrap()));
                    status.conf_state.learners == ids.collect::<Vec<_>>()
                }
                ("sees", [_, state, rest @ ..]) => {
                    let peer = status.followers.iter().find(|peer| peer.id == MemberId(number(2)));
                    let peer = peer.unwrap_or_else(|| panic!("{words:?}: no such follower"));
                    let matched = rest.get(1).is_none_or(|at| peer.match_index.to_string() == *at);
                    format!("{:?}", peer.state).to_lowercase() == *state && matched
                }
                _ => panic!("unknown expectation: {words:?}"),
            }
        }
        _ => panic!("unknown expectation: {words:?}"),
    };
    assert!(holds, "expectation failed: {words:?}\n{}", cluster.trace);
}

fn link(words: &[&str]) -> Option<(u64, u64)> {
    let number = |n: usize| words.get(n).map(|word| word.parse().unwrap_or_else(|_| panic!("{words:?}")));
    number(1).zip(number(2))
}

/// Returns copies of the messages in flight on `link`, or on all links if it is `None`.
fn on_link(cluster: &Cluster, link: Option<(u64, u64)>) -> Vec<Message> {
    let is_on = |message: &&Message| link.is_none_or(|link| link == (message.from.0, message.to.0));
    cluster.in_flight.iter().filter(is_on).cloned().collect()
}

fn conf_change(cluster: &mut Cluster, id: u64, op: &str, member: &str) {
    let op = match op {
        "add" => ConfChangeOp::AddVoter,
        "learner" => ConfChangeOp::AddLearner,
        "remove" => ConfChangeOp::Remove,
        "update" => ConfChangeOp::Update,
        _ => panic!("unknown membership change: {op}"),
    };
    let change = ConfChange { op, member: MemberId(member.parse().unwrap()), context: Bytes::new() };
    let proposed = cluster.propose_conf_change(id, &change);
    trace_error(cluster, proposed);
}

/// Calls `action` for each message in flight on `link`, or on all links if it is `None`. Messages that are
/// sent as a result stay in flight.
fn deliver(cluster: &mut Cluster, link: Option<(u64, u64)>, action: fn(&mut Cluster, usize)) {
    let mut left = cluster.in_flight.len();
    let mut at = 0;
    while left > 0 {
        let message = &cluster.in_flight[at];
        if link.is_some_and(|link| link != (message.from.0, message.to.0)) {
            at += 1;
        } else {
            action(cluster, at);
        }
        left -= 1;
    }
}

fn status(cluster: &mut Cluster) {
    let mut lines = String::new();
    for (id, node) in &cluster.nodes {
        let status = node.raft.status();
        let members = trace::members(&status.conf_state);
        write!(
            lines,
            "{id} {:?} term {} applied {} commit {} stable {} log {}..={} members {members}",
            status.role,
            status.hard_state.term,
            status.applied,
            status.hard_state.commit,
            status.stable_index,
            status.first_index,
            status.last_index,
        )
        .unwrap();
        for follower in status.followers {
            write!(lines, "; {} {:?} match {}", follower.id, follower.state, follower.match_index).unwrap();
            write!(lines, " next {}", follower.next_index).unwrap();
        }
        lines.push('\n');
    }
    cluster.trace.push_str(&lines);
}
