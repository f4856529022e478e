//! Several hundred generated HTTP/1 requests, in all the forms that clients send (rows `http/5`).
//!
//! The requests are products of small tables, so every run sends the same ones. Each has a connection of its own.
//! The comparison covers the status code, the headers, the body, any `100 Continue`, and whether the connection
//! serves a further request. It leaves out the wording of JSON errors, and whether a body is chunked.
//!
//! [`intended_differences`] lists the requests that the servers answer differently on purpose. It must agree with
//! `docs/reference/compatibility.md`.

use std::io;
use std::net::SocketAddr;

use super::super::http1::{Http1Connection, HttpResponse};
use super::super::pair::Pair;
use super::Case;
use super::gateway::normalize_json;
use super::http::{canonical_json, normalize_metrics, sort_lines};

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["http/5/json"],
        run: |p| {
            // The keys are "foo", and two bytes whose base64 differs between the two alphabets.
            let writes = [r#"{"key":"Zm9v","value":"YmFy"}"#, r#"{"key":"+/8=","value":"YQ=="}"#];
            compare_all(p, writes.map(|body| post("kv/put", body)));
            compare_all(p, json_values());
            compare_all(p, json_documents());
        },
    },
    Case { rows: &["http/5/streams"], run: |p| compare_all(p, streams()) },
    Case { rows: &["http/5/paths"], run: |p| compare_all(p, methods_and_paths()) },
    Case { rows: &["http/5/headers"], run: |p| compare_all(p, headers()) },
    Case { rows: &["http/5/connections"], run: |p| compare_all(p, framing()) },
    Case {
        rows: &["http/5/differences"],
        run: |p| {
            for (request, etcd_status, kontiki_status) in intended_differences() {
                let [expected, found] = request.send_to_both(p);
                let status = |seen: &Observation| seen.as_ref().ok().map(|seen| seen.response.status.clone());
                // The subject may also be etcd, when the test itself is being checked.
                let subject_status = if found == expected { etcd_status } else { kontiki_status };
                let listed = [etcd_status, subject_status].map(|status| Some(status.to_string()));
                p.compare_values(
                    &format!("listed status of {request:?}"),
                    &listed,
                    &[status(&expected), status(&found)],
                );
            }
        },
    },
];

/// Cases for servers whose `--cors` names one origin, and whose `--max-request-bytes` is small.
pub(super) const WITH_FLAGS: &[Case] = &[
    Case {
        rows: &["http/5/too-large"],
        run: |p| {
            // The error messages differ on purpose.
            let request = post("kv/put", &format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1 << 20)));
            for seen in request.send_to_both(p) {
                let seen = seen.map(|seen| (seen.response.status, seen.is_connection_reusable));
                p.compare_values("a body above the limit", &Ok(("429".into(), true)), &seen);
            }
        },
    },
    Case {
        rows: &["http/5/cors"],
        run: |p| {
            for origin in ["http://two.example", "http://one.example:81", "null"] {
                let requests =
                    [request("GET", "/health"), request("GET", "//health"), request("OPTIONS", "/health")];
                compare_all(p, requests.map(|request| request.with(&format!("Origin: {origin}"))));
            }
            // The gateway rejects other origins on purpose. The second origin is that of the request itself.
            for origin in ["http://one.example:80", "http://localhost"] {
                let preflight =
                    request("OPTIONS", "/v3/kv/range").with("Access-Control-Request-Method: POST");
                let others =
                    [request("GET", "/health"), request("GET", "//health"), post("nope", ""), get_foo()];
                let requests = others.into_iter().chain([preflight, post("lease/keepalive", "{}")]);
                compare_all(p, requests.map(|request| request.with(&format!("Origin: {origin}"))));
            }
        },
    },
];

const GET_FOO: &str = r#"{"key":"Zm9v"}"#;

/// Returns requests that spell a value of each field type in many ways, under both names of the field.
fn json_values() -> Vec<Request> {
    let of_any_type = r#"null true false 1 "" "x" [] {} [1]"#;
    let bytes = r#""Zm9v" "+/8=" "+/8" "-_8=" "-_8" "+_8=" "+/9=" "Zm9v\n" "Zm\r\n9v" "+/8=\r\n\r\n" "Zm9v=" "+/8=="
        "Zg=" "Zg==" "Z" "====" "\u005am9v" "+\/8=" "Zm\u00209v""#;
    let integers = r#"0 -0 "-0" -1 "1" 1.0 "1.0" 1e0 "1E+2" 10e-1 0.1e1 1.5 "1.5" 1e-1 "+1" "01" 01 "1." "0x1" "\u00201"
        "1\u0020" "\u0031" "NaN" "null" 0e400 1e18 1e19 1e400 7.587862072907e+18 9007199254740993 9007199254740993.0
        9223372036854775807 "9223372036854775808" -9223372036854775808 -9223372036854775809"#;
    let unsigned = r#""-1" "-0" 18446744073709551615 "18446744073709551616" 1.8e19"#;
    let enums = r#""ASCEND" "DESCEND" "descend" "2" 0 2 2.0 2e0 2.5 9 -1 4294967296"#;
    let range = r#"{"key":"AA==","range_end":"AA==","#;
    let fields = [
        ("kv/range", "{", &["key"][..], bytes),
        ("kv/range", r#"{"key":"AA==","#, &["range_end", "rangeEnd"], r#""AA==" "AA""#),
        // The response repeats the ID. None of these leases exists, so there is no TTL that depends on the time.
        ("lease/timetolive", "{", &["ID"], integers),
        ("lease/timetolive", "{", &["id"], ""),
        ("maintenance/alarm", "{", &["memberID"], unsigned),
        ("kv/range", range, &["count_only", "countOnly"], r#""true" 0"#),
        ("kv/range", range, &["sort_order", "sortOrder"], enums),
        ("auth/role/get", "{", &["role"], r#""<\u00e9>" "\ud83d\ude00" "\ud800""#),
        (
            "kv/txn",
            "{",
            &["success"],
            r#"[null] [{}] [[]] [{"requestRange":{"key":"Zm9v"},"request_put":null}]"#,
        ),
    ];
    let mut requests = Vec::new();
    for (path, start, names, values) in fields {
        for value in values.split_whitespace().chain(of_any_type.split_whitespace()) {
            requests.extend(names.iter().map(|name| post(path, &format!(r#"{start}"{name}":{value}}}"#))));
        }
    }
    requests
}

/// Returns requests whose body as a whole is unusual.
fn json_documents() -> Vec<Request> {
    let ranges = [
        "",
        " \n",
        "null",
        "[]",
        "1",
        "{",
        "key=Zm9v",
        "\u{feff}{}",
        " \r\n{ \"key\" :\t\"Zm9v\" }\n",
        r#"{"key":"Zm9v"}x"#,
        r#"{"key":"Zm9v"}{"key":"YQ=="}"#,
        r#"{"key":"Zm9v",}"#,
        r#"{"Key":"Zm9v"}"#,
        r#"{"\u006bey":"Zm9v"}"#,
        r#"{"key":"Zm9v","key":"YQ=="}"#,
        r#"{"key":null,"key":"Zm9v"}"#,
        r#"{"key":"Zm9v","range_end":"AA==","rangeEnd":"AA=="}"#,
        r#"{"x":1,"x":"}","key":"Zm9v"}"#,
        r#"{"x":{"key":[1,null,{"]":1e999}]},"key":"Zm9v"}"#,
    ];
    let comparisons = [
        r#""version":1"#,
        r#""version":1,"value":null"#,
        r#""version":1,"value":"YQ==""#,
        r#""target":"CREATE","createRevision":0"#,
        r#""target":3,"result":"NOT_EQUAL","value":"""#,
        r#""result":"UNKNOWN""#,
    ];
    let txn = |fields| post("kv/txn", &format!(r#"{{"compare":[{{"key":"Zm9v",{fields}}}]}}"#));
    ranges.map(|body| post("kv/range", body)).into_iter().chain(comparisons.map(txn)).collect()
}

/// Returns requests to the methods whose responses are streamed.
fn streams() -> Vec<Request> {
    let mut requests = vec![post("lease/grant", r#"{"ID":7,"TTL":1000}"#)];
    for body in
        ["", "{}", r#"{"ID":7}"#, "{\"ID\":7}\n{\"ID\":8}", r#"{"ID":7}x"#, r#"{"ID":7}{"ID":"x"}{"ID":7}"#]
    {
        requests.extend(connection_options(&post("lease/keepalive", body)));
    }
    for body in [
        r#"{"create_request":{"key":"YQ=="}}"#,
        r#"{"createRequest":{"key":"YQ","watchId":"5","filters":["UNKNOWN","NOPUT",1]}}"#,
        r#"{"create_request":{"key":"YQ=="}}x"#,
    ] {
        requests.push(Request { is_endless: true, ..post("watch", body) });
    }
    requests.extend([post("election/observe", "x"), post("maintenance/snapshot", "x")]);
    requests
}

fn methods_and_paths() -> Vec<Request> {
    let endpoints =
        "/v3/kv/range /v3beta/kv/range /v3/nope /v3 /health //health /version /metrics /livez /readyz /nope";
    let spellings = "/ /v3/ /v3?a=b&c /v3beta /v3beta/ /v3/kv/range/ //v3/kv/range /v3//kv/range /v3/kv/./range
        /v3/kv/x/../range /v3beta//kv/range //v3beta/kv/range /v3/kv/range?key=YQ== /v3/kv/%72ange /v%33/kv/range
        /v3beta/kv/%72ange /v3/kv/range:x /v3/KV/range /v3/kv/rangestream http://other/v3/kv/range
        //health?serializable=true /health// /./version /a/../version /a/.. /a/. /%68ealth /health%2F /health?a;b
        /livez//serializable_read /livez%2Fserializable_read /readyz?verbose=false /metrics/ /metrics?a=b /members";
    let mut requests = Vec::new();
    for path in endpoints.split_whitespace() {
        let methods = ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "post"];
        requests.extend(methods.map(|method| request(method, path)));
    }
    for path in spellings.split_whitespace() {
        requests.extend([request("GET", path), request("POST", path).with_body(GET_FOO)]);
    }
    requests
}

fn headers() -> Vec<Request> {
    let mut requests = Vec::new();
    for header in [
        "Content-Type: application/json; charset=utf-8",
        "Content-Type: application/x-www-form-urlencoded",
        "Content-Type: application/grpc",
        "Content-Type: text/plain",
        "Content-Encoding: gzip",
        "Accept: application/xml",
        "Accept-Encoding: gzip",
        "Origin: http://localhost",
        "Sec-Fetch-Site: same-origin",
        "Grpc-Metadata-Hasleader: true",
        "Grpc-Metadata-Other: value",
        "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk",
    ] {
        let targets = [get_foo(), post("kv/range", "{}"), request("GET", "/version")];
        requests.extend(targets.map(|request| request.with(header)));
    }
    for timeout in ["", "60S", "+1M", "0S", "60000000000n", "x", "5", "5s", "1.5S"] {
        requests.push(get_foo().with(&format!("Grpc-Timeout: {timeout}")));
    }
    let encodings = "gzip|gzip, deflate, br|deflate|*|identity|GZIP|gzip;q=0|identity, gzip|gzip;q=0.5, identity|\
        identity; q=0.1, gzip; q=0.2";
    for encoding in encodings.split('|') {
        requests.push(request("GET", "/metrics").with(&format!("Accept-Encoding: {encoding}")));
    }
    // Prometheus sends this header.
    let accept =
        "Accept: application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2";
    requests.push(request("GET", "/metrics").with(accept));
    requests.extend(["Expect: other", "Host: second"].map(|header| request("GET", "/version").with(header)));
    for version in ["1.0", "1.1"] {
        requests.push(Request { version, headers: String::new(), ..request("GET", "/version") });
    }
    requests
}

/// Returns requests that differ in how their body is delimited, and in whether they ask to keep the connection.
fn framing() -> Vec<Request> {
    let mut requests = Vec::new();
    for target in ["/v3/kv/range", "/v3/nope", "//v3/kv/range", "/version", "/nope"] {
        let empty = request("POST", target);
        let plain = empty.clone().with_body(GET_FOO);
        requests.extend(connection_options(&plain));
        requests.push(plain.with("Expect: 100-continue"));
        // This body does not arrive in the same read as the headers.
        requests.push(empty.clone().with_body(&(" ".repeat(100_000) + GET_FOO)));
        for chunks in [
            "0\r\n\r\n",
            "7\r\n{\"key\":\r\n7\r\n\"Zm9v\"}\r\n0\r\n\r\n",
            "E;name=value\r\n{\"key\":\"Zm9v\"}\r\n0\r\nTrailing: field\r\n\r\n",
        ] {
            requests
                .push(Request { body: chunks.into(), ..empty.clone().with("Transfer-Encoding: chunked") });
        }
    }
    requests.extend(connection_options(&request("GET", "/health")));
    requests.push(request("GET", "/version").with_body(GET_FOO));
    requests.push(Request {
        body: "z\r\n".into(),
        ..request("POST", "/v3/kv/range").with("Transfer-Encoding: chunked")
    });
    requests
}

/// Returns `request` in both versions of HTTP/1, with each `Connection` header and with none.
fn connection_options(request: &Request) -> impl Iterator<Item = Request> + use<> {
    let options = [
        request.clone(),
        request.clone().with("Connection: close"),
        request.clone().with("Connection: keep-alive"),
    ];
    options
        .into_iter()
        .flat_map(|request| ["1.0", "1.1"].map(|version| Request { version, ..request.clone() }))
}

/// Returns the requests that the servers answer differently on purpose, with the status codes of etcd and of Kontiki.
/// Where the two codes are equal, the headers or the bodies differ.
fn intended_differences() -> Vec<(Request, u16, u16)> {
    let version = || request("GET", "/version");
    let protobuf =
        "Accept: application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited";
    vec![
        // Kontiki reports a stream whose first message is invalid. etcd takes it for an empty stream.
        (post("lease/keepalive", r#"{"ID":"x"}"#), 200, 400),
        // Kontiki accepts wrapped base64 of any length, and does not unescape the strings of unknown fields.
        (post("kv/range", r#"{"key":"YQ==\n"}"#), 400, 200),
        (post("kv/range", r#"{"key":"YQ==","x":"\ud800"}"#), 400, 200),
        // etcd ignores whatever follows the number in this string.
        (post("lease/timetolive", r#"{"ID":"1,2"}"#), 200, 400),
        // Kontiki ignores the headers that have no meaning for the call.
        (get_foo().with("TE: trailers").with("Grpc-Metadata-Other-Bin: !"), 400, 200),
        (post("kv/range", "{}").with("TE: trailers"), 400, 400),
        (
            get_foo()
                .with("X-HTTP-Method-Override: GET")
                .with("Content-Type: application/x-www-form-urlencoded"),
            501,
            200,
        ),
        // Kontiki keeps the pages of other origins away from the API.
        (get_foo().with("Origin: http://two.example"), 200, 403),
        (get_foo().with("Origin: null"), 200, 403),
        (get_foo().with("Sec-Fetch-Site: cross-site"), 200, 403),
        (request("OPTIONS", "/v3/kv/range").with("Origin: http://two.example"), 200, 403),
        // Kontiki has only the text format of metrics, which every scraper accepts.
        (request("GET", "/metrics").with(protobuf), 200, 200),
        // These targets are not valid paths of any endpoint.
        (request("POST", "/v3/kv%2Frange").with_body(GET_FOO), 200, 404),
        (request("GET", "/%zz"), 400, 404),
        (request("GET", "/version#fragment"), 404, 200),
        (request("GET", "*"), 400, 307),
        (request("GET", "//a%20b"), 307, 307),
        // The HTTP parsers have different limits and error responses.
        (version().with("Folded: a\r\n b"), 200, 400),
        (version().with(&["Repeated: a"; 101].join("\r\n")), 200, 431),
        (Request { version: "1.2", ..version() }, 200, 400),
        (version().with("Transfer-Encoding: gzip"), 501, 400),
        (version().with("Content-Length: x"), 400, 400),
    ]
}

/// An HTTP/1 request, which need not be valid.
#[derive(Clone, Debug)]
struct Request {
    method: &'static str,
    target: String,
    version: &'static str,
    /// The header lines, each with its line break.
    headers: String,
    /// The body as it is sent, including any chunk framing.
    body: String,
    /// Whether the response is a stream that does not end. Only its first line is compared.
    is_endless: bool,
}

fn request(method: &'static str, target: &str) -> Request {
    let headers = "Host: localhost\r\n".into();
    Request { method, target: target.into(), version: "1.1", headers, body: String::new(), is_endless: false }
}

fn post(gateway_path: &str, body: &str) -> Request {
    request("POST", &format!("/v3/{gateway_path}")).with_body(body)
}

fn get_foo() -> Request {
    post("kv/range", GET_FOO)
}

/// The outcome of one request, as a client observes it.
#[derive(Debug, PartialEq)]
struct Exchange {
    got_100_continue: bool,
    /// The response, whose status line is reduced to the code.
    response: HttpResponse,
    is_connection_reusable: bool,
}

/// An exchange, or the error that ended it.
type Observation = Result<Exchange, String>;

impl Request {
    fn with(mut self, header: &str) -> Request {
        self.headers += &format!("{header}\r\n");
        self
    }

    fn with_body(self, body: &str) -> Request {
        Request { body: body.into(), ..self.with(&format!("Content-Length: {}", body.len())) }
    }

    fn send_to_both(&self, p: &Pair) -> [Observation; 2] {
        let addresses = p.addresses();
        let tokens = p.tokens(&self.target);
        [0, 1].map(|side| {
            let request = tokens[side]
                .iter()
                .fold(self.clone(), |request, token| request.with(&format!("Authorization: {token}")));
            request.send(addresses[side]).map_err(|error| error.to_string())
        })
    }

    fn send(&self, address: SocketAddr) -> io::Result<Exchange> {
        let Request { method, target, version, headers, body, is_endless } = self;
        let mut connection = Http1Connection::open(address)?;
        let withholds_body = headers.contains("100-continue");
        let first_part = if withholds_body { "" } else { body };
        connection.send(&format!("{method} {target} HTTP/{version}\r\n{headers}\r\n{first_part}"))?;
        let mut response = connection.receive(method, *is_endless)?;
        let got_100_continue = response.status.ends_with("100 Continue");
        if got_100_continue {
            connection.send(body)?;
            response = connection.receive(method, *is_endless)?;
        }
        self.normalize(&mut response);
        let is_connection_reusable = !is_endless
            && connection.send("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").is_ok()
            && connection.receive("GET", false).is_ok_and(|next| next.body == "ok\n");
        Ok(Exchange { got_100_continue, response, is_connection_reusable })
    }

    fn normalize(&self, response: &mut HttpResponse) {
        response.status = response.status.split(' ').nth(1).unwrap_or_default().to_owned();
        if self.target.starts_with("/metrics") && response.body.starts_with("# HELP") {
            normalize_metrics(response);
            response.body = "metrics".into();
        } else if self.target == "/metrics" && response.body.is_empty() {
            normalize_metrics(response);
        } else if self.target.starts_with("/readyz") {
            sort_lines(response);
        } else {
            canonical_json(response);
            normalize_json(response);
        }
    }
}

fn compare_all(p: &mut Pair, requests: impl IntoIterator<Item = Request>) {
    for request in requests {
        let [expected, found] = request.send_to_both(p);
        p.expect(expected.is_ok(), &format!("{request:?} gets a response"));
        p.compare_values(&format!("{request:?}"), &expected, &found);
    }
}
