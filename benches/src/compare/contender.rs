//! Who takes turns: the server, real etcd, and stores that people compare with, those that are installed.

use std::error::Error;
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::certificates::Authority;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, Server, Site, StartError};
use load::{Caller, Plan, Summary, Target, Unary, Workload, run_with};

use super::ordered::Ordered;
use super::redis::{self, Resp};
use super::zookeeper::{self, Jute};

/// What reports call them.
pub const SUBJECT: &str = "Kontiki";
/// The newest real one.
pub const ETCD: &str = "etcd 3.7";
/// The same, with what it acknowledged still in memory.
pub const NO_FSYNC: &str = "etcd 3.7, no fsync";
/// Redis.
pub const REDIS: &str = "Redis";

/// Room for all that rounds write without a compaction.
pub(super) const FLAGS: [&str; 1] = ["--quota-backend-bytes=34359738368"];
/// Java takes a second or two.
const START_MAX: Duration = Duration::from_secs(30);

/// A server that can be started again and again.
#[derive(Clone, Debug)]
pub struct Contender {
    /// Its program and what reports call it.
    pub binary: Binary,
    /// What it speaks.
    pub kind: Kind,
    /// Only work of which there is something to learn here ([`super::Scenario`]).
    pub briefly: bool,
}

/// What a server speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// etcd's API.
    Etcd,
    /// RESP.
    Redis,
    /// ZooKeeper's own.
    ZooKeeper,
}

impl Contender {
    /// One that speaks etcd's API.
    pub fn etcd(name: &str, path: &Path, cure: &str) -> Result<Contender, StartError> {
        Ok(Contender { binary: Binary::at(name, path, cure)?, kind: Kind::Etcd, briefly: false })
    }

    /// The same one as another, with more flags and less work.
    pub fn with_flag(&self, name: &str, flag: &str) -> Contender {
        let mut other = Contender { briefly: true, ..self.clone() };
        other.binary.name = name.to_owned();
        other.binary.flags.push(flag.to_owned());
        other
    }

    /// Redis and ZooKeeper. Errors: the sentence that says how to get what is missing.
    pub fn guests() -> Vec<Result<Contender, String>> {
        let find = |name: &str, kind, program: &str, proof: &Path, cure: &str| {
            let path = in_path(program).filter(|_| proof.exists());
            let missing = || format!("{name} is left out: it is not installed ({cure})");
            let binary = Binary::at(name, &path.ok_or_else(missing)?, cure).map_err(|_| missing())?;
            Ok(Contender { binary, kind, briefly: true })
        };
        vec![
            find(REDIS, Kind::Redis, "redis-server", Path::new("/"), "Debian: apt-get install redis-server"),
            find(
                "ZooKeeper",
                Kind::ZooKeeper,
                "java",
                Path::new(ZOOKEEPER),
                "Debian: apt-get install zookeeper default-jre-headless",
            ),
        ]
    }

    /// Starts it in a new directory and waits until it is ready.
    pub fn start(&self) -> Result<Running, StartError> {
        let server = match self.kind {
            Kind::Etcd => Server::start(&self.binary, &FLAGS)?,
            Kind::Redis | Kind::ZooKeeper => {
                let site = Site::new(&self.binary.name)?;
                let args = self.args(&site)?;
                let server = Server::launch_alone(&self.binary, site, &args)?;
                wait_ready(&server, self.kind)?;
                server
            }
        };
        Ok(Running { server, kind: self.kind, secure: None })
    }

    /// The same, with a second port for TLS if it speaks etcd's API.
    pub fn start_with_tls(&self) -> Result<Running, Box<dyn Error>> {
        if self.kind != Kind::Etcd {
            return Ok(self.start()?);
        }
        let mut site = Site::new(&self.binary.name)?;
        let authority = Authority::new("benches");
        let files =
            authority.issue("server", &["localhost", "127.0.0.1"]).write(site.scratch().path(), "server")?;
        let [port] = free_ports()?;
        let address = SocketAddr::new(site.client().ip(), port);
        let tls = [
            format!("--listen-client-urls=http://{},https://{address}", site.client()),
            format!("--cert-file={}", files.certificate.display()),
            format!("--key-file={}", files.key.display()),
        ];
        let flags = tls.iter().map(String::as_str).chain(FLAGS).collect::<Vec<_>>();
        let server = Server::start_at(&self.binary, site, &flags).map_err(|(error, _)| error)?;
        let secure = Target::from(address).secure("localhost", authority.pem().as_bytes(), None)?;
        Ok(Running { server, kind: self.kind, secure: Some(secure) })
    }

    fn args(&self, site: &Site) -> io::Result<Vec<String>> {
        let dir = site.data_dir();
        fs::create_dir_all(&dir)?;
        let (port, text) = (site.client().port(), dir.display().to_string());
        if self.kind == Kind::Redis {
            return Ok(redis::flags(port, &text));
        }
        let file = dir.join("zoo.cfg");
        fs::write(&file, zookeeper::configuration(port, &text))?;
        let main = "org.apache.zookeeper.server.ZooKeeperServerMain";
        Ok(["-cp", ZOOKEEPER_CLASSES, main, &file.display().to_string()].map(str::to_owned).to_vec())
    }
}

/// Where Debian puts it.
const ZOOKEEPER: &str = "/usr/share/java/zookeeper.jar";
const ZOOKEEPER_CLASSES: &str = "/usr/share/java/*";

fn in_path(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(program)).find(|path| path.is_file())
}

fn wait_ready(server: &Server, kind: Kind) -> Result<(), StartError> {
    let begun = Instant::now();
    let is_ready = || match kind {
        // It listens before it serves.
        Kind::ZooKeeper => Ordered::open(&server.client().into(), Jute::greeter()).is_ok(),
        Kind::Etcd | Kind::Redis => TcpStream::connect(server.client()).is_ok(),
    };
    while !is_ready() {
        if begun.elapsed() > START_MAX {
            return Err(StartError::Late { limit: START_MAX, log: server.log() });
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// One that runs.
#[derive(Debug)]
pub struct Running {
    /// The process and its place.
    pub server: Server,
    kind: Kind,
    /// Its port for TLS, if it has one.
    secure: Option<Target>,
}

impl Running {
    /// Where it is asked.
    pub fn target(&self) -> Target {
        self.server.client().into()
    }

    /// Like [`Running::prepare`], under TLS.
    pub fn prepare_secure(&self, plan: Plan) -> io::Result<Prepared<'static>> {
        let target = self.secure.as_ref().ok_or_else(|| io::Error::other("it has no port for TLS"))?;
        with(plan, || Unary::open(target, &plan.workload))
    }

    /// Connects, whatever the server speaks; what comes back carries out `plan`.
    pub fn prepare(&self, plan: Plan) -> io::Result<Prepared<'static>> {
        let (target, workload) = (self.target(), &plan.workload);
        match self.kind {
            Kind::Etcd => with(plan, || Unary::open(&target, workload)),
            Kind::Redis => with(plan, || Ordered::open(&target, Resp::new(workload))),
            Kind::ZooKeeper => with(plan, || Ordered::open(&target, Jute::new(workload, fills(&plan)))),
        }
    }
}

/// A run whose connections are open.
pub type Prepared<'a> = Box<dyn FnOnce() -> io::Result<Summary> + 'a>;

/// Whether each key is put for the first time.
fn fills(plan: &Plan) -> bool {
    let Workload { keys, .. } = plan.workload;
    plan.requests.is_some_and(|requests| requests >= keys)
}

fn with<C: Caller + 'static>(plan: Plan, open: impl Fn() -> io::Result<C>) -> io::Result<Prepared<'static>> {
    let connections = (0..plan.connections).map(|_| open()).collect::<io::Result<Vec<_>>>()?;
    Ok(Box::new(move || run_with(connections, &plan, &mut |_| ControlFlow::Continue(()))))
}
