//! The `differential` program, which sends the same requests to etcd and to the server under test.
//!
//! It exits with 0 if the servers agree, 1 if they differ, and 2 if the test could not be run.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, ValueEnum};

use kontiki_tests::differential::{Rows, Servers, Suite, run_cases, run_generated};
use kontiki_tests::harness::server::Binary;

/// Send the same requests to etcd and to the server under test, and compare the responses
#[derive(Parser)]
#[command(name = "differential")]
struct Options {
    /// The tests to run
    #[arg(value_name = "MODE", default_values = ["cases", "generated"])]
    modes: Vec<Mode>,
    /// Compare with etcd 3.6 instead of 3.7, and start the subject with --kontiki-etcd-version=3.6
    #[arg(long = "etcd-3.6")]
    etcd_3_6: bool,
    /// The etcd program to compare with [default: etcd in $ETCD_DIR or tests/borrowed/bin/etcd37; with
    /// --etcd-3.6, in $ETCD36_DIR or tests/borrowed/bin/etcd36]
    #[arg(long, value_name = "PATH")]
    reference: Option<PathBuf>,
    /// The server under test [default: $KONTIKI_BIN or the newer of target/{release,debug}/kontiki]
    #[arg(long, value_name = "PATH")]
    subject: Option<PathBuf>,
    /// The number of threads of the subject, as a value of --kontiki-threads [default: the subject's choice]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    threads: Option<u64>,
    /// The I/O backend of the subject, as a value of --kontiki-io-backend [default: the subject's choice]
    #[arg(long, value_name = "NAME", value_parser = ["io_uring", "epoll"])]
    io_backend: Option<String>,
    /// Let the clients and peers of the subject use mutual TLS
    #[arg(long)]
    tls: bool,
    /// Enable authentication on both servers, and send the calls as an ordinary user where etcd allows that
    #[arg(long)]
    auth: bool,
    /// In the modes cases and timing, run only the cases that cover a row whose ID starts with this prefix
    #[arg(long, value_name = "PREFIX")]
    only: Option<String>,
    /// The seed of the generated calls
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// The number of generated calls
    #[arg(long = "cases", value_name = "N", default_value_t = 3_000)]
    count: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// The hand-written cases, without the checks that depend on the speed of the machine
    Cases,
    /// Random KV calls generated from a seed
    Generated,
    /// The hand-written cases, including the checks of elapsed time. Needs an otherwise idle machine
    Timing,
    /// The cases for timers that fire every five minutes
    Slow,
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("differential: {error}");
            ExitCode::from(2)
        }
    }
}

/// Runs the selected modes and returns whether all of them passed.
fn run(options: &Options) -> Result<bool, Box<dyn std::error::Error>> {
    let from_flag =
        |name, path: &Option<PathBuf>| path.as_ref().map(|path| Binary::at(name, path, "check the path"));
    let etcd = if options.etcd_3_6 { Binary::etcd_3_6 } else { Binary::etcd };
    let reference = from_flag("reference", &options.reference).unwrap_or_else(etcd)?;
    let mut subject = from_flag("subject", &options.subject).unwrap_or_else(Binary::subject)?;
    subject.flags.extend(options.threads.map(|threads| format!("--kontiki-threads={threads}")));
    subject.flags.extend(options.io_backend.iter().map(|backend| format!("--kontiki-io-backend={backend}")));
    subject.flags.extend(options.etcd_3_6.then(|| "--kontiki-etcd-version=3.6".to_owned()));
    let servers =
        Servers { reference, subject, auth: options.auth, tls: options.tls, is_etcd_3_6: options.etcd_3_6 };
    let only = options.only.as_deref();
    let mut passed = true;
    for (mode, suite) in [(Mode::Cases, Suite::Standard), (Mode::Timing, Suite::Timing)] {
        if options.modes.contains(&mode) {
            passed &= run_cases(&servers, only, suite)?.print(&Rows::load()?, only.is_none());
        }
    }
    if options.modes.contains(&Mode::Slow) {
        passed &= run_cases(&servers, None, Suite::Slow)?.print(&Rows::load()?, false);
    }
    if options.modes.contains(&Mode::Generated) {
        passed &= run_generated(&servers, options.seed, options.count)?.print();
    }
    Ok(passed)
}
