//! Classified header names, and the list into which a header block is decoded.
//!
//! A name is classified once, when it first arrives as a literal. The dynamic table stores the class, so
//! decoding a request whose fields are all indexed compares no strings.

/// The class of a header name: either a specific header that the server uses, or a category of other names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldName {
    /// The `:method` pseudo-header.
    Method,
    /// The `:scheme` pseudo-header.
    Scheme,
    /// The `:path` pseudo-header.
    Path,
    /// The `:authority` pseudo-header.
    Authority,
    /// `host`, which some clients send instead of `:authority`.
    Host,
    /// `:status`, which is valid only in responses.
    Status,
    /// The `content-type` header.
    ContentType,
    /// The `content-length` header.
    ContentLength,
    /// The `te` header.
    Te,
    /// The `user-agent` header.
    UserAgent,
    /// The `origin` header.
    Origin,
    /// `sec-fetch-site`, in which a browser says how the site that caused a request relates to its target.
    FetchSite,
    /// The `accept-encoding` header.
    AcceptEncoding,
    /// The `grpc-timeout` header.
    GrpcTimeout,
    /// The `grpc-encoding` header.
    GrpcEncoding,
    /// The `grpc-accept-encoding` header.
    GrpcAcceptEncoding,
    /// etcd's `hasleader` header. With the value `true`, the client asks for the call to fail if the member
    /// has no leader.
    HasLeader,
    /// etcd's `token` header, which carries the client's auth token.
    Token,
    /// The `authorization` header.
    Authorization,
    /// etcd's `client-api-version` header, in which a client reports its API version, such as `3.6`.
    ClientApiVersion,
    /// `grpcgateway-accept`, which marks a call that came through a JSON gateway. The client certificate of
    /// such a call belongs to the gateway, so it does not identify the user.
    GatewayAccept,
    /// `grpc-metadata-token`, which the JSON gateway forwards as `token`.
    MetadataToken,
    /// `grpc-metadata-hasleader`, which the JSON gateway forwards as `hasleader`.
    MetadataHasLeader,
    /// `grpc-metadata-authorization`, which the JSON gateway forwards as `authorization`.
    MetadataAuthorization,
    /// `traceparent`, which names the trace and the span that a request belongs to (W3C Trace Context).
    TraceParent,
    /// `grpc-metadata-traceparent`, which the JSON gateway forwards as `traceparent`.
    MetadataTraceParent,
    /// A well-formed name that the server does not use.
    Other,
    /// A connection-specific header such as `connection` or `upgrade`, which HTTP/2 forbids (RFC 9113
    /// §8.2.2).
    ConnectionSpecific,
    /// A pseudo-header other than `:method`, `:scheme`, `:path`, `:authority` and `:status`.
    UnknownPseudo,
    /// A field with an empty or uppercase name, or with illegal characters in its name or value (RFC 9113
    /// §8.2.1). It makes the whole request malformed.
    Malformed,
}

impl FieldName {
    /// Classifies a header name.
    pub fn of(name: &[u8]) -> FieldName {
        match name {
            b":method" => FieldName::Method,
            b":scheme" => FieldName::Scheme,
            b":path" => FieldName::Path,
            b":authority" => FieldName::Authority,
            b"host" => FieldName::Host,
            b":status" => FieldName::Status,
            b"content-type" => FieldName::ContentType,
            b"content-length" => FieldName::ContentLength,
            b"te" => FieldName::Te,
            b"user-agent" => FieldName::UserAgent,
            b"accept-encoding" => FieldName::AcceptEncoding,
            b"origin" => FieldName::Origin,
            b"sec-fetch-site" => FieldName::FetchSite,
            b"grpc-timeout" => FieldName::GrpcTimeout,
            b"grpc-encoding" => FieldName::GrpcEncoding,
            b"grpc-accept-encoding" => FieldName::GrpcAcceptEncoding,
            b"hasleader" => FieldName::HasLeader,
            b"token" => FieldName::Token,
            b"authorization" => FieldName::Authorization,
            b"client-api-version" => FieldName::ClientApiVersion,
            b"grpcgateway-accept" => FieldName::GatewayAccept,
            b"grpc-metadata-authorization" => FieldName::MetadataAuthorization,
            b"grpc-metadata-token" => FieldName::MetadataToken,
            b"grpc-metadata-hasleader" => FieldName::MetadataHasLeader,
            b"traceparent" => FieldName::TraceParent,
            b"grpc-metadata-traceparent" => FieldName::MetadataTraceParent,
            b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => {
                FieldName::ConnectionSpecific
            }
            [b':', ..] => FieldName::UnknownPseudo,
            _ if is_token(name) => FieldName::Other,
            _ => FieldName::Malformed,
        }
    }

    /// Returns the header name if the class stands for exactly one name. [`FieldList`] does not store such
    /// names.
    pub fn text(self) -> Option<&'static str> {
        Some(match self {
            FieldName::Method => ":method",
            FieldName::Scheme => ":scheme",
            FieldName::Path => ":path",
            FieldName::Authority => ":authority",
            FieldName::Host => "host",
            FieldName::Status => ":status",
            FieldName::ContentType => "content-type",
            FieldName::ContentLength => "content-length",
            FieldName::Te => "te",
            FieldName::UserAgent => "user-agent",
            FieldName::AcceptEncoding => "accept-encoding",
            FieldName::Origin => "origin",
            FieldName::FetchSite => "sec-fetch-site",
            FieldName::GrpcTimeout => "grpc-timeout",
            FieldName::GrpcEncoding => "grpc-encoding",
            FieldName::GrpcAcceptEncoding => "grpc-accept-encoding",
            FieldName::HasLeader => "hasleader",
            FieldName::Token => "token",
            FieldName::Authorization => "authorization",
            FieldName::ClientApiVersion => "client-api-version",
            FieldName::GatewayAccept => "grpcgateway-accept",
            FieldName::MetadataAuthorization => "grpc-metadata-authorization",
            FieldName::MetadataToken => "grpc-metadata-token",
            FieldName::MetadataHasLeader => "grpc-metadata-hasleader",
            FieldName::TraceParent => "traceparent",
            FieldName::MetadataTraceParent => "grpc-metadata-traceparent",
            FieldName::Other
            | FieldName::ConnectionSpecific
            | FieldName::UnknownPseudo
            | FieldName::Malformed => {
                return None;
            }
        })
    }
}

/// Returns whether `name` is a token as defined in RFC 9110 §5.6.2 and has no uppercase letters.
fn is_token(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|b| {
        matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'!' | b'#' | b'$' | b'%' | b'&' | b'\'' | b'*' | b'+' | b'-'
                | b'.' | b'^' | b'_' | b'`' | b'|' | b'~')
    })
}

/// Returns whether `value` has no control characters other than tab (RFC 9110 §5.5). Go's HTTP/2 framer
/// applies the same rule.
pub fn is_valid_value(value: &[u8]) -> bool {
    value.iter().all(|&b| (b >= 0x20 && b != 0x7f) || b == b'\t')
}

/// The fields of one header block, in order. They share one buffer, which is reused for the next block.
///
/// Once the decoded size (as defined in RFC 7541 §4.1) exceeds the limit, further fields are dropped and
/// [`Self::overflowed`] returns true. The decoder still processes the rest of the block, to keep its dynamic
/// table synchronized with the peer's.
#[derive(Debug)]
pub struct FieldList {
    /// The concatenated names and values. A name is omitted if [`FieldName::text`] provides it.
    bytes: Vec<u8>,
    fields: Vec<FieldSpan>,
    size_bytes: usize,
    size_bytes_max: usize,
}

/// The position of one field in [`FieldList::bytes`].
#[derive(Clone, Copy, Debug)]
struct FieldSpan {
    name: FieldName,
    start: u32,
    value_start: u32,
    end: u32,
}

impl FieldList {
    /// Creates an empty list that stores at most `size_bytes_max` bytes of fields.
    pub fn new(size_bytes_max: usize) -> FieldList {
        FieldList { bytes: Vec::new(), fields: Vec::new(), size_bytes: 0, size_bytes_max }
    }

    /// Removes all fields but keeps the allocated memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.fields.clear();
        self.size_bytes = 0;
    }

    /// Returns the decoded size of the block in bytes, including the fields that were dropped.
    pub fn size(&self) -> usize {
        self.size_bytes
    }

    /// Returns whether the block exceeded the size limit, in which case some fields are missing.
    pub fn overflowed(&self) -> bool {
        self.size_bytes > self.size_bytes_max
    }

    /// Iterates over the class and value of each field, in the order received.
    pub fn iter(&self) -> impl Iterator<Item = (FieldName, &[u8])> {
        self.fields.iter().map(|at| (at.name, &self.bytes[at.value_start as usize..at.end as usize]))
    }

    /// Iterates over the name and value of each field. This is slower than [`Self::iter`].
    pub fn iter_text(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.fields.iter().map(|at| {
            let stored = &self.bytes[at.start as usize..at.value_start as usize];
            let name = at.name.text().map_or(stored, str::as_bytes);
            (name, &self.bytes[at.value_start as usize..at.end as usize])
        })
    }

    /// Adds a field whose name has the class `name` and the bytes `text`.
    pub(super) fn push(&mut self, name: FieldName, text: &[u8], value: &[u8]) {
        self.size_bytes += text.len() + value.len() + super::ENTRY_OVERHEAD_BYTES;
        if self.overflowed() {
            return;
        }
        let start = self.bytes.len() as u32;
        if name.text().is_none() {
            self.bytes.extend_from_slice(text);
        }
        let value_start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(value);
        self.fields.push(FieldSpan { name, start, value_start, end: self.bytes.len() as u32 });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_classified() {
        let check =
            |name: &str, expected: FieldName| assert_eq!(FieldName::of(name.as_bytes()), expected, "{name}");
        check(":method", FieldName::Method);
        check("grpc-timeout", FieldName::GrpcTimeout);
        check("x-custom-1", FieldName::Other);
        check("trace-bin", FieldName::Other);
        check("transfer-encoding", FieldName::ConnectionSpecific);
        check(":protocol", FieldName::UnknownPseudo);
        check("Token", FieldName::Malformed);
        check("a b", FieldName::Malformed);
        check("", FieldName::Malformed);
    }

    #[test]
    fn known_names_survive_the_round_trip() {
        for name in
            ["te", "token", "authorization", "hasleader", "client-api-version", "grpcgateway-accept", ":path"]
        {
            assert_eq!(FieldName::of(name.as_bytes()).text(), Some(name));
        }
    }

    #[test]
    fn an_overflowing_list_stays_small() {
        let mut list = FieldList::new(100);
        for _ in 0..1000 {
            list.push(FieldName::Other, b"name", b"0123456789");
        }
        assert!(list.overflowed());
        assert_eq!(list.iter().count(), 2);
        assert!(list.bytes.len() <= 100);
        list.clear();
        assert!(!list.overflowed());
    }

    #[test]
    fn values_with_control_characters_are_invalid() {
        assert!(is_valid_value(b"plain \t text \xff"));
        for bad in [&b"a\0"[..], b"a\r\nb", b"\x7f"] {
            assert!(!is_valid_value(bad));
        }
    }
}
