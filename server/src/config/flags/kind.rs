//! The types of flag values, and validation of a value against its type.
//!
//! A value is validated when it is set and then stored as text, so that the command line, the environment and
//! the configuration file share one code path. [`FlagValues`](super::FlagValues) parses it again when it is
//! read.

use net::gocompat::duration::GoDuration;
use net::gocompat::url::{Url, UrlError};

use super::error::ValueError;
use super::gates;
use super::strconv::{parse_bool, parse_int, parse_uint};

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A boolean in any of Go's spellings. On the command line, the flag without a value means `true`.
    Bool,
    /// An arbitrary string.
    Text,
    /// A signed 64-bit integer.
    Int,
    /// An unsigned 64-bit integer.
    Uint,
    /// An unsigned 32-bit integer. Its error messages differ from the other integers', because etcd
    /// implements this type itself.
    Uint32,
    /// A duration in Go's syntax, such as `1m30s`.
    Duration,
    /// A comma-separated list of URLs. Duplicates are dropped.
    Urls,
    /// A comma-separated list of URLs, or `*`.
    Origins,
    /// A comma-separated list of strings. Order and duplicates are ignored.
    Set,
    /// A comma-separated list of strings.
    List,
    /// Exactly one of the given words.
    OneOf(&'static [&'static str]),
    /// A comma-separated list of the given words.
    AnyOf(&'static [&'static str]),
    /// A list of feature gates, such as `Gate=true,Other=false`.
    Gates,
    /// Any value or none. The value is never read.
    Ignored,
}

impl ValueKind {
    /// Returns true if the flag may appear on the command line without a value.
    pub fn is_bool(self) -> bool {
        matches!(self, ValueKind::Bool | ValueKind::Ignored)
    }

    /// Checks that `text` is a valid value of this type.
    pub(super) fn check(self, text: &str) -> Result<(), ValueError> {
        match self {
            ValueKind::Text | ValueKind::Set | ValueKind::List | ValueKind::Ignored => Ok(()),
            ValueKind::Bool => parse_bool(text).map(drop).ok_or(ValueError::Syntax),
            ValueKind::Int => parse_int(text).map(drop).map_err(ValueError::from),
            ValueKind::Uint => parse_uint(text, u64::MAX).map(drop).map_err(ValueError::from),
            ValueKind::Uint32 => parse_uint(text, u32::MAX.into())
                .map(drop)
                .map_err(|error| ValueError::Uint32 { text: text.to_owned(), error }),
            ValueKind::Duration => GoDuration::parse(text).map(drop).map_err(|_| ValueError::Syntax),
            ValueKind::Urls if text.is_empty() => Ok(()),
            ValueKind::Origins if text == "*" => Ok(()),
            ValueKind::Origins => Url::parse_list(text).map(drop).map_err(|error| match error {
                // A browser shows an origin without its default port, so the port is easy to forget.
                UrlError::NotHostPort(_) => {
                    ValueError::Url(format!("{error} (write the port, as in https://app.example.com:443)"))
                }
                _ => ValueError::Url(error.to_string()),
            }),
            ValueKind::Urls => {
                Url::parse_list(text).map(drop).map_err(|error| ValueError::Url(error.to_string()))
            }
            ValueKind::OneOf(words) if words.contains(&text) => Ok(()),
            ValueKind::OneOf(words) => Err(ValueError::NotOneOf(words)),
            ValueKind::AnyOf(words) => match text.split(',').find(|word| !words.contains(word)) {
                Some(word) => Err(ValueError::UnknownWord(word.to_owned())),
                None => Ok(()),
            },
            ValueKind::Gates => gates::parse(text).map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_errors_match_go() {
        for (kind, text, expected) in [
            (ValueKind::Bool, "T", None),
            (ValueKind::Bool, "yes", Some("parse error")),
            (ValueKind::Int, "-12", None),
            (ValueKind::Int, "abc", Some("parse error")),
            (ValueKind::Uint, "0x10", None),
            (ValueKind::Uint, "-5", Some("parse error")),
            (ValueKind::Uint, "99999999999999999999999", Some("value out of range")),
            (ValueKind::Uint32, "4294967295", None),
            (ValueKind::Uint32, "abc", Some("strconv.ParseUint: parsing \"abc\": invalid syntax")),
            (
                ValueKind::Uint32,
                "4294967296",
                Some("strconv.ParseUint: parsing \"4294967296\": value out of range"),
            ),
            (ValueKind::Duration, "1m30s", None),
            (ValueKind::Duration, "5", Some("parse error")),
            (ValueKind::Urls, "", None),
            (ValueKind::Urls, "http://a:1,foo", Some("URL scheme must be http, https, unix, or unixs: foo")),
            (ValueKind::Origins, "*", None),
            (ValueKind::Origins, "https://a:443", None),
            (
                ValueKind::Origins,
                "https://a",
                Some(
                    "URL address does not have the form \"host:port\": https://a (write the port, as in \
                     https://app.example.com:443)",
                ),
            ),
            (ValueKind::Origins, "", Some("URL scheme must be http, https, unix, or unixs: ")),
            (ValueKind::Origins, "foo", Some("URL scheme must be http, https, unix, or unixs: foo")),
            (ValueKind::OneOf(&["new", "existing"]), "new", None),
            (ValueKind::OneOf(&["new", "existing"]), "foo", Some("invalid value; use one of new, existing")),
            (ValueKind::AnyOf(&["gone"]), "gone,not-yet", Some("invalid value \"not-yet\"")),
            (ValueKind::Gates, "Foo=true", Some("unrecognized feature gate: Foo")),
            (ValueKind::Ignored, "anything", None),
        ] {
            assert_eq!(
                kind.check(text).err().map(|error| error.to_string()).as_deref(),
                expected,
                "{kind:?} {text:?}"
            );
        }
    }
}
