//! The peer handshake. The dialer identifies itself and the member that it expects to reach, and the listener
//! accepts the connection or gives the reason for rejecting it.
//!
//! Both messages use the same framing. All integers are little-endian, and a string is a two-byte length
//! followed by UTF-8 text.
//!
//! ```text
//!  offset  size
//!       0     8  magic "\0kontiki", which cannot be the start of HTTP or TLS
//!       8     2  format number of the handshake and of all later frames, currently 4
//!      10     2  length of the body
//!      12     -  body (field sizes in parentheses)
//!                  hello:    cluster ID (8), from (8), to (8), supported cluster version (4),
//!                            lane (1; 0 is urgent, 1 is bulk), version (string),
//!                            number of peer URLs (1), each peer URL (string),
//!                            dialled URL (string), state, liveness
//!                  response: kind (1), number (8), text (string), and for kind 0: state, liveness, settings;
//!                            for kind 7: member ID (8)
//!                  state:    cluster version (4), founding identifier (8; 0 if unknown), founding index (8),
//!                            flags (1; 1: the receiver has run, 2: the sender speaks for its cluster,
//!                            4: the sender was restored or imported)
//!                  liveness: incarnation (8), keepalive interval in milliseconds (4)
//!                  settings: storage quota in bytes (8; 0 if there is none), HTTP URL (string)
//!       -     4  CRC-32C of all preceding bytes
//! ```
//!
//! Later versions may append fields to a body, so a decoder ignores trailing bytes in it. Every field
//! above is required, except for the settings, which Kontiki 0.3 does not send.
//!
//! The framing and the first three fields of a response are the same in every format. A listener therefore
//! rejects a dialer of another format under that dialer's format number, so that it can read the reason.
//!
//! | Kind | Response | Number | Text |
//! |---|---|---|---|
//! | 0 | accepted | listener's supported cluster version | listener's etcd version |
//! | 1 | rejected: wrong cluster | listener's cluster ID | |
//! | 2 | rejected: wrong member | listener's member ID | |
//! | 3 | rejected: dialer was removed | | |
//! | 4 | rejected: dialer is too old | cluster version | |
//! | 5 | rejected: different format | listener's format number | |
//! | 6 | rejected: different founding | listener's founding identifier | |
//! | 7 | rejected: dialer's URL is listed under other IDs | listener's cluster ID | |
//! | 8 | rejected: dialer is not admitted yet | listener's incarnation | the reason |
//! | 9 | rejected: dialer is a twin | listener's incarnation | the reason |
//! | other | rejected | | the reason, for a dialer that does not know the kind |

use bytes::BufMut;
use engine::membership::{ClusterVersion, FoundingId};
use engine::replica::handshake::{Listing, PeerState};
use engine::types::MemberId;

use super::{Lane, Malformed};

/// The format number of the peer protocol that this version uses.
pub const FORMAT: u16 = 4;

/// The first bytes of a handshake, by which a listener tells this protocol from HTTP and TLS.
pub const MAGIC: [u8; 8] = *b"\0kontiki";

/// Length of the fields before the body, in bytes.
const HEAD_LEN: usize = 12;

/// Length of the checksum after the body, in bytes.
const CRC_LEN: usize = 4;

/// Maximum length of a string, in bytes. Longer strings are truncated when they are encoded.
const TEXT_LEN_MAX: usize = 1024;

/// Maximum number of peer URLs in a hello.
const URLS_MAX: usize = 16;

// The flags of a member's state.
const RECEIVER_HAS_RUN: u8 = 1;
const SPEAKS_FOR_CLUSTER: u8 = 2;
const IS_RESTORED: u8 = 4;

/// The part of a handshake by which the other end tells whether the sender is still there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Liveness {
    /// A random number that identifies the sender's process, and so changes when the sender restarts.
    pub incarnation: u64,
    /// The interval at which the sender wants to receive keepalives.
    pub keepalive_interval_ms: u32,
}

/// The settings of a listener that the dialer shows on its status page. They have no effect on the dialer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSettings {
    /// The storage quota, or 0 if there is none.
    pub quota_bytes: u64,
    /// The URL below which the member serves HTTP to clients, or an empty string if other hosts can reach none.
    pub http_url: String,
}

/// The first message on a peer connection, sent by the dialer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The dialer's cluster ID.
    pub cluster: u64,
    /// The dialer's member ID.
    pub from: MemberId,
    /// The ID of the member that the dialer expects to reach.
    pub to: MemberId,
    /// The lane that this connection carries.
    pub lane: Lane,
    /// The etcd version that the dialer reports, such as `3.7.5`.
    pub version: String,
    /// The dialer's versions and founding, and what it knows about the listener.
    pub state: PeerState,
    /// The dialer's peer URLs, of which the first 16 are sent. A joining member needs them to reply to
    /// members that it does not know yet.
    pub peer_urls: Vec<String>,
    /// The peer URL at which the dialer's membership lists the listener.
    pub dialled_url: String,
    /// The dialer's incarnation, and the keepalives that it asks for.
    pub liveness: Liveness,
}

/// The listener's response to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloResponse {
    /// The listener accepts the connection, and both ends may send messages.
    Accepted {
        /// The etcd version that the listener reports.
        version: String,
        /// The listener's versions and founding, and what it knows about the dialer.
        state: PeerState,
        /// The listener's incarnation, and the keepalives that it asks for.
        liveness: Liveness,
        /// The listener's settings, if it has sent them.
        settings: Option<MemberSettings>,
    },
    /// The listener rejects the connection and closes it.
    Rejected {
        /// The reason for the rejection.
        reason: HandshakeError,
    },
}

/// The reason why a process does not count as the member whose ID it uses. It concerns only one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotAdmitted {
    /// It is not known yet which process answers at the member's peer URL. This is usual after a start.
    #[error("it is not known yet which process answers at the member's peer URL")]
    Pending,
    /// The process is a twin: another one is the member, and has been running at the same time.
    #[error("another running process has the same member ID")]
    Twin,
}

/// The reason why a listener rejects a dialer. The error text is written for the operator of the dialer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The listener belongs to a different cluster.
    #[error(
        "the peer belongs to cluster {theirs:x}: either the peer URL points to another cluster, or the two \
         members were started with different values of --initial-cluster or --initial-cluster-token"
    )]
    Cluster {
        /// The listener's cluster ID.
        theirs: u64,
    },
    /// The listener is not the member that the dialer expected.
    #[error(
        "the peer has the unexpected member ID {theirs:x}: either the peer URL points to another member, or \
         the peer's data directory was replaced"
    )]
    Member {
        /// The listener's member ID.
        theirs: MemberId,
    },
    /// The dialer has been removed from the cluster.
    #[error(
        "this member was removed from the cluster; to bring it back, move its data directory away, add it \
         again and start it"
    )]
    Removed,
    /// The dialer's version is too old for the cluster.
    #[error("this member is too old for the cluster; upgrade it to support cluster version {cluster}")]
    TooOld {
        /// The version of the cluster.
        cluster: ClusterVersion,
    },
    /// The listener has the same cluster ID, but belongs to another founding of the cluster.
    #[error(
        "the peer has the same cluster ID but belongs to another founding of the cluster ({theirs}), so the \
         two logs are unrelated: one side was bootstrapped again, restored from another snapshot, or started \
         with --force-new-cluster. Compare the sides with `etcdctl endpoint status`, or with \
         `kontiki utl verify` once they are stopped, then stop the members \
         whose data you do not need and move their data directories away"
    )]
    Founding {
        /// The identifier of the listener's founding.
        theirs: FoundingId,
    },
    /// The listener has data, and lists the dialer's peer URL under the given IDs.
    #[error(
        "the peer has data, and knows this member's peer URL as member {:x} of cluster {:x}. To rejoin that \
         cluster, stop this member, move its data directory away, and start it again",
        .0.member,
        .0.cluster
    )]
    Listed(Listing),
    /// The IDs are right, but the listener has not admitted the dialer's process.
    #[error("{text}")]
    NotAdmitted {
        /// The listener's decision.
        reason: NotAdmitted,
        /// The listener's incarnation. Two members that have just started could otherwise never admit each other.
        incarnation: u64,
        /// The reason in words. For a twin, it names the addresses of both processes.
        text: String,
    },
    /// The listener uses a different protocol format.
    #[error(
        "the peer uses protocol format {theirs}, but this member uses format {FORMAT}, so the two cannot be in \
         one cluster; upgrade the member with the lower number, and start it again with the same data directory"
    )]
    Format {
        /// The listener's format number.
        theirs: u16,
    },
    /// A reason that a later version defines, with the text that the listener sent.
    #[error("{0}")]
    Other(String),
}

impl Hello {
    /// Encodes the hello, including its framing and checksum.
    pub fn encode(&self) -> Vec<u8> {
        encode_frame(FORMAT, |body| {
            body.put_u64_le(self.cluster);
            body.put_u64_le(self.from.0);
            body.put_u64_le(self.to.0);
            body.put_u32_le(self.state.supported_version.0);
            body.put_u8(match self.lane {
                Lane::Urgent => 0,
                Lane::Bulk => 1,
            });
            put_text(body, &self.version);
            let urls = &self.peer_urls[..self.peer_urls.len().min(URLS_MAX)];
            body.put_u8(urls.len() as u8);
            urls.iter().for_each(|url| put_text(body, url));
            put_text(body, &self.dialled_url);
            put_state(body, &self.state);
            put_liveness(body, self.liveness);
        })
    }
}

/// Decodes a hello from the start of `bytes`. Returns it with its encoded length, or `None` if it is
/// incomplete.
///
/// # Errors
///
/// Returns [`Malformed`] if the magic bytes, the format number, the checksum or the body is wrong.
pub fn decode_hello(bytes: &[u8]) -> Result<Option<(Hello, usize)>, Malformed> {
    let Some((body, len)) = decode_frame(bytes)? else { return Ok(None) };
    let mut body = BodyReader(body);
    let hello = (|| {
        let (cluster, from, to) = (body.read_u64()?, body.read_u64()?, body.read_u64()?);
        let supported_version = ClusterVersion(u32::from_le_bytes(body.take()?));
        let lane = match body.take()? {
            [0] => Lane::Urgent,
            [1] => Lane::Bulk,
            _ => return None,
        };
        let version = body.text()?;
        let [urls] = body.take()?;
        let peer_urls = (0..urls).map(|_| body.text()).collect::<Option<Vec<_>>>()?;
        if peer_urls.len() > URLS_MAX {
            return None;
        }
        let dialled_url = body.text()?;
        let state = body.state(supported_version)?;
        let liveness = body.liveness()?;
        Some(Hello {
            cluster,
            from: MemberId(from),
            to: MemberId(to),
            lane,
            version,
            state,
            peer_urls,
            dialled_url,
            liveness,
        })
    })();
    hello.map(|hello| Some((hello, len))).ok_or(Malformed::Handshake)
}

impl HelloResponse {
    /// Encodes the response, including its framing and checksum.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(FORMAT)
    }

    /// Encodes the rejection of a dialer whose hello has the format number `theirs`, which is not [`FORMAT`].
    pub fn encode_format_rejection(theirs: u16) -> Vec<u8> {
        HelloResponse::Rejected { reason: HandshakeError::Format { theirs: FORMAT } }.encode_as(theirs)
    }

    fn encode_as(&self, format: u16) -> Vec<u8> {
        let (kind, number, text) = match self {
            HelloResponse::Accepted { version, state, .. } => {
                (0, u64::from(state.supported_version.0), version.as_str())
            }
            HelloResponse::Rejected { reason } => match reason {
                HandshakeError::Cluster { theirs } => (1, *theirs, ""),
                HandshakeError::Member { theirs } => (2, theirs.0, ""),
                HandshakeError::Removed => (3, 0, ""),
                HandshakeError::TooOld { cluster } => (4, u64::from(cluster.0), ""),
                HandshakeError::Founding { theirs } => (6, FoundingId::encode(Some(*theirs)), ""),
                HandshakeError::Listed(listing) => (7, listing.cluster, ""),
                HandshakeError::NotAdmitted { reason, incarnation, text } => {
                    (if *reason == NotAdmitted::Pending { 8 } else { 9 }, *incarnation, text.as_str())
                }
                HandshakeError::Format { theirs } => (5, u64::from(*theirs), ""),
                HandshakeError::Other(reason_text) => (u8::MAX, 0, reason_text.as_str()),
            },
        };
        encode_frame(format, |body| {
            body.put_u8(kind);
            body.put_u64_le(number);
            put_text(body, text);
            if let HelloResponse::Accepted { state, liveness, settings, .. } = self {
                put_state(body, state);
                put_liveness(body, *liveness);
                if let Some(MemberSettings { quota_bytes, http_url }) = settings {
                    body.put_u64_le(*quota_bytes);
                    put_text(body, http_url);
                }
            } else if let HelloResponse::Rejected { reason: HandshakeError::Listed(listing) } = self {
                body.put_u64_le(listing.member.0);
            }
        })
    }
}

/// Decodes the response to a hello from the start of `bytes`. Returns it with its encoded length, or `None`
/// if it is incomplete.
///
/// # Errors
///
/// Returns [`Malformed`] if the magic bytes, the format number, the checksum or the body is wrong.
pub fn decode_hello_response(bytes: &[u8]) -> Result<Option<(HelloResponse, usize)>, Malformed> {
    let Some((body, len)) = decode_frame(bytes)? else { return Ok(None) };
    let mut body = BodyReader(body);
    let response = (|| {
        let ([kind], number, text) = (body.take()?, body.read_u64()?, body.text()?);
        let reason = match kind {
            0 => {
                let supported_version = ClusterVersion(u32::try_from(number).ok()?);
                let state = body.state(supported_version)?;
                let liveness = body.liveness()?;
                let settings = body.settings();
                return Some(HelloResponse::Accepted { version: text, state, liveness, settings });
            }
            1 => HandshakeError::Cluster { theirs: number },
            2 => HandshakeError::Member { theirs: MemberId(number) },
            3 => HandshakeError::Removed,
            4 => HandshakeError::TooOld { cluster: ClusterVersion(u32::try_from(number).ok()?) },
            5 => HandshakeError::Format { theirs: u16::try_from(number).ok()? },
            6 => HandshakeError::Founding { theirs: FoundingId::decode(number)? },
            7 => HandshakeError::Listed(Listing { cluster: number, member: MemberId(body.read_u64()?) }),
            8 => HandshakeError::NotAdmitted { reason: NotAdmitted::Pending, incarnation: number, text },
            9 => HandshakeError::NotAdmitted { reason: NotAdmitted::Twin, incarnation: number, text },
            _ => HandshakeError::Other(text),
        };
        Some(HelloResponse::Rejected { reason })
    })();
    response.map(|response| Some((response, len))).ok_or(Malformed::Handshake)
}

/// Builds a handshake frame around the body that `fill` appends.
fn encode_frame(format: u16, fill: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.put_u16_le(format);
    bytes.put_u16_le(0);
    fill(&mut bytes);
    let len = u16::try_from(bytes.len() - HEAD_LEN).expect("strings and URL lists are truncated to fit");
    bytes[10..12].copy_from_slice(&len.to_le_bytes());
    let crc = crc32c::crc32c(&bytes);
    bytes.put_u32_le(crc);
    bytes
}

/// Validates a handshake frame, and returns its body and its total length. Another protocol is detected at
/// the first byte that differs from the magic.
fn decode_frame(bytes: &[u8]) -> Result<Option<(&[u8], usize)>, Malformed> {
    let common = bytes.len().min(MAGIC.len());
    if bytes[..common] != MAGIC[..common] {
        return Err(Malformed::BadMagic);
    }
    let word = |at: usize| bytes.get(at..at + 2).map(|word| u16::from_le_bytes([word[0], word[1]]));
    let (Some(format), Some(len)) = (word(8), word(10)) else { return Ok(None) };
    if format != FORMAT {
        return Err(Malformed::Format { theirs: format });
    }
    let body_end = HEAD_LEN + usize::from(len);
    let Some(crc) = bytes.get(body_end..body_end + CRC_LEN) else { return Ok(None) };
    if crc != crc32c::crc32c(&bytes[..body_end]).to_le_bytes() {
        return Err(Malformed::Handshake);
    }
    Ok(Some((&bytes[HEAD_LEN..body_end], body_end + CRC_LEN)))
}

/// Appends every field of `state` except the supported version, which has its own place in each message.
fn put_state(body: &mut Vec<u8>, state: &PeerState) {
    body.put_u32_le(state.cluster_version.0);
    body.put_u64_le(FoundingId::encode(state.founding));
    body.put_u64_le(state.founding_index);
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    body.put_u8(
        flag(state.receiver_has_run, RECEIVER_HAS_RUN)
            | flag(state.speaks_for_cluster, SPEAKS_FOR_CLUSTER)
            | flag(state.is_restored, IS_RESTORED),
    );
}

fn put_liveness(body: &mut Vec<u8>, liveness: Liveness) {
    body.put_u64_le(liveness.incarnation);
    body.put_u32_le(liveness.keepalive_interval_ms);
}

fn put_text(body: &mut Vec<u8>, text: &str) {
    let text = &text[..text.floor_char_boundary(TEXT_LEN_MAX)];
    body.put_u16_le(text.len() as u16);
    body.put_slice(text.as_bytes());
}

/// The unread part of a handshake body.
struct BodyReader<'a>(&'a [u8]);

impl BodyReader<'_> {
    fn take<const LEN: usize>(&mut self) -> Option<[u8; LEN]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    fn read_u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn text(&mut self) -> Option<String> {
        let len = usize::from(u16::from_le_bytes(self.take()?));
        let (text, rest) = self.0.split_at_checked(len).filter(|_| len <= TEXT_LEN_MAX)?;
        self.0 = rest;
        String::from_utf8(text.to_vec()).ok()
    }

    fn liveness(&mut self) -> Option<Liveness> {
        Some(Liveness {
            incarnation: self.read_u64()?,
            keepalive_interval_ms: u32::from_le_bytes(self.take()?),
        })
    }

    fn settings(&mut self) -> Option<MemberSettings> {
        Some(MemberSettings { quota_bytes: self.read_u64()?, http_url: self.text()? })
    }

    /// Reads the fields that [`put_state`] writes.
    fn state(&mut self, supported_version: ClusterVersion) -> Option<PeerState> {
        let cluster_version = ClusterVersion(u32::from_le_bytes(self.take()?));
        let founding = FoundingId::decode(self.read_u64()?);
        let founding_index = self.read_u64()?;
        let [flags] = self.take()?;
        Some(PeerState {
            supported_version,
            cluster_version,
            founding,
            founding_index,
            is_restored: flags & IS_RESTORED != 0,
            receiver_has_run: flags & RECEIVER_HAS_RUN != 0,
            speaks_for_cluster: flags & SPEAKS_FOR_CLUSTER != 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        let version = "3.6.16".to_owned();
        let peer_urls = vec!["http://a:1".to_owned()];
        let state = PeerState {
            supported_version: ClusterVersion(5),
            cluster_version: ClusterVersion(4),
            founding: Some(FoundingId::new(0xf)),
            founding_index: 9,
            is_restored: true,
            receiver_has_run: true,
            speaks_for_cluster: false,
        };
        let dialled_url = "http://b:1".to_owned();
        Hello {
            cluster: 0xc1,
            from: MemberId(0xa),
            to: MemberId(0xb),
            lane: Lane::Bulk,
            version,
            state,
            peer_urls,
            dialled_url,
            liveness: Liveness { incarnation: 0x1c, keepalive_interval_ms: 500 },
        }
    }

    fn responses() -> Vec<HelloResponse> {
        let not_admitted = |reason| HandshakeError::NotAdmitted {
            reason,
            incarnation: 0x1d,
            text: "the reason, in the listener's words".into(),
        };
        let errors = [
            HandshakeError::Cluster { theirs: 0xc2 },
            HandshakeError::Member { theirs: MemberId(0xd) },
            HandshakeError::Removed,
            HandshakeError::TooOld { cluster: ClusterVersion(2) },
            HandshakeError::Founding { theirs: FoundingId::new(0xf) },
            HandshakeError::Format { theirs: 2 },
            HandshakeError::Listed(Listing { cluster: 0xc, member: MemberId(0xd) }),
            HandshakeError::Other("a reason from a later version".into()),
            not_admitted(NotAdmitted::Pending),
            not_admitted(NotAdmitted::Twin),
        ];
        let Hello { version, state, liveness, .. } = hello();
        let mut responses = vec![HelloResponse::Accepted { version, state, liveness, settings: None }];
        responses.extend(errors.map(|reason| HelloResponse::Rejected { reason }));
        responses
    }

    #[test]
    fn handshake_round_trips_and_partial_input_waits() {
        let bytes = hello().encode();
        assert_eq!(decode_hello(&[&bytes[..], b"more"].concat()), Ok(Some((hello(), bytes.len()))));
        for len in 0..bytes.len() {
            assert_eq!(decode_hello(&bytes[..len]), Ok(None), "{len}");
        }
        for response in responses() {
            let bytes = response.encode();
            assert_eq!(decode_hello_response(&bytes), Ok(Some((response, bytes.len()))));
            assert_eq!(decode_hello_response(&bytes[..bytes.len() - 1]), Ok(None));
        }
    }

    /// The fields of format 4 must never change, because members of different versions need them to tell each
    /// other why they are incompatible.
    #[test]
    fn format_4_encoding_is_stable() {
        let expected = b"\0kontiki\x04\0\x5f\0\xc1\0\0\0\0\0\0\0\x0a\0\0\0\0\0\0\0\x0b\0\0\0\0\0\0\0\x05\0\0\0\x01\x06\x00\
                         3.6.16\x01\x0a\0http://a:1\x0a\0http://b:1\x04\0\0\0\x0f\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x05\
                         \x1c\0\0\0\0\0\0\0\xf4\x01\0\0";
        let bytes = hello().encode();
        let (content, crc) = bytes.split_at(bytes.len() - CRC_LEN);
        assert_eq!(content.escape_ascii().to_string(), expected.escape_ascii().to_string());
        assert_eq!(crc, crc32c::crc32c(expected).to_le_bytes());
    }

    /// Like `messages-v4`, the fixture must never change once its format has been released.
    #[test]
    fn format_4_responses_are_stable() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/responses-v4");
        let bytes: Vec<u8> = responses().iter().flat_map(HelloResponse::encode).collect();
        if std::env::var_os("KONTIKI_WRITE_FIXTURES").is_some() {
            std::fs::write(path, &bytes).unwrap();
        }
        assert_eq!(bytes, std::fs::read(path).unwrap());
    }

    #[test]
    fn other_protocols_are_distinguished_from_corruption() {
        for other_protocol in [&b"GET /members HTTP/1.1\r\n"[..], b"PRI * HTTP/2.0", b"\x16\x03\x01", b"\0k?"]
        {
            assert_eq!(
                decode_hello(other_protocol),
                Err(Malformed::BadMagic),
                "{}",
                other_protocol.escape_ascii()
            );
        }
        let bytes = hello().encode();
        let corrupted = |at: usize| {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            decode_hello(&bytes)
        };
        assert_eq!(corrupted(8), Err(Malformed::Format { theirs: 5 }));
        assert_eq!(decode_hello(b"\0kontiki\x01\0\x32\0"), Err(Malformed::Format { theirs: 1 }));
        for at in HEAD_LEN..bytes.len() {
            assert_eq!(corrupted(at), Err(Malformed::Handshake), "{at}");
        }
    }

    #[test]
    fn dialer_of_another_format_is_rejected_in_a_response_that_it_can_read() {
        for format in [3, 5] {
            let mut hello = hello().encode();
            hello[MAGIC.len()] = format;
            assert_eq!(decode_hello(&hello), Err(Malformed::Format { theirs: format.into() }));
            let expected = [&MAGIC[..], &[format], b"\0\x0b\0\x05\x04\0\0\0\0\0\0\0\0\0"].concat();
            let expected = [&expected[..], &crc32c::crc32c(&expected).to_le_bytes()].concat();
            assert_eq!(HelloResponse::encode_format_rejection(format.into()), expected);
        }
    }

    #[test]
    fn dialer_learns_the_remedy_whichever_format_number_the_rejection_has() {
        let rejection = HelloResponse::Rejected { reason: HandshakeError::Format { theirs: 2 } };
        let text = decode_hello_response(&rejection.encode_as(2)).unwrap_err().to_string();
        assert!(
            text.contains("format 2, but this member uses format 4") && text.contains("upgrade"),
            "{text}"
        );
        assert_eq!(text, HandshakeError::Format { theirs: 2 }.to_string());
        assert_eq!(decode_hello_response(&rejection.encode()).unwrap().unwrap().0, rejection);
    }

    #[test]
    fn unknown_trailing_fields_are_ignored() {
        let mut body = hello().encode();
        body.truncate(body.len() - CRC_LEN);
        let longer = encode_frame(FORMAT, |bytes| {
            bytes.extend_from_slice(&body[HEAD_LEN..]);
            bytes.extend_from_slice(b"a future field");
        });
        assert_eq!(decode_hello(&longer), Ok(Some((hello(), longer.len()))));
    }

    /// A release that does not know the settings ignores them as trailing bytes.
    #[test]
    fn settings_follow_the_fields_of_an_earlier_release() {
        let Hello { version, state, liveness, .. } = hello();
        let settings = Some(MemberSettings { quota_bytes: 7, http_url: "http://b:2".into() });
        let response = HelloResponse::Accepted { version, state, liveness, settings };
        let earlier = responses()[0].encode();
        let expected = encode_frame(FORMAT, |body| {
            body.extend_from_slice(&earlier[HEAD_LEN..earlier.len() - CRC_LEN]);
            body.extend_from_slice(b"\x07\0\0\0\0\0\0\0\x0a\0http://b:2");
        });
        assert_eq!(response.encode(), expected);
        assert_eq!(decode_hello_response(&expected), Ok(Some((response, expected.len()))));
    }

    #[test]
    fn every_field_is_required() {
        let truncations = |frame: Vec<u8>| {
            let ends = HEAD_LEN..frame.len() - CRC_LEN;
            ends.map(move |end| encode_frame(FORMAT, |body| body.extend_from_slice(&frame[HEAD_LEN..end])))
        };
        for frame in truncations(hello().encode()) {
            assert_eq!(decode_hello(&frame), Err(Malformed::Handshake), "{}", frame.len());
        }
        for frame in responses().iter().map(HelloResponse::encode).flat_map(truncations) {
            assert_eq!(decode_hello_response(&frame), Err(Malformed::Handshake), "{}", frame.len());
        }
    }

    #[test]
    fn every_rejection_has_a_descriptive_message() {
        for response in responses() {
            if let HelloResponse::Rejected { reason } = response {
                assert!(reason.to_string().len() > 20, "{reason}");
            }
        }
    }
}
