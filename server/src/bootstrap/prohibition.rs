//! The reasons why a member without data must not found a cluster.
//!
//! Each is a sign that the member has data somewhere, or belongs to a cluster that exists. A founding would serve an
//! empty store in its place. A prohibition forbids nothing else: a member that has data starts, and one without can
//! join a running cluster or be repaired by it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use datadir::{DataDirError, check_no_member_nearby, has_member};
use storage::shell;

use crate::config::Config;
use crate::config::flags::IgnoredSetting;

/// The advice for a member that may belong to a cluster. The remedies that keep the data come first.
const REMEDIES: &str = "If the member's volume is not mounted, or --data-dir is wrong, correct that. To get the data \
    from its cluster, start the other members, and list all members in --initial-cluster. If no member has the \
    data, restore a backup as docs/guides/disaster-recovery.md describes";

/// The reason why the member must not found a cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum Prohibition {
    /// A directory next to `--data-dir` holds a member, or cannot be read.
    #[error(transparent)]
    DataDir(DataDirError),
    #[error(
        "data directory {} holds no member, but {member} does, and {} names it, so a new cluster would hide that \
         data; set data-dir to {member} at the top level of the configuration file, or remove the ignored setting \
         to start an empty cluster",
        shell::path(.data_dir),
        .setting.origin,
        member = shell::word(.setting.text.as_str())
    )]
    IgnoredDataDir { data_dir: PathBuf, setting: IgnoredSetting },
    #[error(
        "data directory {} holds no member, and no cluster is founded, because {origin} says \"existing\". \
         {REMEDIES}. To found a new, empty cluster instead, remove that setting",
        shell::path(.data_dir)
    )]
    IgnoredState { data_dir: PathBuf, origin: String },
    #[error(
        "data directory {} holds no member, and no cluster is founded, because {origin} asks for a join, which the \
         configuration file hides. To join, set kontiki-join at the top level of that file. To found a new, empty \
         cluster instead, remove that setting",
        shell::path(.data_dir)
    )]
    IgnoredJoin { data_dir: PathBuf, origin: String },
    #[error(
        "data directory {} holds no member, and no cluster is founded, because the file {file} shows that a member \
         has served on this host. {REMEDIES}. To found a new, empty cluster instead, run `rm {file}`",
        shell::path(.data_dir),
        file = shell::path(.marker)
    )]
    Marker { data_dir: PathBuf, marker: PathBuf },
    #[error(
        "no cluster is founded, because the file {} would forbid that, and this user cannot tell whether it exists: \
         {error}. Let the server's user enter the directories of that path",
        shell::path(.marker)
    )]
    MarkerUnknown { marker: PathBuf, error: io::Error },
}

impl Prohibition {
    /// Returns the prohibition that applies to a member with `config`, if any. One that shows where the data is
    /// comes first.
    pub(super) fn find(config: &Config) -> Option<Prohibition> {
        if let Err(error) = check_no_member_nearby(&config.data_dir) {
            return Some(Prohibition::DataDir(error));
        }
        let ignored =
            |flag: &'static str| config.ignored_settings.iter().filter(move |setting| setting.flag == flag);
        let data_dir = config.data_dir.clone();
        if let Some(setting) =
            ignored("data-dir").find(|dir| !dir.is_off() && has_member(Path::new(&dir.text)))
        {
            return Some(Prohibition::IgnoredDataDir { data_dir, setting: setting.clone() });
        }
        if let Some(setting) = ignored("kontiki-join").find(|urls| !urls.is_off()) {
            return Some(Prohibition::IgnoredJoin { data_dir, origin: setting.origin.clone() });
        }
        // Nothing has validated an ignored value, so it may end in a comment or a carriage return.
        if let Some(setting) = ignored("initial-cluster-state").find(|state| state.text.contains("existing"))
        {
            return Some(Prohibition::IgnoredState { data_dir, origin: setting.origin.clone() });
        }
        Prohibition::of_marker(config.no_new_cluster_file.clone()?, &config.data_dir)
    }

    /// Returns the prohibition that applies to a member with `config`, if it shows that the data is in another directory.
    pub(super) fn of_misplaced_data(config: &Config) -> Option<Prohibition> {
        Prohibition::find(config)
            .filter(|found| matches!(found, Prohibition::DataDir(_) | Prohibition::IgnoredDataDir { .. }))
    }

    fn of_marker(marker: PathBuf, data_dir: &Path) -> Option<Prohibition> {
        match marker.symlink_metadata() {
            Ok(_) => Some(Prohibition::Marker { data_dir: data_dir.to_owned(), marker }),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
            Err(error) => Some(Prohibition::MarkerUnknown { marker, error }),
        }
    }
}
