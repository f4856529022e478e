//! The messages of a request stream that wait until their permissions can be checked.

/// Maximum bytes buffered for one stream, including the overhead of each message.
const BYTES_MAX: usize = 1 << 20;

/// Estimated memory overhead of buffering one message.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// The waiting messages of one stream, oldest first.
#[derive(Debug, Default)]
pub(crate) struct DeferredRequests {
    messages: Vec<Vec<u8>>,
    bytes: usize,
}

impl DeferredRequests {
    /// Appends a copy of `message`. Returns `false` if it does not fit, in which case the call must end.
    pub(crate) fn push(&mut self, message: &[u8]) -> bool {
        self.bytes += message.len() + MESSAGE_OVERHEAD_BYTES;
        self.messages.push(message.to_vec());
        self.bytes <= BYTES_MAX
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the memory that the messages hold, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Removes and returns all messages.
    pub(crate) fn take(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(self).messages
    }
}
