//! A simulated administrator that changes users and roles while the clients run. One in three runs has one.

use engine::apply::Answer;
use engine::disk::pcg::Pcg;
use engine::replica::CallId;
use engine::request::Write;

use super::{Stop, World};
use crate::auth_checker;

/// The first call ID of the administrator. Its IDs end where those of membership changes begin.
const FIRST_CALL: u64 = 1 << 60;

/// On average, the administrator sends one request per this many client calls.
const ASKS_EVERY: u64 = 12;

/// The state of the administrator, which has at most one request in flight.
#[derive(Clone, Debug)]
pub struct Administrator {
    /// A separate generator, so that the administrator's choices do not shift the other random draws.
    pcg: Pcg,
    is_there: bool,
    /// The node that is handling the request in flight, if any.
    waits: Option<usize>,
}

impl Administrator {
    /// Creates the administrator, which is enabled for one in three seeds.
    pub fn new(seed: u64) -> Administrator {
        let mut pcg = Pcg::new(seed ^ 0xad31);
        Administrator { is_there: pcg.one_in(3), waits: None, pcg }
    }

    /// Returns whether no request is in flight.
    pub fn is_quiet(&self) -> bool {
        self.waits.is_none()
    }

    /// Stops waiting for a response from `node`, whose process has exited.
    pub fn lose(&mut self, node: usize) {
        self.waits = self.waits.filter(|asked| *asked != node);
    }
}

impl World {
    /// Occasionally sends a random auth request to the selected node.
    pub(super) fn perhaps_administer(&mut self) -> Result<(), Stop> {
        let Administrator { pcg, is_there, waits } = &mut self.administrator;
        let may = *is_there && waits.is_none() && self.judge.rights.is_clear();
        if !may || !pcg.one_in(ASKS_EVERY) {
            return Ok(());
        }
        let request = auth_checker::any_request(pcg);
        *waits = Some(self.at);
        let number = self.judge.rights.begin(request.clone());
        self.trace.note(format_args!("{} auth {number} {request:?}\n", self.now.as_micros()));
        let now = self.now();
        let call = CallId(FIRST_CALL + number as u64);
        match self.member().replica.propose(now, call, &Write::Auth(request), 0) {
            Ok(()) => Ok(()),
            Err(error) => self.on_rights_answer(call, &Err(error)).map(drop),
        }
    }

    /// Handles the response if `call` belongs to the administrator, and returns whether it does.
    pub(super) fn on_rights_answer(&mut self, call: CallId, answer: &Answer) -> Result<bool, Stop> {
        let of_changes = FIRST_CALL << 1;
        let Some(number) = call.0.checked_sub(FIRST_CALL).filter(|_| call.0 < of_changes) else {
            return Ok(false);
        };
        self.trace.note(format_args!("{} auth {number} {answer:?}\n", self.now.as_micros()));
        self.administrator.waits = None;
        self.judge.rights.end(number as usize, answer).map_err(Stop::Violation)?;
        Ok(true)
    }
}
