//! Finds private keys in text, so that no message repeats one.
//!
//! People give the contents of a key file where its name is expected, as in `--key-file "$KEY"`. The error about that
//! path would then copy the key to a terminal or a log. A key is recognized by its format, whichever flag, variable or
//! file it came from, and also after its line breaks have been escaped.

use std::borrow::Cow;
use std::ops::Range;

/// The text that is shown in place of a key.
const REDACTED: &str = "[redacted key]";

/// The length up to which a text is too short for a key. Most fields of a log message are, so they are not searched.
const SHORT_TEXT_BYTES_MAX: usize = 32;

/// The beginnings of the keys that are one word.
const WORD_PREFIXES: [&str; 5] = [
    "AGE-SECRET-KEY-",
    "AGE-PLUGIN-",
    // A Secret of Kubernetes shows its files in base64. These are `-----BEGIN`, `AGE-SECRET-KEY` and `# created:`, with
    // which `age-keygen` begins its output. A file that begins with a certificate may also hold its key.
    "LS0tLS1CRUdJT",
    "QUdFLVNFQ1JFVC1LRV",
    "IyBjcmVhdGVkO",
];

/// Returns whether `text` has a private key in the format of PEM or age, or such a file in base64.
pub fn has_private_key(text: &str) -> bool {
    find_first(text).is_some()
}

/// Replaces each key that [`has_private_key`] would find in `text`.
pub(super) fn redact(text: &str) -> Cow<'_, str> {
    let (mut out, mut rest) = (String::new(), text);
    while let Some(key) = find_first(rest) {
        out.extend([&rest[..key.start], REDACTED]);
        rest = &rest[key.end..];
    }
    if out.is_empty() { text.into() } else { (out + rest).into() }
}

fn find_first(text: &str) -> Option<Range<usize>> {
    if text.len() <= SHORT_TEXT_BYTES_MAX {
        return None;
    }
    let words = WORD_PREFIXES.iter().filter_map(|prefix| find_word(text, prefix));
    words.chain(find_pem(text)).min_by_key(|key| key.start)
}

/// Finds the first word that begins with `prefix`. The word continues after a line break, because `base64` wraps its output.
fn find_word(text: &str, prefix: &str) -> Option<Range<usize>> {
    let start = text.find(prefix)?;
    let len = text[start..].find(|c: char| !c.is_ascii_alphanumeric() && !"+/=-\\\r\n".contains(c));
    Some(start..len.map_or(text.len(), |len| start + len))
}

/// Finds the first private key in PEM. One whose last line is missing reaches to the end of `text`.
fn find_pem(text: &str) -> Option<Range<usize>> {
    const LABEL_END: &str = "PRIVATE KEY-----";
    let label = text.find(LABEL_END)?;
    let body = label + LABEL_END.len();
    let start = text[..label].rfind("-----BEGIN ").unwrap_or(label);
    Some(start..text[body..].find(LABEL_END).map_or(text.len(), |len| body + len + LABEL_END.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_removed_in_each_format_and_the_rest_of_the_message_stays() {
        for key in [
            "AGE-SECRET-KEY-1QQQQ",
            "AGE-SECRET-KEY-PQ-1QQQQ",
            "AGE-PLUGIN-YUBIKEY-1QQQQ",
            "-----BEGIN PRIVATE KEY-----\nQQ/Q+Q==\n-----END PRIVATE KEY-----",
            "-----BEGIN RSA PRIVATE KEY-----\r\nProc-Type: 4,ENCRYPTED\r\n\r\nQQQQ\r\n-----END RSA PRIVATE KEY-----",
            "-----BEGIN OPENSSH PRIVATE KEY----- QQQQ -----END OPENSSH PRIVATE KEY-----",
            "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0t\nQQ/Q+Q==",
            "QUdFLVNFQ1JFVC1LRVktMVFRUVE=",
            "IyBjcmVhdGVkOiAyMDI2\nQQQQ",
        ] {
            for key in [key.to_owned(), key.escape_debug().to_string()] {
                let message = format!("cannot read {key}: there is no such file, nor \"{key}\" é");
                assert_eq!(
                    redact(&message),
                    "cannot read [redacted key]: there is no such file, nor \"[redacted key]\" é"
                );
            }
        }
        assert_eq!(redact("a -----BEGIN EC PRIVATE KEY-----\nQQQQ"), "a [redacted key]");
    }

    #[test]
    fn paths_and_public_keys_stay() {
        for text in [
            "",
            "/etc/age-secret-key-1.txt",
            "age1qqqq",
            "-----BEGIN CERTIFICATE-----",
            "no PRIVATE KEY found",
        ] {
            let text = format!("cannot read {text}: there is no such file");
            assert!(!has_private_key(&text) && redact(&text) == text, "{text}");
        }
    }
}
