//! The service layer of Kontiki: everything between a gRPC call or an HTTP request and the requests that the
//! `engine` crate executes.
//!
//! The code is sans-IO. It takes received bytes and the current time, and returns bytes to send. Sockets,
//! threads, event loops and timers belong to the `server` crate, and the protocols to the `net` crate.
//! `docs/internals/service.md` explains the design, and `docs/internals/glossary.md` defines the terms.
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # The path of a client request
//!
//! 1. [`http::sniff`] decides from the first bytes whether a connection uses HTTP/2, HTTP/1.1 or the peer
//!    protocol. [`http`] also serves the health, version and metrics endpoints and the JSON gateway.
//! 2. The [`Dispatcher`] of the thread admits and authenticates each call, using [`jwt`] for signed tokens.
//! 3. A handler in [`rpc`] decodes the request and returns an action, which the dispatcher carries out.
//!
//! # The components of a dispatcher
//!
//! Each component has private state and never calls the dispatcher.
//!
//! | Component | Responsibility |
//! |---|---|
//! | [`Connections`] | the protocol state, the output and the memory of each connection |
//! | [`Admission`] | the part of `Connections` that charges clients for memory and work, and slows them down |
//! | `WriteQueue`, `PasswordQueue` | the clients' turns at the Raft log and at bcrypt |
//! | `Calls` | the state of every open call, and what it waits for |
//! | `Reads` | scans, and the revisions that reads have pinned |
//! | `Responder` | sending responses, in turns if they are large |
//! | `Watches` | the watchers of all `Watch` streams |
//! | `Shedding` | which calls end while the member sends its clients elsewhere |
//! | `Authenticator` | turning credentials into users |
//! | `Auditor` | the records of open calls for the [audit log](audit) |
//! | `Forwarder` | [forwarding](forward) from a frontend thread to the replica thread |
//! | [`stats::Counters`] | counters for metrics |

pub mod audit;
mod authn;
mod calls;
mod config;
mod connections;
mod dispatcher;
mod error;
pub mod forward;
pub mod http;
mod ids;
pub mod jwt;
mod limits;
mod password_id;
pub mod route;
pub mod rpc;
pub mod stats;
#[cfg(test)]
mod testing;
pub mod version;
mod watch;

pub use authn::passwords::{PasswordJob, PasswordResult};
pub use authn::{Caller, RootCheck};
pub use calls::pins::Pin;
pub use config::{Config, WallClock};
pub use connections::turn::SYSTEM_CALL_BYTES;
pub use connections::{
    Admission, ConnKind, Connections, Delegation, HttpConnection, LocalCaller, LocalCalls, MemberCall,
};
pub use dispatcher::{ConcurrencyCall, Dispatcher, holds_handshake};
pub use error::RpcError;
pub use ids::{ClientId, ConnId};
pub use limits::fair_queue::FairQueue;
pub use limits::memory::ClientMemory;
pub use password_id::PasswordId;
