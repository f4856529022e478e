//! Prints keys and values on alternating lines, as etcdctl does.

use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};

use net::pb::mvccpb::KeyValue;

use crate::kubernetes;
use crate::output::printable;

/// Buffered output for keys and values. A terminal receives them escaped, and anything else receives them exactly.
pub(super) struct Lines<W = BufWriter<StdoutLock<'static>>> {
    pub(super) out: W,
    pub(super) is_terminal: bool,
}

impl Lines {
    pub(super) fn stdout() -> Lines {
        Lines { out: BufWriter::new(io::stdout().lock()), is_terminal: io::stdout().is_terminal() }
    }
}

impl<W: Write> Lines<W> {
    /// Prints `bytes` and a newline.
    pub(super) fn line(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.is_terminal {
            self.out.write_all(printable(bytes).as_bytes())?;
        } else {
            self.out.write_all(bytes)?;
        }
        self.out.write_all(b"\n")
    }

    /// Prints a key and its value. A terminal receives a description instead of a binary Kubernetes object.
    pub(super) fn key_value(&mut self, kv: &KeyValue) -> io::Result<()> {
        self.line(&kv.key)?;
        match self.is_terminal.then(|| kubernetes::describe(&kv.value)).flatten() {
            Some(description) => writeln!(self.out, "{description}"),
            None => self.line(&kv.value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_receives_escapes() {
        let kv = KeyValue { key: "a\nb".into(), value: b"\x1b\xff"[..].into(), ..Default::default() };
        for (is_terminal, expected) in [(true, &b"a\\nb\n\\u{1b}\\xff\n"[..]), (false, b"a\nb\n\x1b\xff\n")] {
            let mut lines = Lines { out: Vec::new(), is_terminal };
            lines.key_value(&kv).unwrap();
            assert_eq!(lines.out, expected);
        }
    }
}
