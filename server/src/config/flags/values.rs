//! Storage for flag values, with typed accessors.

use std::collections::BTreeMap;

use net::gocompat::duration::GoDuration;
use net::gocompat::url::Url;

use super::error::ValueError;
use super::kind::ValueKind;
use super::outcome::DeferredLog;
use super::table::{self, Flag};
use super::{gates, strconv};

/// The values of all flags. A flag that was not set has its default value.
///
/// Values are validated when they are set and are stored as text, so the accessors return no errors.
///
/// # Panics
///
/// The typed accessors panic if `name` is not in the flag table, and may panic if the flag has a different
/// type.
#[derive(Clone, Debug, Default)]
pub struct FlagValues {
    set: BTreeMap<&'static str, String>,
    /// The path of the configuration file, if the values came from one.
    pub config_file: Option<String>,
    /// The settings that were given but do not apply, because of the configuration file.
    pub ignored: Vec<IgnoredSetting>,
    /// Log messages about where the values came from.
    pub deferred_logs: Vec<DeferredLog>,
}

/// A flag or variable that a configuration file replaces, or a key that the file drops.
#[derive(Clone, Debug)]
pub struct IgnoredSetting {
    /// The name of the flag that it would set.
    pub flag: &'static str,
    /// The setting for a message, such as `the variable ETCD_NAME`.
    pub origin: String,
    /// The value, which has not been validated.
    pub text: String,
}

impl IgnoredSetting {
    /// Returns true if the value is empty, or is the boolean `false`.
    pub fn is_off(&self) -> bool {
        self.text.is_empty() || strconv::parse_bool(&self.text) == Some(false)
    }
}

impl FlagValues {
    /// Validates `text` and stores it as the value of `flag`.
    pub(super) fn set(&mut self, flag: &'static Flag, text: &str) -> Result<(), ValueError> {
        flag.kind.check(text)?;
        let text = match (flag.kind, self.set.get(flag.name)) {
            // As in etcd, repeated `--feature-gates` flags accumulate.
            (ValueKind::Gates, Some(before)) => format!("{before},{text}"),
            _ => text.to_owned(),
        };
        self.set.insert(flag.name, text);
        Ok(())
    }

    /// Returns true if the command line, an environment variable or the configuration file set `name`.
    pub fn is_set(&self, name: &str) -> bool {
        self.set.contains_key(name)
    }

    /// Returns the value as text, or the default if the flag was not set.
    pub fn text(&self, name: &str) -> &str {
        match self.set.get(name) {
            Some(text) => text,
            None => table::find(name).unwrap_or_else(|| panic!("flag {name} is not in the table")).default,
        }
    }

    /// Returns true if the value differs from the default after parsing. For example, `0m` and `0s` are
    /// equal.
    pub fn is_changed(&self, flag: &Flag) -> bool {
        let Some(text) = self.set.get(flag.name) else { return false };
        match flag.kind {
            ValueKind::Bool => strconv::parse_bool(text) != strconv::parse_bool(flag.default),
            ValueKind::Int => strconv::parse_int(text) != strconv::parse_int(flag.default),
            ValueKind::Uint | ValueKind::Uint32 => {
                strconv::parse_uint(text, u64::MAX) != strconv::parse_uint(flag.default, u64::MAX)
            }
            ValueKind::Duration => GoDuration::parse(text) != GoDuration::parse(flag.default),
            _ => text != flag.default,
        }
    }

    /// Returns the value of a boolean flag.
    pub fn bool(&self, name: &str) -> bool {
        strconv::parse_bool(self.text(name)).expect("the value was validated when it was set")
    }

    /// Returns the value of a signed integer flag.
    pub fn int(&self, name: &str) -> i64 {
        strconv::parse_int(self.text(name)).expect("the value was validated when it was set")
    }

    /// Returns the value of an unsigned integer flag.
    pub fn uint(&self, name: &str) -> u64 {
        strconv::parse_uint(self.text(name), u64::MAX).expect("the value was validated when it was set")
    }

    /// Returns the value of a duration flag.
    pub fn duration(&self, name: &str) -> GoDuration {
        GoDuration::parse(self.text(name)).expect("the value was validated when it was set")
    }

    /// Returns the URLs of a flag, sorted and without duplicates. An empty value gives an empty list.
    pub fn urls(&self, name: &str) -> Vec<Url> {
        match self.text(name) {
            "" => Vec::new(),
            text => Url::parse_list(text).expect("the value was validated when it was set"),
        }
    }

    /// Returns the URLs of a flag, or its default URLs if the value is empty, as etcd does.
    pub fn urls_or_default(&self, name: &str) -> Vec<Url> {
        match self.urls(name) {
            urls if urls.is_empty() => FlagValues::default().urls(name),
            urls => urls,
        }
    }

    /// Returns the items of a list flag in their original order. An empty value gives an empty list.
    pub fn list(&self, name: &str) -> Vec<String> {
        match self.text(name) {
            "" => Vec::new(),
            text => text.split(',').map(str::to_owned).collect(),
        }
    }

    /// Returns the items of a list flag, sorted and without duplicates.
    pub fn sorted_list(&self, name: &str) -> Vec<String> {
        let mut names = self.list(name);
        names.sort();
        names.dedup();
        names
    }

    /// Returns the feature gates that `--feature-gates` sets explicitly.
    pub fn gates(&self) -> BTreeMap<&'static str, bool> {
        gates::parse(self.text("feature-gates")).expect("the value was validated when it was set")
    }
}
