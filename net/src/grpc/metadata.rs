//! Parses and validates the headers of a gRPC request.
//!
//! The checks run in the same order as in grpc-go (`operateHeaders` in `http2_server.go`, then `handleStream`
//! in `server.go`) and fail with the same error texts.

use super::status::{Code, Status};
use crate::gocompat::quote::quote;
use crate::hpack::{FieldList, FieldName};
use crate::usage::ClientInfo;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

pub use crate::method_id::MethodId;

/// The number of request messages that a method accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodKind {
    /// Exactly one message, as in unary and server-streaming methods.
    OneMessage,
    /// Any number of messages, as in client-streaming and bidirectional methods.
    Streaming,
}

/// The result of looking up a method in the route table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The method exists.
    Method(MethodId, MethodKind),
    /// The service exists but has no such method.
    UnknownMethod,
    /// The service does not exist.
    UnknownService,
}

/// The caller's route table. It looks up a service and a method name, such as `etcdserverpb.KV` and `Put`.
pub type Route = fn(service: &[u8], method: &[u8]) -> Lookup;

/// The request headers that are kept for the lifetime of a call.
#[derive(Debug, Default)]
pub struct Metadata {
    requires_leader: bool,
    from_gateway: bool,
    /// Whether requests may be compressed with gzip. If so, responses are compressed too.
    pub(super) gzip: bool,
    /// The length of the `traceparent` header, which comes last in `text` so that it needs no range.
    trace_parent_len: u8,
    pub(super) timeout: Option<Duration>,
    /// The buffer that the ranges in the other fields refer to. Their type is narrow because a busy thread cycles
    /// through thousands of calls, which should fit in its cache.
    pub(super) text: Vec<u8>,
    token: Option<Range<u32>>,
    authorization: Option<Range<u32>>,
    client_api_version: Option<Range<u32>>,
    /// Set only for a local call. A connection takes its user agent from its first request.
    user_agent: Option<Range<u32>>,
    /// The content type of the response, if it is not plain `application/grpc`.
    content_type: Option<Range<u32>>,
}

impl Metadata {
    /// Builds the metadata of a local call. `header` returns the value of the gRPC header with the given
    /// lowercase name.
    ///
    /// # Errors
    ///
    /// Returns `Internal`, as grpc-go does, if `grpc-timeout` is malformed.
    pub fn from_headers<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> Result<Metadata, Status> {
        let timeout = header("grpc-timeout").map(parse_timeout).transpose();
        let mut metadata = Metadata {
            requires_leader: header("hasleader") == Some(b"true"),
            from_gateway: header("grpcgateway-accept").is_some(),
            timeout: timeout
                .map_err(|text| Status::new(Code::Internal, format!("malformed grpc-timeout: {text}")))?,
            ..Metadata::default()
        };
        metadata.token = header("token").and_then(|value| metadata.store(value));
        metadata.authorization = header("authorization").and_then(|value| metadata.store(value));
        metadata.client_api_version = header("client-api-version").and_then(|value| metadata.store(value));
        metadata.user_agent = header("user-agent").and_then(|value| metadata.store(value));
        metadata.set_trace_parent(header("traceparent").unwrap_or_default());
        Ok(metadata)
    }

    /// Sets the timeout from the `Grpc-Timeout` header of a request to the JSON gateway. Unlike in gRPC, the number
    /// may have any length or a sign, and zero or an empty `value` means that there is no timeout.
    ///
    /// # Errors
    ///
    /// Returns `InvalidArgument`, as grpc-gateway does, if `value` is malformed.
    pub fn with_gateway_timeout(self, value: &[u8]) -> Result<Metadata, Status> {
        let Some((unit, number)) = value.split_last() else { return Ok(self) };
        let count = str::from_utf8(number).ok().and_then(|number| number.parse::<i64>().ok());
        let Some((count, nanos)) = count.zip(unit_nanos(*unit)) else {
            let text = format!("invalid grpc-timeout: {}", String::from_utf8_lossy(value));
            return Err(Status::new(Code::InvalidArgument, text));
        };
        Ok(Metadata { timeout: (count != 0).then(|| timeout_of(count.max(0) as u64, nanos)), ..self })
    }

    /// Returns whether the client sent `hasleader: true`, which asks for the call to fail if this member has
    /// no leader.
    pub fn requires_leader(&self) -> bool {
        self.requires_leader
    }

    /// Returns whether the call came through the JSON gateway. If so, the client certificate does not
    /// identify the user.
    pub fn from_gateway(&self) -> bool {
        self.from_gateway
    }

    /// Returns the auth token from the `token` header, or else from `authorization`, without any `Bearer `
    /// prefix.
    pub fn auth_token(&self) -> Option<&[u8]> {
        let token = self.stored(self.token.as_ref().or(self.authorization.as_ref())?);
        Some(token.strip_prefix(b"Bearer ").unwrap_or(token))
    }

    /// Returns the raw `client-api-version` header. The caller must check that it is valid UTF-8.
    pub fn client_api_version(&self) -> Option<&[u8]> {
        Some(self.stored(self.client_api_version.as_ref()?))
    }

    /// Returns the `traceparent` header of W3C Trace Context, which is empty if it has not been set.
    pub(super) fn trace_parent(&self) -> &[u8] {
        &self.text[self.text.len().saturating_sub(self.trace_parent_len.into())..]
    }

    /// Keeps the `traceparent` header, unless it is far too long. No other header may be stored afterwards.
    pub(super) fn set_trace_parent(&mut self, value: &[u8]) {
        if let Ok(len) = value.len().try_into() {
            self.trace_parent_len = len;
            self.text.extend_from_slice(value);
        }
    }

    pub(super) fn user_agent(&self) -> Option<Rc<str>> {
        ClientInfo::name(self.stored(self.user_agent.as_ref()?))
    }

    pub(super) fn content_type(&self) -> &[u8] {
        match &self.content_type {
            Some(range) => self.stored(range),
            None => CONTENT_TYPE,
        }
    }

    fn clear(&mut self) {
        let mut text = std::mem::take(&mut self.text);
        text.clear();
        *self = Metadata { text, ..Metadata::default() };
    }

    fn store(&mut self, value: &[u8]) -> Option<Range<u32>> {
        let start = self.text.len();
        self.text.extend_from_slice(value);
        Some(start.try_into().ok()?..self.text.len().try_into().ok()?)
    }

    fn stored(&self, range: &Range<u32>) -> &[u8] {
        &self.text[range.start as usize..range.end as usize]
    }

    /// Records the content type to use in the response. Returns `false` if `value` is not a gRPC content
    /// type.
    fn accept_content_type(&mut self, value: &[u8]) -> bool {
        if value == CONTENT_TYPE {
            return true;
        }
        let lower = value.to_ascii_lowercase();
        match lower.strip_prefix(CONTENT_TYPE) {
            Some([]) => true,
            // The response echoes the subtype after a `+`, even if the request used `;`.
            Some([b'+' | b';', subtype @ ..]) => {
                if !subtype.is_empty() {
                    self.content_type = self.store(&[CONTENT_TYPE, b"+", subtype].concat());
                }
                true
            }
            _ => false,
        }
    }
}

/// The response to a request that is rejected because of its headers.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RpcError {
    pub(super) http_status: &'static [u8],
    pub(super) status: Status,
    /// Whether to add an explanatory text body, because the request appears to come from a browser or `curl`.
    pub(super) explain: bool,
}

/// Parses the request headers into `metadata`, replacing its contents, and looks up the method.
pub(super) fn read(
    fields: &FieldList,
    route: Route,
    metadata: &mut Metadata,
) -> Result<(MethodId, MethodKind), RpcError> {
    metadata.clear();
    let (mut method, mut path, mut encoding): (&[u8], &[u8], &[u8]) = (b"", b"", b"");
    let (mut is_grpc, mut other_content_type): (bool, &[u8]) = (false, b"");
    let mut bad_timeout = None;
    let (mut authority_count, mut host_count) = (0, 0);
    for (name, value) in fields.iter() {
        match name {
            FieldName::Method => method = value,
            FieldName::Path => path = value,
            FieldName::Authority => authority_count += 1,
            FieldName::Host => host_count += 1,
            FieldName::ContentType if metadata.accept_content_type(value) => is_grpc = true,
            FieldName::ContentType => other_content_type = value,
            FieldName::GrpcEncoding => encoding = value,
            FieldName::GrpcTimeout => match parse_timeout(value) {
                Ok(timeout) => metadata.timeout = Some(timeout),
                Err(text) => bad_timeout = Some(text),
            },
            FieldName::HasLeader => metadata.requires_leader |= value == b"true",
            FieldName::GatewayAccept => metadata.from_gateway = true,
            FieldName::Token if metadata.token.is_none() => metadata.token = metadata.store(value),
            FieldName::Authorization if metadata.authorization.is_none() => {
                metadata.authorization = metadata.store(value);
            }
            FieldName::ClientApiVersion if metadata.client_api_version.is_none() => {
                metadata.client_api_version = metadata.store(value);
            }
            _ => {}
        }
    }
    if authority_count > 1 || host_count > 1 {
        let text = format!(
            "num values of :authority: {authority_count}, num values of host: {host_count}, both must only \
             have 1 value as per HTTP/2 spec"
        );
        return Err(rpc_error(b"400", Code::Internal, text));
    }
    if !is_grpc {
        let text = format!("invalid gRPC request content-type {}", quote(other_content_type));
        let explain = method == b"GET" && other_content_type.is_empty();
        return Err(RpcError { explain, ..rpc_error(b"415", Code::InvalidArgument, text) });
    }
    if let Some(text) = bad_timeout {
        return Err(rpc_error(b"400", Code::Internal, format!("malformed grpc-timeout: {text}")));
    }
    if method != b"POST" {
        let method = quote(method);
        let text = format!("Received a HEADERS frame with :method {method} which should be POST");
        return Err(rpc_error(b"405", Code::Internal, text));
    }
    let found = find_method(path, route)?;
    metadata.gzip = match encoding {
        b"" | b"identity" => false,
        b"gzip" => true,
        other => {
            let text = format!("grpc: Decompressor is not installed for grpc-encoding {}", quote(other));
            return Err(rpc_error(b"200", Code::Unimplemented, text));
        }
    };
    Ok(found)
}

/// Looks up the method at `path`, such as `/etcdserverpb.KV/Range`.
///
/// # Errors
///
/// Returns `Unimplemented` with grpc-go's text if the path is malformed or unknown.
pub fn lookup_path(path: &str, route: Route) -> Result<(MethodId, MethodKind), Status> {
    find_method(path.as_bytes(), route).map_err(|error| error.status)
}

fn find_method(path: &[u8], route: Route) -> Result<(MethodId, MethodKind), RpcError> {
    let unimplemented = |text| rpc_error(b"200", Code::Unimplemented, text);
    let name = path.strip_prefix(b"/").unwrap_or(path);
    let Some(slash) = name.iter().rposition(|&byte| byte == b'/') else {
        return Err(unimplemented(format!("malformed method name: {}", quote(path))));
    };
    let (service, method) = (&name[..slash], &name[slash + 1..]);
    let lookup = route(service, method);
    if let Lookup::Method(id, kind) = lookup {
        return Ok((id, kind));
    }
    let (service, method) = (String::from_utf8_lossy(service), String::from_utf8_lossy(method));
    Err(unimplemented(match lookup {
        Lookup::UnknownMethod => format!("unknown method {method} for service {service}"),
        _ => format!("unknown service {service}"),
    }))
}

fn rpc_error(http_status: &'static [u8], code: Code, text: String) -> RpcError {
    RpcError { http_status, status: Status::new(code, text), explain: false }
}

/// The reason why a `grpc-timeout` value is malformed. The texts are grpc-go's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum TimeoutError {
    #[error("transport: timeout {problem}: {quoted}")]
    Form { problem: &'static str, quoted: String },
    #[error("strconv.ParseUint: parsing {quoted}: invalid syntax")]
    Number { quoted: String },
}

/// Parses a `grpc-timeout` value, which is up to eight digits followed by a unit.
fn parse_timeout(value: &[u8]) -> Result<Duration, TimeoutError> {
    let fail = |problem| Err(TimeoutError::Form { problem, quoted: quote(value) });
    let Some((unit, digits)) = value.split_last().filter(|(_, digits)| !digits.is_empty()) else {
        return fail("string is too short");
    };
    if value.len() > TIMEOUT_LEN_MAX {
        return fail("string is too long");
    }
    let Some(nanos) = unit_nanos(*unit) else { return fail("unit is not recognized") };
    if !digits.iter().all(u8::is_ascii_digit) {
        return Err(TimeoutError::Number { quoted: quote(digits) });
    }
    let count = digits.iter().fold(0u64, |count, digit| count * 10 + u64::from(digit - b'0'));
    Ok(timeout_of(count, nanos))
}

/// Returns the length of a unit of the `grpc-timeout` header, in nanoseconds.
fn unit_nanos(unit: u8) -> Option<u64> {
    match unit {
        b'H' => Some(3_600_000_000_000),
        b'M' => Some(60_000_000_000),
        b'S' => Some(1_000_000_000),
        b'm' => Some(1_000_000),
        b'u' => Some(1_000),
        b'n' => Some(1),
        _ => None,
    }
}

/// Returns `count` units of `nanos` nanoseconds, but at most the longest duration that Go can represent.
fn timeout_of(count: u64, nanos: u64) -> Duration {
    Duration::from_nanos(count.saturating_mul(nanos).min(i64::MAX as u64))
}

/// The gRPC content type. A request may add a subtype to it.
const CONTENT_TYPE: &[u8] = b"application/grpc";
/// Maximum length of a `grpc-timeout` value: eight digits and a unit.
const TIMEOUT_LEN_MAX: usize = 9;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hpack::{Decoder, Encoder};

    fn route(service: &[u8], method: &[u8]) -> Lookup {
        match (service, method) {
            (b"a.KV", b"Put") => Lookup::Method(MethodId(7), MethodKind::OneMessage),
            (b"a.KV", _) => Lookup::UnknownMethod,
            _ => Lookup::UnknownService,
        }
    }

    fn read_lines(lines: &[(&'static str, &str)]) -> (Result<(MethodId, MethodKind), RpcError>, Metadata) {
        let fields: Vec<(&str, &[u8])> =
            lines.iter().map(|(name, value)| (*name, value.as_bytes())).collect();
        let (mut block, mut list) = (Vec::new(), FieldList::new(1 << 16));
        Encoder::new().encode(&fields, &mut block);
        Decoder::new().decode(&block, &mut list).unwrap();
        let mut metadata = Metadata::default();
        (read(&list, route, &mut metadata), metadata)
    }

    const GOOD: [(&str, &str); 3] =
        [(":method", "POST"), (":path", "/a.KV/Put"), ("content-type", "application/grpc")];

    #[test]
    fn all_supported_headers_are_parsed() {
        let more = [
            ("grpc-timeout", "250m"),
            ("grpc-encoding", "gzip"),
            ("hasleader", "true"),
            ("authorization", "Bearer second"),
            ("token", "first"),
            ("client-api-version", "3.6"),
        ];
        let (found, metadata) = read_lines(&[&GOOD[..], &more[..]].concat());
        assert_eq!(found.unwrap(), (MethodId(7), MethodKind::OneMessage));
        assert_eq!(metadata.timeout, Some(Duration::from_millis(250)));
        assert!(metadata.gzip && metadata.requires_leader() && !metadata.from_gateway());
        assert_eq!(metadata.auth_token(), Some(&b"first"[..]));
        assert_eq!(metadata.client_api_version(), Some(&b"3.6"[..]));
        let (_, metadata) =
            read_lines(&[&GOOD[..], &[("authorization", "Bearer x"), ("grpcgateway-accept", "")]].concat());
        assert_eq!((metadata.auth_token(), metadata.from_gateway()), (Some(&b"x"[..]), true));
    }

    #[test]
    fn invalid_headers_are_rejected_with_grpc_go_errors() {
        let check = |at: usize, line: (&'static str, &'static str), http: &str, code: Code, text: &str| {
            let mut lines = GOOD.to_vec();
            if at < 3 {
                lines[at] = line
            } else {
                lines.push(line)
            }
            let expected = rpc_error(http.to_owned().leak().as_bytes(), code, text.to_owned());
            assert_eq!(read_lines(&lines).0, Err(expected));
        };
        let unimplemented = Code::Unimplemented;
        check(
            2,
            ("content-type", "application/json"),
            "415",
            Code::InvalidArgument,
            "invalid gRPC request content-type \"application/json\"",
        );
        check(
            2,
            ("content-type", "application/grpcx"),
            "415",
            Code::InvalidArgument,
            "invalid gRPC request content-type \"application/grpcx\"",
        );
        check(2, ("x", ""), "415", Code::InvalidArgument, "invalid gRPC request content-type \"\"");
        let explained = |lines: &[(&'static str, &str)]| read_lines(lines).0.unwrap_err().explain;
        assert!(explained(&[(":method", "GET"), (":path", "/health")]));
        assert!(!explained(&[(":method", "GET"), (":path", "/health"), ("content-type", "text/html")]));
        assert!(!explained(&[(":method", "HEAD"), (":path", "/health")]));
        check(
            0,
            (":method", "GET"),
            "405",
            Code::Internal,
            "Received a HEADERS frame with :method \"GET\" which should be POST",
        );
        check(1, (":path", "/nopath"), "200", unimplemented, "malformed method name: \"/nopath\"");
        check(1, (":path", "/a.KV/Nope"), "200", unimplemented, "unknown method Nope for service a.KV");
        check(1, (":path", "/foo.Bar/X"), "200", unimplemented, "unknown service foo.Bar");
        check(
            3,
            ("grpc-encoding", "snappy"),
            "200",
            unimplemented,
            "grpc: Decompressor is not installed for grpc-encoding \"snappy\"",
        );
        check(
            3,
            ("grpc-timeout", "xx"),
            "400",
            Code::Internal,
            "malformed grpc-timeout: transport: timeout unit is not recognized: \"xx\"",
        );
        check(
            3,
            ("grpc-timeout", "S"),
            "400",
            Code::Internal,
            "malformed grpc-timeout: transport: timeout string is too short: \"S\"",
        );
        check(
            3,
            ("grpc-timeout", "123456789S"),
            "400",
            Code::Internal,
            "malformed grpc-timeout: transport: timeout string is too long: \"123456789S\"",
        );
        check(
            3,
            ("grpc-timeout", "-xS"),
            "400",
            Code::Internal,
            "malformed grpc-timeout: strconv.ParseUint: parsing \"-x\": invalid syntax",
        );
    }

    #[test]
    fn content_types_are_echoed() {
        let check = |sent: &str, expected: &str| {
            let mut metadata = Metadata::default();
            assert!(metadata.accept_content_type(sent.as_bytes()), "{sent}");
            assert_eq!(metadata.content_type(), expected.as_bytes());
        };
        check("application/grpc", "application/grpc");
        check("Application/gRPC", "application/grpc");
        check("application/grpc+proto", "application/grpc+proto");
        check("application/grpc+json", "application/grpc+json");
        check("application/grpc; charset=x", "application/grpc+ charset=x");
    }

    #[test]
    fn timeouts_are_parsed_in_every_unit() {
        let check = |text: &str, expected: Duration| assert_eq!(parse_timeout(text.as_bytes()), Ok(expected));
        check("1n", Duration::from_nanos(1));
        check("5u", Duration::from_micros(5));
        check("99999999m", Duration::from_millis(99_999_999));
        check("10S", Duration::from_secs(10));
        check("2M", Duration::from_secs(120));
        check("99999999H", Duration::from_nanos(i64::MAX as u64));
    }
}
