//! Opens the status page of a cluster under load in headless Chromium, and takes screenshots.
//!
//! The screenshots are written to `status-page` in the test data directory. After changing the page, look at
//! them, and copy `healthy.png` to `docs/images/status-page.png`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use prost::Message;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests;
use kontiki_tests::harness::scratch::{Scratch, scratch_root};
use kontiki_tests::harness::watch::{Watch, watch_range};
use kontiki_tests::harness::wire::Request;

use super::browser::Browser;
use super::{SECRET, assert_no_secret, backup_report, enable_auth, http, login};
use crate::lost_member::{OTHER_FOUNDING, assert_logs, wipe};
use crate::subject;

/// The time that the charts of a newly opened page cover.
const CHART_SPAN: Duration = Duration::from_secs(30);

pub(super) const DESKTOP_WIDTH: u32 = 1280;
pub(super) const PHONE_WIDTH: u32 = 390;

/// A prefix that would change the page if it were treated as markup.
const MARKUP: &str = "/<img src=x id=injected>/";

/// The clients that make the load: the user agent, the prefix, and the reads and the writes in each round.
const CLIENTS: [(&str, &str, u32, u32); 4] = [
    ("kube-apiserver", "/registry/pods/", 12, 4),
    ("kube-apiserver", "/registry/leases/", 1, 3),
    ("scheduler", "/jobs/queue/", 3, 2),
    ("config-agent", "/config/flags/", 2, 0),
];

/// Checks the page while the cluster is healthy, has lost a member, has an alarm, requires a login, has lost
/// its quorum, and has stopped.
#[test]
#[ignore = "needs Chromium"]
fn page_shows_each_state_of_a_cluster() -> Result<()> {
    let binary = subject::kontiki()?.with_flags(&["--bcrypt-cost=4", "--kontiki-scrub-interval=20s"]);
    let data = Scratch::new("status-page")?;
    let mut browser = Browser::start()?;
    let mut cluster = Cluster::start(&binary, Network::Loopback, data.path(), 3)?;
    let leader = cluster.wait_leader()?;
    let (addresses, [follower, lost]) = (cluster.clients(), [(leader + 1) % 3, (leader + 2) % 3]);
    let names: Vec<String> = cluster.members().iter().map(|member| member.name.clone()).collect();
    let (address, unreachable) = (addresses[leader], format!("{} is unreachable.", names[lost]));

    under_load(address, || {
        browser.set_screen(DESKTOP_WIDTH, "light")?;
        browser.open(&format!("http://{address}/status"))?;
        std::thread::sleep(CHART_SPAN);
        let (backup, wal) = ("s3://backups/prod", "of durable writes");
        browser.wait_for(&[
            "Healthy.",
            "of reads",
            wal,
            backup,
            "No damage found",
            "/registry/pods/",
            "scheduler",
        ])?;
        screenshot(&mut browser, "healthy", DESKTOP_WIDTH, "light")?;
        screenshot(&mut browser, "healthy-dark", DESKTOP_WIDTH, "dark")?;
        screenshot(&mut browser, "healthy-phone", PHONE_WIDTH, "light")?;

        cluster.pause(lost, true)?;
        browser.wait_for(&[&format!("{} is inactive.", names[lost])])?;
        cluster.kill(lost)?;
        browser.wait_for(&[&unreachable, "2 of 3 voting members"])?;
        expect_ok(Client::open(address)?.put(format!("{MARKUP}key").as_bytes(), &[0; 1 << 20]))?;
        browser.wait_for(&[MARKUP])?;
        assert!(browser.evaluate("document.getElementById('injected')")?.is_null(), "a key became markup");
        expect_ok(Client::open(address)?.put("/a\u{202e}b/key".as_bytes(), &[0; 1 << 20]))?;
        browser.wait_for(&[r"/a\u{202e}b/"])?;
        screenshot(&mut browser, "member-down", DESKTOP_WIDTH, "light")
    })?;

    let member_id = cluster.status(leader).and_then(|status| status.header).unwrap_or_default().member_id;
    let (action, alarm) = (pb::alarm_request::AlarmAction::Activate.into(), pb::AlarmType::Nospace.into());
    expect_ok(Client::open(address)?.alarm(&pb::AlarmRequest { action, member_id, alarm }))?;
    browser.wait_for(&[&format!("NOSPACE alarm on {}.", names[leader])])?;
    screenshot(&mut browser, "alarm-phone", PHONE_WIDTH, "dark")?;
    cluster.clear_alarms()?;

    // Another origin can neither read the report nor replace the backup report.
    browser.open(&format!("http://{}/version", addresses[follower]))?;
    browser.wait_for(&["etcdserver"])?;
    let post = format!(
        "{{ method: 'POST', headers: {{ 'Content-Type': 'application/json' }}, body: '{}' }}",
        backup_report(1, 1, 1)
    );
    for (path, options, is_allowed) in
        [("version", "{}", true), ("status/data", "{}", false), ("status/backup", &post, false)]
    {
        let outcome = browser.evaluate(&format!(
            "fetch('http://{address}/{path}', {options}).then(() => true, () => false)"
        ))?;
        assert_eq!(outcome, is_allowed, "a request for /{path} from another origin has the wrong outcome");
    }

    browser.open(&format!("http://{}/status/", addresses[follower]))?;
    browser.wait_for(&[&unreachable, &format!("the status page of {}", names[leader])])?;
    let link = browser.evaluate("document.querySelector('#lag-note a').href")?;
    assert_eq!(link, format!("http://{address}/status"), "the link to the leader is wrong");
    screenshot(&mut browser, "follower", DESKTOP_WIDTH, "light")?;

    enable_auth(address)?;
    browser.wait_for(&["Sign in"])?;
    assert!(!browser.text().contains(&names[leader]), "the login form shows data");
    sign_in(&mut browser, "root", "wrong", "the password is wrong")?;
    screenshot(&mut browser, "login", DESKTOP_WIDTH, "light")?;
    sign_in(&mut browser, "ann", SECRET, "does not have the root role")?;
    sign_in(&mut browser, "root", SECRET, "Sign out")?;
    // Setting a password invalidates the user's tokens, which the page cannot tell from their expiry.
    let change = serde_json::json!({ "name": "root", "password": SECRET });
    http(address, "/v3/auth/user/changepw", &login(address, "root")?, Some(&change))?;
    browser.wait_for(&["Your session has expired"])?;
    sign_in(&mut browser, "root", SECRET, "Sign out")?;

    cluster.kill(leader)?;
    browser.wait_for(&["No leader.", "1 of 3 voting members", "Start the members that are stopped"])?;
    screenshot(&mut browser, "no-quorum", DESKTOP_WIDTH, "dark")?;
    cluster.kill(follower)?;
    browser.wait_for(&[&format!("{} is not answering.", names[follower])])?;
    screenshot(&mut browser, "not-answering", DESKTOP_WIDTH, "light")?;
    assert!(browser.errors.is_empty(), "the page had errors: {:?}", browser.errors);
    Ok(())
}

/// Checks the page after two emptied members have founded a cluster, and after one of those has been emptied again.
#[test]
#[ignore = "needs Chromium"]
fn page_shows_another_founding_and_lost_data() -> Result<()> {
    let (mut browser, data) = (Browser::start()?, Scratch::new("status-page-lost")?);
    let mut cluster = Cluster::start(&subject::kontiki()?, Network::Loopback, data.path(), 3)?;
    let addresses = cluster.clients();
    cluster.stop(2)?;
    (0..2).try_for_each(|index| wipe(&mut cluster, index))?;
    (0..2).try_for_each(|index| cluster.launch(index))?;
    (0..2).try_for_each(|index| cluster.wait_ready(index))?;
    cluster.launch(2)?;
    assert_logs(&mut cluster, 2, OTHER_FOUNDING);
    for (index, headline) in
        [(2, "m0 and m1 belong to another founding"), (0, "m2 belongs to another founding")]
    {
        browser.open(&format!("http://{}/status", addresses[index]))?;
        browser.wait_for(&[headline, "Other founding", "kontiki recover --help"])?;
        assert!(!browser.text().to_lowercase().contains("unreachable"), "{}", browser.text());
    }

    browser.wait_for(&["The cluster serves no keys", "etcdctl member remove"])?;

    let foreign = backup_report(1, 50, 1);
    http(addresses[0], "/status/backup", "", Some(&foreign))?;
    browser.wait_for(&["The revision has fallen from 50 to 1.", "No backup of this founding"])?;

    cluster.kill(2)?;
    wipe(&mut cluster, 1)?;
    cluster.launch(1)?;
    browser.wait_for(&["m1 is repairing or verifying its data."])?;
    browser.open(&format!("http://{}/status", addresses[1]))?;
    browser.wait_for(&["m1 has lost its WAL or all its data."])?;
    assert!(browser.errors.is_empty(), "the page had errors: {:?}", browser.errors);
    Ok(())
}

/// Saves a picture of the page as `name`, in a window of this `width` and color `scheme`.
pub(super) fn screenshot(browser: &mut Browser, name: &str, width: u32, scheme: &str) -> Result<()> {
    let dir = scratch_root().join("status-page");
    std::fs::create_dir_all(&dir)?;
    browser.set_screen(width, scheme)?;
    browser.screenshot(&dir.join(format!("{name}.png")))?;
    assert_no_secret("the page", &browser.text());
    Ok(())
}

/// Submits the login form, and waits until the page shows `expected`.
fn sign_in(browser: &mut Browser, user: &str, password: &str, expected: &str) -> Result<()> {
    let fill = format!("form.elements.user.value = '{user}'; form.elements.password.value = '{password}'");
    browser.evaluate(&format!(
        "{{ const form = document.forms[0]; {fill}; form.querySelector('button').click() }}"
    ))?;
    browser.wait_for(&[expected])
}

/// Runs `work` while the member at `address` serves [`CLIENTS`] and a watch, and receives backup reports.
fn under_load(address: SocketAddr, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let mut threads =
            Vec::from(CLIENTS.map(|client| scope.spawn(move || send_requests(address, client, is_done))));
        threads.push(scope.spawn(move || watch_and_report(address, is_done)));
        // The work has a thread of its own, so that the load also stops after a failed assertion.
        let result = scope.spawn(work).join();
        is_done.store(true, Ordering::Relaxed);
        let result = result.unwrap_or_else(|payload| std::panic::resume_unwind(payload));
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a load thread does not panic"))
            .and(result)
    })
}

fn send_requests(address: SocketAddr, client: (&str, &str, u32, u32), is_done: &AtomicBool) -> Result<()> {
    let (agent, prefix, reads, writes) = client;
    let (mut client, value, started_at) = (Client::open(address)?, SECRET.repeat(150), Instant::now());
    let mut numbers = (0..2000).cycle();
    while !is_done.load(Ordering::Relaxed) {
        for at in 0..writes + reads {
            let key = format!("{prefix}{}", numbers.next().unwrap_or_default());
            let request = if at < writes {
                Request::grpc("/etcdserverpb.KV/Put", &requests::put(key, &*value).encode_to_vec())
            } else {
                let get = requests::get(format!("{prefix}0")).encode_to_vec();
                Request::grpc("/etcdserverpb.KV/Range", &get)
            };
            client.conn().exchange(&request.with("user-agent", agent))?;
        }
        // The pause varies slowly, so that the charts show something other than straight lines.
        let wave = (started_at.elapsed().as_secs_f64() / 3.0).sin();
        std::thread::sleep(Duration::from_secs_f64(0.04 + 0.012 * wave));
    }
    Ok(())
}

/// Acts like a backup process: it watches the keys, and reports its progress every second.
fn watch_and_report(address: SocketAddr, is_done: &AtomicBool) -> Result<()> {
    let mut watch = Watch::open_with(address, &Watch::request().with("user-agent", "kontiki-backup"))?;
    for (_, prefix, ..) in CLIENTS {
        watch.create(watch_range(prefix, format!("{prefix}~")))?;
    }
    let founding_id = Client::open(address)?.founding_id()?;
    let now_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    let (started_ms, mut reported_ms, mut revision) = (now_ms(), 0, 0);
    while !is_done.load(Ordering::Relaxed) {
        let header = watch.recv(Duration::from_millis(100))?.and_then(|response| response.header);
        revision = header.map_or(revision, |header| header.revision);
        if now_ms() >= reported_ms + 1000 {
            reported_ms = now_ms();
            let mut report = backup_report(founding_id, revision, reported_ms);
            report["snapshot_unix_ms"] = started_ms.into();
            http(address, "/status/backup", "", Some(&report))?;
        }
    }
    Ok(())
}
