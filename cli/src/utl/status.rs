//! `kontiki utl snapshot status`: the equivalent of `etcdutl snapshot status`, with the output of etcd 3.6.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use recovery::snapshot_file::read::{self, Database};
use recovery::snapshot_file::status::{SnapshotStatus, status};

use super::{Outcome, ToolReport};
use crate::output::note;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Snapshot file, or a copy of etcd's member/snap/db
    file: PathBuf,

    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t = Format::Simple)]
    write_out: Format,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    Simple,
    Json,
    Table,
    Fields,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StatusError {
    #[error("cannot read {0}: {1}")]
    ReadFile(PathBuf, io::Error),
    #[error(transparent)]
    InvalidSnapshot(#[from] read::Error),
}

/// Reads the snapshot and returns the report to print.
pub(super) fn run(args: &StatusArgs) -> Result<ToolReport, StatusError> {
    let read_error = |error| StatusError::ReadFile(args.file.clone(), error);
    let file = File::open(&args.file).map_err(read_error)?;
    let len = file.metadata().map_err(read_error)?.len();
    let read_at = |buffer: &mut [u8], offset: u64| file.read_exact_at(buffer, offset);
    let (database, outcome) = match Database::open(&read_at, len, false) {
        Err(read::Error::MissingHash) => (Database::open(&read_at, len, true), Outcome::Partial),
        opened => (opened, Outcome::Intact),
    };
    let text = render(&status(&database?)?, args.write_out);
    if outcome == Outcome::Partial {
        note(format_args!(
            "warning: {} does not end with a hash, so it could not be verified. Unless it is a copy of etcd's \
             member/snap/db, it is incomplete.",
            args.file.display()
        ));
    }
    Ok(ToolReport { text, outcome })
}

fn render(status: &SnapshotStatus, format: Format) -> String {
    let SnapshotStatus { hash, revision, total_keys, total_bytes, version } = status;
    let cells = [
        format!("{hash:x}"),
        revision.to_string(),
        total_keys.to_string(),
        si_size(*total_bytes),
        version.clone(),
    ];
    match format {
        Format::Simple => cells.join(", ") + "\n",
        Format::Table => table(&cells),
        Format::Json => format!(
            "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{total_keys},\"totalSize\":{total_bytes},\
             \"version\":{}}}\n",
            serde_json::Value::from(version.as_str())
        ),
        Format::Fields => format!(
            "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {total_keys}\n\
             \"Size\" : {total_bytes}\n\"Version\" : {version}\n"
        ),
    }
}

fn table(cells: &[String; 5]) -> String {
    let (mut rule, mut header, mut row) = (String::new(), String::new(), String::new());
    for (title, cell) in ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"].iter().zip(cells) {
        let width = title.len().max(cell.len());
        rule += &format!("+-{:-<width$}-", "");
        header += &format!("| {title:^width$} ");
        row += &format!("| {cell:>width$} ");
    }
    format!("{rule}+\n{header}|\n{rule}+\n{row}|\n{rule}+\n")
}

/// Formats a size of at least 1,000 bytes in powers of 1,000. Values below 10 get one decimal place.
fn si_size(bytes: u64) -> String {
    let exponent = bytes.max(1000).ilog(1000);
    let value = (bytes as f64 / 1000f64.powi(exponent as i32) * 10.0).round() / 10.0;
    let unit = ["kB", "MB", "GB", "TB", "PB", "EB"][exponent as usize - 1];
    format!("{value:.0$} {unit}", usize::from(value < 10.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_match_etcdutl() {
        let status = SnapshotStatus {
            hash: 0xc807_3712,
            revision: 2,
            total_keys: 1,
            total_bytes: 20480,
            version: "3.6.0".into(),
        };
        assert_eq!(render(&status, Format::Simple), "c8073712, 2, 1, 20 kB, 3.6.0\n");
        let json = r#"{"hash":3355916050,"revision":2,"totalKey":1,"totalSize":20480,"version":"3.6.0"}"#;
        assert_eq!(render(&status, Format::Json).trim_end(), json);
        let table = render(&status, Format::Table);
        assert!(table.contains("\n|   HASH   | REVISION | TOTAL KEYS | TOTAL SIZE | VERSION |\n"), "{table}");
        assert!(table.contains("\n| c8073712 |        2 |          1 |      20 kB |   3.6.0 |\n"), "{table}");
        assert_eq!([8192, 1_560_576, 2 << 30].map(si_size), ["8.2 kB", "1.6 MB", "2.1 GB"]);
    }
}
