//! Converts the values of `--log-outputs`, each of which is a stream, a path or a file URL.
//!
//! The rules for URLs are those of etcd's logging library (zap's `sink.go`), which knows only the scheme `file`. Any
//! other value is a path, and is used as it is written.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use super::error::ConfigError;
use crate::telemetry::logging::{Output, Rotation};

/// Returns the distinct outputs that `names` stand for. `/dev/null` anywhere in the list discards all output.
pub(super) fn parse(names: &[String], rotation: Option<Rotation>) -> Result<Vec<Output>, ConfigError> {
    if names.iter().any(|name| name == "/dev/null") {
        return Ok(Vec::new());
    }
    let mut outputs = Vec::new();
    for name in names {
        outputs.push(match (name.as_str(), rotation) {
            ("default" | "stderr" | "systemd/journal", _) => Output::Stderr,
            ("stdout", _) => Output::Stdout,
            (_, Some(rotation)) => Output::RotatedFile(path(name)?, rotation),
            (_, None) => Output::File(path(name)?),
        });
    }
    outputs.sort();
    outputs.dedup();
    Ok(outputs)
}

fn path(name: &str) -> Result<PathBuf, ConfigError> {
    match name.split_once(':') {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("file") => {
            url_path(rest).map_err(|reason| ConfigError::InvalidLogUrl { url: name.to_owned(), reason })
        }
        _ => Ok(name.into()),
    }
}

/// Returns the path in `rest`, which is a file URL without its scheme, or the rule that the URL violates.
fn url_path(rest: &str) -> Result<PathBuf, &'static str> {
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => ("", rest),
    };
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    let violations = [
        (authority.contains('@'), "user and password not allowed with file URLs"),
        (!fragment.is_empty(), "fragments not allowed with file URLs"),
        (!query.is_empty(), "query parameters not allowed with file URLs"),
        (!port.is_empty(), "ports not allowed with file URLs"),
        (!["", "localhost"].contains(&host), "file URLs must leave host empty or use localhost"),
        (!path.starts_with('/'), "file URLs must have an absolute path"),
    ];
    match violations.into_iter().find(|(applies, _)| *applies) {
        Some((_, violation)) => Err(violation),
        None => Ok(OsString::from_vec(percent_decode(path).ok_or("invalid URL escape")?).into()),
    }
}

/// Returns `None` if a `%` in `text` is not followed by two hexadecimal digits.
fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).filter(|_| !part.starts_with('+'))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.as_bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_url_stands_for_its_path() {
        let rotation = crate::config::log_rotation::parse("{}", None).unwrap();
        for (name, path) in [
            ("file:///a/b.log", "/a/b.log"),
            ("FILE://localhost/a", "/a"),
            ("file://localhost:/a?#", "/a"),
            ("file:/a:b@c", "/a:b@c"),
            ("file:///a%20b%2Fc%25%c3%a9", "/a b/c%\u{e9}"),
            ("file:///dev/null", "/dev/null"),
            ("/a%20b?c#d", "/a%20b?c#d"),
            ("./file:a", "./file:a"),
        ] {
            let names = [name.to_owned()];
            assert_eq!(parse(&names, None), Ok(vec![Output::File(path.into())]));
            assert_eq!(parse(&names, Some(rotation)), Ok(vec![Output::RotatedFile(path.into(), rotation)]));
        }
        assert_eq!(parse(&["/a".into(), "file:///a".into()], None), Ok(vec![Output::File("/a".into())]));
    }

    #[test]
    fn file_url_that_etcd_rejects_is_rejected() {
        for (name, reason) in [
            ("file://user@localhost/a", "user and password"),
            ("file:///a#b", "fragments"),
            ("file:///a?b", "query parameters"),
            ("file://localhost:1/a", "ports"),
            ("file://var/log/a", "must leave host empty"),
            ("file:a", "absolute path"),
            ("file://", "absolute path"),
            ("file:///a%", "escape"),
            ("file:///a%+1", "escape"),
            ("file:///a%1\u{e9}", "escape"),
        ] {
            let error = parse(&[name.to_owned()], None).unwrap_err().to_string();
            assert!(error.contains(reason), "{name}: {error}");
        }
    }
}
