//! Starts a majority of the members without their volumes, while the others keep the data.
//!
//! 1. A healthy cluster takes writes. In some runs it has been restored, possibly under other IDs than those of its flags.
//! 2. All members stop, and a majority starts empty.
//! 3. The *keepers*, which still have the data, start during the new founding, on its first day, or later.
//! 4. Members crash and restart, messages are lost, and links are cut.
//! 5. If the new founding is disputed, the operator goes on with one of the two sides.
//!
//! Once the sides have met on the first day, no member of the new founding may serve a linearizable read, even if only one
//! of them has heard a keeper. A keeper that comes later must not stop any member. Neither may an old volume that returns
//! after all members have joined the new founding.

use std::time::Duration;

use engine::membership::{FoundingId, MemberChange};
use engine::replica::{CallId, ReadStart, WallClock};
use raft::MemberId;

use super::host::{Directory, READ_CALL, id_of};
use super::mistakes::{Copies, Healthy};
use super::site::Site;
use super::{CONVERGENCE_TIME_MAX, FAULT_STEPS_MAX};
use crate::outcome::Outcome;
use crate::trace::Trace;
use crate::world::RunError;

/// The time for which the sides are connected before they count as having met. It allows for a few dials and a commit.
const MEETING_TIME: Duration = Duration::from_secs(3);

/// The time by which the clocks advance in a run whose keepers come late, in seconds.
const LATE_SECONDS: u64 = 24 * 3600;

/// How a run has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ending {
    /// The emptied members got their volumes back.
    VolumesAttached,
    /// `kontiki recover` restored the data of the keepers.
    Recovered,
    /// The operator removed the keepers from the new cluster.
    KeepersRemoved,
    /// The operator emptied the keepers, which then joined the new cluster.
    KeepersEmptied,
    /// The keepers came after the first day, and the new cluster went on serving.
    CameLate,
    /// Old volumes returned after all members had joined, and the new cluster went on serving.
    Forgotten,
}

/// The two sides of a run.
struct Sides<'a> {
    site: &'a mut Site,
    /// The cluster before the majority lost its volumes.
    old: Healthy,
    /// The data directories of all hosts at that time.
    volumes: Vec<Directory>,
    emptied: Vec<usize>,
    keepers: Vec<usize>,
}

/// Runs the scenario for `seed`, and records it in `trace`.
///
/// # Errors
///
/// Returns the failure message if a check fails or the code panics.
pub fn run(seed: u64, trace: &mut Trace) -> Result<Ending, String> {
    let mut site = Site::new(seed);
    site.config.clock = Some(WallClock { at: site.now, unix_seconds: 1_800_000_000 });
    site.trace = std::mem::take(trace);
    let mut ending = None;
    let outcome = Outcome::run_strict(|| {
        let run = Sides::split(&mut site).and_then(|mut sides| sides.run());
        ending = Some(run.map_err(RunError::Violation)?);
        Ok(())
    });
    *trace = site.trace;
    outcome.into_result().map(|_| ending.expect("a run that has passed has an ending"))
}

impl<'a> Sides<'a> {
    /// Runs a cluster, stops it, and takes the volumes of a majority away.
    fn split(site: &'a mut Site) -> Result<Sides<'a>, String> {
        site.require_convergence(None)?;
        let mut emptied = site.shuffled_members();
        if site.rng.one_in(3) {
            site.serve()?;
            let backup = site.export(emptied[0], false)?;
            let copies = site.restore_on(&emptied, &backup)?;
            site.require_convergence(Some(copies.founding))?;
        }
        let old = site.serve()?;
        emptied.iter().for_each(|host| site.stop(*host));
        let volumes = site.hosts.iter().map(|host| host.directory.clone()).collect();
        let keeper_count = 1 + site.rng.below(emptied.len() as u64 / 2) as usize;
        let keepers = emptied.split_off(emptied.len() - keeper_count);
        emptied.iter().for_each(|host| site.wipe(*host));
        Ok(Sides { site, old, volumes, emptied, keepers })
    }

    fn run(&mut self) -> Result<Ending, String> {
        match self.site.rng.below(6) {
            0 => self.start_in_any_order(),
            1 => self.start_keepers_late(),
            2 => self.return_forgotten_volumes(),
            _ => self.start_keepers_on_the_first_day(),
        }
    }

    /// The keepers may prevent the founding, or meet it at any of its steps.
    fn start_in_any_order(&mut self) -> Result<Ending, String> {
        let (steps, order) = (self.site.rng.below(FAULT_STEPS_MAX), self.site.shuffled_members());
        self.site.run_with_faults(steps, order)?;
        self.site.heal()?;
        self.wait(MEETING_TIME)?;
        let until = self.site.now + MEETING_TIME;
        while self.site.now < until {
            self.site.step()?;
            self.check_refusal()?;
        }
        self.attach_volumes()
    }

    fn start_keepers_on_the_first_day(&mut self) -> Result<Ending, String> {
        let new = self.found()?;
        // The keepers reach only one member, which need not be the leader.
        for keeper in self.keepers.clone() {
            self.emptied[1..].iter().for_each(|host| self.site.cut(keeper, *host));
            self.site.start(keeper)?;
        }
        self.wait(MEETING_TIME)?;
        if self.site.rng.one_in(2) {
            self.stop_all_for(LATE_SECONDS);
            self.emptied.iter().try_for_each(|host| self.site.start(*host))?;
        }
        self.run_with_faults(Sides::check_refusal)?;
        match self.site.rng.below(4) {
            0 => self.attach_volumes(),
            1 => self.recover(),
            2 => self.remove_keepers(new),
            _ => {
                self.keepers.iter().for_each(|host| self.site.wipe(*host));
                self.site.require_convergence(Some(new)).map(|_| Ending::KeepersEmptied)
            }
        }
    }

    fn start_keepers_late(&mut self) -> Result<Ending, String> {
        self.found()?;
        self.stop_all_for(LATE_SECONDS);
        self.require_service().map(|()| Ending::CameLate)
    }

    fn return_forgotten_volumes(&mut self) -> Result<Ending, String> {
        self.keepers.iter().for_each(|host| self.site.wipe(*host));
        self.site.require_convergence(None)?;
        for &host in &self.keepers {
            self.site.replace_directory(host, self.volumes[host].clone(), "gets its old volume");
        }
        self.require_service().map(|()| Ending::Forgotten)
    }

    /// Starts the emptied members, and waits until they have acknowledged writes. Returns their founding.
    fn found(&mut self) -> Result<FoundingId, String> {
        self.emptied.iter().try_for_each(|host| self.site.start(*host))?;
        self.site.write_some()?;
        self.wait(MEETING_TIME)?;
        let founding = self.site.hosts[self.emptied[0]].served_founding();
        founding.ok_or_else(|| format!("the emptied members do not serve: {}", self.site.describe()))
    }

    fn wait(&mut self, time: Duration) -> Result<(), String> {
        let until = self.site.now + time;
        while self.site.now < until {
            self.site.step()?;
        }
        Ok(())
    }

    fn stop_all_for(&mut self, seconds: u64) {
        (0..self.volumes.len()).for_each(|host| self.site.stop(host));
        self.site.config.clock.iter_mut().for_each(|clock| clock.unix_seconds += seconds);
    }

    /// Runs the site with faults, and calls `check` after each step.
    fn run_with_faults(&mut self, check: fn(&mut Self) -> Result<(), String>) -> Result<(), String> {
        for _ in 0..2 * FAULT_STEPS_MAX {
            self.site.run_with_faults(1, Vec::new())?;
            check(self)?;
        }
        Ok(())
    }

    /// Checks that no member of the new founding would serve a linearizable read, and begins further ones.
    fn check_refusal(&mut self) -> Result<(), String> {
        for &host in &self.emptied {
            let (now, begins_read) = (self.site.now, self.site.rng.one_in(8));
            let Some(process) = &mut self.site.hosts[host].process else { continue };
            let mut may_read = std::mem::take(&mut process.has_read);
            if begins_read {
                may_read |= process.replica.read_index(now, READ_CALL) == ReadStart::Ready;
                process.has_input = true;
            }
            let served = self.site.hosts[host].served_founding();
            if may_read && served.is_some_and(|founding| founding != self.old.founding) {
                return Err(format!("host {host} serves the empty side: {}", self.site.describe()));
            }
        }
        Ok(())
    }

    /// Starts all members, and checks that the keepers stop nobody.
    fn require_service(&mut self) -> Result<(), String> {
        self.site.heal()?;
        self.run_with_faults(|sides| {
            let mut replicas = sides.site.hosts.iter().filter_map(|host| host.replica());
            match replicas.find_map(|replica| replica.peers().claimant()) {
                Some(claimant) => {
                    Err(format!("member {claimant} stops a cluster: {}", sides.site.describe()))
                }
                None => Ok(()),
            }
        })?;
        self.site.heal()?;
        self.site.write_some()?;
        self.check_keepers()
    }

    fn check_keepers(&mut self) -> Result<(), String> {
        let (founding, revision) = (self.old.founding, self.old.contents.revision);
        self.site.check_copies(&Copies { founding, revision, hosts: self.keepers.clone() })
    }

    fn attach_volumes(&mut self) -> Result<Ending, String> {
        for &host in &self.emptied {
            self.site.replace_directory(host, self.volumes[host].clone(), "gets its volume back");
        }
        self.site.require_convergence(Some(self.old.founding))?;
        self.site.serve().map(|_| Ending::VolumesAttached)
    }

    fn recover(&mut self) -> Result<Ending, String> {
        let founding = self.site.recover_without_loss(self.old.founding)?;
        self.site.require_convergence(Some(founding)).map(|_| Ending::Recovered)
    }

    /// Removes each member that the new cluster names, until it serves.
    fn remove_keepers(&mut self, new: FoundingId) -> Result<Ending, String> {
        self.site.heal()?;
        let until = self.site.now + CONVERGENCE_TIME_MAX;
        let removed: Vec<MemberId> = loop {
            self.wait(MEETING_TIME)?;
            if self.site.now > until {
                return Err(format!("the keepers cannot be removed: {}", self.site.describe()));
            }
            let replica = self.site.hosts[self.emptied[0]].replica_mut().ok_or("a member has stopped")?;
            let Some(claimant) = replica.peers().claimant() else {
                break replica.members().removed().collect();
            };
            // The next round repeats a removal that has failed.
            let _ = replica.membership_mut().submit(
                self.site.now,
                CallId::DETACHED,
                MemberChange::Remove(claimant),
            );
        };
        self.site.write_some()?;
        let is_keeper = |id: &MemberId| self.keepers.iter().any(|host| id_of(*host) == id.0);
        if removed.is_empty()
            || !removed.iter().all(is_keeper)
            || self.site.hosts[self.emptied[0]].served_founding() != Some(new)
        {
            return Err(format!("the removal of {removed:?} has not helped: {}", self.site.describe()));
        }
        self.check_keepers().map(|()| Ending::KeepersRemoved)
    }
}
