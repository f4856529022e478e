//! A pool of buffers for new history chunks.
//!
//! The first access to newly allocated memory causes a page fault, which takes up to 10 us per page in a
//! virtual machine. To avoid that cost, new chunks reuse the buffers of chunks that have left the cache.

use bytes::Bytes;
use storage::pager;

/// Number of pooled buffers at which recycled ones are released instead.
const BUFFERS_MAX: usize = 16;

/// Chunk-sized buffers whose memory has been used before.
#[derive(Debug)]
pub(super) struct BufferPool {
    chunk_bytes: usize,
    /// Frontend threads may still be reading some of these buffers.
    buffers: Vec<Bytes>,
}

impl BufferPool {
    pub(super) fn new(chunk_bytes: usize) -> BufferPool {
        BufferPool { chunk_bytes, buffers: Vec::new() }
    }

    /// Returns a pooled buffer with arbitrary contents, or an unallocated one if none is free.
    pub(super) fn take(&mut self) -> Vec<u8> {
        let free = self.buffers.iter().rposition(Bytes::is_unique);
        free.map_or_else(Vec::new, |at| self.buffers.remove(at).into())
    }

    /// Takes the buffer of a chunk that has left the cache. `bytes` is the start of a buffer of `buffer_bytes`.
    ///
    /// The buffer is pooled if it has the standard size and the pool has space. Otherwise it is released to
    /// the operating system.
    pub(super) fn recycle(&mut self, bytes: Bytes, buffer_bytes: usize) {
        if buffer_bytes == self.chunk_bytes && self.buffers.len() < BUFFERS_MAX {
            self.buffers.push(bytes);
        } else {
            pager::free_to_os(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_reused_once_its_last_reader_is_gone() {
        let mut partly_used = vec![1; 8192];
        partly_used.truncate(4096);
        let (mut pool, reader) = (BufferPool::new(8192), Bytes::from(partly_used));
        let address = reader.as_ptr();
        pool.recycle(reader.clone(), 8192);
        assert_eq!(pool.take().capacity(), 0);
        drop(reader);
        let reused = pool.take();
        assert_eq!((reused.as_ptr(), reused.capacity()), (address, 8192));
    }
}
