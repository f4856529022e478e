//! The errors of flag parsing.
//!
//! The messages are those of etcd 3.6 and of Go's `flag`, `strconv` and `encoding/json` packages, because
//! scripts and operators search for these texts.

use super::strconv::NumberError;

/// The reason why a value does not have the type of its flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ValueError {
    #[error("parse error")]
    Syntax,
    #[error("value out of range")]
    OutOfRange,
    #[error("strconv.ParseUint: parsing {text:?}: {error}")]
    Uint32 { text: String, error: NumberError },
    #[error("{0}")]
    Url(String),
    /// etcd's message ends before the list.
    #[error("invalid value; use one of {}", .0.join(", "))]
    NotOneOf(&'static [&'static str]),
    #[error("invalid value {0:?}")]
    UnknownWord(String),
    #[error("missing bool value for {0}")]
    GateValueMissing(String),
    #[error("invalid value of {gate}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax")]
    GateValueInvalid { gate: String, value: String },
    #[error("unrecognized feature gate: {0}")]
    UnknownGate(String),
}

impl From<NumberError> for ValueError {
    fn from(error: NumberError) -> ValueError {
        match error {
            NumberError::Syntax => ValueError::Syntax,
            NumberError::Range => ValueError::OutOfRange,
        }
    }
}

/// The reason why a command line cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UsageError {
    #[error("bad flag syntax: {0}")]
    BadSyntax(String),
    #[error("flag provided but not defined: -{0}")]
    UnknownFlag(String),
    #[error("flag needs an argument: -{0}")]
    MissingValue(&'static str),
    #[error("invalid boolean value {value:?} for -{flag}: {error}")]
    InvalidBool { flag: &'static str, value: String, error: ValueError },
    #[error("invalid value {value:?} for flag -{flag}: {error}")]
    InvalidValue { flag: &'static str, value: String, error: ValueError },
}

/// The reason why the contents of a configuration file are invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("error converting YAML to JSON: yaml: {0}")]
    Yaml(#[from] super::yaml::YamlError),
    #[error("error unmarshaling JSON: {0} is not a mapping")]
    NotAMapping(String),
    #[error(
        "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {found} into Go struct field \
         {go_field} of type {go_type}"
    )]
    WrongType { found: String, go_field: String, go_type: &'static str },
    #[error("unexpected error setting up {key}: {error}")]
    InvalidUrls { key: String, error: ValueError },
    #[error("unexpected clusterState {0:?}")]
    UnknownClusterState(String),
    /// Each text names a key and its right place.
    #[error("the configuration file has security settings that would be ignored: {}", .0.join("; "))]
    DroppedProtections(Vec<String>),
    #[error("invalid value {value:?} for key {key}: {error}")]
    InvalidChoice { key: String, value: String, error: ValueError },
    #[error(transparent)]
    InvalidValue(ValueError),
}
