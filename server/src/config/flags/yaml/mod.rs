//! Reads a YAML document with the meaning that etcd's library, go-yaml v2, gives it.
//!
//! That library follows YAML 1.1: `yes` and `off` are booleans, `010` is octal, and `<<` merges mappings. It
//! applies the entries of a mapping in order, so a repeated key replaces the earlier one, and a merge
//! replaces the keys that are written above it. `events` parses the syntax, and [`super::file`] maps the
//! result to flags.

mod events;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use events::{Event, Parser};

use super::strconv;

/// Maximum nesting of collections, with aliases expanded. The deepest setting is at level four.
const DEPTH_MAX: usize = 64;

/// Maximum number of keys and values in a file, including the copies that anchors and aliases cause. A file that
/// sets every flag has about 300. The limit is on their number because a mapping of three bytes takes about 1 KiB.
const VALUES_MAX: usize = 10_000;

/// Maximum size of the text in the copies that anchors and aliases cause.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// The prefix that `!!` stands for in a tag.
const CORE_TAG_PREFIX: &str = "tag:yaml.org,2002:";

/// The entries of a mapping, in the order in which etcd applies them to its configuration.
pub(super) type Mapping = BTreeMap<String, Value>;

/// A YAML value with its aliases and merges expanded.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Null,
    /// The type of a scalar, and its text as it was written.
    Scalar(Scalar, String),
    Sequence(Vec<Value>),
    Mapping(Mapping),
}

/// The type of a scalar.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scalar {
    Bool(bool),
    /// A whole number. This includes `1e3` and `2.0`, which etcd accepts for an integer.
    Integer(i128),
    Float,
    String,
    /// The key `<<`. Anywhere else it is an ordinary string.
    Merge,
}

/// The reason why a file is not a usable YAML document. No message quotes a value, which could be a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum YamlError {
    #[error("line {line}: {problem}")]
    Syntax { line: u64, problem: String },
    #[error("line {0}: the alias does not refer to an anchor whose value ends before it")]
    UnknownAnchor(u64),
    #[error("line {0}: the value of << must be a mapping or a list of mappings")]
    InvalidMerge(u64),
    #[error("line {0}: a key must be a string, a number or a boolean")]
    InvalidKey(u64),
    #[error("line {0}: the value does not have the type that its tag names")]
    WrongTag(u64),
    #[error("line {0}: values are nested more than {DEPTH_MAX} levels deep")]
    TooDeep(u64),
    #[error("line {0}: anchors and aliases expand to more than {COPIED_BYTES_MAX} bytes")]
    TooLarge(u64),
    #[error("line {0}: the file has more than {VALUES_MAX} keys and values, with aliases expanded")]
    TooManyValues(u64),
}

/// The first document of a file, which is the only one that etcd reads, and the parts of the file that it drops.
pub(super) struct Document {
    pub root: Value,
    /// Whether anything follows the document, apart from comments and empty documents.
    pub has_more: bool,
    /// The mappings in the root that a later entry with the same key has replaced.
    pub replaced_sections: Vec<(String, Value)>,
    /// The roots of the further documents, up to the first that is invalid.
    pub further_roots: Vec<Value>,
}

/// Parses the first document in `bytes`. The root of an empty file is null.
pub(super) fn parse(bytes: &[u8]) -> Result<Document, YamlError> {
    let mut loader = Loader {
        parser: Parser::new(bytes),
        anchors: BTreeMap::new(),
        usage: Usage::default(),
        replaced_sections: Vec::new(),
    };
    let root = loader.next_value(0)?.unwrap_or(Value::Null);
    // Reading the end of the document reports text that does not belong to the root.
    loader.parser.next_event()?;
    let replaced_sections = std::mem::take(&mut loader.replaced_sections);
    let mut further_roots = Vec::new();
    let is_rest_valid = loop {
        match loader.next_value(0) {
            Ok(Some(Value::Null)) => {}
            Ok(Some(root)) => further_roots.push(root),
            end => break end.is_ok(),
        }
    };
    Ok(Document {
        root,
        has_more: !is_rest_valid || !further_roots.is_empty(),
        replaced_sections,
        further_roots,
    })
}

struct Loader<'input> {
    parser: Parser<'input>,
    anchors: BTreeMap<String, Value>,
    usage: Usage,
    replaced_sections: Vec<(String, Value)>,
}

impl Loader<'_> {
    /// Reads a value that is inside `depth` collections. Returns `None` at the end of a collection or of the
    /// input.
    fn next_value(&mut self, depth: usize) -> Result<Option<Value>, YamlError> {
        let mut event = Event::Boundary;
        while matches!(event, Event::Boundary) {
            event = self.parser.next_event()?;
        }
        let line = self.parser.line;
        if let Event::SequenceStart { anchor: Some(name) } | Event::MappingStart { anchor: Some(name) } =
            &event
        {
            // Inside the collection, the name no longer refers to an earlier anchor.
            self.anchors.remove(name);
        }
        let (anchor, value) = match event {
            Event::Boundary | Event::EndOfInput | Event::CollectionEnd => return Ok(None),
            _ if depth > DEPTH_MAX => return Err(YamlError::TooDeep(line)),
            Event::Alias(name) => {
                let value = self.anchors.get(&name).ok_or(YamlError::UnknownAnchor(line))?;
                self.usage.count_copy(value, depth, line)?;
                (None, value.clone())
            }
            Event::Scalar { anchor, tag, text, is_plain } => {
                (anchor, scalar(tag.as_deref(), text, is_plain).ok_or(YamlError::WrongTag(line))?)
            }
            Event::SequenceStart { anchor } => {
                let items = std::iter::from_fn(|| self.next_value(depth + 1).transpose());
                (anchor, Value::Sequence(items.collect::<Result<_, _>>()?))
            }
            Event::MappingStart { anchor } => (anchor, Value::Mapping(self.mapping(depth + 1)?)),
        };
        self.usage.count_value(line)?;
        if let Some(name) = anchor {
            self.usage.count_copy(&value, depth, line)?;
            self.anchors.insert(name, value.clone());
        }
        Ok(Some(value))
    }

    fn mapping(&mut self, depth: usize) -> Result<Mapping, YamlError> {
        let mut mapping = Mapping::new();
        // Replacing what a merge has brought in is the purpose of a merge, and no mistake.
        let mut merged_keys = BTreeSet::new();
        while let Some(key) = self.next_value(depth)? {
            let line = self.parser.line;
            match (key, self.next_value(depth)?.unwrap_or(Value::Null)) {
                (Value::Scalar(Scalar::Merge, _), value) => {
                    let sources = if let Value::Sequence(sources) = value { sources } else { vec![value] };
                    // The first mapping of a list takes precedence.
                    for source in sources.into_iter().rev() {
                        let Value::Mapping(source) = source else {
                            return Err(YamlError::InvalidMerge(line));
                        };
                        merged_keys.extend(source.keys().cloned());
                        mapping.extend(source);
                    }
                }
                (Value::Scalar(_, key), value) => {
                    let was_merged = merged_keys.remove(&key);
                    if let Some(section @ Value::Mapping(_)) = mapping.insert(key.clone(), value)
                        && depth == 1
                        && !was_merged
                    {
                        self.replaced_sections.push((key, section));
                    }
                }
                _ => return Err(YamlError::InvalidKey(line)),
            }
        }
        Ok(mapping)
    }
}

/// A file's use of the limits that bound its memory.
#[derive(Default)]
struct Usage {
    values: usize,
    copied_bytes: usize,
}

impl Usage {
    fn count_value(&mut self, line: u64) -> Result<(), YamlError> {
        self.values += 1;
        if self.values > VALUES_MAX { Err(YamlError::TooManyValues(line)) } else { Ok(()) }
    }

    /// Counts a copy of `value`, and checks the limits for placing it at `depth`.
    fn count_copy(&mut self, value: &Value, depth: usize, line: u64) -> Result<(), YamlError> {
        self.count_value(line)?;
        match value {
            _ if depth > DEPTH_MAX => return Err(YamlError::TooDeep(line)),
            Value::Null => {}
            Value::Scalar(_, text) => self.copied_bytes += text.len(),
            Value::Sequence(items) => {
                items.iter().try_for_each(|item| self.count_copy(item, depth + 1, line))?
            }
            Value::Mapping(mapping) => {
                for (key, item) in mapping {
                    self.copied_bytes += key.len();
                    self.count_value(line)?;
                    self.count_copy(item, depth + 1, line)?;
                }
            }
        }
        if self.copied_bytes > COPIED_BYTES_MAX { Err(YamlError::TooLarge(line)) } else { Ok(()) }
    }
}

/// Returns the value of a scalar, or `None` if `text` is not valid for `tag`.
fn scalar(tag: Option<&str>, text: String, is_plain: bool) -> Option<Value> {
    let inferred = infer_type(&text);
    let kind = match (tag.and_then(|tag| tag.strip_prefix(CORE_TAG_PREFIX)), inferred) {
        (None, _) if tag.is_none() && is_plain => inferred,
        (Some("null"), None)
        | (Some("bool"), Some(Scalar::Bool(_)))
        | (Some("int" | "float"), Some(Scalar::Integer(_)))
        | (Some("float"), Some(Scalar::Float))
        | (Some("merge"), Some(Scalar::Merge)) => inferred,
        (Some("null" | "bool" | "int" | "float"), _) => return None,
        (Some("binary"), _) => {
            let bytes =
                base64::engine::general_purpose::STANDARD.decode(text.replace(['\r', '\n'], "")).ok()?;
            return Some(Value::Scalar(Scalar::String, String::from_utf8_lossy(&bytes).into_owned()));
        }
        (None, Some(Scalar::Merge)) if is_plain => inferred,
        _ => Some(Scalar::String),
    };
    Some(kind.map_or(Value::Null, |kind| Value::Scalar(kind, text)))
}

/// Returns the type of an unquoted scalar, or `None` for a null.
fn infer_type(text: &str) -> Option<Scalar> {
    Some(match text {
        "" | "~" | "null" | "Null" | "NULL" => return None,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => {
            Scalar::Bool(true)
        }
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => {
            Scalar::Bool(false)
        }
        "<<" => Scalar::Merge,
        _ => number(text).unwrap_or(Scalar::String),
    })
}

/// Parses a number. Integers have Go's syntax, except that underscores may be anywhere after the first
/// character.
fn number(text: &str) -> Option<Scalar> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let text = text.replace('_', "");
    let signed = strconv::parse_int(&text).map(i128::from);
    if let Ok(integer) = signed.or_else(|_| strconv::parse_uint(&text, u64::MAX).map(i128::from)) {
        return Some(Scalar::Integer(integer));
    }
    let float = text.parse::<f64>().ok().filter(|float| float.is_finite())?;
    Some(if float.fract() == 0.0 { Scalar::Integer(float as i128) } else { Scalar::Float })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn nesting_is_limited_with_and_without_aliases() {
        let nested = |depth: usize, inner: &str| format!("{}{inner}{}", "[".repeat(depth), "]".repeat(depth));
        assert!(parse(nested(DEPTH_MAX, "a").as_bytes()).is_ok());
        assert!(matches!(parse(nested(DEPTH_MAX + 1, "a").as_bytes()), Err(YamlError::TooDeep(1))));
        let aliased = format!("a: &a {}\nb: {}", nested(40, "a"), nested(40, "*a"));
        assert!(matches!(parse(aliased.as_bytes()), Err(YamlError::TooDeep(2))));
    }

    #[test]
    fn size_of_copies_is_limited() {
        let text = "x".repeat(COPIED_BYTES_MAX / 16);
        let copies = |count: usize| format!("a: &a {text}\nb: [{}]", "*a,".repeat(count - 1));
        assert!(parse(copies(16).as_bytes()).is_ok());
        assert!(matches!(parse(copies(17).as_bytes()), Err(YamlError::TooLarge(2))));
    }

    #[test]
    fn number_of_values_is_limited_with_and_without_aliases() {
        let list = |item: &str, count: usize| format!("[{}]", format!("{item},").repeat(count));
        assert!(parse(list("a", VALUES_MAX - 1).as_bytes()).is_ok());
        assert!(matches!(parse(list("a", VALUES_MAX).as_bytes()), Err(YamlError::TooManyValues(1))));
        let aliased = format!("a: &a {}\nb: {}", list("a", 100), list("*a", VALUES_MAX / 100));
        assert!(matches!(parse(aliased.as_bytes()), Err(YamlError::TooManyValues(2))));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in r#"([-a1:,&*!%|>"'#?\[\]{} \n\t\\é]|: |<<: |---\n){0,24}"#) {
            let _ = parse(text.as_bytes());
        }
    }
}
