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

pub(super) mod disk_model;
mod recording;

use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::etcdserverpb::alarm_request::AlarmAction;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server, Site};

use disk_model::DiskModel;
use recording::Event;

use super::kill9::set_alarm;
use super::load::Load;
use super::model::Model;
use super::{CheckResult, Failure, ensure, monotonic_ns};

const CLIENTS: u64 = 4;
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
const OUT_OF_RANGE: i32 = 11;
const NOSPACE: i32 = pb::AlarmType::Nospace as i32;

/// Records a run and verifies `images` images of it. `seed` chooses the times and the data that is lost.
pub fn run(binary: &Binary, images: u64, seed: u64) -> CheckResult {
    let mut random = Random::new(seed);
    let mut run = Run::record(binary)?;
    let checked = run.verify_images(binary, images, &mut random);
    if checked.is_err() {
        println!(
            "power: failed with seed {seed}; the run is kept in {}",
            run.site.scratch().keep().display()
        );
    }
    checked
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
            Server::start_at(binary, self.site, &[&flag, CHECKPOINT_FLAG]).map_err(|(error, mut site)| {
                println!("power: data kept in {}", site.scratch().keep().display());
                error
            })?;
        let load = Load::start(server.client(), CLIENTS, incarnation);
        thread::sleep(Duration::from_millis(LOAD_MS));
        // The compaction needs revisions to discard, however slow the machine is.
        load.wait_for_acknowledged(2 * KEPT_REVISIONS as u64)?;
        self.compactions.push(compact(&server)?);
        thread::sleep(Duration::from_millis(LOAD_MS));
        for client in load.stop() {
            let finished = client.unexpected_error.is_none() && client.unknown.is_empty();
            assert!(finished, "writes failed although the server was running: {:?}", client.unexpected_error);
            for acknowledged_write in client.acknowledged {
                self.acknowledged.push((acknowledged_write.acknowledged_ns, acknowledged_write.revision));
                self.model
                    .record(acknowledged_write.revision, acknowledged_write.write.changes)
                    .map_err(Failure::Violation)?;
            }
        }
        if incarnation == ALARM_INCARNATION {
            for (action, on) in [(AlarmAction::Activate, true), (AlarmAction::Deactivate, false)] {
                let started = monotonic_ns();
                set_alarm(&server, action)?;
                self.alarms.push(TimedRequest { started, ended: monotonic_ns(), value: on });
                thread::sleep(Duration::from_millis(PAUSE_MS));
            }
        }
        self.site = if incarnation + 1 == INCARNATIONS { server.terminate()?.1 } else { server.kill()? };
        // A WAL write that was in flight may complete after its process has exited.
        thread::sleep(Duration::from_millis(PAUSE_MS));
        self.recordings.push(recording::parse(&fs::read(&recording)?)?);
        let final_dir = scratch.join(format!("{incarnation}.left"));
        disk_model::write_tree(&disk_model::read_tree(&self.site.member_dir())?, &final_dir)?;
        self.final_dirs.push(final_dir);
        Ok(self)
    }

    /// Replays the recording once, and verifies an image at each of the chosen times.
    fn verify_images(&mut self, binary: &Binary, images: u64, random: &mut Random) -> CheckResult {
        self.acknowledged.sort_unstable();
        let mut times = self.choose_times(images, random).into_iter().enumerate().peekable();
        let mut disk = DiskModel::new(self.initial_files()?);
        let mut unacknowledged = 0;
        for (incarnation, events) in self.recordings.iter().enumerate() {
            for event in events {
                while let Some((number, at)) = times.next_if(|(_, at)| *at < event.time_ns) {
                    unacknowledged += self.verify_image(binary, &disk, at, random).inspect_err(|_| {
                        println!(
                            "power: failed at image {number}, in incarnation {incarnation} before time \
                             {event_at}",
                            event_at = event.time_ns
                        );
                    })?;
                }
                disk.handle(event);
            }
            disk.reconcile(&self.final_dirs[incarnation])?.map_err(Failure::Violation)?;
        }
        for (_, at) in times {
            unacknowledged += self.verify_image(binary, &disk, at, random)?;
        }
        let operations = self.recordings.iter().map(Vec::len).sum::<usize>() / 2;
        Ok(format!(
            "{images} images of a run with {operations} disk operations and {} revisions; the images also \
             held {unacknowledged} unacknowledged writes",
            self.model.newest()
        ))
    }

    /// Chooses the times of the power failures, in ascending order. About half are uniformly random, and the
    /// others directly follow a disk event.
    fn choose_times(&self, images: u64, random: &mut Random) -> Vec<u64> {
        let events = self.recordings.concat();
        let (first, last) = (events[0].time_ns, events[events.len() - 1].time_ns);
        let mut times: Vec<u64> = (0..images)
            .map(|_| match random.percent(50) {
                true => first + random.below(last - first),
                false => random.pick(&events).time_ns,
            })
            .collect();
        times.sort_unstable();
        times
    }

    /// Returns the files that the server wrote before the recording began, which hold the member's identity.
    fn initial_files(&self) -> Result<disk_model::Image> {
        let mut files = disk_model::read_tree(&self.final_dirs[0])?;
        files.retain(|name, _| name == "snap" || name.ends_with(".stamp"));
        files.insert("identity.new".to_owned(), fs::read(self.final_dirs[0].join("identity"))?);
        Ok(files)
    }

    /// Builds and verifies the image for time `at`. Returns the number of unacknowledged writes that it
    /// contains.
    fn verify_image(&self, binary: &Binary, disk: &DiskModel, at: u64, random: &mut Random) -> Result<u64> {
        let site = Site::with_scratch(Scratch::new("image")?)?;
        let image = disk.power_failure(random);
        disk_model::write_tree(&image, &site.member_dir())?;
        let (checked, mut site) = match Server::start_at(binary, site, &[]) {
            Ok(server) => (self.check(&server, at, random), server.kill()?),
            Err((error, site)) => {
                (Err(Failure::Violation(format!("the image does not open: {error}"))), site)
            }
        };
        if checked.is_err() {
            // The server has modified its copy, so also keep the image as the power failure left it.
            disk_model::write_tree(&image, &site.scratch().path().join("before"))?;
            println!("power: the image is kept in {}", site.scratch().keep().display());
        }
        checked
    }

    fn check(&self, server: &Server, at: u64, random: &mut Random) -> Result<u64> {
        let mut client = Client::open(server.client())?;
        let acknowledged = &self.acknowledged[..self.acknowledged.partition_point(|(time, _)| *time <= at)];
        let acknowledged = acknowledged.iter().map(|(_, revision)| *revision).max().unwrap_or(1);
        let current = revision(&mut client)?;
        assert!(
            current >= acknowledged,
            "revision {acknowledged} was acknowledged, but the store is at {current}"
        );
        let newest = self.model.newest();
        assert!(current <= newest, "the store is at {current}, but the run ended at {newest}");
        self.check_revisions(&mut client, at, current, random)?;
        self.check_alarm(server, at)?;
        let response =
            client.put(b"after", b"the cut")?.map_err(|status| Failure::Violation(format!("{status:?}")))?;
        let next = response.header.unwrap_or_default().revision;
        assert!(next == current + 1, "the first write after revision {current} got {next}");
        Ok((current - acknowledged) as u64)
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
            let old = client.range(&pb::RangeRequest { revision: compacted - 1, ..all_keys() })?;
            assert!(
                old.as_ref().is_err_and(|status| status.code == OUT_OF_RANGE),
                "revision {} is readable after compaction at {compacted}",
                compacted - 1
            );
        }
        let oldest = requested.unwrap_or(1);
        for sample in 0..=SAMPLES {
            let revision = if sample == 0 { current } else { random.between(oldest.min(current), current) };
            let found = client.range(&pb::RangeRequest { revision, ..all_keys() })?;
            let found =
                found.map_err(|status| Failure::Violation(format!("revision {revision}: {status:?}")))?.kvs;
            let expected = self.model.at(revision).into_values().collect::<Vec<_>>();
            assert!(found == expected, "{}", {
                let differs = found.iter().zip(&expected).position(|(a, b)| a != b);
                format!(
                    "revision {revision} of {current} differs from the recorded run: {} pairs, expected \
                     {}; first difference at {differs:?}",
                    found.len(),
                    expected.len()
                )
            });
        }
        Ok(())
    }

    /// Checks that NOSPACE is in the state that was last acknowledged or last requested before `at`, and
    /// deactivates it so that the caller can write.
    fn check_alarm(&self, server: &Server, at: u64) -> Result<()> {
        let response = set_alarm(server, AlarmAction::Get)?;
        let found = response.alarms.iter().any(|alarm| alarm.alarm == NOSPACE);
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
            set_alarm(server, AlarmAction::Deactivate)?;
        }
        Ok(())
    }
}

fn compact(server: &Server) -> Result<TimedRequest<i64>> {
    let mut client = Client::open(server.client())?;
    let at = revision(&mut client)? - KEPT_REVISIONS;
    let started = monotonic_ns();
    client
        .compact(at, false)?
        .map_err(|status| Failure::Violation(format!("compaction at {at}: {status:?}")))?;
    Ok(TimedRequest { started, ended: monotonic_ns(), value: at })
}

fn all_keys() -> pb::RangeRequest {
    range("load/", "load0")
}

fn revision(client: &mut Client) -> Result<i64> {
    let response = client.range(&pb::RangeRequest { limit: 1, ..all_keys() })?;
    let response = response.map_err(|status| Failure::Violation(format!("{status:?}")))?;
    Ok(response.header.unwrap_or_default().revision)
}
