//! The trace of a run: one line for each significant event. Two runs of a seed must have the same trace.

/// Accumulates a 64-bit FNV-1a hash of the trace, and optionally keeps its text.
#[derive(Clone, Debug)]
pub struct Trace {
    hash: u64,
    /// The lines of the trace. They are collected only if the caller sets this to `Some`.
    pub lines: Option<Vec<String>>,
    /// Whether to ignore all lines, which saves the time to format them.
    pub is_disabled: bool,
}

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

impl Default for Trace {
    fn default() -> Trace {
        Trace { hash: FNV_OFFSET_BASIS, lines: None, is_disabled: false }
    }
}

impl Trace {
    /// Appends `line`, which should end with a newline.
    pub fn record(&mut self, line: std::fmt::Arguments<'_>) {
        if self.is_disabled {
            return;
        }
        let _ = std::fmt::write(self, line);
        if let Some(lines) = &mut self.lines {
            lines.push(line.to_string());
        }
    }

    /// Returns the hash of all lines so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }
}

impl std::fmt::Write for Trace {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        for byte in text.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        }
        Ok(())
    }
}

/// Abbreviates each run of more than ten equal characters, for example to `x*700`. The workload's long keys
/// and values consist of such runs.
pub fn abbreviate(text: &str) -> String {
    let mut out = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let mut more = 0;
        while chars.next_if_eq(&c).is_some() {
            more += 1;
        }
        out.push(c);
        match more {
            0..=9 => out.extend(std::iter::repeat_n(c, more)),
            _ => out.push_str(&format!("*{}", more + 1)),
        }
    }
    out
}
