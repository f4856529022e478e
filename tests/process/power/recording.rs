//! Parses the recording that a server writes with `--kontiki-record-disk`. The format is documented in
//! `storage/src/disk/record.rs`.

use std::io;

/// A disk operation. All paths are relative to the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    /// Writes bytes to a file.
    Write {
        /// The file to write.
        path: String,
        /// The offset of the first byte.
        offset: u64,
        /// The bytes to write.
        data: Vec<u8>,
        /// Whether the write is stable when it completes, without a later sync.
        durable: bool,
    },
    /// Makes the completed writes to a file stable.
    Sync {
        /// The file to sync.
        path: String,
    },
    /// Creates a file filled with zeros.
    Create {
        /// The file to create.
        path: String,
        /// The length of the file in bytes.
        len: u64,
    },
    /// Renames a file.
    Rename {
        /// The old path.
        from: String,
        /// The new path.
        to: String,
    },
    /// Deletes a file.
    Remove {
        /// The file to delete.
        path: String,
    },
}

/// The start or the completion of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    /// The time of the event, in nanoseconds of `CLOCK_MONOTONIC`.
    pub time_ns: u64,
    /// The ID of the operation, which its start and its completion share.
    pub id: u64,
    /// Whether the operation started or completed.
    pub kind: EventKind,
}

/// The two kinds of [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EventKind {
    /// The operation was submitted to the kernel.
    Begin(Op),
    /// The operation completed. The flag is true if it succeeded.
    End(bool),
}

/// Parses all complete records. An incomplete last record is ignored, because a kill may have truncated it.
pub(super) fn parse(mut bytes: &[u8]) -> io::Result<Vec<Event>> {
    let mut events = Vec::new();
    while let Some((len, rest)) = bytes.split_first_chunk() {
        let Some((record, rest)) = rest.split_at_checked(u32::from_le_bytes(*len) as usize) else { break };
        let number = events.len();
        let event = event(&mut Cursor(record)).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("record {number} is malformed"))
        })?;
        events.push(event);
        bytes = rest;
    }
    Ok(events)
}

fn event(record: &mut Cursor<'_>) -> Option<Event> {
    let kind = record.byte()?;
    let (at, id) = (record.number()?, record.number()?);
    let variant = match kind {
        1 => EventKind::Begin(op(record)?),
        2 => EventKind::End(record.byte()? == 1),
        _ => return None,
    };
    Some(Event { time_ns: at, id, kind: variant })
}

fn op(record: &mut Cursor<'_>) -> Option<Op> {
    let variant = record.byte()?;
    let path = record.path()?;
    Some(match variant {
        1 => {
            let durable = record.byte()? == 1;
            Op::Write {
                path,
                durable,
                offset: record.number()?,
                data: std::mem::take(&mut record.0).to_vec(),
            }
        }
        2 => Op::Sync { path },
        3 => Op::Create { path, len: record.number()? },
        4 => Op::Rename { from: path, to: record.path()? },
        5 => Op::Remove { path },
        _ => return None,
    })
}

struct Cursor<'a>(&'a [u8]);

impl Cursor<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take().map(|[byte]| byte)
    }

    fn number(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn path(&mut self) -> Option<String> {
        let len = self.take().map(u16::from_le_bytes)?;
        let (path, rest) = self.0.split_at_checked(usize::from(len))?;
        self.0 = rest;
        String::from_utf8(path.to_vec()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, id: u64, body: &[u8]) -> Vec<u8> {
        let record = [&[kind], &7_u64.to_le_bytes()[..], &id.to_le_bytes(), body].concat();
        [&(record.len() as u32).to_le_bytes()[..], &record].concat()
    }

    #[test]
    fn truncated_last_record_is_ignored_and_malformed_records_are_rejected() {
        let written = b"\x01\x05\0a/b.c\x01\x03\0\0\0\0\0\0\0xyz";
        let whole = [
            record(1, 1, written),
            record(1, 2, b"\x04\x01\0a\x01\0b"),
            record(2, 1, &[1]),
            record(1, 3, b"\x03\x01\0a\x02\0\0\0\0\0\0\0"),
        ];
        let event = |id, variant| Event { time_ns: 7, id, kind: variant };
        let write = Op::Write { path: "a/b.c".into(), offset: 3, data: b"xyz".into(), durable: true };
        let expected = [
            event(1, EventKind::Begin(write)),
            event(2, EventKind::Begin(Op::Rename { from: "a".into(), to: "b".into() })),
            event(1, EventKind::End(true)),
            event(3, EventKind::Begin(Op::Create { path: "a".into(), len: 2 })),
        ];
        let bytes = whole.concat();
        assert_eq!(parse(&bytes).unwrap(), expected);
        assert_eq!(parse(&bytes[..bytes.len() - 1]).unwrap(), expected[..3]);
        assert!(parse(&record(3, 1, &[])).is_err());
        assert!(parse(&record(1, 1, b"\x01\x09\0a")).is_err());
    }
}
