//! Tests of when a local call wakes the event loop.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use net::grpc::local::{LocalServer, ReadyCalls};
use net::grpc::{Code, LocalCall, Metadata, MethodId, MethodKind, Status};

const KEY: u64 = 7;

/// Opens a call with `open` and drops it. Returns whether that has woken the event loop.
fn drop_wakes(open: impl FnOnce(Rc<ReadyCalls>) -> (LocalServer, LocalCall)) -> bool {
    let (ready, is_woken) = (Rc::new(ReadyCalls::default()), Rc::new(Cell::new(false)));
    let woken = Rc::clone(&is_woken);
    ready.set_waker(move || woken.set(true));
    let (mut server, call) = open(Rc::clone(&ready));
    if ready.pop().is_some() {
        server.on_polled();
    }
    is_woken.set(false);

    drop(call);
    assert!(server.is_dropped());
    assert_eq!(ready.pop(), Some(KEY), "the next iteration must close the call");
    is_woken.get()
}

fn charged(ready: Rc<ReadyCalls>, charge: impl FnOnce(&LocalCall)) -> (LocalServer, LocalCall) {
    let (server, call) = LocalServer::for_charges(Rc::default(), ready, KEY);
    charge(&call);
    (server, call)
}

fn started(ready: Rc<ReadyCalls>) -> (LocalServer, LocalCall) {
    let method = (MethodId(0), MethodKind::Streaming);
    let (server, call) =
        LocalServer::open(Instant::now(), method, Metadata::default(), 100, Rc::default(), ready, KEY);
    call.start();
    (server, call)
}

#[test]
fn dropping_a_call_wakes_the_loop_if_that_cancels_it_or_frees_what_others_may_wait_for() {
    assert!(drop_wakes(started));
    assert!(drop_wakes(|ready| charged(ready, |call| call.charge(1 << 20))));
    assert!(drop_wakes(|ready| charged(ready, |call| call.charge_input(1 << 20))));
    assert!(drop_wakes(|ready| charged(ready, LocalCall::mark_scrape)));
}

#[test]
fn small_call_that_has_ended_is_closed_without_an_iteration_of_its_own() {
    assert!(!drop_wakes(|ready| charged(ready, |call| call.charge(5000))));
    assert!(!drop_wakes(|ready| {
        let (mut server, call) = started(ready);
        assert!(server.finish(&Status::new(Code::NotFound, "no such lease")));
        (server, call)
    }));
}
