//! Checks durability across simulated power failures.
//!
//! The server runs under load and records its disk operations (`--kontiki-record-disk`). The check parses the
//! `recording` and replays it into a `disk_model`. At random points in time it builds an *image*, which is a
//! data directory that a power failure could have left behind, and starts a server on it.
//!
//! The recorded run has several incarnations of the server on the same files. All but the last are killed,
//! and the last is shut down gracefully. Clients finish their writes before each exit, so every write has a
//! known revision. For a power failure at time T, the check requires that:
//!
//! - the server starts on the image;
//! - its revision is at least as high as every revision that was acknowledged before T;
//! - its contents at that revision and at older ones match the recorded run, so no write is partial,
//!   duplicated or reordered;
//! - compactions and alarms that were acknowledged before T are in effect.

mod disk_model;
mod recording;

use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use crate::differential::build::range;
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::harness::random::Random;
use crate::harness::scratch::Scratch;
use crate::harness::server::{Binary, Server, Site};

use disk_model::Drive;
use recording::Event;

use super::kill9::set_alarm;
use super::load::Load;
use super::model::Model;
use super::{Failure, Verdict, ensure, monotonic_ns};

const CLIENTS: u64 = 4;
const LIVES: u64 = 3;
/// The incarnation in which NOSPACE is activated and deactivated.
const ALARM_LIFE: u64 = 1;
/// The minimum duration of the load, in milliseconds, both before and after the compaction in each
/// incarnation.
const LOAD_MS: u64 = 900;
/// The pause, in milliseconds, after an alarm change or an exit. Images whose last operation is an alarm, a
/// seal or a checkpoint are worth testing too.
const QUIET_MS: u64 = 150;
/// Makes checkpoints so frequent that some power failures interrupt one.
const CHECKPOINT_ENTRIES: &str = "--kontiki-checkpoint-entries=700";
/// The number of recent revisions that a compaction keeps.
const KEPT: i64 = 300;
/// The number of older revisions that are read in full from each image.
const SAMPLES: u64 = 2;
const OUT_OF_RANGE: i32 = 11;
const NOSPACE: i32 = pb::AlarmType::Nospace as i32;

/// Records a run and verifies `images` images of it. `seed` chooses the times and the data that is lost.
///
/// # Errors
///
/// Fails if an image violates one of the requirements, or if the recording does not match the real files. The
/// run and the failing image are kept.
pub fn run(binary: &Binary, images: u64, seed: u64) -> Verdict {
    let mut random = Random::new(seed);
    let mut run = Run::record(binary)?;
    let checked = run.cut_often(binary, images, &mut random);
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
    lives: Vec<Vec<Event>>,
    /// A copy of the data directory as each incarnation left it.
    left: Vec<PathBuf>,
    model: Model,
    /// The time and the revision of each acknowledged write.
    answered: Vec<(u64, i64)>,
    compactions: Vec<Step<i64>>,
    /// The activations (`true`) and deactivations (`false`) of NOSPACE.
    alarms: Vec<Step<bool>>,
}

/// A request for `value` that was sent at `started` and acknowledged at `ended`.
struct Step<T> {
    begun: u64,
    ended: u64,
    what: T,
}

impl Run {
    /// Runs all incarnations under load and collects their recordings.
    fn record(binary: &Binary) -> Result<Run, Failure> {
        let mut run = Run {
            site: Site::new("power")?,
            lives: Vec::new(),
            left: Vec::new(),
            model: Model::default(),
            answered: Vec::new(),
            compactions: Vec::new(),
            alarms: Vec::new(),
        };
        for life in 0..LIVES {
            run = run.live(binary, life)?;
        }
        let newest = run.model.newest();
        let gaps = run.model.gaps(newest);
        ensure(gaps.is_empty(), || format!("revisions {gaps:?} match no acknowledged write"))?;
        Ok(run)
    }

    fn live(mut self, binary: &Binary, life: u64) -> Result<Run, Failure> {
        let scratch = self.site.scratch().path().to_path_buf();
        let recording = scratch.join(format!("{life}.recording"));
        let flag = format!("--kontiki-record-disk={}", recording.display());
        let server = Server::start_at(binary, self.site, &[&flag, CHECKPOINT_ENTRIES]).map_err(
            |(error, mut site)| {
                println!("power: data kept in {}", site.scratch().keep().display());
                error
            },
        )?;
        let load = Load::start(server.client(), CLIENTS, life);
        thread::sleep(Duration::from_millis(LOAD_MS));
        // The compaction needs revisions to discard, however slow the machine is.
        load.wait_for_acknowledged(2 * KEPT as u64)?;
        self.compactions.push(compact(&server)?);
        thread::sleep(Duration::from_millis(LOAD_MS));
        for client in load.stop() {
            let finished = client.wrong.is_none() && client.unknown.is_empty();
            ensure(finished, || {
                format!("writes failed although the server was running: {:?}", client.wrong)
            })?;
            for answer in client.acknowledged {
                self.answered.push((answer.at, answer.revision));
                self.model.record(answer.revision, answer.write.changes).map_err(Failure::Wrong)?;
            }
        }
        if life == ALARM_LIFE {
            for (action, on) in [(AlarmAction::Activate, true), (AlarmAction::Deactivate, false)] {
                let begun = monotonic_ns();
                set_alarm(&server, action)?;
                self.alarms.push(Step { begun, ended: monotonic_ns(), what: on });
                thread::sleep(Duration::from_millis(QUIET_MS));
            }
        }
        self.site = if life + 1 == LIVES { server.terminate()?.1 } else { server.kill()? };
        // A WAL write that was in flight may complete after its process has exited.
        thread::sleep(Duration::from_millis(QUIET_MS));
        self.lives.push(recording::parse(&fs::read(&recording)?)?);
        let left = scratch.join(format!("{life}.left"));
        disk_model::write_tree(&disk_model::read_tree(&self.site.data_dir())?, &left)?;
        self.left.push(left);
        Ok(self)
    }

    /// Replays the recording once, and verifies an image at each of the chosen times.
    fn cut_often(&mut self, binary: &Binary, images: u64, random: &mut Random) -> Verdict {
        self.answered.sort_unstable();
        let mut moments = self.moments(images, random).into_iter().enumerate().peekable();
        let mut drive = Drive::new(self.first_files()?);
        let mut lost = 0;
        for (life, events) in self.lives.iter().enumerate() {
            for event in events {
                while let Some((number, at)) = moments.next_if(|(_, at)| *at < event.at) {
                    lost += self.cut(binary, &drive, at, random).inspect_err(|_| {
                        println!(
                            "power: failed at image {number}, in incarnation {life} before time \
                             {event_at}",
                            event_at = event.at
                        );
                    })?;
                }
                drive.handle(event);
            }
            drive.settle(&self.left[life])?.map_err(Failure::Wrong)?;
        }
        for (_, at) in moments {
            lost += self.cut(binary, &drive, at, random)?;
        }
        let operations = self.lives.iter().map(Vec::len).sum::<usize>() / 2;
        Ok(format!(
            "{images} images of a run with {operations} disk operations and {} revisions; the images also \
             held {lost} unacknowledged writes",
            self.model.newest()
        ))
    }

    /// Chooses the times of the power failures, in ascending order. About half are uniformly random, and the
    /// others directly follow a disk event.
    fn moments(&self, images: u64, random: &mut Random) -> Vec<u64> {
        let events = self.lives.concat();
        let (first, last) = (events[0].at, events[events.len() - 1].at);
        let mut moments: Vec<u64> = (0..images)
            .map(|_| match random.percent(50) {
                true => first + random.below(last - first),
                false => random.pick(&events).at,
            })
            .collect();
        moments.sort_unstable();
        moments
    }

    /// Returns the files that the server wrote before the recording began, which hold the member's identity.
    fn first_files(&self) -> Result<disk_model::Image, Failure> {
        let read = |name: &str| fs::read(self.left[0].join(name));
        Ok([("member".to_owned(), read("member")?), ("identity.new".to_owned(), read("identity")?)].into())
    }

    /// Builds and verifies the image for time `at`. Returns the number of unacknowledged writes that it
    /// contains.
    fn cut(&self, binary: &Binary, drive: &Drive, at: u64, random: &mut Random) -> Result<u64, Failure> {
        let site = Site::around(Scratch::new("image")?)?;
        let image = drive.cut(random);
        disk_model::write_tree(&image, &site.data_dir())?;
        let (checked, mut site) = match Server::start_at(binary, site, &[]) {
            Ok(server) => (self.check(&server, at, random), server.kill()?),
            Err((error, site)) => (Err(Failure::Wrong(format!("the image does not open: {error}"))), site),
        };
        if checked.is_err() {
            // The server has modified its copy, so also keep the image as the power failure left it.
            disk_model::write_tree(&image, &site.scratch().path().join("before"))?;
            println!("power: the image is kept in {}", site.scratch().keep().display());
        }
        checked
    }

    fn check(&self, server: &Server, at: u64, random: &mut Random) -> Result<u64, Failure> {
        let mut client = Client::open(server.client())?;
        let answered = &self.answered[..self.answered.partition_point(|(time, _)| *time <= at)];
        let answered = answered.iter().map(|(_, revision)| *revision).max().unwrap_or(1);
        let now = revision(&mut client)?;
        ensure(now >= answered, || {
            format!("revision {answered} was acknowledged, but the store is at {now}")
        })?;
        let newest = self.model.newest();
        ensure(now <= newest, || format!("the store is at {now}, but the run ended at {newest}"))?;
        self.check_revisions(&mut client, at, now, random)?;
        self.check_alarm(server, at)?;
        let response =
            client.put(b"after", b"the cut")?.map_err(|status| Failure::Wrong(format!("{status:?}")))?;
        let next = response.header.unwrap_or_default().revision;
        ensure(next == now + 1, || format!("the first write after revision {now} got {next}"))?;
        Ok((now - answered) as u64)
    }

    fn check_revisions(
        &self,
        client: &mut Client,
        at: u64,
        now: i64,
        random: &mut Random,
    ) -> Result<(), Failure> {
        let asked = self.compactions.iter().filter(|step| step.begun <= at).map(|step| step.what).max();
        let done = self.compactions.iter().filter(|step| step.ended <= at).map(|step| step.what).max();
        if let Some(compacted) = done {
            let old = client.range(&pb::RangeRequest { revision: compacted - 1, ..all() })?;
            ensure(old.as_ref().is_err_and(|status| status.code == OUT_OF_RANGE), || {
                format!("revision {} is readable after compaction at {compacted}", compacted - 1)
            })?;
        }
        let oldest = asked.unwrap_or(1);
        for sample in 0..=SAMPLES {
            let revision = if sample == 0 { now } else { random.between(oldest.min(now), now) };
            let found = client.range(&pb::RangeRequest { revision, ..all() })?;
            let found =
                found.map_err(|status| Failure::Wrong(format!("revision {revision}: {status:?}")))?.kvs;
            let expected = self.model.at(revision).into_values().collect::<Vec<_>>();
            ensure(found == expected, || {
                let differs = found.iter().zip(&expected).position(|(a, b)| a != b);
                format!(
                    "revision {revision} of {now} differs from the recorded run: {} pairs, expected \
                     {}; first difference at {differs:?}",
                    found.len(),
                    expected.len()
                )
            })?;
        }
        Ok(())
    }

    /// Checks that NOSPACE is in the state that was last acknowledged or last requested before `at`, and
    /// deactivates it so that the caller can write.
    fn check_alarm(&self, server: &Server, at: u64) -> Result<(), Failure> {
        let response = set_alarm(server, AlarmAction::Get)?;
        let found = response.alarms.iter().any(|alarm| alarm.alarm == NOSPACE);
        let last = |is: fn(&Step<bool>, u64) -> bool| {
            self.alarms.iter().rev().find(|step| is(step, at)).is_some_and(|step| step.what)
        };
        let (asked, done) = (last(|step, at| step.begun <= at), last(|step, at| step.ended <= at));
        ensure(found == asked || found == done, || {
            format!("NOSPACE was acknowledged as {done} and requested as {asked}, but is {found}")
        })?;
        if found {
            set_alarm(server, AlarmAction::Deactivate)?;
        }
        Ok(())
    }
}

fn compact(server: &Server) -> Result<Step<i64>, Failure> {
    let mut client = Client::open(server.client())?;
    let at = revision(&mut client)? - KEPT;
    let begun = monotonic_ns();
    client.compact(at, false)?.map_err(|status| Failure::Wrong(format!("compaction at {at}: {status:?}")))?;
    Ok(Step { begun, ended: monotonic_ns(), what: at })
}

fn all() -> pb::RangeRequest {
    range("load/", "load0")
}

fn revision(client: &mut Client) -> Result<i64, Failure> {
    let response = client.range(&pb::RangeRequest { limit: 1, ..all() })?;
    let response = response.map_err(|status| Failure::Wrong(format!("{status:?}")))?;
    Ok(response.header.unwrap_or_default().revision)
}
