//! Checks `put`, `get`, `del`, `watch` and `du` on a single member.

use std::io::Read;

use anyhow::Result;
use serde_json::{Value, json};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::requests::{op, put, txn};
use kontiki_tests::harness::server::{Binary, Process, Server};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::{Outcome, Tools};

test_against_each_server!(commands_print_their_results_as_text);
test_against_each_server!(compacted_revision_gives_advice_and_exit_status_1);
test_against_each_server!(large_range_is_read_in_pages);
test_against_each_server!(du_counts_the_old_versions_since_the_last_compaction);
test_against_each_server!(json_output_equals_that_of_etcdctl);

#[test]
fn unreachable_server_is_reported_with_advice() -> Result<()> {
    let tools = Tools::find()?;
    for line in ["get a", "put a 1", "watch a", "status", "du", "bench put"] {
        tools.with("--endpoints=127.0.0.1:1").kontiki(line)?.fails_with("Check that the server is running");
    }
    Ok(())
}

fn compacted_revision_gives_advice_and_exit_status_1(tools: &Tools, binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    for _ in 0..5 {
        shell.kontiki("put a 1")?.succeeds();
    }
    shell.etcdctl("compaction 5")?;
    shell.kontiki("watch a --rev 2")?.fails_with("--rev 5");
    shell.kontiki("get a --rev 2")?.fails_with("no longer in the history");

    // A command keeps its exit status if nothing reads its output or its errors.
    for (line, expected) in [("get a", 0), ("get a --rev 2", 1), ("watch a --rev 2", 1), ("member list", 2)] {
        let (_, pipe) = std::io::pipe()?;
        let mut command = shell.command(&shell.tools.kontiki.path, line);
        let status = command.stdout(pipe.try_clone()?).stderr(pipe).status()?;
        assert_eq!(status.code(), Some(expected), "`{line}` has the wrong exit status with a closed pipe");
    }
    Ok(())
}

fn commands_print_their_results_as_text(tools: &Tools, binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    // Nothing listens on the first endpoint.
    let shell = tools.with(format!("--endpoints 127.0.0.1:1,{}", server.client()));
    shell.kontiki("put a 1")?.prints("Wrote 1 key at revision 2\n");
    shell.kontiki_with_input("put a --prev-kv", b"two\nlines")?.prints("Wrote 1 key at revision 3\na\n1\n");
    shell.kontiki("put a")?.fails_with("standard input is empty");
    shell.kontiki("put a 1 --lease 7b")?.fails_with("lease not found");
    shell.kontiki("put b/1 x")?.succeeds();
    shell.kontiki("put b/2 ''")?.succeeds();
    for (line, expected) in [
        ("get a --print-value-only", "two\nlines\n"),
        ("get a --rev 2 --consistency s", "a\n1\n"),
        ("get missing", ""),
        ("get b/ --prefix", "b/1\nx\nb/2\n\n"),
        ("get a b/2 --keys-only", "a\nb/1\n"),
        ("get b --from-key --limit 1", "b/1\nx\n"),
        ("get '' --prefix --count-only", "3\n"),
        (
            "get b/1 -w table",
            "KEY  REVISION  VERSION  LEASE  SIZE  VALUE\nb/1         4        1  -       1 B  x\n",
        ),
        ("del b/ --prefix --prev-kv", "Deleted 2 keys at revision 6\nb/1\nx\nb/2\n\n"),
        ("del b/ --prefix", "Deleted 0 keys\n"),
        ("get b/ --prefix --rev 5 --count-only", "2\n"),
    ] {
        shell.kontiki(line)?.prints(expected);
    }
    shell.kontiki("del '' --prefix")?.fails_with("matches every key");
    let watch = shell.spawn("watch b/1 --rev 4 --prev-kv")?;
    shell.kontiki("put b/1 last")?.succeeds();
    watch.wait_for_line("last", HANG_TIMEOUT);
    assert_eq!(watch.lines().join(","), "PUT,b/1,x,DELETE,b/1,x,b/1,,PUT,b/1,last");
    Ok(())
}

/// Starts a server with 300 keys of 1 kB below `/p/`. Reading them takes several pages and fills a pipe.
fn start_with_pages(binary: &Binary) -> Result<Server> {
    let server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    for batch in 0..30 {
        let puts: [_; 10] =
            std::array::from_fn(|n| op(put(format!("/p/{}/{batch:02}{n}", n / 7), [b'v'; 992])));
        expect_ok(client.txn(&txn([], puts, [])))?;
    }
    Ok(server)
}

fn large_range_is_read_in_pages(tools: &Tools, binary: &Binary) -> Result<()> {
    let server = start_with_pages(binary)?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    let expected = shell.etcdctl("get /p/ --prefix")?.stdout;
    shell.kontiki("get /p/ --prefix")?.prints(&expected);
    shell.kontiki("get /p/ --prefix --max-recv-bytes 20000")?.prints(&expected);
    shell.kontiki("get /p/ --prefix --max-recv-bytes 500")?.fails_with("--max-recv-bytes");

    let usage = shell.kontiki("du /p/ -w json")?.succeeds().json()?;
    let expected = json!([
        { "prefix": "/p/0/", "direct": false, "keys": 210, "bytes": 210_000, "old_versions": 0, "old_bytes": 0 },
        { "prefix": "/p/1/", "direct": false, "keys": 90, "bytes": 90_000, "old_versions": 0, "old_bytes": 0 },
    ]);
    assert_eq!(usage["prefixes"], expected);

    let mut child = shell.command(&shell.tools.kontiki.path, "get /p/ --prefix").spawn()?;
    child.stdout.take().expect("standard output is piped").read_exact(&mut [0])?;
    let outcome = Outcome::new("get | head", child.wait_with_output()?).succeeds();
    outcome.require(|outcome| outcome.stderr.is_empty(), "end quietly");
    Ok(())
}

/// All versions of a key have the same size here, so the estimate for etcd is exact too.
fn du_counts_the_old_versions_since_the_last_compaction(tools: &Tools, binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    let mut client = Client::open(server.client())?;
    let mut write = |key: String, bytes: usize| {
        let value = vec![b'v'; bytes - key.len()];
        expect_ok(client.txn(&txn([], [op(put(key, value))], []))).map(drop)
    };
    for n in 0..5 {
        write(format!("/gone/{n}"), 1_000_000)?;
        write("/loop/k".into(), 1000)?;
        write(format!("/quiet/{n}"), 1000)?;
    }
    let first_row =
        || anyhow::Ok(shell.kontiki("du /loop/ -w json")?.succeeds().json()?["prefixes"][0].clone());
    assert_eq!(first_row()?["old_versions"], 4);
    shell.etcdctl("compaction 16")?;
    assert_eq!(first_row()?["old_versions"], 0);
    (0..9).try_for_each(|_| write("/loop/k".into(), 1000))?;
    // The events of this one revision arrive in several fragments.
    shell.kontiki("del /gone/ --prefix")?.succeeds();

    let usage = shell.kontiki("du -w json")?.succeeds().json()?;
    let expected = json!([
        { "prefix": "/gone/", "direct": false, "keys": 0, "bytes": 0, "old_versions": 10, "old_bytes": 5_000_035 },
        { "prefix": "/loop/", "direct": false, "keys": 1, "bytes": 1000, "old_versions": 9, "old_bytes": 9000 },
        { "prefix": "/quiet/", "direct": false, "keys": 5, "bytes": 5000, "old_versions": 0, "old_bytes": 0 },
    ]);
    assert_eq!((&usage["prefixes"], &usage["history"]["since_revision"]), (&expected, &json!(16)));
    assert_eq!(usage["history"]["estimated"], !binary.is_kontiki()?);
    let current = shell.kontiki("du --no-history -w json")?.succeeds().json()?;
    assert_eq!(
        current["prefixes"][0],
        json!({ "prefix": "/quiet/", "direct": false, "keys": 5, "bytes": 5000 })
    );
    Ok(())
}

fn json_output_equals_that_of_etcdctl(tools: &Tools, binary: &Binary) -> Result<()> {
    let server = start_with_pages(binary)?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    let lease = shell.etcdctl("lease grant 3600 -w json")?.json()?["ID"].as_i64().unwrap_or(0);
    shell.kontiki(&format!("put leased x --lease {lease:x}"))?.succeeds();
    for line in
        ["get leased", "get missing", "get /p/ --prefix", "get /p/ --prefix --limit 100", "del missing"]
    {
        let line = format!("{line} -w json");
        assert_eq!(shell.kontiki(&line)?.succeeds().json()?, shell.etcdctl(&line)?.json()?, "{line}");
    }

    // Two writes, or two reports of the status, differ in their numbers.
    let start = shell.revision()? + 1;
    for line in ["put j 2 --prev-kv -w json", "del j --prev-kv -w json"] {
        shell.kontiki("put j 1")?.succeeds();
        let found = shell.kontiki(line)?.succeeds().json()?;
        shell.kontiki("put j 1")?.succeeds();
        assert_eq!(without_numbers(found), without_numbers(shell.etcdctl(line)?.json()?), "{line}");
    }
    // etcd sets its storage version in the background, so that field may appear between the two commands.
    let status = |outcome: Result<Outcome>| -> Result<Value> {
        Ok(without_numbers(outcome?.json()?[0]["Status"].take()))
    };
    let statuses = || [shell.kontiki("status -w json"), shell.etcdctl("endpoint status -w json")].map(status);
    if wait_until(HANG_TIMEOUT, || matches!(statuses(), [Ok(found), Ok(expected)] if found == expected))
        .is_none()
    {
        let [found, expected] = statuses();
        assert_eq!(found?, expected?, "the JSON of status differs");
    }

    let line = format!("watch j --rev {start} --prev-kv -w json");
    let etcdctl = Binary::at("etcdctl", &shell.tools.etcdctl, "it comes with etcd")?;
    let [found, expected] = [shell.spawn(&line)?, etcdctl.spawn(shell.arguments(&line))?].map(first_response);
    assert_eq!(found?, expected?, "{line}");
    Ok(())
}

fn first_response(watch: Process) -> Result<Value> {
    assert!(watch.wait_for_line("Events", HANG_TIMEOUT), "no events in {:?}", watch.lines());
    Ok(serde_json::from_str(&watch.lines()[0])?)
}

fn without_numbers(value: Value) -> Value {
    match value {
        Value::Number(_) => 0.into(),
        Value::Array(items) => items.into_iter().map(without_numbers).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(name, value)| (name, without_numbers(value))).collect()
        }
        value => value,
    }
}
