//! Collects the losses of the client that never reopens a stream, and checks that short faults cause none.
//!
//! The client is `tests/clients/go/outage/streams`. A stream has ended if the member has ended it or closed its connection. An
//! event is missed if the watch skips a version, or lacks the write after the fault for 30 seconds. The lease is lost if no
//! renewal succeeds in that time. Unlike the targets in `table` and `watches`, this one does not depend on etcd's figures.

use super::row::{Contender, Row, Tally};

/// The kinds of loss, in the order in which the Go program prints them.
const LOSSES: [&str; 4] = ["Ended watches", "Ended renewal streams", "Missed events", "Lost leases"];
pub(super) const TITLE: &str = "Never reopens a stream";

/// For each of [`LOSSES`], 1 if it has happened in a try, and otherwise 0.
pub(super) type StreamLosses = [u64; LOSSES.len()];

/// The losses in the tries that have been completed.
#[derive(Debug)]
pub(super) struct StreamTable {
    pub(super) rows: Vec<Row>,
    pub(super) tries: Vec<(Row, Contender, StreamLosses)>,
}

impl StreamTable {
    /// Returns a sentence for each kind of loss that Kontiki has caused in a row with a short fault.
    pub(super) fn misses(&self) -> Vec<String> {
        let mut misses = Vec::new();
        for &row in self.rows.iter().filter(|row| row.is_short()) {
            for (loss, name) in LOSSES.iter().enumerate() {
                let ours = self.tally(row, Contender::Kontiki, loss);
                if ours.losses > 0 {
                    misses.push(format!("{TITLE}, `{row}`: {name} in {ours} tries."));
                }
            }
        }
        misses
    }

    /// Formats the sums of all tries as a Markdown table.
    pub(super) fn format(&self) -> String {
        let alignments = "---:|".repeat(LOSSES.len());
        let mut text = format!("| {TITLE} | {} |\n|---|{alignments}\n", LOSSES.join(" | "));
        for &row in &self.rows {
            let cells = (0..LOSSES.len()).map(|loss| {
                let tally = |contender| self.tally(row, contender, loss);
                format!("{} / {}", tally(Contender::Kontiki), tally(Contender::Etcd))
            });
            text += &format!("| `{row}` | {} |\n", cells.collect::<Vec<_>>().join(" | "));
        }
        text
    }

    fn tally(&self, row: Row, contender: Contender, loss: usize) -> Tally {
        let tries = self.tries.iter().filter(|other| (other.0, other.1) == (row, contender));
        Tally::of(&tries.map(|(.., losses)| losses[loss]).collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_loss_in_one_try_is_a_miss_if_the_fault_is_short_whatever_etcd_loses() {
        let none = StreamLosses::default();
        for row in Row::all() {
            for loss in 0..LOSSES.len() {
                let mut one = none;
                one[loss] = 1;
                let count_misses = |ours: [StreamLosses; 3]| {
                    let mut tries = ours.map(|losses| (row, Contender::Kontiki, losses)).to_vec();
                    tries.push((row, Contender::Etcd, one));
                    StreamTable { rows: vec![row], tries }.misses().len()
                };
                assert_eq!(count_misses([none, none, none]), 0);
                assert_eq!(count_misses([none, one, none]), usize::from(row.is_short()), "{row}");
            }
        }
    }
}
