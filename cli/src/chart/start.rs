//! `kontiki chart start`, which finds the clustering flags of a pod and then replaces itself with the server.
//!
//! The flags come from the running cluster, so that a resize does not change the pods' template and restart them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use clap::Args;
use client::Endpoint;
use datadir::DirState;
use storage::deletion;
use tokio::time::{sleep, timeout};

use super::error::{ChartError, RETRY_INTERVAL, WaitLog};
use super::members::{Membership, peer_url, pod_name};
use super::plan::{self, ListedIds, StartMode, StoredIds};
use crate::connection::ConnectionArgs;
use crate::output::note;

/// How long a member with data waits for the member list. The others may have no quorum until it starts.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(5);

/// How many connections in a row a peer must accept. Each of its name servers may have cached another answer.
const PEER_PROBES: usize = 5;

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// Name of this pod
    #[arg(long)]
    name: String,

    /// Data directory of the member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// File that contains "true" while the first pod may found a cluster
    #[arg(long, value_name = "FILE")]
    bootstrap_file: PathBuf,

    /// Directory with the files ca.crt, tls.crt and tls.key for connections to peers
    #[arg(long, value_name = "DIR", default_value = "/etc/kontiki/peer")]
    peer_tls_dir: PathBuf,

    /// Further flags of the server
    #[arg(last = true)]
    server_flags: Vec<OsString>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Returns only if the server cannot be started.
pub(super) async fn run(args: &StartArgs) -> Result<(), ChartError> {
    let pods = args.connection.endpoints.iter().map(|url| Endpoint::parse(url, true));
    let own = pods.enumerate().find(|(_, pod)| pod_name(pod) == args.name);
    let (ordinal, pod) = own.ok_or_else(|| ChartError::UnknownPod(args.name.clone()))?;
    let (mode, membership) = match datadir::inspect(&args.data_dir, None).map(|found| found.state) {
        Ok(DirState::Fresh | DirState::Unfinished) => await_mode(args, ordinal, &pod, None).await,
        Ok(DirState::Initialized(identity)) => {
            let stored = StoredIds { cluster: identity.cluster_id, member: identity.member_id.0 };
            await_mode(args, ordinal, &pod, Some(stored)).await
        }
        // The server imports such a directory, or explains what is wrong with it.
        Ok(DirState::Etcd) | Err(_) => (StartMode::Existing, None),
    };
    if let StartMode::Replace(id) = mode {
        let kept = args.data_dir.with_extension(format!("removed-{id:x}"));
        deletion::rename_without_replacing(&args.data_dir, &kept)
            // The old directory must not come back after a power cut, once the new member has voted.
            .and_then(|()| fs::File::open(kept.with_file_name("."))?.sync_all())
            .map_err(|error| ChartError::File("rename", args.data_dir.clone(), error))?;
        note(format_args!("Moved the data of the removed member {id:x} to {}.", kept.display()));
    }

    let url = peer_url(&pod);
    let mut peers = vec![format!("{}={url}", args.name)];
    let members = membership.map(|membership| membership.members).unwrap_or_default();
    for member in members.iter().filter(|member| !member.peer_ur_ls.contains(&url)) {
        // A member has no name before its first start, and the server matches the others only by their URLs.
        peers.extend(member.peer_ur_ls.iter().map(|url| format!("{:x}={url}", member.id)));
    }
    let program =
        env::current_exe().map_err(|error| ChartError::File("read", "/proc/self/exe".into(), error))?;
    let error = Command::new(&program)
        .args(["--name", &args.name, "--initial-advertise-peer-urls", &url, "--data-dir"])
        .arg(&args.data_dir)
        .args(["--initial-cluster", &peers.join(","), "--initial-cluster-state"])
        .arg(if mode == StartMode::Bootstrap { "new" } else { "existing" })
        // With a random token, the cluster ID tells the volumes of two installations apart.
        .arg(format!("--initial-cluster-token={:x}", u64::from_le_bytes(server::lifecycle::random())))
        .args(&args.server_flags)
        .exec();
    Err(ChartError::File("run", program, error))
}

/// Waits until the pod may start. The kubelet's startup probe limits the wait.
async fn await_mode(
    args: &StartArgs,
    ordinal: usize,
    pod: &Endpoint,
    stored: Option<StoredIds>,
) -> (StartMode, Option<Membership>) {
    let (mut fetch_log, mut mode_log) = (WaitLog::default(), WaitLog::default());
    loop {
        let fetch = Membership::fetch(&args.connection);
        let membership = match stored {
            Some(_) => timeout(RESTART_DELAY_MAX, fetch).await.ok().and_then(Result::ok),
            None => fetch_log.check(fetch.await),
        };
        let listed = membership.as_ref().map(|membership| ListedIds {
            cluster: membership.cluster_id,
            member: membership.member_at(pod).map(|member| member.id),
        });
        let may_bootstrap = ordinal == 0 && fs::read(&args.bootstrap_file).is_ok_and(|text| text == b"true");
        let decision = async {
            let mode = plan::start(stored, listed, may_bootstrap)?;
            let starts_empty = stored.is_none() || matches!(mode, StartMode::Replace(_));
            if let Some(membership) = membership.as_ref().filter(|_| starts_empty) {
                probe_peer(args, membership.connection.endpoint()).await?;
            }
            Ok(mode)
        };
        if let Some(mode) = mode_log.check(decision.await) {
            return (mode, membership);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Checks that the member in `other_pod` accepts this pod as a peer, because a joining server exits otherwise. A member
/// looks up the names in a peer's certificate, and the name of a new pod resolves only after a while.
async fn probe_peer(args: &StartArgs, other_pod: &Endpoint) -> Result<(), ChartError> {
    let mut files = args.connection.clone();
    [files.cacert, files.cert, files.key] =
        ["ca.crt", "tls.crt", "tls.key"].map(|name| Some(args.peer_tls_dir.join(name)));
    let (client, peer) = (files.client()?, Endpoint::parse(&peer_url(other_pod), true));
    for _ in 0..PEER_PROBES {
        client
            .http(&peer, "/version", None, None)
            .await
            .map_err(|error| ChartError::NotAccepted(error.at(&peer)))?;
    }
    Ok(())
}
