//! Writes and syncs WAL blocks with the I/O backend that was chosen at startup.

use std::rc::Rc;

use storage::disk::thread::WalThread;
use storage::disk::{FileName, Op, Outcome};
use tokio::sync::oneshot;

use super::RingWal;

/// The mechanism that writes WAL blocks.
pub(crate) enum WalIo {
    /// Writes are submitted to the replica thread's io_uring.
    Uring(Rc<RingWal>),
    /// Writes are made by a dedicated thread. The epoll backend uses this.
    Thread(WalThread),
}

enum PendingOp {
    Uring(Rc<RingWal>, Op),
    Thread(oneshot::Receiver<Outcome>),
}

impl WalIo {
    /// Starts a write or sync of a WAL segment. The dedicated thread receives the operation before this
    /// function returns. With io_uring, it is submitted when the future is first polled.
    pub(super) fn run(&self, op: Op) -> impl Future<Output = Outcome> + use<> {
        if let Op::Write { file: FileName::Wal(number), offset: 0, .. } = op {
            // A segment begins, and only its predecessor may still be written or synced. Hundreds of older segments may
            // be kept for a follower, and they must not each hold a file descriptor.
            self.forget(FileName::Wal(number.saturating_sub(2)));
        }
        let pending = match self {
            WalIo::Uring(files) => PendingOp::Uring(Rc::clone(files), op),
            WalIo::Thread(thread) => {
                let (sender, receiver) = oneshot::channel();
                // The receiver is dropped only when the process is exiting.
                thread.submit(op, Box::new(move |outcome| drop(sender.send(outcome))));
                PendingOp::Thread(receiver)
            }
        };
        async move {
            match pending {
                PendingOp::Uring(files, op) => files.run(op).await,
                PendingOp::Thread(receiver) => {
                    receiver.await.expect("the WAL thread dropped an operation without reporting its outcome")
                }
            }
        }
    }

    /// Drops all cached file handles.
    pub(super) fn forget_all(&self) {
        match self {
            WalIo::Uring(files) => files.forget_all(),
            WalIo::Thread(thread) => thread.forget_all(),
        }
    }

    /// Drops any cached handle of `file`, which is complete or is about to be renamed or removed.
    pub(super) fn forget(&self, file: FileName) {
        match self {
            WalIo::Uring(files) => files.forget(file),
            WalIo::Thread(thread) => thread.forget(file),
        }
    }
}
