//! Keeps the data from before earlier recoveries in view.
//!
//! A restore sets the old member aside, and `summarize --overwrite` does so with the old export. If the operator has
//! restored the wrong source, that is the newest data. It is not a source unless the operator names it, so every command
//! lists it, with the way to make it one.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use recovery::plan::{EarlierData, founding_name};
use recovery::source::SourceSummary;
use server::config::Config;
use storage::deletion::{self, Evidence};
use storage::shell;

use super::error::{RecoverError, finding};
use super::set_aside;
use super::snapshot::recorded_hash;
use crate::new_file::{NewFile, directory_of};
use crate::output::counted;
use crate::utl::member::{DirArgs, StoppedMember};
use crate::utl::{export, summary};

/// Describes the members that restores have set aside in the directories of `config`. The printed commands export them
/// to the directory `out`.
pub(super) fn members(config: &Config, out: &Path) -> Vec<EarlierData> {
    let describe_member = |data_dir: PathBuf| {
        let wal_dir = set_aside::find_wal(&data_dir, config.wal_dir.as_deref());
        let file = out.join(format!("{}.{}.db", file_stem(config), name_of(&data_dir)));
        let file = shell::path(&file);
        // The export accepts an empty directory in place of a WAL that is lost.
        let wal = wal_dir.as_deref().map_or("\"$(mktemp -d)\"".into(), shell::path);
        let advice = format!(
            "To make it a source, run:\n  kontiki utl snapshot export --accept-data-loss --wal-dir {wal} {} {file}\n{}",
            shell::path(&data_dir),
            how_to_restore(&file)
        );
        let summary = match wal_dir {
            Some(wal_dir) => preview(&data_dir, &wal_dir),
            None => tempfile::tempdir()
                .map_err(RecoverError::io("write to", &std::env::temp_dir()))
                .and_then(|empty| preview(&data_dir, empty.path())),
        };
        describe(&data_dir, summary, &advice)
    };
    set_aside::list(&config.data_dir).into_iter().map(describe_member).collect()
}

/// Describes the exports that [`keep_export`] has kept beside `export`.
pub(super) fn exports(export: &Path) -> Result<Vec<EarlierData>, RecoverError> {
    let describe_export =
        |(_, path): (u32, PathBuf)| describe(&path, read_export(&path), &how_to_restore(&shell::path(&path)));
    Ok(kept_exports(export)?.into_iter().map(describe_export).collect())
}

/// Renames the export `NAME.db` at `export`, if there is one, to `NAME.earlier-N.db`. Returns the new path.
pub(super) fn keep_export(export: &Path) -> Result<Option<PathBuf>, RecoverError> {
    if !export.exists() {
        return Ok(None);
    }
    let number = kept_exports(export)?.last().map_or(1, |(last, _)| u64::from(*last) + 1);
    let kept = export.with_extension(format!("earlier-{number}.db"));
    // A snapshot that lacks keys must never exist without the list of these keys.
    let list = export.with_added_extension("lost");
    if list.exists() {
        // An interrupted run may have left such a copy.
        let copy = NewFile::create(&kept.with_added_extension("lost"), true)?;
        File::open(&list)
            .and_then(|mut list| io::copy(&mut list, &mut copy.file()))
            .map_err(RecoverError::io("copy", &list))?;
        copy.finish()?;
    }
    deletion::rename_without_replacing(export, &kept).map_err(RecoverError::io("rename", export))?;
    Ok(Some(kept))
}

/// Removes the earlier export `kept` if the new one at `export` has the same hash.
pub(super) fn remove_duplicate(kept: &Path, export: &Path) -> Result<(), RecoverError> {
    let hash = |path: &Path| recorded_hash(&File::open(path).ok()?).ok();
    if hash(kept).is_some_and(|kept| Some(kept) == hash(export)) {
        for path in [kept, &kept.with_added_extension("lost")].into_iter().filter(|path| path.exists()) {
            deletion::remove_file(path, Evidence::VerifiedSnapshot)
                .map_err(RecoverError::io("remove", path))?;
        }
    }
    Ok(())
}

/// Returns the name of the member with the settings `config`, as the names of its files have it.
pub(super) fn file_stem(config: &Config) -> String {
    config.name.replace('/', "_")
}

/// Returns the numbers and the paths of the earlier exports beside `export`, in order.
fn kept_exports(export: &Path) -> Result<Vec<(u32, PathBuf)>, RecoverError> {
    let prefix = name_of(&export.with_extension("earlier-"));
    let numbered = |name: std::ffi::OsString| {
        let number = name.to_str()?.strip_prefix(&prefix)?.strip_suffix(".db")?.parse().ok()?;
        Some((number, export.with_file_name(&name)))
    };
    let names = set_aside::entries(directory_of(export))?;
    let mut kept: Vec<_> = names.into_iter().filter_map(numbered).collect();
    kept.sort();
    Ok(kept)
}

/// Returns the last component of `path`.
pub(super) fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn how_to_restore(file: &str) -> String {
    format!(
        "To restore it, copy the file to the host of the plan, and add to `kontiki recover plan`:\n  {file} --source {file}"
    )
}

fn preview(data_dir: &Path, wal_dir: &Path) -> Result<SourceSummary, RecoverError> {
    let dirs = DirArgs { data_dir: data_dir.to_owned(), wal_dir: Some(wal_dir.to_owned()) };
    Ok(export::preview(&mut StoppedMember::open(&dirs)?, None)?)
}

fn read_export(path: &Path) -> Result<SourceSummary, RecoverError> {
    let file = File::open(path).map_err(RecoverError::io("read", path))?;
    summary::of_file(&file, path).map_err(|error| RecoverError::Snapshot(path.to_owned(), error))
}

/// Describes the data at `path`. Data that cannot be read is listed too, because the cause may be temporary.
fn describe(path: &Path, summary: Result<SourceSummary, RecoverError>, advice: &str) -> EarlierData {
    let path = path.display().to_string();
    match summary {
        Ok(SourceSummary { cluster, revision, keys, losses, .. }) => {
            let founding = founding_name(cluster);
            let damage = if losses.is_empty() { "" } else { ", and is incomplete" };
            let keys = counted(keys, "key");
            let description =
                format!("{path} has {keys} at revision {revision} of founding {founding}{damage}.\n{advice}");
            EarlierData { path, founding: Some(founding), revision: revision.0, description }
        }
        Err(error) => {
            let description = format!("{path} cannot be read: {}.\n{advice}", finding(&error));
            EarlierData { path, founding: None, revision: 0, description }
        }
    }
}
