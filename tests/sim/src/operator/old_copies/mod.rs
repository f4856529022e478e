//! Puts a majority of the members, or all of them, back to copies of their disks that have different ages.
//!
//! 1. A healthy cluster takes writes and changes its leader, and each disk is copied at some point.
//! 2. All members stop and get their copies, except for a minority that may keep its disks.
//! 3. A bare majority starts, and serves.
//! 4. The *late* members start, while clients write to the majority or while it is idle.
//! 5. When the cluster is whole again, some followers restart, and then all members do, some of them with old copies.
//!
//! The majority must keep its leader and its writes. A late member that has committed entries which the majority never
//! had must acknowledge none in their place, serve no linearizable read, stop as diverged, and keep its data. Any other
//! must catch up. If terms and indexes do not show the divergence, the member may serve until it has compared its store. It
//! must then stop, unless it has the majority's store.
//!
//! In step 5, the followers must not depose their leader. The restart of all members must take less than an election
//! timeout and lose no write, even if only one member has kept its disk.
//!
//! Every third seed runs the scenario of `coinciding` instead, in which terms and indexes hardly ever show anything.

mod coinciding;

use std::time::Duration;

use engine::mvcc::hash::KvHash;
use engine::replica::{Fatal, ReadStart, Replica};
use raft::{LogIndex, MemberId, Term};
use storage::disk::FileName;

use super::host::{Directory, Host, READ_CALL, id_of};
use super::known_data::KnownFoundings;
use super::site::Site;
use super::{CONVERGENCE_TIME_MAX, has_leader};
use crate::outcome::Outcome;
use crate::trace::Trace;
use crate::world::RunError;

/// The number of times at which disks may be copied.
const AGE_COUNT: u64 = 4;

/// The time for which the cluster is observed with its late members. It is several stuck timeouts.
const OBSERVATION_TIME: Duration = Duration::from_secs(7);

/// The outcome of a run for one late member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It had committed nothing that the majority lacked, and has caught up.
    CaughtUp,
    /// It has stopped, because terms and indexes showed that it had diverged.
    Stopped,
    /// It has stopped, because a majority agreed on another hash.
    Outvoted,
    /// Terms and indexes did not show its divergence, and it has the majority's store, usually from a snapshot.
    Replaced,
    /// It differed while no majority was running, and the CORRUPT alarm was raised.
    Alarmed,
}

/// The healthy cluster at one time.
struct Age {
    directories: Vec<Directory>,
    known: KnownFoundings,
    last_index: LogIndex,
    revision: i64,
}

/// A member that has started after the majority.
struct LateMember {
    host: usize,
    /// The revision of its copy.
    revision: i64,
    /// The index of the last entry that its copy shows to be committed.
    commit: LogIndex,
    /// The indexes and terms of the entries that the majority never had, from the last committed one on.
    own_entries: Vec<(LogIndex, Term)>,
    /// Whether the leader has been in a state that hides the divergence.
    is_hidden: bool,
}

/// Runs the scenario for `seed`, records it in `trace`, and returns the fate of each late member.
///
/// # Errors
///
/// Returns the failure message if a check fails or the code panics.
pub fn run(seed: u64, trace: &mut Trace) -> Result<Vec<Fate>, String> {
    run_scenario(Site::new(seed), if seed % 3 == 2 { coinciding::run_in } else { run_in }, trace)
}

/// Runs the steps of the [module documentation](self) with members that compare only terms and indexes.
///
/// # Errors
///
/// Returns the failure message if a check fails or the code panics.
pub fn run_without_hashes(seed: u64) -> Result<(), String> {
    run_scenario(Site::new(seed).without_startup_check(), run_in, &mut Trace::default()).map(drop)
}

fn run_scenario(
    mut site: Site,
    scenario: fn(&mut Site) -> Result<Vec<Fate>, String>,
    trace: &mut Trace,
) -> Result<Vec<Fate>, String> {
    // A periodic check could raise its alarm before the member that differs has stopped.
    site.config.corruption_checks = Default::default();
    site.trace = std::mem::take(trace);
    let mut fates = Vec::new();
    let outcome = Outcome::run_strict(|| {
        fates = scenario(&mut site).map_err(RunError::Violation)?;
        Ok(())
    });
    *trace = site.trace;
    outcome.into_result().map(|_| fates)
}

fn run_in(site: &mut Site) -> Result<Vec<Fate>, String> {
    site.require_convergence(None)?;
    let ages = (0..AGE_COUNT).map(|_| grow_older(site)).collect::<Result<Vec<_>, _>>()?;
    let hosts = site.shuffled_members();
    let (majority, late_hosts) = hosts.split_at(hosts.len() / 2 + 1);
    let mut put_back = |host: usize, age_count: u64| {
        let age = &ages[site.rng.below(age_count).max(site.rng.below(age_count)) as usize];
        let how = format!("is put back to index {}", age.last_index);
        site.replace_directory(host, age.directories[host].clone(), &how);
        age
    };
    let copies = majority.iter().map(|host| put_back(*host, AGE_COUNT - 1));
    let common = copies.max_by_key(|age| age.last_index).expect("a majority has members");
    let late_ages: Vec<&Age> = late_hosts.iter().map(|host| put_back(*host, AGE_COUNT)).collect();
    site.foundings = common.known.clone();
    site.members = majority.to_vec();
    site.queues_pre_votes = true;
    site.heal()?;
    wait_for_leader(site)?;
    if site.rng.one_in(2) {
        site.write_some()?;
    }

    let mut late = Vec::new();
    for (host, age) in late_hosts.iter().zip(late_ages) {
        late.push(LateMember::start(site, *host, age, common.last_index)?);
    }
    observe(site, &mut late, common.last_index)?;
    site.write_some()?;
    if site.config.compares_at_startup {
        run_for(site, OBSERVATION_TIME)?;
    }
    let fates =
        late.iter().map(|member| member.fate(site, common.last_index)).collect::<Result<Vec<_>, _>>()?;

    site.members = (0..hosts.len()).collect();
    for (member, fate) in late.iter().zip(&fates) {
        if *fate != Fate::CaughtUp {
            site.wipe(member.host);
        }
    }
    site.require_convergence(None)?;
    restart_followers(site)?;
    restart_all(site)?;
    Ok(fates)
}

/// Restarts between one and all of the followers at once, and checks that the leader stays in office.
fn restart_followers(site: &mut Site) -> Result<(), String> {
    let leader = wait_for_leader(site)?;
    let term = replica(site, leader)?.raft().term();
    let followers: Vec<usize> = site.shuffled_members().into_iter().filter(|host| *host != leader).collect();
    for &host in &followers[site.rng.below(followers.len() as u64) as usize..] {
        site.stop(host);
    }
    site.require_convergence(None)?;
    if replica(site, leader)?.raft().term() != term {
        return Err(format!("restarted followers have deposed their leader: {}", site.describe()));
    }
    Ok(())
}

/// Restarts all members at once, after putting between none and all but one of them back to old copies.
fn restart_all(site: &mut Site) -> Result<(), String> {
    let ages = [grow_older(site)?, grow_older(site)?];
    site.serve()?;
    // A member that starts with this marker sends no snapshots, so the old copies could not catch up with it.
    let is_marked = |host: &Host| host.directory.disk.content(FileName::UnverifiedRepair).is_some();
    let until = site.now + CONVERGENCE_TIME_MAX;
    while site.hosts.iter().any(is_marked) && site.now < until {
        site.step()?;
    }
    let hosts = site.shuffled_members();
    hosts.iter().for_each(|host| site.stop(*host));
    for &host in &hosts[..site.rng.below(hosts.len() as u64) as usize] {
        let age = &ages[site.rng.below(2) as usize];
        let how = format!("is put back to index {}", age.last_index);
        site.replace_directory(host, age.directories[host].clone(), &how);
    }
    let deadline = site.now + site.config.heartbeat * site.config.raft.election_ticks;
    site.heal()?;
    while !hosts.iter().any(|host| has_leader(&site.hosts[*host])) {
        if site.now >= deadline {
            return Err(format!("the restarted members wait for a timeout: {}", site.describe()));
        }
        site.step()?;
    }
    site.require_convergence(None).map(drop)
}

/// Lets the cluster take writes, sometimes with an election before or after them, and then copies all disks.
fn grow_older(site: &mut Site) -> Result<Age, String> {
    for _ in 0..1 + site.rng.below(3) {
        if site.rng.one_in(3) {
            let leader = wait_for_leader(site)?;
            site.stop(leader);
            site.require_convergence(None)?;
        } else {
            site.serve()?;
        }
    }
    let healthy = site.require_convergence(None)?;
    Ok(Age {
        directories: site.hosts.iter().map(|host| host.directory.clone()).collect(),
        known: site.foundings.clone(),
        last_index: replica(site, 0)?.raft().last_index(),
        revision: healthy.contents.revision,
    })
}

fn replica(site: &Site, host: usize) -> Result<&Replica, String> {
    site.hosts[host].replica().ok_or_else(|| format!("host {host} has stopped: {}", site.describe()))
}

fn run_for(site: &mut Site, time: Duration) -> Result<(), String> {
    let until = site.now + time;
    while site.now < until {
        site.step()?;
    }
    Ok(())
}

/// Returns the hash of the current revision on `host`, which must be running.
fn hash_of(site: &mut Site, host: usize) -> Result<KvHash, String> {
    let read = site.hosts[host].read_store().map_err(|error| error.to_string())?;
    Ok(read.expect("no power cut is scheduled").0)
}

fn fate_of_stopped(site: &Site, host: usize) -> Fate {
    match site.hosts[host].directory.divergence {
        Some(Fatal::Outvoted(_)) => Fate::Outvoted,
        _ => Fate::Stopped,
    }
}

/// Waits until all members have applied an entry of their leader's term, and returns the host of that leader.
fn wait_for_leader(site: &mut Site) -> Result<usize, String> {
    let until = site.now + CONVERGENCE_TIME_MAX;
    while site.now < until {
        site.step()?;
        let is_current = |replica: &Replica| replica.published().term == replica.raft().term().0;
        let serves =
            |host: &usize| has_leader(&site.hosts[*host]) && replica(site, *host).is_ok_and(is_current);
        let leads = |host: &&usize| replica(site, **host).is_ok_and(|replica| replica.raft().is_leader());
        if let Some(leader) = site.members.iter().find(leads).filter(|_| site.members.iter().all(serves)) {
            return Ok(*leader);
        }
    }
    Err(format!("the majority has no leader: {}", site.describe()))
}

/// Runs the cluster with its `late` members, and checks it after each step. The logs are equal up to `common_index`.
fn observe(site: &mut Site, late: &mut [LateMember], common_index: LogIndex) -> Result<(), String> {
    let leader = wait_for_leader(site)?;
    let term = replica(site, leader)?.raft().term();
    let has_traffic = site.rng.one_in(2);
    let until = site.now + OBSERVATION_TIME;
    while site.now < until {
        if has_traffic && site.rng.one_in(20) {
            let host = site.pick_member();
            site.write(host);
        }
        site.step()?;
        for &host in &site.members {
            let replica = replica(site, host)?;
            if let Some(cause) = replica.health().condition().stuck() {
                return Err(format!("host {host} of the majority is stuck: {cause}"));
            }
            if replica.raft().term() != term {
                return Err(format!("the majority has lost its leader: {}", site.describe()));
            }
        }
        for member in late.iter_mut() {
            member.check(site, leader, common_index)?;
        }
    }
    Ok(())
}

impl LateMember {
    /// Starts the member on `host`, which has a copy of `age`. Like the server, it begins with a linearizable read.
    fn start(site: &mut Site, host: usize, age: &Age, common_index: LogIndex) -> Result<LateMember, String> {
        site.start(host)?;
        let raft = replica(site, host)?.raft();
        let commit = raft.commit_index();
        let own_indexes = (commit.max(common_index.next()).0..=raft.last_index().0).map(LogIndex);
        let own_entries = own_indexes.filter_map(|index| Some((index, raft.term_at(index)?))).collect();
        site.hosts[host].directory.may_diverge = age.last_index > common_index;
        let replica = site.hosts[host].replica_mut().expect("it runs");
        assert_eq!(replica.read_index(site.now, READ_CALL), ReadStart::Waiting);
        Ok(LateMember { host, revision: age.revision, commit, own_entries, is_hidden: false })
    }

    /// Checks that a diverged member counts for nothing and serves no read, unless the leader's log hides the divergence.
    fn check(&mut self, site: &Site, leader: usize, common_index: LogIndex) -> Result<(), String> {
        let Some(process) = &site.hosts[self.host].process else { return Ok(()) };
        let raft = replica(site, leader)?.raft();
        let has_equal_entry = self.own_entries.iter().any(|&(index, term)| raft.term_at(index) == Some(term));
        let may_send_snapshot =
            raft.first_index() > common_index.next() && raft.applied_index() >= self.commit;
        self.is_hidden |= has_equal_entry || (may_send_snapshot && !self.own_entries.is_empty());
        if self.is_hidden || self.commit <= common_index {
            return Ok(());
        }
        if process.has_read {
            return Err(format!("the diverged host {} has served a linearizable read", self.host));
        }
        match raft.matched(MemberId(id_of(self.host))) {
            Some(index) if index > common_index => {
                Err(format!("the diverged host {} has acknowledged entry {index}, which it lacks", self.host))
            }
            _ => Ok(()),
        }
    }

    fn fate(&self, site: &mut Site, common_index: LogIndex) -> Result<Fate, String> {
        if site.hosts[self.host].process.is_none() {
            let kept = site.export(self.host, false)?.contents.revision;
            // While the divergence is hidden, the member may append entries of the majority to its own.
            let has_appended = self.is_hidden && kept > self.revision;
            if kept != self.revision && !has_appended {
                return Err(format!("host {} has kept revision {kept}, not {}", self.host, self.revision));
            }
            Ok(fate_of_stopped(site, self.host))
        } else if self.is_hidden {
            if site.config.compares_at_startup && hash_of(site, self.host)? != hash_of(site, site.members[0])?
            {
                return Err(format!(
                    "host {} serves other data than the majority: {}",
                    self.host,
                    site.describe()
                ));
            }
            Ok(Fate::Replaced)
        } else if self.commit <= common_index {
            Ok(Fate::CaughtUp)
        } else {
            Err(format!("host {} does not notice that it has diverged: {}", self.host, site.describe()))
        }
    }
}
