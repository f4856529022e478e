//! What a change must pass: the quick checks everywhere, and with Go at hand the runs against real etcd.

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use crate::step::Step;
use crate::{root, tidy};

/// Seeds are fixed in CI: a change must not fail for what another change brought. There are as many as find what is
/// plainly wrong while somebody waits for the verdict; `docs/internals/testing/README.md` tells of the long runs.
const GENERATED_CALLS: &str = "3000";

/// Beyond those of `cargo test`.
const SEEDS: &str = "200..600";

/// Runs of several members, each twice.
const CLUSTERS: &str = "0..300";

/// Those whose disks have troubles of their own.
const ROUGH: &str = "0..60";

/// What a server may run on; each must keep what it acknowledged.
const DRIVERS: [&str; 2] = ["io_uring", "portable"];

/// What depends on how disks and sockets are driven.
const EACH_DRIVER: [&str; 11] = [
    "strangers",
    "starved",
    "ports",
    "kubernetes",
    "hostile",
    "kill9",
    "copies",
    "power",
    "watch",
    "race",
    "tls",
];

/// What does not, and takes longer.
const ONE_DRIVER: [&str; 11] = [
    "flags", "h2spec", "floods", "snapshot", "leases", "founding", "refused", "stall", "reclaim", "lists",
    "cgroup",
];

/// What clients could notice of cores of their own.
const MORE_CORES: [&str; 8] = ["ports", "kubernetes", "hostile", "kill9", "watch", "race", "tls", "lists"];

/// One of each kind, found at once: that the judge is awake. All of them take half an hour.
const MISTAKES: &str = "AckBeforeSync,ForgetCompaction,SplitRevoke,SplitRevision,FreeVisibleVersion,ReadAtFollower,CountMinority";

/// The feature that has them.
const SEEDED: &str = "kontiki-sim/seeded-bugs";

/// What happens to three processes: what operators do every week, and what a machine does in the end.
const FAULTS: &str = "leader killed,rolling restart,member replaced,disk failing";

/// Runs all steps up to the first that fails.
pub fn run(args: &[String]) -> bool {
    if let Some(unknown) = args.iter().find(|arg| *arg != "--full") {
        eprintln!("xtask ci: unknown argument {unknown}");
        return false;
    }
    let full = args.iter().any(|arg| arg == "--full") || std::env::var_os("CI").is_some();
    let start = Instant::now();
    let good = quick() && (!full || against_etcd());
    println!(
        "xtask: ci {} after {:.1} s",
        if good { "passed" } else { "FAILED" },
        start.elapsed().as_secs_f64()
    );
    good
}

/// Needs Rust and a C compiler, nothing else.
fn quick() -> bool {
    let all = ["--workspace", "--all-targets"];
    tidy::run()
        && Step::cargo("fmt", ["fmt", "--all", "--check"]).run()
        && Step::cargo("clippy", ["clippy", "--quiet"].into_iter().chain(all))
            .rest(&["-D".to_owned(), "warnings".to_owned()])
            .run()
        && Step::cargo("doc", ["doc", "--quiet", "--workspace", "--no-deps"])
            .env("RUSTDOCFLAGS", "-D warnings")
            .run()
        && Step::cargo("test", ["test", "--workspace"]).run()
        // With the tests, whose dependencies these then share: a package built alone has its own.
        && Step::cargo("build", ["build", "--quiet", "--workspace", "--bins", "--tests"]).run()
        && built("seeds", "sim", &["--seeds", SEEDS])
        && built("clusters", "sim", &["--cluster", CLUSTERS])
        && built("rough", "sim", &["--rough", ROUGH])
        && built("faults", "sim", &["--faults"])
        // With mistakes compiled in, which it must find; nothing else is built with them.
        && Step::cargo("build", ["build", "--quiet", "--workspace", "--bin", "sim", "--features", SEEDED]).run()
        && built("bugs", "sim", &["--bugs", MISTAKES])
}

/// Runs one of our programs as the build left it.
fn built(name: &'static str, program: &str, args: &[&str]) -> bool {
    let program = root().join("target/debug").join(program).display().to_string();
    Step::new(name, &program, args.iter().copied()).run()
}

/// Runs a check of the server as a process.
fn process(check: &'static str, more: &[&str]) -> bool {
    built(check, "process", &[&[check], more].concat())
}

/// Needs Go, for real etcd and for the Go client.
fn against_etcd() -> bool {
    let etcd = root().join("tests/borrowed/bin/etcd36/etcd").display().to_string();
    let ready = Step::new("get etcd", "bash", ["tests/borrowed/get-etcd.sh"]).run()
        && Step::new("get h2spec", "bash", ["tests/borrowed/get-h2spec.sh"]).run()
        // The judge is judged first: etcd must equal etcd.
        && built("diff", "differential", &["cases", "--subject", &etcd]);
    if !ready || !serves() {
        return ready;
    }
    built("diff", "differential", &["cases"])
        && built("diff", "differential", &["generated", "--cases", GENERATED_CALLS])
        && ONE_DRIVER.into_iter().all(|check| process(check, &[]))
        && DRIVERS.into_iter().all(|driver| {
            EACH_DRIVER.into_iter().all(|check| process(check, &["--driver", driver]))
                && process("cluster", &["--only", FAULTS, "--driver", driver])
        })
        && MORE_CORES.into_iter().all(|check| process(check, &["--cores", "2"]))
        // Those of other languages need package managers and what they fetch: tests/README.md.
        && Step::new("clients", "bash", ["tests/clients/run.sh", "target/debug/kontiki", "go", "etcdctl"]).run()
        && Step::new("etcd-common", "bash", ["tests/borrowed/etcd-common/run.sh", "target/debug/kontiki"])
            .run()
}

/// Whether the program built here is a server yet.
fn serves() -> bool {
    let program: PathBuf = root().join("target/debug/kontiki");
    let output = Command::new(&program).arg("--version").output();
    let known = output.is_ok_and(|output| output.stdout.starts_with(b"etcd Version: "));
    if !known {
        println!("xtask: {} is no server yet; the runs that need one are left out", program.display());
    }
    known
}
