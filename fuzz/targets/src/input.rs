//! Parses a fuzz input into numbers and edits. Reading never fails: numbers past the end of the input are
//! zero.

/// The unread part of a fuzz input.
#[derive(Clone, Copy, Debug)]
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    /// Reads one byte, or returns zero if the input is exhausted.
    pub fn byte(&mut self) -> u8 {
        let Some((&byte, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        byte
    }

    /// Reads a little-endian `u16`.
    pub fn u16(&mut self) -> u16 {
        u16::from_le_bytes([self.byte(), self.byte()])
    }

    /// Reads `len` bytes, or all remaining bytes if there are fewer.
    pub fn bytes(&mut self, len: usize) -> &'a [u8] {
        let (head, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        head
    }

    /// Returns whether the input is exhausted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// An instruction to overwrite a few bytes of a file or page.
#[derive(Clone, Copy, Debug)]
pub struct Edit<'a> {
    /// The number of the file or page to change. Each target defines the numbering.
    pub part: u8,
    /// The byte offset within that file or page.
    pub offset: u16,
    /// The replacement bytes, at most 15.
    pub bytes: &'a [u8],
}

impl<'a> Input<'a> {
    /// Reads the next edit, or returns `None` if the input is exhausted.
    ///
    /// An edit is encoded as its part (1 byte), its offset (2 bytes), its length (1 byte, modulo 16) and its
    /// bytes.
    pub fn edit(&mut self) -> Option<Edit<'a>> {
        if self.is_empty() {
            return None;
        }
        let (part, at, len) = (self.byte(), self.u16(), self.byte() % 16);
        Some(Edit { part, offset: at, bytes: self.bytes(len.into()) })
    }
}

impl Edit<'_> {
    /// Encodes the edit in the format that [`Input::edit`] reads.
    ///
    /// # Panics
    ///
    /// Panics if the edit has more than 15 bytes.
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.bytes.len() < 16, "an edit holds at most 15 bytes, not {}", self.bytes.len());
        let [low, high] = self.offset.to_le_bytes();
        [&[self.part, low, high, self.bytes.len() as u8][..], self.bytes].concat()
    }

    /// Overwrites bytes of `target`. Any part of the edit that lies beyond the end of `target` is ignored.
    pub fn apply(&self, target: &mut [u8]) {
        let at = usize::from(self.offset).min(target.len());
        let len = self.bytes.len().min(target.len() - at);
        target[at..at + len].copy_from_slice(&self.bytes[..len]);
    }
}
