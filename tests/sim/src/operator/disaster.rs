//! Loses a whole cluster, and recovers it with `kontiki recover`.
//!
//! A choice between equal sources proves nothing, so a disaster first drives the members apart. Some are cut off while
//! clients write to them, some lag, and copies are saved at any moment. The members then stop one by one, and each may lose
//! its data, a part of it, or its host.

use engine::membership::FoundingId;
use storage::disk::FileName;

use super::host::member_of;
use super::site::Site;

/// The maximum number of events between the healthy cluster and its end.
const EVENTS_MAX: u64 = 6;

/// The maximum number of steps of one event. An election fits into them.
const EVENT_STEPS_MAX: u64 = 120;

/// The maximum number of puts that clients send at the same moment.
const BURST_PUTS_MAX: u64 = 12;

impl Site {
    /// Runs one disaster on a healthy cluster, and leaves a healthy one.
    pub(super) fn run_disaster(&mut self) -> Result<(), String> {
        let mut wanted = self.serve()?.founding;
        self.trace.record(format_args!("--- a disaster\n"));
        self.save_copy()?;
        for _ in 0..self.rng.below(EVENTS_MAX + 1) {
            self.drive_members_apart()?;
        }
        for host in self.shuffled_members() {
            self.stop(host);
            let steps = [0, 0, 2, EVENT_STEPS_MAX][self.rng.below(4) as usize];
            self.write_for(steps)?;
        }
        let (mut summarized, mut gone) = (Vec::new(), Vec::new());
        let harm_one_in = 1 + self.rng.below(4);
        for host in self.shuffled_members() {
            let has_host = !self.rng.one_in(harm_one_in) || self.harm(host);
            if has_host || summarized.is_empty() && self.rng.one_in(2) {
                summarized.push(host);
            } else if !summarized.is_empty() && self.rng.one_in(2) {
                gone.push(member_of(host).name);
            }
        }
        if self.rng.one_in(6) {
            // The members are restarted before the damage is noticed. Emptied ones may found a cluster.
            let steps = self.rng.below(2 * EVENT_STEPS_MAX);
            self.heal_network();
            self.run_with_faults(steps, self.members.clone())?;
        }
        if self.rng.one_in(2) {
            // The hosts that earlier recoveries have left out are back, with whatever data they had then.
            summarized.extend((0..self.hosts.len()).filter(|host| !self.members.contains(host)));
        }
        if self.rng.one_in(8) {
            wanted = self.foundings.pick(&mut self.rng);
        }
        let founding = self.recover_with_corrections(&summarized, &gone, wanted)?;
        self.require_convergence(founding).map(drop)
    }

    /// Makes one or more plans, of which all but the last are restored on only some hosts. Returns the new founding, or
    /// `None` if there is no data and the members start empty.
    fn recover_with_corrections(
        &mut self,
        summarized: &[usize],
        gone: &[String],
        wanted: FoundingId,
    ) -> Result<Option<FoundingId>, String> {
        let mut replaced_revision = 0;
        loop {
            let mut evidence = self.gather(summarized, wanted)?;
            evidence.gone = gone.to_vec();
            evidence.replaced_revision = replaced_revision;
            let Some(confirmed) = self.plan(evidence, wanted)? else {
                self.start_afresh();
                return Ok(None);
            };
            let members = confirmed.plan.members.len();
            if !self.rng.one_in(5) {
                return self.restore_plan(&confirmed, members).map(Some);
            }
            let count = self.rng.below(members as u64 + 1) as usize;
            self.restore_plan(&confirmed, count)?;
            replaced_revision = if self.rng.one_in(2) { confirmed.plan.revision } else { 0 };
        }
    }

    /// Empties all members, because nothing is left that could be restored.
    pub(super) fn start_afresh(&mut self) {
        self.members.clone().into_iter().for_each(|host| self.wipe(host));
    }

    fn drive_members_apart(&mut self) -> Result<(), String> {
        let steps = self.rng.below(EVENT_STEPS_MAX);
        match self.rng.below(6) {
            0 => self.run_with_faults(steps, Vec::new())?,
            1 => {
                let host = self.pick_member();
                self.stop(host);
                self.write_for(steps)?;
            }
            2 => {
                // The last writes are committed, but no member has recorded that yet.
                self.write_burst();
                for _ in 0..self.rng.below(8) {
                    self.step()?;
                }
            }
            3 => {
                self.heal()?;
                self.write_for(steps)?;
            }
            _ => {
                if let Some(leader) = self.pick_leader() {
                    (0..self.hosts.len()).for_each(|peer| self.cut(leader, peer));
                }
                self.write_burst();
                self.write_for(steps)?;
            }
        }
        self.save_copy()
    }

    /// Returns one of the members that take themselves for the leader.
    fn pick_leader(&mut self) -> Option<usize> {
        let members = self.shuffled_members();
        members.into_iter().find(|host| self.hosts[*host].replica().is_some_and(|own| own.raft().is_leader()))
    }

    fn write_burst(&mut self) {
        if let Some(leader) = self.pick_leader() {
            (0..self.rng.below(BURST_PUTS_MAX)).for_each(|_| self.write(leader));
        }
    }

    /// Runs `steps` steps, in which clients write whether or not the cluster works, and copies are saved.
    fn write_for(&mut self, steps: u64) -> Result<(), String> {
        for _ in 0..steps {
            let host = self.pick_member();
            if self.rng.one_in(6) {
                self.write(host);
            } else if self.rng.one_in(EVENT_STEPS_MAX) {
                self.save_copy()?;
            }
            self.step()?;
        }
        Ok(())
    }

    /// Takes all or a part of its data from the stopped member on `host`. Returns whether the host is left.
    fn harm(&mut self, host: usize) -> bool {
        match self.rng.below(8) {
            0 | 1 => {
                self.wipe(host);
                return false;
            }
            2 => self.wipe(host),
            3 => self.move_aside(host, |file| matches!(file, FileName::Wal(_))),
            4 => self.move_aside(host, |file| matches!(file, FileName::Index | FileName::History(_))),
            _ => self.damage_file(host),
        }
        // The operator has no copy of the file to put back.
        self.hosts[host].directory.aside = None;
        true
    }
}
