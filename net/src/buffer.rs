//! Reuses the small buffers that each stream has.

/// Empties `buffer`, and frees it if its capacity exceeds `retained_bytes_max`.
///
/// Shrinking the buffer would leave a small block in front of the freed memory, which is then too short for the next
/// message of the same length. With thousands of streams, such gaps double the size of the heap.
#[inline]
pub(crate) fn recycle(buffer: &mut Vec<u8>, retained_bytes_max: usize) {
    if buffer.capacity() > retained_bytes_max {
        *buffer = Vec::new();
    } else {
        buffer.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_buffer_is_kept_and_large_buffer_is_freed_completely() {
        for (len, capacity) in [(512, 512), (513, 0)] {
            let mut buffer = vec![1; len];
            recycle(&mut buffer, 512);
            assert_eq!((buffer.len(), buffer.capacity()), (0, capacity));
        }
    }
}
