//! Asks the members for the sizes and the quotas of their databases, and passes them to [`Room`].

use std::time::{Duration, Instant};

use client::{Client, Connection, Endpoint};
use futures_util::future::join_all;

use super::plan::Step;
use super::room::{Layout, NoRoom, Room};
use crate::cluster::{RequestError, member_status};
use crate::output::note;
use crate::status::survey;

/// The time between two readings while the sizes may lack recent writes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why the quotas do not permit a write.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuotaError {
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    #[error(
        "no member has reported the size of its database, so the keys might exceed the quota. Use a user who may \
         call `etcdctl endpoint status`, or check the space yourself and add --ignore-quota"
    )]
    Unknown,
    #[error("{0}")]
    Lost(Box<RequestError>),
}

/// The members whose quotas a restore observes.
pub(super) struct Quotas {
    pub(super) room: Room,
    endpoints: Vec<Endpoint>,
    connections: Vec<Connection>,
}

impl Quotas {
    /// Returns quotas that permit everything.
    pub(super) fn ignored(steps: &[Step]) -> Quotas {
        Quotas {
            room: Room::new(Layout::Kontiki, Vec::new(), steps),
            endpoints: Vec::new(),
            connections: Vec::new(),
        }
    }

    /// Checks that `steps` fit on every member. One that cannot be asked only causes a warning, because a restore
    /// must be possible while a member is down, and through a tunnel to one member.
    pub(super) async fn check(
        client: &Client,
        cluster_id: u64,
        steps: &[Step],
    ) -> Result<Quotas, QuotaError> {
        let reports = survey(client).await.map_or_else(
            |error| {
                note(format_args!("warning: The members cannot be listed: {error}"));
                Vec::new()
            },
            |survey| survey.members,
        );
        let (mut layout, mut members, mut endpoints) = (Layout::Kontiki, Vec::new(), Vec::new());
        for report in reports {
            let name = report.name();
            match report.status {
                Ok(status) if status.header.is_some_and(|header| header.cluster_id == cluster_id) => {
                    // Only Kontiki reports its health.
                    layout = if report.health.is_empty() { Layout::Etcd } else { layout };
                    members.push((name, status));
                    endpoints.extend(report.endpoint);
                }
                Ok(_) => {}
                Err(reason) => {
                    note(format_args!("warning: The quota of member {name} is not checked: {reason}"))
                }
            }
        }
        if members.is_empty() {
            return Err(QuotaError::Unknown);
        }
        let room = Room::new(layout, members, steps);
        room.permit(Instant::now(), &steps[..steps.len().min(1)])?;
        Ok(Quotas { room, endpoints, connections: Vec::new() })
    }

    /// Connects to the members that have responded to [`Quotas::check`]. `open` already leads to one of them.
    pub(super) async fn connect(&mut self, client: &Client, open: &Connection) {
        if self.endpoints.is_empty() {
            return;
        }
        let others = self.endpoints.iter().filter(|endpoint| *endpoint != open.endpoint());
        let connect = async |endpoint: &Endpoint| {
            client.connect(endpoint).await.map_err(|error| warn(&RequestError::new(endpoint, error))).ok()
        };
        self.connections = join_all(others.map(&connect)).await.into_iter().flatten().collect();
        self.connections.push(open.clone());
    }

    /// Waits until a part of `batch` may be written, and returns its number of steps.
    pub(super) async fn permit(&mut self, batch: &[Step]) -> Result<usize, QuotaError> {
        loop {
            let asked_at = Instant::now();
            let responses = join_all(self.connections.iter_mut().map(member_status)).await;
            // A member that has failed is not waited for again. Its last status and the estimates stand in for it.
            for (index, response) in responses.into_iter().enumerate().rev() {
                match response {
                    Ok(status) => self.room.on_status(status),
                    Err(error) if self.connections.len() == 1 => return Err(QuotaError::Lost(error.into())),
                    Err(error) => {
                        warn(&error);
                        self.connections.remove(index);
                    }
                }
            }
            match self.room.permit(asked_at, batch)? {
                0 => tokio::time::sleep(POLL_INTERVAL).await,
                steps => return Ok(steps),
            }
        }
    }
}

fn warn(error: &RequestError) {
    note(format_args!("warning: The size of a member is only estimated from now on: {}", error.summary()));
}
