//! `process`: the server as a process, under kills, copies, races and odd command lines.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use kontiki_tests::harness::network::{self, Network};
use kontiki_tests::harness::server::Binary;
use kontiki_tests::process::{
    Failure, bootstrap, cgroup, cluster, copies, flags, floods, foreign_peers, h2spec, hostile, kill9,
    kubernetes, leases, lists, memory, no_io_uring, peer_latency, ports, power, race, reclaim,
    resource_limits, snapshot, soak, stall, start, tls, watch,
};

/// What there is to check.
const CHECKS: [&str; 27] = [
    "strangers",
    "starved",
    "distance",
    "founding",
    "cluster",
    "soak",
    "reclaim",
    "lists",
    "cgroup",
    "kill9",
    "copies",
    "power",
    "stall",
    "watch",
    "leases",
    "snapshot",
    "start",
    "health",
    "race",
    "flags",
    "hostile",
    "h2spec",
    "floods",
    "refused",
    "ports",
    "tls",
    "kubernetes",
];

const USAGE: &str = "\
usage: process CHECK [options], where CHECK is one of
    founding cluster distance kill9 copies power stall watch leases snapshot reclaim lists cgroup start health race flags hostile h2spec
    floods strangers starved refused ports tls kubernetes soak
  --subject PATH   the server; default: $KONTIKI_BIN or the newest of target/{release,debug}/kontiki
  --cores N        the server's cores for clients, that of the log included; default: its own choice
  --driver NAME    the server's driver, io_uring or portable; default: its own choice, and both for health
  --count N        kills (5), copies (3), images of disks (40), transactions (30000), MiB of a snapshot (20), keys to
                   reclaim (200000), leases (10000), strangers (200), or MiB beside a crowd (20)
  --images N       the same for power
  --full           200 kills, 100 copies, 200 images, 1000000 transactions, 10000 watchers, 30 s of each flood, 1024 MiB,
                   2000000 keys, lists of 300000 objects, 4 GiB of values, 100000 leases,
                   1000 connections under TLS, 2000 strangers, 3072 MiB beside a crowd
  --minutes N      how long faults go on happening to a cluster (0, each kind once; 30 with --full), or a soak (120)
  --only TEXT,...  only faults whose name contains one of these
  --rate N         requests a second of a soak (500)
  --table FILE     a copy of its table (soak.md where the data is)
  --seed N         chooses the moments (1)
  --etcd           the subject is real etcd: leave out what we do differently on purpose";

/// Counts without and with `--full`.
const KILLS: [u64; 2] = [5, 200];
const COPIES: [u64; 2] = [3, 100];
const IMAGES: [u64; 2] = [40, 200];
const TRANSACTIONS: [u64; 2] = [30_000, 1_000_000];
const SNAPSHOT_MIB: [u64; 2] = [20, 1024];
const KEYS: [u64; 2] = [200_000, 2_000_000];
const LEASES: [u64; 2] = [10_000, 100_000];
const STRANGERS: [u64; 2] = [200, 2000];
const CROWDED_MIB: [u64; 2] = [20, 3072];

const MINUTES: [u64; 2] = [0, 30];

/// The first argument of this program once it has entered namespaces of its own.
const ENTERED: &str = "--entered";

const DRIVERS: [&str; 2] = ["io_uring", "portable"];

#[derive(Default)]
struct Options {
    check: String,
    subject: Option<String>,
    driver: Option<String>,
    cores: Option<u64>,
    count: Option<u64>,
    seed: Option<u64>,
    minutes: Option<u64>,
    only: Option<String>,
    entered: bool,
    rate: Option<u64>,
    table: Option<PathBuf>,
    full: bool,
    etcd: bool,
}

fn main() -> ExitCode {
    let arguments = std::env::args().skip(1).collect::<Vec<_>>();
    let launched = match arguments.split_first().map(|(first, rest)| (first.as_str(), rest)) {
        Some((no_io_uring::LAUNCHER, rest)) => Some(no_io_uring::refuse_and_exec(rest)),
        Some((memory::LAUNCHER, rest)) => Some(memory::enter_and_exec(rest)),
        Some((lists::READERS, rest)) => match lists::read_apart(rest) {
            None => return ExitCode::SUCCESS,
            error => error,
        },
        _ => None,
    };
    if let Some(error) = launched {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    let options = match parse(arguments.iter().cloned()) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("{error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let subject = match &options.subject {
        Some(path) => Binary::at("subject", Path::new(path), "check the path"),
        None => Binary::subject(),
    };
    let mut subject = match subject {
        Ok(subject) => subject,
        Err(error) => {
            eprintln!("process: {error}");
            return ExitCode::from(2);
        }
    };
    subject.flags.extend(options.cores.iter().map(|cores| format!("--kontiki-executors={cores}")));
    subject.flags.extend(options.driver.iter().map(|driver| format!("--kontiki-driver={driver}")));
    let count = |counts: [u64; 2]| options.count.unwrap_or(counts[usize::from(options.full)]);
    let seed = options.seed.unwrap_or(1);
    if options.check == "cluster" && !options.entered {
        if let Err(error) = cluster::prepare() {
            println!("cluster: {error}");
            return ExitCode::FAILURE;
        }
        let error = network::enter(&[&[ENTERED.to_owned()], &arguments[..]].concat());
        println!("{}: all on one network, where nothing can be cut: {error}", options.check);
    }
    let start = Instant::now();
    let verdict = match options.check.as_str() {
        "cluster" => join(&options).and_then(|network| {
            let minutes = options.minutes.unwrap_or(MINUTES[usize::from(options.full)]);
            let time = Duration::from_secs(60 * minutes);
            let size = cluster::Size {
                time,
                seed,
                judges_time: options.full && !options.etcd,
                judges_routine: !options.etcd,
            };
            cluster::run(&subject, network, options.only.as_deref(), size)
        }),
        "distance" => peer_latency::run(
            &subject,
            if options.full { peer_latency::Size::LONG } else { peer_latency::Size::SHORT },
        ),
        "founding" => bootstrap::run(&subject),
        "strangers" => foreign_peers::run(&subject, count(STRANGERS), seed),
        "starved" => resource_limits::run(&subject, count(CROWDED_MIB)),
        "kill9" => kill9::run(&subject, count(KILLS), seed),
        "copies" => copies::run(&subject, count(COPIES), seed),
        "power" => power::run(&subject, count(IMAGES), seed),
        "stall" => stall::run(&subject),
        "watch" => watch::run(&subject, if options.full { watch::Size::LONG } else { watch::Size::SHORT }),
        "snapshot" => snapshot::run(&subject, count(SNAPSHOT_MIB)),
        "leases" => leases::run(&subject, count(LEASES)),
        "start" => start::run(&subject),
        "health" => start::health(&subject, if options.driver.is_some() { &[] } else { &DRIVERS }),
        "hostile" => hostile::run(&subject),
        "h2spec" => h2spec::run(&subject),
        "floods" => floods::run(&subject, options.full),
        "kubernetes" => kubernetes::run(&subject),
        "ports" => ports::run(&subject),
        "tls" => tls::run(&subject, options.full, options.etcd),
        "refused" => no_io_uring::run(&subject),
        "race" => race::run(&subject, count(TRANSACTIONS)),
        "reclaim" => reclaim::run(&subject, count(KEYS)),
        "lists" => lists::run(&subject, if options.full { lists::Size::LONG } else { lists::Size::SHORT }),
        "soak" => {
            let (minutes, rate) = (options.minutes.unwrap_or(120), options.rate.unwrap_or(500));
            soak::run(&subject, &soak::Plan { minutes, rate, table: options.table })
        }
        "cgroup" => {
            cgroup::run(&subject, if options.full { cgroup::Size::LONG } else { cgroup::Size::SHORT })
        }
        _ => flags::run(&subject, options.etcd),
    };
    let seconds = start.elapsed().as_secs_f64();
    match verdict {
        Ok(numbers) => {
            println!("{}: passed in {seconds:.1} s: {numbers}", options.check);
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{}: FAILED after {seconds:.1} s: {failure}", options.check);
            ExitCode::FAILURE
        }
    }
}

/// What joins the members of a cluster.
fn join(options: &Options) -> Result<Network, Failure> {
    if options.entered { Ok(Network::bridge()?) } else { Ok(Network::Loopback) }
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options::default();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
        let number = |text: String| text.parse().map_err(|_| format!("{text} is not a number"));
        match arg.as_str() {
            check if CHECKS.contains(&check) => options.check = arg,
            "--cores" => options.cores = Some(number(value()?)?),
            "--driver" => options.driver = Some(value()?),
            "--subject" => options.subject = Some(value()?),
            "--count" | "--images" => options.count = Some(number(value()?)?),
            "--seed" => options.seed = Some(number(value()?)?),
            "--minutes" => options.minutes = Some(number(value()?)?),
            "--only" => options.only = Some(value()?),
            ENTERED => options.entered = true,
            "--rate" => options.rate = Some(number(value()?)?),
            "--table" => options.table = Some(value()?.into()),
            "--full" => options.full = true,
            "--etcd" => options.etcd = true,
            _ => return Err(format!("unknown argument {arg}")),
        }
    }
    if options.check.is_empty() { Err("which check?".to_owned()) } else { Ok(options) }
}
