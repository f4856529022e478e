//! Parses booleans and integers like Go's `strconv` package.
//!
//! etcd's flags accept every Go literal, such as `0x10`, `1_000` and `T`, and existing scripts rely on that.

/// The reason why a string is not a valid integer. The messages are Go's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NumberError {
    #[error("invalid syntax")]
    Syntax,
    #[error("value out of range")]
    Range,
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses an integer of at most `max` like Go's `strconv.ParseUint` with base 0, where a prefix selects the
/// radix.
pub(super) fn parse_uint(text: &str, max: u64) -> Result<u64, NumberError> {
    let (radix, digits) = split_radix(text);
    let digits = without_underscores(digits, radix != 10).ok_or(NumberError::Syntax)?;
    if digits.is_empty() || !digits.chars().all(|c| c.is_digit(radix)) {
        return Err(NumberError::Syntax);
    }
    u64::from_str_radix(&digits, radix).ok().filter(|value| *value <= max).ok_or(NumberError::Range)
}

/// Parses a 64-bit integer like Go's `strconv.ParseInt` with base 0.
pub(super) fn parse_int(text: &str) -> Result<i64, NumberError> {
    match text.strip_prefix('-') {
        Some(digits) => {
            parse_uint(digits, i64::MIN.unsigned_abs()).map(|magnitude| (magnitude as i64).wrapping_neg())
        }
        None => {
            let digits = text.strip_prefix('+').unwrap_or(text);
            parse_uint(digits, i64::MAX as u64).map(|magnitude| magnitude as i64)
        }
    }
}

/// Splits an integer literal into the radix that its prefix selects and its digits.
fn split_radix(text: &str) -> (u32, &str) {
    for (prefix, radix) in [("0x", 16), ("0X", 16), ("0b", 2), ("0B", 2), ("0o", 8), ("0O", 8)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            return (radix, digits);
        }
    }
    match text.strip_prefix('0') {
        Some(digits) if !digits.is_empty() => (8, digits),
        _ => (10, text),
    }
}

/// Removes the underscores from `digits`. Returns `None` if an underscore is neither between two digits nor
/// directly after a radix prefix.
fn without_underscores(digits: &str, has_prefix: bool) -> Option<String> {
    let starts_well = has_prefix || !digits.starts_with('_');
    (starts_well && !digits.ends_with('_') && !digits.contains("__")).then(|| digits.replace('_', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_parsed_as_go_literals() {
        use NumberError::*;
        for (text, value) in [
            ("0", Ok(0)),
            ("010", Ok(8)),
            ("0x1F", Ok(31)),
            ("0b101", Ok(5)),
            ("0o17", Ok(15)),
            ("1_000", Ok(1000)),
            ("0x_f", Ok(15)),
            ("-0x10", Ok(-16)),
            ("+7", Ok(7)),
            ("-9223372036854775808", Ok(i64::MIN)),
            ("9223372036854775808", Err(Range)),
            ("", Err(Syntax)),
            ("-", Err(Syntax)),
            ("08", Err(Syntax)),
            ("_1", Err(Syntax)),
            ("1__0", Err(Syntax)),
            ("1_", Err(Syntax)),
            ("0x", Err(Syntax)),
            ("--1", Err(Syntax)),
        ] {
            assert_eq!(parse_int(text), value, "{text:?}");
        }
    }
}
