//! Puts a majority back to copies from which it uses the terms and indexes of the other members again.
//!
//! 1. All members stop, and their disks are copied. They start again in the next term, and take writes.
//! 2. A bare majority gets its copies. The *late* members stop too, or keep running but are cut off.
//! 3. The majority starts in that same next term, and takes writes until its log is the longer one.
//! 4. The late members return, while clients write to the majority or while it is idle.
//!
//! Each late member must then stop and keep its data, or have the majority's store. No member of the majority may stop,
//! and there must be no alarm.
//!
//! In some runs, a follower of the majority is down in step 4, so that neither side is a majority. Members that serve
//! different data must then have the CORRUPT alarm. The late members must stop when that follower has returned.

use std::time::Duration;

use engine::request::AlarmKind;

use super::{Fate, Site, fate_of_stopped, hash_of, replica, run_for, wait_for_leader};

/// The time within which members that have met must have drawn their conclusions.
const COMPARISON_TIME: Duration = Duration::from_secs(10);

pub(super) fn run_in(site: &mut Site) -> Result<Vec<Fate>, String> {
    if !site.rng.one_in(4) {
        // A snapshot would replace the store of a late member before it is compared.
        site.config.raft.kept_entries_max = 10_000;
        site.config.catch_up_wal_bytes = u64::MAX;
    }
    site.require_convergence(None)?;
    site.serve()?;
    let hosts = site.shuffled_members();
    let (majority, late) = hosts.split_at(hosts.len() / 2 + 1);
    hosts.iter().for_each(|host| site.stop(*host));
    let copies: Vec<_> = site.hosts.iter().map(|host| host.directory.clone()).collect();
    let known = site.foundings.clone();
    site.require_convergence(None)?;
    let late_revision = site.serve()?.contents.revision;
    // The members compare their stores, and record their commit indexes.
    run_for(site, COMPARISON_TIME / 4)?;
    let late_index = replica(site, late[0])?.raft().last_index();

    let stays_up = site.rng.one_in(3);
    for &host in late {
        site.hosts[host].directory.may_diverge = true;
        hosts.iter().for_each(|peer| site.cut(host, *peer));
        if !stays_up {
            site.stop(host);
        }
    }
    for &host in majority {
        site.replace_directory(host, copies[host].clone(), "is put back");
    }
    site.foundings = known;
    site.members = majority.to_vec();
    majority.iter().try_for_each(|host| site.start(*host))?;
    let leader = wait_for_leader(site)?;
    while replica(site, leader)?.raft().commit_index() < late_index {
        site.write_some()?;
    }
    run_for(site, COMPARISON_TIME / 4)?;

    let absent = majority.iter().copied().find(|host| *host != leader).filter(|_| site.rng.one_in(3));
    site.heal_network();
    late.iter().try_for_each(|host| site.start(*host))?;
    let mut has_alarm = false;
    if let Some(absent) = absent {
        site.stop(absent);
        site.may_have_corrupt_alarm = true;
        has_alarm = meet_without_majority(site, leader, late)?;
        site.start(absent)?;
    }
    let (has_traffic, until) = (site.rng.one_in(2), site.now + COMPARISON_TIME);
    while site.now < until {
        if has_traffic && site.rng.one_in(10) {
            let host = site.pick_member();
            site.write(host);
        }
        site.step()?;
    }
    run_for(site, COMPARISON_TIME / 4)?;

    let expected = hash_of(site, leader)?;
    let mut fates = Vec::from_iter(has_alarm.then_some(Fate::Alarmed));
    for &host in late {
        if site.hosts[host].process.is_some() {
            if hash_of(site, host)? != expected {
                return Err(format!("host {host} serves other data than the majority: {}", site.describe()));
            }
            fates.push(Fate::Replaced);
            continue;
        }
        let kept = site.export(host, false)?.contents.revision;
        if kept < late_revision {
            return Err(format!("host {host} has kept revision {kept}, not {late_revision}"));
        }
        fates.push(fate_of_stopped(site, host));
    }
    Ok(fates)
}

/// Runs the `late` members with a part of the majority. Returns whether the CORRUPT alarm has been raised.
fn meet_without_majority(site: &mut Site, leader: usize, late: &[usize]) -> Result<bool, String> {
    run_for(site, COMPARISON_TIME)?;
    let has_alarm = replica(site, leader)?.store().has_alarm(AlarmKind::Corrupt);
    let has_quorum = replica(site, leader)?.raft().leader().is_some();
    for &host in late {
        let may_serve = has_quorum && site.hosts[host].process.is_some();
        if may_serve && !has_alarm && hash_of(site, host)? != hash_of(site, leader)? {
            return Err(format!("host {host} serves other data without an alarm: {}", site.describe()));
        }
    }
    Ok(has_alarm)
}
