//! A minimal HTTP/2 and gRPC client that can also violate the protocols.
//!
//! It sends exactly the headers and bytes that it is given and reports exactly what it receives, down to the
//! sequence of frames. It favours simplicity over speed and shares no code with the server's HTTP/2
//! implementation. See RFC 9113 (HTTP/2) and RFC 7541 (HPACK).

mod conn;
mod frame;
mod grpc;

pub use conn::{Conn, PREFACE, RESPONSE_TIMEOUT, StreamEnd, StreamId, StreamResponse, header_frames};
pub use frame::{Frame, FrameKind, flag};
pub use grpc::{Message, Request, Status, compress, frame_message, messages};
