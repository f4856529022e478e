//! Checks the commands with TLS and authentication, and the advice that they give for each common mistake.

use std::fs;
use std::net::SocketAddr;

use anyhow::Result;

use kontiki_tests::harness::certificates::CertificateAuthority;
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::{Outcome, Shell, Tools, without_fsync};

const LOGINS_METRIC: &str = r#"grpc_server_started_total{grpc_method="Authenticate""#;

/// Enables authentication, with the user `root` and the read-only user `reader`. Both have the password
/// `pw`.
pub(super) fn enable_auth(shell: &Shell<'_>) -> Result<()> {
    [
        "user add root:pw",
        "user grant-role root root",
        "user add reader:pw",
        "role add reader",
        "role grant-permission reader read k --prefix",
        "user grant-role reader reader",
        "auth enable",
    ]
    .iter()
    .try_for_each(|line| shell.etcdctl(line).map(drop))
}

/// Logs in as `reader`, and returns the token.
pub(super) fn reader_token(address: SocketAddr) -> Result<String> {
    let request = AuthenticateRequest { name: "reader".into(), password: "pw".into() };
    let response: AuthenticateResponse =
        expect_ok(Client::open(address)?.call("/etcdserverpb.Auth/Authenticate", &request))?;
    Ok(response.token)
}

test_against_each_server!(tls_and_logins_work_and_mistakes_get_advice);

fn tls_and_logins_work_and_mistakes_get_advice(tools: &Tools, binary: &Binary) -> Result<()> {
    let (scratch, authority) = (Scratch::new("commands-tls")?, CertificateAuthority::new("test CA"));
    let ca = scratch.path().join("ca.crt");
    fs::write(&ca, authority.pem())?;
    let own = authority.issue("server", &["127.0.0.1"]).write(scratch.path(), "server")?;
    let client = authority.issue("nobody", &[]).write(scratch.path(), "client")?;
    let (site, [port]) = (Site::new("commands")?, free_ports()?);
    let (plain, secure) = (site.client(), format!("127.0.0.1:{port}"));
    let flags = [
        format!("--listen-client-urls=http://{plain},https://{secure}"),
        format!("--cert-file={}", own.certificate.display()),
        format!("--key-file={}", own.key.display()),
        format!("--trusted-ca-file={}", ca.display()),
        "--client-cert-auth".to_owned(),
        "--bcrypt-cost=4".to_owned(),
    ];
    let server =
        Server::start_at(binary, site, &flags.each_ref().map(String::as_str)).map_err(|(error, _)| error)?;
    for address in [plain.to_string(), secure.clone()] {
        let is_serving = |line: &String| line.contains("serving client traffic") && line.contains(&address);
        wait_until(HANG_TIMEOUT, || server.log().iter().any(is_serving));
    }

    let trust = format!("--cacert {}", ca.display());
    let identity = format!("--cert {} --key {}", client.certificate.display(), client.key.display());
    let tls = format!("--endpoints {secure} {trust} {identity}");
    // A user is accepted while authentication is still disabled.
    tools.with(format!("{tls} --user root:pw")).kontiki("put k v")?.succeeds();
    enable_auth(&tools.with(format!("--endpoints {plain}")))?;
    for (flags, advice) in [
        (format!("--endpoints {secure}"), "use an https:// endpoint"),
        (format!("--endpoints https://{plain}"), "Try an http:// endpoint"),
        (format!("--endpoints https://{secure}"), "with --cacert"),
        (format!("--endpoints localhost:{port} {trust}"), "the server's certificate lists"),
        (format!("--endpoints {secure} {trust}"), "--cert and --key"),
        (format!("--endpoints {plain}"), "Give a user with --user"),
        (format!("{tls} --user root:wrong"), "Check the name and the password"),
        (format!("{tls} --user reader:pw"), "grant the permission"),
    ] {
        let outcome = tools.with(flags).kontiki("put k other")?.fails_with(advice);
        outcome.require(
            |outcome| !outcome.stderr.contains("may not have been"),
            "know that nothing was written",
        );
    }

    let reader = tools.with(format!("{tls} --user reader --password pw"));
    reader.kontiki("get k")?.prints("k\nv\n");
    reader.kontiki("du k")?.succeeds();
    reader.kontiki("status")?.succeeds().mentions("leader");
    reader.kontiki("watch other")?.fails_with("permission denied");
    let watch = reader.spawn("watch k --rev 1")?;
    assert!(watch.wait_for_line("PUT", HANG_TIMEOUT), "the watch printed {:?}", watch.lines());

    let mut command = tools.with("").command(&tools.kontiki.path, "get k");
    command.env("ETCDCTL_ENDPOINTS", plain.to_string()).env("ETCDCTL_AUTH_JWT_TOKEN", reader_token(plain)?);
    Outcome::new("get k, with variables", command.output()?).prints("k\nv\n");

    let root = tools.with(format!("{tls} --user root:pw"));
    root.kontiki("bench get --keys 10 --seconds 1 --connections 2")?.succeeds().mentions("Throughput");
    let denied = reader.kontiki("bench put")?.fails_with("permission denied");
    denied.require(|outcome| outcome.stdout.is_empty(), "report no throughput");
    Ok(())
}

/// Checks that a password that is given with a TLS endpoint does not reach a member that advertises no such
/// URL.
#[test]
fn password_is_not_sent_to_a_member_without_tls() -> Result<()> {
    let tools = Tools::find()?;
    let (scratch, [port]) = (Scratch::new("commands-advertised")?, free_ports()?);
    let binary = without_fsync(tools.kontiki.clone()).with_flags(&["--bcrypt-cost=4"]);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 2)?;
    let (first, second) = (cluster.clients()[0], cluster.clients()[1]);
    let plain = tools.with(format!("--endpoints {first}"));
    plain.kontiki_until("status", Outcome::has_succeeded)?;
    let urls = format!("--listen-client-urls=http://{first},https://127.0.0.1:{port}");
    cluster.use_binary(binary.with_flags(&[&urls, "--auto-tls"]));
    cluster.kill(0)?;
    cluster.launch(0)?;
    cluster.wait_ready(0)?;

    let secure =
        tools.with(format!("--endpoints 127.0.0.1:{port} --insecure-skip-tls-verify --user root:pw"));
    let bundle = |name: &str| -> Result<Outcome> {
        let outcome = secure.kontiki(&format!("debug bundle -o {}", scratch.path().join(name).display()))?;
        Ok(outcome.exits_partially_with("without TLS"))
    };
    // While authentication is disabled, the other member is asked without the password.
    secure.kontiki_until("status", Outcome::has_succeeded)?;
    bundle("disabled")?;
    enable_auth(&plain)?;
    secure.kontiki("status")?.fails_with("without TLS");
    secure.kontiki("top")?.exits_partially_with("without TLS");
    bundle("enabled")?;
    let metrics = http_get(second, "/metrics")?;
    let logins = metrics.lines().find(|line| line.starts_with(LOGINS_METRIC));
    assert!(logins.is_some_and(|line| line.ends_with(" 0")), "a password was exposed: {logins:?}");
    Ok(())
}
