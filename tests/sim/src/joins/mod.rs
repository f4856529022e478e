//! Lets hosts join a cluster and replace its members, with the real [`Joiner`](engine::membership::join::Joiner) and
//! real replicas.
//!
//! A run begins with one, three or five voters, and has a few *episodes*:
//!
//! 1. Some voters are lost or cut off. Empty hosts start at once, to replace them or to be added.
//! 2. Clients write, while processes crash or freeze and links are cut. Faults prefer the moment at which the leader has
//!    proposed a step. Joiners are cloned, emptied or abandoned, and a lost voter may return at any time.
//! 3. The faults end. Every join must then end as a voter, or in a conflict with a member that has really run.
//!
//! `fleet` is the event loop, and `witness` checks each change that a leader proposes.

mod fleet;
mod witness;

use std::collections::BTreeSet;
use std::time::Duration;

use engine::membership::join::JoinStep;
use engine::types::Member;

use crate::operator::host::Directory;
use crate::outcome::Outcome;
use crate::trace::Trace;
use crate::world::RunError;
use fleet::{Fleet, STEP_TIME};

/// The maximum number of episodes in one run.
const EPISODES_MAX: u64 = 2;

/// The lengths of the faults of an episode, in seconds. Most leave time for faults after the silence.
const FAULT_SECONDS: [u64; 4] = [10, 45, 60, 90];

/// The time within which all joins must end after the faults. Each of several may have to wait for a silence.
const END_TIME_MAX: Duration = Duration::from_secs(240);

/// The number of hosts from which on no joiner is cloned.
const HOSTS_MAX: usize = 14;

/// The maximum number of voters.
const VOTERS_MAX: usize = 5;

/// Something that has happened in a run. The tests require that their seeds reach all of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    /// A learner was promoted.
    Promoted,
    /// A voter was removed for its replacement.
    Replaced,
    /// A joining learner was removed for the next.
    Yielded,
    /// A join has ended in a conflict.
    Conflict,
    /// A joiner was started as a member that has lost its data.
    Repaired,
}

/// Runs the scenario for `seed`, and records it in `trace`.
///
/// # Errors
///
/// Returns the failure message if a check fails or the code panics.
pub fn run(seed: u64, trace: &mut Trace) -> Result<BTreeSet<Situation>, String> {
    let mut fleet = Fleet::new(seed, trace);
    let episodes = |fleet: &mut Fleet<'_>| {
        Episode::new(fleet).end()?;
        (0..1 + fleet.rng.below(EPISODES_MAX)).try_for_each(|_| Episode::new(fleet).run())
    };
    Outcome::run_strict(|| episodes(&mut fleet).map_err(RunError::Violation)).into_result()?;
    fleet.trace.record(format_args!("reached {:?}\n", fleet.witness.situations));
    Ok(fleet.witness.situations)
}

/// One round of joins. Hosts are identified by their index in the fleet.
struct Episode<'a, 'b> {
    fleet: &'a mut Fleet<'b>,
    /// The hosts whose joins must end.
    joiners: Vec<usize>,
    /// The voters that stay stopped or cut off, unless they return.
    lost: Vec<usize>,
    /// The names of the lost voters that have returned or of which there are clones, so that a conflict is possible.
    contested: BTreeSet<String>,
}

impl<'a, 'b> Episode<'a, 'b> {
    fn new(fleet: &'a mut Fleet<'b>) -> Episode<'a, 'b> {
        Episode { fleet, joiners: Vec::new(), lost: Vec::new(), contested: BTreeSet::new() }
    }

    fn run(&mut self) -> Result<(), String> {
        self.begin()?;
        let fault_one_in = [60, 300, 2000][self.fleet.rng.below(3) as usize];
        let until = self.fleet.now + Duration::from_secs(FAULT_SECONDS[self.fleet.rng.below(4) as usize]);
        while self.fleet.now < until {
            self.fleet.step()?;
            if let Some(involved) = self.fleet.last_proposal.take()
                && !self.fleet.rng.one_in(4)
            {
                let steps_max = [2, 10, 100][self.fleet.rng.below(3) as usize];
                (0..self.fleet.rng.below(steps_max)).try_for_each(|_| self.fleet.step())?;
                let host = involved[self.fleet.rng.below(2) as usize];
                if self.fleet.rng.one_in(2) { self.disturb_join() } else { self.inject_fault(host) }?;
            } else if self.fleet.rng.one_in(fault_one_in) {
                let host = self.fleet.pick_host();
                self.inject_fault(host)?;
            } else if self.fleet.rng.one_in(500) {
                self.disturb_join()?;
            } else if self.fleet.rng.one_in(80) {
                self.repair_faults()?;
            }
        }
        self.end()
    }

    /// Loses a minority of the voters, and starts the joiners.
    fn begin(&mut self) -> Result<(), String> {
        let mut voters = self.fleet.voter_hosts();
        let count = voters.len();
        let losses_max = (count as u64 - 1) / 2;
        let losses = losses_max.min(self.fleet.rng.below(3) + self.fleet.rng.below(2));
        let mut names = Vec::new();
        for _ in 0..losses {
            let host = voters.swap_remove(self.fleet.rng.below(voters.len() as u64) as usize);
            self.lost.push(host);
            self.fleet.isolate(host);
            if !self.fleet.rng.one_in(3) {
                self.fleet.stop(host);
            }
            names.push(self.fleet.nodes[host].name.clone());
        }
        let additions = (self.fleet.rng.below(3) + u64::from(losses == 0)) as usize;
        let first = self.fleet.nodes.len();
        names.extend(
            (first..first + additions.min(VOTERS_MAX.saturating_sub(count))).map(|n| format!("m{n}")),
        );
        for name in names {
            self.joiners.push(self.fleet.add_node(name, None));
        }
        if losses == 0 && count >= 3 && self.fleet.rng.one_in(2) {
            self.fleet.wipe(voters[0]);
            self.joiners.push(voters[0]);
        }
        self.joiners.clone().into_iter().try_for_each(|host| self.fleet.start(host))
    }

    fn inject_fault(&mut self, host: usize) -> Result<(), String> {
        let fleet = &mut *self.fleet;
        match fleet.rng.below(6) {
            _ if self.lost.contains(&host) => {}
            0 => fleet.stop(host),
            1 => {
                fleet.stop(host);
                return fleet.start(host);
            }
            2 => fleet.nodes[host].machine.schedule_power_cut(fleet.rng.below(12)),
            3 => fleet.isolate(host),
            4 => {
                let peer = fleet.pick_host();
                fleet.cut(host, peer);
            }
            _ => {
                let time = STEP_TIME * [10, 60, 700][fleet.rng.below(3) as usize];
                fleet.freeze(host, time);
            }
        }
        Ok(())
    }

    /// Lets a lost voter return, or clones, empties or abandons a joiner that is not about to vote.
    fn disturb_join(&mut self) -> Result<(), String> {
        let fleet = &mut *self.fleet;
        if !self.lost.is_empty() && fleet.rng.one_in(3) {
            let host = self.lost.swap_remove(fleet.rng.below(self.lost.len() as u64) as usize);
            fleet.note(host, format_args!("returns"));
            self.contested.insert(fleet.nodes[host].name.clone());
            return self.repair_faults();
        }
        // The joiner that has come furthest is the most interesting.
        let candidates = self.joiners.iter().copied().enumerate().filter(|(_, host)| !fleet.may_vote(*host));
        let Some((at, host)) = candidates.max_by_key(|(_, host)| fleet.nodes[*host].member.is_some()) else {
            return Ok(());
        };
        let name = fleet.nodes[host].name.clone();
        let started = match fleet.rng.below(5) {
            _ if fleet.nodes.len() >= HOSTS_MAX => host,
            0 => {
                fleet.wipe(host);
                host
            }
            // A twin has the joiner's URL, and perhaps a copy of its disk.
            1 => {
                let twin = fleet.add_node(name, Some(host));
                if fleet.rng.one_in(2) {
                    fleet.nodes[twin].machine.directory = fleet.nodes[host].machine.directory.clone();
                    fleet.nodes[twin].machine.power_cut_at = fleet.nodes[host].machine.power_cut_at;
                    fleet.nodes[twin].member = fleet.nodes[host].member;
                }
                twin
            }
            // A clone has another address. It competes with the joiner, or takes over from it.
            choice => {
                if choice > 2 {
                    fleet.retire(host);
                    self.joiners.remove(at);
                }
                let clone = fleet.add_node(name.clone(), None);
                self.contested.insert(name);
                self.joiners.push(clone);
                clone
            }
        };
        fleet.start(started)
    }

    /// Restores the links and the processes, except those of the lost voters.
    fn repair_faults(&mut self) -> Result<(), String> {
        self.fleet.cuts.retain(|pair| pair.iter().any(|host| self.lost.contains(host)));
        let hosts = (0..self.fleet.nodes.len()).filter(|host| !self.lost.contains(host));
        hosts.into_iter().try_for_each(|host| self.fleet.start(host))
    }

    /// Ends the faults, waits for the joins, and checks the result.
    fn end(&mut self) -> Result<(), String> {
        self.fleet.trace.record(format_args!("--- the faults end\n"));
        for host in 0..self.fleet.nodes.len() {
            if self.fleet.nodes[host].is_twin {
                self.fleet.retire(host);
            } else if self.fleet.nodes[host].machine.power_cut_at.is_some() {
                self.fleet.stop(host);
            }
        }
        self.repair_faults()?;
        let until = self.fleet.now + END_TIME_MAX;
        while !(self.have_joins_ended()? && self.fleet.is_settled()) {
            if self.fleet.now > until {
                return Err(format!("a join did not end: {}", self.fleet.describe()));
            }
            self.fleet.step()?;
        }
        self.fleet.check_stores()?;
        self.check_voters()
    }

    /// Returns whether every joiner is a voter or has a conflict. One that has yielded its place is emptied.
    fn have_joins_ended(&mut self) -> Result<bool, String> {
        let mut have_ended = true;
        for &host in &self.joiners {
            let node = &self.fleet.nodes[host];
            match node.ending {
                Some(JoinStep::Voter) => {}
                Some(JoinStep::Conflict { .. }) if self.contested.contains(&node.name) => {}
                Some(JoinStep::Conflict { .. }) => {
                    return Err(format!("host {host} has a conflict without a rival"));
                }
                Some(_) => {
                    self.fleet.wipe(host);
                    self.fleet.start(host)?;
                    have_ended = false;
                }
                None => have_ended = false,
            }
        }
        Ok(have_ended)
    }

    /// Checks that each name has exactly one voter, and retires the other hosts.
    fn check_voters(&mut self) -> Result<(), String> {
        let voters = self.fleet.voter_hosts();
        let listed: Vec<Member> =
            self.fleet.leader().expect("it has settled").members().voters().cloned().collect();
        for host in 0..self.fleet.nodes.len() {
            let name = &self.fleet.nodes[host].name;
            if listed.iter().filter(|voter| voter.name == *name).count() != 1 {
                return Err(format!("the voters do not have {name} once: {listed:?}"));
            }
            if !voters.contains(&host) {
                self.fleet.retire(host);
                self.fleet.nodes[host].machine.directory = Directory::default();
            }
        }
        self.fleet.cuts.clear();
        Ok(())
    }
}
