//! The commands from which directed scenarios are written.
//!
//! Each command names the node that it acts on. A command that waits has a time limit, after which it returns
//! [`ScriptError::Missed`]. Every command that processes events returns [`ScriptError::Run`] if a check
//! fails. A scenario uses [`Script::world`] for anything else.

use std::time::Duration;

use bytes::Bytes;
use engine::membership::MemberChange;
use engine::replica::Replica;
use engine::replica::message::Message;
use raft::{LogIndex, MemberId, Payload, Raft};

use crate::call::{FIRST_MEMBER_ID, Op, Reply, Request};
use crate::world::holds::HoldId;
use crate::world::{RunError, World};

/// The simulated time within which an awaited condition must come true. It allows for several elections.
const STEP_TIME_MAX: Duration = Duration::from_secs(20);

/// The time for which [`Script::settle`] runs. It covers a heartbeat, and is far below an election timeout.
const SETTLE_TIME: Duration = Duration::from_millis(150);

/// The reason why a scenario ended before its last step.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// A check failed, or a replica reported an error.
    #[error(transparent)]
    Run(#[from] RunError),
    /// This condition did not come true. That is a fault of the scenario, and does not show a bug.
    #[error("the scenario missed the step in which {0}")]
    Missed(&'static str),
}

/// The result of a command.
pub type Step<T = ()> = Result<T, ScriptError>;

/// Drives a [`World`] one step at a time.
pub struct Script<'a> {
    /// The simulated cluster. Its members are stopped until [`Script::start`] is called.
    pub world: &'a mut World,
}

impl Script<'_> {
    /// Starts the three members and waits until they have converged. Returns the leader and its followers.
    pub fn start(&mut self) -> Step<[usize; 3]> {
        self.world.heal_all()?;
        self.world.converge()?;
        self.settle()?;
        let leader = self.world.leader().ok_or(ScriptError::Missed("the cluster has a leader"))?;
        Ok([leader, (leader + 1) % 3, (leader + 2) % 3])
    }

    /// Selects `node` and returns the world, for a method that acts on the selected node.
    pub fn on(&mut self, node: usize) -> &mut World {
        self.world.select_node(node);
        self.world
    }

    /// Returns the Raft state of `node`.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn raft(&self, node: usize) -> &Raft {
        self.world.replica_of(node).expect("the process runs").raft()
    }

    /// Processes events until `is_true` returns true. `condition` says in words what it tests.
    pub fn until(&mut self, condition: &'static str, is_true: impl Fn(&World) -> bool) -> Step {
        let deadline = self.world.elapsed() + STEP_TIME_MAX;
        self.world.run_until(|world| is_true(world) || world.elapsed() > deadline)?;
        if is_true(self.world) { Ok(()) } else { Err(ScriptError::Missed(condition)) }
    }

    /// Processes events until `node` is running and `is_true` returns true for its replica.
    pub fn until_on(
        &mut self,
        node: usize,
        condition: &'static str,
        is_true: impl Fn(&Replica) -> bool,
    ) -> Step {
        self.until(condition, |world| world.replica_of(node).is_some_and(&is_true))
    }

    /// Gives the members time to handle everything that is in flight and is not held.
    pub fn settle(&mut self) -> Step {
        Ok(self.world.wait(SETTLE_TIME)?)
    }

    /// Cuts the link between two nodes in both directions.
    pub fn disconnect(&mut self, one: usize, other: usize) {
        self.world.network.cut(one, other);
        self.world.network.cut(other, one);
    }

    /// Restores all links, and then cuts those of `node`.
    pub fn isolate(&mut self, node: usize) {
        self.world.network.heal();
        (0..self.world.nodes()).for_each(|other| self.disconnect(node, other));
    }

    /// Cuts the power of `node` and starts it again.
    pub fn power_cycle(&mut self, node: usize) -> Step {
        self.on(node).cut_power();
        Ok(self.world.open()?)
    }

    /// Holds the Raft messages for which `matches` returns true. See [`World::hold`].
    pub fn hold(&mut self, matches: impl Fn(&raft::Message) -> bool + 'static) -> HoldId {
        self.world.hold(move |message| matches!(message, Message::Raft(message) if matches(message)))
    }

    /// Holds the messages in which `leader` would tell that its next entry is committed in its current term.
    /// Returns the index of that entry.
    pub fn hide_next_commit(&mut self, leader: usize) -> LogIndex {
        let (term, index) = (self.raft(leader).term(), self.raft(leader).last_index().next());
        self.hold(move |message| match message.payload {
            Payload::Append { commit, .. } | Payload::Heartbeat { commit, .. } => {
                message.term == term && commit >= index
            }
            _ => false,
        });
        index
    }

    /// Waits until `node` has won an election in a new term, and keeps the other members from campaigning
    /// meanwhile. The caller must have cut off or stopped the previous leader.
    pub fn elect(&mut self, node: usize) -> Step {
        let term = self.raft(node).term();
        let rivals = self.hold(move |message| {
            message.from != id(node) && matches!(message.payload, Payload::PreVote { .. })
        });
        self.until_on(node, "the chosen member is elected", |replica| {
            replica.raft().is_leader() && replica.raft().term() > term
        })?;
        self.world.discard(rivals);
        Ok(())
    }

    /// Starts a leader transfer from `leader` to `to`.
    pub fn move_leader(&mut self, leader: usize, to: usize) -> Step {
        self.on(leader).move_leader(to)?.map_err(|_| ScriptError::Missed("a leader transfer begins"))
    }

    /// Sends `request` to `node` without waiting for the reply.
    pub fn send(&mut self, node: usize, request: Request) -> Step {
        self.on(node).call(request)?;
        Ok(())
    }

    /// Sends `request` to `node` and waits until it has succeeded.
    pub fn call(&mut self, node: usize, request: Request) -> Step {
        let call = self.on(node).call(request)?;
        self.until("a call succeeds", |world| {
            world.checker.reply(call).is_some_and(|reply| !matches!(reply, Reply::Error(_)))
        })
    }

    /// Reports a violation unless `call` has succeeded. The model alone allows any call to fail or to time out.
    pub fn expect_served(&self, call: usize, problem: &str) -> Step {
        match self.world.checker.reply(call) {
            Some(Reply::Error(_)) | None => Err(violation(format!("a request was lost: {problem}"))),
            Some(_) => Ok(()),
        }
    }

    /// Requests a membership change on `node` and waits until it has succeeded.
    pub fn change(&mut self, node: usize, change: MemberChange) -> Step {
        let number = self.on(node).request_change(change)?;
        self.until("a membership change succeeds", |world| {
            matches!(world.change_response(number), Some(Ok(_)))
        })
    }
}

/// Returns the error with which a scenario reports that one of its own checks has failed.
pub fn violation(message: String) -> ScriptError {
    RunError::Violation(message).into()
}

/// Returns the member ID of `node`.
pub fn id(node: usize) -> MemberId {
    MemberId(FIRST_MEMBER_ID + node as u64)
}

/// Returns a put of the key `k<number>`. The checker needs unique values, so a run uses each number once.
pub fn put(number: u32) -> Request {
    put_with_lease(number, 0)
}

/// Returns the same put as [`put`], but attaches the key to `lease`.
pub fn put_with_lease(number: u32, lease: i64) -> Request {
    let (key, value) = (Bytes::from(format!("k{number:03}")), Bytes::from(format!("v{number}")));
    Request::Op(Op::Put { key, value, prev_kv: false, ignore_value: false, lease })
}
