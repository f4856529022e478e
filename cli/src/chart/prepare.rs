//! `kontiki chart prepare`, the hook that runs before an installation, an upgrade or a rollback.
//!
//! If it fails, Helm leaves the StatefulSet as it is. It needs the members only in order to remove some, so it
//! does not block an upgrade that repairs a broken cluster.

use std::time::{Duration, Instant};

use bytesize::ByteSize;
use clap::{Args, value_parser};
use client::Endpoint;
use serde_json::Value;

use super::error::{ChartError, RETRY_INTERVAL, WaitLog};
use super::kubernetes::KubernetesClient;
use super::members::Membership;
use super::plan;
use super::state::{Rejection, ReleaseState, ReleaseValues};
use crate::connection::ConnectionArgs;
use crate::output::note;

#[derive(Debug, Args)]
pub(crate) struct PrepareArgs {
    /// Name of the members' StatefulSet
    #[arg(long, value_name = "NAME")]
    statefulset: String,

    /// Number of members that the release will have
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..))]
    members: u8,

    /// Size that the volumes will have, such as 8Gi
    #[arg(long, value_name = "SIZE")]
    #[arg(value_parser = |text: &str| text.parse().map(|bytes| VolumeSize { text: text.to_owned(), bytes }))]
    volume_size: VolumeSize,

    /// Token of the most recent restore
    #[arg(long, value_name = "TOKEN")]
    restore_token: Option<String>,

    /// The members will be stopped for a restore
    #[arg(long)]
    restoring: bool,

    /// Time after which a step that keeps failing ends the command
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = humantime::parse_duration)]
    step_timeout: Duration,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// A size in bytes, together with the text that the operator wrote and will see in the claims.
#[derive(Clone, Debug)]
struct VolumeSize {
    text: String,
    bytes: ByteSize,
}

pub(super) async fn run(args: &PrepareArgs) -> Result<(), ChartError> {
    let api = KubernetesClient::new(&args.statefulset, &args.connection)?;
    retry(args, || accept_values(args, &api)).await?;
    while retry(args, || remove_next(args, &api)).await? {}
    retry(args, || replace_claim_template(args, &api)).await?;
    note("The release can be changed.");
    Ok(())
}

async fn retry<T, Step>(args: &PrepareArgs, step: impl Fn() -> Step) -> Result<T, ChartError>
where
    Step: Future<Output = Result<T, ChartError>>,
{
    let (start, mut log) = (Instant::now(), WaitLog::default());
    loop {
        let result = step().await;
        if matches!(result, Ok(_) | Err(ChartError::Rejection(_))) || start.elapsed() >= args.step_timeout {
            return result;
        }
        log.check(result);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Checks the new values, enlarges the claims, and records the values for the controller.
async fn accept_values(args: &PrepareArgs, api: &KubernetesClient) -> Result<(), ChartError> {
    let pods = &args.connection.endpoints;
    let values = ReleaseValues {
        members: args.members.into(),
        first_host: pods.first().map(|url| Endpoint::parse(url, true).host().to_owned()).unwrap_or_default(),
        restore_token: args.restore_token.clone().unwrap_or_default(),
        is_restoring: args.restoring,
    };
    let (previous, version) = api.find_state().await?.unzip();
    let statefulset = api.statefulset().await?;
    let replicas =
        statefulset.as_ref().and_then(|set| set["spec"]["replicas"].as_u64()).unwrap_or(0) as usize;
    let mut claims = Vec::new();
    for ordinal in 0..pods.len() {
        claims.extend(api.claim(ordinal).await?.map(|claim| (ordinal, claim)));
    }
    if values.is_restoring && !claims.iter().any(|(ordinal, _)| *ordinal == 0) {
        return Err(Rejection::NoVolumes.into());
    }
    // Helm is about to delete the Job, and to start the members on its result.
    if !values.is_restoring
        && !values.restore_token.is_empty()
        && api.restore_job(&values.restore_token).await?.is_some_and(|job| job["status"]["succeeded"] != 1)
    {
        return Err(Rejection::UnfinishedRestore.into());
    }
    let running = previous.as_ref().map_or(values.members, |state| state.voters_max);
    let state = match previous {
        _ if statefulset.is_none() && claims.is_empty() => ReleaseState::install(values)?,
        Some(previous) => previous.upgrade(values)?,
        // The volumes may hold a cluster whose state has been lost.
        None => ReleaseState {
            voters_max: replicas.max(values.members),
            may_bootstrap: false,
            values,
            used_tokens: Default::default(),
        },
    };

    let is_resized = statefulset.is_some_and(|set| has_other_size(args, &set));
    for (ordinal, claim) in claims {
        // The claim of a removed member is enlarged when it is used again. Only a bound claim can be changed.
        let is_due = ordinal < state.values.members && (is_resized || ordinal >= running);
        let is_small = requested_size(&claim).is_some_and(|size| size < args.volume_size.bytes);
        if is_due && is_small && claim["status"]["phase"] == "Bound" {
            api.resize_claim(ordinal, &args.volume_size.text).await?;
            note(format_args!("Done: request {} for {}-{ordinal}", args.volume_size.text, args.statefulset));
        }
    }
    api.write_state(&state, version).await
}

/// Makes one change towards the lower number of members. Returns false if none was needed.
async fn remove_next(args: &PrepareArgs, api: &KubernetesClient) -> Result<bool, ChartError> {
    let (state, version) = api.state().await?;
    let size = state.values.members;
    if size != usize::from(args.members) {
        return Err(Rejection::Superseded(size).into());
    } else if state.voters_max <= size {
        return Ok(false);
    }
    let mut membership = Membership::fetch(&args.connection).await?;
    let change = plan::shrink(&membership.survey().await?, size)?;
    match change {
        Some(change) => membership.apply(change).await?,
        None => api.write_state(&ReleaseState { voters_max: size, ..state }, Some(version)).await?,
    }
    Ok(change.is_some())
}

/// Deletes a StatefulSet whose claim template has another size, because that template is immutable. Helm then
/// creates the StatefulSet again.
async fn replace_claim_template(args: &PrepareArgs, api: &KubernetesClient) -> Result<(), ChartError> {
    match api.statefulset().await? {
        Some(set) if !set["metadata"]["deletionTimestamp"].is_null() => {}
        Some(set) if has_other_size(args, &set) => api.orphan_pods().await?,
        _ => return Ok(()),
    }
    Err(ChartError::StillDeleting)
}

fn has_other_size(args: &PrepareArgs, statefulset: &Value) -> bool {
    requested_size(&statefulset["spec"]["volumeClaimTemplates"][0])
        .is_some_and(|size| size != args.volume_size.bytes)
}

fn requested_size(claim: &Value) -> Option<ByteSize> {
    claim["spec"]["resources"]["requests"]["storage"].as_str()?.parse().ok()
}
