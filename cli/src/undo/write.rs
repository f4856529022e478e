//! Writes the steps of a plan to the cluster, and accounts for every key, however the writing ends.

use std::time::{Duration, Instant};

use ::backup::SavedKeys;
use client::Connection;
use net::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use net::pb::etcdserverpb::request_op::Request;
use net::pb::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse};
use tokio::signal::unix::{SignalKind, signal};

use super::batches::Batches;
use super::plan::Step;
use super::quotas::{QuotaError, Quotas};
use crate::cluster::{self, RequestError};
use crate::output::{Progress, note, printable};

/// Parts of the errors with which a server rejects a transaction for its size.
const LIMIT_ERRORS: [&str; 3] = ["too many operations", "request is too large", "larger than max"];

/// How long the response to a transaction is still waited for after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why the writing has ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StopCause {
    #[error("a signal has interrupted the command")]
    Signal,
    #[error("cannot handle signals: {0}")]
    Handler(std::io::Error),
    #[error("the cluster rejects the keys, because its quota is reached or the NOSPACE alarm is active")]
    Alarm,
    #[error("{0}")]
    Request(Box<RequestError>),
    #[error(transparent)]
    Quota(#[from] QuotaError),
    #[error(transparent)]
    Backup(#[from] ::backup::Error),
}

/// The outcomes of the steps so far.
#[derive(Debug, Default)]
pub(super) struct Tally<'a> {
    pub(super) written: u64,
    /// The revisions of the first and the last transaction.
    pub(super) revisions: Option<(i64, i64)>,
    /// The steps of a transaction that may or may not have been applied.
    pub(super) unknown: &'a [Step],
}

/// Sends each transaction once. One whose outcome is unknown is not repeated, because that could create a key again
/// which another client has deleted in between.
pub(super) async fn write<'a>(
    mut connection: Connection,
    steps: &'a [Step],
    saved: &SavedKeys,
    quotas: &mut Quotas,
    tally: &mut Tally<'a>,
) -> Result<(), StopCause> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(StopCause::Handler)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(StopCause::Handler)?;
    let mut signalled = async || tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} };
    let (mut batches, mut progress) = (Batches::new(steps), Progress::new("Writing the keys"));
    let mut is_stopping = false;
    while let batch @ [_, ..] = batches.current() {
        if is_stopping {
            return Err(StopCause::Signal);
        }
        tokio::select! {
            biased;
            () = signalled() => return Err(StopCause::Signal),
            permitted = quotas.permit(batch) => batches.shorten(permitted?),
        }
        let batch = batches.current();
        let request = transaction(batch, saved)?;
        let give_up = async {
            signalled().await;
            is_stopping = true;
            let _ = tokio::time::timeout(STOP_TIMEOUT, signalled()).await;
        };
        tally.unknown = batch;
        let result = tokio::select! {
            result = cluster::call(&mut connection, "/etcdserverpb.KV/Txn", request) => result,
            () = give_up => return Err(StopCause::Signal),
        };
        if result.as_ref().err().is_none_or(|cause| cause.is_rejection() || exceeds_a_limit(cause)) {
            tally.unknown = &[];
        }
        let reason = match result {
            Ok(TxnResponse { succeeded: true, header, .. }) => {
                let revision = header.unwrap_or_default().revision;
                tally.revisions.get_or_insert((revision, revision)).1 = revision;
                tally.written += batch.len() as u64;
                quotas.room.on_written(Instant::now(), batch, revision);
                batches.applied();
                progress.update(tally.written, steps.len() as u64);
                continue;
            }
            Ok(_) => "has changed meanwhile",
            Err(cause) if exceeds_a_limit(&cause) => "needs a higher --max-request-bytes on the server",
            Err(cause)
                if cause.error.server_message().is_some_and(|text| text.contains("space exceeded")) =>
            {
                return Err(StopCause::Alarm);
            }
            Err(cause) => return Err(StopCause::Request(cause.into())),
        };
        if let Some(step) = batches.rejected() {
            quotas.room.on_left_out(step);
            progress.suspend(|| note(format_args!("Left out {}, which {reason}.", printable(&step.key))));
        }
    }
    Ok(())
}

fn exceeds_a_limit(failure: &RequestError) -> bool {
    failure.error.server_message().is_some_and(|text| LIMIT_ERRORS.iter().any(|part| text.contains(part)))
}

fn transaction(batch: &[Step], saved: &SavedKeys) -> Result<TxnRequest, ::backup::Error> {
    let mut txn = TxnRequest::default();
    for step in batch {
        let key = step.key.clone();
        txn.compare.push(Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(step.mod_revision)),
            ..Compare::default()
        });
        let request = match step.saved.map(|key| saved.value(&key)).transpose()? {
            Some(value) => Request::RequestPut(PutRequest { key, value, ..Default::default() }),
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        };
        txn.success.push(RequestOp { request: Some(request) });
    }
    Ok(txn)
}
