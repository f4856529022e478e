//! Describes the peer URLs of a member by what the other members will dial.

use std::fmt::Write as _;

use net::gocompat::url::Url;

use super::record::{ClientText, TEXT_BYTES_MAX};

/// Stands for a URL that cannot be parsed. Such a URL is never dialled, and any part of it could be a password.
const INVALID: &str = "invalid";

/// Returns `urls` as comma-separated lists, each short enough for one line. Only a single URL whose address is too
/// long to be dialled is cut off.
pub(super) fn describe(urls: &[String]) -> Vec<ClientText> {
    let mut pieces: Vec<String> = Vec::new();
    let mut previous = String::new();
    for url in urls.iter().map(|url| dialled(url)) {
        match pieces.last_mut() {
            _ if url == previous => {}
            Some(piece) if piece.len() + 1 + url.len() <= TEXT_BYTES_MAX => piece.extend([",", &url]),
            _ => pieces.push(url.clone()),
        }
        previous = url;
    }
    pieces.iter().map(ClientText::new).collect()
}

/// Returns the scheme and the address that the transport finds in `text`. Commas and all bytes that the log would
/// escape are percent-encoded, so that one URL cannot look like two.
fn dialled(text: &str) -> String {
    let Ok(url) = Url::parse(text) else { return INVALID.to_owned() };
    let mut out = format!("{}://", url.scheme().name());
    for byte in url.address().bytes().take(TEXT_BYTES_MAX) {
        if byte.is_ascii_graphic() && !br#",%"\"#.contains(&byte) {
            out.push(char::from(byte));
        } else {
            _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_reduced_to_the_scheme_and_address_that_are_dialled() {
        let long = "x".repeat(5000);
        for (url, expected) in [
            (" HTTPS://a:1 ", "https://a:1"),
            ("http://user:secret@[::1]:1", "http://[::1]:1"),
            (&format!("http://{long}@a:1?{long}"), "http://a:1"),
            ("http://a:1?@b:2", "http://a:1"),
            ("http://a:1#,http://b:2", "http://a:1"),
            ("unix:/a@b", "unix:///a@b"),
            ("unix://a/,http://b:2 %", "unix://a/%2Chttp://b:2%20%25"),
            ("user:secret@a:1", INVALID),
        ] {
            assert_eq!(describe(&[url.to_owned()]), [ClientText::new(expected)]);
        }
    }
}
