//! The list of all checks, of which `cargo xtask ci` runs the first ones and `cargo xtask release-check` runs
//! all.
//!
//! CI must finish within 30 minutes on two cores, starting from an empty cache, and its result must not
//! depend on the speed of the machine. It therefore builds the workspace once, with one profile and one set
//! of features, and uses fixed seeds. Checks that are slow, need a second build, need root or wait for real
//! timeouts run only in the release check. Speed targets belong to the benchmarks; CI only counts the work
//! that a request takes.

use crate::step::Step;

/// The configurations in which the compatibility suites run, with options that all of them accept.
const SUITE_CONFIGURATIONS: [(&str, &[&str]); 4] = [
    ("1-thread", &["--threads", "1"]),
    ("1-thread-auth", &["--threads", "1", "--auth"]),
    ("3-threads", &["--threads", "3"]),
    ("3-threads-auth", &["--threads", "3", "--auth"]),
];

/// The tests of etcd's common suite that CI runs. They start one and three members on a terminal, with and
/// without TLS, and stop them again.
const QUICK_ETCD_COMMON_TESTS: &str = "^Test(KVPut|EndpointHealth|LeaseGrantTimeToLive|UserDelete)$";

/// One named check, which passes if all of its steps succeed.
///
/// The steps include the builds that the check needs, so that any check can run alone. Those steps do nothing
/// if their results are up to date.
pub(crate) struct Check {
    /// A name such as `simulator/cluster`. The part before the slash names a group of checks.
    pub name: String,
    /// The commands, which run in order until one fails.
    pub steps: Vec<Step>,
}

impl Check {
    /// Returns the part of the name before the slash, or the whole name if it has none.
    pub(crate) fn group(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }

    /// Returns the queue in which the release check runs this check.
    pub(crate) fn queue(&self) -> Queue {
        match self.group() {
            "lint" | "simulator" | "model" | "loom" | "miri" | "tour" => Queue::Background,
            "packages" | "kubeadm" => Queue::Packages,
            "etcd-common" | "kubernetes" | "envtest" => Queue::BorrowedSuites,
            "differential" | "clients" => Queue::Clients,
            "soak" | "power-cut" => Queue::Faults,
            _ => Queue::Servers,
        }
    }
}

/// A sequence of checks that run one at a time. The release check runs all queues at once, because most checks
/// that start servers spend their time waiting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Queue {
    /// The project's own checks that start servers. Many of them depend on real timers.
    Servers,
    /// The test suites of etcd and Kubernetes.
    BorrowedSuites,
    /// The comparisons with etcd, and the client libraries.
    Clients,
    /// The long runs with faults.
    Faults,
    /// The checks that write or read `target/dist`.
    Packages,
    /// The checks that mostly compile or compute.
    Background,
}

impl Queue {
    /// Every queue.
    pub(crate) const ALL: [Queue; 6] = [
        Queue::Servers,
        Queue::BorrowedSuites,
        Queue::Clients,
        Queue::Faults,
        Queue::Packages,
        Queue::Background,
    ];

    /// Returns the amount by which the queue's nice value is raised. Long builds get only the CPU time that the
    /// servers under test leave unused.
    pub(crate) fn niceness(self) -> i32 {
        match self {
            Queue::Servers | Queue::BorrowedSuites | Queue::Clients | Queue::Faults => 0,
            Queue::Packages | Queue::Background => 15,
        }
    }
}

/// The build of the server that the checks start as a process. Both builds have the test-only flags.
#[derive(Clone, Copy)]
pub(crate) enum Server {
    /// The build of `cargo test`, which has debug assertions.
    Debug,
    /// The build with the profile of the README's `cargo run --release`.
    Optimized,
}

impl Server {
    /// Returns the absolute path of the program.
    pub(crate) fn path(self) -> String {
        let profile = match self {
            Server::Debug => "debug",
            Server::Optimized => "release",
        };
        format!("{}/target/{profile}/kontiki", crate::root().display())
    }

    /// Returns the step that builds the program.
    pub(crate) fn build(self) -> Step {
        match self {
            Server::Debug => build_program("kontiki"),
            Server::Optimized => Step::cargo(["build", "--release", "--features", "test-flags"]),
        }
    }

    /// Returns a check that builds this server, and runs `steps` with its path in `KONTIKI_BIN`.
    fn check(self, name: &str, steps: impl IntoIterator<Item = Step>) -> Check {
        let steps = steps.into_iter().map(|step| step.env("KONTIKI_BIN", &self.path()));
        check(name, [self.build()].into_iter().chain(steps))
    }
}

/// Returns the checks that need only Rust and a C compiler.
pub(crate) fn quick(server: Server) -> Vec<Check> {
    let clippy = |targets: &str| {
        Step::cargo(["clippy", "--quiet", "--workspace", "--all-features", targets, "--", "-D", "warnings"])
    };
    let rustdoc = Step::cargo(["doc", "--quiet", "--workspace", "--no-deps", "--all-features"]);
    vec![
        check("lint/tidy", [xtask(&["tidy"])]),
        check("lint/rustfmt", [Step::cargo(["fmt", "--all", "--check"])]),
        // `--all-targets` leaves out the test targets that run only when they are named.
        check("lint/clippy", [clippy("--all-targets"), clippy("--test=*")]),
        check("lint/rustdoc", [rustdoc.env("RUSTDOCFLAGS", "-D warnings")]),
        server.check("cargo-test", [Step::cargo(["test", "--workspace", "--no-fail-fast"])]),
        check("simulator/long-runs", [Step::cargo(["test", "--workspace", "--test", "long_runs"])]),
        check("simulator/single-member", program("sim", &["--seeds", "200..600"])),
        check("simulator/fairness", program("sim", &["--fairness", "1..3"])),
        check("simulator/writers", program("sim", &["--writers", "0..6"])),
        check("simulator/catch-up", program("sim", &["--catch-up", "0..16"])),
        check("simulator/links", program("sim", &["--links", "0..40"])),
        check("simulator/liveness", program("sim", &["--liveness", "16..200"])),
        check("simulator/directed", program("sim", &["--directed", "0..20"])),
        check("simulator/disk-faults", program("sim", &["--disk-faults", "0..60"])),
        check("simulator/recovery", program("sim", &["--recovery", "0..300"])),
        check("simulator/operator", program("sim", &["--operator", "0..600"])),
    ]
}

/// Returns the checks of CI. Beyond [`quick`], they need Go, cargo-nextest, valgrind and strace.
pub(crate) fn ci(server: Server) -> Vec<Check> {
    let watch_cases = ["--threads", "3", "--auth", "--only", "watch/4/", "--cases", "1000"];
    let etcd_common = script("borrowed/etcd-common/run.sh", &[]).env("ONLY", QUICK_ETCD_COMMON_TESTS);
    let mut checks = quick(server);
    checks.extend([
        server.check("differential/cases", differential(&["cases"])),
        server.check("differential/generated", differential(&["generated", "--cases", "3000"])),
        server.check("differential/watch-with-threads", differential(&watch_cases)),
        server.check("process/quick", [get_etcd(&["etcd37"]), process_tests()]),
        server.check("etcd-common/quick", [etcd_common.env("SUITE_TIMEOUT", "5m")]),
        server.check("counts", program("counts", &[])),
        check("costs", program("costs", &[])),
    ]);
    checks
}

/// Returns every check. In each queue, those that are most likely to fail after an ordinary change come first.
pub(crate) fn release() -> Vec<Check> {
    let server = Server::Optimized;
    let mut checks = ci(server);
    checks.extend(slow_process_checks(server));
    checks.extend(compatibility_checks(server));
    checks.extend([
        check("simulator/catch-up-long", long_simulation(&["--catch-up", "0..300"])),
        check("simulator/cluster", long_simulation(&["--cluster", "0..300"])),
        check("simulator/cluster-long", long_simulation(&["--cluster-once", "0..2000"])),
        check("simulator/fairness-long", long_simulation(&["--fairness", "0..60"])),
        check("simulator/writers-long", long_simulation(&["--writers", "0..60"])),
        check("simulator/links-long", long_simulation(&["--links", "0..1000"])),
        check("simulator/liveness-long", long_simulation(&["--liveness", "0..5000"])),
        check("simulator/operator-long", long_simulation(&["--operator", "0..20000"])),
        check("simulator/campaigns", long_simulation(&["--faults"])),
        check("simulator/seeded-bugs", long_simulation(&["--bugs"])),
        server.check("power-cut", [xtask(&["power-cut", "--server", &server.path()])]),
        check("model", [Step::new("bash", ["raft/model/run.sh"])]),
        check("tour", [xtask(&["tour"])]),
    ]);
    checks.extend(unsafe_code_checks());
    checks.extend(deployment_checks(server));
    checks
}

/// Returns the process tests that are marked `#[ignore]`.
fn slow_process_checks(server: Server) -> Vec<Check> {
    let ignored = |filter| {
        let tests = process_tests().args(["--run-ignored", "only", "--filterset", filter]);
        [
            get_etcd(&["etcd35", "etcd36", "etcd37"]),
            script("borrowed/get-h2spec.sh", &[]),
            script("borrowed/get-otel-collector.sh", &[]),
            tests,
        ]
    };
    let long = |filter| {
        [process_tests().args(["--run-ignored", "only", "--profile", "unlimited", "--no-capture", filter])]
    };
    vec![
        server.check("process/slow", ignored("not test(/^(cluster|upgrade|backup::large)::/)")),
        server.check("process/cluster", ignored("test(/^cluster::/) - test(/^cluster::soak::/)")),
        server.check("soak", long("cluster::soak::")),
        server.check("process/large-backup", long("backup::large::")),
        server.check("process/upgrade", [script("upgrade/run.sh", &[&server.path()])]),
    ]
}

/// Returns the checks that compare the server with etcd, or that use it from other projects' code.
fn compatibility_checks(server: Server) -> Vec<Check> {
    let older_etcd = [get_etcd(&["etcd36"])].into_iter().chain(differential(&["--etcd-3.6"]));
    let mut checks = vec![
        // Comparing etcd with itself shows that the differential test reports no false differences.
        check(
            "differential/etcd-itself",
            differential(&["cases", "--subject", "tests/borrowed/bin/etcd37/etcd"]),
        ),
        server.check("differential/etcd-3.6", older_etcd),
        server.check("differential/timing", differential(&["timing"])),
        server.check("differential/slow", differential(&["slow"])),
    ];
    for (configuration, options) in SUITE_CONFIGURATIONS {
        checks.push(server.check(&format!("differential/{configuration}"), differential(options)));
        for suite in ["etcd-common", "kubernetes", "envtest"] {
            let step = script(&format!("borrowed/{suite}/run.sh"), options);
            checks.push(server.check(&format!("{suite}/{configuration}"), [step]));
        }
    }
    checks.push(server.check("envtest/switch", [script("borrowed/envtest/switch.sh", &[])]));
    let full_disk = script("borrowed/envtest/full-disk.sh", &["--threads", "3"]);
    checks.push(server.check("envtest/full-disk", [full_disk]));
    for client in ["go", "etcdctl", "members", "python", "patroni", "node", "java", "rust"] {
        let steps = [get_etcd(&["etcd36", "etcd37"]), script("clients/run.sh", &[&server.path(), client])];
        checks.push(server.check(&format!("clients/{client}"), steps));
    }
    checks
}

/// Returns the checks of the pager with loom and Miri. `docs/internals/testing/miri.md` explains the
/// selection.
fn unsafe_code_checks() -> Vec<Check> {
    let loom = Step::cargo(["test", "--package", "kontiki-storage", "--test", "loom_publish"]);
    let miri = |package: &str, tests: &[&str]| {
        Step::new("rustup", ["run", "nightly", "cargo", "miri", "test", "--package", package, "--lib", "--"])
            .args(tests.iter().copied())
            .env("MIRIFLAGS", "-Zmiri-disable-isolation")
            .env("PROPTEST_CASES", "2")
    };
    let structures = [
        miri("kontiki-storage", &["pager::alloc", "pager::epoch", "pager::layout"])
            .args(["--skip", "bit_flip_in_any_byte_of_a_meta_page"]),
        miri("kontiki-engine", &["mvcc::index::entry", "mvcc::index::table"]),
    ];
    vec![
        // Other RUSTFLAGS would invalidate everything in the usual target directory.
        check("loom", [loom.args(["--target-dir", "target/loom"]).env("RUSTFLAGS", "--cfg loom")]),
        check("miri/structures", structures),
        check("miri/page-loads", [miri("kontiki-storage", &["pager::tests::loads"])]),
    ]
}

/// Returns the checks of the packages, and of the files with which they are released and deployed.
fn deployment_checks(server: Server) -> Vec<Check> {
    let mut checks =
        vec![check("deploy/advisories", [Step::cargo(["deny", "--locked", "check", "advisories"])])];
    for name in ["dependencies", "workflows", "alerts"] {
        checks.push(check(&format!("deploy/{name}"), [script("deploy/run.sh", &[name])]));
    }
    checks.push(server.check("deploy/chart", [script("deploy/run.sh", &["chart"])]));
    let packages = |arch| check(&format!("packages/{arch}"), [xtask(&["dist", "--arch", arch, "--check"])]);
    checks.push(packages("amd64"));
    for scenario in KUBEADM_SCENARIOS {
        let steps = [xtask(&["dist", "--arch", "amd64"]), script("kubeadm/run.sh", &[scenario])];
        checks.push(check(&format!("kubeadm/{scenario}"), steps));
    }
    checks.push(packages("arm64"));
    checks
}

/// The scenarios in `tests/kubeadm`.
const KUBEADM_SCENARIOS: [&str; 6] =
    ["helm", "new-cluster", "round-trip", "single-node", "switch-upgrade-restore", "systemd"];

/// Returns the step that runs the process tests under cargo-nextest, to which filters can be appended.
pub(crate) fn process_tests() -> Step {
    Step::cargo(["nextest", "run", "--workspace", "--test", "process"])
}

/// Returns the steps that build the program `name` of the workspace and run it with `args`.
pub(crate) fn program(name: &str, args: &[&str]) -> [Step; 2] {
    [build_program(name), Step::new(&format!("target/debug/{name}"), args.iter().copied())]
}

/// Returns the step that builds the program `name`. With a test among its targets, Cargo selects the same
/// features as for `cargo test --workspace`, so that no dependency is compiled twice.
fn build_program(name: &str) -> Step {
    Step::cargo(["build", "--quiet", "--workspace", "--bin", name, "--test", "monitoring"])
}

/// Returns the step that runs an optimized simulator with `args`. The seeded bugs are always compiled in, so that
/// one build serves all long runs. Only `--bugs` enables them.
fn long_simulation(args: &[&str]) -> [Step; 1] {
    let run = Step::cargo(["run", "--quiet", "--profile", "simulation", "--package", "kontiki-sim"]);
    [run.args(["--features", "seeded-bugs", "--"]).args(args.iter().copied())]
}

fn differential(args: &[&str]) -> Vec<Step> {
    [get_etcd(&["etcd37"])].into_iter().chain(program("differential", args)).collect()
}

fn get_etcd(releases: &[&str]) -> Step {
    script("borrowed/get-etcd.sh", releases)
}

fn check(name: &str, steps: impl IntoIterator<Item = Step>) -> Check {
    Check { name: name.to_owned(), steps: steps.into_iter().collect() }
}

fn xtask(args: &[&str]) -> Step {
    Step::cargo(["xtask"]).args(args.iter().copied())
}

fn script(path: &str, args: &[&str]) -> Step {
    Step::new("bash", [format!("tests/{path}").as_str()]).args(args.iter().copied())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use super::*;

    #[test]
    fn names_are_unique_and_no_check_has_the_name_of_a_group() {
        let checks = release();
        let names: BTreeSet<&str> = checks.iter().map(|check| check.name.as_str()).collect();
        assert_eq!(names.len(), checks.len());
        for (group, _) in names.iter().filter_map(|name| name.split_once('/')) {
            assert!(!names.contains(group), "{group} is both a check and a group");
        }
    }

    #[test]
    fn release_check_never_names_the_debug_server() {
        for step in release().iter().flat_map(|check| &check.steps) {
            assert!(!step.to_string().contains("debug/kontiki"), "{step}");
        }
    }

    #[test]
    fn every_kubeadm_scenario_is_a_check() {
        let list =
            Command::new("bash").arg(crate::root().join("tests/kubeadm/run.sh")).arg("--list").output();
        let list = String::from_utf8(list.unwrap().stdout).unwrap();
        let scenarios: Vec<_> = list.lines().filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(scenarios, KUBEADM_SCENARIOS);
    }
}
