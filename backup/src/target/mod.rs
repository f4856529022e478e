//! Reads and writes the objects of a backup, in a directory or in S3-compatible storage.
//!
//! Every object appears whole or not at all, and is durable when the call that writes it returns.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3;
use object_store::local::LocalFileSystem;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

use crate::bucket::Bucket;
use crate::catalog::{self, AuthState, Chain, ChainEnd, SegmentName, SnapshotName};
use crate::codec::{DecodeError, Identities, Recipients};
use crate::deletion::{self, Evidence, UPLOADS};
use crate::download::{Download, file_error};
use crate::error::{Error, with_causes};
use crate::location::Location;
use crate::segment::{Header, Position, Segment, SegmentError};
use crate::spool::{Spool, unblock};
use crate::stall::StallConnector;
use crate::time::Time;

/// The size of each request with which a snapshot is written.
const PART_BYTES: u64 = 8 << 20;

/// The number of parts that S3 allows for one object. Larger snapshots use larger parts.
const PARTS_MAX: u64 = 10_000;

/// The size beyond which a snapshot is not decompressed. It is far above that of any store.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 40;

/// The number of attempts for one part or piece, before the transfer of the whole snapshot fails.
const PART_ATTEMPTS: usize = 3;

/// The number of segments that are requested at the same time.
pub(crate) const CONCURRENT_READS: usize = 8;

/// The place where a backup is stored, and the keys with which it is encrypted and decrypted.
#[derive(Clone, Debug)]
pub struct Target {
    url: String,
    store: Arc<dyn ObjectStore>,
    /// The path of the backup within `store`.
    prefix: Path,
    kind: Kind,
    recipients: Recipients,
    identities: Identities,
}

#[derive(Clone, Debug)]
enum Kind {
    Directory(PathBuf),
    S3(Bucket),
}

/// An etcd snapshot file that has yet to be turned into an object. The other fields become part of its
/// [`SnapshotName`].
pub(crate) struct SnapshotFile {
    pub spool: Spool,
    pub revision: i64,
    pub time: Time,
    pub auth: AuthState,
}

impl Target {
    fn new(url: String, store: Arc<dyn ObjectStore>, prefix: Path, kind: Kind) -> Target {
        Target {
            url,
            store,
            prefix,
            kind,
            recipients: Recipients::default(),
            identities: Identities::default(),
        }
    }

    /// Opens `s3://BUCKET/PREFIX`, `file:///PATH` or the path of an existing directory. The settings for S3 come
    /// from the `AWS_*` environment variables. This function makes no request.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidTarget`] if the URL or the settings are invalid, or the directory does not exist.
    pub fn open(url: &str) -> Result<Target, Error> {
        let invalid =
            |reason: &dyn ToString| Error::InvalidTarget { url: url.into(), reason: reason.to_string() };
        let name = url.trim_end_matches('/').to_owned();
        let (bucket, prefix) = match parse(url)? {
            Location::S3 { bucket, prefix } => (bucket, prefix),
            Location::Directory(path) => {
                let path = fs::canonicalize(path).map_err(|error| invalid(&error))?;
                let store = LocalFileSystem::new_with_prefix(&path).map_err(|error| invalid(&error))?;
                let store = Arc::new(store.with_fsync(true).with_automatic_cleanup(true));
                return Ok(Target::new(name, store, Path::default(), Kind::Directory(path)));
            }
        };
        // The default is to retry for three minutes, during which nothing would be logged.
        let retry =
            RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(10), ..RetryConfig::default() };
        let builder =
            crate::s3::configure(bucket, prefix, std::env::vars_os()).map_err(|error| invalid(&error))?;
        let bucket = Bucket::new(builder.with_retry(retry), StallConnector)
            .map_err(|error| invalid(&with_causes(&error)))?;
        let prefix = Path::parse(prefix).map_err(|error| invalid(&error))?;
        Ok(Target::new(name, Arc::new(bucket.client.clone()), prefix, Kind::S3(bucket)))
    }

    /// Opens a target like [`Target::open`], but first creates a missing directory, for its owner only.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidTarget`] if the directory cannot be created or the target cannot be opened.
    pub fn create(url: &str) -> Result<Target, Error> {
        let create = |path: &str| -> io::Result<()> {
            let path = std::path::absolute(path)?;
            let missing = path.ancestors().take_while(|dir| !dir.exists()).count();
            DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
            path.ancestors().skip(1).take(missing).try_for_each(|parent| File::open(parent)?.sync_all())
        };
        if let Location::Directory(path) = parse(url)? {
            create(path)
                .map_err(|error| Error::InvalidTarget { url: url.into(), reason: error.to_string() })?;
        }
        Target::open(url)
    }

    /// Makes the target encrypt all snapshots and segments that it writes to `recipients`, if there are any.
    pub fn with_recipients(self, recipients: Recipients) -> Target {
        Target { recipients, ..self }
    }

    /// Makes the target decrypt snapshots and segments with `identities`.
    pub fn with_identities(self, identities: Identities) -> Target {
        Target { identities, ..self }
    }

    pub(crate) fn has_recipients(&self) -> bool {
        !self.recipients.is_empty()
    }

    pub(crate) fn has_identities(&self) -> bool {
        !self.identities.is_empty()
    }

    /// Returns the URL with which the target was opened.
    pub fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn url_of(&self, path: &str) -> String {
        format!("{}/{path}", self.url)
    }

    fn locate(&self, path: &str) -> Path {
        self.prefix.parts().chain(Path::from(path).parts()).collect()
    }

    fn failure(&self, action: &'static str, path: &str) -> impl Fn(object_store::Error) -> Error + use<> {
        let object = self.url_of(path);
        move |error| Error::Target { action, object: object.clone(), error: Box::new(error) }
    }

    pub(crate) fn damaged(&self, path: &str, reason: impl ToString) -> Error {
        Error::Damaged { object: self.url_of(path), reason: reason.to_string() }
    }

    fn cannot_decrypt(&self, path: &str) -> Error {
        let object = self.url_of(path);
        if self.has_identities() { Error::WrongIdentity(object) } else { Error::MissingIdentity(object) }
    }

    fn segment_error(&self, path: &str, error: SegmentError) -> Error {
        match error {
            SegmentError::NoIdentity => self.cannot_decrypt(path),
            SegmentError::Version(_) => {
                Error::UnsupportedFormat { object: self.url_of(path), reason: error.to_string() }
            }
            _ => self.damaged(path, error),
        }
    }

    /// Returns the size of each object in `folder`, by its path within that folder.
    async fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>, Error> {
        let location = self.locate(folder);
        let objects = self.store.list(Some(&location)).map_ok(|object| {
            let path: Path = object.location.prefix_match(&location).into_iter().flatten().collect();
            (path.to_string(), object.size)
        });
        objects.try_collect().await.map_err(self.failure("list", folder))
    }

    /// Lists the folders of the chains. Others, such as `lost+found`, may be unreadable or very large.
    async fn list_chains(&self) -> Result<BTreeMap<String, u64>, Error> {
        let root =
            self.store.list_with_delimiter(Some(&self.prefix)).await.map_err(self.failure("list", ""))?;
        let mut listing = BTreeMap::new();
        for folder in
            root.common_prefixes.iter().filter_map(Path::filename).filter(|name| name.starts_with("chain-"))
        {
            listing.extend(
                self.list(folder).await?.into_iter().map(|(file, size)| (format!("{folder}/{file}"), size)),
            );
        }
        Ok(listing)
    }

    /// Returns all chains with their ends, from the oldest to the newest.
    pub(crate) async fn chains(&self) -> Result<Vec<Chain>, Error> {
        self.chains_despite(|_| false).await
    }

    /// Returns all chains like [`Target::chains`], also if the end of the newest has an error that `is_tolerated`.
    pub(crate) async fn chains_despite(&self, is_tolerated: fn(&Error) -> bool) -> Result<Vec<Chain>, Error> {
        let mut chains = self.listed_chains().await?;
        for (age, chain) in chains.iter_mut().rev().enumerate() {
            // An old chain may be archived or unreadable, which must not keep the others from being used.
            let header = self.last_header(&chain.segments).await;
            chain.read_error = header.as_ref().err().map(Error::to_string);
            let header = match header {
                Err(error) if age == 0 && !is_tolerated(&error) => return Err(error),
                header => header.unwrap_or(None),
            };
            chain.end = header.map(|Header { end, is_encrypted, .. }| ChainEnd {
                sequence: end.sequence,
                is_encrypted,
                auth: end.unwatched().auth,
                cluster_id: end.cluster_id,
                founding_id: end.founding_id,
                timeline: end.timeline(),
                revision: end.revision,
                complete: Time(end.complete_ms),
                is_last: chain.segments.last().is_some_and(|last| last.sequence == end.sequence),
            });
        }
        Ok(chains)
    }

    /// Returns the end of the last of `segments` that can be read. It needs no identity.
    pub(crate) async fn last_intact(&self, segments: &[SegmentName]) -> Result<Option<Position>, Error> {
        Ok(self.last_header(segments).await?.map(|header| header.end))
    }

    async fn last_header(&self, segments: &[SegmentName]) -> Result<Option<Header>, Error> {
        for &name in segments.iter().rev() {
            match self.header(name).await {
                Ok(header) => return Ok(Some(header)),
                Err(error) if error.is_lost() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns whether the storage reports that there is no object at `path`.
    pub(crate) async fn is_missing(&self, path: &str) -> bool {
        let location = self.locate(path);
        let probe = match self.store.head(&location).await {
            // A range is the second choice, because a storage that ignores it begins to send the whole object.
            Err(object_store::Error::Generic { .. }) => self.store.get_range(&location, 0..1).await.map(drop),
            head => head.map(drop),
        };
        matches!(probe, Err(object_store::Error::NotFound { .. }))
    }

    /// Returns all chains without their ends.
    pub(crate) async fn listed_chains(&self) -> Result<Vec<Chain>, Error> {
        let mut listing = self.list_chains().await?;
        let chains = catalog::chains(listing.clone());
        if chains.iter().all(|chain| chain.unbroken_runs().count() <= 1) {
            return Ok(chains);
        }
        // A listing may miss a segment that is created meanwhile and yet include the next one. A second listing
        // has all segments up to the last one of the first.
        let last = chains.iter().filter_map(|chain| chain.segments.last()).map(SegmentName::path).max();
        listing.extend(self.list_chains().await?.into_iter().filter(|(path, _)| Some(path) < last.as_ref()));
        Ok(catalog::chains(listing))
    }

    async fn get(&self, path: &str) -> Result<Bytes, Error> {
        let bytes = async { self.store.get(&self.locate(path)).await?.bytes().await };
        bytes.await.map_err(self.failure("read", path))
    }

    pub(crate) async fn segment(&self, name: SegmentName) -> Result<Segment, Error> {
        let path = name.path();
        Segment::parse(name, &self.get(&path).await?, &self.identities)
            .map_err(|error| self.segment_error(&path, error))
    }

    pub(crate) async fn header(&self, name: SegmentName) -> Result<Header, Error> {
        let path = name.path();
        Header::parse(name, &self.get(&path).await?).map_err(|error| self.segment_error(&path, error))
    }

    /// Compresses and encrypts a segment on another thread.
    pub(crate) async fn encode_segment(&self, segment: Segment) -> Bytes {
        let recipients = self.recipients.clone();
        unblock(move || segment.into_object(&recipients)).await
    }

    /// Reads the segments in order, several at a time.
    pub(crate) fn segments(
        &self,
        names: &[SegmentName],
    ) -> impl Stream<Item = Result<Segment, Error>> + Unpin {
        stream::iter(names).map(|&name| self.segment(name)).buffered(CONCURRENT_READS)
    }

    /// Creates an object unless it exists. Returns whether the object now has `bytes`, which is also the case if
    /// an earlier attempt succeeded but its response was lost.
    pub(crate) async fn put_new(&self, path: &str, bytes: Bytes) -> Result<bool, Error> {
        Ok(self.try_create(path, bytes.clone()).await? || self.get(path).await? == bytes)
    }

    /// Asks the storage to create an object, and returns false if it refuses because the object exists.
    pub(crate) async fn try_create(&self, path: &str, bytes: Bytes) -> Result<bool, Error> {
        let create = async |store: &dyn ObjectStore| match store
            .put_opts(&self.locate(path), bytes.clone().into(), PutMode::Create.into())
            .await
        {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failure("write", path)(error)),
        };
        match &self.kind {
            Kind::Directory(_) => create(&*self.store).await,
            Kind::S3(bucket) => bucket.write(async |s3| create(s3).await).await,
        }
    }

    /// Deletes objects in order, and passes a description of each deletion to `log`. Segments that follow each
    /// other share one description, because there are thousands.
    pub(crate) async fn remove(
        &self,
        paths: &[String],
        evidence: Evidence,
        log: &dyn Fn(&str),
    ) -> Result<(), Error> {
        let chain_of_segment =
            |path: &String| path.split_once("/changes-").map(|(chain, _)| chain.to_owned());
        let are_related = |a: &String, b: &String| {
            chain_of_segment(a).is_some() && chain_of_segment(a) == chain_of_segment(b)
        };
        for group in paths.chunk_by(are_related) {
            let (mut count, mut result) = (0, Ok(()));
            while count < group.len() && result.is_ok() {
                result = self.remove_one(&group[count], evidence).await;
                count += usize::from(result.is_ok());
            }
            match &group[..count] {
                [] => {}
                [path] => log(&format!("deleted {}", self.url_of(path))),
                [first, .., last] => {
                    log(&format!("deleted {count} segments, from {} to {last}", self.url_of(first)))
                }
            }
            result?;
        }
        Ok(())
    }

    async fn remove_one(&self, path: &str, evidence: Evidence) -> Result<(), Error> {
        deletion::remove(&*self.store, &self.locate(path), evidence)
            .await
            .map_err(self.failure("delete", path))
    }

    /// Copies a snapshot to a temporary file as an etcd snapshot file. `progress` counts up to `name.size_bytes`, half
    /// for the transfer and half for the decoding.
    pub(crate) async fn download(
        &self,
        name: &SnapshotName,
        mut progress: impl FnMut(u64),
    ) -> Result<Spool, Error> {
        let is_encrypted = name.is_encrypted;
        if is_encrypted && !self.has_identities() {
            return Err(self.cannot_decrypt(&name.path()));
        }
        let mut stored = Spool::new()?;
        self.read_stored(name, &mut stored, |done| progress(done / 2)).await?;
        let mut spool = if is_encrypted { Spool::encrypted()? } else { Spool::new()? };
        let mut input = stored.reader(|done| progress(name.size_bytes.midpoint(done)));
        match self.identities.decode(&mut input, is_encrypted, SNAPSHOT_BYTES_MAX, &mut spool) {
            Ok(()) => Ok(spool),
            Err(DecodeError::NoIdentity) => Err(self.cannot_decrypt(&name.path())),
            Err(DecodeError::System(error)) => Err(Error::TemporaryFile(error)),
            Err(reason) => Err(self.damaged(&name.path(), reason)),
        }
    }

    /// Reads the object of a snapshot as a restore does, but only verifies its checksum. That needs neither an identity
    /// nor a temporary file. `progress` receives the number of bytes read.
    pub(crate) async fn check_stored(
        &self,
        name: &SnapshotName,
        progress: impl FnMut(u64),
    ) -> Result<(), Error> {
        self.read_stored(name, &mut io::sink(), progress).await
    }

    /// Copies the object of a snapshot to `output`, and verifies the checksum in its name.
    async fn read_stored(
        &self,
        name: &SnapshotName,
        output: &mut dyn Write,
        mut progress: impl FnMut(u64),
    ) -> Result<(), Error> {
        let path = name.path();
        let (mut download, failure) =
            (Download::new(&*self.store, self.locate(&path)), self.failure("read", &path));
        let (mut hasher, mut len) = (crc32fast::Hasher::new(), 0);
        while len <= name.size_bytes
            && let Some(piece) = with_attempts(async || download.next().await.map_err(&failure)).await?
        {
            hasher.update(&piece);
            output.write_all(&piece).map_err(Error::TemporaryFile)?;
            len += piece.len() as u64;
            progress(len.min(name.size_bytes));
        }
        if (len, hasher.finalize()) == (name.size_bytes, name.checksum) {
            Ok(())
        } else {
            Err(self.damaged(&path, "its checksum does not match"))
        }
    }

    /// Compresses and encrypts a snapshot of `chain` on another thread. Returns the object and its name.
    pub(crate) async fn encode_snapshot(
        &self,
        chain: u32,
        file: SnapshotFile,
    ) -> Result<(SnapshotName, Spool), Error> {
        let SnapshotFile { spool, revision, time, auth } = file;
        let recipients = self.recipients.clone();
        let len = spool.len()?;
        let mut object = Spool::new()?;
        let encode = move || {
            recipients.encode(&mut spool.reader(drop), len, &mut object)?;
            Ok((object.checksum()?, object))
        };
        let (checksum, object) = unblock(encode).await.map_err(Error::TemporaryFile)?;
        let is_encrypted = self.has_recipients();
        let size_bytes = object.len()?;
        Ok((SnapshotName { chain, revision, time, auth, is_encrypted, checksum, size_bytes }, object))
    }

    /// Writes a snapshot. The parts are sent one at a time, which leaves bandwidth for the segments.
    pub(crate) async fn upload(&self, name: &SnapshotName, spool: &Spool) -> Result<(), Error> {
        if let Kind::S3(bucket) = &self.kind {
            return bucket.write(async |s3| self.upload_to_s3(s3, name, spool).await).await;
        }
        let path = name.path();
        let failure = self.failure("write", &path);
        // Dropping this upload removes its temporary file.
        let mut upload = deletion::begin_upload(&*self.store, &self.locate(&path), Evidence::UnfinishedCopy)
            .await
            .map_err(&failure)?;
        for part in parts(name, spool) {
            upload.put_part(part.await?.into()).await.map_err(&failure)?;
        }
        upload.complete().await.map(drop).map_err(failure)
    }

    async fn upload_to_s3(&self, s3: &AmazonS3, name: &SnapshotName, spool: &Spool) -> Result<(), Error> {
        let path = name.path();
        let (location, failure) = (self.locate(&path), self.failure("write", &path));
        // S3 keeps the parts of an unfinished upload, and charges for them, until it is aborted by its ID.
        let id = s3.create_multipart(&location).await.map_err(&failure)?;
        let marker = format!("{UPLOADS}/{path}");
        let send = async {
            deletion::replace(s3, &self.locate(&marker), id.clone().into(), Evidence::NoUserData)
                .await
                .map_err(&failure)?;
            let mut ids = Vec::new();
            for (index, part) in parts(name, spool).enumerate() {
                let part = part.await?;
                let write =
                    async || s3.put_part(&location, &id, index, part.clone().into()).await.map_err(&failure);
                ids.push(with_attempts(write).await?);
            }
            deletion::complete_upload(s3, &location, &id, ids, Evidence::UnfinishedCopy)
                .await
                .map_err(&failure)
        };
        let result = send.await;
        if result.is_ok()
            || deletion::abort_upload(s3, &location, &id, Evidence::UnfinishedCopy).await.is_ok()
        {
            // A marker that remains does no harm, and the credentials may not allow deletions.
            let _ = self.remove_one(&marker, Evidence::NoUserData).await;
        }
        result
    }

    /// Aborts the uploads that have a marker, and returns their paths.
    async fn abort_uploads(&self, s3: &AmazonS3) -> Result<Vec<String>, Error> {
        let mut aborted = Vec::new();
        let paths = self.list(UPLOADS).await?.into_keys().rev();
        for path in paths.filter(|path| is_known(path)) {
            let marker = format!("{UPLOADS}/{path}");
            let id = String::from_utf8_lossy(&self.get(&marker).await?).into_owned();
            // The upload may have been completed or aborted already, and servers report that in different ways.
            let _ = deletion::abort_upload(s3, &self.locate(&path), &id, Evidence::UnfinishedCopy).await;
            match self.remove_one(&marker, Evidence::NoUserData).await {
                // Every upload has left its marker then, and earlier processes have seen the older ones.
                Err(error) if error.is_denied() => break,
                result => result.map(|()| aborted.push(marker))?,
            }
        }
        Ok(aborted)
    }

    /// Removes the partial objects of a process that was killed, and returns their paths. This process must not be
    /// writing meanwhile.
    pub(crate) async fn remove_leftovers(&self) -> Result<Vec<String>, Error> {
        let root = match &self.kind {
            Kind::Directory(root) => root.clone(),
            Kind::S3(bucket) => return self.abort_uploads(&bucket.client).await,
        };
        let remove = move || -> io::Result<Vec<String>> {
            let mut removed = Vec::new();
            for chain in fs::read_dir(&root)?.flatten().map(|entry| entry.file_name()) {
                let Some(chain) = chain.to_str().filter(|name| name.starts_with("chain-")) else { continue };
                for file in fs::read_dir(root.join(chain)).into_iter().flatten().flatten() {
                    // `LocalFileSystem` writes an object as `NAME#NUMBER` first, and does not list such files.
                    let path = format!("{chain}/{}", file.file_name().to_string_lossy());
                    if path.split_once('#').is_some_and(|(path, _)| is_known(path)) {
                        deletion::remove_file(&file.path(), Evidence::UnfinishedCopy)?;
                        removed.push(path);
                    }
                }
            }
            Ok(removed)
        };
        unblock(remove).await.map_err(file_error).map_err(self.failure("remove partial files from", ""))
    }
}

/// Returns the reads of the parts in which the snapshot `name` is written.
fn parts(
    name: &SnapshotName,
    spool: &Spool,
) -> impl Iterator<Item = impl Future<Output = Result<Bytes, Error>>> {
    let len = name.size_bytes;
    let part_bytes = PART_BYTES.max(len.div_ceil(PARTS_MAX));
    (0..len).step_by(part_bytes as usize).map(move |start| spool.read(start, part_bytes.min(len - start)))
}

/// Returns whether `path` has the name of an object of a chain.
fn is_known(path: &str) -> bool {
    !catalog::chains([(path.into(), 0)]).is_empty()
}

/// Repeats the transfer of one part or piece. `object_store` does not repeat a request that has taken long.
async fn with_attempts<T>(mut transfer: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    for _ in 1..PART_ATTEMPTS {
        match transfer().await {
            Err(error) if !error.is_mistake() && !error.is_not_found() => {}
            result => return result,
        }
    }
    transfer().await
}

fn parse(url: &str) -> Result<Location<'_>, Error> {
    // The part before an at sign may be a password.
    let shown = || if url.contains('@') { "the given URL".into() } else { format!("{url:?}") };
    Location::parse(url).map_err(|error| Error::InvalidTarget { url: shown(), reason: error.to_string() })
}

#[cfg(test)]
mod tests;
