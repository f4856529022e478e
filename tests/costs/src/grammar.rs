//! Generates and mutates protobuf messages from their descriptors.
//!
//! A message is a tree of [`Field`]s, each of which is encoded a number of times. One mutation can therefore fill a
//! request with copies of any part of it. Nothing here knows what a method does with its fields.

use std::fmt;

use net::pb::wire::{LEN, put_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use rand_pcg::Pcg64Mcg;
use rand_pcg::rand_core::{Rng as _, SeedableRng};

use crate::store::{NUMBERS, WORDS, serial};

/// The numbers of copies of a field. The largest one fills any message.
const COPIES: [usize; 9] = [1, 2, 4, 8, 12, 16, 32, 200, 1 << 16];

/// The numbers of bytes that are appended to a text.
const PADDINGS: [usize; 5] = [0, 0, 100, 1000, 3000];

/// The depth below which a new message gets no further messages.
const NEW_DEPTH_MAX: usize = 4;

/// A field number that no message defines, and whose tag takes one byte.
const UNKNOWN_NUMBER: u32 = 15;

/// A seeded source of choices.
pub(crate) struct Random(Pcg64Mcg);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(Pcg64Mcg::seed_from_u64(seed))
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.0.next_u64() % bound as u64) as usize
    }

    pub(crate) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }
}

/// The part of one candidate that has been encoded so far.
#[derive(Clone, Copy, Default)]
pub(crate) struct Encoded {
    /// The number of texts that have got a serial.
    serials: usize,
    /// The number of fields at all levels.
    pub fields: usize,
}

/// A message that need not be valid.
#[derive(Clone)]
pub(crate) struct Message {
    descriptor: MessageDescriptor,
    fields: Vec<Field>,
}

#[derive(Clone)]
struct Field {
    number: u32,
    value: Value,
    copies: usize,
}

#[derive(Clone)]
enum Value {
    Number(i64),
    /// One of [`WORDS`], and the number of bytes that are appended to it.
    Text(&'static str, usize),
    Message(Message),
    /// A wire type, and the bytes that follow the tag whether or not they suit it.
    Raw(u8, Vec<u8>),
}

impl Message {
    /// Returns a message that has a fair chance of being valid.
    pub(crate) fn new(descriptor: MessageDescriptor, random: &mut Random) -> Message {
        Message::at_depth(descriptor, 0, random)
    }

    fn at_depth(descriptor: MessageDescriptor, depth: usize, random: &mut Random) -> Message {
        let (mut fields, mut has_text) = (Vec::new(), false);
        let choices: Vec<_> = descriptor.oneofs().map(|oneof| random.below(oneof.fields().len())).collect();
        for field in descriptor.fields() {
            let is_chosen = |(oneof, choice): (prost_reflect::OneofDescriptor, &usize)| {
                oneof.fields().nth(*choice).is_some_and(|chosen| chosen == field)
            };
            let is_present = match field.kind() {
                _ if field.containing_oneof().is_some() => descriptor.oneofs().zip(&choices).any(is_chosen),
                Kind::Message(_) => depth < NEW_DEPTH_MAX && !random.one_in(3),
                // The first text is usually a key or a name, without which a request is rejected at once.
                Kind::Bytes | Kind::String => !std::mem::replace(&mut has_text, true) || random.one_in(2),
                _ => random.one_in(descriptor.fields().len().div_ceil(2)),
            };
            if is_present {
                fields.push(Field::new(&field, depth, random));
            }
        }
        Message { descriptor, fields }
    }

    /// Changes this message or one of those inside it.
    pub(crate) fn mutate(&mut self, random: &mut Random) {
        let mut target = random.below(self.message_count());
        self.mutate_nth(&mut target, random);
    }

    fn message_count(&self) -> usize {
        let count =
            |field: &Field| if let Value::Message(inner) = &field.value { inner.message_count() } else { 0 };
        1 + self.fields.iter().map(count).sum::<usize>()
    }

    /// Mutates the message that follows `skipped` others in preorder. Returns `false` if there are too few.
    fn mutate_nth(&mut self, skipped: &mut usize, random: &mut Random) -> bool {
        if *skipped == 0 {
            self.mutate_fields(random);
            return true;
        }
        *skipped -= 1;
        self.fields.iter_mut().any(|field| match &mut field.value {
            Value::Message(inner) => inner.mutate_nth(skipped, random),
            _ => false,
        })
    }

    fn mutate_fields(&mut self, random: &mut Random) {
        let known: Vec<_> = self.descriptor.fields().collect();
        let (len, at) = (self.fields.len(), random.below(self.fields.len().max(1)));
        match random.below(10) {
            0..=3 if len > 0 => self.fields[at].copies = random.pick(&COPIES),
            4 if len > 0 => drop(self.fields.remove(at)),
            5 if len > 0 => match &mut self.fields[at].value {
                Value::Text(_, padding) if random.one_in(2) => *padding = random.pick(&PADDINGS),
                Value::Text(word, _) => *word = random.pick(&WORDS),
                Value::Number(number) => *number = random.pick(&NUMBERS),
                Value::Message(inner) => inner.fields.clear(),
                Value::Raw(_, bytes) => drop(bytes.pop()),
            },
            6 if self.nest(random) => {}
            0..=8 if !known.is_empty() => {
                let field = Field::new(&random.pick(&known), NEW_DEPTH_MAX / 2, random);
                let copies = if random.one_in(2) { 1 } else { random.pick(&COPIES) };
                self.fields.insert(random.below(len + 1), Field { copies, ..field });
            }
            _ => {
                let is_known = !known.is_empty() && random.one_in(3);
                let number = if is_known { random.pick(&known).number() } else { UNKNOWN_NUMBER };
                let field = Field { number, value: Value::raw(number, random), copies: random.pick(&COPIES) };
                self.fields.insert(random.below(len + 1), field);
            }
        }
    }

    /// Wraps this message in several others of its type. Returns `false` if its type cannot contain itself.
    fn nest(&mut self, random: &mut Random) -> bool {
        let mut paths = Vec::new();
        for (outer, middle) in inner_messages(&self.descriptor) {
            let back = inner_messages(&middle).filter(|(_, inner)| *inner == self.descriptor);
            paths.extend(back.map(|(inner, _)| (outer, middle.clone(), inner)));
        }
        if paths.is_empty() {
            return false;
        }
        let (outer, middle, inner) = random.pick(&paths);
        let only = |number, message| vec![Field { number, value: Value::Message(message), copies: 1 }];
        for _ in 0..random.pick(&[1, 1, 2, 8, 16]) {
            let wrapped =
                Message { descriptor: self.descriptor.clone(), fields: std::mem::take(&mut self.fields) };
            self.fields = only(outer, Message { descriptor: middle.clone(), fields: only(inner, wrapped) });
        }
        true
    }

    /// Encodes as many of the fields as fit in `len_max` bytes.
    pub(crate) fn encode(&self, len_max: usize, total: &mut Encoded) -> Vec<u8> {
        let mut out = Vec::new();
        for field in &self.fields {
            let mut left = field.copies;
            while left > 0 {
                let (before, room) = (*total, len_max - out.len());
                let encoded = field.encode(room, total);
                // Copies without a serial are equal, and need not be encoded one by one.
                let count =
                    (room / encoded.len()).min(if total.serials == before.serials { left } else { 1 });
                out.extend_from_slice(&encoded.repeat(count));
                total.fields = before.fields + count * (1 + total.fields - before.fields);
                left = if count == 0 { 0 } else { left - count };
            }
        }
        out
    }
}

/// Iterates over the numbers and types of the fields of a message that are messages themselves.
fn inner_messages(descriptor: &MessageDescriptor) -> impl Iterator<Item = (u32, MessageDescriptor)> {
    descriptor.fields().filter_map(|field| Some((field.number(), field.kind().as_message()?.clone())))
}

impl Field {
    fn new(descriptor: &FieldDescriptor, depth: usize, random: &mut Random) -> Field {
        let value = match descriptor.kind() {
            Kind::Message(inner) => Value::Message(Message::at_depth(inner, depth + 1, random)),
            Kind::Bytes | Kind::String => Value::Text(random.pick(&WORDS), 0),
            Kind::Enum(values) => Value::Number(random.below(values.values().len()) as i64),
            Kind::Bool => Value::Number(1),
            _ => Value::Number(random.pick(&NUMBERS)),
        };
        Field { number: descriptor.number(), value, copies: 1 }
    }

    /// Encodes one copy. Only a message is shortened to `room` bytes.
    fn encode(&self, room: usize, total: &mut Encoded) -> Vec<u8> {
        let (mut out, tag) = (Vec::new(), u64::from(self.number) << 3);
        let content = match &self.value {
            Value::Number(number) => {
                put_varint(&mut out, tag);
                put_varint(&mut out, *number as u64);
                return out;
            }
            Value::Raw(wire_type, bytes) => {
                put_varint(&mut out, tag | u64::from(*wire_type));
                out.extend_from_slice(bytes);
                return out;
            }
            Value::Text(word, padding) => {
                let mut text = word.as_bytes().to_vec();
                if let Some((head, tail)) = word.split_once('#') {
                    text = [head.as_bytes(), &serial(total.serials), tail.as_bytes()].concat();
                    total.serials += 1;
                }
                [text, vec![b'z'; *padding]].concat()
            }
            // A tag and a length take at most four bytes.
            Value::Message(inner) => inner.encode(room.saturating_sub(4), total),
        };
        put_varint(&mut out, tag | u64::from(LEN));
        put_varint(&mut out, content.len() as u64);
        out.extend_from_slice(&content);
        out
    }
}

impl Value {
    /// Returns a value of any wire type. It is well-formed, unless that type is undefined or ends a group.
    fn raw(number: u32, random: &mut Random) -> Value {
        let wire_type = random.pick(&[0, 0, 1, LEN, LEN, 3, 3, 4, 5, 6]);
        let mut bytes = Vec::new();
        match wire_type {
            0 => put_varint(&mut bytes, random.pick(&NUMBERS) as u64),
            1 => bytes = vec![0; 8],
            // Zeroes are also a packed list of numbers.
            LEN => {
                let len = random.pick(&PADDINGS);
                put_varint(&mut bytes, len as u64);
                bytes.resize(bytes.len() + len, 0);
            }
            3 => put_varint(&mut bytes, u64::from(number) << 3 | 4),
            5 => bytes = vec![0; 4],
            _ => {}
        }
        Value::Raw(wire_type, bytes)
    }
}

/// Lists the fields as `number*copies: value`.
impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for Field { number, value, copies } in &self.fields {
            write!(f, " {number}*{copies}: ")?;
            match value {
                Value::Number(number) => write!(f, "{number}")?,
                Value::Text(word, padding) => write!(f, "{word:?}+{padding}")?,
                Value::Message(inner) => write!(f, "{inner}")?,
                Value::Raw(wire_type, bytes) => write!(f, "type {wire_type} of {} bytes", bytes.len())?,
            }
        }
        f.write_str(" }")
    }
}
