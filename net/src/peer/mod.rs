//! What members say to each other as bytes: the handshake, and frames of messages (`docs/internals/formats/peer-protocol.md`).
//!
//! Sans-IO. Who is dialled, when, and what is done with a refusal, is the driver's business. Every member dials every other
//! one twice, once a [`Lane`]: votes and heartbeats must not wait behind a megabyte of entries. Messages flow from the
//! dialler only; the other way goes one [`Answer`].

// First words, and the answer to them.
pub mod hello;

// Bytes around a message: lengths and checksums.
mod frame;

// A message to bytes,
mod encode;

// and back.
mod decode;

#[allow(clippy::all, clippy::undocumented_unsafe_blocks, dead_code, missing_docs, unused_qualifications)] // Written by flatc.
#[rustfmt::skip]
mod envelope_generated;

#[cfg(test)]
mod tests;

use std::fmt;

use engine::replica::message::Message;

pub use decode::decode;
pub use encode::encode;
pub use frame::FRAME_LEN_MAX;
pub use hello::{Answer, Hello, Refusal, decode_answer, decode_hello};

/// Which of the two connections to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Small messages that are of no use when late.
    Urgent,
    /// Entries, proposals and pieces of the state.
    Bulk,
}

impl Lane {
    /// Both.
    pub const ALL: [Lane; 2] = [Lane::Urgent, Lane::Bulk];

    /// The one a message takes.
    pub fn of(message: &Message) -> Lane {
        if message.is_urgent() { Lane::Urgent } else { Lane::Bulk }
    }
}

/// Bytes from another member, or from a stranger, that make no sense. The connection they came by is of no more use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Malformed {
    /// The first bytes are not ours: something else speaks here.
    Stranger,
    /// A member whose handshake is another one. Not damage: it is answered with [`Refusal::Format`].
    Format {
        /// Its number.
        theirs: u16,
    },
    /// The handshake is damaged.
    Handshake,
    /// A frame that claims to be longer than any is.
    TooLong {
        /// Its length in bytes.
        len: u64,
    },
    /// Bytes changed on their way.
    Checksum,
    /// The checksum is right and the contents are not: a mistake of the sender, or a message this version does not know.
    Message,
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stranger => f.write_str("this is no member of a Kontiki cluster"),
            Self::Format { theirs } => {
                write!(f, "the member speaks format {theirs}, this one format {}", hello::FORMAT)
            }
            Self::Handshake => f.write_str("the handshake is damaged"),
            Self::TooLong { len } => write!(f, "a message of {len} bytes; {FRAME_LEN_MAX} are the most"),
            Self::Checksum => f.write_str("a message changed on its way: its checksum is wrong"),
            Self::Message => f.write_str("a message that this version does not understand"),
        }
    }
}

impl std::error::Error for Malformed {}
