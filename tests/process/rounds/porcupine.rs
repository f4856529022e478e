//! Checks linearizability with Porcupine, through the Go program in `tests/borrowed/porcupine`.
//!
//! Porcupine treats each key as a register and searches for a valid order of the calls. It knows nothing
//! about revisions, so it is independent of the harness's `Checker`. Both must accept every round.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kontiki_tests::harness::model::State;
use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::watcher::History;
use kontiki_tests::harness::workload::{Call, Operation};
use rustix::fs::{FlockOperation, flock};
use serde::Serialize;

/// One operation on one key, as a line of JSON input for the Go program. The field names must match that
/// program's.
#[derive(Clone, Debug, Default, Serialize)]
struct Line {
    key: String,
    client: usize,
    begun: u64,
    ended: u64,
    kind: &'static str,
    value: String,
    from: String,
    found: String,
    #[serde(rename = "refused")]
    compare_failed: bool,
}

/// The time at which the writes of the initial state end. Writes left pending by earlier rounds may take
/// effect at any later time.
const INITIAL_STATE_TIME: u64 = 1;
/// The end time of a call that got no response. The Go program uses signed 64-bit times.
const NEVER: u64 = i64::MAX as u64;
/// The length of the longest key, and of the longest unique text at the start of a value.
const IDENTIFYING_BYTES: usize = 48;

/// The compiled Porcupine program.
#[derive(Debug)]
pub(crate) struct Porcupine {
    program: PathBuf,
}

impl Porcupine {
    /// Builds the program. The build may download modules, so it cannot run in a private network namespace.
    pub(crate) fn build() -> Result<Porcupine> {
        let source = workspace().join("tests/borrowed/porcupine");
        let program = workspace().join("target/clients/porcupine");
        // Tests that run in parallel share the program. Only the first of them writes it.
        let lock = File::open(&source)?;
        flock(&lock, FlockOperation::LockExclusive)?;
        let mut go = Command::new("go");
        go.current_dir(source).args(["build", "-buildvcs=false", "-o"]).arg(&program).arg(".");
        let output = go.output().context("cannot build Porcupine. Install Go from https://go.dev/dl")?;
        ensure!(output.status.success(), "go build: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Porcupine { program })
    }

    /// Checks that `calls` are linearizable, starting from `state`. A search that times out is only reported.
    pub(crate) fn verify(&self, state: &State, history: &History, calls: &[Call]) -> Result<()> {
        let mut child = Command::new(&self.program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut text = Vec::new();
        for line in lines(state, history, calls) {
            serde_json::to_writer(&mut text, &line)?;
            text.push(b'\n');
        }
        // The program reads all input before it writes any output, so this write cannot deadlock.
        child.stdin.take().expect("stdin is piped").write_all(&text)?;
        let output = child.wait_with_output()?;
        let report = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        assert!(output.status.success(), "Porcupine: {report}");
        println!("Porcupine: {report}");
        Ok(())
    }
}

/// Returns enough of a key or value to identify it. The rest of a value is padding.
fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(IDENTIFYING_BYTES)]).into_owned()
}

/// Translates the initial state and the calls into operations on single keys.
///
/// Serializable reads are left out, and so are indeterminate writes that `history` does not contain.
fn lines(state: &State, history: &History, calls: &[Call]) -> Vec<Line> {
    let stored = || history.values().flatten().filter_map(|event| event.kv.as_ref());
    let keys: BTreeSet<&Bytes> = state.keys().chain(stored().map(|kv| &kv.key)).collect();
    // Porcupine compares values, so map each mod revision to the value that it wrote. Deletes have no value,
    // and a missing key has mod revision 0.
    let puts = state.values().chain(stored()).filter(|kv| kv.version > 0);
    let by_revision: HashMap<(&Bytes, i64), &Bytes> =
        puts.map(|kv| ((&kv.key, kv.mod_revision), &kv.value)).collect();
    let written: BTreeSet<&Bytes> = stored().map(|kv| &kv.value).collect();
    let known: BTreeSet<&Bytes> = calls
        .iter()
        .flat_map(|call| call.operation.changes())
        .filter_map(|change| change.value.as_ref())
        .collect();

    let mut lines = Vec::new();
    let write = |key: &Bytes, value: Option<&Bytes>| Line {
        key: text(key),
        kind: "write",
        value: value.map(text).unwrap_or_default(),
        ..Line::default()
    };
    for kv in state.values() {
        lines.push(Line { ended: INITIAL_STATE_TIME, ..write(&kv.key, Some(&kv.value)) });
    }
    // A revision that no call of this round wrote comes from an indeterminate write of an earlier round.
    for events in history.values() {
        let kvs = || events.iter().filter_map(|event| event.kv.as_ref());
        if !kvs().any(|kv| known.contains(&kv.value)) {
            let late = kvs().map(|kv| write(&kv.key, Some(&kv.value)));
            lines.extend(late.map(|line| Line { begun: INITIAL_STATE_TIME + 1, ended: NEVER, ..line }));
        }
    }
    for call in calls {
        let first = call.operation.changes().first().and_then(|change| change.value.as_ref());
        let ended = match (&call.outcome, first) {
            (Some(_), _) => call.ended,
            (None, Some(value)) if written.contains(value) => NEVER,
            (None, _) => continue,
        };
        let compare_failed = call.outcome.as_ref().is_some_and(|outcome| !outcome.succeeded);
        let found = |key: &Bytes| {
            let kvs = call.outcome.as_ref().map_or(&[][..], |outcome| &outcome.kvs);
            kvs.binary_search_by(|kv| kv.key.cmp(key)).map(|at| text(&kvs[at].value)).unwrap_or_default()
        };
        let read = |key: &Bytes| Line { kind: "read", found: found(key), ..write(key, None) };
        let call_lines: Vec<Line> = match &call.operation {
            Operation::Read { serializable: true, .. } => continue,
            Operation::Read { key: Some(key), .. } => vec![read(key)],
            Operation::Read { key: None, .. } => keys.iter().map(|key| read(key)).collect(),
            Operation::Put(_) | Operation::Write(_) | Operation::Other { .. } => call
                .operation
                .changes()
                .iter()
                .map(|change| write(&change.key, change.value.as_ref()))
                .collect(),
            Operation::CompareAndSwap(change, from) => vec![Line {
                kind: "swap",
                from: by_revision.get(&(&change.key, *from)).map(|value| text(value)).unwrap_or_default(),
                found: found(&change.key),
                compare_failed,
                ..write(&change.key, change.value.as_ref())
            }],
        };
        let of_call = |line| Line { client: call.client, begun: call.started, ended, ..line };
        lines.extend(call_lines.into_iter().map(of_call));
    }
    lines
}
