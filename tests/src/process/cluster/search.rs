//! The same question put to porcupine, which searches through orders and knows nothing of revisions
//! (`tests/borrowed/porcupine`): two judges that share no idea must agree.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use bytes::Bytes;
use serde::Serialize;

use crate::harness::proto::mvccpb::KeyValue;
use crate::harness::scratch::workspace;

use super::checker::History;
use super::load::{Ask, Call};

/// What porcupine reads.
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
    refused: bool,
}

/// What stood at the beginning ended then; what earlier rounds have left open may come at any time after that.
const BEGINNING: u64 = 1;
/// Nobody was told of the end. Numbers are signed on the other side.
const NEVER: u64 = i64::MAX as u64;

/// The program.
#[derive(Debug)]
pub struct Search {
    program: PathBuf,
}

impl Search {
    /// Builds it, if Go is installed.
    pub fn build() -> io::Result<Option<Search>> {
        let program = workspace().join("target/clients/porcupine");
        let mut command = Command::new("go");
        command.current_dir(workspace().join("tests/borrowed/porcupine"));
        match command.args(["build", "-o"]).arg(&program).arg(".").output() {
            Ok(output) if output.status.success() => Ok(Some(Search { program })),
            Ok(output) => {
                Err(io::Error::other(format!("go build: {}", String::from_utf8_lossy(&output.stderr))))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether `calls` can have happened, from the pairs in `state` on; false also if the search takes too long. Errors: what
    /// porcupine says.
    pub fn judge(
        &self,
        state: &BTreeMap<Bytes, KeyValue>,
        history: &History,
        calls: &[Call],
    ) -> io::Result<bool> {
        let mut child = Command::new(&self.program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut text = Vec::new();
        for line in lines(state, history, calls) {
            serde_json::to_writer(&mut text, &line)?;
            text.push(b'\n');
        }
        // It reads everything before it says anything.
        child.stdin.take().expect("stdin is piped").write_all(&text)?;
        let output = child.wait_with_output()?;
        let said = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if output.status.success() { Ok(said.ends_with("Ok")) } else { Err(io::Error::other(said)) }
    }
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn lines(state: &BTreeMap<Bytes, KeyValue>, history: &History, calls: &[Call]) -> Vec<Line> {
    let stored = || history.values().flatten().filter_map(|event| event.kv.as_ref());
    let keys: BTreeSet<&Bytes> = state.keys().chain(stored().map(|kv| &kv.key)).collect();
    // Values by the revision that a swap goes by; deletions have none, and a key that is not there is of revision 0.
    let puts = state.values().chain(stored()).filter(|kv| kv.version > 0);
    let by_revision: HashMap<(&Bytes, i64), &Bytes> =
        puts.map(|kv| ((&kv.key, kv.mod_revision), &kv.value)).collect();
    let written: BTreeSet<&Bytes> = stored().map(|kv| &kv.value).collect();
    let known: BTreeSet<&Bytes> =
        calls.iter().flat_map(|call| call.ask.changes()).filter_map(|change| change.value.as_ref()).collect();

    let mut lines = Vec::new();
    let write = |key: &Bytes, value: Option<&Bytes>| Line {
        key: text(key),
        kind: "write",
        value: value.map(text).unwrap_or_default(),
        ..Line::default()
    };
    for kv in state.values() {
        lines.push(Line { ended: BEGINNING, ..write(&kv.key, Some(&kv.value)) });
    }
    for events in history.values() {
        let kvs = || events.iter().filter_map(|event| event.kv.as_ref());
        if !kvs().any(|kv| known.contains(&kv.value)) {
            let late = kvs().map(|kv| write(&kv.key, Some(&kv.value)));
            lines.extend(late.map(|line| Line { begun: BEGINNING + 1, ended: NEVER, ..line }));
        }
    }
    for call in calls {
        let first = call.ask.changes().first().and_then(|change| change.value.as_ref());
        let ended = match (&call.told, first) {
            (Some(_), _) => call.ended,
            (None, Some(value)) if written.contains(value) => NEVER,
            (None, _) => continue,
        };
        let refused = call.told.as_ref().is_some_and(|told| !told.succeeded);
        let found = |key: &Bytes| {
            let mut kvs = call.told.iter().flat_map(|told| &told.kvs);
            kvs.find(|kv| kv.key == *key).map(|kv| text(&kv.value)).unwrap_or_default()
        };
        let read = |key: &Bytes| Line { kind: "read", found: found(key), ..write(key, None) };
        let made: Vec<Line> = match &call.ask {
            Ask::Read { serializable: true, .. } => continue,
            Ask::Read { key: Some(key), .. } => vec![read(key)],
            Ask::Read { key: None, .. } => keys.iter().map(|key| read(key)).collect(),
            Ask::Write(changes) => {
                changes.iter().map(|change| write(&change.key, change.value.as_ref())).collect()
            }
            Ask::Swap(change, from) => vec![Line {
                kind: "swap",
                from: by_revision.get(&(&change.key, *from)).map(|value| text(value)).unwrap_or_default(),
                found: found(&change.key),
                refused,
                ..write(&change.key, change.value.as_ref())
            }],
        };
        let of_call = |line| Line { client: call.client, begun: call.begun, ended, ..line };
        lines.extend(made.into_iter().map(of_call));
    }
    lines
}
