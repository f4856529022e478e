//! The life of a call that outlasts its handler, from its first wait to its last response.
//!
//! [`table`] owns the state of each open call, and [`resources`] joins it with all else that is held for calls.
//! [`lifecycle`] adds the connections, ends calls, and lends out the handle to one call, which is in [`open_call`].
//!
//! [`streams`] routes the messages of a request stream, [`reads`] runs the scans, and [`responder`] sends the responses.
//! The [`Dispatcher`](crate::Dispatcher) drives these components.

pub(crate) mod leader_check;
pub(crate) mod lifecycle;
pub(crate) mod open_call;
pub(crate) mod pins;
pub(crate) mod reads;
pub(crate) mod resources;
pub(crate) mod responder;
pub(crate) mod response;
pub(crate) mod streams;
pub(crate) mod table;
pub(crate) mod unreported;
