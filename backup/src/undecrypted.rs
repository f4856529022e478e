//! Lists the objects that the given identities do not decrypt, as is normal after a change of the recipients.

use crate::catalog::{SegmentName, SnapshotName};
use crate::error::Error;
use crate::target::Target;

/// The objects that a command has had to leave out so far.
#[derive(Default)]
pub(crate) struct Undecrypted {
    /// The first and the last of each run of consecutive segments.
    segments: Vec<(SegmentName, SegmentName)>,
    snapshots: Vec<SnapshotName>,
    first_error: Option<Error>,
    has_read_any: bool,
}

impl Undecrypted {
    /// Notes the result of reading a segment, and returns `None` if an identity is missing.
    pub(crate) fn segment<T>(
        &mut self,
        name: SegmentName,
        result: Result<T, Error>,
    ) -> Option<Result<T, Error>> {
        let result = self.filter(result);
        match (&result, self.segments.last_mut()) {
            (Some(_), _) => {}
            (None, Some((_, last))) if last.chain == name.chain && name.follows(last) => *last = name,
            (None, _) => self.segments.push((name, name)),
        }
        result
    }

    /// Notes the result of reading a snapshot, and returns `None` if an identity is missing.
    pub(crate) fn snapshot<T>(
        &mut self,
        name: SnapshotName,
        result: Result<T, Error>,
    ) -> Option<Result<T, Error>> {
        let result = self.filter(result);
        self.snapshots.extend(result.is_none().then_some(name));
        result
    }

    /// Returns whether the snapshot `name` has been left out.
    pub(crate) fn contains(&self, name: &SnapshotName) -> bool {
        self.snapshots.contains(name)
    }

    fn filter<T>(&mut self, result: Result<T, Error>) -> Option<Result<T, Error>> {
        self.has_read_any |= result.is_ok();
        match result {
            Err(error) if error.is_about_an_identity() => {
                self.first_error.get_or_insert(error);
                None
            }
            result => Some(result),
        }
    }

    /// Names the snapshots and the runs of segments. Fails if the identities have been of no use at all.
    pub(crate) fn finish(self, target: &Target) -> Result<Vec<String>, Error> {
        if let Some(error) = self.first_error.filter(|_| !self.has_read_any) {
            return Err(error);
        }
        let segments = self.segments.iter().map(|(first, last)| match last.sequence - first.sequence {
            0 => target.url_of(&first.path()),
            more => {
                format!("{} segments, from {} to {}", more + 1, target.url_of(&first.path()), last.path())
            }
        });
        Ok(self.snapshots.iter().map(|name| target.url_of(&name.path())).chain(segments).collect())
    }
}
