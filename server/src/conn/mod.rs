//! Incoming connections, from the listening socket to the dispatcher and back.
//!
//! `accept` takes new connections and detects their protocol from the first bytes. HTTP/2 connections, which
//! carry gRPC, are read by `http2`, and their output is sent by `flush` at the end of each event-loop
//! iteration. [`Connections`] holds the connections of one thread. HTTP/1 and peer connections are handled
//! differently on the replica thread and on frontend threads, so they are passed to the thread's
//! [`ConnectionHandler`].
//!
//! Reads and writes go directly to the socket and wait only when it would block. All connections of a thread
//! share one read buffer, which is possible because input is processed before any other task runs. Each
//! connection keeps only the input that the dispatcher has not consumed, usually at most a partial frame.

mod accept;
mod balancer;
mod connections;
mod flush;
mod handler;
pub(crate) mod http1;
mod http2;
mod limits;
mod role;
mod shares;
mod socket;
mod table;

pub(crate) use accept::accept;
pub(crate) use balancer::AcceptBalancer;
pub(crate) use connections::Connections;
pub(crate) use handler::{ConnectionHandler, SniffedConn};
pub(crate) use limits::{ConnectionBudget, ConnectionPermit};
pub(crate) use role::{ListenerRole, Schemes};
