//! Scripted cases that need full control over the writes and the disks of a [`Site`].

use std::time::Duration;

use engine::replica::CallId;
use engine::request::{AlarmKind, Compact, Write};
use storage::disk::FileName;

use super::Site;
use crate::faults::lost_files::FileLoss;

const RESERVE_BYTES: u64 = 16 << 20;

impl Site {
    fn has_no_space_alarm(&self) -> bool {
        self.hosts[0].replica().expect("it runs").store().has_alarm(AlarmKind::NoSpace)
    }

    fn wait(&mut self, seconds: u64) {
        let until = self.now + Duration::from_secs(seconds);
        while self.now < until {
            self.step().unwrap();
        }
    }

    /// Leaves `host` as a full disk would: it has released its reserve, and its files have taken a part of that space.
    fn use_reserve(&mut self, host: usize) {
        self.stop(host);
        let disk = &mut self.hosts[host].directory.disk;
        FileLoss::Deleted.apply(disk, FileName::Reserve);
        disk.set_capacity(Some(RESERVE_BYTES));
        self.start(host).unwrap();
    }
}

#[test]
fn no_space_alarm_clears_itself_only_when_most_disks_have_room() {
    for seed in 0..12 {
        let mut site = Site::new(seed);
        site.config.auto_clear_no_space = true;
        site.config.quota_bytes = Some(200 << 10);
        site.config.reserve_bytes = RESERVE_BYTES;
        site.require_convergence(None).unwrap();
        for _ in 0..20_000 {
            if site.has_no_space_alarm() {
                break;
            }
            site.put(0);
            site.step().unwrap();
        }
        site.wait(10);
        assert!(site.has_no_space_alarm(), "seed {seed}: the quota has raised no alarm");
        (1..=site.hosts.len() / 2 + 1).for_each(|host| site.use_reserve(host));
        site.wait(10);

        let replica = site.hosts[0].replica_mut().unwrap();
        let compact = Compact { revision: replica.view().revision.0, physical: false };
        replica.writes_mut().propose(site.now, CallId::DETACHED, &Write::Compact(compact), 1).unwrap();
        site.wait(60);
        assert!(site.has_no_space_alarm(), "seed {seed}: there is no alarm although most disks are full");

        // A member that is restarted with a larger disk has not seen the database shrink.
        if seed % 2 == 0 {
            site.stop(1);
        }
        site.hosts[1].directory.disk.set_capacity(None);
        site.start(1).unwrap();
        site.wait(60);
        assert!(!site.has_no_space_alarm(), "seed {seed}: the alarm stays although most disks have room");
        site.serve().unwrap();
    }
}

/// The seeds cover three and five members, both tools for a restore, and equal and different cluster IDs.
#[test]
fn emptied_majority_of_a_restored_cluster_serves_nothing_if_a_member_with_data_is_in_reach() {
    for seed in 0..48 {
        let mut site = Site::new(seed);
        site.require_convergence(None).unwrap();
        site.serve().unwrap();
        let (backup, members) = (site.export(0, false).unwrap(), site.shuffled_members());
        site.restore_on(&members, &backup).unwrap();
        let healthy = site.require_convergence(None).unwrap();

        let (emptied, intact) = members.split_at(members.len() / 2 + 1);
        emptied.iter().for_each(|host| site.wipe(*host));
        for (&empty, &other) in
            emptied.iter().flat_map(|empty| intact.iter().map(move |other| (empty, other)))
        {
            site.links[empty][other].is_cut = seed / 8 % 3 == 1;
            site.links[other][empty].is_cut = seed / 8 % 3 == 2;
        }
        let (early, late) = emptied.split_at(if seed < 24 { 0 } else { emptied.len() - 1 });
        if !early.is_empty() {
            intact.iter().for_each(|host| site.stop(*host));
            early.iter().for_each(|host| site.start(*host).unwrap());
            site.wait(2);
        }
        intact.iter().chain(late).for_each(|host| site.start(*host).unwrap());
        site.wait(5);
        for &host in emptied {
            let replica = site.hosts[host].replica().unwrap();
            let is_waiting =
                replica.raft().is_recovering() && replica.config().cluster == site.restored_cluster;
            assert!(is_waiting, "seed {seed}: {}", site.describe());
        }

        // These are the steps that the log gives.
        members.iter().for_each(|host| site.stop(*host));
        site.members = vec![intact[0]];
        let founding = site.force(intact[0], &healthy.contents).unwrap();
        site.require_convergence(Some(founding)).unwrap();
    }
}
