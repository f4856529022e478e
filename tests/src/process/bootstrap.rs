//! First starts of members: how they find each other, who is turned away, and what becomes of one whose cluster is lost.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::differential::build::get;
use crate::harness::certificates::{Authority, Files};
use crate::harness::client::Client;
use crate::harness::cluster::Cluster;
use crate::harness::network::Network;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::scratch::{Scratch, free_ports};
use crate::harness::server::{Binary, READY, START_MAX, Server, Site};

use super::{Failure, Verdict, answered, ensure};

/// Someone who must refuse to start does so within this: it may ask others first.
const REFUSED_WITHIN: Duration = Duration::from_secs(20);

/// How often a race at the first start is run.
const FIRST_STARTS: usize = 10;

/// Runs all; etcd takes part if it is built.
pub fn run(binary: &Binary) -> Verdict {
    the_first_client_finds_the_members_urls(binary)?;
    at_a_registry(binary)?;
    by_unix_sockets(binary)?;
    again_and_alone(binary)?;
    let strangers = match Binary::etcd() {
        Ok(etcd) => {
            beside_etcd(binary, &etcd)?;
            "etcd and Kontiki refused each other"
        }
        Err(_) => "etcd is not built and took no part",
    };
    Ok(format!(
        "two members met at a registry and a third found it full; two spoke by unix sockets; who lost its data could not \
         found again; one of three went on alone; {strangers}"
    ))
}

/// Flags of a member at `site`, without word of the others.
fn flags_of(site: &Site, name: &str, more: &[&str]) -> Vec<String> {
    let place =
        site.flags().into_iter().filter(|flag| !flag.starts_with("--name") && !flag.contains("cluster="));
    place.chain([format!("--name={name}")]).chain(more.iter().map(|&flag| flag.to_owned())).collect()
}

fn launch(binary: &Binary, name: &str, more: &[&str]) -> Result<Server, Failure> {
    let site = Site::new("founding")?;
    let flags =
        flags_of(&site, name, more).into_iter().chain(binary.flags.iter().cloned()).collect::<Vec<_>>();
    Ok(Server::launch_alone(binary, site, &flags)?)
}

/// Waits for the end of a server that must not serve; its last word must contain `why`.
fn must_refuse(mut server: Server, why: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + REFUSED_WITHIN;
    while server.is_running() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
    }
    // Its last line may still be in the pipe.
    ensure(!server.is_running() && server.wait_for_line(why, REFUSED_WITHIN), || {
        format!("a server should have ended with {why:?}: {:?}", server.log())
    })
}

/// Whoever waits at the port before the member is ready must not be told that it has no endpoint. That was a race.
fn the_first_client_finds_the_members_urls(binary: &Binary) -> Result<(), Failure> {
    for _ in 0..FIRST_STARTS {
        let (server, begun) = (Server::launch(binary, Site::new("founding")?, &[])?, Instant::now());
        while TcpStream::connect(server.client()).is_err() {
            ensure(begun.elapsed() < START_MAX, || format!("it does not listen: {:?}", server.log()))?;
            std::thread::sleep(Duration::from_millis(1));
        }
        let members = members_of(server.client())?;
        ensure(!members[0].client_ur_ls.is_empty(), || format!("not published yet: {members:?}"))?;
    }
    Ok(())
}

/// Members that know nobody meet at an etcd, which is one of ours here. One of them comes by TLS, with a certificate; who
/// trusts another authority does not get in.
fn at_a_registry(binary: &Binary) -> Result<(), Failure> {
    let (mut site, [port], authority) = (Site::new("registry")?, free_ports()?, Authority::new("ours"));
    let dir = site.scratch().path().to_owned();
    let Files { certificate, key } = authority.issue("both", &["127.0.0.1"]).write(&dir, "both")?;
    let [ours, others] = ["ours.crt", "others.crt"].map(|name| dir.join(name));
    std::fs::write(&ours, authority.pem())?;
    std::fs::write(&others, Authority::new("others").pem())?;
    let [certificate, key, ours, others] = [&certificate, &key, &ours, &others].map(|path| path.display());
    let flags: [&str; 4] = [
        &format!("--listen-client-urls=http://{},https://127.0.0.1:{port}", site.client()),
        &format!("--cert-file={certificate}"),
        &format!("--key-file={key}"),
        &format!("--trusted-ca-file={ours}"),
    ];
    let registry = Server::start_at(binary, site, &flags).map_err(|(error, _)| error)?;
    put(registry.client(), "/_etcd/registry/raft-of-two/_config/size", "2")?;

    let token = "--discovery-token=raft-of-two";
    let plain = [token, &format!("--discovery-endpoints=http://{}", registry.client())];
    let securely = |name, trusted| {
        let flags = [
            token,
            &format!("--discovery-endpoints=127.0.0.1:{port}"),
            &format!("--discovery-cert={certificate}"),
            &format!("--discovery-key={key}"),
            &format!("--discovery-cacert={trusted}"),
        ];
        launch(binary, name, &flags)
    };
    let wary = securely("wary", others)?;
    ensure(wary.wait_for_line("certificate", START_MAX), || format!("it trusts anybody: {:?}", wary.log()))?;
    must_be_one_cluster(&[launch(binary, "a", &plain)?, securely("b", ours)?])?;
    must_refuse(launch(binary, "c", &plain)?, "discovery: cluster is full")
}

/// Peer URLs may be names in the file system.
fn by_unix_sockets(binary: &Binary) -> Result<(), Failure> {
    let scratch = Scratch::new("sockets")?;
    // What is advertised must look like a host and a port, as in etcd, and is a name in the working directory.
    let launcher = ["env", "-C", &scratch.path().display().to_string()].map(str::to_owned).to_vec();
    let binary = &Binary { launcher, path: binary.path.canonicalize()?, ..binary.clone() };
    let member = |name, number| {
        let flags = [
            &format!("--listen-peer-urls=unix://localhost:{number}"),
            &format!("--initial-advertise-peer-urls=unix://localhost:{number}"),
            "--initial-cluster=a=unix://localhost:1,b=unix://localhost:2",
        ];
        launch(binary, name, &flags)
    };
    must_be_one_cluster(&[member("a", 1)?, member("b", 2)?])
}

fn must_be_one_cluster(members: &[Server; 2]) -> Result<(), Failure> {
    for member in members {
        ensure(member.wait_for_line(READY, START_MAX), || format!("not ready: {:?}", member.log()))?;
    }
    put(members[0].client(), "written", "at a")?;
    ensure(value_of(members[1].client(), "written")? == Some("at a".into()), || "b does not know it".into())
}

/// Who lost its data cannot found the cluster again; who lost the others can go on alone.
fn again_and_alone(binary: &Binary) -> Result<(), Failure> {
    let scratch = Scratch::new("founding")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    let clients = cluster.clients();
    put(clients[0], "written", "by three")?;
    cluster.kill(2)?;
    std::fs::remove_dir_all(cluster.members()[2].dir().join("data"))?;
    cluster.launch(2)?;
    let process = cluster.members()[2].process().expect("it was launched");
    let ended = process.wait(REFUSED_WITHIN)?;
    let log = process.lines();
    ensure(ended.is_some() && log.iter().any(|line| line.contains("has already been bootstrapped")), || {
        format!("a founder without its data should not have started: {log:?}")
    })?;
    cluster.kill(1)?;
    cluster.stop(0)?;
    let mut alone = binary.clone();
    alone.flags.push("--force-new-cluster".to_owned());
    cluster.use_binary(alone);
    cluster.launch(0)?;
    cluster.wait_ready(0)?;
    ensure(value_of(clients[0], "written")? == Some("by three".into()), || "its data is gone".into())?;
    let members = members_of(clients[0])?;
    ensure(members.len() == 1, || format!("it is not alone: {members:?}"))?;
    put(clients[0], "written", "by one")
}

/// Neither belongs to a cluster of the other's kind, and both say why.
fn beside_etcd(binary: &Binary, etcd: &Binary) -> Result<(), Failure> {
    let theirs = Server::start(etcd, &[])?;
    for state in ["new", "existing"] {
        let guest = launch_beside(binary, &theirs, state)?;
        must_refuse(guest, "is a member of an etcd cluster")?;
    }
    let ours = Server::start(binary, &[])?;
    let members = page(ours.site().peer(), "/members")?;
    let is_list = members.contains("X-Etcd-Cluster-Id: ") && members.contains(r#""peerURLs":["http://"#);
    ensure(is_list, || format!("/members of the peer port: {members}"))?;
    let guest = launch_beside(etcd, &ours, "new")?;
    let told = guest.wait_for_line("due to server version incompatibility", REFUSED_WITHIN);
    ensure(told, || format!("an etcd was not told why: {:?}", guest.log()))
}

/// Launches a server that believes `other` to be the second member of its cluster.
fn launch_beside(binary: &Binary, other: &Server, state: &str) -> Result<Server, Failure> {
    let site = Site::new("founding")?;
    let both = format!("--initial-cluster=m0=http://{},b=http://{}", other.site().peer(), site.peer());
    let state = format!("--initial-cluster-state={state}");
    let flags = flags_of(&site, "b", &[&both, &state]);
    Ok(Server::launch_alone(binary, site, &flags)?)
}

fn members_of(address: SocketAddr) -> Result<Vec<pb::Member>, Failure> {
    let list: pb::MemberListResponse = answered(
        Client::open(address)?.call("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest::default()),
    )?;
    Ok(list.members)
}

fn page(address: SocketAddr, path: &str) -> Result<String, Failure> {
    let mut stream = TcpStream::connect(address)?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

fn put(address: SocketAddr, key: &str, value: &str) -> Result<(), Failure> {
    let answer = Client::open(address)?.put(key.as_bytes(), value.as_bytes())?;
    answer.map(drop).map_err(|status| Failure::Wrong(format!("{key} cannot be put: {status:?}")))
}

fn value_of(address: SocketAddr, key: &str) -> Result<Option<String>, Failure> {
    let answer = Client::open(address)?.range(&get(key))?;
    let answer = answer.map_err(|status| Failure::Wrong(format!("{key} cannot be read: {status:?}")))?;
    Ok(answer.kvs.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned()))
}
