//! Reads one large object piece by piece, and continues where a connection has failed.
//!
//! The object is requested whole, because not every storage supports ranges. A range is needed only to continue. If
//! that is refused, the object is requested again, and the bytes that have already arrived are skipped.

use std::io::Read;

use bytes::{Buf, Bytes};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, GetResultPayload, ObjectStore, ObjectStoreExt, Result};

use crate::spool::unblock;

/// The size of each read from a file.
const READ_BYTES: u64 = 1 << 20;

pub(crate) struct Download<'a> {
    store: &'a dyn ObjectStore,
    location: Path,
    /// The number of bytes that have been returned.
    offset: u64,
    /// The rest of the current response, and the offset at which that begins.
    response: Option<(BoxStream<'static, Result<Bytes>>, u64)>,
}

impl<'a> Download<'a> {
    pub(crate) fn new(store: &'a dyn ObjectStore, location: Path) -> Download<'a> {
        Download { store, location, offset: 0, response: None }
    }

    /// Returns the next piece, or `None` at the end. It may be called again after an error.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        let (mut pieces, mut at) = match self.response.take() {
            Some(response) => response,
            None => self.request().await?,
        };
        while let Some(mut piece) = pieces.try_next().await? {
            let known = self.offset.saturating_sub(at).min(piece.len() as u64);
            at += piece.len() as u64;
            piece.advance(known as usize);
            if !piece.is_empty() {
                self.offset = at;
                self.response = Some((pieces, at));
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }

    async fn request(&self) -> Result<(BoxStream<'static, Result<Bytes>>, u64)> {
        if self.offset > 0 {
            let rest = GetOptions { range: Some(GetRange::Offset(self.offset)), ..GetOptions::default() };
            if let Ok(response) = self.store.get_opts(&self.location, rest).await {
                return Ok((response.into_stream(), self.offset));
            }
        }
        let pieces = match self.store.get(&self.location).await?.payload {
            GetResultPayload::Stream(pieces) => pieces,
            // The stream of `object_store` would switch threads for every 8 KiB.
            GetResultPayload::File(file, _) => stream::try_unfold(file, |file| {
                unblock(move || {
                    let mut piece = Vec::with_capacity(READ_BYTES as usize);
                    let len = (&file).take(READ_BYTES).read_to_end(&mut piece).map_err(file_error)?;
                    Ok((len > 0).then(|| (Bytes::from(piece), file)))
                })
            })
            .boxed(),
        };
        Ok((pieces, 0))
    }
}

/// Wraps the error of a system call on a target that is a directory.
pub(crate) fn file_error(error: std::io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "directory", source: error.into() }
}
