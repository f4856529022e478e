//! Copies of a directory tree in memory.
//!
//! Most of a member's directory is preallocated and holds zeroes. An [`Image`] keeps only the other blocks
//! and restores its files as sparse files, so that hundreds of copies cost little time and disk space.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

/// The size of a WAL block, a history block and an index page, in bytes.
pub(super) const BLOCK_BYTES: u64 = 4096;

/// The contents of one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contents {
    len: u64,
    /// The blocks that are not all zeroes, by their offset.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl Contents {
    pub(super) fn read(path: &Path) -> io::Result<Contents> {
        const ZEROES: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];
        const READ_BYTES: u64 = 64 * BLOCK_BYTES;
        let file = File::open(path)?;
        let mut contents = Contents { len: 0, blocks: BTreeMap::new() };
        let mut buffer = Vec::with_capacity(READ_BYTES as usize);
        while (&file).take(READ_BYTES).read_to_end(&mut buffer)? > 0 {
            for block in buffer.chunks(BLOCK_BYTES as usize) {
                if *block != ZEROES[..block.len()] {
                    contents.blocks.insert(contents.len, block.to_vec());
                }
                contents.len += block.len() as u64;
            }
            buffer.clear();
        }
        Ok(contents)
    }

    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let file = File::create(path)?;
        file.set_len(self.len)?;
        self.blocks.iter().try_for_each(|(&offset, block)| file.write_all_at(block, offset))
    }

    /// Returns the block with the given number, or `None` if it is all zeroes or beyond the end.
    pub(super) fn block(&self, number: u64) -> Option<&[u8]> {
        self.blocks.get(&(number * BLOCK_BYTES)).map(Vec::as_slice)
    }

    /// Returns the offsets of `text` in ascending order, except where it spans two blocks.
    pub(super) fn find<'a>(&'a self, text: &'a str) -> impl Iterator<Item = u64> + 'a {
        let text = text.as_bytes();
        self.blocks.iter().flat_map(move |(&offset, block)| {
            let matches = move |&at: &usize| block[at] == text[0] && block[at..].starts_with(text);
            (0..block.len()).filter(matches).map(move |at| offset + at as u64)
        })
    }
}

/// The files and directories below a directory, by their relative path. A directory has no contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Image(BTreeMap<PathBuf, Option<Contents>>);

impl Image {
    /// Copies everything below `root`. Files that a running server renames or deletes meanwhile are left out.
    pub(super) fn capture(root: &Path) -> io::Result<Image> {
        let mut image = Image::default();
        let mut dirs = vec![PathBuf::new()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(root.join(&dir))? {
                let entry = entry?;
                let path = dir.join(entry.file_name());
                if entry.file_type()?.is_dir() {
                    dirs.push(path.clone());
                    image.0.insert(path, None);
                    continue;
                }
                match Contents::read(&entry.path()) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    contents => drop(image.0.insert(path, Some(contents?))),
                }
            }
        }
        Ok(image)
    }

    /// Writes the file or directory `part` to its place below `root`. An empty `part` selects everything.
    pub(super) fn restore(&self, root: &Path, part: &Path) -> io::Result<()> {
        let make_dir = |path: &Path| DirBuilder::new().recursive(true).mode(0o700).create(path);
        make_dir(root)?;
        for (path, contents) in self.0.iter().filter(|(path, _)| path.starts_with(part)) {
            match contents {
                Some(contents) => contents.write(&root.join(path))?,
                None => make_dir(&root.join(path))?,
            }
        }
        Ok(())
    }

    /// Returns the files in the order of their paths.
    pub(super) fn files(&self) -> impl Iterator<Item = (&Path, &Contents)> {
        self.0.iter().filter_map(|(path, contents)| Some((path.as_path(), contents.as_ref()?)))
    }

    pub(super) fn file(&self, path: &Path) -> Option<&Contents> {
        self.0.get(path)?.as_ref()
    }
}
