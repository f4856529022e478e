//! One member on a [`Volume`] of 500 IOPS: its first list after a reboot, and the latency of its puts.

use std::error::Error;
use std::io;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::mvccpb::KeyValue;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Site, StartError};
use load::Plan;

use super::{check, count_and_revision, list, settle};
use crate::compare::contender::{Contender, KONTIKI};
use crate::compare::restart::{first_read, terminate};
use crate::compare::results::{Results, Sample};
use crate::compare::scenario::{OVERLOADED, Options, fill};
use crate::compare::volume::{NO_VOLUME, Volume};

/// The names of the two measurements in reports.
pub(super) const COLD_LIST: &str = "start and first list of 160 MB, 500 IOPS";
pub(super) const LIMITED_PUTS: &str = "put 4 KiB at 1000/s, 500 IOPS";
/// The name of Kontiki with `--kontiki-io-backend=epoll` in reports.
const EPOLL: &str = "Kontiki, epoll";

const IOPS: u32 = 500;

const COLD_KEYS: u64 = 40_000;
const COLD_VALUE_LEN: usize = 4_000;
/// The size of the pages with which kube-apiserver fills its cache.
const PAGE_KEYS: i64 = 10_000;

const PUT_RATE: f64 = 1_000.0;
const PUT_KEYS: u64 = 10_000;
/// The size of a typical Kubernetes object.
const PUT_VALUE_LEN: usize = 4096;
/// How long puts are sent before the measurement, so that it does not include the work that follows a first start.
const WARM_UP: Duration = Duration::from_secs(2);

/// A contender whose data directory is on a volume of its own.
struct OnVolume {
    contender: Contender,
    volume: Volume,
    _scratch: Scratch,
}

impl OnVolume {
    /// Creates the volume. If that is not possible, records that the measurement `name` has no result.
    fn new(contender: &Contender, name: &str, results: &mut Results) -> io::Result<Option<OnVolume>> {
        let scratch = Scratch::new("volume")?;
        let dir = scratch.path().join("mount");
        let flag = format!("--data-dir={}", dir.join("data").display());
        let contender = contender.with_flag(&contender.binary.name, &flag);
        match Volume::mount(&dir) {
            Ok(volume) => Ok(Some(OnVolume { contender, volume, _scratch: scratch })),
            Err(error) => {
                results.log(name, &format!("cannot mount a volume: {error}"));
                results.add_outcome(name, Err(NO_VOLUME));
                Ok(None)
            }
        }
    }
}

/// Fills one store for each contender, and then restarts and lists these stores in every round.
pub(super) fn run_cold_lists(
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let options = Options { keys: COLD_KEYS, value_len: COLD_VALUE_LEN, ..options.clone() };
    let mut stores = Vec::new();
    for contender in contenders {
        results.begin_round(1, &contender.binary.name);
        let Some(member) = OnVolume::new(contender, COLD_LIST, results)? else { continue };
        let running = member.contender.start()?;
        fill(&running, &options)?;
        let contents = list(&mut Client::open(running.server.client())?, 0, PAGE_KEYS)?;
        let complete = contents.iter().filter(|kv| kv.value.len() == COLD_VALUE_LEN).count();
        check(complete as u64 == COLD_KEYS, "the list before the restart is incomplete")?;
        settle(&[running.server.id()])?;
        let site = terminate(&contender.binary, running.server)?;
        stores.push(ColdStore { member, site, contents });
    }
    for round in 1..=options.rounds {
        let run_round = |store: ColdStore| {
            results.begin_round(round, &store.member.contender.binary.name);
            store.start_and_list(&options, results)
        };
        stores = stores.into_iter().map(run_round).collect::<Result<_, _>>()?;
    }
    Ok(())
}

/// A member that has been shut down gracefully, and the contents that it had then.
struct ColdStore {
    member: OnVolume,
    site: Site,
    contents: Vec<KeyValue>,
}

impl ColdStore {
    /// Starts the member with an empty page cache, records the time until it has listed its contents, and stops it.
    fn start_and_list(self, options: &Options, results: &mut Results) -> Result<ColdStore, Box<dyn Error>> {
        let ColdStore { member, site, contents } = self;
        let binary = &member.contender.binary;
        member.volume.remount()?;
        member.volume.limit(Some(IOPS));
        let started = Instant::now();
        let (server, _) = first_read(binary, site, options)?;
        let listed = list(&mut Client::open(server.client())?, 0, PAGE_KEYS)?;
        let took = started.elapsed();
        member.volume.limit(None);
        check(listed == contents, &format!("{} lists other contents after its restart", binary.name))?;
        results.add_value(COLD_LIST, "s", took.as_secs_f64());
        let site = terminate(binary, server)?;
        Ok(ColdStore { member, site, contents })
    }
}

/// Runs one round of puts. Kontiki runs on io_uring, and the binary under test also on epoll.
pub(super) fn run_puts(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let name = &contender.binary.name;
    if !contender.is_kontiki() {
        return measure_puts(contender, options, results);
    }
    measure_puts(&contender.with_flag(name, "--kontiki-io-backend=io_uring"), options, results)?;
    if name == KONTIKI {
        results.begin_round(round, EPOLL);
        measure_puts(&contender.with_flag(EPOLL, "--kontiki-io-backend=epoll"), options, results)?;
    }
    Ok(())
}

fn measure_puts(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let Some(member) = OnVolume::new(contender, LIMITED_PUTS, results)? else { return Ok(()) };
    // Kontiki measures its disk when it starts, so the limit must already apply.
    member.volume.limit(Some(IOPS));
    let running = match member.contender.start() {
        Err(StartError::Exited { log, .. }) if log.concat().contains("--kontiki-io-backend=io_uring: ") => {
            results.add_outcome(LIMITED_PUTS, Err("io_uring is not available"));
            return Ok(());
        }
        started => started?,
    };
    let plan = Options { keys: PUT_KEYS, value_len: PUT_VALUE_LEN, ..options.clone() }
        .constant_rate_plan(PUT_RATE, 1);
    let warm_up = load::run(&running.target(), &Plan { duration: WARM_UP, seed: 0, ..plan })?;
    let measured = load::run(&running.target(), &plan)?;
    let (_, revision) = count_and_revision(&mut Client::open(running.server.client())?)?;
    check(warm_up.failures + measured.failures == 0, "some puts failed")?;
    let acknowledged = warm_up.operations + measured.operations;
    check(revision as u64 == 1 + acknowledged, "the revision differs from the number of acknowledged puts")?;
    let sample = Sample::default().with_timing(&measured);
    results.add_outcome(LIMITED_PUTS, if measured.kept_up { Ok(sample) } else { Err(OVERLOADED) });
    Ok(())
}
