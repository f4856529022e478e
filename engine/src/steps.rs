//! Counts steps that no [`Budget`](crate::mvcc::scan::Budget) pays for, so that unit tests can check that a
//! request does not repeat work. Other builds count nothing.

#[cfg(test)]
thread_local!(static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });

/// Counts one step, such as decoding or visiting one item of a request.
#[inline(always)]
pub(crate) fn count() {
    #[cfg(test)]
    STEPS.set(STEPS.get() + 1);
}

/// Runs `work` and returns the number of steps that it took.
#[cfg(test)]
pub(crate) fn measure(work: impl FnOnce()) -> usize {
    let before = STEPS.get();
    work();
    STEPS.get() - before
}
