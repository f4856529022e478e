//! The task that runs automatic compactions or warns about their absence, and logs when any compaction has finished.
//!
//! A compaction takes effect as soon as it is applied, but its space is reclaimed gradually in the
//! background. It counts as finished when that is complete. The task also drives `filler_log`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use engine::replica::Replica;
use engine::types::Revision;

use super::auto_compaction::{Compactor, CompactorInput};
use super::compaction_warning::{CompactionWarning, has_short_period};
use super::filler_log::FillerLog;
use crate::config::AutoCompaction;
use crate::context::ThreadContext;
use crate::http::StatusSource;

/// Checks on every timer tick whether a compaction is due or has finished. Never returns.
pub(crate) async fn run(
    context: Rc<ThreadContext<Replica>>,
    config: AutoCompaction,
    status: Arc<StatusSource>,
) {
    let input = || {
        let replica = &context.state.borrow().store;
        CompactorInput {
            revision: replica.store().published_revision(),
            is_leader: replica.raft().is_leader(),
        }
    };
    let mut compactor = Compactor::new(config, Instant::now(), input().revision);
    let last_finished = context.state.borrow().store.store().published_state().compacted;
    let mut progress = CompactionProgress { last_finished, in_progress: None };
    let mut warning = CompactionWarning::new(Arc::clone(&status));
    let mut fillers = FillerLog::new();
    loop {
        context.next_tick().await;
        if let Some(revision) = compactor.poll(Instant::now(), input(), &context.log) {
            let call = service::MemberCall::compact(
                context.state.borrow_mut().dispatcher.connections_mut(),
                Instant::now(),
                revision,
            );
            let outcome = call.await;
            compactor.on_done(Instant::now(), outcome, &context.log);
        }
        progress.report_if_finished(&context);
        if !has_short_period(config) {
            warning.check(Instant::now(), &context);
        }
        fillers.check(Instant::now(), &context, &status);
    }
}

/// Follows one compaction at a time, automatic or not, until its space has been reclaimed.
#[derive(Debug)]
struct CompactionProgress {
    /// The revision of the last compaction that was reported, or the compacted revision at startup.
    last_finished: Revision,
    /// The revision of the compaction that is being followed, and the time at which it was first seen.
    in_progress: Option<(Revision, Instant)>,
}

impl CompactionProgress {
    fn report_if_finished(&mut self, context: &ThreadContext<Replica>) {
        let replica = &context.state.borrow().store;
        let compacted = replica.store().published_state().compacted;
        let (revision, started_at) = match self.in_progress {
            Some(compaction) => compaction,
            None if compacted > self.last_finished => *self.in_progress.insert((compacted, Instant::now())),
            None => return,
        };
        if !replica.store().is_reclaimed(revision) {
            return;
        }
        self.last_finished = revision;
        self.in_progress = None;
        let (took, metrics) = (started_at.elapsed(), &context.metrics.shared);
        metrics.compaction_duration.observe(took.as_secs_f64() * 1000.0);
        metrics
            .compaction_last
            .set(SystemTime::UNIX_EPOCH.elapsed().map_or(0.0, |since| since.as_secs() as f64));
        context.log.announce(
            "finished scheduled compaction",
            &[
                ("compact-revision", &revision.0),
                ("took", &took),
                ("current-db-size-bytes", &replica.store().db_size()),
                ("current-db-size-in-use-bytes", &replica.store().db_size_in_use()),
            ],
        );
    }
}
