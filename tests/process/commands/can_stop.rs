//! Checks `status --can-stop` during a rolling restart, and what `status` says about a learner that nobody promotes.

use anyhow::{Context, Result};

use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::{self, Network};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::security::enable_auth;
use super::{Outcome, Shell, Tools};

fn at_all<'a>(tools: &'a Tools, cluster: &Cluster, flags: &str) -> Shell<'a> {
    let endpoints: Vec<_> = cluster.clients().iter().map(ToString::to_string).collect();
    tools.with(format!("--endpoints {} {flags}", endpoints.join(",")))
}

test_against_each_server!(can_stop_allows_one_member_at_a_time, etcd: #[ignore = "etcd restarts slowly"]);

fn can_stop_allows_one_member_at_a_time(tools: &Tools, binary: &Binary) -> Result<()> {
    let scratch = Scratch::new("can-stop")?;
    let binary = binary.clone().with_flags(&["--bcrypt-cost=4"]);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let all = at_all(tools, &cluster, "");
    all.kontiki_until("status", Outcome::has_succeeded)?;
    all.kontiki("status --can-stop m9 --wait 1h")?.fails_with("The members are m0, m1, m2");

    for index in 0..3 {
        let next = (index + 1) % 3;
        all.kontiki(&format!("status --can-stop m{index} --wait 1m"))?.succeeds().mentions("can stop");
        cluster.stop(index)?;
        all.kontiki_until("put k v", Outcome::has_succeeded)?;
        all.kontiki(&format!("status --can-stop m{next}"))?
            .fails_with(&format!("Member m{index} is unreachable"));
        let mut waiting = all.spawn(&format!("status --can-stop m{next} --wait 1h"))?;
        assert!(waiting.wait_for_line("Waiting", HANG_TIMEOUT), "{:?}", waiting.lines());
        cluster.launch(index)?;
        let exit = waiting.wait(2 * HANG_TIMEOUT)?;
        assert!(exit.is_some_and(|exit| exit.success()), "{:?}", waiting.lines());
    }

    // The remedies for both alarms need restarts.
    let member_id = cluster.status(2).and_then(|status| status.header).unwrap_or_default().member_id;
    for kind in [pb::AlarmType::Nospace, pb::AlarmType::Corrupt] {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id,
            alarm: kind.into(),
        };
        expect_ok(Client::open(cluster.clients()[0])?.alarm(&request))?;
        all.kontiki("status")?.fails_with("alarm");
        let answer =
            all.kontiki(&format!("status --can-stop {member_id:x} --wait 1m -w json"))?.succeeds().json()?;
        assert_eq!(answer["CanStop"], true, "{answer}");
    }
    cluster.clear_alarms()?;

    enable_auth(&all)?;
    at_all(tools, &cluster, "--user reader:pw").kontiki("status --can-stop m0 --wait 1m")?.succeeds();
    at_all(tools, &cluster, "--user reader:wrong")
        .kontiki("status --can-stop m0 --wait 1h")?
        .fails_with("authentication failed");
    Ok(())
}

/// No member of an idle cluster has anything to write, so none knows that its disk hangs.
#[test]
#[ignore = "needs root"]
fn can_stop_finds_a_hung_disk_in_an_idle_cluster() -> Result<()> {
    network::enter()?;
    let (tools, scratch) = (Tools::find()?, Scratch::new("can-stop-hung")?);
    let disk = Disk::mount(&scratch.path().join("m0"))?;
    let cluster = Cluster::start(&crate::subject::kontiki()?, Network::Loopback, scratch.path(), 3)?;
    while let leader @ (0 | 2) = cluster.wait_leader()? {
        cluster.move_leader(leader, 1)?;
    }
    let all = at_all(&tools, &cluster, "");
    all.kontiki("status --can-stop m2 --wait 1m")?.succeeds();
    let frozen = disk.freeze()?;
    all.kontiki("status --can-stop m2")?.fails_with("Member m0");
    all.kontiki("status --can-stop m0 --wait 1m")?.succeeds();
    drop(frozen);
    all.kontiki("status --can-stop m2 --wait 1m")?.succeeds();
    Ok(())
}

test_against_each_server!(forgotten_learner_is_reported_until_it_is_promoted, etcd: #[ignore = "etcd restarts slowly"]);

fn forgotten_learner_is_reported_until_it_is_promoted(tools: &Tools, binary: &Binary) -> Result<()> {
    let scratch = Scratch::new("forgotten-learner")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 2)?;
    cluster.add_without_waiting(None, true)?;
    let voter = tools.with(format!("--endpoints {}", cluster.clients()[0]));
    let has_awaiting = |cluster: &Cluster, count: u8| {
        let series = format!("\nkontiki_learners_awaiting_promotion {count}\n");
        let is_exported = || {
            let metrics =
                cluster.leader().and_then(|leader| http_get(cluster.clients()[leader], "/metrics").ok());
            metrics.is_some_and(|text| text.contains(&series))
        };
        binary.path != tools.kontiki.path || wait_until(HANG_TIMEOUT, is_exported).is_some()
    };

    voter.kontiki_until("status", |status| status.has_failed_with("m2 has caught up, but is a learner"))?;
    assert!(has_awaiting(&cluster, 1), "the leader's metrics lack the learner");
    voter.kontiki("status --can-stop m2 --wait 1m")?.succeeds();
    let refusal = voter.kontiki("status --can-stop m1")?.fails_with("1 of 2 voters");
    let advice =
        refusal.stderr.split('`').find_map(|part| part.strip_prefix("etcdctl ")).context("no advice")?;
    voter.etcdctl(advice)?;
    voter.kontiki_until("status", Outcome::has_succeeded)?;
    assert!(has_awaiting(&cluster, 0), "the leader's metrics still have the learner");
    voter.kontiki("status --can-stop m1 --wait 1m")?.succeeds();
    cluster.kill(1)?;
    voter.kontiki_until("put k v", Outcome::has_succeeded)
}
