//! The servers that take part in a comparison, and how to start them and connect to them.
//!
//! A contender is a server program together with its flags: Kontiki, etcd, Redis or ZooKeeper. The same
//! program can take part more than once with different flags.

use std::error::Error;
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::certificates::CertificateAuthority;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, Server, Site, StartError};
use load::{LoadConnection, Plan, Summary, Target, UnaryConnection, Workload, run_on_connections};

use super::pipeline::Pipeline;
use super::redis::{self, Resp};
use super::zookeeper::{self, Jute};

/// The name of the Kontiki binary under test in reports.
pub const KONTIKI: &str = "Kontiki";
/// The name in reports of the second Kontiki binary that `--baseline` adds.
pub const BASELINE: &str = "Kontiki baseline";
/// The name in reports of the main reference, which is etcd 3.7 unless `--reference` names another release.
pub const ETCD: &str = "etcd";
/// The name of that etcd with `--unsafe-no-fsync`, which acknowledges writes before they are durable.
pub const NO_FSYNC: &str = "etcd, no fsync";
/// The name of Redis in reports.
pub(super) const REDIS: &str = "Redis";
/// The name of ZooKeeper in reports.
const ZOOKEEPER: &str = "ZooKeeper";
/// The name of etcd 3.6 in reports.
pub(super) const ETCD_36: &str = "etcd 3.6";
/// The name of Kontiki with `--kontiki-threads=2` in reports.
pub(super) const TWO_EXECUTORS: &str = "Kontiki, 2 executors";

/// The flags for every server that implements the etcd API. The quota of 32 GiB is large enough for
/// everything that a round writes without a compaction.
pub(super) const ETCD_FLAGS: [&str; 1] = ["--quota-backend-bytes=34359738368"];
/// How long Redis and ZooKeeper may take to start. The JVM needs a second or two.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A server that takes part in a comparison. It is started afresh for each round.
#[derive(Clone, Debug)]
pub struct Contender {
    /// The executable, its flags and its name in reports.
    pub binary: Binary,
    /// The protocol that the server implements.
    pub protocol: Protocol,
    /// Whether the server runs only the basic put and get scenarios of the `throughput` part, and no other
    /// part.
    pub basic_only: bool,
}

/// The client protocol of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The etcd v3 gRPC API.
    Etcd,
    /// RESP, the Redis protocol.
    Redis,
    /// ZooKeeper's client protocol.
    ZooKeeper,
}

/// The error for an optional contender that is not installed on this machine.
#[derive(Debug, thiserror::Error)]
#[error("{name} is not installed (Debian: apt-get install {packages})")]
pub struct NotInstalled {
    name: &'static str,
    packages: &'static str,
}

impl Contender {
    /// Returns a contender that implements the etcd API and runs all scenarios.
    pub fn with_etcd_api(name: &str, binary: Binary) -> Contender {
        let binary = Binary { name: name.to_owned(), ..binary };
        Contender { binary, protocol: Protocol::Etcd, basic_only: false }
    }

    /// Returns a copy of this contender with a new name and one more flag. The copy runs only the basic
    /// scenarios.
    pub fn with_flag(&self, name: &str, flag: &str) -> Contender {
        let mut other = Contender { basic_only: true, ..self.clone() };
        other.binary.name = name.to_owned();
        other.binary.flags.push(flag.to_owned());
        other
    }

    /// Returns Redis as a contender.
    ///
    /// # Errors
    ///
    /// Returns an error if `redis-server` is not in `PATH`.
    pub fn redis() -> Result<Contender, NotInstalled> {
        Contender::installed(REDIS, Protocol::Redis, find_in_path("redis-server"), "redis-server")
    }

    /// Returns ZooKeeper as a contender.
    ///
    /// # Errors
    ///
    /// Returns an error if `java` is not in `PATH` or Debian's ZooKeeper package is not installed.
    pub fn zookeeper() -> Result<Contender, NotInstalled> {
        let java = find_in_path("java").filter(|_| Path::new(ZOOKEEPER_JAR).exists());
        Contender::installed(ZOOKEEPER, Protocol::ZooKeeper, java, "zookeeper default-jre-headless")
    }

    fn installed(
        name: &'static str,
        protocol: Protocol,
        program: Option<PathBuf>,
        packages: &'static str,
    ) -> Result<Contender, NotInstalled> {
        let binary = program.and_then(|path| Binary::at(name, &path, "").ok());
        Ok(Contender { binary: binary.ok_or(NotInstalled { name, packages })?, protocol, basic_only: true })
    }

    /// Returns whether this is the Kontiki binary under test or the baseline. Both go through exactly the
    /// same steps, so that their results are comparable.
    pub(super) fn is_kontiki(&self) -> bool {
        [KONTIKI, BASELINE].contains(&self.binary.name.as_str())
    }

    /// Starts the server with an empty data directory and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Returns an error if the server cannot be started or does not become ready in time.
    pub fn start(&self) -> Result<RunningServer, StartError> {
        let server = match self.protocol {
            Protocol::Etcd => Server::start(&self.binary, &ETCD_FLAGS)?,
            Protocol::Redis | Protocol::ZooKeeper => {
                let site = Site::new(&self.binary.name)?;
                let args = self.args(&site)?;
                let server = Server::launch_with_args(&self.binary, site, &args)?;
                wait_ready(&server, self.protocol)?;
                server
            }
        };
        Ok(RunningServer { server, protocol: self.protocol, tls_target: None })
    }

    /// Starts the server like [`Contender::start`]. A server that implements the etcd API also gets a second
    /// client port with TLS.
    ///
    /// # Errors
    ///
    /// Returns an error if the certificates cannot be created or the server cannot be started.
    pub fn start_with_tls(&self) -> Result<RunningServer, Box<dyn Error>> {
        if self.protocol != Protocol::Etcd {
            return Ok(self.start()?);
        }
        let mut site = Site::new(&self.binary.name)?;
        let authority = CertificateAuthority::new("benches");
        let files =
            authority.issue("server", &["localhost", "127.0.0.1"]).write(site.scratch().path(), "server")?;
        let [port] = free_ports()?;
        let address = SocketAddr::new(site.client().ip(), port);
        let tls = [
            format!("--listen-client-urls=http://{},https://{address}", site.client()),
            format!("--cert-file={}", files.certificate.display()),
            format!("--key-file={}", files.key.display()),
        ];
        let flags = tls.iter().map(String::as_str).chain(ETCD_FLAGS).collect::<Vec<_>>();
        let server = Server::start_at(&self.binary, site, &flags).map_err(|(error, _)| error)?;
        let tls_target = Target::from(address).with_tls("localhost", authority.pem().as_bytes(), None)?;
        Ok(RunningServer { server, protocol: self.protocol, tls_target: Some(tls_target) })
    }

    /// Creates the data directory for Redis or ZooKeeper, and returns the server's command-line arguments.
    fn args(&self, site: &Site) -> io::Result<Vec<String>> {
        let dir = site.data_dir();
        fs::create_dir_all(&dir)?;
        let (port, text) = (site.client().port(), dir.display().to_string());
        if self.protocol == Protocol::Redis {
            return Ok(redis::flags(port, &text));
        }
        let file = dir.join("zoo.cfg");
        fs::write(&file, zookeeper::configuration(port, &text))?;
        let main = "org.apache.zookeeper.server.ZooKeeperServerMain";
        Ok(["-cp", ZOOKEEPER_CLASSES, main, &file.display().to_string()].map(str::to_owned).to_vec())
    }
}

/// The location at which Debian installs ZooKeeper.
const ZOOKEEPER_JAR: &str = "/usr/share/java/zookeeper.jar";
const ZOOKEEPER_CLASSES: &str = "/usr/share/java/*";

fn find_in_path(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(program)).find(|path| path.is_file())
}

fn wait_ready(server: &Server, protocol: Protocol) -> Result<(), StartError> {
    let started = Instant::now();
    let is_ready = || match protocol {
        // ZooKeeper accepts connections before it can serve them, so wait for a session handshake.
        Protocol::ZooKeeper => Pipeline::open(&server.client().into(), Jute::handshake_only()).is_ok(),
        Protocol::Etcd | Protocol::Redis => TcpStream::connect(server.client()).is_ok(),
    };
    while !is_ready() {
        if started.elapsed() > START_TIMEOUT {
            return Err(StartError::Timeout { limit: START_TIMEOUT, log: server.log() });
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// A contender whose process is running.
#[derive(Debug)]
pub struct RunningServer {
    /// The server process and its data directory.
    pub server: Server,
    protocol: Protocol,
    /// The TLS client port, if the server has one.
    tls_target: Option<Target>,
}

impl RunningServer {
    /// Returns the server's plaintext client endpoint.
    pub fn target(&self) -> Target {
        self.server.client().into()
    }

    /// Opens the TLS connections for `plan`, and returns a closure that runs the plan.
    ///
    /// # Errors
    ///
    /// Returns an error if the server has no TLS port or a connection cannot be established.
    pub fn prepare_tls(&self, plan: Plan) -> io::Result<PreparedRun<'static>> {
        let target = self
            .tls_target
            .as_ref()
            .ok_or_else(|| io::Error::other("the server was started without a TLS port"))?;
        prepare_run(plan, || UnaryConnection::open(target, &plan.workload))
    }

    /// Opens the connections for `plan` in the server's own protocol, and returns a closure that runs the
    /// plan.
    ///
    /// # Errors
    ///
    /// Returns an error if a connection cannot be established.
    pub fn prepare(&self, plan: Plan) -> io::Result<PreparedRun<'static>> {
        let (target, workload) = (self.target(), &plan.workload);
        match self.protocol {
            Protocol::Etcd => prepare_run(plan, || UnaryConnection::open(&target, workload)),
            Protocol::Redis => prepare_run(plan, || Pipeline::open(&target, Resp::new(workload))),
            Protocol::ZooKeeper => {
                prepare_run(plan, || Pipeline::open(&target, Jute::new(workload, is_initial_load(&plan))))
            }
        }
    }
}

/// A run whose connections are already open, so that connecting is not part of the measurement.
pub(super) type PreparedRun<'a> = Box<dyn FnOnce() -> io::Result<Summary> + 'a>;

/// Returns whether `plan` fills an empty store, so that each put creates its key.
fn is_initial_load(plan: &Plan) -> bool {
    let Workload { keys, .. } = plan.workload;
    plan.requests.is_some_and(|requests| requests >= keys)
}

fn prepare_run<C: LoadConnection + 'static>(
    plan: Plan,
    open: impl Fn() -> io::Result<C>,
) -> io::Result<PreparedRun<'static>> {
    let connections = (0..plan.connections).map(|_| open()).collect::<io::Result<Vec<_>>>()?;
    Ok(Box::new(move || run_on_connections(connections, &plan, &mut |_| ControlFlow::Continue(()))))
}
