//! The life of a call that outlasts its handler, from its first wait to its last response.
//!
//! [`table`] owns the state of each open call, and [`lifecycle`] ends a call and releases that state. In between,
//! [`streams`] routes the messages of a request stream, [`reads`] runs the scans, and [`responder`] sends the responses.
//! The [`Dispatcher`](crate::Dispatcher) drives these components.

pub(crate) mod leader_check;
pub(crate) mod lifecycle;
pub(crate) mod pins;
pub(crate) mod reads;
pub(crate) mod responder;
pub(crate) mod response;
pub(crate) mod streams;
pub(crate) mod table;
pub(crate) mod unreported;
