//! Counts the instructions and the heap of this process, without using any of the server's own estimates.

/// Calls `work`. Under callgrind, its instructions are counted. Calls must not be nested.
pub(crate) fn counted<T>(work: impl FnOnce() -> T) -> T {
    let (mut work, mut result) = (Some(work), None);
    run_counted(&mut || result = work.take().map(|work| work()));
    result.expect("the work has run")
}

/// callgrind finds this function by its name, and counts only the instructions inside it.
#[inline(never)]
fn run_counted(work: &mut dyn FnMut()) {
    work();
    // This keeps the call above from becoming a jump.
    std::hint::black_box(());
}

/// The size of the heap in bytes, relative to its size when this value was created, and the number of
/// allocations since then.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Heap {
    pub current: i64,
    pub peak: i64,
    pub allocations: u64,
}

impl Heap {
    /// Calls `work`, and adds what it allocates and frees.
    pub(crate) fn track<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let mut result = None;
        let counts = allocation_counter::measure(|| result = Some(work()));
        self.peak = self.peak.max(self.current + counts.bytes_max as i64);
        self.allocations += counts.count_total;
        self.current += counts.bytes_current;
        result.expect("the work has run")
    }
}
