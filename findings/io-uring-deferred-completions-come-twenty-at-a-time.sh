#!/usr/bin/env bash
# io_uring on Linux 7.3, through the io-uring crate 0.7.17: with IORING_SETUP_DEFER_TASKRUN, one call of
# io_uring_enter that asks for events delivers only a small part of those that are ready, although the
# completion queue has room for all. An event loop that calls it once per iteration, as it would call
# epoll_wait, gets small batches, and a database then syncs its log more often. A ring without the flag
# delivers all events at once.
#
# Output seen, as the completions per call after 100 polled sockets have become readable:
#   default: [100]
#   deferred: [20, 20, 20, 20, 20]
#
# The script needs Rust and a host that allows io_uring. It fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cargo init --quiet --name finding --vcs none
cargo add --quiet io-uring@=0.7.17
cat >src/main.rs <<'EOF'
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use io_uring::{IoUring, opcode, types::Fd};

const POLLIN: u32 = 1;

fn completions_per_call(mut ring: IoUring) -> Vec<usize> {
    let mut pairs: Vec<_> = (0..100).map(|_| UnixStream::pair().unwrap()).collect();
    for (reader, _) in &pairs {
        let poll = opcode::PollAdd::new(Fd(reader.as_raw_fd()), POLLIN).build();
        unsafe { ring.submission().push(&poll).unwrap() };
    }
    ring.submit().unwrap();
    pairs.iter_mut().for_each(|(_, writer)| writer.write_all(b"x").unwrap());
    let mut counts = Vec::new();
    while counts.iter().sum::<usize>() < pairs.len() {
        ring.submit_and_wait(1).unwrap();
        counts.push(ring.completion().count());
    }
    counts
}

fn main() {
    println!("default: {:?}", completions_per_call(IoUring::new(128).unwrap()));
    let deferred = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(128).unwrap();
    println!("deferred: {:?}", completions_per_call(deferred));
}
EOF
output=$(cargo run --quiet --target-dir target)
echo "$output"
[ "$output" = "default: [100]
deferred: [20, 20, 20, 20, 20]" ]
