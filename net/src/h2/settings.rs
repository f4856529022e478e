//! SETTINGS frames (RFC 9113 §6.5): the values that Kontiki advertises, and the peer's values that affect it.
//!
//! After its first frame, the server only raises the initial window size, once (see [`flow`](super::flow)).

use super::error::{ConnectionError, Reason};
use super::frame::{self, NET_HTTP_PAYLOAD_LEN_MAX, PAYLOAD_LEN_MAX, kind};

/// Default initial size of a flow-control window, in bytes (§6.9.2).
pub const WINDOW_DEFAULT: u32 = 65_535;
/// Maximum size of a flow-control window, in bytes (§6.9.1).
pub const WINDOW_MAX: u32 = (1 << 31) - 1;

/// The peer's settings that affect what this side sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerSettings {
    /// Maximum size of the peer's HPACK dynamic table, in bytes.
    pub header_table_size: u32,
    /// Initial send window of each stream, in bytes.
    pub initial_window_size: u32,
}

impl Default for PeerSettings {
    fn default() -> PeerSettings {
        PeerSettings { header_table_size: 4_096, initial_window_size: WINDOW_DEFAULT }
    }
}

impl PeerSettings {
    /// Applies the settings in a SETTINGS payload, in order.
    ///
    /// Settings that Kontiki does not use are ignored. ENABLE_PUSH and MAX_FRAME_SIZE are only checked for
    /// their range: like grpc-go, Kontiki never pushes and never sends frames above the smallest legal
    /// maximum.
    ///
    /// # Errors
    ///
    /// Returns a connection error if the payload length is not a multiple of six bytes or a value is out of
    /// range.
    pub fn apply(&mut self, payload: &[u8]) -> Result<(), ConnectionError> {
        if !payload.len().is_multiple_of(PAIR_LEN) {
            return fail(Reason::FrameSizeError, "settings payload");
        }
        for pair in payload.chunks_exact(PAIR_LEN) {
            let id = u16::from_be_bytes([pair[0], pair[1]]);
            let value = u32::from_be_bytes([pair[2], pair[3], pair[4], pair[5]]);
            match id {
                id::HEADER_TABLE_SIZE => self.header_table_size = value,
                id::ENABLE_PUSH if value > 1 => return fail(Reason::ProtocolError, "enable_push"),
                id::INITIAL_WINDOW_SIZE if value > WINDOW_MAX => {
                    return fail(Reason::FlowControlError, "initial_window_size");
                }
                id::INITIAL_WINDOW_SIZE => self.initial_window_size = value,
                id::MAX_FRAME_SIZE if !(PAYLOAD_LEN_MAX as u32..1 << 24).contains(&value) => {
                    return fail(Reason::ProtocolError, "max_frame_size");
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Appends the SETTINGS frame that grpc-go sends on etcd's plaintext client port.
pub fn put_grpc_go(out: &mut Vec<u8>, max_concurrent_streams: Option<u32>) {
    let mut payload = [0; 2 * PAIR_LEN];
    let mut len = 0;
    let mut pair = |id: u16, value: u32| {
        payload[len..len + 2].copy_from_slice(&id.to_be_bytes());
        payload[len + 2..len + PAIR_LEN].copy_from_slice(&value.to_be_bytes());
        len += PAIR_LEN;
    };
    pair(id::MAX_FRAME_SIZE, PAYLOAD_LEN_MAX as u32);
    if let Some(max) = max_concurrent_streams {
        pair(id::MAX_CONCURRENT_STREAMS, max);
    }
    frame::put(out, kind::SETTINGS, 0, 0, &payload[..len]);
}

/// Initial receive window, in bytes, of a connection that also serves non-gRPC HTTP and of each of its
/// streams.
pub const NET_HTTP_WINDOW: u32 = 1 << 20;

/// Appends the SETTINGS frame and the initial WINDOW_UPDATE that Go's `net/http` sends. On TLS ports, etcd
/// serves gRPC through `net/http`.
pub fn put_net_http(out: &mut Vec<u8>, max_concurrent_streams: Option<u32>) {
    let pairs = [
        (id::MAX_FRAME_SIZE, NET_HTTP_PAYLOAD_LEN_MAX as u32),
        (id::MAX_CONCURRENT_STREAMS, max_concurrent_streams.unwrap_or(u32::MAX)),
        (id::MAX_HEADER_LIST_SIZE, 1_048_896),
        (id::HEADER_TABLE_SIZE, 4_096),
        (id::INITIAL_WINDOW_SIZE, NET_HTTP_WINDOW),
        (id::NO_RFC7540_PRIORITIES, 1),
    ];
    let payload: Vec<u8> =
        pairs.iter().flat_map(|(id, value)| [&id.to_be_bytes()[..], &value.to_be_bytes()].concat()).collect();
    frame::put(out, kind::SETTINGS, 0, 0, &payload);
    frame::put_window_update(out, 0, NET_HTTP_WINDOW - WINDOW_DEFAULT);
}

/// Appends a SETTINGS frame that changes the initial window size of the peer's streams to `bytes`.
pub fn put_initial_window(out: &mut Vec<u8>, bytes: u32) {
    let payload = [&id::INITIAL_WINDOW_SIZE.to_be_bytes()[..], &bytes.to_be_bytes()].concat();
    frame::put(out, kind::SETTINGS, 0, 0, &payload);
}

fn fail(reason: Reason, text: &'static str) -> Result<(), ConnectionError> {
    Err(ConnectionError { reason, text })
}

const PAIR_LEN: usize = 6;

mod id {
    pub(super) const HEADER_TABLE_SIZE: u16 = 1;
    pub(super) const ENABLE_PUSH: u16 = 2;
    pub(super) const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub(super) const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(super) const MAX_FRAME_SIZE: u16 = 5;
    pub(super) const MAX_HEADER_LIST_SIZE: u16 = 6;
    pub(super) const NO_RFC7540_PRIORITIES: u16 = 9;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_settings_match_etcd() {
        let mut out = Vec::new();
        put_grpc_go(&mut out, None);
        assert_eq!(out, [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0x40, 0]);
        out.clear();
        put_grpc_go(&mut out, Some(7));
        assert_eq!(out, [0, 0, 12, 4, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0x40, 0, 0, 3, 0, 0, 0, 7]);
    }

    /// The expected bytes were recorded from etcd 3.6.16.
    #[test]
    fn net_http_settings_match_etcd() {
        let mut out = Vec::new();
        put_net_http(&mut out, None);
        let settings =
            b"\x00\x05\x00\x10\x00\x00\x00\x03\xff\xff\xff\xff\x00\x06\x00\x10\x01@\x00\x01\x00\x00\x10\x00\
                         \x00\x04\x00\x10\x00\x00\x00\t\x00\x00\x00\x01";
        let credit = b"\x00\x0f\x00\x01";
        assert_eq!(
            out,
            [&[0, 0, 36, 4, 0, 0, 0, 0, 0], &settings[..], &[0, 0, 4, 8, 0, 0, 0, 0, 0], credit].concat()
        );
    }

    #[test]
    fn out_of_range_peer_settings_are_rejected() {
        let check = |pair: [u8; 6], expected: Result<PeerSettings, Reason>| {
            let mut settings = PeerSettings::default();
            let result = settings.apply(&pair).map(|()| settings).map_err(|error| error.reason);
            assert_eq!(result, expected, "{pair:?}");
        };
        let default = PeerSettings::default();
        check([0, 1, 0, 0, 0, 0], Ok(PeerSettings { header_table_size: 0, ..default }));
        check([0, 2, 0, 0, 0, 2], Err(Reason::ProtocolError));
        check(
            [0, 4, 0x7f, 0xff, 0xff, 0xff],
            Ok(PeerSettings { initial_window_size: WINDOW_MAX, ..default }),
        );
        check([0, 4, 0x80, 0, 0, 0], Err(Reason::FlowControlError));
        check([0, 5, 0, 0, 0x3f, 0xff], Err(Reason::ProtocolError));
        check([0, 5, 0, 0xff, 0xff, 0xff], Ok(default));
        check([0, 5, 1, 0, 0, 0], Err(Reason::ProtocolError));
        check([0x7f, 5, 1, 0, 0, 0], Ok(default));
        assert!(PeerSettings::default().apply(&[0; 5]).is_err());
    }
}
