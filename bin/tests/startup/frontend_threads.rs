//! Tests a real server process that runs frontend threads.
//!
//! The service layer's unit tests cover forwarding without threads or sockets. These tests check it once with
//! both.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::sched_getaffinity;

use crate::process::kontiki;

struct Server {
    process: Child,
    address: String,
    _dir: tempfile::TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
    }
}

impl Server {
    /// Starts a server with two frontend threads, and waits until it logs its client address.
    fn start() -> Server {
        let dir = tempfile::tempdir().unwrap();
        let mut process = Command::new(kontiki())
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .args(["--kontiki-threads=3", "--bcrypt-cost=4", "--listen-client-urls=http://127.0.0.1:0"])
            .args(["--advertise-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0"])
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines();
        let address = loop {
            let line = lines.next().expect("the server exited before it started serving").unwrap();
            if line.contains("serving client traffic")
                && let Some((_, address)) = line.split_once(r#""address":""#)
            {
                break address.trim_end_matches(['"', '}']).to_owned();
            }
        };
        // Keep reading the log, so that the pipe does not fill up.
        std::thread::spawn(move || lines.for_each(drop));
        Server { process, address, _dir: dir }
    }

    /// Runs `kontiki bench` with `workload` on eight connections, and returns its output.
    fn bench(&self, workload: &str) -> String {
        let run = Command::new(kontiki())
            .args(["bench", workload, "--endpoint", &self.address, "--keys", "100", "--seconds", "1"])
            .args(["--connections", "8", "--clients", "3"])
            .output()
            .unwrap();
        let output =
            String::from_utf8_lossy(&run.stdout).into_owned() + &String::from_utf8_lossy(&run.stderr);
        assert!(run.status.success(), "{output}");
        output
    }

    /// Returns the user CPU time of each frontend thread in clock ticks, in ascending order.
    fn frontend_cpu_ticks(&self) -> Vec<u64> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id())).unwrap();
        let user_ticks = |thread: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
            stat.split_once("(frontend)")?.1.split_whitespace().nth(11)?.parse::<u64>().ok()
        };
        let mut ticks: Vec<u64> = threads.flatten().filter_map(user_ticks).collect();
        ticks.sort_unstable();
        ticks
    }

    fn http_get(&self, path: &str) -> String {
        let mut connection = TcpStream::connect(&self.address).unwrap();
        write!(connection, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        response
    }

    /// Sends the head and the body of a `POST` request in separate writes, and returns the response.
    fn http_post(&self, path: &str, body: &str) -> String {
        self.http_post_with(path, "", body)
    }

    /// Works like [`Server::http_post`] with additional `headers`, each of which ends with CRLF.
    fn http_post_with(&self, path: &str, headers: &str, body: &str) -> String {
        let mut connection = TcpStream::connect(&self.address).unwrap();
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: a\r\n{headers}Connection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        connection.write_all(head.as_bytes()).unwrap();
        // A server that responds without reading the body may reset the connection afterwards. The response
        // must have arrived by then, which the caller checks.
        let mut response = Vec::new();
        let _ = connection.write_all(body.as_bytes());
        let _ = connection.read_to_end(&mut response);
        String::from_utf8(response).unwrap()
    }
}

#[test]
fn frontend_threads_serve_writes_reads_health_and_metrics() {
    let mut server = Server::start();
    assert!(server.bench("put").contains("requests per second"));
    assert!(server.bench("get").contains("requests per second"));
    assert!(
        server.http_get("/health").ends_with(r#"{"health":"true","reason":""}"#),
        "{}",
        server.http_get("/health")
    );
    // Frontend threads add their counts to the metrics with a short delay. The deadline only keeps a failing
    // test from hanging.
    let counted = |name: &str| {
        let body = server.http_get("/metrics");
        let line = body.lines().find(|line| line.starts_with(name)).map(str::to_owned);
        line.and_then(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).unwrap_or(0.0)
    };
    let reads = || counted("etcd_mvcc_range_total") > 0.0;
    let writes = || counted("etcd_mvcc_put_total") > 0.0;
    let started_at = std::time::Instant::now();
    while !(reads() && writes()) {
        assert!(started_at.elapsed() < std::time::Duration::from_secs(60), "{}", server.http_get("/metrics"));
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    kill_process(Pid::from_child(&server.process), Signal::TERM).unwrap();
    assert_eq!(server.process.wait().unwrap().signal(), Some(15));
}

/// Regression test: connections that arrived one after another were all accepted by the same thread.
///
/// The balancer's unit tests check the exact distribution. This test checks that the server uses the
/// balancer. A thread that is descheduled for a while is rightly given no connections, so the load is
/// repeated until both threads have done a share of the work. The bound on the rounds only keeps a failing
/// test from hanging.
#[test]
fn connections_are_spread_over_the_frontend_threads() {
    let server = Server::start();
    let mut ticks = Vec::new();
    let is_spread = (0..60).any(|_| {
        server.bench("get");
        ticks = server.frontend_cpu_ticks();
        matches!(ticks[..], [.., second, first] if first >= 16 && second * 8 >= first)
    });
    assert!(is_spread, "one frontend thread did nearly all the work; CPU ticks per thread: {ticks:?}");
}

/// Regression test: a response that was sent before the request body had been read was often lost between the
/// threads.
#[test]
fn response_arrives_even_if_the_request_body_is_not_read() {
    let server = Server::start();
    for (path, status) in [("/missing", 404), ("/version", 405), ("/health", 405)].repeat(200) {
        let response = server.http_post(path, r#"{"key":"YQ=="}"#);
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {response:?}");
    }
}

#[test]
fn http_endpoints_on_frontend_threads_report_the_current_state_of_the_replica() {
    let server = Server::start();
    for revision in 2..10 {
        let put = server.http_post("/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#);
        assert!(put.contains(&format!(r#""revision":"{revision}""#)), "{put}");
        let range = server.http_post("/v3/kv/range", r#"{"key":"YQ=="}"#);
        assert!(range.contains(&format!(r#""mod_revision":"{revision}""#)), "{range}");
        let metrics = server.http_get("/metrics");
        assert!(metrics.contains(&format!("etcd_debugging_mvcc_current_revision {revision}\n")), "{metrics}");
    }
    assert!(server.http_get("/readyz?verbose").contains("[+]linearizable_read ok"));
    server.http_post("/v3/maintenance/alarm", r#"{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}"#);
    let health = server.http_get("/health");
    assert!(health.contains("ALARM NOSPACE"), "{health}");
}

/// Every request uses a new connection, so a change and the read that follows it meet on either thread.
#[test]
fn acknowledged_auth_changes_are_in_effect_on_all_frontend_threads() {
    let server = Server::start();
    let call = |token: &str, path: &str, body: &str| {
        let headers = if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
        server.http_post_with(&format!("/v3/{path}"), &headers, body)
    };
    let expect = |status: u16, token: &str, path: &str, body: &str| {
        let response = call(token, path, body);
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{path} {body}: {response}");
    };
    let log_in = |name: &str| {
        let response = call("", "auth/authenticate", &format!(r#"{{"name":"{name}","password":"pass"}}"#));
        let (_, token) = response.split_once(r#""token":""#).unwrap_or_else(|| panic!("{response}"));
        token.split_once('"').unwrap().0.to_owned()
    };
    let read = |status, token: &str| {
        (0..4).for_each(|_| expect(status, token, "kv/range", r#"{"key":"YQ==","serializable":true}"#));
    };
    expect(200, "", "auth/user/add", r#"{"name":"root","password":"pass"}"#);
    expect(200, "", "auth/user/grant", r#"{"user":"root","role":"root"}"#);
    expect(200, "", "auth/enable", "{}");
    read(400, "");
    let root = log_in("root");
    for _ in 0..10 {
        expect(200, &root, "auth/user/add", r#"{"name":"ann","password":"pass"}"#);
        let ann = log_in("ann");
        read(403, &ann);
        expect(200, &root, "auth/user/grant", r#"{"user":"ann","role":"root"}"#);
        read(200, &ann);
        expect(200, &root, "auth/user/delete", r#"{"name":"ann"}"#);
        read(401, &ann);
    }
}

/// Regression test: all members on a host pinned their replica thread to the same CPU.
#[test]
fn every_thread_may_run_on_all_cpus_of_the_process() {
    let server = Server::start();
    let allowed = sched_getaffinity(None).unwrap();
    for thread in std::fs::read_dir(format!("/proc/{}/task", server.process.id())).unwrap() {
        let id = thread.unwrap().file_name().to_str().unwrap().parse().unwrap();
        // The call fails for a thread that has ended in the meantime.
        assert!(sched_getaffinity(Pid::from_raw(id)).ok().is_none_or(|cpus| cpus == allowed), "thread {id}");
    }
}
