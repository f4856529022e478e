//! Reads the settings for S3 from the environment, and explains the errors of S3 to the operator.
//!
//! The settings are checked first so that a mistake gets a clear message. `target` makes the requests.

use std::ffi::OsString;
use std::fs;

use hyper::Uri;
use object_store::ClientConfigKey;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use reqwest::Url;

/// The length of the longest URL in a setting.
const URL_BYTES_MAX: usize = 2048;

/// The length of the longest key that S3 allows.
const KEY_BYTES_MAX: usize = 1024;

const CHECK_CREDENTIALS: &str = "Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN";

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
    let (mut builder, mut is_plain) = (AmazonS3Builder::new(), false);
    for (name, value) in environment.into_iter().filter(|(_, value)| !value.is_empty()) {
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
fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        && is_url(&format!("https://{text}.amazonaws.com"))
}

/// Rewrites the `message` of a failed request so that it begins with what matters, and ends with what to do.
pub(crate) fn explain(message: String) -> String {
    if let Some(code) = element(&message, "Code") {
        let text = element(&message, "Message").unwrap_or_default();
        let text = quick_xml::escape::unescape(text).unwrap_or(text.into());
        let summary = format!("{code}: {text}");
        let summary = summary.trim_end_matches([':', ' ', '.']);
        return remedy(code).map_or_else(|| summary.to_owned(), |remedy| format!("{summary}. {remedy}"));
    }
    // These are the paths of the instance metadata service, which is the last source of credentials.
    if message.contains("/latest/api/token") || message.contains("/latest/meta-data/") {
        return format!(
            "no credentials were found. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this host an \
             IAM role. The request for the credentials of a role failed: {message}"
        );
    }
    message
}

/// Returns whether the `message` of a failed request shows that the storage rejects the settings.
pub(crate) fn is_mistake(message: &str) -> bool {
    element(message, "Code").and_then(remedy).is_some()
}

/// Returns what to do about an S3 error code that no retry will resolve.
fn remedy(code: &str) -> Option<&'static str> {
    match code {
        "NoSuchBucket" | "InvalidBucketName" => Some("Create the bucket, or correct its name"),
        "InvalidAccessKeyId"
        | "SignatureDoesNotMatch"
        | "InvalidToken"
        | "InvalidTokenId"
        | "ExpiredToken" => Some(CHECK_CREDENTIALS),
        "AccessDenied" => Some("Check AWS_ACCESS_KEY_ID, and what that key may do in the bucket"),
        "NotImplemented" => Some("Use a storage that supports conditional writes and multipart uploads"),
        "AuthorizationHeaderMalformed" => Some("Check AWS_REGION"),
        _ => None,
    }
}

/// Returns the text of an XML element in `message`. `object_store` provides a response only as a part of a message.
fn element<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = message.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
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
    fn error_response_is_reduced_to_its_code_and_message() {
        let response = |code: &str| {
            format!("GET failed: <?xml?><Error><Code>{code}</Code><Message>It&#39;s so.</Message></Error>")
        };
        assert_eq!(
            explain(response("NoSuchBucket")),
            "NoSuchBucket: It's so. Create the bucket, or correct its name"
        );
        assert_eq!(explain(response("SlowDown")), "SlowDown: It's so");
        assert!(is_mistake(&response("NoSuchBucket")) && is_mistake(&response("SignatureDoesNotMatch")));
        assert!(!is_mistake(&response("SlowDown")) && !is_mistake("Connection refused"));
    }

    #[test]
    fn missing_credentials_are_explained_but_may_still_appear() {
        let message = "Error performing PUT http://169.254.169.254/latest/api/token in 1s";
        assert!(explain(message.into()).starts_with("no credentials were found. Set AWS_ACCESS_KEY_ID"));
        assert!(!is_mistake(message));
    }
}
