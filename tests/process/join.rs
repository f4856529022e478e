//! Checks `--kontiki-join` with real processes: who may join, when a member is ready, and what clients notice.
//!
//! The simulator covers the faults. Readiness is read from `NOTIFY_SOCKET`, as systemd does.

use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::background::run_during;
use kontiki_tests::harness::certificates::{self, CertificateAuthority, IssuedCert};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::server::{Binary, READY, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::wire::Conn;

use crate::subject;

/// The time after which a join is considered to hang. It may wait for several others, and for a silence.
const JOIN_TIMEOUT: Duration = Duration::from_secs(180);

/// The longest time that a write may wait while members come and go.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(1);

/// A member with mutual TLS, and the socket on which it reports its readiness.
struct Host {
    name: String,
    server: Server,
    notify: UnixDatagram,
}

impl Host {
    fn peer_url(&self) -> String {
        format!("https://{}", self.server.site().peer())
    }

    fn wait_ready(&self) -> Result<()> {
        let mut state = [0; 32];
        let len = self.notify.recv(&mut state).with_context(|| self.server.log().join("\n"))?;
        ensure!(&state[..len] == b"READY=1", "{} has reported {state:?}", self.name);
        Ok(())
    }

    fn audit_log(&self) -> String {
        std::fs::read_to_string(self.server.site().data_dir().with_file_name("audit.log")).unwrap_or_default()
    }
}

/// The separate authorities of clients and of peers.
struct Pki {
    clients: CertificateAuthority,
    peers: CertificateAuthority,
    /// A peer's certificate that all members have on their revocation list.
    revoked: IssuedCert,
}

impl Pki {
    fn new() -> Pki {
        let peers = CertificateAuthority::new("peers");
        let revoked = peers.issue("member", &["127.0.0.1"]);
        Pki { clients: CertificateAuthority::new("clients"), peers, revoked }
    }

    /// Starts the first member, and enables authentication.
    fn found(&self) -> Result<Host> {
        let first = self.launch("m0", &[])?;
        first.wait_ready()?;
        let mut client = self.client(first.server.client())?;
        add_admin(&mut client, "root")?;
        call_auth(&mut client, "AuthEnable", &pb::AuthEnableRequest {})?;
        Ok(first)
    }

    /// Starts an empty member that joins `members`.
    fn launch(&self, name: &str, members: &[Host]) -> Result<Host> {
        self.launch_with(name, members, &self.peers.issue("member", &["127.0.0.1"]))
    }

    fn launch_with(&self, name: &str, members: &[Host], peer_certificate: &IssuedCert) -> Result<Host> {
        let mut site = Site::new("join")?;
        let dir = site.scratch().path().to_owned();
        let file = |name: &str| dir.join(name).display().to_string();
        let (client, peer) = (format!("https://{}", site.client()), format!("https://{}", site.peer()));
        let mut flags = vec![
            format!("--name={name}"),
            format!("--data-dir={}", site.data_dir().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--kontiki-join={}", members.iter().map(Host::peer_url).collect::<Vec<_>>().join(",")),
            format!("--kontiki-audit-log={}", file("audit.log")),
            format!("--peer-crl-file={}", file("peer-crl")),
            "--peer-cert-allowed-cn=member".to_owned(),
        ];
        std::fs::write(file("peer-crl"), self.peers.revoke(&[&self.revoked]))?;
        let own = self.clients.issue(name, &["localhost", "127.0.0.1"]);
        for (side, authority, issued) in [("", &self.clients, &own), ("peer-", &self.peers, peer_certificate)]
        {
            let (files, ca) = (issued.write(&dir, &format!("{side}own"))?, dir.join(format!("{side}ca.crt")));
            std::fs::write(&ca, authority.pem())?;
            let is_of_side = |flag: &String| flag.starts_with("--peer-") != side.is_empty();
            flags.extend(files.mutual_tls_flags(&ca).into_iter().filter(is_of_side));
        }
        let notify = UnixDatagram::bind(file("notify"))?;
        notify.set_read_timeout(Some(JOIN_TIMEOUT))?;
        let launcher = vec!["env".to_owned(), format!("NOTIFY_SOCKET={}", file("notify"))];
        let binary = Binary { launcher, ..subject::kontiki()? };
        flags.extend(binary.flags.iter().cloned());
        Ok(Host { name: name.to_owned(), server: Server::launch_with_args(&binary, site, &flags)?, notify })
    }

    /// Connects to `address` as the user `root`.
    fn client(&self, address: SocketAddr) -> std::io::Result<Client> {
        let config = certificates::client(&self.clients, Some(&self.clients.issue("root", &[])), &["h2"]);
        Conn::open_tls(address, &config).map(Client::from)
    }

    /// Checks that the members are exactly `hosts`, and that all are voters.
    fn assert_voters(&self, hosts: &[Host]) -> Result<()> {
        let listed = list(&mut self.client(hosts[0].server.client())?)?;
        let mut found: Vec<_> =
            listed.iter().map(|one| (one.name.clone(), one.peer_ur_ls.join(","), one.is_learner)).collect();
        let mut expected: Vec<_> =
            hosts.iter().map(|host| (host.name.clone(), host.peer_url(), false)).collect();
        found.sort();
        expected.sort();
        assert_eq!(found, expected);
        Ok(())
    }
}

fn list(client: &mut Client) -> Result<Vec<pb::Member>> {
    let request = pb::MemberListRequest { linearizable: true };
    Ok(expect_ok::<pb::MemberListResponse>(client.call("/etcdserverpb.Cluster/MemberList", &request))?
        .members)
}

#[track_caller]
fn assert_logs(server: &Server, text: &str) {
    assert!(server.wait_for_line(text, HANG_TIMEOUT), "no {text:?} in {:#?}", server.log());
}

/// Starts an empty member without TLS that joins `member`.
fn launch_plain(site: Site, member: &Server) -> Result<Server> {
    let flag = format!("--kontiki-join=http://{}", member.site().peer());
    Ok(Server::launch(&subject::kontiki()?, site, &["--name=new", &flag])?)
}

#[test]
fn only_a_valid_peer_with_a_free_name_joins_and_is_ready_as_a_voter() -> Result<()> {
    let pki = Pki::new();
    let mut hosts = vec![pki.found()?];
    let addresses = ["127.0.0.1"];
    let (of_client, misnamed) =
        (pki.clients.issue("member", &addresses), pki.peers.issue("other", &addresses));
    let rejected = [&of_client, &misnamed, &pki.revoked].map(|issued| pki.launch_with("m9", &hosts, issued));
    let namesake = pki.launch("m0", &hosts)?;
    hosts.push(pki.launch("m1", &hosts)?);

    hosts[1].wait_ready()?;
    pki.assert_voters(&hosts)?;
    for text in ["catching up as a learner", "joined the cluster as a voter"] {
        assert_logs(&hosts[1].server, text);
    }
    for method in ["/join/add", "/join/promote"] {
        let line = format!(r#""method":"{method}","outcome":"ok","certificate":"member""#);
        let is_audited = || hosts[0].audit_log().contains(&line);
        assert!(wait_until(HANG_TIMEOUT, is_audited).is_some(), "{}", hosts[0].audit_log());
    }
    let rejected = rejected.into_iter().map(|host| (host, "cannot ask a member"));
    for (host, text) in rejected.chain([(Ok(namesake), "name conflict")]) {
        let mut server = host?.server;
        assert_logs(&server, text);
        assert!(server.is_running() && !server.wait_for_line(READY, Duration::ZERO));
    }
    Ok(())
}

#[test]
fn waiting_joiner_picks_up_a_corrected_certificate() -> Result<()> {
    let pki = Pki::new();
    let mut hosts = vec![pki.found()?];
    hosts.push(pki.launch_with("m1", &hosts, &pki.revoked)?);
    assert_logs(&hosts[1].server, "cannot ask a member");
    let data_dir = hosts[1].server.site().data_dir();
    let dir = data_dir.parent().context("the data directory has no parent")?;
    pki.peers.issue("member", &["127.0.0.1"]).write(dir, "peer-own")?;
    hosts[1].wait_ready()?;
    pki.assert_voters(&hosts)
}

#[test]
fn cluster_with_logins_takes_only_listed_members_without_a_peer_certificate() -> Result<()> {
    let first = Server::start(&subject::kontiki()?, &["--kontiki-audit-log=stderr"])?;
    let mut client = Client::open(first.client())?;
    add_admin(&mut client, "root")?;
    call_auth(&mut client, "AuthEnable", &pb::AuthEnableRequest {})?;
    let mut client = log_in(first.client(), "root")?;

    let refused = launch_plain(Site::new("join")?, &first)?;
    assert_logs(&refused, "the cluster has refused the join");
    assert_logs(&first, r#""method":"/join","outcome":"denied""#);
    assert_eq!(list(&mut client)?.len(), 1);

    let site = refused.kill()?;
    let request = pb::MemberAddRequest { peer_ur_ls: vec![site.url(site.peer())], is_learner: false };
    expect_ok::<pb::MemberAddResponse>(client.call("/etcdserverpb.Cluster/MemberAdd", &request))?;
    assert_logs(&launch_plain(site, &first)?, READY);
    Ok(())
}

#[test]
fn joiner_of_an_etcd_cluster_exits_and_names_the_manual_steps() -> Result<()> {
    let etcd = Server::start(&Binary::etcd()?, &[])?;
    let mut joiner = launch_plain(Site::new("join")?, &etcd)?;
    assert_logs(&joiner, "etcdctl member add");
    assert!(wait_until(HANG_TIMEOUT, || !joiner.is_running()).is_some());
    Ok(())
}

/// Writes new keys to the member at `target` until `done` is set. Returns their number, and the longest wait for one.
fn write_until(done: &AtomicBool, pki: &Pki, target: &Mutex<SocketAddr>) -> Result<(i64, Duration)> {
    let (mut count, mut wait_max) = (0, Duration::ZERO);
    let mut connection: Option<(SocketAddr, Client)> = None;
    while !done.load(Ordering::Relaxed) {
        // The lock keeps the member in place for this write.
        let address = target.lock().expect("no thread has panicked");
        if connection.as_ref().is_none_or(|(connected, _)| *connected != *address) {
            connection = Some((*address, pki.client(*address)?));
        }
        let (_, client) = connection.as_mut().expect("it has just been opened");
        let started = Instant::now();
        while let Err(status) = client.put(format!("key/{count}").as_bytes(), &[0; 256])? {
            ensure!(started.elapsed() < HANG_TIMEOUT, "a write keeps failing with {status:?}");
        }
        wait_max = wait_max.max(started.elapsed());
        count += 1;
        drop(address);
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok((count, wait_max))
}

#[test]
#[ignore = "depends on real timers, and takes minutes"]
fn one_member_grows_to_five_and_every_host_is_replaced_under_load() -> Result<()> {
    let pki = Pki::new();
    let mut hosts = vec![pki.found()?];
    let target = Mutex::new(hosts[0].server.client());
    let grow_and_replace = || {
        let joiners = (1..5).map(|number| pki.launch(&format!("m{number}"), &hosts));
        hosts.extend(joiners.collect::<Result<Vec<_>>>()?);
        hosts[1..].iter().try_for_each(Host::wait_ready)?;
        pki.assert_voters(&hosts)?;
        for number in 0..5 {
            let mut old = hosts.remove(0);
            *target.lock().expect("no thread has panicked") = hosts[0].server.client();
            // Some hosts are lost, and the others are removed after their successor has joined.
            if number % 2 == 0 {
                old.server.kill()?;
                hosts.push(pki.launch(&old.name, &hosts)?);
                hosts[4].wait_ready()?;
            } else {
                hosts.push(pki.launch(&format!("n{number}"), &hosts)?);
                hosts[4].wait_ready()?;
                let mut client = pki.client(hosts[0].server.client())?;
                let listed = list(&mut client)?.into_iter().find(|member| member.name == old.name);
                let request = pb::MemberRemoveRequest { id: listed.context("the member is not listed")?.id };
                expect_ok::<pb::MemberRemoveResponse>(
                    client.call("/etcdserverpb.Cluster/MemberRemove", &request),
                )?;
                wait_until(HANG_TIMEOUT, || !old.server.is_running())
                    .context("a removed member keeps running")?;
            }
            pki.assert_voters(&hosts)?;
        }
        Ok(())
    };
    let ((count, wait_max), ()) = run_during(|done| write_until(done, &pki, &target), grow_and_replace)?;
    for host in &hosts {
        let request = pb::RangeRequest { count_only: true, ..range("key/", "key0") };
        assert_eq!(
            expect_ok(pki.client(host.server.client())?.range(&request))?.count,
            count,
            "{}",
            host.name
        );
    }
    println!("the longest of {count} writes took {wait_max:?}");
    assert!(wait_max <= WRITE_WAIT_MAX);
    Ok(())
}
