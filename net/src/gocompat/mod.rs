//! REWRITE: describe this module.

// Where members and clients are reached.
pub mod url;

// Text in double quotes, as Go prints it.
pub(crate) mod quote;

// Parameters of a URL.
pub mod query;

// What went wrong, in Go's words.
pub mod tls_errors;

// Go's notation of time spans.
pub mod duration;

pub mod os_error;
