//! Rejects words that are not the standard term for what they describe.
//!
//! The list holds only words that have no ordinary use in this field, so a match is always a mistake. Names and
//! prose are both checked. `CONTRIBUTING.md` explains the naming rule.

use super::{File, Finding};

/// Pairs of a rejected word or phrase and the term to use instead. The words are stored in a text file so that
/// this source file passes its own check.
const TERMS: &str = include_str!("vocabulary.tsv");

/// Returns a finding for each rejected word in a Rust or Markdown file.
pub(super) fn check(file: &File) -> Vec<Finding> {
    if !file.is_rust() && !file.path.ends_with(".md") {
        return Vec::new();
    }
    let terms: Vec<_> = terms().map(|(word, instead)| (format!(" {word} "), instead)).collect();
    let mut findings = Vec::new();
    for (index, line) in file.text.lines().enumerate() {
        let words = split_words(line);
        for (word, instead) in terms.iter().filter(|(word, _)| words.contains(word.as_str())) {
            let message = format!("\"{}\" is not a standard term; use \"{instead}\"", word.trim());
            findings.push(Finding { path: file.path.clone(), line: index + 1, message });
        }
    }
    findings
}

fn terms() -> impl Iterator<Item = (&'static str, &'static str)> {
    TERMS.lines().filter_map(|line| line.split_once('\t'))
}

/// Returns the words of `line` in lower case, with a space before and after each. Identifiers in `snake_case`
/// and `CamelCase` are split into their words.
fn split_words(line: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for character in line.chars().chain([' ']) {
        let starts_word = character.is_uppercase() && previous.is_lowercase();
        if (starts_word || !character.is_alphabetic()) && !words.ends_with(' ') {
            words.push(' ');
        }
        if character.is_alphabetic() {
            words.push(character.to_ascii_lowercase());
        }
        previous = character;
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(text: String) -> usize {
        check(&File { path: "net/src/a.rs".into(), text }).len()
    }

    #[test]
    fn listed_words_are_found_in_prose_and_identifiers_but_not_inside_other_words() {
        for (word, _) in terms() {
            assert_eq!(count(format!("// The {word}.")), 1, "{word}");
            assert_eq!(
                count(format!("const MAX_{}: u8", word.to_uppercase().replace(' ', "_"))),
                1,
                "{word}"
            );
            assert_eq!(count(format!("// The x{word}x.")), 0, "{word}");
        }
    }

    #[test]
    fn camel_case_is_split_into_words() {
        assert_eq!(split_words("struct ReadView<T>;"), " struct read view t ");
    }
}
