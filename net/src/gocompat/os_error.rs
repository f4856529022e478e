//! Operating system errors, worded as Go prints them.

use std::io;

/// Returns the message of `error` as Go prints it: with a lower-case first letter and without the error
/// number, for example `no such file or directory`.
pub fn message(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text);
    let mut chars = text.chars();
    chars.next().map_or(String::new(), |first| first.to_lowercase().chain(chars).collect())
}
