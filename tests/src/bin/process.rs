//! The `process` program, which runs one end-to-end check against real server processes.
//!
//! The checks are in [`kontiki_tests::process`], and `docs/internals/testing/process.md` describes them. Some
//! checks run this program again as a helper process, selected by a reserved first argument.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use kontiki_tests::harness::network::{self, Network};
use kontiki_tests::harness::scratch::scratch_root;
use kontiki_tests::harness::server::{Binary, StartError};
use kontiki_tests::process::targets::Targets;
use kontiki_tests::process::{
    CheckResult, backup, bootstrap, cgroup, cluster, commands, copies, damage, data_dir, flags, floods,
    foreign_peers, h2spec, hostile, import, kill9, kubernetes, leader_transfer, leases, lists, locks,
    lost_member, memory, metrics, no_io_uring, peer_latency, ports, power, race, reclaim, reopen,
    resource_limits, snapshot, soak, stall, start, status, switch_outage, terminal, tls, top, watch,
};

/// The exit code for an invalid command line or a missing server, which is also the one that clap uses.
const EXIT_USAGE: u8 = 2;

/// Runs one end-to-end check against real server processes.
///
/// Incorrect behaviour always fails the check. Timings are printed next to their targets, and fail the check
/// only with --benchmark or --full.
#[derive(Debug, Parser)]
#[command(name = "process", args_override_self = true)]
struct Args {
    /// The check to run
    check: Check,

    /// The server to test [default: $KONTIKI_BIN, or the newer of target/{release,debug}/kontiki]
    #[arg(long, value_name = "PATH")]
    subject: Option<PathBuf>,

    /// Declare that the subject is etcd, and skip the cases that apply only to Kontiki
    #[arg(long)]
    etcd: bool,

    /// The server's I/O backend [default: chosen by the server; health tests both]
    #[arg(long, value_name = "NAME")]
    driver: Option<Backend>,

    /// The number of server threads that serve clients, including the replica thread
    #[arg(long, value_name = "N")]
    cores: Option<u64>,

    /// Fail if a timing target is missed. Use a release build on an idle machine
    #[arg(long)]
    benchmark: bool,

    /// Run the large version of the check. Implies --benchmark
    #[arg(long)]
    full: bool,

    /// The size of the check
    ///
    /// The unit, the default, and the default with --full are:
    ///   kill9            kills               5        200
    ///   import           killed members      4        200
    ///   copies           copies              3        100
    ///   power            disk images         40       200
    ///   race             transactions        30000    1000000
    ///   snapshot         MiB of values       20       1024
    ///   reclaim          keys                200000   2000000
    ///   leases           leases              10000    100000
    ///   locks            waiters             600      10000
    ///   foreign-peers    corrupted replays   200      2000
    ///   resource-limits  MiB of values       20       3072
    ///   switch           clusters of three   1        50
    ///   switch-outage    MiB of database     1024     1024
    #[arg(long, visible_alias = "images", value_name = "N", verbatim_doc_comment)]
    count: Option<u64>,

    /// The seed for random choices, such as the time of a kill
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,

    /// The duration of cluster [default: each fault once, or 30 with --full] or soak [default: 120]
    #[arg(long, value_name = "N")]
    minutes: Option<u64>,

    /// For cluster: inject only the faults whose name contains one of these texts
    ///
    /// For damage: run only the cells whose name matches, as in wal-active/leader,identity/missing
    #[arg(long, value_name = "TEXT,...")]
    only: Option<String>,

    /// For import: the releases of etcd to import from [default: 3.7, or all with --full]
    #[arg(long, value_name = "RELEASE,...", value_delimiter = ',')]
    releases: Vec<Release>,

    /// For upgrade: the server of the earlier release
    #[arg(long, value_name = "PATH", required_if_eq("check", "upgrade"))]
    from: Option<PathBuf>,

    /// For backup: run the large version, with a MinIO server as the target
    #[arg(long)]
    s3: bool,

    /// For backup: back up a cluster of etcd instead of the subject
    #[arg(long)]
    from_etcd: bool,

    /// For soak: the number of requests per second
    #[arg(long, value_name = "N", default_value_t = 500)]
    rate: u64,

    /// For soak: the file for a copy of the table [default: soak.md in the test data directory]
    #[arg(long, value_name = "FILE")]
    table: Option<PathBuf>,

    /// For status-page: the directory for the screenshots [default: status-page in the test data directory]
    #[arg(long, value_name = "DIR")]
    screenshots: Option<PathBuf>,

    /// Set by this program when it has executed itself again in new namespaces
    #[arg(long, hide = true)]
    entered: bool,
}

/// The available checks. The comment on each variant is its description in `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Check {
    /// A continuous backup survives faults, and restores the source at any revision (Kontiki only)
    Backup,
    /// New members form a cluster, and exit if they must not join one
    Bootstrap,
    /// A data set four times the memory limit is served correctly
    Cgroup,
    /// Three members stay linearizable through crashes, partitions and disk faults
    Cluster,
    /// The client commands and the benchmark work against Kontiki and etcd
    Commands,
    /// A copy of the data directory taken under load is usable
    Copies,
    /// A member with a damaged file serves, repairs itself or exits with advice (Kontiki only)
    Damage,
    /// The member directory can be wiped and moved, and etcd does not start on it
    DataDir,
    /// Invalid flags, signals and unusable data directories give the right exit
    Flags,
    /// Connection limits protect well-behaved clients (Kontiki only)
    Floods,
    /// Foreign, replayed and corrupted peer traffic has no effect
    ForeignPeers,
    /// The client port passes the HTTP/2 conformance suite
    H2spec,
    /// Measures the median time from a first start to a healthy server
    Health,
    /// Invalid requests and early disconnects change nothing
    Hostile,
    /// The server starts on etcd's data directory and serves the same data (Kontiki only)
    Import,
    /// Acknowledged writes survive repeated SIGKILL
    Kill9,
    /// The command lines and probes of kubeadm and other Kubernetes tools work
    Kubernetes,
    /// Leaders that stop one after the other each hand over to a running member
    LeaderTransfer,
    /// Thousands of leases expire, and none expires early
    Leases,
    /// Concurrent full lists are consistent and use little memory
    Lists,
    /// Lock waiters on one connection are served in order with few file descriptors
    Locks,
    /// A member with an emptied data directory is repaired, or stops if it has founded a second cluster
    LostMember,
    /// The metrics have the types, labels, buckets and counts of etcd's (Kontiki only)
    Metrics,
    /// A follower installs a Raft snapshot without dropping its clients
    Reopen,
    /// `kontiki top` and the slow request log name the client and the prefix that cause load
    Top,
    /// The server falls back to epoll when io_uring is denied
    NoIoUring,
    /// Measures puts and failover with a 1 ms round trip between members
    PeerLatency,
    /// Unix sockets, the metrics port, separate HTTP ports and port 0 work
    Ports,
    /// Acknowledged writes survive simulated power failures
    Power,
    /// Concurrent create-if-absent transactions have exactly one winner
    Race,
    /// Disk space is reclaimed after deletes and a compaction
    Reclaim,
    /// A member copes with a blocked log, few descriptors and an OOM kill (Kontiki only)
    ResourceLimits,
    /// Snapshots move data to etcd and back
    Snapshot,
    /// Resource usage stays stable over hours of Kubernetes-like load
    Soak,
    /// Measures requests for cached keys while disk reads are stalled
    Stall,
    /// Measures the fastest of five first starts, and the bytes they write
    Start,
    /// The status reports and the debug bundle are correct, hold no secrets and need the root role (Kontiki only)
    Status,
    /// The status page shows each state of a cluster in Chromium (Kontiki only)
    StatusPage,
    /// An etcd cluster under load is switched member by member, with a rollback (Kontiki only)
    Switch,
    /// Measures the pause in writes during a switch from etcd, and a restart of etcd (Kontiki only)
    SwitchOutage,
    /// A start on a terminal is readable, and check-config agrees with a start (Kontiki only)
    Terminal,
    /// TLS clients are verified, and certificates rotate without a restart
    Tls,
    /// A cluster under load is upgraded from an earlier release and rolled back (Kontiki only)
    Upgrade,
    /// Thousands of watchers receive every event once and in order
    Watch,
}

/// An I/O backend of the server.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Backend {
    #[value(name = "io_uring")]
    IoUring,
    #[value(alias = "portable")]
    Epoll,
}

/// A release of etcd that `tests/borrowed/get-etcd.sh` can build.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Release {
    #[value(name = "3.5")]
    V3_5,
    #[value(name = "3.6")]
    V3_6,
    #[value(name = "3.7")]
    V3_7,
}

impl Args {
    /// Returns etcd in each release of `--releases`, or in the default ones.
    fn etcds(&self) -> Result<Vec<Binary>, StartError> {
        let default = self.scale(&[Release::V3_7][..], Release::value_variants());
        let releases = if self.releases.is_empty() { default } else { &self.releases };
        let find = |release: &Release| match release {
            Release::V3_5 => Binary::etcd_3_5(),
            Release::V3_6 => Binary::etcd_3_6(),
            Release::V3_7 => Binary::etcd(),
        };
        releases.iter().map(find).collect()
    }

    /// Returns `full` if `--full` was given, and `default` otherwise.
    fn scale<T>(&self, default: T, full: T) -> T {
        if self.full { full } else { default }
    }

    /// Returns the value of `--count`, or the check's own default.
    fn count_or(&self, default: u64, full: u64) -> u64 {
        self.count.unwrap_or(self.scale(default, full))
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some(code) = run_helper(&arguments) {
        return code;
    }
    let args = Args::parse();
    let name = value_name(args.check);
    if matches!(
        args.check,
        Check::Backup
            | Check::Damage
            | Check::Floods
            | Check::Metrics
            | Check::ResourceLimits
            | Check::Switch
            | Check::SwitchOutage
            | Check::Upgrade
    ) && args.etcd
    {
        eprintln!("process: {name} tests only Kontiki and cannot be used with --etcd");
        return ExitCode::from(EXIT_USAGE);
    }
    let subject = match &args.subject {
        Some(path) => Binary::at("subject", path, "check the value of --subject"),
        None => Binary::subject(),
    };
    let mut subject = match subject {
        Ok(subject) => subject,
        Err(error) => {
            eprintln!("process: {error}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    subject.flags.extend(args.cores.map(|cores| format!("--kontiki-threads={cores}")));
    subject.flags.extend(args.driver.map(|driver| format!("--kontiki-io-backend={}", value_name(driver))));

    if args.check == Check::Cluster && !args.entered {
        if let Err(error) = cluster::prepare() {
            println!("{name}: cannot build the Porcupine checker: {error}");
            return ExitCode::FAILURE;
        }
        // On success this call replaces the process and does not return.
        let error = network::enter(&[&["--entered".to_owned()], &arguments[..]].concat());
        println!("{name}: cannot create network namespaces, so network faults are skipped: {error}");
    }

    if args.check == Check::Backup && (args.full || args.s3) && !args.entered {
        let error = network::enter(&[&["--entered".to_owned()], &arguments[..]].concat());
        println!(
            "{name}: cannot create the namespaces for a full file system; run the check as root: {error}"
        );
        return ExitCode::FAILURE;
    }

    let started = Instant::now();
    let mut targets = Targets::default();
    let result = run_check(&args, &subject, &mut targets).and_then(|summary| {
        if args.benchmark || args.full {
            targets.enforce().inspect_err(|_| println!("{name}: {summary}"))?;
        }
        Ok(summary)
    });
    let seconds = started.elapsed().as_secs_f64();
    match result {
        Ok(summary) => {
            println!("{name}: passed in {seconds:.1} s: {summary}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{name}: FAILED after {seconds:.1} s: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Acts as a helper process if the first argument selects one. Returns `None` for an ordinary command line.
fn run_helper(arguments: &[String]) -> Option<ExitCode> {
    let (first, rest) = arguments.split_first()?;
    let error = match first.as_str() {
        no_io_uring::LAUNCHER_ARG => Some(no_io_uring::restrict_and_exec(rest)),
        memory::LAUNCHER_ARG => Some(memory::enter_and_exec(rest)),
        lists::READERS_ARG => lists::run_readers(rest),
        _ => return None,
    };
    let Some(error) = error else { return Some(ExitCode::SUCCESS) };
    eprintln!("{first}: {error}");
    Some(ExitCode::from(EXIT_USAGE))
}

fn run_check(args: &Args, subject: &Binary, targets: &mut Targets) -> CheckResult {
    match args.check {
        Check::Backup => {
            let (is_large, uses_s3, is_source_etcd) = (args.entered, args.s3, args.from_etcd);
            backup::run(subject, backup::Options { is_large, uses_s3, is_source_etcd, seed: args.seed })
        }
        Check::Bootstrap => bootstrap::run(subject),
        Check::Cgroup => cgroup::run(subject, args.scale(cgroup::Size::DEFAULT, cgroup::Size::FULL)),
        Check::Cluster => {
            let network = if args.entered { Network::bridge()? } else { Network::Loopback };
            let options = cluster::Options {
                duration: Duration::from_secs(60 * args.minutes.unwrap_or(args.scale(0, 30))),
                seed: args.seed,
                has_failover_target: !args.etcd,
                limits_retries: !args.etcd,
            };
            cluster::run(subject, network, args.only.as_deref(), options, targets)
        }
        Check::Copies => copies::run(subject, args.count_or(3, 100), args.seed),
        Check::Damage => damage::run(subject, args.only.as_deref()),
        Check::DataDir => data_dir::run(subject),
        Check::Flags => flags::run(subject, args.etcd, targets),
        Check::Floods => floods::run(subject, args.full, targets),
        Check::ForeignPeers => foreign_peers::run(subject, args.count_or(200, 2000), args.seed),
        Check::H2spec => h2spec::run(subject),
        Check::Health => {
            let backends: &[&str] = if args.driver.is_some() { &[] } else { &["io_uring", "epoll"] };
            start::health(subject, backends, targets)
        }
        Check::Hostile => hostile::run(subject),
        Check::Kill9 => kill9::run(subject, args.count_or(5, 200), args.seed),
        Check::Kubernetes => kubernetes::run(subject, targets),
        Check::Commands if args.full => commands::run(subject, &[Binary::etcd()?, Binary::etcd_3_6()?]),
        Check::Commands => commands::run(subject, &[Binary::etcd()?]),
        Check::Metrics => metrics::run(subject),
        Check::LeaderTransfer => leader_transfer::run(subject),
        Check::Import => import::run(subject, &args.etcds()?, args.count_or(4, 200), args.seed),
        Check::Locks => locks::run(subject, args.count_or(600, 10_000)),
        Check::Leases => leases::run(subject, args.count_or(10_000, 100_000), targets),
        Check::LostMember => lost_member::run(subject),
        Check::Top => top::run(subject, &Binary::etcd()?),
        Check::Status => status::run(subject),
        Check::StatusPage => status::page::run(
            subject,
            &args.screenshots.clone().unwrap_or_else(|| scratch_root().join("status-page")),
        ),
        Check::Terminal => terminal::run(subject),
        Check::Reopen => reopen::run(subject),
        Check::Lists => lists::run(subject, args.scale(lists::Size::DEFAULT, lists::Size::FULL), targets),
        Check::NoIoUring => no_io_uring::run(subject),
        Check::PeerLatency => {
            let size = args.scale(peer_latency::Size::DEFAULT, peer_latency::Size::FULL);
            peer_latency::run(subject, size, targets)
        }
        Check::Ports => ports::run(subject),
        Check::Power => power::run(subject, args.count_or(40, 200), args.seed),
        Check::Race => race::run(subject, args.count_or(30_000, 1_000_000)),
        Check::Reclaim => reclaim::run(subject, args.count_or(200_000, 2_000_000), targets),
        Check::ResourceLimits => resource_limits::run(subject, args.count_or(20, 3072)),
        Check::Snapshot => snapshot::run(subject, args.count_or(20, 1024), targets),
        Check::Soak => {
            let minutes = args.minutes.unwrap_or(120);
            soak::run(
                subject,
                &soak::Options { minutes, rate: args.rate, table: args.table.clone() },
                targets,
            )
        }
        Check::Stall => stall::run(subject, targets),
        Check::Start => start::run(subject, targets),
        Check::Switch => cluster::switch::run(subject, args.count_or(1, 50), args.seed),
        Check::SwitchOutage => switch_outage::run(subject, args.count_or(1024, 1024)),
        Check::Tls => tls::run(subject, args.full, args.etcd, targets),
        Check::Upgrade => {
            cluster::upgrade::run(subject, args.from.as_ref().expect("clap requires --from"), args.seed)
        }
        Check::Watch => watch::run(subject, args.scale(watch::Size::DEFAULT, watch::Size::FULL), targets),
    }
}

/// Returns the command-line spelling of `value`.
fn value_name(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is skipped").get_name().to_owned()
}
