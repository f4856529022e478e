//! The progress that verifying, exporting and salvaging a data directory report to their caller.

/// How far an offline tool has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageProgress {
    /// A description of the current stage, such as `checking the history`.
    pub stage: &'static str,
    /// The amount of work done in this stage, in the same unit as `total`.
    pub done: u64,
    /// The amount of work in this stage, or 0 if it is not known.
    pub total: u64,
}

/// A callback that receives progress. It is called often, so it must limit its own output.
pub type OnProgress<'a> = &'a mut dyn FnMut(StageProgress);
