//! Makes name resolution in a statically linked program independent of the host's C library.
//!
//! glibc loads a shared library for each source of host names in `/etc/nsswitch.conf`, even in a static
//! program. Those libraries belong to the host's release of glibc, which need not work with ours. The sources
//! `files` and `dns` have been built in since glibc 2.34, and they are also the ones that etcd's releases use.
#![expect(unsafe_code, reason = "this module calls a function of glibc")]

use std::ffi::{c_char, c_int};

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
}

/// Restricts the lookup of host names to `/etc/hosts` and DNS. Call this before any thread is started.
pub(crate) fn use_built_in_sources() {
    // SAFETY: Both arguments are static C strings, and no other thread is resolving a name. If the call
    // fails, glibc keeps the host's configuration.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}
