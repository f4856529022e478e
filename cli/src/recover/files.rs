//! The two files that pass between the commands: a member's [`Summary`] and the [`Plan`].
//!
//! Each is a JSON object that names its `format` and its `version`, and each has a snapshot file beside it, whose hash it
//! records. `docs/reference/recovery.md` describes the fields.

use std::fs::{DirBuilder, File};
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use recovery::plan::{EarlierData, Plan};
use recovery::source::{Contents, Member};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::RecoverError;
use crate::new_file::NewFile;

/// The version of both formats.
const VERSION: u32 = 1;

/// The largest summary or plan that is read. Real ones have a few kilobytes.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The names of the files in the directory of a plan.
pub(super) const PLAN_FILE: &str = "plan.json";
pub(super) const PLAN_SNAPSHOT: &str = "snapshot.db";

/// The settings and the data of the member on one host.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Summary {
    /// The member as the settings of the host describe it.
    pub member: Member,
    pub data: Data,
    /// The member's WAL directory, if it is absent or empty.
    #[serde(default)]
    pub missing_wal: Option<String>,
    #[serde(default)]
    pub set_aside: Vec<EarlierData>,
}

/// The result of exporting a member.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Data {
    /// The snapshot beside the summary has these contents.
    Exported(Contents),
    /// Nothing can be read, for this reason.
    Lost(String),
}

/// Returns the path of the export that belongs to the summary at `summary`.
pub(super) fn export_path(summary: &Path) -> PathBuf {
    summary.with_extension("db")
}

/// Returns the server flags that make `member` a member of the new cluster of `plan`.
pub(super) fn flags_of(plan: &Plan, member: &Member) -> Vec<String> {
    let mut pairs = Vec::new();
    for Member { name, peer_urls, .. } in &plan.members {
        pairs.extend(peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    vec![
        format!("--name={}", member.name),
        format!("--initial-advertise-peer-urls={}", member.peer_urls.join(",")),
        format!("--initial-cluster={}", pairs.join(",")),
        format!("--initial-cluster-token={}", plan.token),
    ]
}

/// The fields with which both files begin.
#[derive(Serialize, Deserialize)]
struct Header {
    format: String,
    version: u32,
}

#[derive(Serialize)]
struct WithHeader<'a, T> {
    #[serde(flatten)]
    header: Header,
    #[serde(flatten)]
    body: &'a T,
}

/// A value that is stored as a JSON file with a header.
pub(super) trait JsonFile: Serialize + DeserializeOwned {
    /// The value of the field `format`.
    const FORMAT: &'static str;

    fn write(&self, file: NewFile) -> Result<(), RecoverError> {
        let header = Header { format: Self::FORMAT.into(), version: VERSION };
        let text = serde_json::to_string_pretty(&WithHeader { header, body: self })
            .expect("the formats have only strings as keys");
        writeln!(file.file(), "{text}").map_err(|error| file.error(error))?;
        Ok(file.finish()?)
    }

    fn read(path: &Path) -> Result<Self, RecoverError> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(RecoverError::io("read", path))?;
        let malformed =
            |reason| RecoverError::Malformed { path: path.to_owned(), format: Self::FORMAT, reason };
        let header: Header = serde_json::from_slice(&bytes).map_err(|error| malformed(error.to_string()))?;
        if header.format != Self::FORMAT {
            return Err(malformed(format!("it is a {}", header.format)));
        }
        if header.version != VERSION {
            return Err(RecoverError::OtherVersion(path.to_owned(), header.version));
        }
        serde_json::from_slice(&bytes).map_err(|error| malformed(error.to_string()))
    }
}

impl JsonFile for Summary {
    const FORMAT: &'static str = "Kontiki member summary";
}

impl JsonFile for Plan {
    const FORMAT: &'static str = "Kontiki recovery plan";
}

/// Creates the directory of `--out` if it is missing. Only its owner may enter it, because it will hold all values.
pub(super) fn create_directory(path: &Path) -> Result<(), RecoverError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(RecoverError::io("create", path))
}
