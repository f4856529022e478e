//! Detects whether the index can be memory-mapped on a given file system.
//!
//! The pager writes pages with ordinary writes and reads them through a mapping, so writes must be visible in
//! the mapping. That holds for every local Linux file system, but not for some network and FUSE file systems.
//! The check runs once, on a scratch file, before the index is opened.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use memmap2::MmapOptions;

use super::page::PAGE_SIZE;

/// Returns whether writes to `scratch` are visible through a mapping of it.
///
/// `scratch` must be a disposable file on the file system in question, open for reading and writing. Its
/// first page is overwritten. The function blocks for a few system calls, and returns `false` if the file
/// cannot be mapped.
///
/// # Errors
///
/// Returns an error if the file cannot be written.
pub fn is_coherent(scratch: &File) -> io::Result<bool> {
    scratch.write_all_at(&[0x11; PAGE_SIZE], 0)?;
    // SAFETY: No other code writes or truncates the scratch file. The mapping is accessed only through
    // volatile reads of single bytes, so the write below does not invalidate any reference.
    let Ok(mapping) = (unsafe { MmapOptions::new().len(PAGE_SIZE).map(scratch) }) else {
        return Ok(false);
    };
    let mapping_contains = |byte| {
        // SAFETY: Both addresses are inside the mapping, which is one page long and backed by the file.
        [0, PAGE_SIZE - 1].iter().all(|at| unsafe { mapping.as_ptr().add(*at).read_volatile() } == byte)
    };
    if !mapping_contains(0x11) {
        return Ok(false);
    }
    scratch.write_all_at(&[0xee; PAGE_SIZE], 0)?;
    Ok(mapping_contains(0xee))
}

#[cfg(all(test, not(miri)))]
mod tests {
    use super::*;
    use crate::deletion::{self, Evidence};

    #[test]
    fn temporary_directory_supports_coherent_mappings() {
        let path = std::env::temp_dir().join(format!("kontiki-coherent-{}", std::process::id()));
        let options = File::options().read(true).write(true).create(true).truncate(true).clone();
        let file = options.open(&path).unwrap();
        deletion::remove_file(&path, Evidence::NoUserData).unwrap();
        assert!(is_coherent(&file).unwrap());
    }
}
