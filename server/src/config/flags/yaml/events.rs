//! A safe interface to the event parser of libyaml.
//!
//! etcd's YAML library is a port of libyaml, so both accept the same syntax. Parsers for YAML 1.2 reject some
//! files that etcd reads, such as a closing bracket at the indentation of its key.
#![expect(unsafe_code, reason = "libyaml has a C interface")]

use std::ffi::CStr;
use std::marker::PhantomData;
use std::mem::MaybeUninit;

use unsafe_libyaml_norway as unsafe_yaml;

use super::YamlError;

/// One step of the parse. Tags of collections are omitted, because etcd ignores them.
pub(super) enum Event {
    /// The beginning of the input, or the beginning or end of a document.
    Boundary,
    EndOfInput,
    Alias(String),
    Scalar {
        anchor: Option<String>,
        tag: Option<String>,
        text: String,
        is_plain: bool,
    },
    SequenceStart {
        anchor: Option<String>,
    },
    MappingStart {
        anchor: Option<String>,
    },
    CollectionEnd,
}

/// A parser that borrows its input.
pub(super) struct Parser<'input> {
    /// An initialized parser. It points to itself, so it is kept at a fixed address and used only through
    /// this pointer.
    raw: *mut unsafe_yaml::yaml_parser_t,
    /// The line of the latest event, counted from 1.
    pub line: u64,
    input: PhantomData<&'input [u8]>,
}

impl<'input> Parser<'input> {
    pub(super) fn new(input: &'input [u8]) -> Parser<'input> {
        let raw: *mut unsafe_yaml::yaml_parser_t =
            Box::into_raw(Box::<unsafe_yaml::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: `raw` is valid for writes and is initialized before it is used. `input` outlives it.
        unsafe {
            assert!(unsafe_yaml::yaml_parser_initialize(raw).ok, "cannot allocate the YAML parser");
            unsafe_yaml::yaml_parser_set_input_string(raw, input.as_ptr(), input.len() as u64);
        }
        Parser { raw, line: 1, input: PhantomData }
    }

    /// Returns the next event. After an error or the end of the input, that is [`Event::EndOfInput`].
    pub(super) fn next_event(&mut self) -> Result<Event, YamlError> {
        let mut event = MaybeUninit::<unsafe_yaml::yaml_event_t>::uninit();
        // SAFETY: The parser is initialized. A successful call initializes the event, which is deleted once,
        // after its strings have been copied. After a failure, `problem` is null or a static C string.
        unsafe {
            if !unsafe_yaml::yaml_parser_parse(self.raw, event.as_mut_ptr()).ok {
                let parser = &*self.raw;
                let problem = copy_string(parser.problem.cast()).unwrap_or_default();
                return Err(YamlError::Syntax { line: parser.problem_mark.line + 1, problem });
            }
            self.line = event.assume_init_ref().start_mark.line + 1;
            let copy = copy_event(event.assume_init_ref());
            unsafe_yaml::yaml_event_delete(event.as_mut_ptr());
            Ok(copy)
        }
    }
}

impl Drop for Parser<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` allocated and initialized the parser, and nothing uses it after this.
        unsafe {
            unsafe_yaml::yaml_parser_delete(self.raw);
            drop(Box::from_raw(self.raw.cast::<MaybeUninit<unsafe_yaml::yaml_parser_t>>()));
        }
    }
}

/// # Safety
///
/// The parser must have produced `event`, and it must not have been deleted.
unsafe fn copy_event(event: &unsafe_yaml::yaml_event_t) -> Event {
    // SAFETY: Each arm reads the member of the union that the type selects. Anchors and tags are null or C
    // strings, and the value of a scalar has `length` bytes.
    unsafe {
        match event.type_ {
            unsafe_yaml::YAML_ALIAS_EVENT => {
                Event::Alias(copy_string(event.data.alias.anchor).unwrap_or_default())
            }
            unsafe_yaml::YAML_SCALAR_EVENT => {
                let scalar = &event.data.scalar;
                let bytes = std::slice::from_raw_parts(scalar.value, scalar.length as usize);
                Event::Scalar {
                    anchor: copy_string(scalar.anchor),
                    tag: copy_string(scalar.tag),
                    text: String::from_utf8_lossy(bytes).into_owned(),
                    is_plain: scalar.plain_implicit,
                }
            }
            unsafe_yaml::YAML_SEQUENCE_START_EVENT => {
                Event::SequenceStart { anchor: copy_string(event.data.sequence_start.anchor) }
            }
            unsafe_yaml::YAML_MAPPING_START_EVENT => {
                Event::MappingStart { anchor: copy_string(event.data.mapping_start.anchor) }
            }
            unsafe_yaml::YAML_SEQUENCE_END_EVENT | unsafe_yaml::YAML_MAPPING_END_EVENT => {
                Event::CollectionEnd
            }
            unsafe_yaml::YAML_STREAM_END_EVENT | unsafe_yaml::YAML_NO_EVENT => Event::EndOfInput,
            _ => Event::Boundary,
        }
    }
}

/// # Safety
///
/// `pointer` must be null or point to a C string.
unsafe fn copy_string(pointer: *const u8) -> Option<String> {
    // SAFETY: The caller guarantees that a pointer that is not null refers to a C string.
    (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer.cast()) }.to_string_lossy().into_owned())
}
