//! `kontiki chart control`, the controller that adds members and enables authentication.
//!
//! It is not a hook, because `helm --wait` runs the later hooks only when all pods are ready, and a new pod is not
//! ready before its promotion. The cluster serves and repairs its members without the controller.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use client::Connection;
use net::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest,
};
use tokio::net::TcpListener;

use super::error::{ChartError, RETRY_INTERVAL, WaitLog};
use super::kubernetes::KubernetesClient;
use super::members::Membership;
use super::plan;
use super::state::ReleaseState;
use crate::connection::ConnectionArgs;
use crate::output::note;

/// The time between two checks of a cluster that needs no change.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The port of the readiness probe. It opens when the cluster is as the release describes it for the first time.
const READY_PORT: u16 = 2381;

#[derive(Debug, Args)]
pub(crate) struct ControlArgs {
    /// Name of the members' StatefulSet
    #[arg(long, value_name = "NAME")]
    statefulset: String,

    /// Enable authentication, and give the user root the password in this file
    #[arg(long, value_name = "FILE")]
    root_password_file: Option<PathBuf>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Runs until the process is stopped.
pub(super) async fn run(args: &ControlArgs) -> Result<(), ChartError> {
    let api = KubernetesClient::new(&args.statefulset, &args.connection)?;
    let [mut fetch_log, mut auth_log, mut grow_log]: [WaitLog; 3] = Default::default();
    let (mut applied_password, mut is_ready) = (None, false);
    loop {
        let mut is_settled = false;
        if let Some(mut membership) = fetch_log.check(Membership::fetch(&args.connection).await) {
            // A problem with the password must not keep the cluster from gaining members.
            let auth = auth_log.check(update_auth(args, &mut membership, &mut applied_password).await);
            is_settled =
                grow_log.check(add_next(&api, &mut membership).await) == Some(false) && auth.is_some();
        }
        if is_settled && !is_ready {
            report_ready().await?;
            is_ready = true;
        }
        tokio::time::sleep(if is_settled { IDLE_INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

/// Makes one change towards the wanted number of members. Returns false if none was needed.
async fn add_next(api: &KubernetesClient, membership: &mut Membership) -> Result<bool, ChartError> {
    // The state is read after the member list, whereas the hook writes the state before it reads the list. The hook
    // therefore sees, and removes, every learner that is promoted here because of an outdated number.
    let (state, version) = api.state().await?;
    let size = state.values.members;
    if state.may_bootstrap {
        api.write_state(&ReleaseState { may_bootstrap: false, ..state }, Some(version)).await?;
    }
    let Some(change) = plan::grow(&membership.survey().await?, size)? else { return Ok(false) };
    membership.apply(change).await?;
    Ok(true)
}

/// Enables authentication, unless `applied` already holds this cluster's ID and the current password.
async fn update_auth(
    args: &ControlArgs,
    membership: &mut Membership,
    applied: &mut Option<(u64, String)>,
) -> Result<(), ChartError> {
    let Some(file) = &args.root_password_file else { return Ok(()) };
    let text = fs::read_to_string(file).map_err(ChartError::PasswordFile)?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(ChartError::EmptyPassword);
    }
    let wanted = Some((membership.cluster_id, password.to_owned()));
    if *applied != wanted {
        let action = "enable authentication with the password of root";
        let result = enable_auth(&mut membership.connection, password).await;
        result.map_err(|error| ChartError::Request(action.to_owned(), error))?;
        note(format_args!("Done: {action}"));
        *applied = wanted;
    }
    Ok(())
}

async fn enable_auth(connection: &mut Connection, password: &str) -> Result<(), client::Error> {
    let (root, password) = (|| "root".to_owned(), || password.to_owned());
    let login = AuthenticateRequest { name: root(), password: password() };
    // A change of the password invalidates tokens, so nothing is written unless the login is rejected.
    match connection.unary("/etcdserverpb.Auth/Authenticate", login).await {
        Err(error) if has_message(&error, "etcdserver: authentication") => {}
        result => return result,
    }
    let allow_existing = |error| if has_message(&error, "name already exists") { Ok(()) } else { Err(error) };
    let role = AuthRoleAddRequest { name: root() };
    connection.unary("/etcdserverpb.Auth/RoleAdd", role).await.or_else(allow_existing)?;
    let user = AuthUserAddRequest { name: root(), password: password(), ..Default::default() };
    if let Err(error) = connection.unary::<_, ()>("/etcdserverpb.Auth/UserAdd", user).await {
        allow_existing(error)?;
        let change =
            AuthUserChangePasswordRequest { name: root(), password: password(), ..Default::default() };
        connection.unary::<_, ()>("/etcdserverpb.Auth/UserChangePassword", change).await?;
    }
    let grant = AuthUserGrantRoleRequest { user: root(), role: root() };
    connection.unary::<_, ()>("/etcdserverpb.Auth/UserGrantRole", grant).await?;
    connection.unary("/etcdserverpb.Auth/AuthEnable", AuthEnableRequest {}).await
}

fn has_message(error: &client::Error, part: &str) -> bool {
    error.server_message().is_some_and(|message| message.contains(part))
}

async fn report_ready() -> Result<(), ChartError> {
    // The first address covers both families, unless the kernel has no IPv6.
    let addresses: [SocketAddr; 2] =
        [(Ipv6Addr::UNSPECIFIED, READY_PORT).into(), (Ipv4Addr::UNSPECIFIED, READY_PORT).into()];
    let listener =
        TcpListener::bind(&addresses[..]).await.map_err(|error| ChartError::Listen(READY_PORT, error))?;
    tokio::spawn(async move {
        loop {
            if listener.accept().await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    });
    Ok(())
}
