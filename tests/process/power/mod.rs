//! Checks durability across simulated power failures.
//!
//! The server runs under load and records its disk operations (`--kontiki-record-disk`). The check parses the
//! `recording` and replays it into a `disk_model`. At random points in time it builds an *image*, which is a
//! data directory that a power failure could have left behind, and starts a server on it.
//!
//! The recorded run starts the server several times on the same files, and each of these processes is an
//! *incarnation*. All but the last are killed, and the last is shut down gracefully. Clients finish their
//! writes before each exit, so every write has a known revision. For a power failure at time T, the check
//! requires that:
//!
//! - the server starts on the image;
//! - its revision is at least as high as every revision that was acknowledged before T;
//! - its contents at that revision and at older ones match the recorded run, so no write is partial,
//!   duplicated or reordered;
//! - compactions and alarms that were acknowledged before T are in effect.
//!
//! The disk model is also compared with the real files after each exit of the server, so a write that
//! bypasses the recording fails the test.

mod disk_model;
mod recording;

use std::fs;
use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Error, Result};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::model::{Model, verify_compacted};
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::monotonic_ns;
use kontiki_tests::harness::workload::{Mix, RetryPolicy, Workload, current_revision};

use disk_model::DiskModel;
use recording::Event;

use crate::file_tree::read_tree;
use crate::{nospace, subject};

const CLIENTS: [RetryPolicy; 4] = [RetryPolicy::Never; 4];
const INCARNATIONS: u64 = 3;
/// The incarnation in which NOSPACE is activated and deactivated.
const ALARM_INCARNATION: u64 = 1;
/// The minimum duration of the load, in milliseconds, both before and after the compaction in each
/// incarnation.
const LOAD_MS: u64 = 900;
/// The pause, in milliseconds, after an alarm change or an exit. Images whose last operation is an alarm, a
/// seal or a checkpoint are worth testing too.
const PAUSE_MS: u64 = 150;
/// Makes checkpoints so frequent that some power failures interrupt one.
const CHECKPOINT_FLAG: &str = "--kontiki-checkpoint-entries=700";
/// The number of recent revisions that a compaction keeps.
const KEPT_REVISIONS: i64 = 300;
/// The number of older revisions that are read in full from each image.
const SAMPLES: u64 = 2;

test_with!(acknowledged_writes_survive_power_failures: io_uring, epoll);

/// Records a run, and verifies images of it. The seed chooses the times and the data that is lost.
fn acknowledged_writes_survive_power_failures(binary: &Binary) -> Result<()> {
    let (mut run, mut random) = (Run::record(binary)?, Random::new(subject::seed()?));
    run.verify_images(binary, subject::size(40, 200), &mut random).expect("every image should be valid");
    Ok(())
}

/// A recorded run. All times are nanoseconds of `CLOCK_MONOTONIC`, which the clients and the server share.
struct Run {
    site: Site,
    /// The disk events of each incarnation.
    recordings: Vec<Vec<Event>>,
    /// A copy of the data directory as each incarnation left it.
    final_dirs: Vec<PathBuf>,
    model: Model,
    /// The time and the revision of each acknowledged write.
    acknowledged: Vec<(u64, i64)>,
    compactions: Vec<TimedRequest<i64>>,
    /// The activations (`true`) and deactivations (`false`) of NOSPACE.
    alarms: Vec<TimedRequest<bool>>,
}

/// A request for `value` that was sent at `started` and acknowledged at `ended`.
struct TimedRequest<T> {
    started: u64,
    ended: u64,
    value: T,
}

impl Run {
    /// Runs all incarnations under load and collects their recordings.
    fn record(binary: &Binary) -> Result<Run> {
        let mut run = Run {
            site: Site::new("power")?,
            recordings: Vec::new(),
            final_dirs: Vec::new(),
            model: Model::default(),
            acknowledged: Vec::new(),
            compactions: Vec::new(),
            alarms: Vec::new(),
        };
        for incarnation in 0..INCARNATIONS {
            run = run.run_incarnation(binary, incarnation)?;
        }
        let newest = run.model.newest();
        let gaps = run.model.gaps(newest);
        assert!(gaps.is_empty(), "revisions {gaps:?} match no acknowledged write");
        Ok(run)
    }

    fn run_incarnation(mut self, binary: &Binary, incarnation: u64) -> Result<Run> {
        let scratch = self.site.scratch().path().to_path_buf();
        let recording = scratch.join(format!("{incarnation}.recording"));
        let flag = format!("--kontiki-record-disk={}", recording.display());
        let server =
            Server::start_at(binary, self.site, &[&flag, CHECKPOINT_FLAG]).expect("the server should start");
        let workload = Workload::start(&[server.client()], Mix::PIPELINED_WRITES, CLIENTS, incarnation);
        thread::sleep(Duration::from_millis(LOAD_MS));
        // The compaction needs revisions to discard, however slow the machine is.
        workload.wait_for_writes(2 * KEPT_REVISIONS as u64)?;
        self.compactions.push(compact(&server)?);
        thread::sleep(Duration::from_millis(LOAD_MS));
        let calls = workload.stop()?.calls;
        self.model.record_acknowledged(&calls)?;
        self.acknowledged
            .extend(calls.iter().filter_map(|call| Some((call.ended, call.written_revision()?))));
        if incarnation == ALARM_INCARNATION {
            for is_active in [true, false] {
                let started = monotonic_ns();
                nospace::set_active(&mut Client::open(server.client())?, is_active)?;
                self.alarms.push(TimedRequest { started, ended: monotonic_ns(), value: is_active });
                thread::sleep(Duration::from_millis(PAUSE_MS));
            }
        }
        self.site = if incarnation + 1 == INCARNATIONS { server.terminate()?.1 } else { server.kill()? };
        // A WAL write that was in flight may complete after its process has exited.
        thread::sleep(Duration::from_millis(PAUSE_MS));
        self.recordings.push(recording::parse(&fs::read(&recording)?)?);
        let final_dir = scratch.join(format!("{incarnation}.left"));
        disk_model::write_tree(&read_tree(&self.site.member_dir())?, &final_dir)?;
        self.final_dirs.push(final_dir);
        Ok(self)
    }

    /// Replays the recording once, and verifies an image at each of the chosen times.
    fn verify_images(&mut self, binary: &Binary, images: u64, random: &mut Random) -> Result<()> {
        self.acknowledged.sort_unstable();
        let mut times = self.choose_times(images, random).into_iter().peekable();
        let mut disk = DiskModel::new(self.initial_files()?);
        for (incarnation, events) in self.recordings.iter().enumerate() {
            println!("incarnation {incarnation}");
            for event in events {
                while let Some(at) = times.next_if(|at| *at < event.time_ns) {
                    self.verify_image(binary, &disk, at, random)?;
                }
                disk.handle(event);
            }
            disk.reconcile(&self.final_dirs[incarnation])?.map_err(Error::msg)?;
        }
        times.try_for_each(|at| self.verify_image(binary, &disk, at, random))
    }

    /// Chooses the times of the power failures, in ascending order. About half are uniformly random, and the
    /// others directly follow a disk event.
    fn choose_times(&self, images: u64, random: &mut Random) -> Vec<u64> {
        let events = self.recordings.concat();
        let (first, last) = (events[0].time_ns, events[events.len() - 1].time_ns);
        let mut times: Vec<u64> = (0..images)
            .map(|_| {
                if random.percent(50) {
                    first + random.below(last - first)
                } else {
                    random.pick(&events).time_ns
                }
            })
            .collect();
        times.sort_unstable();
        times
    }

    /// Returns the files that the server wrote before the recording began, which hold the member's identity.
    fn initial_files(&self) -> Result<disk_model::Image> {
        let mut files = read_tree(&self.final_dirs[0])?;
        files.retain(|name, _| name == "snap" || name.ends_with(".stamp"));
        files.insert("identity.new".to_owned(), fs::read(self.final_dirs[0].join("identity"))?);
        Ok(files)
    }

    /// Builds and verifies the image for time `at`.
    fn verify_image(&self, binary: &Binary, disk: &DiskModel, at: u64, random: &mut Random) -> Result<()> {
        println!("power failure at {at}");
        let (mut site, image) = (Site::new("image")?, disk.power_failure(random));
        let before = site.scratch().path().join("before");
        disk_model::write_tree(&image, &site.member_dir())?;
        let started = Server::start_at(binary, site, &[]);
        let checked = panic::catch_unwind(AssertUnwindSafe(|| {
            let server = started.expect("the image should open");
            self.check(&server, at, random).expect("the image should match the recorded run");
        }));
        if let Err(panic) = checked {
            // The server has modified its copy, so also keep the image as the power failure left it.
            disk_model::write_tree(&image, &before)?;
            panic::resume_unwind(panic);
        }
        Ok(())
    }

    fn check(&self, server: &Server, at: u64, random: &mut Random) -> Result<()> {
        let mut client = Client::open(server.client())?;
        let acknowledged = &self.acknowledged[..self.acknowledged.partition_point(|(time, _)| *time <= at)];
        let acknowledged = acknowledged.iter().map(|(_, revision)| *revision).max().unwrap_or(1);
        let current = current_revision(&mut client)?;
        assert!(
            current >= acknowledged,
            "revision {acknowledged} was acknowledged, but the store is at {current}"
        );
        let newest = self.model.newest();
        assert!(current <= newest, "the store is at {current}, but the run ended at {newest}");
        self.check_revisions(&mut client, at, current, random)?;
        self.check_alarm(&mut client, at)?;
        let next = expect_ok(client.put(b"after", b"the cut"))?.header.unwrap_or_default().revision;
        assert_eq!(next, current + 1, "the revision of the first write");
        Ok(())
    }

    fn check_revisions(&self, client: &mut Client, at: u64, current: i64, random: &mut Random) -> Result<()> {
        let requested = self
            .compactions
            .iter()
            .filter(|request| request.started <= at)
            .map(|request| request.value)
            .max();
        let done =
            self.compactions.iter().filter(|request| request.ended <= at).map(|request| request.value).max();
        if let Some(compacted) = done {
            verify_compacted(client, compacted)?;
        }
        let oldest = requested.unwrap_or(1).min(current);
        self.model.verify(client, current)?;
        (0..SAMPLES).try_for_each(|_| self.model.verify(client, random.between(oldest, current)))
    }

    /// Checks that NOSPACE is in the state that was last acknowledged or last requested before `at`, and
    /// deactivates it so that the caller can write.
    fn check_alarm(&self, client: &mut Client, at: u64) -> Result<()> {
        let found = nospace::is_active(client)?;
        let last = |is: fn(&TimedRequest<bool>, u64) -> bool| {
            self.alarms.iter().rev().find(|request| is(request, at)).is_some_and(|request| request.value)
        };
        let (requested, done) =
            (last(|request, at| request.started <= at), last(|request, at| request.ended <= at));
        assert!(
            found == requested || found == done,
            "NOSPACE was acknowledged as {done} and requested as {requested}, but is {found}"
        );
        if found {
            nospace::set_active(client, false)?;
        }
        Ok(())
    }
}

fn compact(server: &Server) -> Result<TimedRequest<i64>> {
    let mut client = Client::open(server.client())?;
    let at = current_revision(&mut client)? - KEPT_REVISIONS;
    let started = monotonic_ns();
    expect_ok(client.compact(at, false))?;
    Ok(TimedRequest { started, ended: monotonic_ns(), value: at })
}
