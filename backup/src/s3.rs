//! Reads the settings for S3 from the environment.
//!
//! The settings are checked first so that a mistake gets a clear message. `target` makes the requests.

use std::ffi::{OsStr, OsString};
use std::fs;

use hyper::Uri;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{Certificate, ClientConfigKey, ClientOptions};
use reqwest::Url;

/// The length of the longest URL in a setting.
const URL_BYTES_MAX: usize = 2048;

/// The length of the longest key that S3 allows.
const KEY_BYTES_MAX: usize = 1024;

/// The variable with which AWS's tools name a file of CA certificates. `object_store` does not know it.
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";

/// A setting that cannot be used. The messages leave out the value, which may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SettingError {
    #[error("{name} must be {expected}. Correct the variable, or unset it")]
    Variable { name: String, expected: &'static str },
    #[error("the name of a bucket consists of letters, digits, dots, hyphens and underscores")]
    Bucket,
    #[error("the prefix is longer than the {KEY_BYTES_MAX} bytes that S3 allows")]
    Prefix,
}

/// Returns a builder for `bucket` with the settings in the `AWS_*` variables of `environment`. An empty variable
/// counts as unset. `prefix` is only checked.
pub(crate) fn configure(
    bucket: &str,
    prefix: &str,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<AmazonS3Builder, SettingError> {
    if !is_name(bucket) {
        return Err(SettingError::Bucket);
    }
    if prefix.len() > KEY_BYTES_MAX {
        return Err(SettingError::Prefix);
    }
    let environment: Vec<_> = environment.into_iter().filter(|(_, value)| !value.is_empty()).collect();
    // These options must be set first, because they replace those of other variables.
    let options = match environment.iter().find(|(name, _)| name == CA_BUNDLE) {
        Some((_, path)) => trust_bundle(path)?,
        None => ClientOptions::new(),
    };
    let (mut builder, mut is_plain) = (AmazonS3Builder::new().with_client_options(options), false);
    for (name, value) in environment {
        let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else { continue };
        let Ok(key) = name.to_ascii_lowercase().parse::<Key>() else { continue };
        let invalid = |expected| SettingError::Variable { name: name.to_owned(), expected };
        let value = value.to_str().ok_or_else(|| invalid("text in UTF-8"))?;
        if let Some(expected) = unmet_requirement(key, value) {
            return Err(invalid(expected));
        }
        is_plain |= matches!(key, Key::Endpoint | Key::S3Endpoint) && value.starts_with("http://");
        builder = builder.with_config(key, value);
    }
    let builder = builder.with_bucket_name(bucket);
    Ok(if is_plain { builder.with_allow_http(true) } else { builder })
}

/// Returns options that trust the CAs in the file at `path`. Those of the host stay trusted, because the credentials
/// of a role may come from a public service although the storage has a private CA.
fn trust_bundle(path: &OsStr) -> Result<ClientOptions, SettingError> {
    let certificates = fs::read(path).ok().and_then(|pem| Certificate::from_pem_bundle(&pem).ok());
    let Some(certificates) = certificates.filter(|certificates| !certificates.is_empty()) else {
        let expected = "the path of a readable file that contains certificates in PEM format";
        return Err(SettingError::Variable { name: CA_BUNDLE.into(), expected });
    };
    Ok(certificates.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate))
}

/// Returns what the value of a setting must be, or `None` if `value` is valid.
fn unmet_requirement(key: Key, value: &str) -> Option<&'static str> {
    let (is_valid, expected) = match key {
        Key::Endpoint | Key::S3Endpoint | Key::StsEndpoint | Key::MetadataEndpoint => (
            is_url(value) && !value.contains(['@', '?', '#']),
            "a URL of the form https://HOST[:PORT][/PATH] or http://HOST[:PORT][/PATH]",
        ),
        Key::ContainerCredentialsFullUri => (is_url(value), "an https:// or http:// URL"),
        Key::ContainerCredentialsRelativeUri => {
            (value.starts_with('/') && is_url(&format!("http://localhost{value}")), "the path of a URL")
        }
        // A file that cannot be read is reported by the first request.
        Key::ContainerAuthorizationTokenFile => (
            is_printable_ascii(&fs::read(value).unwrap_or_default()),
            "the path of a file that contains only printable ASCII characters",
        ),
        Key::Region | Key::DefaultRegion => (is_name(value), "the name of a region, such as eu-west-1"),
        Key::AccessKeyId | Key::Token => {
            (value.bytes().all(|byte| byte.is_ascii_graphic()), "one word of printable ASCII characters")
        }
        Key::Client(ClientConfigKey::DefaultContentType) => {
            (is_printable_ascii(value.as_bytes()), "a media type")
        }
        _ => return None,
    };
    (!is_valid).then_some(expected)
}

fn is_printable_ascii(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| matches!(byte, b' '..=b'~'))
}

fn is_url(text: &str) -> bool {
    (text.starts_with("https://") || text.starts_with("http://"))
        && text.len() <= URL_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_graphic())
        && text.parse::<Uri>().is_ok_and(|uri| uri.host().is_some_and(|host| !host.is_empty()))
        && Url::parse(text).is_ok()
}

/// Returns whether `text` can name a bucket or a region. Both may become a part of a host name.
pub(crate) fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        && is_url(&format!("https://{text}.amazonaws.com"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: &str, value: &str) -> Result<AmazonS3Builder, SettingError> {
        configure("backups", "", [(name.into(), value.into())])
    }

    #[test]
    fn token_file_of_a_container_must_be_printable() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let is_accepted = |token: &str| {
            fs::write(file.path(), token).unwrap();
            with("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file.path().to_str().unwrap()).is_ok()
        };
        assert!(is_accepted("Basic example"));
        assert!(!is_accepted("exämple"));
    }

    #[test]
    fn invalid_setting_is_named_but_its_value_is_not_shown() {
        for (name, value) in [
            ("AWS_ENDPOINT", "ftp://example.com"),
            ("AWS_ENDPOINT_URL", "ftp://example.com"),
            ("AWS_ENDPOINT_URL", "https://example.com/?a=b"),
            ("AWS_ENDPOINT_URL_S3", "ftp://example.com"),
            ("AWS_ENDPOINT_URL_STS", "ftp://example.com"),
            ("AWS_METADATA_ENDPOINT", "ftp://example.com"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "ftp://example.com"),
            ("AWS_REGION", "_west"),
            ("AWS_DEFAULT_REGION", "_west"),
            ("AWS_ACCESS_KEY_ID", "two words"),
            ("AWS_SESSION_TOKEN", "two words"),
        ] {
            let message = with(name, value).unwrap_err().to_string();
            assert!(
                message.starts_with(&format!("{name} must be ")) && !message.contains(value),
                "{message}"
            );
        }
        assert_eq!(configure("_backups", "", []).unwrap_err(), SettingError::Bucket);
        assert_eq!(
            configure("backups", &"a".repeat(KEY_BYTES_MAX + 1), []).unwrap_err(),
            SettingError::Prefix
        );
    }

    #[test]
    fn valid_settings_are_used_and_only_a_plain_endpoint_allows_http() {
        let allow_http = Key::Client(ClientConfigKey::AllowHttp);
        for (name, key, value, is_plain) in [
            ("AWS_ENDPOINT_URL", Key::Endpoint, "https://example.com/storage/", "false"),
            ("AWS_ENDPOINT_URL_S3", Key::S3Endpoint, "http://[::1]:9000", "true"),
            ("AWS_REGION", Key::Region, "eu-west-1", "false"),
            ("AWS_SESSION_TOKEN", Key::Token, "a+b/c==", "false"),
        ] {
            let builder = with(name, value).unwrap();
            assert_eq!(builder.get_config_value(&key).as_deref(), Some(value));
            assert_eq!(builder.get_config_value(&allow_http).as_deref(), Some(is_plain));
        }
        assert_eq!(with("AWS_SESSION_TOKEN", "").unwrap().get_config_value(&Key::Token), None);
    }

    #[test]
    fn ca_bundle_must_be_a_file_with_a_certificate() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        for path in [path, &format!("{path}/missing")] {
            let message = with("AWS_CA_BUNDLE", path).unwrap_err().to_string();
            assert!(message.starts_with("AWS_CA_BUNDLE must be "), "{message}");
        }
        assert!(with("AWS_CA_BUNDLE", "").is_ok());
    }
}
