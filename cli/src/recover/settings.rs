//! Reads the settings with which the member on this host starts.
//!
//! The operator says where the settings are, and the server's own parser reads them. The variables of this process are
//! ignored, and so is the server's default data directory, because both depend on how the command was started.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use recovery::source::Member;
use server::bootstrap::default_address;
use server::config::flags::read_settings_file;
use server::config::{Config, HostInfo};

use crate::utl::restore::{RestoreError, load_config};

/// The packaged systemd unit. It sets the name and the data directory, unless its environment file does.
const UNIT: &str = "kontiki.service";

type Variables = Vec<(String, String)>;

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(super) struct SettingsArgs {
    /// Read the member's ETCD_* variables from this environment file of systemd
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,

    /// Read the member's settings from this configuration file of the server
    #[arg(long, value_name = "FILE")]
    config_file: Option<String>,

    /// The flags with which the server is started, if it has any
    #[arg(value_name = "SERVER FLAGS", last = true)]
    flags: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("{0} sets {1:?}, which systemd would ignore. Write one NAME=VALUE on each line")]
    InvalidName(PathBuf, String),
    #[error("the member's settings are invalid: {0}")]
    Invalid(RestoreError),
    #[error(
        "the settings do not give the {what} as an absolute path, and this command does not guess where {path} is. \
         Set {variable} in the environment file, or {flag} in the configuration file or the flags"
    )]
    NoDirectory { what: &'static str, path: PathBuf, variable: &'static str, flag: &'static str },
}

impl SettingsArgs {
    /// Returns the configuration that the server would have.
    pub(super) fn load(&self) -> Result<Config, SettingsError> {
        let variables = match &self.env_file {
            Some(path) => read_variables(path)?,
            None => Vec::new(),
        };
        let mut flags = self.flags.clone();
        flags.extend(self.config_file.iter().map(|path| format!("--config-file={path}")));
        let host = HostInfo { default_address: default_address(), is_terminal: false };
        let config = load_config(&flags, &variables, &host).map_err(SettingsError::Invalid)?;
        require_absolute(&config.data_dir, "data directory", "ETCD_DATA_DIR", "data-dir")?;
        if let Some(wal_dir) = &config.wal_dir {
            require_absolute(wal_dir, "WAL directory", "ETCD_WAL_DIR", "wal-dir")?;
        }
        Ok(config)
    }
}

/// Returns the name and the peer URLs of the member that has the settings `config`.
pub(super) fn local_member(config: &Config) -> Member {
    let peer_urls = config.initial_advertise_peer_urls.iter().map(|url| url.as_str().to_owned()).collect();
    Member { name: config.name.clone(), peer_urls, is_learner: false }
}

fn require_absolute(
    path: &Path,
    what: &'static str,
    variable: &'static str,
    flag: &'static str,
) -> Result<(), SettingsError> {
    if path.is_absolute() {
        return Ok(());
    }
    Err(SettingsError::NoDirectory { what, path: path.to_owned(), variable, flag })
}

/// Returns the variables of a service that has the environment file `path`.
fn read_variables(path: &Path) -> Result<Variables, SettingsError> {
    let text = read_settings_file(path).and_then(|bytes| io::read_to_string(&bytes[..]));
    let text = text.map_err(|error| SettingsError::Read(path.to_owned(), error))?;
    let mut variables = unit_variables(&show_unit().unwrap_or_default(), path);
    for (name, value) in parse_env_file(&text) {
        if name.contains("ETCD_") && name.contains(char::is_whitespace) {
            return Err(SettingsError::InvalidName(path.to_owned(), name));
        }
        variables.retain(|(earlier, _)| *earlier != name);
        variables.push((name, value));
    }
    Ok(variables)
}

/// Returns what systemd reports about the environment of [`UNIT`], or `None` on a host without systemd.
fn show_unit() -> Option<String> {
    // Unit tests share a process. Until it has started its program, a child would hold the file locks of other tests.
    if cfg!(test) {
        return None;
    }
    let arguments = ["show", "--property=Environment,EnvironmentFiles", UNIT];
    String::from_utf8(Command::new("systemctl").args(arguments).output().ok()?.stdout).ok()
}

/// Returns the variables that the unit itself sets, given its `properties`. They apply only if it reads `env_file`.
fn unit_variables(properties: &str, env_file: &Path) -> Variables {
    let values = |name: &'static str| properties.lines().filter_map(move |line| line.strip_prefix(name));
    let env_file = env_file.canonicalize().ok();
    let is_env_file = |entry: &str| {
        let path = entry.split_once(" (").map_or(entry, |(path, _)| path);
        Path::new(path).canonicalize().is_ok_and(|path| Some(path) == env_file)
    };
    if !values("EnvironmentFiles=").any(is_env_file) {
        return Vec::new();
    }
    let mut variables = Vec::new();
    let mut rest = values("Environment=").next().unwrap_or_default();
    while !rest.is_empty() {
        let assignment = take_value(&mut rest, ' ');
        variables.extend(assignment.split_once('=').map(|(name, value)| (name.into(), value.into())));
    }
    variables
}

/// Returns the assignments in an environment file, by the rules for `EnvironmentFile=` in `systemd.exec(5)`.
fn parse_env_file(text: &str) -> Variables {
    let mut variables = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (line, later_lines) = rest.split_once('\n').unwrap_or((rest, ""));
        match line.split_once('=').filter(|_| !line.starts_with(['#', ';'])) {
            Some((name, _)) => {
                rest = rest[name.len() + 1..].trim_start_matches([' ', '\t']);
                variables.push((name.trim_end().to_owned(), take_value(&mut rest, '\n')));
            }
            None => rest = later_lines,
        }
        rest = rest.trim_start();
    }
    variables
}

/// Removes a value and the character `end` after it from the start of `text`. Returns the value without its quotes,
/// its escapes and the white space that follows it.
fn take_value(text: &mut &str, end: char) -> String {
    let mut characters = text.chars();
    let mut value = String::new();
    let mut quote = None;
    let mut quoted_len = 0;
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None, _) if character == end => break,
            (None, '"' | '\'') if value.len() == quoted_len => quote = Some(character),
            (Some(open), _) if character == open => {
                quote = None;
                quoted_len = value.len();
            }
            (None | Some('"'), '\\') => value.extend(characters.next().filter(|escaped| *escaped != '\n')),
            _ => value.push(character),
        }
    }
    *text = characters.as_str();
    value.truncate(value.trim_end().len().max(quoted_len));
    value
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tempfile::NamedTempFile;

    use super::*;

    fn file_with(text: &str) -> NamedTempFile {
        let mut file = NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    fn load_env_file(text: &str) -> Result<Config, SettingsError> {
        let file = file_with(text);
        SettingsArgs { env_file: Some(file.path().into()), config_file: None, flags: Vec::new() }.load()
    }

    fn joined(variables: Variables) -> Vec<String> {
        variables.iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn environment_file_has_the_syntax_of_systemd() {
        let text =
            "#A=0\n ;A=0\n\nno assignment\nA=1 \r\n B = \"x \\\" y \"\nC='a\\\nb'\nD=a,\\\nb\nE=\nF=it's=#1";
        assert_eq!(
            joined(parse_env_file(text)),
            ["A=1", "B=x \" y ", "C=a\\\nb", "D=a,b", "E=", "F=it's=#1"]
        );
    }

    #[test]
    fn variables_of_the_unit_apply_only_to_its_own_environment_file() {
        let own = file_with("");
        let properties = format!(
            "Environment=ETCD_NAME=host \"ETCD_DATA_DIR=/a b\"\nEnvironmentFiles={} (ignore_errors=yes)\n",
            own.path().display()
        );
        assert_eq!(joined(unit_variables(&properties, own.path())), ["ETCD_NAME=host", "ETCD_DATA_DIR=/a b"]);
        assert!(unit_variables(&properties, file_with("").path()).is_empty());
    }

    #[test]
    fn last_assignment_wins_and_a_configuration_file_replaces_all() {
        let config = load_env_file("ETCD_NAME=a\nETCD_DATA_DIR=/a\nETCD_DATA_DIR=/b\n").unwrap();
        assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("a", Some("/b")));
        let yaml = file_with("name: c\ndata-dir: /c\n");
        let config =
            load_env_file(&format!("ETCD_NAME=a\nETCD_CONFIG_FILE={}", yaml.path().display())).unwrap();
        assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("c", Some("/c")));
    }

    #[test]
    fn size_of_both_kinds_of_file_is_limited() {
        let large = "#".repeat(2 << 20);
        let yaml = file_with(&large);
        for text in [format!("ETCD_CONFIG_FILE={}", yaml.path().display()), large] {
            assert!(load_env_file(&text).unwrap_err().to_string().contains("limit of 1 MiB"));
        }
    }

    #[test]
    fn no_directory_is_guessed() {
        for text in ["", "ETCD_NAME=a", "ETCD_DATA_DIR=data", "ETCD_DATA_DIR=/a\nETCD_WAL_DIR=wal"] {
            assert!(matches!(load_env_file(text), Err(SettingsError::NoDirectory { .. })), "{text}");
        }
        let exported = load_env_file("ETCD_DATA_DIR=/a\nexport ETCD_WAL_DIR=/b");
        assert!(matches!(exported, Err(SettingsError::InvalidName(..))));
    }
}
