//! The lists of checks behind `cargo xtask ci` and `cargo xtask nightly`.
//!
//! CI must finish within 30 minutes on two cores, starting from an empty cache, and its result must not
//! depend on the speed of the machine. It therefore builds the workspace once, with one profile and one set
//! of features, and uses fixed seeds. Checks that are slow, need a second build, or wait for real timeouts
//! run nightly. Speed targets belong to the benchmarks; CI only counts the work that a request takes.

use std::time::Instant;

use crate::step::Step;
use crate::tidy;

/// The server under test. `cargo test` has already built it.
const SERVER: &str = "target/debug/kontiki";

/// The I/O backends, as values of `--kontiki-io-backend`.
const BACKENDS: [&str; 2] = ["io_uring", "epoll"];

/// Process checks that CI runs on each I/O backend.
const CI_EACH_BACKEND: [&str; 7] = ["ports", "kubernetes", "hostile", "kill9", "copies", "power", "race"];

/// Process checks that CI runs once, on the default I/O backend.
const CI_DEFAULT_BACKEND: [&str; 17] = [
    "commands",
    "flags",
    "data-dir",
    "import",
    "leader-transfer",
    "snapshot",
    "backup",
    "no-io-uring",
    "bootstrap",
    "lost-member",
    "reopen",
    "metrics",
    "top",
    "tls",
    "locks",
    "status",
    "terminal",
];

/// Process checks that CI also runs with a frontend thread.
const CI_FRONTEND_THREAD: [&str; 6] = ["ports", "kubernetes", "hostile", "kill9", "race", "status"];

/// Process checks that run nightly on each I/O backend.
const NIGHTLY_EACH_BACKEND: [&str; 4] = ["foreign-peers", "resource-limits", "watch", "tls"];

/// Process checks that run nightly on the default I/O backend.
const NIGHTLY_DEFAULT_BACKEND: [&str; 8] =
    ["h2spec", "floods", "leases", "stall", "reclaim", "lists", "cgroup", "status-page"];

/// Process checks that also run nightly with a frontend thread.
const NIGHTLY_FRONTEND_THREAD: [&str; 3] = ["watch", "tls", "lists"];

/// The configurations in which the compatibility suites run nightly, as options that all of them accept.
const SUITE_CONFIGURATIONS: [&[&str]; 4] =
    [&["--threads", "1"], &["--threads", "1", "--auth"], &["--threads", "3"], &["--threads", "3", "--auth"]];

/// The suites in `tests/borrowed`.
const BORROWED_SUITES: [&str; 3] = ["etcd-common", "kubernetes", "envtest"];

/// The checks in `tests/deploy`. They need programs that CI does not install.
const DEPLOY_CHECKS: [&str; 4] = ["dependencies", "workflows", "alerts", "chart"];

/// The faults injected into a cluster of three processes: routine operations and a failing disk.
const CLUSTER_FAULTS: &str = "leader killed,rolling restart,member replaced,disk failing";

/// The cells of the damage table that CI runs: each way of finding damage, and each kind of outcome.
const CI_DAMAGE_CELLS: &str = "single/missing,follower/wal-active,leader/flipped/history,leader/member-dir,\
                               follower/index-tree";

/// One seeded bug of each kind. Finding them shows that the simulator's checkers work.
const SEEDED_BUGS: &str = "AckBeforeSync,ForgetCompaction,SplitRevoke,SplitRevision,FreeVisibleVersion,\
                           ReadAtFollower,CountMinority,IgnoreLostSegment,RecoverWithoutReports,\
                           IgnoreLostEntries,RepairDropsEntries,IgnoreMemoryLimit,LeakClosedConnection,\
                           ShrinkAnyConnection,IgnoreIterationBudget,StarveBulk";

/// Runs the CI checks and stops at the first failure. With `full`, includes the checks that need Go.
pub fn run(full: bool) -> bool {
    let start = Instant::now();
    let mut steps = rust_checks();
    if full {
        steps.extend(process_checks());
    }
    report("ci", start, tidy::run() && steps.iter().all(Step::run))
}

/// Runs the nightly checks whose command line contains `filter`, or only prints them if `list` is set.
///
/// A failure does not stop the run, so that one night reports every problem.
pub fn run_nightly(filter: &str, list: bool) -> bool {
    let start = Instant::now();
    let mut checks = nightly_checks();
    checks.retain(|check| check.to_string().contains(filter));
    if checks.is_empty() {
        eprintln!(
            "xtask: no nightly check contains {filter:?}. `cargo xtask nightly --list` shows them all."
        );
        return false;
    }
    if list {
        checks.iter().for_each(|check| println!("{check}"));
        return true;
    }
    let get_etcd = script("borrowed/get-etcd.sh", &["etcd35", "etcd36", "etcd37"]);
    let setup = [build_programs(), get_etcd, script("borrowed/get-h2spec.sh", &[])];
    if !setup.iter().all(Step::run) {
        return report("nightly", start, false);
    }
    checks.retain(|check| !check.run());
    checks.iter().for_each(|check| println!("xtask: FAILED: {check}"));
    report("nightly", start, checks.is_empty())
}

/// Returns the checks that need only Rust and a C compiler.
fn rust_checks() -> Vec<Step> {
    vec![
        Step::cargo(["fmt", "--all", "--check"]),
        Step::cargo(["clippy", "--quiet", "--workspace", "--all-targets", "--all-features"])
            .args(["--", "-D", "warnings"]),
        Step::cargo(["doc", "--quiet", "--workspace", "--no-deps", "--all-features"])
            .env("RUSTDOCFLAGS", "-D warnings"),
        Step::cargo(["test", "--workspace"]),
        Step::cargo(["test", "--workspace", "--test", "long_runs"]),
        build_programs(),
        built("sim", &["--seeds", "200..600"]),
        built("sim", &["--disk-faults", "0..60"]),
        built("sim", &["--recovery", "0..300"]),
    ]
}

/// Returns the CI checks that start the server as a process. They need Go to build etcd, valgrind and strace.
fn process_checks() -> Vec<Step> {
    let mut steps = vec![
        script("borrowed/get-etcd.sh", &["etcd37"]),
        built("differential", &["cases"]),
        built("differential", &["generated", "--cases", "3000"]),
        built("differential", &["--threads", "3", "--auth", "--only", "watch/4/", "--cases", "1000"]),
    ];
    steps.extend(process_matrix(&CI_DEFAULT_BACKEND, &CI_EACH_BACKEND, &CI_FRONTEND_THREAD));
    steps.push(process(&["damage", "--only", CI_DAMAGE_CELLS]));
    steps.push(built("counts", &[]).env("KONTIKI_BIN", SERVER));
    steps
}

fn nightly_checks() -> Vec<Step> {
    // Comparing etcd with itself shows that the differential test reports no false differences.
    let mut steps = vec![built("differential", &["cases", "--subject", "tests/borrowed/bin/etcd37/etcd"])];
    steps.push(built("differential", &["--etcd-3.6"]));
    steps.push(built("differential", &["timing"]));
    steps.extend([built("sim", &["--cluster", "0..300"]), built("sim", &["--faults"])]);
    steps.extend(process_matrix(&NIGHTLY_DEFAULT_BACKEND, &NIGHTLY_EACH_BACKEND, &NIGHTLY_FRONTEND_THREAD));
    steps
        .extend(BACKENDS.map(|backend| process(&["cluster", "--only", CLUSTER_FAULTS, "--driver", backend])));
    steps.push(process(&["damage"]));
    steps.extend([process(&["backup", "--s3"]), process(&["backup", "--full", "--from-etcd"])]);
    steps.push(process(&["import", "--full"]));
    steps.push(process(&["commands", "--full"]));
    // Five is the lowest count that includes a cluster of five voters and a learner.
    steps.push(process(&["switch", "--count", "5"]));
    steps.push(script("borrowed/envtest/switch.sh", &[SERVER]));
    steps.push(script("clients/run.sh", &[SERVER, "go", "etcdctl"]));
    steps.push(script("upgrade/run.sh", &[SERVER]));
    steps.push(Step::cargo(["xtask", "dist", "--check"]));
    steps.push(built("xtask", &["tour"]));
    steps.extend(suite_matrix());
    steps.extend(DEPLOY_CHECKS.map(|check| script("deploy/run.sh", &[check]).env("KONTIKI_BIN", SERVER)));
    let simulator = ["run", "--quiet", "--package", "kontiki-sim", "--features", "seeded-bugs", "--"];
    steps.push(Step::cargo(simulator).args(["--bugs", SEEDED_BUGS]));
    steps
}

/// Returns a step for each process check in each configuration in which it runs.
fn process_matrix(default_backend: &[&str], each_backend: &[&str], frontend_thread: &[&str]) -> Vec<Step> {
    let mut steps: Vec<Step> = default_backend.iter().map(|check| process(&[check])).collect();
    for backend in BACKENDS {
        steps.extend(each_backend.iter().map(|check| process(&[check, "--driver", backend])));
    }
    steps.extend(frontend_thread.iter().map(|check| process(&[check, "--cores", "2"])));
    steps
}

/// Returns a step for the differential tests and for each borrowed suite, in each configuration.
fn suite_matrix() -> Vec<Step> {
    let mut steps = Vec::new();
    for options in SUITE_CONFIGURATIONS {
        steps.push(built("differential", options));
        let borrowed = |suite| script(&format!("borrowed/{suite}/run.sh"), options).args([SERVER]);
        steps.extend(BORROWED_SUITES.map(borrowed));
    }
    steps
}

/// Builds the server and the test programs. `--tests` makes cargo select the same features as `cargo test`
/// does, so that no dependency is compiled twice.
fn build_programs() -> Step {
    Step::cargo(["build", "--quiet", "--workspace", "--bins", "--tests"])
}

fn built(program: &str, args: &[&str]) -> Step {
    Step::new(&format!("target/debug/{program}"), args.iter().copied())
}

fn process(args: &[&str]) -> Step {
    built("process", args)
}

fn script(path: &str, args: &[&str]) -> Step {
    Step::new("bash", [format!("tests/{path}").as_str()]).args(args.iter().copied())
}

fn report(name: &str, start: Instant, passed: bool) -> bool {
    let result = if passed { "passed" } else { "FAILED" };
    println!("xtask: {name} {result} after {:.1} s", start.elapsed().as_secs_f64());
    passed
}
