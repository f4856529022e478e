//! `kontiki status`: shows the state of each member, and whether the cluster is healthy.
//!
//! `survey` asks the members, `health`, `space` and `risks` interpret their responses and choose the `advice`, and this
//! module prints the result, which `layout` fits into 80 columns. With `--web`, `web` serves the status pages that
//! `upstream` fetches from the members. `can_stop` answers `--can-stop`.

mod advice;
mod can_stop;
mod health;
mod layout;
mod risks;
mod space;
mod survey;
mod upstream;
mod web;

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use client::Client;
use engine::error::ApiError;
use futures_util::future::join_all;
use net::tls::expiry::ExpiryState;
use serde_json::{Value, json};
use service::http::status::{HealthSummary, SnapshotReport};

use crate::cluster::{CommandError, RequestError, own_health};
use crate::connection::ConnectionArgs;
use crate::json;
use crate::output::{Format, OutputArgs, note, print_line, printable, size};

use advice::Advice;
use health::Impairment;
use layout::{Row, list, member_table, wrap};
use survey::survey_summaries;
pub(crate) use survey::{MemberReport, NoStatus, Survey, survey};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki status
  kontiki status --endpoints https://10.0.0.1:2379 --cacert ca.crt --user root -w json
  kontiki status --can-stop m1 --wait 5m && systemctl restart kontiki
  kontiki status --web --endpoints https://10.0.0.1:2379 --cacert ca.crt --user root";

const LOGIN_STALLED: &str = "No member could check the password, which needs a quorum.";

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Only check that the others keep a quorum if the member with this name or ID stops
    #[arg(long, value_name = "NAME", conflicts_with = "web")]
    can_stop: Option<String>,

    /// Time for which --can-stop keeps trying, such as 5m
    #[arg(long, value_name = "DURATION", requires = "can_stop", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,

    /// Serve the status page on localhost, and print its URL
    #[arg(long)]
    web: bool,

    /// Port for --web; 0 chooses a free one
    #[arg(long, value_name = "PORT", default_value_t = 0, requires = "web")]
    web_port: u16,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) fn run(args: &StatusArgs) -> Result<ExitCode, CommandError> {
    let client = args.connection.client()?;
    if args.web {
        return client::block_on(web::serve(client, args.web_port));
    }
    if let Some(name) = &args.can_stop {
        return client::block_on(can_stop::run(
            &client,
            name,
            args.wait.unwrap_or_default(),
            args.output.format,
        ));
    }
    let surveyed = client::block_on(async {
        match survey_even_without_login(&client).await {
            Ok((mut survey, problems)) => {
                survey.read_status_pages(&client).await;
                Ok((survey, problems))
            }
            Err(error) if suggests_lost_quorum(&error) => {
                let problems = login_problems(&error);
                survey_summaries(&client).await.map(|survey| (survey, problems)).ok_or(error)
            }
            Err(error) => Err(error),
        }
    });
    let (survey, mut problems) = match surveyed {
        Ok(surveyed) => surveyed,
        Err(error) => {
            note(wrap(&format!("error: {error}")));
            if suggests_lost_quorum(&error) {
                note(Advice::StartOrRestore);
            }
            return Ok(ExitCode::FAILURE);
        }
    };
    problems.extend(survey.problems());
    let printed = match args.output.format {
        Format::Json => print_line(to_json(&survey, problems.is_empty())),
        Format::Table if problems.is_empty() => {
            let proviso = if survey.warnings().is_empty() { "" } else { " See the warnings above." };
            print_line(format_args!("{}\n\nThe cluster is healthy.{proviso}", to_text(&survey)))
        }
        Format::Table => print_line(format_args!("{}\n", to_text(&survey))),
    };
    // The exit status reports the health even if the reader of the output has gone.
    printed.or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })?;
    if problems.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    note("The cluster is unhealthy:");
    note(list(&problems));
    survey.advice().into_iter().for_each(note);
    Ok(ExitCode::FAILURE)
}

/// Returns whether a survey has failed with `error` although members run, because none of them has a quorum or its data.
fn suggests_lost_quorum(error: &CommandError) -> bool {
    let is_unable = |failure: &RequestError| {
        failure.refusal.as_ref().is_some_and(|summary| summary.is_starting)
            || failure.error.server_message() == Some(ApiError::Repairing.text())
    };
    match error {
        CommandError::Request(failures) => failures.iter().any(is_unable),
        error => matches!(error, CommandError::LoginStalled(_) | CommandError::NoMemberList),
    }
}

/// Returns what `error` says about the credentials. The members that have rejected them may be healthy.
fn login_problems(error: &CommandError) -> Vec<String> {
    match error {
        CommandError::Request(failures) => {
            let denials =
                failures.iter().filter(|failure| failure.is_from_server() && failure.is_rejection());
            denials.map(RequestError::to_string).collect()
        }
        CommandError::LoginStalled(_) => vec![LOGIN_STALLED.into()],
        _ => Vec::new(),
    }
}

/// Surveys the cluster, and returns any problem with logging in.
///
/// A password can be checked only by a cluster that has a quorum. If that check stalls, a second attempt without
/// the password succeeds where a client certificate names a user or authentication is disabled. Otherwise it
/// at least shows which members are running.
async fn survey_even_without_login(client: &Client) -> Result<(Survey, Vec<String>), CommandError> {
    let has_stalled = |failure: &RequestError| {
        matches!(failure.error, client::Error::Timeout(_))
            || (failure.is_from_server() && !failure.is_rejection() && failure.refusal.is_none())
            || failure.refusal.as_ref().is_some_and(|summary| summary.is_starting)
    };
    match survey(client).await {
        Err(CommandError::Request(failures))
            if client.credentials.is_some() && failures.iter().any(has_stalled) =>
        {
            match survey(&Client { credentials: None, ..client.clone() }).await {
                Ok(survey) => Ok((survey, vec![LOGIN_STALLED.into()])),
                Err(CommandError::Request(second)) if second.iter().any(RequestError::is_from_server) => {
                    let states = second.iter().map(|failure| describe_without_login(client, failure));
                    Err(CommandError::LoginStalled(join_all(states).await))
                }
                Err(_) => Err(CommandError::Request(failures)),
            }
        }
        result => Ok((result?, Vec::new())),
    }
}

/// Returns a line with what can be learned, without a user, about the member at which a request has failed.
async fn describe_without_login(client: &Client, failure: &RequestError) -> String {
    let endpoint = &failure.endpoint;
    if !failure.is_from_server() {
        return format!("  {}", failure.summary());
    }
    match own_health(client, endpoint).await {
        Some(HealthSummary { name, stuck: Some(stuck), .. }) => {
            let state = format!("member {name} is stuck: {}. {}", stuck.description, stuck.remedy);
            format!("  {endpoint} is running, but {}", printable(state.as_bytes()))
        }
        _ => format!("  {endpoint} is running"),
    }
}

fn alarms_of(survey: &Survey, report: &MemberReport) -> Vec<String> {
    survey
        .alarms()
        .into_iter()
        .filter(|alarm| alarm.member_id == report.member.id)
        .map(|alarm| alarm.kind)
        .collect()
}

/// Returns the table of the members, and the paragraphs that follow it.
fn to_text(survey: &Survey) -> String {
    let rows: Vec<_> = survey.members.iter().map(|report| to_row(survey, report)).collect();
    let snapshots = survey.members.iter().filter_map(|report| {
        Some(describe_snapshot(&report.name(), survey.snapshots.get(&report.member.id)?))
    });
    let mut paragraphs: Vec<String> = snapshots.collect();
    paragraphs.extend(describe_certificates(survey));
    paragraphs.extend(survey.warnings());
    paragraphs.push(if survey.is_split() {
        "The members do not form one cluster.".into()
    } else if survey.lacks_member_list {
        "No member lists the cluster, so the table has only those in --endpoints.".into()
    } else {
        survey.voters().describe()
    });
    format!("{}\n\n{}", member_table(&rows), wrap(&paragraphs.join("\n\n")))
}

fn to_row(survey: &Survey, report: &MemberReport) -> Row {
    let status = report.status.as_ref().ok();
    let version = status.map(|status| match &report.kontiki_version {
        Some(kontiki) => format!("Kontiki {kontiki}"),
        None => status.version.clone(),
    });
    // The quota is negative if it is disabled, and etcd 3.5 does not report it.
    let quota = status
        .filter(|status| status.db_size_quota > 0)
        .map(|status| format!("{:.0}%", 100.0 * status.db_size as f64 / status.db_size_quota as f64));
    let cells = [
        Some(report.name()),
        Some(report.role().to_owned()),
        version,
        survey.lag(report).map(|lag| lag.to_string()),
        status.map(|status| size(status.db_size as u64)),
        quota,
        report.endpoint.as_ref().map(ToString::to_string),
    ];
    cells.map(|cell| cell.map_or("-".to_owned(), |text| printable(text.as_bytes())))
}

/// Returns a paragraph with the certificates that need to be replaced, or else with the one that expires first.
fn describe_certificates(survey: &Survey) -> Option<String> {
    let first = survey.certificates.first()?;
    let due = survey.certificates.iter().filter(|certificate| certificate.state != ExpiryState::Valid);
    let due: String = due.map(|certificate| format!("\n- {}", certificate.description)).collect();
    if due.is_empty() {
        Some(format!("{}\nNo certificate expires earlier.", first.description))
    } else {
        Some(format!("Replace these certificates:{due}"))
    }
}

fn describe_snapshot(name: &str, snapshot: &SnapshotReport) -> String {
    let (received, total, seconds) =
        (size(snapshot.bytes), size(snapshot.size_bytes), snapshot.elapsed_ms / 1000);
    let stall = if snapshot.is_stalled { " The transfer has stalled." } else { "" };
    format!("Member {name} is receiving a snapshot: {received} of about {total} after {seconds} s.{stall}")
}

/// Returns the array of `etcdctl endpoint status -w json`, with more fields besides `Endpoint` and `Status`.
/// `FailureTolerance`, `Warnings` and `IsClusterHealthy` describe the cluster, and are the same for every member. Each
/// endpoint that does not fit into the cluster follows with its `Error`.
fn to_json(survey: &Survey, is_healthy: bool) -> Value {
    let element = |report: &MemberReport| {
        let certificates = survey.certificates.iter().filter(|file| file.member_id == report.member.id);
        let impairment = survey.impairment(report);
        let stuck = if let Some(Impairment::Stuck(stuck)) = impairment { Some(stuck) } else { None };
        json!({
            "Endpoint": report.endpoint.as_ref().map(ToString::to_string),
            "Status": report.status.as_ref().ok().map(json::status),
            "Error": report.status.as_ref().err().map(ToString::to_string),
            "ID": report.member.id,
            "Name": report.member.name,
            "Role": report.role(),
            "KontikiVersion": report.kontiki_version,
            "Lag": survey.lag(report),
            "Snapshot": survey.snapshots.get(&report.member.id),
            "Certificates": certificates.map(|file| &file.expiry).collect::<Vec<_>>(),
            "Alarms": alarms_of(survey, report),
            "RefusedWrites": report.store.fillers,
            "Stuck": stuck,
            "IsRepairing": report.data_loss().is_some() || impairment == Some(Impairment::Repairing),
            "DataLoss": report.data_loss(),
            "IsTlsReloadFailing": report.is_tls_reload_failing(),
            "FaultyClients": report.faulty_clients,
            "Warnings": survey.warnings(),
            "FailureTolerance": if survey.is_split() { 0 } else { survey.voters().failure_tolerance() },
            "IsClusterHealthy": is_healthy,
        })
    };
    let mismatches = survey.mismatches.iter().map(|(endpoint, why)| {
        json!({ "Endpoint": endpoint.to_string(), "Error": format!("the endpoint {why}"), "IsClusterHealthy": false })
    });
    survey.members.iter().map(element).chain(mismatches).collect()
}
