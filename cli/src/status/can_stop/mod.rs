//! `kontiki status --can-stop`: says whether the cluster keeps a quorum if one member stops.
//!
//! This module surveys the cluster, makes each voter prove that it is up to date, and prints what `verdict` concludes. The
//! answer describes one moment and reserves nothing, so two callers must not stop members at the same time.

#[cfg(test)]
mod tests;
mod verdict;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use client::{Client, Connection};
use futures_util::future::join_all;
use net::pb::etcdserverpb::{
    AlarmRequest, AlarmResponse, Member, MemberListRequest, MemberListResponse, StatusResponse,
};
use net::pb::member_health::HealthResponse;
use serde_json::json;

use super::layout::{list, wrap};
use super::survey::{MemberReport, Survey, survey};
use crate::cluster::{self, CommandError, RequestError};
use crate::output::{Format, note, print_report, printable};

use verdict::{Confirmations, Refusal, Unconfirmed, Verdict};

/// The time between two attempts while the command waits.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time in which a voter must store the entries that it has applied. By default, a slower member counts as stuck.
const STORE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The time between two questions to a voter that has yet to store them.
const STORE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Prints whether the member `name` can stop. A refusal is final only once `wait` has passed.
pub(super) async fn run(
    client: &Client,
    name: &str,
    wait: Duration,
    format: Format,
) -> Result<ExitCode, CommandError> {
    let started_at = Instant::now();
    let mut announced = None;
    let (verdict, warnings) = loop {
        let (verdict, warnings) = ask(client, name).await;
        let Err(Refusal { reasons, can_change: true }) = &verdict else { break (verdict, warnings) };
        let Some(left) = wait.checked_sub(started_at.elapsed()) else { break (verdict, warnings) };
        if announced.as_ref() != Some(reasons) {
            note(format_args!("Waiting:\n{}", list(reasons)));
            announced = Some(reasons.clone());
        }
        tokio::time::sleep(left.min(RETRY_DELAY)).await;
    };
    let shown = printable(name.as_bytes());
    // The exit status is the answer, even if the reader of the output has gone.
    match (format, &verdict) {
        (Format::Json, _) => {
            let reasons = verdict.as_ref().map_or_else(|refusal| &refusal.reasons[..], std::slice::from_ref);
            let answer =
                json!({ "Name": name, "CanStop": verdict.is_ok(), "Reasons": reasons, "Warnings": warnings });
            print_report(format_args!("{answer}\n"));
        }
        (Format::Table, Ok(reason)) => {
            _ = print_report(wrap(&format!("Member {shown} can stop.\n{reason}\n")))
        }
        (Format::Table, Err(refusal)) => {
            note(format_args!("Member {shown} must not stop now:\n{}", list(&refusal.reasons)))
        }
    }
    warnings.iter().for_each(|warning| note(wrap(&format!("Warning: {warning}"))));
    Ok(if verdict.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Makes one attempt. It also returns what a restart of the member would break, apart from the quorum.
async fn ask(client: &Client, name: &str) -> (Verdict, Vec<String>) {
    let mut survey = match survey(client).await {
        Ok(survey) => survey,
        Err(error) => {
            let is_denial = |failure: &RequestError| failure.is_from_server() && failure.is_rejection();
            let is_denied =
                matches!(&error, CommandError::Request(failures) if failures.iter().all(is_denial));
            let reasons = vec![format!("The cluster has not given its status: {error}")];
            return (Err(Refusal { reasons, can_change: !is_denied }), Vec::new());
        }
    };
    survey.read_status_pages(client).await;
    let target = match verdict::find(&survey, name) {
        Ok(report) => report.member.id,
        Err(refusal) => return (Err(refusal), Vec::new()),
    };
    let confirmations = confirm_all(client, &mut survey, target).await;
    let stopping = survey.members.iter().filter(|report| report.member.id == target);
    let mut warnings: Vec<_> = stopping.flat_map(|report| survey.tls_problems(report)).collect();
    let verdict = verdict::decide(&survey, &confirmations, target);
    if let Err(refusal) = &verdict {
        warnings.retain(|warning| !refusal.reasons.contains(warning));
    }
    (verdict, warnings)
}

/// Asks the voters other than `target` to confirm that they are up to date, and renews their statuses in `survey`.
async fn confirm_all(client: &Client, survey: &mut Survey, target: u64) -> Confirmations {
    let client = survey.logged_in(client);
    let listed: Vec<Member> = survey.members.iter().map(|report| report.member.clone()).collect();
    let leaders = survey.members.iter().filter(|report| report.role() == "leader");
    let committed =
        leaders.flat_map(|report| &report.status).map(|status| status.raft_index).max().unwrap_or(0);
    let voters = survey
        .members
        .iter_mut()
        .filter(|report| report.member.id != target && !report.member.is_learner && report.has_leader());
    let (client, listed) = (&client, &listed);
    let attempts = voters
        .map(|report| async move { (report.member.id, confirm(client, report, listed, committed).await) });
    join_all(attempts).await.into_iter().collect()
}

/// Makes a linearizable request to the member of `report`. The response proves that the member reaches a leader that has a
/// quorum, and has applied all that was committed before. Unlike a comparison of indexes, that also works under load.
///
/// The request is for the list of members, which every user may read, also during an alarm. It must agree with `listed`.
///
/// A hung disk shows only when there is something to write. The member is therefore first asked for the alarms, because that
/// request passes through the Raft log and changes nothing.
async fn confirm(
    client: &Client,
    report: &mut MemberReport,
    listed: &[Member],
    committed: u64,
) -> Result<(), Unconfirmed> {
    let endpoint = report.endpoint.as_ref().expect("a member that has given its status has an endpoint");
    let mut connection =
        client.connect(endpoint).await.map_err(|error| RequestError::new(endpoint, error))?;
    let _: AlarmResponse =
        cluster::call(&mut connection, "/etcdserverpb.Maintenance/Alarm", AlarmRequest::default()).await?;
    let request = MemberListRequest { linearizable: true };
    let current: MemberListResponse =
        cluster::call(&mut connection, "/etcdserverpb.Cluster/MemberList", request).await?;
    let (status, health) = status_once_stored(&mut connection).await?;
    if status.header.is_none_or(|header| header.member_id != report.member.id) {
        return Err(Unconfirmed::OtherMember);
    }
    // etcd 3.4 ignores `linearizable`, so the indexes are compared as well.
    let is_behind = status.raft_applied_index < committed;
    report.status = Ok(status);
    report.health = health.members;
    if verdict::voter_ids(&current.members) != verdict::voter_ids(listed) {
        return Err(Unconfirmed::OtherMembers);
    }
    if is_behind { Err(Unconfirmed::Behind) } else { Ok(()) }
}

/// Returns the status of a member as soon as it has stored the entries that it has applied so far.
///
/// A Kontiki member applies what the others commit, even if its own disk hangs. etcd does not, and reports no durable index.
async fn status_once_stored(
    connection: &mut Connection,
) -> Result<(StatusResponse, HealthResponse), Unconfirmed> {
    let (mut status, mut health) = cluster::member_health(connection).await?;
    let (applied_index, deadline) = (status.raft_applied_index, Instant::now() + STORE_WAIT_MAX);
    while health.durable_index.is_some_and(|index| index < applied_index) {
        if Instant::now() >= deadline {
            return Err(Unconfirmed::NotStored);
        }
        tokio::time::sleep(STORE_POLL_INTERVAL).await;
        (status, health) = cluster::member_health(connection).await?;
    }
    Ok((status, health))
}
