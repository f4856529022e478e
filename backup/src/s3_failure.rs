//! Decides whether a retry can cure a failed request to S3, and explains the failure to the operator.
//!
//! There is one rule. A storage that has not responded, or has said that it is busy or broken, may do better the next
//! time. Any other response is its decision about the request, which it will make again, and so is a failed TLS
//! handshake. The rule does not depend on knowing an error code, because each storage has codes of its own.
//!
//! `object_store` provides the status and the body of a response only as parts of a message, so the functions here take
//! that message with its causes.

use std::fmt;

/// The codes of passing failures whose status would make them look like decisions.
const PASSING_CODES: [&str; 10] = [
    // The request was interrupted or damaged on its way.
    "RequestTimeout",
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    // An object or an upload has just been deleted, and the next attempt does not need it.
    "NoSuchKey",
    "NoSuchUpload",
    "InvalidPart",
    // The storage, or a service that it depends on, is busy or unreachable.
    "SlowDown",
    "Throttling",
    "IDPCommunicationError",
];

/// Parts of the messages of failures that have no status and that no retry cures, each with its remedy.
const LASTING_FAILURES: [(&str, &str); 10] = [
    (
        "invalid peer certificate: UnknownIssuer",
        "Name the file with the CA certificate of the storage in AWS_CA_BUNDLE",
    ),
    ("invalid peer certificate", "Check the certificate of the storage, AWS_CA_BUNDLE and AWS_ENDPOINT_URL"),
    ("received corrupt message", "Check AWS_ENDPOINT_URL. The server does not seem to use TLS on this port"),
    ("received fatal alert", CHECK_TLS),
    ("peer is incompatible", CHECK_TLS),
    ("Got invalid list response", CHECK_ENDPOINT),
    ("Got invalid multipart response", CHECK_ENDPOINT),
    ("Unable to extract metadata from headers", CHECK_ENDPOINT),
    ("too many redirects", CHECK_ENDPOINT),
    ("Failed to read token file", "Correct the variable that names this file, or make the file readable"),
];

const CHECK_CREDENTIALS: &str = "Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN";
const CHECK_ENDPOINT: &str = "Check that AWS_ENDPOINT_URL leads to the S3 API of the storage";
const CHECK_TLS: &str = "Check the host name in AWS_ENDPOINT_URL, and the TLS settings of the storage";

/// The words with which the message of a [`WrongRegion`] begins.
const WRONG_REGION: &str = "the bucket is in another region";

/// A redirect without a location, with which S3 refuses a request that was sent to the wrong region. It holds the region
/// of the bucket, if the response names one.
#[derive(Debug)]
pub(crate) struct WrongRegion(pub Option<String>);

impl fmt::Display for WrongRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let region = self.0.as_deref().unwrap_or("the region of the bucket");
        write!(f, "{WRONG_REGION}. Set AWS_REGION to {region}, and check AWS_ENDPOINT_URL if that is set")
    }
}

impl std::error::Error for WrongRegion {}

/// Returns whether the `message` of a failed request shows that no retry can succeed.
pub(crate) fn is_mistake(message: &str) -> bool {
    let code = element(message, "Code").unwrap_or_default();
    match status(message) {
        // A full bucket gets room again when the backup deletes what has expired.
        Some(_) if PASSING_CODES.contains(&code) || code.contains("Quota") => false,
        // These statuses report a timeout, a concurrent write and a rate limit.
        Some(408 | 409 | 429) => false,
        Some(status) => status < 500 || status == 501 || code == "NotImplemented",
        None => {
            message.contains(WRONG_REGION) || lacks_credentials(message) || lasting_failure(message).is_some()
        }
    }
}

/// Returns whether the storage has refused a write because it has no checksum, as a bucket with Object Lock does.
pub(crate) fn demands_checksum(message: &str) -> bool {
    let reason = ["Code", "Message"].map(|name| element(message, name).unwrap_or_default()).join(" ");
    let reason = reason.to_lowercase();
    is_mistake(message) && ["md5", "checksum"].iter().any(|word| reason.contains(word))
}

/// Rewrites the `message` of a failed request so that it begins with what matters, and ends with what to do.
pub(crate) fn explain(message: String) -> String {
    if let Some(start) = message.find(WRONG_REGION) {
        return message[start..].to_owned();
    }
    if lacks_credentials(&message) {
        return format!(
            "no credentials were found. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this host an \
             IAM role. The request for the credentials of a role failed: {message}"
        );
    }
    let remedy = remedy(&message);
    let summary = match element(&message, "Code") {
        Some(code) => {
            let text = element(&message, "Message").unwrap_or_default();
            format!("{code}: {}", quick_xml::escape::unescape(text).unwrap_or(text.into()))
        }
        None => message,
    };
    let summary = summary.trim_end_matches([':', ' ', '.', '\n']);
    remedy.map_or_else(|| summary.to_owned(), |remedy| format!("{summary}. {remedy}"))
}

/// Returns what to do about a failure, if that is known.
fn remedy(message: &str) -> Option<&'static str> {
    let Some(code) = element(message, "Code") else {
        return match status(message) {
            // S3 gives each of its own refusals a code, so this one comes from another server.
            Some(400 | 404 | 405) => Some(CHECK_ENDPOINT),
            Some(_) => None,
            None => lasting_failure(message),
        };
    };
    match code {
        "NoSuchBucket" | "InvalidBucketName" => Some("Create the bucket, or correct its name"),
        "InvalidAccessKeyId"
        | "SignatureDoesNotMatch"
        | "InvalidToken"
        | "InvalidTokenId"
        | "ExpiredToken" => Some(CHECK_CREDENTIALS),
        "AccessDenied" => Some("Check AWS_ACCESS_KEY_ID, and what that key may do in the bucket"),
        "NotImplemented" => Some("Use a storage that supports conditional writes and multipart uploads"),
        "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" | "InvalidRegion" => {
            Some("Set AWS_REGION to the region of the bucket")
        }
        "RequestTimeTooSkewed" => Some("Correct the clock of this host"),
        _ => None,
    }
}

/// Returns the remedy if `message` describes one of the [`LASTING_FAILURES`].
fn lasting_failure(message: &str) -> Option<&'static str> {
    // With this alert, a TLS server reports a fault of its own.
    if message.contains("received fatal alert: InternalError") {
        return None;
    }
    LASTING_FAILURES.iter().find(|(part, _)| message.contains(part)).map(|(_, remedy)| *remedy)
}

/// Returns whether the request went to the instance metadata service, which is the last source of credentials. Most
/// hosts have none, so silence after the first request, which asks for a token, means that no credentials are
/// configured. A service that falls silent later does exist, and may recover.
fn lacks_credentials(message: &str) -> bool {
    message.contains("/latest/api/token")
        || (message.contains("/latest/meta-data/") && status(message).is_some())
}

/// Returns the HTTP status of the response that `message` describes, if there was one.
fn status(message: &str) -> Option<u16> {
    message.split_once("non-2xx status code: ")?.1.get(..3)?.parse().ok()
}

/// Returns the text of an XML element in `message`.
fn element<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = message.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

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
    }

    #[test]
    fn missing_credentials_are_a_mistake_unless_their_service_is_busy() {
        let request = "Error performing PUT http://127.0.0.1:1/latest/api/token in 1s - ";
        for (failure, expected) in [
            ("HTTP error: operation timed out", true),
            ("Server returned non-2xx status code: 404 Not Found: ", true),
            ("Server returned non-2xx status code: 429 Too Many Requests: ", false),
            ("Server returned non-2xx status code: 503 Service Unavailable: ", false),
        ] {
            let message = format!("{request}{failure}");
            assert_eq!(is_mistake(&message), expected, "{failure}");
            assert!(explain(message).starts_with("no credentials were found. Set AWS_ACCESS_KEY_ID"));
        }
    }

    #[test]
    fn silence_of_a_credentials_service_that_is_known_to_exist_is_retried() {
        let failure = |path, cause| format!("Error performing GET http://127.0.0.1:1{path} in 1s - {cause}");
        let role = "/latest/meta-data/iam/security-credentials/";
        for path in [role, "/v1/credentials", "/?Action=AssumeRoleWithWebIdentity"] {
            assert!(!is_mistake(&failure(path, "HTTP error: operation timed out")), "{path}");
            assert!(
                is_mistake(&failure(path, "Server returned non-2xx status code: 404 Not Found: ")),
                "{path}"
            );
        }
    }

    #[test]
    fn failure_of_the_network_is_retried_but_a_refused_handshake_is_not() {
        for (cause, expected) in [
            ("Connection refused", false),
            ("dns error: failed to lookup address information", false),
            ("the storage has stopped responding", false),
            ("tls handshake eof", false),
            ("received fatal alert: InternalError", false),
            ("received fatal alert: CertificateRequired", true),
            ("invalid peer certificate: certificate expired", true),
        ] {
            let message = format!("Error performing GET https://127.0.0.1/certificates in 1s - {cause}");
            assert_eq!(is_mistake(&message), expected, "{cause}");
        }
    }
}
