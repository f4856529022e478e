//! Escapes the characters with which text from a client could control a terminal or mislead its reader.
//!
//! The log and all commands use this module. The status page applies the same rule in `view.js`.

use std::fmt::Write as _;

/// Returns whether `character` is a control character, or changes the appearance of text without being
/// visible.
///
/// The set consists of Unicode's categories Cc, Cf, Zl and Zp, and its default ignorable code points. The two
/// selectors that choose the style of an emoji are not included.
fn is_unprintable(character: char) -> bool {
    matches!(
        u32::from(character),
        // C0 and C1 controls, and the separators of lines and paragraphs.
        0..=0x1f | 0x7f..=0x9f | 0x2028 | 0x2029
        // Bidirectional marks, embeddings, overrides and isolates.
        | 0x61c | 0x200e | 0x200f | 0x202a..=0x202e | 0x2066..=0x2069
        // Characters without width, fillers, variation selectors and tags.
        | 0xad | 0x34f | 0x115f | 0x1160 | 0x17b4 | 0x17b5 | 0x180b..=0x180f | 0x200b..=0x200d
        | 0x2060..=0x2065 | 0x3164 | 0xfe00..=0xfe0d | 0xfeff | 0xffa0 | 0xe0000..=0xe0fff
        // The remaining format characters.
        | 0x600..=0x605 | 0x6dd | 0x70f | 0x890 | 0x891 | 0x8e2 | 0x206a..=0x206f | 0xfff0..=0xfffb
        | 0x110bd | 0x110cd | 0x13430..=0x1343f | 0x1bca0..=0x1bca3 | 0x1d173..=0x1d17a
    )
}

/// Returns `bytes` as one line that is safe to print on a terminal. Control characters, invisible characters
/// and invalid UTF-8 are replaced with escapes such as `\n`, `\u{202e}` and `\xff`.
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_unprintable(character) {
                text.extend(character.escape_default());
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Makes finished output safe to print on a terminal, and keeps its newlines and tabs.
///
/// The escapes are those of JSON, such as `\u202e`, so a JSON document stays valid and keeps its value.
pub fn printable_document(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' | '\t' => out.push(character),
            _ => push_json_escaped(&mut out, character),
        }
    }
    out
}

/// Appends `character`, as a JSON escape if it is unprintable.
pub(super) fn push_json_escaped(out: &mut String, character: char) {
    if !is_unprintable(character) {
        return out.push(character);
    }
    for unit in character.encode_utf16(&mut [0; 2]) {
        let _ = write!(out, "\\u{unit:04x}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNPRINTABLE: &str = "\0\r\x1b\x7f\u{85}\u{9b}\u{ad}\u{61c}\u{200b}\u{200e}\u{200f}\u{2028}\u{202a}\
        \u{202d}\u{202e}\u{2060}\u{2066}\u{2069}\u{3164}\u{feff}\u{fff9}\u{e0041}";

    #[test]
    fn controls_invisible_characters_and_invalid_text_are_escaped() {
        assert_eq!(printable("café\n\x1b\u{202e}".as_bytes()), "café\\n\\u{1b}\\u{202e}");
        assert_eq!(printable(b"a\xffb\x9b"), "a\\xffb\\x9b");
        assert!(printable(UNPRINTABLE.as_bytes()).bytes().all(|byte| byte.is_ascii_graphic()));
    }

    #[test]
    fn text_in_any_script_is_unchanged() {
        let text = "e\u{301} \u{5d0}\u{627} 鍵\u{a0}\u{2764}\u{fe0f} \\ \"";
        assert_eq!([printable(text.as_bytes()), printable_document(text)], [text; 2]);
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!({ UNPRINTABLE: [format!("\\{UNPRINTABLE}\n")] });
        let text = printable_document(&format!("{value:#}"));
        assert!(text.bytes().all(|byte| matches!(byte, b' '..=b'~' | b'\n')), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), value);
    }
}
