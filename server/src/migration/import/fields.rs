//! Reads single fields of etcd's internal protobuf messages, for which Kontiki has no generated types.
//!
//! As in protobuf, an absent field is zero or empty, and the last occurrence of a field counts.

use net::pb::wire::{Fields, Malformed, Tag};

/// Calls `read` for each occurrence of the field `number`. It must consume the value.
fn for_each<'a>(
    message: &'a [u8],
    number: i32,
    mut read: impl FnMut(&mut Fields<'a>, Tag) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let mut fields = Fields::new(message, "record");
    while let Some(tag) = fields.next_tag()? {
        if tag.number == number { read(&mut fields, tag) } else { fields.skip(tag) }?;
    }
    Ok(())
}

/// Returns the integer field `number`.
pub(super) fn integer(message: &[u8], number: i32) -> Result<u64, Malformed> {
    let mut value = 0;
    for_each(message, number, |fields, tag| fields.int64(tag, "integer").map(|found| value = found as u64))?;
    Ok(value)
}

/// Returns the field `number`, which holds bytes, a string or a message.
pub(super) fn bytes(message: &[u8], number: i32) -> Result<&[u8], Malformed> {
    let mut value: &[u8] = &[];
    for_each(message, number, |fields, tag| fields.bytes(tag, "bytes").map(|found| value = found))?;
    Ok(value)
}

/// Returns the repeated integer field `number`, which must not be packed.
pub(super) fn integer_list(message: &[u8], number: i32) -> Result<Vec<u64>, Malformed> {
    let mut list = Vec::new();
    for_each(message, number, |fields, tag| fields.int64(tag, "integer").map(|item| list.push(item as u64)))?;
    Ok(list)
}

/// Returns the repeated field `number`, which holds bytes, strings or messages.
pub(super) fn bytes_list(message: &[u8], number: i32) -> Result<Vec<&[u8]>, Malformed> {
    let mut list = Vec::new();
    for_each(message, number, |fields, tag| fields.bytes(tag, "bytes").map(|item| list.push(item)))?;
    Ok(list)
}
