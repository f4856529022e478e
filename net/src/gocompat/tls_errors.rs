//! Translates TLS handshake errors into the texts of Go's `crypto/tls`, which operators know from etcd's log
//! and search for.

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};

use crate::tls::expiry::date;
use crate::tls::verifier::CertError;

/// Returns Go's text for `error`. An error that has no Go equivalent keeps the text from rustls.
pub fn describe(error: &Error) -> String {
    match error {
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType
            | InvalidMessage::UnknownProtocolVersion
            | InvalidMessage::MessageTooLarge,
        ) => NOT_TLS.to_owned(),
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired
            // Clients older than TLS 1.2 do not send this extension.
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired,
        ) => "tls: client offered only unsupported versions".to_owned(),
        Error::PeerIncompatible(
            PeerIncompatible::NoCipherSuitesInCommon | PeerIncompatible::NoKxGroupsInCommon,
        ) => {
            "tls: no cipher suite supported by both client and server".to_owned()
        }
        Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon) => {
            "tls: peer doesn't support any of the certificate's signature algorithms".to_owned()
        }
        Error::NoApplicationProtocol => "tls: client requested unsupported application protocols".to_owned(),
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_name(*alert)),
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            match other.0.downcast_ref::<CertError>() {
                Some(rejection) => rejection.reason.clone(),
                None => format!("tls: failed to verify certificate: x509: {}", other.0),
            }
        }
        Error::InvalidCertificate(error) => {
            format!("tls: failed to verify certificate: x509: {}", certificate(error))
        }
        error => format!("tls: {error}"),
    }
}

/// Returns whether `error` means that the peer is not using TLS at all. Such a peer would not understand an
/// alert, so none should be sent.
pub fn is_not_tls(error: &Error) -> bool {
    describe(error) == NOT_TLS
}

/// Returns the [`CertError`] inside `error`, if a certificate was rejected because of its name or because it
/// is revoked.
pub fn cert_error(error: &Error) -> Option<&CertError> {
    match error {
        Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
        _ => None,
    }
}

const NOT_TLS: &str = "tls: first record does not look like a TLS handshake";

fn certificate(error: &CertificateError) -> String {
    const TIME: &str = "certificate has expired or is not yet valid";
    match error {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::ExpiredContext { time, not_after } => {
            format!("{TIME}: current time {} is after {}", date(time), date(not_after))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("{TIME}: current time {} is before {}", date(time), date(not_before))
        }
        CertificateError::Expired | CertificateError::NotValidYet => TIME.to_owned(),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "certificate specifies an incompatible key usage".to_owned()
        }
        CertificateError::BadEncoding => "malformed certificate".to_owned(),
        CertificateError::BadSignature => {
            "invalid signature, as from another CA that has the name of a trusted one, or an RSA key with fewer than \
             2048 or more than 8192 bits"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "cannot verify signature: insecure or unsupported algorithm, such as SHA-1".to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "cannot verify signature: the type of the key is unsupported or does not match".to_owned()
        }
        error => error.to_string(),
    }
}

/// Returns Go's name for a TLS alert.
fn alert_name(alert: AlertDescription) -> String {
    let name = match alert {
        AlertDescription::CloseNotify => "close notify",
        AlertDescription::UnexpectedMessage => "unexpected message",
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::RecordOverflow => "record overflow",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::IllegalParameter => "illegal parameter",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        AlertDescription::InternalError => "internal error",
        AlertDescription::InappropriateFallback => "inappropriate fallback",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::MissingExtension => "missing extension",
        AlertDescription::UnsupportedExtension => "unsupported extension",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        alert => return format!("alert({})", u8::from(alert)),
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;

    use super::*;

    #[test]
    fn error_texts_match_go() {
        let day = |days: u64| UnixTime::since_unix_epoch(core::time::Duration::from_secs(days * 86_400));
        let expired = CertificateError::ExpiredContext { time: day(2), not_after: day(1) };
        for (error, expected) in [
            (Error::NoCertificatesPresented, "tls: client didn't provide a certificate"),
            (Error::InvalidMessage(InvalidMessage::InvalidContentType), NOT_TLS),
            (Error::AlertReceived(AlertDescription::BadCertificate), "remote error: tls: bad certificate"),
            (Error::AlertReceived(AlertDescription::Unknown(99)), "remote error: tls: alert(99)"),
            (
                Error::InvalidCertificate(CertificateError::UnknownIssuer),
                "tls: failed to verify certificate: x509: certificate signed by unknown authority",
            ),
            (
                Error::InvalidCertificate(expired),
                "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: \
                 current time 1970-01-03T00:00:00Z is after 1970-01-02T00:00:00Z",
            ),
            (CertError::new("why", b"").into(), "why"),
        ] {
            assert_eq!(describe(&error), expected);
        }
    }
}
