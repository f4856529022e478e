//! Checks in Chromium that the status page shows each banner of the monitoring guide, and fits long names on a phone.
//!
//! Other tests check that a member reports states such as a hung disk, which take root or minutes to bring about. Here the
//! page gets a real member's report, with only the fields of such a state replaced.

use anyhow::Result;
use serde_json::{Value, json};

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;

use super::browser::Browser;
use super::page::{DESKTOP_WIDTH, PHONE_WIDTH, screenshot};
use super::{backup_report, report};
use crate::subject;

/// Makes the page receive `report` instead of the member's own.
fn substitute(browser: &mut Browser, report: &Value) -> Result<()> {
    browser.evaluate(&format!("window.fetch = async () => Response.json({report})")).map(drop)
}

#[test]
#[ignore = "needs Chromium"]
fn page_has_a_banner_for_each_state() -> Result<()> {
    let (mut browser, data) = (Browser::start()?, Scratch::new("status-banners")?);
    let cluster = Cluster::start(&subject::kontiki()?, Network::Loopback, data.path(), 3)?;
    let address = cluster.clients()[cluster.wait_leader()?];
    browser.open(&format!("http://{address}/status"))?;
    browser.wait_for(&["Healthy."])?;
    let healthy = report(address, "")?;
    let at = usize::from(healthy["members"][0]["id"] == healthy["member_id"]);
    let (follower, id) = (format!("/members/{at}"), &healthy["members"][at]["id"]);

    let stuck = json!({ "cause": "disk_full", "description": "the disk is full", "remedy": "Free space." });
    let snapshot =
        |is_stalled| json!({ "bytes": 1024, "size_bytes": 2048, "elapsed_ms": 1, "is_stalled": is_stalled });
    let client =
        |fault| json!([{ "fault": fault, "subject": "CN=<b>api", "address": "10.0.0.9", "connections": 2 }]);
    let mut backup = backup_report(1, 1, 0);
    backup["received_unix_ms"] = (healthy["time_unix_ms"].as_u64().unwrap_or(0) - 90_000).into();
    backup["complete_until_unix_ms"] = healthy["time_unix_ms"].clone();
    let quota = healthy["store"]["quota_bytes"].as_u64().unwrap_or(0);
    for (field, value, banner) in [
        ("/raft/leader_id".to_owned(), Value::Null, "No leader."),
        ("/alarms".into(), json!([{ "member_id": id, "kind": "CORRUPT" }]), "CORRUPT alarm on m"),
        ("/data_loss".into(), "store".into(), "has a damaged index or history."),
        (format!("{follower}/stuck"), stuck.clone(), "is stuck: the disk is full."),
        ("/shedding".into(), stuck, "sends its clients elsewhere."),
        ("/tls_reload_errors".into(), json!(["ca.crt: empty"]), "cannot reload its TLS files."),
        (
            "/store/fillers".into(),
            json!([{ "writes": "new leases", "growth_bytes": 1 }]),
            "refuses new leases.",
        ),
        ("/store/size_bytes".into(), (quota * 7 / 8).into(), "87% of the quota is used."),
        ("/store/needs_compaction".into(), true.into(), "The history is not being compacted"),
        (format!("{follower}/is_joining"), true.into(), "is joining, and has no vote yet."),
        (format!("{follower}/lag_entries"), 10_000.into(), "is behind."),
        (format!("{follower}/snapshot"), snapshot(false), "is receiving a snapshot."),
        (format!("{follower}/snapshot"), snapshot(true), "a snapshot that has stalled."),
        ("/backup".into(), backup, "The backup is 90 s old."),
        ("/faulty_clients".into(), client("untrusted"), "CN=<b>api at 10.0.0.9 is no longer trusted."),
        ("/faulty_clients".into(), client("expired"), "at 10.0.0.9 has expired."),
        ("/faulty_clients".into(), client("expiring"), "at 10.0.0.9 expires soon."),
    ] {
        let mut changed = healthy.clone();
        *changed.pointer_mut(&field).unwrap_or_else(|| panic!("a report has no {field}")) = value;
        substitute(&mut browser, &changed)?;
        browser.wait_for(&[banner])?;
        assert!(!browser.text().contains("Healthy."), "{}", browser.text());
    }
    browser
        .evaluate("window.fetch = async () => new Response('etcdserver: starting\\n', { status: 503 })")?;
    browser.wait_for(&["cannot report its status. etcdserver: starting. The figures below"])?;
    assert!(browser.errors.is_empty(), "the page had errors: {:?}", browser.errors);
    Ok(())
}

/// The third member is a learner with another quota, and all have the names of cloud hosts.
#[test]
#[ignore = "needs Chromium"]
fn page_shows_a_forgotten_learner_and_differing_quotas_beside_long_names() -> Result<()> {
    let (mut browser, data) = (Browser::start()?, Scratch::new("status-learner")?);
    let binary = subject::kontiki()?;
    let mut cluster = Cluster::start(&binary, Network::Loopback, data.path(), 2)?;
    cluster.add_without_waiting(None, true)?;
    cluster.wait_ready(2)?;
    for (index, quota_mib) in [64, 64, 32].into_iter().enumerate() {
        let name = format!("--name=ip-10-0-171-20{index}.eu-central-1.compute.internal");
        cluster.use_binary(
            binary.clone().with_flags(&[&name, &format!("--quota-backend-bytes={}", quota_mib << 20)]),
        );
        cluster.stop(index)?;
        cluster.launch(index)?;
        cluster.wait_ready(index)?;
    }
    let leader = cluster.wait_leader()?;
    let quotas = "201.eu-central-1.compute.internal has 64 MiB, ip-10-0-171-202.eu-central-1.compute.internal has 32 MiB.";
    for (index, headline) in
        [(1 - leader, "internal is a learner"), (leader, "internal has caught up, but is a learner")]
    {
        browser.open(&format!("http://{}/status", cluster.clients()[index]))?;
        browser.wait_for(&[headline, "etcdctl member promote", "The quotas differ", quotas])?;
    }
    for width in [PHONE_WIDTH, 720, 1010, DESKTOP_WIDTH] {
        screenshot(&mut browser, &format!("long-names-{width}"), width, "light")?;
        let overflow = browser.evaluate(
            "{ const card = document.querySelector('#members'); card.scrollWidth - card.clientWidth }",
        )?;
        assert_eq!(overflow, 0, "the states of the members are out of view at a width of {width}");
    }

    // The learner goes on naming its last leader.
    cluster.kill(leader)?;
    browser.open(&format!("http://{}/status", cluster.clients()[2]))?;
    browser.wait_for(&["Unreachable"])?;
    assert!(!browser.text().contains("Leader"), "{}", browser.text());
    assert!(browser.errors.is_empty(), "the page had errors: {:?}", browser.errors);
    Ok(())
}
