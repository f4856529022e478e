//! HPACK, the header compression of HTTP/2 (RFC 7541).
//!
//! The [`Decoder`] implements the whole specification (static table, dynamic table and Huffman coding) with
//! bounded memory. The [`Encoder`] does only what a gRPC server needs: it adds the three header fields that
//! every successful response repeats to the peer's dynamic table, and sends other fields as literals or
//! static table references.
//!
//! This module classifies header names (see [`FieldName`]) but does not check which headers a request must or
//! must not have. [`crate::h2`] does that.

pub mod decode;
pub mod dynamic_table;
pub mod encode;
pub mod field;
pub mod huffman;
pub mod static_table;

pub use decode::{DecodeError, Decoder};
pub use encode::Encoder;
pub use field::{FieldList, FieldName};

/// Maximum size of the dynamic table in each direction. This is the HTTP/2 default, which Kontiki never
/// changes.
pub const TABLE_SIZE_BYTES_MAX: usize = 4096;

/// Overhead added to the length of its name and value when the size of an entry is computed (RFC 7541 §4.1).
pub const ENTRY_OVERHEAD_BYTES: usize = 32;
