//! The process that follows a cluster and writes its backup.
//!
//! This module decides which chain to write. `writer` then extends that chain until it cannot be continued.
//! Everything runs on one thread, except for hashing, compression, encryption and file I/O.

#[cfg(target_env = "gnu")]
mod allocator;
mod context;
pub(crate) mod member;
mod monitor;
mod session;
mod stop;
mod writer;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;

use client::{Client, TlsConfig};
use net::status::BackupReport;
use tokio::time::sleep;

use self::context::{Connected, Context};
pub use self::monitor::Level;
use self::monitor::Monitor;
use self::session::{Session, SessionError};
use self::stop::{Base, Coverage, Signals};
use self::writer::{End, Start, WRITING};
use crate::catalog::Chain;
use crate::error::Error;
use crate::recorder::{Break, Recorder};
use crate::target::Target;
use crate::time::Time;

/// The pause after a failed attempt to start. Each attempt lists the target and authenticates to a member.
const START_RETRY_INTERVAL: Duration = Duration::from_secs(2);

const STARTING: &str = "starting the backup";

/// The settings of [`run`].
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    /// The time between two snapshots.
    pub snapshot_interval: Duration,
    /// How far back a restore must be possible. Objects that no such restore needs are deleted.
    pub retain: Duration,
    /// The address on which `/metrics` and `/readyz` are served, if any.
    pub listen_metrics: Option<SocketAddr>,
    /// Whether a target without recipients may continue an encrypted backup in plain text.
    pub may_end_encryption: bool,
    /// The ID of a cluster that may take over a target which holds the backup of another one. If both have the same
    /// cluster ID, it must be the identifier in [`Error::OtherStore`].
    pub new_cluster_id: Option<u64>,
    /// Ends the process. It is called on another thread if the process is blocked for too long after a signal.
    pub on_hang: fn(),
}

/// Reads the certificates, the key and the CAs of a client from their files.
pub type ReadTls<'a> = &'a dyn Fn() -> Result<TlsConfig, Box<dyn std::error::Error>>;

/// Backs up the cluster of `client` to `target` until the process receives SIGTERM or SIGINT. This function blocks,
/// and has a runtime of its own. Failures of the cluster and the target are passed to `log` and retried.
///
/// After the signal, the function has 18 seconds to save what the cluster had acknowledged before it. The process may
/// outlive its certificate, so each new connection takes its TLS settings from `read_tls`.
///
/// # Errors
///
/// Returns [`Error::Incomplete`] unless the backup is known to be complete and has been read back. Fails if the client
/// has no endpoints, or if the metrics address cannot be bound. Until the backup has started once, it also fails after
/// an error that no retry can resolve, such as a rejected certificate or password, a request that S3 refuses, a target that it
/// may not write or that belongs to another cluster, or an encrypted backup for which it has no recipients.
pub fn run(
    client: &Client,
    read_tls: ReadTls<'_>,
    target: &Target,
    options: RunOptions,
    log: &dyn Fn(Level, &str),
) -> Result<(), Error> {
    if client.endpoints.is_empty() {
        return Err(client::Error::NoEndpoints.into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(client::Error::Runtime)?;
    let context = Context::new(client.clone(), read_tls, target, options, Monitor::new(log));
    #[cfg(target_env = "gnu")]
    runtime.spawn(allocator::release_free_memory());
    let result = runtime.block_on(supervise(&context));
    // A thread may still be hashing a snapshot, or waiting for a file system that does not respond.
    runtime.shutdown_background();
    result
}

async fn supervise(context: &Context<'_>) -> Result<(), Error> {
    let mut signals = Signals::new().map_err(client::Error::Runtime)?;
    stop::spawn_watchdog(context.options.on_hang).map_err(client::Error::Runtime)?;
    let listener = match context.options.listen_metrics {
        Some(address) => Some(monitor::listen(address).await.map_err(|error| Error::Listen(address, error))?),
        None => None,
    };
    let receive_signals = async {
        for _ in 0..2 {
            signals.next().await;
            context.stop.handle_signal();
        }
        None
    };
    let is_ready = || {
        context.has_started.get() && ![STARTING, WRITING].iter().any(|step| context.monitor.is_failing(step))
    };
    let serve_metrics = async {
        context.monitor.serve(listener?, &is_ready).await;
        Some(())
    };
    tokio::select! {
        result = write_chains(context) => result?,
        Some(()) = receive_signals => unreachable!("a signal ends the process through `write_chains`"),
        Some(()) = serve_metrics => unreachable!("the metrics are served until the future is dropped"),
    }
    context.coverage.get().shortfall().map_or(Ok(()), |shortfall| Err(Error::Incomplete(shortfall)))
}

/// Writes one chain after another until the process is asked to stop.
async fn write_chains(context: &Context<'_>) -> Result<(), Error> {
    let mut previous = None;
    loop {
        let start = async {
            loop {
                match find_start(context, previous.as_ref()).await {
                    Ok(start) => break Ok::<_, Error>(start),
                    Err(error) => context.tolerate(STARTING, error)?,
                }
                sleep(START_RETRY_INTERVAL).await;
            }
        };
        let start = tokio::select! {
            start = start => start?,
            () = context.has_given_up(STARTING) => return Ok(()),
            () = context.stop.deadline() => return Ok(()),
        };
        context.monitor.succeeded(STARTING);
        context.foreign_end.set(None);
        match writer::write(context, start).await {
            End::Stopped => return Ok(()),
            End::Failed(error) => return Err(error),
            End::Displaced(chain) => {
                context.monitor.failed(STARTING, Error::OtherWriter(chain));
                previous = Some(End::Displaced(chain));
            }
            end => previous = Some(end),
        }
    }
}

/// Continues the newest chain if the cluster has its history, and otherwise begins a new one. `previous` is the
/// reason why this process stopped writing its last chain.
async fn find_start(context: &Context<'_>, previous: Option<&End>) -> Result<Start, Error> {
    let Context { target, monitor, options, .. } = context;
    let mut chains = target.chains_despite(Error::is_denied).await?;
    let owner = chains.iter().rev().find_map(|chain| chain.end).map(|end| end.cluster_id);
    let was_encrypted = chains.iter().rev().find_map(Chain::is_encrypted);
    if was_encrypted == Some(true) && !target.has_recipients() && !options.may_end_encryption {
        return Err(Error::MissingRecipient(target.url().into()));
    }
    let newest = chains.pop().unwrap_or_default();
    let base = if newest.snapshots.is_empty() { Base::Missing } else { Base::Unverified };
    let saved = Some(newest.highest_revision());
    context.coverage.update(|known| Coverage { saved, is_final: false, base, ..known });
    let last = match newest.segments.last() {
        Some(&name) => Some(target.header(name).await),
        None => None,
    };
    // The cluster is observed last, so that it is not behind a segment that another process has just written.
    let Connected { ref client, member, cluster } = context.connect(None).await?;
    context.coverage.update(|known| Coverage { seen: cluster.revision, ..known });
    if previous.is_none() {
        member.check_root_role().await?;
    }
    // A process that has lost the target must not take it back as soon as the new writer restarts.
    let named = options.new_cluster_id.filter(|_| !matches!(previous, Some(End::Displaced(_))));
    let (found, store) = (cluster.cluster_id, cluster.store_id());
    let may_take_over = named == Some(found) || named == Some(store);
    if let Some(recorded) = owner.filter(|&recorded| recorded != found && !may_take_over) {
        // A process that has followed these endpoints before knows that their cluster has been replaced.
        if previous.is_some() {
            context.send_report(&last_report(&newest, target), member.token().as_deref()).await;
        }
        return Err(Error::OtherCluster { url: target.url().into(), recorded, found });
    }
    let end = last.as_ref().and_then(|last| last.as_ref().ok()).map(|last| last.end.clone());
    let is_owner_known = newest.is_empty() || newest.end.is_some();
    let (mut reason, mut is_gap) = (None, false);
    let mut broken = |cause: &Break| {
        reason = Some(cause.to_string());
        is_gap = cause.is_gap();
    };
    match (last, previous) {
        // If the target does not show its owner, a change of the cluster needs the checks below.
        (_, Some(End::Broken(chain, cause)))
            if *chain == newest.number
                && (owner.is_some() || !matches!(cause, Break::OtherCluster { .. })) =>
        {
            broken(cause)
        }
        (None | Some(Err(Error::Damaged { .. })), _) if !is_owner_known && !may_take_over => {
            let cause = target.damaged(&format!("chain-{:06}", newest.number), "it has no intact segment");
            return Err(Error::UnknownCluster { cause: Box::new(cause), found });
        }
        (None, _) => {}
        (Some(Err(error @ Error::Damaged { .. })), _) => reason = Some(error.to_string()),
        (Some(Err(error)), _) if error.is_denied() && may_take_over => reason = Some(error.to_string()),
        (Some(Err(error)), _) if error.is_denied() => {
            return Err(Error::UnknownCluster { cause: Box::new(error), found });
        }
        (Some(Err(error)), _) => return Err(error),
        (Some(Ok(last)), _) => {
            let may_have_writer = last.may_have_writer(Time::now());
            if may_have_writer && matches!(previous, Some(End::Displaced(_))) {
                return Err(Error::OtherWriter(newest.number));
            }
            let revision = last.end.revision;
            let recorder = RefCell::new(Recorder::resume(last.end));
            match Session::open(client, member.clone(), cluster, &recorder).await {
                Ok(session) => {
                    monitor.log(
                        Level::Info,
                        format_args!("continuing chain {} after revision {revision}", newest.number),
                    );
                    log_encryption(context, was_encrypted);
                    // The recipients may have changed, and only outlines may have been compared. With a new
                    // snapshot, restores of later points depend on nothing that an earlier process has written.
                    let snapshot = newest.current_snapshot();
                    let needs_snapshot = target.has_recipients()
                        || last.is_encrypted
                        || snapshot.is_some_and(|name| name.is_encrypted);
                    let segments =
                        snapshot.map_or(&[][..], |name| newest.segments_after(name.revision)).to_vec();
                    return Ok(Start { recorder, session, snapshot, segments, needs_snapshot });
                }
                Err(SessionError::Failed(error)) => return Err(error.into()),
                // A chain that a compaction has overtaken is of no use to another process either.
                Err(SessionError::Broken(cause @ Break::Compacted { .. })) => broken(&cause),
                // Only a process that has followed the cluster through the change knows that it is not a copy.
                Err(SessionError::Broken(Break::OtherHistory))
                    if named != Some(store)
                        && !matches!(previous, Some(End::Broken(chain, _)) if *chain > newest.number) =>
                {
                    return Err(Error::OtherStore { url: target.url().into(), store });
                }
                Err(SessionError::Broken(cause)) => {
                    if matches!(cause, Break::OtherCluster { .. } | Break::OtherHistory) {
                        context.check_owner_is_gone(newest.segments.last().copied())?;
                    }
                    if may_have_writer {
                        return Err(Error::OtherWriter(newest.number));
                    }
                    broken(&cause)
                }
            }
        }
    }
    let number = newest.number + 1;
    let recorder = RefCell::new(Recorder::begin(number, &cluster, end.as_ref().filter(|_| is_gap)));
    let session =
        Session::open(client, member.clone(), cluster, &recorder).await.map_err(|error| match error {
            SessionError::Failed(error) => error,
            SessionError::Broken(cause) => client::Error::WatchCancelled(cause.to_string()),
        })?;
    if let Some(reason) = reason {
        monitor.errors.inc();
        monitor.log(Level::Warn, format_args!("chain {} cannot be continued: {reason}", newest.number));
    }
    monitor.log(
        Level::Info,
        format_args!(
            "starting chain {number} in {} at revision {} of cluster {:x}",
            target.url(),
            cluster.revision,
            cluster.cluster_id
        ),
    );
    log_encryption(context, was_encrypted);
    Ok(Start { recorder, session, snapshot: None, segments: Vec::new(), needs_snapshot: true })
}

/// Describes `chain`, which this process cannot continue, so that the members can compare their revision with its end.
fn last_report(chain: &Chain, target: &Target) -> BackupReport {
    BackupReport {
        revision: chain.highest_revision(),
        complete_until_unix_ms: chain.end.map_or(0, |end| end.complete.0 as u64),
        snapshot_unix_ms: chain.snapshots.last().map_or(0, |snapshot| snapshot.time.0 as u64),
        target: target.url().to_owned(),
        founding_id: format!("{:x}", chain.end.map_or(0, |end| end.founding_id)),
        abandoned_revision: 0,
    }
}

/// Warns if this process turns encryption on or off for an existing backup.
fn log_encryption(context: &Context<'_>, was_encrypted: Option<bool>) {
    let message = match (was_encrypted, context.target.has_recipients()) {
        (Some(false), true) => {
            "encryption is now on. Earlier backups stay in plain text until they are deleted"
        }
        (Some(true), false) => "encryption is now off. Keep the private key for the earlier backups",
        _ => return,
    };
    context.monitor.log(Level::Warn, message);
}
