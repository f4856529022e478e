//! The handle on which the steps of calls run while their connection is borrowed.
//!
//! A [`CallRunner`] borrows the components of the dispatcher that a step needs, but not the table of connections. A step
//! therefore cannot look up, close or evict a connection, and its own cannot disappear under it.
//!
//! The connection is passed beside the handle and not in it, because a request is parsed in place. It borrows the
//! connection's transport for as long as its handler runs.

use std::collections::VecDeque;
use std::time::Instant;

use engine::replica::Fatal;
use engine::replica::view::StartupPhase;

use super::shedding::Shedding;
use super::{ConcurrencyCall, Dispatcher};
use crate::authn::Authenticator;
use crate::authn::passwords::PasswordQueue;
use crate::calls::open_call::OpenCall;
use crate::calls::reads::Reads;
use crate::calls::resources::CallResources;
use crate::calls::responder::Responder;
use crate::calls::streams::StreamStep;
use crate::config::Config;
use crate::connections::{Admission, ServedConnection, Transport};
use crate::ids::{CallKey, ConnId};
use crate::limits::writes::WriteQueue;
use crate::stats::Counters;

/// A short-lived handle that takes the calls of one connection through their steps. Its fields come from the [`Dispatcher`].
pub(super) struct CallRunner<'a> {
    pub config: &'a Config,
    pub shedding: &'a Shedding,
    pub admission: &'a mut Admission,
    pub resources: &'a mut CallResources,
    pub reads: &'a mut Reads,
    pub responder: &'a mut Responder,
    pub authn: &'a mut Authenticator,
    pub passwords: &'a mut PasswordQueue,
    pub writes: &'a mut WriteQueue,
    pub counters: &'a mut Counters,
    pub units: &'a mut WorkUnits,
    pub concurrency_calls: &'a mut VecDeque<ConcurrencyCall>,
    pub is_suspended: bool,
    pub startup: StartupPhase,
    pub is_stopping: bool,
}

/// The units of work that the steps of calls have taken.
#[derive(Debug, Default)]
pub(super) struct WorkUnits {
    /// The units that decoding has taken since they were last charged.
    pub uncharged: u32,
    /// The units that the steps of forwarded and resumed calls have taken so far.
    pub steps: u64,
    /// See [`Dispatcher::decoded_units`].
    pub decoded: u64,
}

impl Dispatcher {
    /// Runs `work` with a connection, as [`with_connection`](crate::calls::lifecycle::OpenCalls::with_connection) does.
    /// Returns `None` if the connection has been removed.
    #[inline]
    pub(super) fn serve_connection<T>(
        &mut self,
        conn: ConnId,
        work: impl FnOnce(&mut CallRunner<'_>, &mut ServedConnection) -> T,
    ) -> Option<T> {
        self.open.with_connection(conn, |connection, admission, resources| {
            let mut runner = CallRunner {
                config: &self.config,
                shedding: &self.shedding,
                admission,
                resources,
                reads: &mut self.reads,
                responder: &mut self.responder,
                authn: &mut self.authn,
                passwords: &mut self.passwords,
                writes: &mut self.writes,
                counters: &mut self.counters,
                units: &mut self.units,
                concurrency_calls: &mut self.concurrency_calls,
                is_suspended: self.is_suspended,
                startup: self.startup,
                is_stopping: self.is_stopping,
            };
            work(&mut runner, connection)
        })
    }

    /// Runs `work` with the connection of a call, unless the call has ended.
    pub(super) fn serve_call(
        &mut self,
        call_key: CallKey,
        work: impl FnOnce(&mut CallRunner<'_>, &mut ServedConnection) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        let outcome = self.serve_connection(call_key.conn, |runner, connection| {
            if connection.server.is_live(call_key.call) { work(runner, connection) } else { Ok(()) }
        });
        outcome.unwrap_or(Ok(()))
    }
}

impl CallRunner<'_> {
    /// Returns the handle to the call `key`, whose transport is `server`.
    #[inline]
    pub(super) fn call<'c>(&'c mut self, key: CallKey, server: &'c mut Transport) -> OpenCall<'c> {
        OpenCall { key, server, resources: self.resources }
    }

    /// Returns the handle for one step of a call with a request stream.
    pub(super) fn stream<'s, S>(
        &'s mut self,
        now: Instant,
        call_key: CallKey,
        store: &'s mut S,
    ) -> StreamStep<'s, S> {
        StreamStep {
            now,
            call_key,
            resources: self.resources,
            authn: self.authn,
            config: self.config,
            store,
            is_suspended: self.is_suspended,
            units: &mut self.units.uncharged,
        }
    }
}
