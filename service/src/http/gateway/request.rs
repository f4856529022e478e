//! Converts the JSON text of a request to an encoded protobuf message, with the rules of Go's `protojson`.
//!
//! `prost_reflect` can do this too, but it rounds a number such as `7.587862072907e+18` to a float, which names
//! another lease, and it rejects base64 with line breaks. Clients written in Lua, Python and shell send both.
//! This module also needs no decoded tree. `serde_json` checks the syntax and unescapes the strings.

use std::borrow::Cow;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::IgnoredAny;

use crate::rpc::kv::hot::TXN_DEPTH_MAX;

/// Maximum nesting of messages. Each nested transaction takes two levels, and the innermost request a few more.
const DEPTH_MAX: usize = 2 * TXN_DEPTH_MAX + 8;

/// Maximum number of characters of the request that an error message repeats.
const EXCERPT_CHARS_MAX: usize = 64;

/// An error from converting a request to protobuf.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum JsonError {
    /// The text is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// The JSON does not match the method's request type.
    #[error("proto: (line {line}:{column}): {problem}")]
    Schema {
        /// The line of the offending token, starting at 1.
        line: usize,
        /// The position of that token in its line, in characters and starting at 1.
        column: usize,
        /// The reason why the token is invalid.
        problem: String,
    },
}

/// Converts the first JSON value of `text` to a message of the type `descriptor`, and removes that value from
/// `text`. Returns `None` if only whitespace is left. Unknown fields and unknown enum names are ignored.
///
/// # Errors
///
/// Returns [`JsonError`] if the value is not valid JSON or does not match the type.
pub(super) fn encode_next(
    descriptor: &MessageDescriptor,
    text: &mut &[u8],
) -> Result<Option<Vec<u8>>, JsonError> {
    let Some(len) = value_len(text)? else { return Ok(None) };
    let value;
    (value, *text) = text.split_at(len);
    let value = str::from_utf8(value).map_err(|error| JsonError::Syntax(error.to_string()))?;
    let mut reader = Reader { text: value, token_start: 0, token_end: 0 };
    reader.advance()?;
    reader.message(descriptor, 0).map(Some)
}

/// Checks the syntax of the first JSON value of `text`, and returns the offset at which it ends.
fn value_len(text: &[u8]) -> Result<Option<usize>, JsonError> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    let value = values.next().transpose().map_err(|error| JsonError::Syntax(error.to_string()))?;
    Ok(value.map(|_| values.byte_offset()))
}

/// Reads the tokens of one JSON value whose syntax is known to be valid. A token is a bracket, a brace or a
/// scalar. Commas and colons are skipped.
struct Reader<'a> {
    text: &'a str,
    token_start: usize,
    token_end: usize,
}

impl<'a> Reader<'a> {
    fn token(&self) -> &'a str {
        &self.text[self.token_start..self.token_end]
    }

    /// Moves to the next token and returns it.
    fn advance(&mut self) -> Result<&'a str, JsonError> {
        let rest = self.text[self.token_end..].trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        let len = if rest.starts_with(['{', '}', '[', ']']) {
            1
        } else {
            value_len(rest.as_bytes())?.ok_or_else(|| self.error("unexpected end".into()))?
        };
        self.token_start = self.text.len() - rest.len();
        self.token_end = self.token_start + len;
        Ok(self.token())
    }

    /// Moves to the end of the next value, however deeply it is nested.
    fn skip_value(&mut self) -> Result<(), JsonError> {
        self.advance()?;
        self.token_end =
            self.token_start + value_len(&self.text.as_bytes()[self.token_start..])?.unwrap_or(0);
        Ok(())
    }

    /// Returns the error that `problem` is followed by the current token.
    fn error(&self, problem: String) -> JsonError {
        let before = &self.text[..self.token_start];
        let excerpt: String = self.token().chars().take(EXCERPT_CHARS_MAX).collect();
        JsonError::Schema {
            line: before.matches('\n').count() + 1,
            column: before.chars().rev().take_while(|&character| character != '\n').count() + 1,
            problem: format!("{problem} {excerpt}"),
        }
    }

    fn expect(&self, token: &str) -> Result<(), JsonError> {
        if self.token() == token { Ok(()) } else { Err(self.error("unexpected token".into())) }
    }

    /// Encodes the object that starts at the current token.
    fn message(&mut self, descriptor: &MessageDescriptor, depth: usize) -> Result<Vec<u8>, JsonError> {
        self.expect("{")?;
        if depth > DEPTH_MAX {
            return Err(self.error("exceeded max recursion depth at".into()));
        }
        let (mut out, mut seen_fields, mut seen_oneofs) = (Vec::new(), Vec::new(), Vec::new());
        while self.advance()? != "}" {
            let name = unquote(self.token()).ok_or_else(|| self.error("invalid field name".into()))?;
            let field =
                descriptor.get_field_by_json_name(&name).or_else(|| descriptor.get_field_by_name(&name));
            let Some(field) = field else {
                self.skip_value()?;
                continue;
            };
            if seen_fields.contains(&field.number()) {
                return Err(self.error("duplicate field".into()));
            }
            seen_fields.push(field.number());
            if self.advance()? == "null" {
                continue;
            }
            if let Some(oneof) = field.containing_oneof() {
                if seen_oneofs.contains(&oneof) {
                    return Err(
                        self.error(format!("oneof {} is already set, so {name} cannot be", oneof.name()))
                    );
                }
                seen_oneofs.push(oneof);
            }
            if field.is_list() {
                self.expect("[")?;
                while self.advance()? != "]" {
                    self.value(&field, depth, &mut out)?;
                }
            } else {
                self.value(&field, depth, &mut out)?;
            }
        }
        Ok(out)
    }

    /// Appends the value that starts at the current token to `out`, as one occurrence of `field`.
    fn value(&mut self, field: &FieldDescriptor, depth: usize, out: &mut Vec<u8>) -> Result<(), JsonError> {
        let (kind, token) = (field.kind(), self.token());
        let (type_name, value) = match &kind {
            Kind::Message(nested) => ("message", Some(WireValue::Bytes(self.message(nested, depth + 1)?))),
            Kind::String => ("string", unquote(token).map(|text| WireValue::Bytes(text.into_owned().into()))),
            Kind::Bytes => ("bytes", unquote(token).and_then(decode_base64).map(WireValue::Bytes)),
            Kind::Bool => ("bool", token.parse::<bool>().ok().map(|value| WireValue::Number(value.into()))),
            Kind::Int64 => ("int64", integer::<i64>(token)),
            Kind::Uint64 => ("uint64", integer::<u64>(token)),
            Kind::Enum(names) => match unquote(token).map(|name| names.get_value_by_name(&name)) {
                Some(Some(value)) => ("enum", Some(WireValue::Number(value.number() as u64))),
                Some(None) => return Ok(()),
                None => ("enum", integer::<i32>(token)),
            },
            // A test checks that no request has a field of another type.
            _ => ("unsupported", None),
        };
        let invalid = || self.error(format!("invalid value for {type_name} field {}:", field.json_name()));
        let keeps_default = field.is_list() || field.supports_presence();
        match value.ok_or_else(invalid)? {
            WireValue::Number(number) if number != 0 || keeps_default => {
                encode_key(field.number(), WireType::Varint, out);
                encode_varint(number, out);
            }
            WireValue::Bytes(bytes) if !bytes.is_empty() || keeps_default => {
                encode_key(field.number(), WireType::LengthDelimited, out);
                encode_varint(bytes.len() as u64, out);
                out.extend_from_slice(&bytes);
            }
            _ => {}
        }
        Ok(())
    }
}

/// The value of one field on the wire.
enum WireValue {
    Number(u64),
    Bytes(Vec<u8>),
}

/// Returns the contents of a string token, or `None` for any other token and for an unpaired surrogate.
fn unquote(token: &str) -> Option<Cow<'_, str>> {
    let contents = token.strip_prefix('"')?.strip_suffix('"')?;
    if contents.contains('\\') {
        serde_json::from_str(token).ok().map(Cow::Owned)
    } else {
        Some(contents.into())
    }
}

/// Decodes standard or URL-safe base64. Line breaks are ignored, and padding is optional but must be complete.
///
/// etcd expects padding exactly if the length with the line breaks is a multiple of four, so it accepts wrapped
/// text only by chance. This function accepts all of it.
fn decode_base64(mut text: Cow<'_, str>) -> Option<Vec<u8>> {
    const UNPADDED: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone);
    static STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, UNPADDED);
    static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, UNPADDED);
    // Only a string with escapes can contain a line break, and such a string has already been copied.
    if let Cow::Owned(text) = &mut text {
        text.retain(|character| !matches!(character, '\r' | '\n'));
    }
    let without_padding = text.strip_suffix("==").or_else(|| text.strip_suffix('='));
    let digits = without_padding.filter(|_| text.len().is_multiple_of(4)).unwrap_or(&text);
    STANDARD.decode(digits).or_else(|_| URL_SAFE.decode(digits)).ok()
}

/// Converts a JSON number, or a string that contains one, without rounding it. Returns `None` unless it is an
/// integer in the range of `T`. It may be written with a fraction and an exponent, like `1.5e3`.
fn integer<T: TryFrom<i128>>(token: &str) -> Option<WireValue> {
    let text = unquote(token).unwrap_or(token.into());
    let unsigned = text.strip_prefix('-').unwrap_or(&text);
    let is_number = unsigned.starts_with(|first: char| first.is_ascii_digit());
    if !is_number || value_len(text.as_bytes()) != Ok(Some(text.len())) {
        return None;
    }
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some(WireValue::Number(0));
    }
    let zeros = i64::from(exponent.parse::<i32>().ok()?) + whole.len() as i64 - significant.len() as i64;
    let magnitude =
        significant.parse::<i128>().ok()?.checked_mul(10i128.checked_pow(zeros.try_into().ok()?)?)?;
    let number = if text.starts_with('-') { -magnitude } else { magnitude };
    T::try_from(number).ok().map(|_| WireValue::Number(number as u64))
}
