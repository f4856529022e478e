//! Builds etcd's internal protobuf messages, for which Kontiki has no generated types.

use net::pb::wire::{put_len_prefix, put_varint_field};

/// An encoded protobuf message. Each method appends the field with the given number.
#[derive(Default)]
pub(super) struct Message(pub Vec<u8>);

impl Message {
    pub(super) fn new() -> Message {
        Message::default()
    }

    /// Appends an integer, an enumeration or a boolean, unless it is zero.
    pub(super) fn integer(mut self, number: u32, value: impl Into<i128>) -> Message {
        // A negative number takes 64 bits in two's complement.
        put_varint_field(&mut self.0, number, value.into() as u64);
        self
    }

    /// Appends bytes or a string, even if they are empty.
    pub(super) fn bytes(mut self, number: u32, value: impl AsRef<[u8]>) -> Message {
        put_len_prefix(&mut self.0, number, value.as_ref().len() as u64);
        self.0.extend_from_slice(value.as_ref());
        self
    }

    /// Appends bytes or a string, unless they are empty. etcd tells an absent range end from an empty one.
    pub(super) fn optional_bytes(self, number: u32, value: impl AsRef<[u8]>) -> Message {
        if value.as_ref().is_empty() { self } else { self.bytes(number, value) }
    }

    /// Appends a repeated field of messages or strings.
    pub(super) fn list(self, number: u32, items: impl IntoIterator<Item: AsRef<[u8]>>) -> Message {
        items.into_iter().fold(self, |message, item| message.bytes(number, item))
    }
}

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
