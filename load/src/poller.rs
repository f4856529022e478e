//! An epoll wrapper for waiting on thousands of connections, of which only a few are readable at a time.

use std::io;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::thread::set_current_timer_slack;

use super::socket::{Socket, ignore_interruption};

/// The maximum number of events that one wait returns.
const EVENTS_MAX: usize = 1024;

/// The shortest timeout that is passed to epoll. Shorter waits use `ppoll`.
///
/// epoll rounds its timeout up to whole milliseconds. In an open loop, requests would then be sent late and
/// the delay would be counted as server latency.
pub(super) const EPOLL_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// Waits on a fixed set of sockets, which are identified by their position in that set.
pub(super) struct Poller {
    epoll: OwnedFd,
    /// For each registered socket, whether it is also being polled for writability.
    polls_writable: Vec<bool>,
    events: Vec<Event>,
}

impl Poller {
    pub(crate) fn new() -> io::Result<Poller> {
        // The default timer slack allows the kernel to wake this thread 50 us late.
        set_current_timer_slack(NonZeroU64::new(1))?;
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        Ok(Poller { epoll, polls_writable: Vec::new(), events: Vec::with_capacity(EVENTS_MAX) })
    }

    /// Flushes all sockets and registers them with epoll. Every call must pass the same sockets in the same
    /// order.
    pub(crate) fn flush<'a>(&mut self, sockets: impl Iterator<Item = &'a mut Socket>) -> io::Result<()> {
        for (index, socket) in sockets.enumerate() {
            socket.flush()?;
            let is_blocked = socket.has_pending_output();
            let flags = if is_blocked { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
            let data = EventData::new_u64(index as u64);
            match self.polls_writable.get_mut(index) {
                None => {
                    epoll::add(&self.epoll, socket.stream(), data, flags)?;
                    self.polls_writable.push(is_blocked);
                }
                Some(was_blocked) if *was_blocked != is_blocked => {
                    epoll::modify(&self.epoll, socket.stream(), data, flags)?;
                    *was_blocked = is_blocked;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Waits for at most `limit` and returns the positions of the sockets that are readable or closed.
    pub(crate) fn wait(&mut self, limit: Duration) -> io::Result<impl Iterator<Item = usize>> {
        let mut timeout = Timespec::try_from(limit).map_err(io::Error::other)?;
        if !limit.is_zero() && limit < EPOLL_TIMEOUT_MIN {
            ignore_interruption(poll(&mut [PollFd::new(&self.epoll, PollFlags::IN)], Some(&timeout)))?;
            timeout = Timespec::default();
        }
        self.events.clear();
        ignore_interruption(epoll::wait(&self.epoll, spare_capacity(&mut self.events), Some(&timeout)))?;
        let is_readable = |event: &&Event| {
            let flags = event.flags;
            flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR)
        };
        Ok(self.events.iter().filter(is_readable).map(|event| event.data.u64() as usize))
    }
}
