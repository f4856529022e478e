//! Checks `put`, `get`, `del`, `watch` and `du` on a single member.

use std::io::Read;

use serde_json::{Value, json};

use crate::{Failure, HANG_TIMEOUT, ensure, expect_ok};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::requests::{op, put, txn};
use kontiki_tests::harness::server::{Binary, Process, Server};

use super::{Outcome, Shell, Tools, ensure_equal, eventually};

pub(super) fn run(tools: &Tools, binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    // Nothing listens on the first endpoint.
    let shell = tools.with(format!("--endpoints 127.0.0.1:1,{}", server.client()));
    check_text(&shell)?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    check_pages(&shell, &server)?;
    check_json(&shell)?;
    shell.etcdctl("compaction 5")?;
    shell.kontiki("watch a --rev 2")?.fails_with("--rev 5")?;
    shell.kontiki("get a --rev 2")?.fails_with("no longer in the history")?;
    for line in ["get a", "put a 1", "watch a", "status", "du", "bench put"] {
        tools
            .with("--endpoints=127.0.0.1:1")
            .kontiki(line)?
            .fails_with("Check that the server is running")?;
    }
    check_closed_pipes(&shell)
}

/// Checks that a command keeps its exit status if nothing reads its output or its errors.
fn check_closed_pipes(shell: &Shell<'_>) -> Result<()> {
    for (line, expected) in [("get a", 0), ("get a --rev 2", 1), ("watch a --rev 2", 1), ("member list", 2)] {
        let (_, pipe) = std::io::pipe()?;
        let mut command = shell.command(&shell.tools.kontiki.path, line);
        let status = command.stdout(pipe.try_clone()?).stderr(pipe).status()?;
        ensure_equal(
            &format!("the exit status of `{line}` with a closed pipe"),
            status.code(),
            Some(expected),
        )?;
    }
    Ok(())
}

fn check_text(shell: &Shell<'_>) -> Result<()> {
    shell.kontiki("put a 1")?.prints("Wrote 1 key at revision 2\n")?;
    shell
        .kontiki_with_input("put a --prev-kv", b"two\nlines")?
        .prints("Wrote 1 key at revision 3\na\n1\n")?;
    shell.kontiki("put a")?.fails_with("standard input is empty")?;
    shell.kontiki("put a 1 --lease 7b")?.fails_with("lease not found")?;
    shell.kontiki("put b/1 x")?.succeeds()?;
    shell.kontiki("put b/2 ''")?.succeeds()?;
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
        shell.kontiki(line)?.prints(expected)?;
    }
    shell.kontiki("del '' --prefix")?.fails_with("matches every key")?;
    let watch = shell.spawn("watch b/1 --rev 4 --prev-kv")?;
    shell.kontiki("put b/1 last")?.succeeds()?;
    watch.wait_for_line("last", HANG_TIMEOUT);
    let expected = "PUT,b/1,x,DELETE,b/1,x,b/1,,PUT,b/1,last";
    ensure_equal("the output of watch", watch.lines().join(",").as_str(), expected)
}

/// Reads 300 keys of 1 kB, which takes several pages and fills a pipe.
fn check_pages(shell: &Shell<'_>, server: &Server) -> Result<()> {
    let mut client = Client::open(server.client())?;
    for batch in 0..30 {
        let puts: [_; 10] =
            std::array::from_fn(|n| op(put(format!("/p/{}/{batch:02}{n}", n / 7), [b'v'; 992])));
        expect_ok(client.txn(&txn([], puts, [])))?;
    }
    let expected = shell.etcdctl("get /p/ --prefix")?.stdout;
    shell.kontiki("get /p/ --prefix")?.prints(&expected)?;
    shell.kontiki("get /p/ --prefix --max-recv-bytes 20000")?.prints(&expected)?;
    shell.kontiki("get /p/ --prefix --max-recv-bytes 500")?.fails_with("--max-recv-bytes")?;

    let usage = shell.kontiki("du /p/ -w json")?.succeeds()?.json()?;
    let expected = json!([
        { "prefix": "/p/0/", "direct": false, "keys": 210, "bytes": 210_000 },
        { "prefix": "/p/1/", "direct": false, "keys": 90, "bytes": 90_000 },
    ]);
    ensure_equal("the prefixes of du", &usage["prefixes"], &expected)?;

    let mut child = shell.command(&shell.tools.kontiki.path, "get /p/ --prefix").spawn()?;
    child.stdout.take().expect("standard output is piped").read_exact(&mut [0])?;
    let outcome = Outcome::new("get | head", child.wait_with_output()?).succeeds()?;
    outcome.require(|outcome| outcome.stderr.is_empty(), "end quietly").map(drop)
}

fn check_json(shell: &Shell<'_>) -> Result<()> {
    let lease = shell.etcdctl("lease grant 3600 -w json")?.json()?["ID"].as_i64().unwrap_or(0);
    shell.kontiki(&format!("put leased x --lease {lease:x}"))?.succeeds()?;
    for line in
        ["get leased", "get missing", "get /p/ --prefix", "get /p/ --prefix --limit 100", "del missing"]
    {
        let line = format!("{line} -w json");
        ensure_equal(&line, shell.kontiki(&line)?.succeeds()?.json()?, shell.etcdctl(&line)?.json()?)?;
    }

    // Two writes, or two reports of the status, differ in their numbers.
    let start = shell.revision()? + 1;
    for line in ["put j 2 --prev-kv -w json", "del j --prev-kv -w json"] {
        shell.kontiki("put j 1")?.succeeds()?;
        let found = shell.kontiki(line)?.succeeds()?.json()?;
        shell.kontiki("put j 1")?.succeeds()?;
        ensure_equal(line, without_numbers(found), without_numbers(shell.etcdctl(line)?.json()?))?;
    }
    // etcd sets its storage version in the background, so that field may appear between the two commands.
    eventually(|| {
        let [found, expected] = [shell.kontiki("status -w json")?, shell.etcdctl("endpoint status -w json")?]
            .map(|outcome| outcome.json().map(|mut members| without_numbers(members[0]["Status"].take())));
        ensure_equal("the JSON of status", found?, expected?)
    })?;

    let line = format!("watch j --rev {start} --prev-kv -w json");
    let etcdctl = Binary::at("etcdctl", &shell.tools.etcdctl, "it comes with etcd")?;
    let [found, expected] = [shell.spawn(&line)?, etcdctl.spawn(shell.arguments(&line))?].map(first_response);
    ensure_equal(&line, found?, expected?)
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
