//! Tells the replica thread which writes concern the watchers of another thread.
//!
//! Waking a thread costs more than a write does, and most writes concern only a few of the threads. A thread that sleeps
//! through a write loses nothing: it matches that record like any other when it next runs.

use std::sync::Arc;

use super::keys::Keys;

/// The writes for which a thread must be woken. The default is none, which suits a thread without watchers.
#[derive(Clone, Debug, Default)]
pub struct Interest(Scope);

#[derive(Clone, Debug, Default)]
enum Scope {
    #[default]
    Nothing,
    Keys(Arc<[Keys]>),
    Everything,
}

impl Interest {
    /// The interest in every write.
    pub(super) const EVERYTHING: Interest = Interest(Scope::Everything);

    /// Creates the interest in the writes to `keys`.
    pub(super) fn of(keys: Arc<[Keys]>) -> Interest {
        Interest(if keys.is_empty() { Scope::Nothing } else { Scope::Keys(keys) })
    }

    /// Returns whether the thread has no watchers.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self.0, Scope::Nothing)
    }

    /// Returns whether the thread must be woken for a write to `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match &self.0 {
            Scope::Nothing => false,
            Scope::Keys(all) => all.iter().any(|keys| keys.contains(key)),
            Scope::Everything => true,
        }
    }

    /// Returns whether `other` is a clone of this interest, without comparing any keys.
    pub(crate) fn is_same(&self, other: &Interest) -> bool {
        match (&self.0, &other.0) {
            (Scope::Keys(keys), Scope::Keys(other)) => Arc::ptr_eq(keys, other),
            (Scope::Nothing, Scope::Nothing) | (Scope::Everything, Scope::Everything) => true,
            _ => false,
        }
    }
}
