//! Development commands for this repository, run as `cargo xtask COMMAND`.
//!
//! The commands run the CI and nightly checks, enforce the repository's own rules, and build and start the
//! test programs in `tests/` and `benches/`. Run `cargo xtask --help` for the list.

mod ci;
mod dist;
mod power_cut;
mod step;
mod tidy;
mod tour;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, ValueEnum};

use step::Step;

/// Development commands for Kontiki.
#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask")]
enum Command {
    /// Run the checks that every change must pass
    Ci {
        /// Also run the server as a process and compare it with etcd. Needs Go. Implied if CI is set
        #[arg(long)]
        full: bool,
    },
    /// Run the long checks that do not fit into CI. Needs Go and takes about half an hour
    Nightly {
        /// Run only the checks whose command line contains this text
        #[arg(long, value_name = "TEXT")]
        only: Option<String>,
        /// Print the checks instead of running them
        #[arg(long)]
        list: bool,
    },
    /// Check crate layering, import cycles, vocabulary and other repository rules
    Tidy,
    /// Build the tarballs, Debian packages and container image of a release in target/dist. Needs Go
    Dist(dist::Options),
    /// Run the deterministic simulator
    #[command(disable_help_flag = true)]
    Sim(Forwarded),
    /// Send the same requests to etcd and to Kontiki, and compare the responses
    #[command(disable_help_flag = true)]
    Diff(Forwarded),
    /// Test the server as a real process, under kills, power cuts and other faults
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
    /// Benchmark Kontiki, etcd and other stores alternately, and write a report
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
    #[arg(long, conflicts_with_all = ["server", "threads"])]
    reference: bool,
    /// The number of server threads, as a value of --kontiki-threads [default: the server's choice]
    #[arg(long, value_name = "N")]
    threads: Option<String>,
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
        Command::Ci { full } => ci::run(full || std::env::var_os("CI").is_some()),
        Command::Nightly { only, list } => ci::run_nightly(only.as_deref().unwrap_or_default(), list),
        Command::Tidy => tidy::run(),
        Command::Dist(options) => dist::run(&options),
        Command::Sim(Forwarded { args }) => simulate(&args),
        Command::Diff(Forwarded { args }) => {
            build_server(&args, &[]) && program("kontiki-tests", "differential", &[], &args).run()
        }
        Command::Process(Forwarded { args }) => {
            build_server(&args, &[]) && program("kontiki-tests", "process", &[], &args).run()
        }
        Command::PowerCut(options) => match &options.server {
            Some(server) => power_cut::run(&options, server),
            None => {
                Step::cargo(["build", "--package", "kontiki", "--release"]).run()
                    && power_cut::run(&options, &root().join("target/release/kontiki"))
            }
        },
        Command::Tour(options) => tour::run(&options),
        Command::Borrowed { suite, options } => run_suite(suite, &options),
        Command::Bench(Forwarded { args }) => {
            let release = ["--release"];
            build_server(&args, &release) && program("kontiki-benches", "compare", &release, &args).run()
        }
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs a third-party test suite against the server that `options` names, or against a new release build.
fn run_suite(suite: Suite, options: &SuiteOptions) -> bool {
    let suite = suite.to_possible_value().expect("no suite is hidden");
    let script = format!("tests/borrowed/{}/run.sh", suite.get_name());
    let step = Step::new("bash", [script.as_str()])
        .args(options.threads.iter().flat_map(|threads| ["--threads", threads]))
        .args(options.auth.then_some("--auth"))
        .args(options.reference.then_some("--reference"))
        .args(options.server.as_deref());
    (options.server.is_some() || options.reference || build_server(&[], &["--release"])) && step.run()
}

/// Runs the simulator. The seeded bugs are compiled in only if `args` asks it to search for them.
fn simulate(args: &[String]) -> bool {
    let needs_bugs = args.iter().any(|arg| arg == "--bugs" || arg.starts_with("--bugs="));
    let features: &[&str] = if needs_bugs { &["--features", "seeded-bugs"] } else { &[] };
    program("kontiki-sim", "sim", features, args).run()
}

/// Builds the server with `cargo_flags`, unless `args` or `KONTIKI_BIN` names another server or `args` only
/// asks for help.
fn build_server(args: &[String], cargo_flags: &[&str]) -> bool {
    let is_unneeded = std::env::var_os("KONTIKI_BIN").is_some()
        || args.iter().any(|arg| arg.starts_with("--subject") || arg == "--help" || arg == "-h");
    is_unneeded || Step::cargo(["build", "--package", "kontiki"]).args(cargo_flags.iter().copied()).run()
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
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask/ is inside the workspace").to_path_buf()
}
