//! The list of all checks, for `cargo xtask ci` and for `cargo xtask release-check`.
//!
//! CI must finish within 30 minutes on two cores, starting from an empty cache, and its result must not
//! depend on the speed of the machine. It therefore builds the workspace once, with one profile and one set
//! of features, and uses fixed seeds. Checks that are slow, need a second build, need root or wait for real
//! timeouts run only in the release check. Speed targets belong to the benchmarks; CI only counts the work
//! that a request takes.

use crate::step::Step;

/// The options of the suites for the main configuration, which is that of a Kubernetes pod on a host with several
/// cores. [`SECURITY`] completes it.
const MAIN: [&str; 4] = ["--threads", "3", "--io-backend", "epoll"];
const SECURITY: [&str; 2] = ["--tls", "--auth"];
/// The options of the suites for the second configuration, which has neither TLS nor authentication.
const SECOND: [&str; 4] = ["--threads", "1", "--io-backend", "io_uring"];

/// The amount by which the nice value of work in the background is raised, so that it gets only the CPU time that the
/// servers under test leave unused.
pub(crate) const BACKGROUND_NICENESS: i32 = 19;

// The builds that other checks need.
const AMD64: &str = "build/amd64";
const ARM64: &str = "build/arm64";
const DEBUG: &str = "build/debug";
const ETCD: &str = "build/etcd";
const SIMULATOR: &str = "build/simulator";

/// The tests of etcd's common suite that CI runs. They start one and three members on a terminal, with and
/// without TLS, and stop them again.
const QUICK_ETCD_COMMON_TESTS: &str = "^Test(KVPut|EndpointHealth|LeaseGrantTimeToLive|UserDelete)$";

/// One named check, which passes if all of its steps succeed. CI uses only its name and its steps.
pub(crate) struct Check {
    /// A name such as `simulator/cluster`. The part before the slash names a group of checks.
    pub name: String,
    /// The commands, which run in order until one fails.
    pub steps: Vec<Step>,
    /// The demand on the host.
    pub load: Load,
    /// The names of the builds that must have succeeded before the check starts. They come earlier in the list.
    pub needs: Vec<String>,
    /// The name of something that only one check may use at a time.
    pub lock: Option<&'static str>,
    /// The directory that a build fills, if it is so slow that it should not be repeated for the same sources.
    pub output: Option<String>,
}

/// The demand of a check on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// The check only compiles or computes, so it does not matter when it gets a CPU.
    Background,
    /// The check has real timers, and uses about this percentage of one CPU when it is busy.
    Foreground(u32),
}

impl Check {
    /// Returns the part of the name before the slash, or the whole name if it has none.
    pub(crate) fn group(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }

    /// Returns whether the check only builds something for other checks.
    pub(crate) fn is_build(&self) -> bool {
        self.group() == "build"
    }

    /// Moves the check to the [foreground](Load::Foreground).
    pub(crate) fn uses(self, cpu_percent: u32) -> Check {
        Check { load: Load::Foreground(cpu_percent), ..self }
    }

    /// Adds `builds` to [`Check::needs`].
    pub(crate) fn after(mut self, builds: &[&str]) -> Check {
        self.needs.extend(builds.iter().map(|&build| build.to_owned()));
        self
    }

    /// Sets [`Check::lock`].
    pub(crate) fn locks(self, lock: &'static str) -> Check {
        Check { lock: Some(lock), ..self }
    }
}

/// A build of the server that has the test-only flags.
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
}

/// Returns the checks that need only Rust and a C compiler.
pub(crate) fn quick() -> Vec<Check> {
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
        debug_check("cargo-test", [Step::cargo(["test", "--workspace", "--no-fail-fast"])]),
        check("simulator/long-runs", [Step::cargo(["test", "--workspace", "--test", "long_runs"])]),
        check("simulator/single-member", program("sim", &["--seeds", "200..600"])),
        check("simulator/fairness", program("sim", &["--fairness", "1..3"])),
        check("simulator/writers", program("sim", &["--writers", "0..6"])),
        check("simulator/catch-up", program("sim", &["--catch-up", "0..16"])),
        check("simulator/links", program("sim", &["--links", "0..40"])),
        check("simulator/twins", program("sim", &["--twins", "0..100"])),
        check("simulator/liveness", program("sim", &["--liveness", "16..200"])),
        check("simulator/directed", program("sim", &["--directed", "0..20"])),
        check("simulator/disk-faults", program("sim", &["--disk-faults", "0..60"])),
        check("simulator/copy-on-write", program("sim", &["--copy-on-write", "0..20"])),
        check("simulator/recovery", program("sim", &["--recovery", "0..300"])),
        check("simulator/operator", program("sim", &["--operator", "0..600"])),
        check("simulator/old-copies", program("sim", &["--old-copies", "0..300"])),
    ]
}

/// Returns the checks of CI. Beyond [`quick`], they need Go, and the tools that `.ci/run` installs.
pub(crate) fn ci() -> Vec<Check> {
    let watch_cases = ["--threads", "3", "--auth", "--only", "watch/4/", "--cases", "1000"];
    let etcd_common = script("borrowed/etcd-common/run.sh", &[]).env("ONLY", QUICK_ETCD_COMMON_TESTS);
    let mut checks = vec![check("lint/scripts", [xtask(&["lint-scripts"])])];
    checks.extend(quick());
    checks.extend([
        debug_check("differential/cases", differential(&["cases"])),
        debug_check("differential/generated", differential(&["generated", "--cases", "3000"])),
        debug_check("differential/watch-with-threads", differential(&watch_cases)),
        debug_check("process/quick", [get_etcd(&["etcd37"]), process_tests()]),
        debug_check("etcd-common/quick", [etcd_common.env("SUITE_TIMEOUT", "5m")]),
        debug_check(
            "recovery-guide",
            [
                get_etcd(&["etcd37"]),
                script("guides/disaster-recovery.sh", &[]),
                script("guides/recovery-advice.sh", &[]),
            ],
        ),
        debug_check("production-guide", [script("guides/production.sh", &[])]),
        debug_check("counts", program("counts", &[])),
        check("costs", program("costs", &[])),
    ]);
    checks
}

/// Returns the checks of the release check, in the order in which they start if the host has room. The longest
/// sequences come first.
pub(crate) fn release() -> Vec<Check> {
    // The lints precede the debug build. Later, they would keep the tests waiting for Cargo's lock on `target/debug`.
    let lints = ci().into_iter().filter(|check| check.group() == "lint");
    let mut checks: Vec<Check> = lints.map(|check| check.locks("target/debug")).collect();
    checks.extend(builds());
    checks.extend(process_checks());
    checks.extend(deployment_checks());
    checks.extend(compatibility_checks());
    checks.extend(sharing_checks());
    checks.extend([
        packaged_check("power-cut", 110, [xtask(&["power-cut", "--server", &packaged_server()])]),
        packaged_check("tour", 50, [xtask(&["tour", "--server", &packaged_server()])]),
        packaged_check(
            "recovery-guide",
            50,
            [script("guides/disaster-recovery.sh", &[]), script("guides/recovery-advice.sh", &[])],
        )
        .after(&[ETCD]),
        packaged_check("backup-guide", 50, [script("guides/backup-restore.sh", &[])]).after(&[ETCD]),
        packaged_check("production-guide", 50, [script("guides/production.sh", &[])]),
        packaged_check("patroni-guide", 60, [script("guides/patroni.sh", &[])]).after(&[ETCD]),
        debug_check("counts", program("counts", &[])).uses(100).after(&[DEBUG]),
        debug_check("counts-near-quota", program("counts", &["--near-quota"])).uses(100).after(&[DEBUG]),
        check("costs", program("costs", &[])).uses(100).after(&[DEBUG]),
    ]);
    checks.extend(simulator_checks());
    checks.push(check("model", [Step::new("bash", ["raft/model/run.sh"])]));
    checks.extend(unsafe_code_checks());
    checks.push(package_build("arm64"));
    checks.push(package_check("arm64").after(&[ARM64]));
    checks
}

/// Returns the builds that the checks in the foreground wait for.
fn builds() -> Vec<Check> {
    let tests = || Step::cargo(["test", "--workspace", "--no-run"]);
    let debug = [tests(), tests().args(["--test", "process", "--test", "long_runs"])];
    let programs = ["kontiki", "differential", "counts", "costs", "bench"].map(build_program);
    let suite =
        |name| check(&format!("build/{name}"), [script(&format!("borrowed/{name}/run.sh"), &["--build"])]);
    vec![
        package_build("amd64"),
        check(DEBUG, debug.into_iter().chain(programs)).locks("target/debug"),
        check(ETCD, [get_etcd(&["etcd34", "etcd35", "etcd36", "etcd37"])]),
        suite("etcd-common"),
        suite("kubernetes"),
        // This build reuses many packages of the previous one.
        suite("envtest"),
    ]
}

/// Returns the build of the packages for `arch`, which also unpacks the server from its tarball.
fn package_build(arch: &str) -> Check {
    let dir = packages_dir(arch);
    let keep = format!(
        "rm -rf {dir} && mkdir -p {dir} && cp target/dist/* {dir} && cd {dir} && \
         tar -xf kontiki-*-linux-{arch}.tar.gz --strip-components=1 --wildcards \\*/kontiki"
    );
    let steps = [xtask(&["dist", "--arch", arch]), Step::new("bash", ["-c", &keep])];
    Check { output: Some(dir), ..check(&format!("build/{arch}"), steps).locks("target/dist") }
}

fn package_check(arch: &str) -> Check {
    check(&format!("packages/{arch}"), [script("dist/check.sh", &[&packages_dir(arch)])]).uses(100)
}

/// Returns `cargo test`, and the process tests with the main configuration as their default.
fn process_checks() -> Vec<Check> {
    let process = |name: &str, cpu_percent, steps: Vec<Step>| {
        let configure = |step: Step| {
            step.env("KONTIKI_TEST_FLAGS", "--kontiki-threads=3 --kontiki-io-backend=epoll")
                .env("KONTIKI_TEST_BIN", &Server::Debug.path())
        };
        packaged_check(name, cpu_percent, steps.into_iter().map(configure)).after(&[DEBUG, ETCD])
    };
    let ignored = |filter| process_tests().args(["--run-ignored", "only", "--filterset", filter]);
    let long = |filter| {
        process_tests().args(["--run-ignored", "only", "--profile", "unlimited", "--no-capture", filter])
    };
    let slow = vec![
        script("borrowed/get-h2spec.sh", &[]),
        script("borrowed/get-otel-collector.sh", &[]),
        ignored("not test(/^(backup|cluster|damage|import|upgrade)::/)"),
    ];
    let one_at_a_time = [
        debug_check("cargo-test", [Step::cargo(["test", "--workspace", "--no-fail-fast"])])
            .uses(130)
            .after(&[DEBUG]),
        process("process/quick", 130, vec![process_tests()]),
        process("process/cluster", 100, vec![ignored("test(/^cluster::/) - test(/^cluster::soak::/)")]),
        // The largest modules are checks of their own, so that one failure does not repeat an hour of tests.
        process("process/backup", 120, vec![ignored("test(/^backup::/) - test(/^backup::large::/)")]),
        process("process/damage", 120, vec![ignored("test(/^damage::/)")]),
        process("process/import", 120, vec![ignored("test(/^import::/)")]),
        process("process/slow", 120, slow),
        process("process/upgrade", 130, vec![script("upgrade/run.sh", &[&packaged_server()])]),
        process("process/large-backup", 120, vec![long("backup::large::")]),
    ];
    let soak = process("soak", 60, vec![long("cluster::soak::")]);
    one_at_a_time.map(|check| check.locks("process")).into_iter().chain([soak]).collect()
}

/// Returns the checks that compare the server with etcd, or that use it from other projects' code.
fn compatibility_checks() -> Vec<Check> {
    let main = [&MAIN[..], &SECURITY].concat();
    let mut checks = Vec::new();
    for (suite, cpu_percent) in [("etcd-common", 80), ("kubernetes", 100), ("envtest", 80)] {
        let mut add = |name: &str, file: &str, options: &[&str]| {
            let step = script(&format!("borrowed/{suite}/{file}.sh"), options);
            let check = packaged_check(&format!("{suite}/{name}"), cpu_percent, [step]);
            checks.push(check.after(&[ETCD, &format!("build/{suite}")]).locks(suite));
        };
        add("main", "run", &main);
        add("second", "run", &SECOND);
        if suite == "envtest" {
            add("switch", "switch", &MAIN);
            add("full-disk", "full-disk", &MAIN);
            add("undo", "undo", &main);
            add("runaway", "runaway", &MAIN);
        }
    }

    let comparisons: [(&str, &[&str], &[&str]); 5] = [
        // The mode `timing` includes the mode `cases`.
        ("main", &["timing", "generated"], &main),
        ("second", &["cases", "generated"], &SECOND),
        ("slow", &["slow"], &main),
        ("etcd-3.6", &["--etcd-3.6", "--tls"], &MAIN),
        // Comparing etcd with itself shows that the differential test reports no false differences.
        ("etcd-itself", &["cases", "--subject", "tests/borrowed/bin/etcd37/etcd"], &[]),
    ];
    for (name, args, options) in comparisons {
        let steps = program("differential", &[args, options].concat());
        checks.push(packaged_check(&format!("differential/{name}"), 30, steps).after(&[DEBUG, ETCD]));
    }

    let proxies = ["haproxy", "caddy"];
    for client in
        ["go", "etcdctl", "members", "python", "patroni", "node", "java", "rust"].into_iter().chain(proxies)
    {
        let run = |options: &[&str], [_, threads, _, backend]: [&str; 4]| {
            let step = script("clients/run.sh", options).args([&*packaged_server(), client]);
            step.env("ETCD_KONTIKI_THREADS", threads).env("ETCD_KONTIKI_IO_BACKEND", backend)
        };
        let options: &[&str] = if proxies.contains(&client) { &[] } else { &["--secure"] };
        let steps = [run(options, MAIN), run(&[], SECOND)];
        checks.push(packaged_check(&format!("clients/{client}"), 60, steps).after(&[ETCD]));
    }
    let full_disk = script("clients/patroni-full-disk/run.sh", &[&packaged_server()]);
    checks.push(packaged_check(
        "clients/patroni-full-disk",
        60,
        [full_disk.env("ETCD_KONTIKI_THREADS", MAIN[1])],
    ));
    checks
}

/// Returns the measurements of how clients share a server. Their targets are relative to etcd's figures in the same run,
/// or do not concern time.
fn sharing_checks() -> [Check; 2] {
    // Every load runs on loopback and on the slow link. The other settings get the large requests and the lists.
    let neighbours = [
        "neighbours",
        "--only=loopback/",
        "--only=slow/",
        "--only=puts-100kb",
        "--only=puts-1mb",
        "--only=lists",
    ];
    [&neighbours[..], &["overload"]].map(|args| {
        let server_flags = ["--", "--kontiki-threads=3", "--kontiki-io-backend=epoll"];
        let steps = program("bench", &[args, &server_flags].concat());
        packaged_check(&format!("sharing/{}", args[0]), 200, steps).after(&[DEBUG, ETCD]).locks("sharing")
    })
}

/// Returns the runs of the simulator. Together, they include the seeds of CI.
fn simulator_checks() -> Vec<Check> {
    // The seeded bugs are always compiled in, so that one build serves all runs. Only `--bugs` enables them.
    let build = Step::cargo([
        "build",
        "--profile",
        "simulation",
        "--package",
        "kontiki-sim",
        "--features",
        "seeded-bugs",
    ]);
    let long_runs = Step::cargo(["test", "--workspace", "--test", "long_runs"]);
    let runs: [(&str, &[&str]); _] = [
        ("liveness", &["--liveness", "0..5000"]),
        ("operator", &["--operator", "0..20000"]),
        ("old-copies", &["--old-copies", "0..5000"]),
        ("empty-majority", &["--empty-majority", "0..3000"]),
        ("joins", &["--joins", "0..3000"]),
        ("filler", &["--filler", "0..300"]),
        ("new-seeds", &["--new-seeds"]),
        ("seeded-bugs", &["--bugs"]),
        // `long_runs` has the first seeds of a single member and of a cluster.
        ("cluster", &["--cluster", "135..300"]),
        ("cluster-once", &["--cluster-once", "300..2000"]),
        ("single-member", &["--seeds", "200..600"]),
        ("campaigns", &["--faults"]),
        ("catch-up", &["--catch-up", "0..300"]),
        ("fairness", &["--fairness", "0..60"]),
        ("writers", &["--writers", "0..60"]),
        ("links", &["--links", "0..1000"]),
        ("twins", &["--twins", "0..5000"]),
        ("directed", &["--directed", "0..20"]),
        ("disk-faults", &["--disk-faults", "0..60"]),
        ("copy-on-write", &["--copy-on-write", "0..1100"]),
        ("recovery", &["--recovery", "0..300"]),
    ];
    let runs = runs.map(|(name, args)| {
        let step = Step::new("target/simulation/sim", args.iter().copied());
        check(&format!("simulator/{name}"), [step]).after(&[SIMULATOR])
    });
    let first = [check(SIMULATOR, [build]), check("simulator/long-runs", [long_runs]).after(&[DEBUG])];
    first.into_iter().chain(runs).collect()
}

/// Returns the checks of the pager with loom and Miri. `docs/internals/testing/README.md#miri` explains the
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

/// Returns the checks of the packages for amd64, and of the files with which they are released and deployed.
fn deployment_checks() -> Vec<Check> {
    let kubeadm = KUBEADM_SCENARIOS.map(|scenario| {
        let step = script("kubeadm/run.sh", &["--dist", &packages_dir("amd64"), scenario]);
        check(&format!("kubeadm/{scenario}"), [step]).uses(70).after(&[AMD64, ETCD]).locks("kubeadm")
    });
    let files = ["dependencies", "workflows", "units", "alerts"]
        .map(|name| check(&format!("deploy/{name}"), [script("deploy/run.sh", &[name])]).uses(50));
    let others = [
        check("deploy/advisories", [Step::cargo(["deny", "--locked", "check", "advisories"])]).uses(50),
        packaged_check("deploy/chart", 80, [script("deploy/run.sh", &["chart"])])
            .after(&[ETCD, "build/envtest"]),
        package_check("amd64").after(&[AMD64]),
    ];
    kubeadm.into_iter().chain(files).chain(others).collect()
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

fn differential(args: &[&str]) -> Vec<Step> {
    [get_etcd(&["etcd37"])].into_iter().chain(program("differential", args)).collect()
}

fn get_etcd(releases: &[&str]) -> Step {
    script("borrowed/get-etcd.sh", releases)
}

/// Returns a check in the background that needs nothing.
pub(crate) fn check(name: &str, steps: impl IntoIterator<Item = Step>) -> Check {
    let (name, steps) = (name.to_owned(), steps.into_iter().collect());
    Check { name, steps, load: Load::Background, needs: Vec::new(), lock: None, output: None }
}

/// Returns a check that builds the debug server, and runs `steps` with its path in `KONTIKI_BIN`.
fn debug_check(name: &str, steps: impl IntoIterator<Item = Step>) -> Check {
    let steps = steps.into_iter().map(|step| step.env("KONTIKI_BIN", &Server::Debug.path()));
    check(name, [Server::Debug.build()].into_iter().chain(steps))
}

/// Returns a check that uses `cpu_percent`, and runs `steps` with the packaged server in `KONTIKI_BIN`.
fn packaged_check(name: &str, cpu_percent: u32, steps: impl IntoIterator<Item = Step>) -> Check {
    let steps = steps.into_iter().map(|step| step.env("KONTIKI_BIN", &packaged_server()));
    check(name, steps).uses(cpu_percent).after(&[AMD64])
}

/// Returns the absolute path of the program in the tarball for amd64.
fn packaged_server() -> String {
    format!("{}/{}/kontiki", crate::root().display(), packages_dir("amd64"))
}

/// Returns the directory in which the release check keeps the packages for `arch`.
fn packages_dir(arch: &str) -> String {
    format!("target/packaged/{arch}")
}

/// Returns the step that runs this program. `cargo xtask` would wait for any build in the same target directory.
fn xtask(args: &[&str]) -> Step {
    let program = std::env::current_exe().expect("Linux knows the path of a running program");
    Step::new(&program.to_string_lossy(), args.iter().copied())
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
    fn every_needed_build_comes_earlier_and_needs_nothing_itself() {
        let checks = release();
        for (index, check) in checks.iter().enumerate() {
            for need in &check.needs {
                let build = checks[..index].iter().find(|build| build.name == *need);
                assert!(build.is_some_and(|build| build.is_build() && build.needs.is_empty()), "{need}");
            }
        }
    }

    #[test]
    fn release_check_has_each_group_of_ci_and_each_kind_of_simulation() {
        let release = release();
        for check in ci() {
            let has_counterpart = |other: &Check| match check.group() {
                "simulator" => other.name == check.name,
                group => other.group() == group,
            };
            assert!(release.iter().any(has_counterpart), "{}", check.name);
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
