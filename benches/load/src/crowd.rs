//! Waiting for thousands of connections, of which a few have something to say.

use std::io;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::thread::set_current_timer_slack;

use super::socket::Socket;

/// Most that are heard of in one wait.
const HEARD_MAX: usize = 1024;

/// epoll rounds a wait up to whole milliseconds, and an open loop would count that as the server's. Shorter waits than this are
/// made by `ppoll`.
pub(super) const COARSE_WAIT: Duration = Duration::from_millis(100);

/// Connections that are waited for together: the same ones in the same order each time.
pub(super) struct Crowd {
    epoll: OwnedFd,
    /// Whether each waits for the kernel to take more output.
    full: Vec<bool>,
    events: Vec<Event>,
}

impl Crowd {
    pub fn new() -> io::Result<Crowd> {
        // By default the kernel may wake a thread 50 us late.
        set_current_timer_slack(NonZeroU64::new(1))?;
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        Ok(Crowd { epoll, full: Vec::new(), events: Vec::with_capacity(HEARD_MAX) })
    }

    /// Sends what waits on all of them.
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

    /// Waits for bytes, at most `limit`; gives the places of those that have some.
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
