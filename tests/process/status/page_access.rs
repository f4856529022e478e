//! Checks in Chromium what the status page says when the way to a member fails: behind `kontiki status --web`, with separate
//! ports for HTTP, and at the login form.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::browser::Browser;
use super::page::{DESKTOP_WIDTH, screenshot};
use super::{SECRET, configure, enable_auth, http};
use crate::subject;

/// Starts `kontiki status --web` on `port`, and returns it with the URL of the first member that has responded.
fn start_proxy(
    binary: &Binary,
    port: u16,
    endpoints: &[SocketAddr],
    flags: &[&str],
) -> Result<(Process, String)> {
    let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
    let (port, endpoints) = (format!("--web-port={port}"), format!("--endpoints={}", endpoints.join(",")));
    let proxy = binary.spawn([&["status", "--web", &port, &endpoints], flags].concat())?;
    proxy.wait_for_line("http://127.0.0.1:", HANG_TIMEOUT);
    let url = proxy.lines().into_iter().find(|line| line.starts_with("http://") && line.ends_with("/status"));
    let url = url.with_context(|| format!("the proxy has printed no URL: {:?}", proxy.lines()))?;
    Ok((proxy, url))
}

/// Logs in as root with `password`, and posts `body` to `path`. It tries again until the cluster has a leader.
fn call_as_root(address: SocketAddr, password: &str, path: &str, body: &Value) -> Result<()> {
    let call = || -> Result<u16> {
        let (_, login) =
            http(address, "/status/login", "", Some(&json!({ "name": "root", "password": password })))?;
        let login: Value = serde_json::from_str(&login)?;
        Ok(http(address, path, login["token"].as_str().context("no token")?, Some(body))?.0)
    };
    wait_until(HANG_TIMEOUT, || call().is_ok_and(|status| status == 200))
        .map(drop)
        .with_context(|| format!("{path} fails"))
}

/// Returns a script that evaluates to the link to the member `name` in the table.
fn link_to(name: &str) -> String {
    format!("[...document.querySelectorAll('#members td a')].find(link => link.textContent == '{name}')")
}

#[track_caller]
fn assert_lacks(browser: &mut Browser, texts: &[&str]) {
    let shown = browser.text();
    assert!(!texts.iter().any(|text| shown.contains(text)), "the page shows one of {texts:?}:\n{shown}");
}

#[test]
#[ignore = "needs Chromium"]
fn page_behind_the_proxy_names_the_cause_of_each_failure() -> Result<()> {
    let (mut browser, data, binary) = (Browser::start()?, Scratch::new("status-proxy")?, subject::kontiki()?);
    let mut cluster = Cluster::start(&configure(&binary), Network::Loopback, data.path(), 3)?;
    let leader = cluster.wait_leader()?;
    let (addresses, [follower, survivor]) = (cluster.clients(), [(leader + 1) % 3, (leader + 2) % 3]);
    enable_auth(addresses[leader])?;
    let ([port], user) = (free_ports()?, format!("--user=root:{SECRET}"));
    let (mut proxy, url) = start_proxy(&binary, port, &[addresses[leader]], &[&user])?;
    browser.open(&url)?;
    browser.wait_for(&["Healthy.", "Leader"])?;

    proxy.kill()?;
    browser.wait_for(&["\"kontiki status --web\" is not answering."])?;
    let (_proxy, url) = start_proxy(&binary, port, &[addresses[leader], addresses[survivor]], &[&user])?;
    browser.wait_for(&["This URL is no longer valid.", "Open the whole URL"])?;
    assert_lacks(&mut browser, &["root role", "Sign in"]);

    browser.open(&url)?;
    browser.wait_for(&["Healthy."])?;
    let survivor_url = browser.evaluate(&format!("{}.href", link_to(&format!("m{survivor}"))))?;
    // Setting a password invalidates the proxy's token, so it has to log in again.
    let set_password = |old: &str, new: &str| {
        call_as_root(
            addresses[survivor],
            old,
            "/v3/auth/user/changepw",
            &json!({ "name": "root", "password": new }),
        )
    };
    set_password(SECRET, "other")?;
    browser.wait_for(&["rejects the credentials", "authentication failed"])?;
    set_password("other", SECRET)?;
    browser.wait_for(&["Healthy."])?;

    cluster.kill(leader)?;
    browser.wait_for(&[&format!("m{leader} is not answering."), "Connection refused"])?;
    assert_lacks(&mut browser, &["cannot report", "\\u{", "Leader"]);
    screenshot(&mut browser, "proxy-not-answering", DESKTOP_WIDTH, "light")?;

    set_password(SECRET, SECRET)?;
    cluster.kill(follower)?;
    browser.open(survivor_url.as_str().unwrap_or_default())?;
    browser.wait_for(&[&format!("m{survivor} has no leader."), "Signing in needs a quorum"])?;
    assert_lacks(&mut browser, &["not answering"]);
    screenshot(&mut browser, "proxy-no-quorum", DESKTOP_WIDTH, "light")?;
    assert!(browser.errors.is_empty(), "the page had errors: {:?}", browser.errors);
    Ok(())
}

#[test]
#[ignore = "needs Chromium"]
fn links_lead_to_the_http_ports_and_keep_the_focus() -> Result<()> {
    let (mut browser, data, binary) = (Browser::start()?, Scratch::new("status-links")?, subject::kontiki()?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, data.path(), 3)?;
    let [proxy_port, other_port, ports @ ..] = free_ports::<5>()?;
    let addresses = ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    for (index, address) in addresses.iter().enumerate() {
        cluster
            .use_binary(binary.clone().with_flags(&[&format!("--listen-client-http-urls=http://{address}")]));
        cluster.stop(index)?;
        cluster.launch(index)?;
        cluster.wait_ready(index)?;
    }
    browser.open(&format!("http://{}/status", addresses[0]))?;
    browser.wait_for(&["Healthy."])?;
    for (name, address) in [("m1", addresses[1]), ("m2", addresses[2])] {
        let expected = format!("http://{address}/status");
        browser.wait_until(&format!("{}?.href == '{expected}'", link_to(name)))?;
    }

    browser.evaluate(&format!("{}.focus()", link_to("m2")))?;
    cluster.kill(2)?;
    browser.wait_for(&["m2 is unreachable."])?;
    assert_eq!(
        browser.evaluate(&format!("document.activeElement == {}", link_to("m2")))?,
        true,
        "the focus is lost"
    );

    // One proxy is given the member that is down, and the other has to learn its URL from the report.
    let proxies = [
        start_proxy(&binary, proxy_port, &addresses, &[])?,
        start_proxy(&binary, other_port, &addresses[..1], &[])?,
    ];
    cluster.launch(2)?;
    for (_, url) in &proxies {
        browser.open(url)?;
        browser.wait_for(&["Healthy."])?;
        browser.evaluate(&format!("{}.click()", link_to("m2")))?;
        browser.wait_for(&["Kontiki m2", "Healthy."])?;
    }
    assert!(browser.errors.is_empty(), "the page had errors: {:?}", browser.errors);
    Ok(())
}

#[test]
#[ignore = "needs Chromium"]
fn login_form_shows_a_lost_quorum_and_goes_when_authentication_is_disabled() -> Result<()> {
    let (mut browser, data) = (Browser::start()?, Scratch::new("status-form")?);
    let mut cluster = Cluster::start(&configure(&subject::kontiki()?), Network::Loopback, data.path(), 2)?;
    let address = cluster.clients()[0];
    enable_auth(address)?;
    browser.open(&format!("http://{address}/status"))?;
    browser.wait_for(&["Sign in"])?;
    browser
        .evaluate("{ const { user } = document.forms[0].elements; user.value = 'typed'; user.focus() }")?;

    cluster.kill(1)?;
    browser.wait_for(&["Sign in", "m0 has no leader.", "Signing in needs a quorum"])?;
    screenshot(&mut browser, "login-no-quorum", DESKTOP_WIDTH, "light")?;
    assert_eq!(
        browser.evaluate("document.activeElement.value")?,
        "typed",
        "a refresh has disturbed the form"
    );
    cluster.launch(1)?;
    browser.wait_until("document.querySelector('#banner').hidden")?;

    call_as_root(address, SECRET, "/v3/auth/disable", &json!({}))?;
    browser.wait_for(&["Healthy."])?;
    assert_lacks(&mut browser, &["Sign in"]);
    assert!(browser.errors.is_empty(), "the page had errors: {:?}", browser.errors);
    Ok(())
}
