//! `kontiki put`, `get`, `del` and `watch`: the everyday commands for the keys of a running cluster.
//!
//! The arguments and the JSON output follow etcdctl. The commands use only etcd's public API, so they also work
//! against etcd.

mod get;
mod lines;
mod pages;
mod range;
mod replay;
mod watch;
mod write;

pub(crate) use get::{EXAMPLES as GET_EXAMPLES, GetArgs, get, table_row};
pub(crate) use pages::Pages;
pub(crate) use range::KeyRange;
pub(crate) use replay::Replay;
pub(crate) use watch::{EXAMPLES as WATCH_EXAMPLES, WatchArgs, watch};
pub(crate) use write::{DEL_EXAMPLES, DelArgs, PUT_EXAMPLES, PutArgs, del, put};
