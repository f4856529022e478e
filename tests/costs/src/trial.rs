//! Sends one candidate to a member, and compares what it costs with what it is charged.

use std::error::Error;

use service::route::{Route, RpcKind};
use test_client::frame::{self, setting};
use test_client::grpc::frame_message;

use crate::callgrind::Callgrind;
use crate::grammar::{Encoded, Message};
use crate::member::{MESSAGE_BYTES_MAX, Members};
use crate::meter::Heap;

/// A ratio of a real to a charged amount.
pub(crate) struct Ratio {
    pub name: &'static str,
    pub of: fn(&Cost) -> f64,
    /// The highest accepted value.
    pub ceiling: f64,
}

/// The index in [`RATIOS`] of the only ratio that needs callgrind. Its ceiling applies only on x86-64.
pub(crate) const INSTRUCTIONS: usize = 0;

/// The indexes of the other ratios of work.
pub(crate) const ALLOCATIONS: usize = 1;
pub(crate) const FIELDS: usize = 2;

/// The ratios that the search maximizes. Those of work come first.
///
/// | Ratio | Real amount | Divided by |
/// |---|---|---|
/// | Instructions | Those of the event loops, between the socket and the disk | The charged units of work, plus [`FREE_UNITS`] |
/// | Allocations | Those of the whole trial | The same |
/// | Fields | The protobuf fields of accepted requests | The same |
/// | Held memory | The heap that closing the connection frees | The charged memory and the output, plus [`CONNECTION_BYTES`] |
/// | Peak memory | The highest heap, less what the store keeps | The highest charge, the requests and the output, plus [`SCRATCH_BYTES`] |
///
/// The ceiling for instructions holds even if no crate is optimized. The peak is highest for a transaction of many tiny
/// operations, whose decoded form is not charged.
pub(crate) const RATIOS: [Ratio; 5] = [
    Ratio { name: "instructions", of: |cost| cost.per_unit(cost.instructions), ceiling: 15_000.0 },
    Ratio { name: "allocations", of: |cost| cost.per_unit(cost.allocations), ceiling: 3.0 },
    // The server does not read the rest of a malformed request or of its stream.
    Ratio {
        name: "fields",
        of: |cost| cost.per_unit(cost.fields * u64::from(cost.is_accepted)),
        ceiling: 10.0,
    },
    Ratio {
        name: "held memory",
        of: |cost| {
            cost.held_bytes as f64 / (cost.charged_bytes + cost.response_bytes + CONNECTION_BYTES) as f64
        },
        ceiling: 2.0,
    },
    Ratio {
        name: "peak memory",
        of: |cost| {
            let allowed = cost.charged_bytes_max + cost.request_bytes + cost.response_bytes + SCRATCH_BYTES;
            cost.peak_bytes as f64 / allowed as f64
        },
        ceiling: 40.0,
    },
];

/// The units that stand for the iterations of the event loop in one trial. A busy server shares them between many
/// requests, so no client is charged for them.
const FREE_UNITS: u64 = 200;

/// The memory that stands for the buffers of the connection, which are not charged.
const CONNECTION_BYTES: u64 = 32 << 10;

/// The memory that stands for what any request may use briefly, such as a block of the WAL.
const SCRATCH_BYTES: u64 = 2 << 10;

/// The flow-control window of a client that reads. It bounds the work of a trial whose responses are very large.
const WINDOW_BYTES: u32 = 64 << 10;

/// The credentials with which a candidate is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Credentials {
    /// Authentication is disabled.
    NotNeeded,
    /// Authentication is enabled, and the client has no token.
    Missing,
    /// The client has the token of an ordinary user.
    User,
    /// The client has the token of `root`.
    Root,
}

impl Credentials {
    /// The values to choose from. An ordinary user is the most likely, because its requests take the most checks.
    pub(crate) const CHOICES: [Credentials; 5] = [
        Credentials::NotNeeded,
        Credentials::Missing,
        Credentials::User,
        Credentials::User,
        Credentials::Root,
    ];
}

/// The requests of one client on one connection.
#[derive(Clone)]
pub(crate) struct Candidate {
    /// The requests, each with the number of times that it is sent. All of them arrive at once.
    pub messages: Vec<(Message, usize)>,
    pub credentials: Credentials,
    /// Whether the client grants flow-control credit for responses.
    pub is_reading: bool,
}

/// The real and the charged cost of a candidate, from its arrival until its connection has been closed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    /// The instructions, or 0 if they were not counted.
    pub instructions: u64,
    allocations: u64,
    /// The number of fields that the client has sent.
    fields: u64,
    charged_units: u64,
    /// The heap that closing the connection frees once the member is idle, and the charge at that time.
    held_bytes: u64,
    charged_bytes: u64,
    /// The highest heap, less what the member keeps afterwards, and the highest charge between two iterations.
    peak_bytes: u64,
    charged_bytes_max: u64,
    /// The length of all requests together, and that of the output.
    request_bytes: u64,
    response_bytes: u64,
    /// Whether no call has failed.
    pub is_accepted: bool,
}

impl Cost {
    fn per_unit(&self, count: u64) -> f64 {
        count as f64 / (self.charged_units + FREE_UNITS) as f64
    }
}

/// Runs trials.
pub(crate) struct Bench {
    members: Members,
    callgrind: Callgrind,
}

impl Bench {
    pub(crate) fn new(has_frontend: bool) -> Result<Bench, Box<dyn Error>> {
        Ok(Bench { members: Members::new(has_frontend), callgrind: Callgrind::start(has_frontend)? })
    }

    /// Sends `candidate` to the method of `route` on a new connection.
    pub(crate) fn run(
        &mut self,
        route: &Route,
        candidate: &Candidate,
        counts_instructions: bool,
    ) -> Result<Cost, Box<dyn Error>> {
        let has_auth = candidate.credentials != Credentials::NotNeeded;
        let member = self.members.get(has_auth);
        let window = if candidate.is_reading { WINDOW_BYTES } else { 0 };
        let mut client = test_client::Client::new(&[(setting::INITIAL_WINDOW_SIZE, window)]);
        let token = match candidate.credentials {
            Credentials::NotNeeded | Credentials::Missing => None,
            Credentials::User => Some(("token", member.tokens[0].as_str())),
            Credentials::Root => Some(("token", member.tokens[1].as_str())),
        };
        let (request_bytes, fields) = send(&mut client, route, candidate, token.as_slice());
        let input = std::mem::take(&mut client.output);

        let (mut heap, units_before) = (Heap::default(), member.charged_units());
        heap.track(|| member.connect(&input));
        let mut charged_bytes_max = member.charged_bytes();
        while heap.track(|| member.iterate()) {
            charged_bytes_max = charged_bytes_max.max(member.charged_bytes());
        }
        let (connected, charged_bytes) = (heap.current, member.charged_bytes());
        heap.track(|| member.disconnect());

        frame::split(&member.output).try_for_each(|frame| client.handle_frame(&frame))?;
        let (instructions, charged_units) = if counts_instructions {
            self.callgrind.count(has_auth, &input)?
        } else {
            (0, member.charged_units() - units_before)
        };
        Ok(Cost {
            instructions,
            allocations: heap.allocations,
            fields: fields as u64,
            charged_units,
            response_bytes: member.output.len() as u64,
            held_bytes: (connected - heap.current).max(0) as u64,
            charged_bytes,
            peak_bytes: (heap.peak - heap.current.max(0)) as u64,
            charged_bytes_max: charged_bytes_max.max(charged_bytes),
            request_bytes: request_bytes as u64,
            is_accepted: client.streams.values().all(|stream| stream.status.is_none_or(|code| code == 0)),
        })
    }
}

/// Writes the requests of `candidate`, as far as their total length is below that of one message. Returns that length,
/// and their number of fields.
fn send(
    client: &mut test_client::Client,
    route: &Route,
    candidate: &Candidate,
    headers: &[(&str, &str)],
) -> (usize, usize) {
    let stream = (route.kind == RpcKind::BidiStream).then(|| client.open_call(route.path, headers));
    let (mut len, mut total) = (0, Encoded::default());
    for (message, copies) in &candidate.messages {
        for _ in 0..*copies {
            let mut with_next = total;
            let encoded = message.encode(MESSAGE_BYTES_MAX, &mut with_next);
            if len + encoded.len() > MESSAGE_BYTES_MAX {
                break;
            }
            len += encoded.len();
            total = with_next;
            let id = stream.unwrap_or_else(|| client.open_call(route.path, headers));
            client.send_data(id, &frame_message(&encoded, false), stream.is_none());
        }
    }
    (len, total.fields)
}
