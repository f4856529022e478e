//! A well-behaved client. Each of its calls must succeed, and must end within its [`Bound`].
//!
//! The delay of a call is the work that all threads of its member do between the request and the response.
//! The simulated clock does not advance with work, so time would not reveal an iteration that is too long.
//! The exception is a [writer run](super::writers), in which the delay is the time that the call takes.

use std::time::Duration;

use prost::Message;

use super::writes::LARGEST_REQUEST_UNITS;
use super::{Place, Run, WAIT_MAX, ensure};
use crate::connection::{EndedCall, Reading, SimulatedConnection};
use crate::service_thread::{ClientId, ServiceThread};
use crate::world::{RunError, World};
use crate::{http, wire};

/// The flow-control window of a client's streams, in bytes.
const WINDOW: u32 = 64 << 10;

/// The kind of wait that a call has, which determines its longest delay. Every call must also end within
/// [`WAIT_MAX`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Bound {
    /// The call needs only a turn of its own thread.
    Turn,
    /// The call takes this many steps, each of which may need the leader and its log.
    Steps(u64),
    /// The call waits for its password job. Each hostile client may run one before it, as each of its
    /// identities.
    Password,
    /// The call may wait for a timer or for another client, during which any amount of work may be done.
    Time,
}

/// The most work by which single requests may exceed their turns during a step of a call, in units. Each hostile client
/// may send the largest request as each of its two identities, at four units for each byte.
const EXCESS_UNITS_MAX: u64 = 2 * super::ATTACKERS_MAX * 4 * super::attacker::PADDING_BYTES_MAX;

/// The most other work for input, in units, while a call waits that needs only a turn. It amounts to six iterations
/// in which all shares are used, and a large flood takes several times as much.
const TURN_INPUT_UNITS_MAX: u64 = 5_000;

/// The most work for input during each step of another call. Work takes no simulated time, so a member can handle
/// the small requests of all floods while the call waits for a peer or the disk. [Writer runs](super::writers) bound
/// such steps more tightly.
const STEP_INPUT_UNITS_MAX: u64 = 80_000;

/// The most work under the scheduler while a call waits that needs only a turn. It covers a few indivisible
/// pieces of background work.
const TURN_SCHEDULED_UNITS_MAX: u64 = 50_000;

/// The most work under the scheduler during each step of another call. The turns at the log are measured in
/// bytes, so each of the hostile writes above may be a transaction that reads the keys of all contenders for
/// a lock.
const STEP_SCHEDULED_UNITS_MAX: u64 = 2_000_000;

/// The most password jobs that may complete during a login: the running one, its own, and one for the user
/// and for the address of each hostile client.
const PASSWORD_JOBS_MAX: u64 = 2 + 2 * super::ATTACKERS_MAX;

/// The longest time for each step of a call in a run in which work takes time, in units. A write may wait for six of
/// the largest requests: four that fill the limit on writes in flight, and one more of each hostile client. Meanwhile
/// their input can take four times as long as applying. A flood of costly writes takes at least eight times as long.
const TIMED_STEP_UNITS_MAX: u64 = 6 * 5 * LARGEST_REQUEST_UNITS;

/// The work that a member has done so far.
#[derive(Clone, Copy, Debug)]
struct Work {
    /// The work for input, without `excess_units`.
    input_units: u64,
    excess_units: u64,
    scheduled_units: u64,
    password_jobs: u64,
    time: Duration,
}

impl Work {
    fn of(world: &mut World, node: usize) -> Work {
        let (time, threads) = (world.elapsed(), world.threads(node));
        let excess_units = threads.iter_mut().map(ServiceThread::excess_units).sum();
        Work {
            time,
            excess_units,
            input_units: threads.iter_mut().map(ServiceThread::input_units).sum::<u64>() - excess_units,
            scheduled_units: threads.iter().map(|thread| thread.scheduler_checker.work_units()).sum(),
            password_jobs: threads[0].password_jobs,
        }
    }

    fn since(self, before: Work) -> Work {
        Work {
            input_units: self.input_units - before.input_units,
            excess_units: self.excess_units - before.excess_units,
            scheduled_units: self.scheduled_units - before.scheduled_units,
            password_jobs: self.password_jobs - before.password_jobs,
            time: self.time - before.time,
        }
    }

    fn is_within(self, bound: Bound, unit_time: Option<Duration>) -> bool {
        let Work { input_units, excess_units, scheduled_units, password_jobs, time } = self;
        let step_time = unit_time.map(|unit_time| unit_time * TIMED_STEP_UNITS_MAX as u32);
        match bound {
            Bound::Turn if let Some(step_time) = step_time => time <= step_time,
            Bound::Steps(steps) if let Some(step_time) = step_time => time <= step_time * steps as u32,
            Bound::Turn => {
                excess_units <= EXCESS_UNITS_MAX
                    && input_units <= TURN_INPUT_UNITS_MAX
                    && scheduled_units <= TURN_SCHEDULED_UNITS_MAX
            }
            Bound::Steps(steps) => {
                excess_units <= steps * EXCESS_UNITS_MAX
                    && input_units <= steps * STEP_INPUT_UNITS_MAX
                    && scheduled_units <= steps * STEP_SCHEDULED_UNITS_MAX
            }
            Bound::Password => password_jobs <= PASSWORD_JOBS_MAX,
            Bound::Time => true,
        }
    }
}

/// A call that has been started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    path: &'static str,
    place: Place,
    stream: u32,
    work_before: Work,
}

/// A client with its own address and, after it has logged in, its own user. It waits for one call at a time.
pub(super) struct Client<'r, 'w> {
    pub run: &'r Run<'w>,
    pub index: usize,
    pub token: Option<String>,
}

fn refused(what: &str, outcome: impl std::fmt::Debug) -> RunError {
    RunError::Violation(format!("an ordinary client was refused: {what} ended with {outcome:?}"))
}

impl Client<'_, '_> {
    /// Makes a call with one request and one response.
    pub(super) async fn call<M: Message + Default>(
        &self,
        place: Place,
        path: &'static str,
        request: &impl Message,
        bound: Bound,
    ) -> Result<M, RunError> {
        self.response(self.start(place, path, request), bound).await
    }

    /// Starts a call that has one request.
    pub(super) fn start(&self, place: Place, path: &'static str, request: &impl Message) -> Pending {
        let stream = self.write(place, |connection| connection.call(path, 0, &request.encode_to_vec()));
        Pending { path, place, stream, work_before: Work::of(&mut self.run.world(), place.node) }
    }

    /// Starts a call, and keeps its request stream open after the first request.
    pub(super) fn open(&self, place: Place, path: &'static str, request: &impl Message) -> Pending {
        let stream = self.write(place, |connection| connection.begin(path, 0));
        self.write(place, |connection| connection.send(stream, &request.encode_to_vec()));
        Pending { path, place, stream, work_before: Work::of(&mut self.run.world(), place.node) }
    }

    /// Waits for a call to end, and returns its only response.
    pub(super) async fn response<M: Message + Default>(
        &self,
        call: Pending,
        bound: Bound,
    ) -> Result<M, RunError> {
        let ended = self.wait(call, bound, |world| self.connection(world, call.place).poll_ended()).await?;
        match ended {
            EndedCall { status: Ok(()), mut messages, .. } if messages.len() == 1 => {
                Ok(wire::parse(messages.remove(0)))
            }
            ended => Err(refused(call.path, ended)),
        }
    }

    /// Waits for the next responses of a stream, which must not end. The delay counts from the start of the
    /// call.
    pub(super) async fn messages<M: Message + Default>(
        &self,
        call: Pending,
        bound: Bound,
    ) -> Result<Vec<M>, RunError> {
        let poll = |world: &mut World| {
            let connection = self.connection(world, call.place);
            let messages = connection.take_messages(call.stream);
            connection.poll_ended().map(Err).or((!messages.is_empty()).then_some(Ok(messages)))
        };
        let messages = self.wait(call, bound, poll).await?.map_err(|ended| refused(call.path, ended))?;
        Ok(messages.into_iter().map(wire::parse).collect())
    }

    /// Checks that a call has not ended. `reason` says why it must still wait.
    pub(super) fn ensure_waiting(&self, call: Pending, reason: &str) -> Result<(), RunError> {
        match self.connection(&mut self.run.world(), call.place).poll_ended() {
            None => Ok(()),
            Some(EndedCall { status: Ok(()), .. }) => {
                Err(RunError::Violation(format!("{} succeeded although {reason}", call.path)))
            }
            Some(ended) => Err(refused(call.path, ended)),
        }
    }

    /// Gives up on a call, either by cancelling it or by closing its connection.
    pub(super) fn cancel(&self, call: Pending) {
        if self.run.below(2) == 0 {
            return self.write(call.place, |connection| connection.cancel(call.stream));
        }
        self.run.world().wake_thread(call.place.node, call.place.thread).0.disconnect(self.id());
    }

    /// Sends a JSON request to the gateway on a new HTTP/1 connection, and returns the body of the response.
    pub(super) async fn post(
        &self,
        place: Place,
        path: &'static str,
        json: &str,
    ) -> Result<String, RunError> {
        let request = http::request("POST", path, self.token.as_deref(), json);
        let connection =
            self.run.world().wake_thread(place.node, place.thread).0.connect_http(self.id(), request, true);
        let call =
            Pending { path, place, stream: 0, work_before: Work::of(&mut self.run.world(), place.node) };
        let response = self.wait(call, Bound::Steps(1), |_| connection.response()).await?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.1 200 ") => Ok(body.to_owned()),
            _ => Err(refused(path, response)),
        }
    }

    fn id(&self) -> ClientId {
        ClientId::Scripted(self.index)
    }

    fn write<T>(&self, place: Place, action: impl FnOnce(&mut SimulatedConnection) -> T) -> T {
        let mut world = self.run.world();
        let (thread, now) = world.wake_thread(place.node, place.thread);
        let connection =
            thread.connection(now, self.id(), || SimulatedConnection::new(Reading::Eager, WINDOW));
        connection.set_token(self.token.as_deref());
        action(connection)
    }

    fn connection<'a>(&self, world: &'a mut World, place: Place) -> &'a mut SimulatedConnection {
        let socket = world.threads(place.node)[place.thread].sockets.get_mut(&self.id());
        &mut socket.expect("a run ends when the server closes an ordinary connection").client
    }

    /// Waits until `poll` returns the outcome of `call`, and checks the delay.
    async fn wait<T>(
        &self,
        Pending { path, place, work_before, .. }: Pending,
        bound: Bound,
        poll: impl FnMut(&mut World) -> Option<T>,
    ) -> Result<T, RunError> {
        let delayed =
            |delay: String| format!("an ordinary client was delayed: {path} at {place:?} took {delay}");
        let outcome = self.run.wait_for(poll).await;
        let outcome =
            outcome.ok_or_else(|| RunError::Violation(delayed(format!("more than {WAIT_MAX:?}"))))?;
        let delay = Work::of(&mut self.run.world(), place.node).since(work_before);
        self.run.record(format_args!("client {} {path} {bound:?} took {delay:?} {place:?}", self.index));
        let is_within = delay.is_within(bound, self.run.world().settings().unit_time);
        ensure(is_within, || delayed(format!("{delay:?}, which exceeds the bound {bound:?}")))?;
        Ok(outcome)
    }
}
