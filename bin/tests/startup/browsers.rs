//! Checks what reaches an operator's browser or terminal, and what a web page can do through that browser.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use crate::process::{HANG_TIMEOUT, Server, kontiki};

const WEBSOCKET: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

fn start(flags: &[&str]) -> Server {
    Server::start(Command::new(kontiki()), flags).unwrap()
}

/// Sends a request to the host `localhost`, and returns the status code of the response.
fn status_of(address: &str, line: &str, headers: &str, body: &str) -> u16 {
    status_for_host(address, "localhost", line, headers, body)
}

fn status_for_host(address: &str, host: &str, line: &str, headers: &str, body: &str) -> u16 {
    let mut connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    let head = format!("{line} HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: {}", body.len());
    connection.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
    let first = BufReader::new(connection).lines().next().unwrap().unwrap();
    first.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn only_named_origins_may_use_the_api() {
    for (flag, is_named) in [("--cors=*", false), ("--cors=https://app:443", true)] {
        let server = start(&[flag]);
        for (headers, is_allowed) in [
            ("", true),
            ("Origin: http://localhost\r\nSec-Fetch-Site: same-origin\r\n", true),
            ("Sec-Fetch-Site: none\r\n", true),
            ("Origin: https://app\r\nSec-Fetch-Site: cross-site\r\n", is_named),
            ("Origin: http://app\r\n", false),
            ("Origin: https://localhost\r\n", false),
            ("Origin: null\r\n", false),
            ("Origin: *\r\n", false),
            ("Origin:\r\n", false),
            ("Origin: http://é\r\n", false),
            ("Origin: http://localhost\r\nOrigin: http://localhost\r\n", false),
            ("Sec-Fetch-Site: same-site\r\n", false),
            ("Origin: http://localhost\r\nSec-Fetch-Site: cross-site\r\n", false),
        ] {
            for (line, more, body, success) in [
                ("POST /v3/kv/put", "", r#"{"key":"YQ=="}"#, 200),
                ("POST /v3beta/kv/range", "", r#"{"key":"YQ=="}"#, 200),
                ("GET /v3/watch", WEBSOCKET, "", 101),
                ("GET /status/data", "", "", 200),
                ("OPTIONS /v3/kv/put", "", "", 200),
                ("OPTIONS /etcdserverpb.KV/Put", "", "", 200),
            ] {
                let status = status_of(&server.address, line, &[headers, more].concat(), body);
                assert_eq!(status, if is_allowed { success } else { 403 }, "{flag} {line} {headers:?}");
            }
            for line in ["GET /status", "GET /version", "OPTIONS /health"] {
                assert_eq!(status_of(&server.address, line, headers, ""), 200, "{flag} {line} {headers:?}");
            }
        }
    }
}

#[test]
fn page_whose_own_name_leads_to_the_member_is_refused() {
    let server =
        start(&["--host-whitelist=*,listed.test", "--advertise-client-urls=http://advertised.test:2379"]);
    for host in ["site.test:2379", "listed.test:2379", "advertised.test", "127.0.0.1:2379"] {
        for (line, more, body, success) in [
            ("POST /v3/kv/range", "", r#"{"key":"YQ=="}"#, 200),
            ("GET /v3/watch", WEBSOCKET, "", 101),
            ("GET /status/data", "", "", 200),
            ("GET /metrics", "", "", 200),
        ] {
            let status =
                |origin: &str| status_for_host(&server.address, host, line, &[origin, more].concat(), body);
            let for_pages = if host.starts_with("site") { 421 } else { success };
            assert_eq!(status(&format!("Origin: http://{host}\r\n")), for_pages, "{host} {line}");
            assert_eq!(
                status(""),
                if line.contains("/status/") { for_pages } else { success },
                "{host} {line}"
            );
        }
    }
}

/// A `kontiki status --web` process, which is killed when this value is dropped.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn status_proxy_logs_in_again_when_its_token_becomes_invalid() {
    const ROOT: &str = r#"{"name":"root","password":"secret"}"#;
    let server = start(&[]);
    server.post("/v3/auth/user/add", ROOT);
    server.post("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#);
    server.post("/v3/auth/enable", "{}");
    let mut command = Command::new(kontiki());
    command.args(["status", "--web", "--command-timeout=2m", "--endpoints", &server.address]);
    let denied = command.output().unwrap();
    assert!(String::from_utf8_lossy(&denied.stderr).contains("needs the root role"), "{denied:?}");

    let mut proxy = Proxy(command.arg("--user=root:secret").stdout(Stdio::piped()).spawn().unwrap());
    let url = BufReader::new(proxy.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let (address, page) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{url}");
    let get = |suffix: &str| status_of(address, &format!("GET /{page}{suffix}"), "", "");
    assert_eq!(["", "/page.js", "/data", "/login"].map(get), [200, 200, 200, 404]);
    assert_eq!(status_of(address, "GET /status/data", "", ""), 403);

    // Setting a password invalidates the user's tokens, even if it is the old password.
    for (password, expected) in [("secret", 200), ("other", 502)] {
        let login = server.post("/v3/auth/authenticate", ROOT);
        let token = login.split_once(r#""token":""#).unwrap().1.split('"').next().unwrap();
        let (token, user) = (format!("Authorization: {token}\r\n"), ROOT.replace("secret", password));
        assert_eq!(status_of(&server.address, "POST /v3/auth/user/changepw", &token, &user), 200);
        assert_eq!(status_of(&server.address, "GET /status/data", &token, ""), 401);
        assert_eq!(get("/data"), expected, "{password}");
    }
}

#[test]
fn commands_escape_text_from_the_server_but_pipe_values_exactly() {
    const TEXT: &str = "a\u{202e}b\u{9b}c/";
    let server = start(&[&format!("--name={TEXT}")]);
    let run = |args: &[&str]| {
        let connection = ["--command-timeout=2m", "--endpoints", &server.address];
        let output = Command::new(kontiki()).args(args).args(connection).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run(&["put", TEXT, TEXT]);
    assert_eq!(run(&["get", TEXT]), format!("{TEXT}\n{TEXT}\n"));
    for args in [&["get", TEXT, "-w=table"][..], &["du"], &["status"]] {
        let output = run(args);
        assert!(output.is_ascii() && output.contains(r"a\u{202e}b\u{9b}c/"), "{output:?}");
    }
    for command in ["status", "top"] {
        let output = run(&[command, "-w=json"]);
        assert!(output.is_ascii() && output.contains(r"a\u202eb\u009bc/"), "{output:?}");
    }
}

#[test]
fn usage_errors_escape_the_arguments_that_they_repeat() {
    for args in [&["get", "a", "--consistency"][..], &["get", "a", "--rev"], &["completion"]] {
        let output = Command::new(kontiki()).args(args).arg("a\u{202e}b\u{9b}c").output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{text:?}");
        assert!(text.is_ascii() && text.contains(r"a\u202eb\u009bc"), "{text:?}");
    }
}
