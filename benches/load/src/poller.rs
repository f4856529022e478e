//! An epoll wrapper for waiting on thousands of connections, of which only a few are readable at a time.

use std::io;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::thread::set_current_timer_slack;

use super::socket::Socket;

/// The maximum number of events that one wait returns.
const HEARD_MAX: usize = 1024;

/// The shortest timeout that is passed to epoll. Shorter waits use `ppoll`.
///
/// epoll rounds its timeout up to whole milliseconds. In an open loop, requests would then be sent late and
/// the delay would be counted as server latency.
pub(super) const COARSE_WAIT: Duration = Duration::from_millis(100);

/// Waits on a fixed set of sockets, which are identified by their position in that set.
pub(super) struct Crowd {
    epoll: OwnedFd,
    /// For each registered socket, whether it is also being polled for writability.
    full: Vec<bool>,
    events: Vec<Event>,
}

impl Crowd {
    pub fn new() -> io::Result<Crowd> {
        // The default timer slack allows the kernel to wake this thread 50 us late.
        set_current_timer_slack(NonZeroU64::new(1))?;
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        Ok(Crowd { epoll, full: Vec::new(), events: Vec::with_capacity(HEARD_MAX) })
    }

    /// Flushes all sockets and registers them with epoll. Every call must pass the same sockets in the same
    /// order.
    pub fn flush<'a>(&mut self, sockets: impl Iterator<Item = &'a mut Socket>) -> io::Result<()> {
        for (at, socket) in sockets.enumerate() {
            socket.flush()?;
            let is_full = socket.is_full();
            let flags = if is_full { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
            let data = EventData::new_u64(at as u64);
            match self.full.get_mut(at) {
                None => {
                    epoll::add(&self.epoll, socket.stream(), data, flags)?;
                    self.full.push(is_full);
                }
                Some(was) if *was != is_full => {
                    epoll::modify(&self.epoll, socket.stream(), data, flags)?;
                    *was = is_full;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Waits for at most `limit` and returns the positions of the sockets that are readable or closed.
    pub fn wait(&mut self, limit: Duration) -> io::Result<impl Iterator<Item = usize>> {
        let mut timeout = Timespec::try_from(limit).map_err(io::Error::other)?;
        if !limit.is_zero() && limit < COARSE_WAIT {
            poll(&mut [PollFd::new(&self.epoll, PollFlags::IN)], Some(&timeout))?;
            timeout = Timespec::default();
        }
        self.events.clear();
        epoll::wait(&self.epoll, spare_capacity(&mut self.events), Some(&timeout))?;
        let is_readable = |event: &&Event| {
            let flags = event.flags;
            flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR)
        };
        Ok(self.events.iter().filter(is_readable).map(|event| event.data.u64() as usize))
    }
}
