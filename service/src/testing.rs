//! Stand-ins for a replica and for sockets in the unit tests of the dispatcher's components.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use engine::auth::{Auth, TokenLookup};
use engine::error::ApiError;
use engine::mvcc::{CacheMiss, View};
use engine::replica::view::{MemberStatus, ReadStore};
use engine::replica::{CallId, Fatal, ReadStart, Replica};
use net::grpc::local::LOCAL_CALL_ID;
use net::grpc::{self, LocalCall, Metadata, Status};
use storage::sched::{Policy, Scheduler};

use crate::calls::lifecycle::OpenCalls;
use crate::ids::CallKey;
use crate::{ClientMemory, Config, LocalCaller, WallClock};

pub(crate) fn config(now: Instant) -> Config {
    Config {
        grpc: grpc::Config {
            http: Default::default(),
            message_len_max: 1 << 20,
            route: crate::route::lookup,
        },
        txn_ops_max: 128,
        range_chunk_bytes: 1 << 20,
        etcd_version: Default::default(),
        quota_bytes: 0,
        clock: WallClock { at: now, unix_seconds: 1_800_000_000 },
        watch: Default::default(),
        no_leader_timeout: Duration::from_secs(3),
        client_cert_auth: true,
        jwt: None,
        client_memory: Arc::new(ClientMemory::new(1 << 20)),
        input_units: Config::INPUT_UNITS,
    }
}

/// Opens a local call from the address that ends in `host`.
pub(crate) fn open_call(open: &mut OpenCalls, now: Instant, host: u8) -> (CallKey, LocalCall) {
    let caller = LocalCaller::Client(Metadata::default(), Some(([192, 0, 2, host], 5000).into()));
    let (conn, call) = open.connections.open_local(now, "/etcdserverpb.KV/Range", caller).unwrap();
    (CallKey { conn, call: LOCAL_CALL_ID }, call)
}

/// Returns the response of a unary call, if it has one.
pub(crate) fn response(call: &mut LocalCall) -> Option<Result<Vec<u8>, Status>> {
    match call.poll_unary(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(response) => Some(response),
        Poll::Pending => None,
    }
}

/// A store that has a scheduler and no data.
pub(crate) struct NoStore(Scheduler);

impl NoStore {
    /// Returns a store whose scheduler has not begun an iteration, and so grants nothing.
    pub(crate) fn new() -> NoStore {
        NoStore(Scheduler::new(Policy::DEFAULT))
    }
}

impl ReadStore for NoStore {
    type Pages = storage::pager::Writer;

    fn view(&self) -> View<'_, Self::Pages> {
        panic!("the store has no data")
    }

    fn status(&self) -> MemberStatus {
        MemberStatus::default()
    }

    fn auth(&self) -> &Auth {
        panic!("the store has no users")
    }

    fn lookup_token(&self, _: Instant, _: &str) -> Result<TokenLookup, ApiError> {
        panic!("the store has no tokens")
    }

    fn fetch(&mut self, miss: &CacheMiss, _: CallId) -> Result<(), Fatal> {
        panic!("the store cannot load {miss:?}")
    }

    fn read_index(&mut self, _: Instant, _: CallId) -> ReadStart {
        ReadStart::Ready
    }

    fn scheduler(&mut self) -> &mut Scheduler {
        &mut self.0
    }

    fn as_replica(&mut self) -> Option<&mut Replica> {
        None
    }
}
