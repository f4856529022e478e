//! The two bounded queues over which a frontend thread and the replica thread exchange batches.
//!
//! Neither thread ever waits for the other. A thread whose outgoing queue is full leaves its batches in its
//! dispatcher, and is woken when there is room again. Batches that have been emptied travel back to their
//! sender, so that their buffers are reused.
//!
//! A thread is woken only if it has announced that it may sleep. It makes that announcement before it looks at
//! the queues for the last time, and the other thread changes a queue before it looks for the announcement.
//! All of these accesses are sequentially consistent, so at least one thread sees what the other has done.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use service::forward::Batch;
use tokio::sync::Notify;

/// Maximum number of batches in each queue.
const QUEUED_BATCHES_MAX: usize = 8;

/// Maximum number of empty batches that are kept for each direction.
const SPARE_BATCHES_MAX: usize = 4;

/// The state of one thread that the other one reads.
struct ThreadState {
    /// Number of batches in the thread's incoming queue.
    incoming: AtomicUsize,
    may_sleep: AtomicBool,
    wake: Arc<Notify>,
}

impl ThreadState {
    fn wake_if_asleep(&self) {
        if self.may_sleep.swap(false, SeqCst) {
            self.wake.notify_one();
        }
    }
}

/// One thread's end of the queues. It sends items of type `Out` and receives items of type `In`.
pub(super) struct BatchQueue<Out, In> {
    own: Arc<ThreadState>,
    other: Arc<ThreadState>,
    outgoing: (SyncSender<Batch<Out>>, Receiver<Batch<Out>>),
    incoming: (Receiver<Batch<In>>, SyncSender<Batch<In>>),
    /// The empty batch that is filled next.
    spare: Batch<Out>,
    /// The batch that has been received and only partly handled.
    unfinished: Option<Batch<In>>,
}

/// Creates both ends. Each argument wakes the thread that gets the end in the same position.
pub(super) fn batch_queues<A, B>(
    first: Arc<Notify>,
    second: Arc<Notify>,
) -> (BatchQueue<A, B>, BatchQueue<B, A>) {
    let [first, second] = [first, second].map(|wake| {
        Arc::new(ThreadState { incoming: AtomicUsize::new(0), may_sleep: AtomicBool::new(true), wake })
    });
    let ((send_a, receive_a), (return_a, reuse_a)) =
        (sync_channel(QUEUED_BATCHES_MAX), sync_channel(SPARE_BATCHES_MAX));
    let ((send_b, receive_b), (return_b, reuse_b)) =
        (sync_channel(QUEUED_BATCHES_MAX), sync_channel(SPARE_BATCHES_MAX));
    (
        BatchQueue {
            own: Arc::clone(&first),
            other: Arc::clone(&second),
            outgoing: (send_a, reuse_a),
            incoming: (receive_b, return_b),
            spare: Batch::default(),
            unfinished: None,
        },
        BatchQueue {
            own: second,
            other: first,
            outgoing: (send_b, reuse_b),
            incoming: (receive_a, return_a),
            spare: Batch::default(),
            unfinished: None,
        },
    )
}

impl<Out, In> BatchQueue<Out, In> {
    /// Starts an iteration by passing the batches that have arrived to `handle`. If `handle` leaves items in a
    /// batch, the next iteration continues with them.
    ///
    /// # Errors
    ///
    /// Returns the first error of `handle`.
    pub(super) fn receive<E>(
        &mut self,
        mut handle: impl FnMut(&mut Batch<In>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.own.may_sleep.store(false, SeqCst);
        for _ in 0..self.own.incoming.load(SeqCst) {
            let Some(mut batch) = self.unfinished.take().or_else(|| self.incoming.0.try_recv().ok()) else {
                break;
            };
            handle(&mut batch)?;
            if !batch.is_empty() {
                self.unfinished = Some(batch);
                break;
            }
            // The batch is freed if the sender already has enough spare ones.
            let _ = self.incoming.1.try_send(batch);
            if self.own.incoming.fetch_sub(1, SeqCst) == QUEUED_BATCHES_MAX {
                self.other.wake_if_asleep();
            }
        }
        Ok(())
    }

    /// Sends batches for as long as the queue has room and `fill` returns `true`, with at most one wake-up.
    pub(super) fn send(&mut self, mut fill: impl FnMut(&mut Batch<Out>) -> bool) {
        let mut has_sent = false;
        while self.has_room() && fill(&mut self.spare) {
            let batch = std::mem::replace(&mut self.spare, self.outgoing.1.try_recv().unwrap_or_default());
            // There is room, so this fails only if the other thread has stopped and the process is exiting.
            let _ = self.outgoing.0.try_send(batch);
            self.other.incoming.fetch_add(1, SeqCst);
            has_sent = true;
        }
        if has_sent {
            self.other.wake_if_asleep();
        }
    }

    /// Ends an iteration. Returns `true` if the thread must run another one without waiting to be woken,
    /// because it `can_receive` and a batch has arrived, or because it `has_output` and there is room for it.
    pub(super) fn prepare_to_sleep(&self, can_receive: bool, has_output: bool) -> bool {
        self.own.may_sleep.store(true, SeqCst);
        can_receive && self.own.incoming.load(SeqCst) > 0 || has_output && self.has_room()
    }

    fn has_room(&self) -> bool {
        self.other.incoming.load(SeqCst) < QUEUED_BATCHES_MAX
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    /// Returns whether `wake` has been notified since the previous call.
    fn was_woken(wake: &Notify) -> bool {
        block_on(poll_once(wake.notified())).is_some()
    }

    /// Offers `count` batches, and returns how many were sent.
    fn send(queue: &mut BatchQueue<(), ()>, count: usize) -> usize {
        let mut sent = 0;
        queue.send(|_| {
            let has_batch = sent < count;
            sent += usize::from(has_batch);
            has_batch
        });
        sent
    }

    fn receive(queue: &mut BatchQueue<(), ()>) -> usize {
        let mut received = 0;
        let count = |_: &mut Batch<()>| {
            received += 1;
            Ok::<(), ()>(())
        };
        queue.receive(count).unwrap();
        received
    }

    #[test]
    fn only_a_thread_that_may_sleep_is_woken_and_only_once() {
        let wake = Arc::new(Notify::new());
        let (mut sender, mut receiver) = batch_queues(Arc::default(), Arc::clone(&wake));
        assert_eq!((send(&mut sender, 0), was_woken(&wake)), (0, false));
        assert_eq!((send(&mut sender, 1), was_woken(&wake)), (1, true));
        assert_eq!((send(&mut sender, 1), was_woken(&wake)), (1, false));
        assert_eq!(receive(&mut receiver), 2);
        // A batch that arrives during an iteration is found at its end.
        assert_eq!((send(&mut sender, 1), was_woken(&wake)), (1, false));
        assert!(receiver.prepare_to_sleep(true, false));
        assert_eq!(receive(&mut receiver), 1);
        assert!(!receiver.prepare_to_sleep(true, false));
    }

    #[test]
    fn sender_of_a_full_queue_sleeps_until_there_is_room() {
        let wake = Arc::new(Notify::new());
        let (mut sender, mut receiver) = batch_queues(Arc::clone(&wake), Arc::default());
        assert_eq!(send(&mut sender, 100), QUEUED_BATCHES_MAX);
        assert!(!sender.prepare_to_sleep(true, true));
        assert_eq!((receive(&mut receiver), was_woken(&wake)), (QUEUED_BATCHES_MAX, true));
        assert!(sender.prepare_to_sleep(true, true));
        assert_eq!(send(&mut sender, 1), 1);
        assert_eq!((receive(&mut receiver), was_woken(&wake)), (1, false));
    }
}
