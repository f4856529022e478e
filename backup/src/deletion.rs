//! The only calls that delete or replace an object of a target.
//!
//! As in [`storage::deletion`], each function takes the [`Evidence`] that the object is not the last good copy, and
//! checks that this kind of evidence can apply to it. `cargo xtask tidy` rejects such calls in other modules.

use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{MultipartId, MultipartUpload, ObjectStore, ObjectStoreExt, Result};
pub(crate) use storage::deletion::{Evidence, remove_file};

/// The folder in which each unfinished multipart upload to S3 has an object that holds its ID.
pub(crate) const UPLOADS: &str = "unfinished-uploads";

/// Returns whether `evidence` can justify the deletion of the object at `location`.
fn applies_to(evidence: Evidence, location: &Path) -> bool {
    match evidence {
        Evidence::NoUserData => location.as_ref().rsplit('/').nth(2) == Some(UPLOADS),
        Evidence::VerifiedSnapshot | Evidence::Operator => true,
        _ => false,
    }
}

/// Deletes an object. It is not an error if the object does not exist.
pub(crate) async fn remove(store: &dyn ObjectStore, location: &Path, evidence: Evidence) -> Result<()> {
    assert!(applies_to(evidence, location), "{evidence:?} does not justify the deletion of {location}");
    match store.delete(location).await {
        Err(object_store::Error::NotFound { .. }) => Ok(()),
        result => result,
    }
}

/// Writes an object, and replaces one that exists.
pub(crate) async fn replace(
    store: &dyn ObjectStore,
    location: &Path,
    bytes: Bytes,
    evidence: Evidence,
) -> Result<()> {
    assert!(applies_to(evidence, location), "{evidence:?} does not justify the replacement of {location}");
    store.put(location, bytes.into()).await.map(drop)
}

/// Checks the evidence for a step of an upload in parts, which cannot be made conditional. Only snapshots are written
/// in that way. Their names hold their time and checksum, so an upload can replace only an earlier attempt.
fn check_upload(location: &Path, evidence: Evidence) {
    let is_snapshot = location.filename().is_some_and(|name| name.starts_with("snapshot-"));
    assert!(
        is_snapshot && evidence == Evidence::UnfinishedCopy,
        "{evidence:?} does not justify the replacement of {location}"
    );
}

/// Begins to write a snapshot to a directory.
pub(crate) async fn begin_upload(
    store: &dyn ObjectStore,
    location: &Path,
    evidence: Evidence,
) -> Result<Box<dyn MultipartUpload>> {
    check_upload(location, evidence);
    store.put_multipart(location).await
}

/// Joins the parts of a snapshot in S3.
pub(crate) async fn complete_upload(
    s3: &AmazonS3,
    location: &Path,
    id: &MultipartId,
    parts: Vec<PartId>,
    evidence: Evidence,
) -> Result<()> {
    check_upload(location, evidence);
    s3.complete_multipart(location, id, parts).await.map(drop)
}

/// Discards the parts of an upload to S3. An object that has been completed is not affected.
pub(crate) async fn abort_upload(
    s3: &AmazonS3,
    location: &Path,
    id: &MultipartId,
    _: Evidence,
) -> Result<()> {
    s3.abort_multipart(location, id).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_and_segments_are_never_deleted_as_markers() {
        for path in
            ["a/chain-000001/snapshot-x", "unfinished-uploads/a/chain-000001/changes-x"].map(Path::from)
        {
            assert!(!applies_to(Evidence::NoUserData, &path) && !applies_to(Evidence::UnfinishedCopy, &path));
        }
        assert!(applies_to(Evidence::NoUserData, &"a/unfinished-uploads/chain-000001/snapshot-x".into()));
    }
}
