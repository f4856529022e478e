//! Quotes the words of a command that a message tells the operator to run.
//!
//! Operators paste such commands as they are printed, so every word that comes from a user, such as a path, a URL
//! or a key, must pass through this module. It is in this crate because every crate that gives advice about files
//! depends on it.

use std::path::Path;

/// Formats `text` as one argument of a shell command. The result is printable ASCII, and is quoted only if necessary.
pub fn word(text: impl AsRef<[u8]>) -> String {
    let text = text.as_ref();
    let escaped = text.escape_ascii().to_string();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"%+,-./:=@_".contains(byte);
    if !text.is_empty() && text.iter().all(is_plain) {
        escaped
    } else if escaped.as_bytes() == text {
        format!("'{escaped}'")
    } else {
        // Within `$'...'`, a shell understands all escapes that Rust uses for bytes.
        format!("$'{escaped}'")
    }
}

/// Formats `path` as [`word`] does.
pub fn path(path: impl AsRef<Path>) -> String {
    word(path.as_ref().as_os_str().as_encoded_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_only_if_necessary() {
        for (text, expected) in
            [(&b"/a/b.c"[..], "/a/b.c"), (b"", "''"), (b"a $b", "'a $b'"), (b"it's\n\xff", r"$'it\'s\n\xff'")]
        {
            assert_eq!(word(text), expected);
        }
    }

    #[test]
    #[cfg(not(miri))]
    fn shell_reads_every_byte_back_as_part_of_one_argument() {
        let texts: Vec<Vec<u8>> =
            (1..=u8::MAX).flat_map(|byte| [vec![byte], vec![b'a', byte, b'1']]).collect();
        let words: Vec<String> = texts.iter().map(word).collect();
        let script = format!(r"printf '%s\0' {}", words.join(" "));
        let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
        let expected: Vec<u8> = texts.iter().flat_map(|text| [text.as_slice(), &[0]].concat()).collect();
        assert_eq!(output.stdout, expected);
    }
}
