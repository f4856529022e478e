//! Keeps a command decoded between the slices that execute it.
//!
//! Decoding takes time that is linear in the size of the command, and a command can need a slice for each of
//! its operations if they all miss the cache. Decoding in every slice would therefore be quadratic.

use bytes::Bytes;

use crate::command::{self, Command, Undecodable};
use crate::request::Op;

/// A decoded command, and what has been derived from it.
#[derive(Debug)]
pub(super) struct Decoded<'a> {
    pub command: Command<'a>,
    /// The [`chosen_ops`](super::txn::chosen_ops) of a transaction, once its compares have been evaluated.
    pub chosen_ops: Option<Vec<Op<'a>>>,
}

impl Decoded<'_> {
    pub(super) fn new(entry: &[u8]) -> Result<Decoded<'_>, Undecodable> {
        Ok(Decoded { command: command::decode(entry)?, chosen_ops: None })
    }
}

self_cell::self_cell!(
    /// A decoded command together with the bytes that it borrows from.
    pub struct OwnedCommand {
        owner: Bytes,
        #[covariant]
        dependent: Decoded,
    }
    impl {Debug}
);

impl OwnedCommand {
    pub(super) fn decode(entry: Bytes) -> Result<OwnedCommand, Undecodable> {
        OwnedCommand::try_new(entry, |entry| Decoded::new(entry))
    }
}
