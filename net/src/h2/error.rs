//! HTTP/2 error codes, connection errors and stream errors (RFC 9113 §5.4 and §7).

/// An HTTP/2 error code that the server sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
#[expect(missing_docs, reason = "named as in RFC 9113 §7")]
pub enum Reason {
    NoError = 0x0,
    ProtocolError = 0x1,
    InternalError = 0x2,
    FlowControlError = 0x3,
    SettingsTimeout = 0x4,
    StreamClosed = 0x5,
    FrameSizeError = 0x6,
    RefusedStream = 0x7,
    Cancel = 0x8,
    CompressionError = 0x9,
    EnhanceYourCalm = 0xb,
}

/// An error that ends the connection.
///
/// When a server connection returns this error, the GOAWAY frame is already in its output. The caller sends
/// the remaining output and closes the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason:?}: {text}")]
pub struct ConnectionError {
    /// The error code of the GOAWAY frame.
    pub reason: Reason,
    /// A short description, sent as the debug data of the GOAWAY frame.
    pub text: &'static str,
}

/// An error caused by one received frame.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    /// The connection must be closed.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The stream with this ID must be reset with this code. The connection stays open.
    #[error("stream {0}: {1:?}")]
    Stream(u32, Reason),
}

/// Returns a connection error for a protocol violation by the peer.
pub(super) fn connection_error<T>(reason: Reason, text: &'static str) -> Result<T, FrameError> {
    Err(FrameError::Connection(ConnectionError { reason, text }))
}
