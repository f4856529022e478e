//! Tests of the reactor. A lost wake-up makes them hang, and none depends on how long anything takes.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::task::{Context, Waker};

use futures_lite::future::or;
use tokio::sync::mpsc;

use super::*;
use crate::runtime::Stream;

/// Runs `test` on a new executor, unless the host blocks io_uring.
fn on_executor(test: impl Future<Output = ()>) {
    if Ring::new().is_ok() {
        run(2, test).unwrap();
    }
}

/// Returns a socket of the executor, and a blocking socket that is connected to it.
fn socket_pair() -> (Stream, UnixStream) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    (Stream::Uring(Socket::new(ours.into())), theirs)
}

/// Polls a read of `stream` once, so that the ring watches it.
fn start_watching(stream: &mut Stream) {
    assert!(pin!(stream.receive(&mut [0])).poll(&mut Context::from_waker(Waker::noop())).is_pending());
}

#[test]
fn sleep_of_zero_is_pending_on_its_first_poll_and_a_dropped_timer_is_removed() {
    on_executor(async {
        assert!(pin!(sleep(Duration::ZERO)).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        or(sleep(Duration::MAX), or(sleep(Duration::from_secs(9999)), sleep(Duration::from_micros(1)))).await;
        assert_eq!(Reactor::current().timers.next_deadline(), None);
    });
}

#[test]
fn no_wakeup_from_another_thread_is_lost() {
    on_executor(async {
        let ((send_request, requests), (send_response, mut responses)) =
            (std::sync::mpsc::channel(), mpsc::unbounded_channel());
        std::thread::spawn(move || requests.iter().try_for_each(|number: u32| send_response.send(number)));
        for number in 0..5_000 {
            send_request.send(number).unwrap();
            assert_eq!(responses.recv().await, Some(number));
        }
        assert_eq!(spawn_blocking(|| 7).await, 7);
    });
}

#[test]
fn task_that_is_always_ready_does_not_keep_others_from_their_io() {
    on_executor(async {
        spawn_local(poll_fn(|context| {
            context.waker().wake_by_ref();
            std::task::Poll::Pending
        }));
        let (mut ours, mut theirs) = socket_pair();
        start_watching(&mut ours);
        theirs.write_all(b"x").unwrap();
        assert_eq!(ours.receive(&mut [0; 8]).await.unwrap(), 1);
    });
}

#[test]
fn end_of_stream_that_arrives_with_the_last_data_is_seen() {
    on_executor(async {
        for is_watched in [false, true] {
            let (mut ours, mut theirs) = socket_pair();
            if is_watched {
                start_watching(&mut ours);
                sleep(Duration::ZERO).await;
            }
            theirs.write_all(b"last").unwrap();
            theirs.shutdown(Shutdown::Write).unwrap();
            for expected in [4, 0, 0] {
                assert_eq!(ours.receive(&mut [0; 8]).await.unwrap(), expected);
            }
        }
    });
}

#[test]
fn writer_sleeps_while_a_half_closed_peer_does_not_read() {
    on_executor(async {
        let (mut ours, mut theirs) = socket_pair();
        theirs.shutdown(Shutdown::Write).unwrap();
        let (data, polls) = (vec![7; 4 << 20], Cell::new(0));
        let mut send = pin!(ours.send(&data));
        let counted = poll_fn(|context| {
            polls.update(|count| count + 1);
            send.as_mut().poll(context).map(drop)
        });
        or(counted, sleep(Duration::from_millis(20))).await;
        assert!(polls.get() <= 3, "the writer was polled {} times", polls.get());
        let reader = std::thread::spawn(move || theirs.read_exact(&mut vec![0; 4 << 20]));
        send.await.unwrap();
        reader.join().unwrap().unwrap();
    });
}

#[test]
fn one_poll_for_io_wakes_more_sockets_than_the_submission_queue_holds() {
    on_executor(async {
        let (received, mut peers) = (Rc::new(Cell::new(0)), Vec::new());
        for _ in 0..200 {
            let ((mut ours, theirs), received) = (socket_pair(), Rc::clone(&received));
            peers.push(theirs);
            spawn_eager(async move {
                ours.receive(&mut [0; 8]).await.unwrap();
                received.update(|count| count + 1);
            });
        }
        sleep(Duration::ZERO).await;
        peers.iter_mut().for_each(|peer| peer.write_all(b"x").unwrap());
        sleep(Duration::ZERO).await;
        assert_eq!(received.get(), 200);
        // The tasks have dropped their sockets, and the ring must not keep them open.
        let read = move || peers.iter_mut().map(|peer| peer.read(&mut [0]).unwrap()).sum::<usize>();
        assert_eq!(spawn_blocking(read).await, 0);
    });
}

#[test]
fn unfinished_tasks_are_dropped_when_the_executor_stops() {
    let held = Rc::new(());
    let by_task = Rc::clone(&held);
    on_executor(async move {
        spawn_eager(async move {
            pending::<()>().await;
            drop(by_task);
        });
    });
    assert_eq!(Rc::strong_count(&held), 1);
}
