//! `compare`: the server, real etcd and others by turns, with a report in `benches/results/`.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use kontiki_benches::compare::{
    Contender, ETCD, NO_FSYNC, Options, Part, Results, SUBJECT, run_all, write_report,
};
use kontiki_tests::harness::scratch::{scratch_root, workspace};
use kontiki_tests::harness::server::Binary;

const USAGE: &str = "\
usage: compare [options]
  --quick            one round, 2 s a scenario and 20000 keys instead of 5 rounds, 5 s and 1000000
  --part NAME        only work, rest, restart, upkeep, cluster or slow, or soak, which runs only so; may be given again
  --only TEXT        only scenarios whose name contains TEXT; may be given again
  --alone            only the server and etcd 3.7, not etcd 3.6, Redis and ZooKeeper
  --unrivalled       only the server
  --subject PATH     the server; default: $KONTIKI_BIN or the newest of target/{release,debug}/kontiki
  --reference PATH   real etcd; default: etcd in $ETCD37_DIR or tests/borrowed/bin/etcd37
  --rounds N         rounds
  --seconds N        seconds a scenario
  --keys N           keys in the store
  --tail N           puts between a start and the kill before the next one (200000: 64 MiB of log)
  --missed N         megabytes written while a follower is away (1000; 20 with --quick)
  --minutes N        of a soak (30)
  --label TEXT       ends the names of the report's files
  --no-report        print, write no files
Data goes below $KONTIKI_TEST_DIR or target/tmp: put that on the disk that you ask about. Restarts are cold only for root.";

struct Choice {
    options: Options,
    parts: Vec<Part>,
    is_alone: bool,
    is_unrivalled: bool,
    subject: Option<String>,
    reference: Option<String>,
    label: Option<String>,
    report: bool,
}

fn main() -> ExitCode {
    let choice = match parse(std::env::args().skip(1)) {
        Ok(choice) => choice,
        Err(error) => {
            eprintln!("{error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match run(&choice) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compare: {error}");
            ExitCode::FAILURE
        }
    }
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Choice, String> {
    let options = Options {
        rounds: 5,
        duration: Duration::from_secs(5),
        keys: 1_000_000,
        value_len: 256,
        tail: 200_000,
        missed_mb: 1_000,
        minutes: 30,
        only: Vec::new(),
    };
    let mut choice = Choice {
        options,
        parts: Vec::new(),
        is_alone: false,
        is_unrivalled: false,
        subject: None,
        reference: None,
        label: None,
        report: true,
    };
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
        let number = |text: String| text.parse::<u64>().map_err(|_| format!("{text} is not a number"));
        let options = &mut choice.options;
        match arg.as_str() {
            "--quick" => {
                (options.rounds, options.duration, options.keys) = (1, Duration::from_secs(2), 20_000);
                options.missed_mb = 20;
            }
            "--part" => {
                let name = value()?;
                let part = Part::ALL.iter().find(|(known, _)| *known == name);
                choice.parts.push(part.ok_or_else(|| format!("{name} is no part"))?.1);
            }
            "--only" => options.only.push(value()?),
            "--alone" => choice.is_alone = true,
            "--unrivalled" => choice.is_unrivalled = true,
            "--subject" => choice.subject = Some(value()?),
            "--reference" => choice.reference = Some(value()?),
            "--rounds" => options.rounds = number(value()?)? as usize,
            "--seconds" => options.duration = Duration::from_secs(number(value()?)?),
            "--keys" => options.keys = number(value()?)?,
            "--tail" => options.tail = number(value()?)?,
            "--missed" => options.missed_mb = number(value()?)?,
            "--minutes" => options.minutes = number(value()?)?,
            "--label" => choice.label = Some(value()?),
            "--no-report" => choice.report = false,
            _ => return Err(format!("unknown argument {arg}")),
        }
    }
    if choice.parts.is_empty() {
        choice.parts = Part::ALL.map(|(_, part)| part).to_vec();
        choice.parts.retain(|part| *part != Part::Soak);
    }
    Ok(choice)
}

fn run(choice: &Choice) -> Result<(), Box<dyn Error>> {
    let contenders = contenders(choice)?;
    let mut results = Results::default();
    let outcome = run_all(&contenders, &choice.parts, &choice.options, &mut results);
    if choice.report {
        let folder = workspace().join("benches/results");
        let label = choice.label.as_deref();
        let page = write_report(&folder, &scratch_root(), &contenders, &choice.options, label, &results)?;
        println!("report: {}", page.display());
    }
    outcome
}

/// The server and etcd, which must be there, and the others that are.
fn contenders(choice: &Choice) -> Result<Vec<Contender>, Box<dyn Error>> {
    let subject = match &choice.subject {
        Some(path) => PathBuf::from(path),
        None => Binary::subject()?.path,
    };
    let subject = Contender::etcd(SUBJECT, &subject, "check the path")?;
    if choice.is_unrivalled {
        return Ok(vec![subject]);
    }
    let cure = "run tests/borrowed/get-etcd.sh, or set ETCD37_DIR";
    let etcd = Contender::etcd(ETCD, &reference(choice), cure)?;
    let mut contenders = vec![subject.clone(), etcd.clone()];
    if choice.is_alone {
        return Ok(contenders);
    }
    contenders.push(etcd.with_flag(NO_FSYNC, "--unsafe-no-fsync"));
    match Binary::etcd() {
        Ok(binary) => {
            let older = Contender::etcd("etcd 3.6", &binary.path, cure)?;
            contenders.push(Contender { briefly: true, ..older });
        }
        Err(error) => println!("etcd 3.6 is left out: {error}"),
    }
    for guest in Contender::guests() {
        match guest {
            Ok(guest) => contenders.push(guest),
            Err(missing) => println!("{missing}"),
        }
    }
    contenders.push(subject.with_flag("Kontiki, 2 executors", "--kontiki-executors=2"));
    Ok(contenders)
}

fn reference(choice: &Choice) -> PathBuf {
    match (&choice.reference, std::env::var_os("ETCD37_DIR")) {
        (Some(path), _) => PathBuf::from(path),
        (None, Some(dir)) => Path::new(&dir).join("etcd"),
        (None, None) => workspace().join("tests/borrowed/bin/etcd37/etcd"),
    }
}
