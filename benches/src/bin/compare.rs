//! The `compare` program, which `cargo xtask bench` runs. It benchmarks Kontiki and other stores in
//! alternating rounds and writes reports to `benches/results/`.

use std::error::Error;
use std::process::ExitCode;

use clap::Parser;
use kontiki_benches::compare::{Args, Cpus, Report, Results, baseline_table, run_parts};
use kontiki_tests::harness::scratch::{scratch_root, workspace};

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), Box<dyn Error>> {
    let cpus = Cpus::claim()?;
    let (contenders, options) = (args.contenders(&cpus)?, args.options());
    for (name, parts) in args.reports() {
        let mut results = Results::default();
        let outcome = run_parts(&contenders, &parts, &options, &mut results);
        let baseline = baseline_table(&results);
        if !baseline.is_empty() {
            print!("\n{baseline}");
        }
        // A failed run still gets a report, but a run that measured nothing does not replace the old one.
        if !args.no_report && !results.servers().is_empty() {
            let report = Report {
                name: &name,
                parts: &parts,
                contenders: &contenders,
                options: &options,
                cpus: &cpus,
                results: &results,
                error: outcome.as_ref().err().map(ToString::to_string),
            };
            let path = report.write(&workspace().join("benches/results"), &scratch_root())?;
            println!("Wrote {}", path.display());
        }
        outcome?;
    }
    Ok(())
}
