//! The handlers of the individual RPCs, with one module per service.
//!
//! Each module adds methods to [`Dispatcher`](super::Dispatcher). A handler receives a call that has been
//! admitted, uses [`api`](crate::api) to decode the request and encode the response, and reads the store or
//! submits work to the replica.
//!
//! | module | calls |
//! |---|---|
//! | `kv` | `Range`, `RangeStream`, `Put`, `DeleteRange`, `Txn`, `Compact` |
//! | `watch` | `Watch` |
//! | `lease`, `keep_alive` | the unary Lease calls; the `LeaseKeepAlive` stream |
//! | `cluster` | membership changes and `MoveLeader` |
//! | `maintenance` | `Status`, `Hash`, `HashKV`, `Snapshot`, `Defragment` |
//! | `auth` | the Auth service |
//! | `concurrency` | the Lock and Election services |
//! | `health` | `grpc.health.v1.Health/Watch` |
//! | `http` | non-gRPC HTTP requests that arrive over HTTP/2 |

pub(crate) mod auth;
pub(crate) mod cluster;
pub(crate) mod concurrency;
pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod keep_alive;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod maintenance;
pub(crate) mod watch;
