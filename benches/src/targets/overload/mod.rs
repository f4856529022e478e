//! Checks that Kontiki serves large uploads if its memory allows, and keeps running if a client asks for more.
//!
//! This module lists the rows. `limited` runs those in a control group, and `distant` times large puts over a link with
//! a delay. The loads are in `tests/clients/go/overload`.
//!
//! - In the rows `4gib/`, every put must succeed.
//! - In the rows `512mib/`, the leader must keep running, there must be no election, and all requests from other addresses must
//!   succeed.
//! - In the rows `50ms/`, the median of five times may exceed etcd's by 10% or 25 ms, in one of up to three runs. etcd runs only
//!   in these.

mod distant;
mod limited;

use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_tests::harness::network;

use super::go_program::GoProgram;
use crate::options::Common;
use crate::report::Report;
use limited::{Load, Memory};

const CLIENTS: GoProgram = GoProgram { name: "overload", package: "./overload", module_file: "go.mod" };
/// The client that sends large puts through an HTTP/2 proxy.
const PROXY_CLIENT: GoProgram = GoProgram { name: "uploads", package: "./uploads", module_file: "go.mod" };
/// The time after which a load is considered to hang.
const LOAD_TIMEOUT: Duration = Duration::from_secs(90);

/// One check, which has its own servers.
#[derive(Clone, Copy, Debug)]
enum Row {
    Limited(Memory, Load),
    /// Puts over a link with a delay, whose `order` is `sequential` or `concurrent`.
    Distant {
        order: &'static str,
        puts: u32,
    },
}

const ROWS: [Row; 19] = [
    Row::Limited(Memory::Ample, Load::Puts { connections: 1 }),
    Row::Limited(Memory::Ample, Load::Puts { connections: 100 }),
    Row::Limited(Memory::Ample, Load::Proxied { proxy: "caddy" }),
    Row::Limited(Memory::Ample, Load::Proxied { proxy: "haproxy" }),
    Row::Limited(Memory::Short, Load::Puts { connections: 1 }),
    Row::Limited(Memory::Short, Load::Puts { connections: 100 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "lists", calls: 1000 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "range-streams", calls: 1000 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "watches", calls: 1000 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "snapshots", calls: 1000 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "observers", calls: 1000 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "renewals", calls: 200 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "json-lists", calls: 100 }),
    Row::Limited(Memory::Short, Load::Unread { kind: "json-watches", calls: 400 }),
    Row::Limited(Memory::Short, Load::Close { kind: "watchers" }),
    Row::Limited(Memory::Short, Load::Close { kind: "streams" }),
    Row::Distant { order: "sequential", puts: 1 },
    Row::Distant { order: "sequential", puts: 8 },
    Row::Distant { order: "concurrent", puts: 16 },
];

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Row::Limited(Memory::Ample, load) => write!(f, "4gib/{load}"),
            Row::Limited(Memory::Short, load) => write!(f, "512mib/{load}"),
            Row::Distant { order, puts } => write!(f, "50ms/{order}-{puts}"),
        }
    }
}

/// Runs the selected rows one after the other. The calling thread stays in new namespaces.
pub(crate) fn run(common: &Common, report: &mut Report) -> Result<()> {
    let subject = &common.subject()?;
    report.describe_servers([subject]);
    ensure!(subject.is_kontiki()?, "these loads are only sent to Kontiki, not to {}", subject.path.display());
    let rows = common.selection.filter(ROWS.to_vec())?;
    CLIENTS.build()?;
    PROXY_CLIENT.build()?;
    network::enter()?;
    for row in rows {
        let name = row.to_string();
        let outcome = match row {
            Row::Limited(memory, load) => limited::run(subject, memory, load, &name, report),
            Row::Distant { order, puts } => distant::run(common, order, puts, &name, report),
        };
        if let Err(error) = outcome {
            report.fail(&error.context(name));
        }
    }
    Ok(())
}
