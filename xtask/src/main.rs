//! Development commands for this repository, run as `cargo xtask COMMAND`.
//!
//! The commands run CI and the release check, enforce the repository's own rules, and build and start the
//! test programs in `tests/` and `benches/`. Run `cargo xtask --help` for the list.

mod checks;
mod dist;
mod power_cut;
mod release_check;
mod scripts;
mod step;
mod tidy;
mod tour;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::thread;
use std::time::Instant;

use clap::{Args, Parser, ValueEnum};

use checks::Server;
use step::Step;

/// Development commands for Kontiki.
#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask")]
enum Command {
    /// Run the checks that every change must pass
    Ci {
        /// Also lint the scripts, run the server as a process and compare it with etcd. Needs the tools that
        /// `.ci/run` installs, and Go. Implied if CI is set
        #[arg(long)]
        full: bool,
    },
    /// Run every check with the packaged server, and write a report for the commit. Takes hours and needs
    /// root
    ReleaseCheck(release_check::Options),
    /// Check crate layering, import cycles, links, vocabulary and other repository rules
    Tidy,
    /// Run ShellCheck, Ruff, mypy, `go vet` and tsc on the scripts. Needs `.ci/install-linters`
    LintScripts(scripts::Options),
    /// Build the tarballs, Debian packages and container image of a release in target/dist. Needs Go
    Dist(dist::Options),
    /// Run the deterministic simulator
    #[command(disable_help_flag = true)]
    Sim(Forwarded),
    /// Send the same requests to etcd and to Kontiki, and compare the responses
    #[command(disable_help_flag = true)]
    Diff(Forwarded),
    /// Test the server as a real process, under kills, power cuts and other faults. Takes the arguments of
    /// `cargo nextest run`
    #[command(disable_help_flag = true)]
    Process(Forwarded),
    /// Cut the power of a virtual machine while the server writes to ext4, XFS and btrfs. Needs Debian
    PowerCut(power_cut::Options),
    /// Follow the README's quick start and docs/tour.md in a clean clone. Needs OpenSSL and iproute2
    Tour(tour::Options),
    /// Run another project's test suite against Kontiki. Needs Go
    Borrowed {
        /// The suite to run
        suite: Suite,
        #[command(flatten)]
        options: SuiteOptions,
    },
    /// Measure a real server beside etcd and other stores, check its timing targets, and write reports
    #[command(disable_help_flag = true)]
    Bench(Forwarded),
}

/// Arguments that are passed unchanged to a test program, which also handles `--help`.
#[derive(Args)]
struct Forwarded {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

/// The options that the scripts of all suites in `tests/borrowed` accept.
#[derive(clap::Args)]
struct SuiteOptions {
    /// The server to test [default: a release build of Kontiki]
    server: Option<String>,
    /// Test etcd 3.6 instead
    #[arg(long, conflicts_with_all = ["server", "threads", "io_backend"])]
    reference: bool,
    /// The number of server threads, as a value of --kontiki-threads [default: the server's choice]
    #[arg(long, value_name = "N")]
    threads: Option<String>,
    /// The I/O backend, as a value of --kontiki-io-backend [default: the server's choice]
    #[arg(long, value_name = "NAME")]
    io_backend: Option<String>,
    /// Use mutual TLS
    #[arg(long)]
    tls: bool,
    /// Enable authentication, and send the suite's requests as an authenticated user
    #[arg(long)]
    auth: bool,
}

/// A test suite in `tests/borrowed`.
#[derive(Clone, Copy, ValueEnum)]
enum Suite {
    /// The storage tests of the Kubernetes API server
    Kubernetes,
    /// etcd's own end-to-end tests
    EtcdCommon,
    /// A real kube-apiserver, started by controller-runtime
    Envtest,
}

fn main() -> ExitCode {
    let passed = match Command::parse() {
        Command::Ci { full } => run_ci(full || std::env::var_os("CI").is_some()),
        Command::ReleaseCheck(options) => release_check::run(&options),
        Command::Tidy => tidy::run(),
        Command::LintScripts(options) => scripts::run(&options),
        Command::Dist(options) => dist::run(&options),
        Command::Sim(Forwarded { args }) => simulate(&args),
        Command::Diff(Forwarded { args }) => {
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            let [build, run] = checks::program("differential", &args);
            build.run() && run_with_debug_server(run)
        }
        Command::Process(Forwarded { args }) => {
            run_with_debug_server(checks::process_tests().args(args.iter().map(String::as_str)))
        }
        Command::PowerCut(options) => match &options.server {
            Some(server) => power_cut::run(&options, server),
            None => {
                Server::Optimized.build().run() && power_cut::run(&options, Server::Optimized.path().as_ref())
            }
        },
        Command::Tour(options) => tour::run(&options),
        Command::Borrowed { suite, options } => run_suite(suite, &options),
        Command::Bench(Forwarded { args }) => {
            // Without arguments, the program only lists its parts.
            (args.is_empty() || build_optimized_server(&args))
                && program("kontiki-benches", "bench", &["--release"], &args).run()
        }
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the CI checks and stops at the first failure. Without `full`, only those that need nothing but Rust
/// run.
fn run_ci(full: bool) -> bool {
    let start = Instant::now();
    let checks = if full { checks::ci() } else { checks::quick() };
    let failed = OnceLock::new();
    let run_groups = |is_selected: fn(&str) -> bool| {
        for check in checks.iter().filter(|check| is_selected(check.group())) {
            if failed.get().is_none() && !check.steps.iter().all(Step::run) {
                failed.get_or_init(|| &check.name);
            }
        }
    };
    run_groups(|group| group == "lint");
    thread::scope(|scope| {
        // The simulator has no real timers, so it uses the CPU time during which the other tests wait.
        scope.spawn(|| {
            rustix::process::nice(checks::BACKGROUND_NICENESS).expect("a thread may lower its own priority");
            run_groups(|group| group == "simulator");
        });
        run_groups(|group| !matches!(group, "lint" | "simulator"));
    });
    let failed = failed.into_inner();
    let result = failed.map_or("passed".to_owned(), |name| format!("FAILED in {name}"));
    println!("xtask: ci {result} after {:.1} s", start.elapsed().as_secs_f64());
    failed.is_none()
}

/// Runs `step` against the server in `KONTIKI_BIN`, or against a new debug build if that variable is not set.
fn run_with_debug_server(step: Step) -> bool {
    if std::env::var_os("KONTIKI_BIN").is_some() {
        return step.run();
    }
    Server::Debug.build().run() && step.env("KONTIKI_BIN", &Server::Debug.path()).run()
}

/// Runs a third-party test suite against the server that `options` names, or against a new release build.
fn run_suite(suite: Suite, options: &SuiteOptions) -> bool {
    let suite = suite.to_possible_value().expect("no suite is hidden");
    let script = format!("tests/borrowed/{}/run.sh", suite.get_name());
    let step = Step::new("bash", [script.as_str()])
        .args(options.threads.iter().flat_map(|threads| ["--threads", threads]))
        .args(options.io_backend.iter().flat_map(|backend| ["--io-backend", backend]))
        .args(options.tls.then_some("--tls"))
        .args(options.auth.then_some("--auth"))
        .args(options.reference.then_some("--reference"))
        .args(options.server.as_deref());
    (options.server.is_some() || options.reference || build_optimized_server(&[])) && step.run()
}

/// Runs the simulator. The seeded bugs are compiled in only if `args` asks it to search for them.
fn simulate(args: &[String]) -> bool {
    let needs_bugs = args.iter().any(|arg| arg == "--bugs" || arg.starts_with("--bugs="));
    let features: &[&str] = if needs_bugs { &["--features", "seeded-bugs"] } else { &[] };
    program("kontiki-sim", "sim", features, args).run()
}

/// Builds the optimized server, unless `args` or `KONTIKI_BIN` names another server or `args` only
/// asks for help.
fn build_optimized_server(args: &[String]) -> bool {
    let is_unneeded = std::env::var_os("KONTIKI_BIN").is_some()
        || args.iter().any(|arg| arg.starts_with("--subject") || arg == "--help" || arg == "-h");
    is_unneeded || Server::Optimized.build().run()
}

/// Returns the step that builds the binary `name` of `package` and runs it with `args`.
fn program(package: &str, name: &str, cargo_flags: &[&str], args: &[String]) -> Step {
    Step::cargo(["run", "--quiet", "--package", package, "--bin", name])
        .args(cargo_flags.iter().copied())
        .args(["--"])
        .args(args.iter().map(String::as_str))
}

/// Returns the root directory of the repository.
fn root() -> PathBuf {
    // The value that `cargo run` sets is right even if the program was built in another checkout.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&package).parent().expect("xtask/ is inside the workspace").to_path_buf()
}
