//! The `top` command, which shows the busiest clients and key prefixes of a cluster.
//!
//! Each member reports its own rates over the last few seconds (see `net::usage`), so this command only adds up
//! the current reports. `screen` formats the result.

mod keyboard;
mod screen;

use std::cell::{Cell, RefCell};
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use client::Client;
use futures_util::future::{OptionFuture, join_all};
use keyboard::Keyboard;
use net::usage::{Measure, UsageReport};
use screen::Screen;
use serde::Serialize;
use service::http::status::{DATA_PATH, StatusReport};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::cluster::{CommandError, http_failure};
use crate::connection::ConnectionArgs;
use crate::exit;
use crate::output::{Format, OutputArgs, counted, note, print_report, printable};
use crate::status::{MemberReport, NoStatus, Survey, survey};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki top
  kontiki top --sort bytes --endpoints https://10.0.0.1:2379 --cacert ca.crt --user root
  kontiki top --once -w json";

/// The time between two updates of the display. Members update their reports at the same rate.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two searches for members that have been added, have failed or have recovered.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Rank by requests, or by the bytes of requests and responses
    #[arg(long, value_name = "MEASURE", default_value = "requests")]
    sort: SortOrder,

    /// Print one report and exit; this is the default if the output is JSON or not a terminal
    #[arg(long)]
    once: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SortOrder {
    Requests,
    Bytes,
}

/// The traffic of a cluster. This is also the JSON output.
#[derive(Debug, Serialize)]
struct ClusterUsage {
    members: Vec<MemberState>,
    /// The sum over the members that have no error.
    #[serde(flatten)]
    usage: UsageReport,
    /// Whether a member has responded with an error that a new token might resolve.
    #[serde(skip)]
    needs_login: bool,
}

#[derive(Debug, Serialize)]
struct MemberState {
    name: String,
    /// The reason why the member's traffic is not included. It is safe to print on a terminal.
    error: Option<String>,
}

pub(crate) fn run(args: &TopArgs) -> Result<ExitCode, CommandError> {
    let client = args.connection.client()?;
    let measure = match args.sort {
        SortOrder::Requests => Measure::Requests,
        SortOrder::Bytes => Measure::Bytes,
    };
    client::block_on(async {
        let members = survey(&client).await?;
        let usage = collect(&client, &members, measure).await;
        if usage.members.iter().all(|member| member.error.is_some()) {
            return Err(CommandError::NoUsageReport(screen::member_errors(&usage)));
        }
        let report = match args.output.format {
            Format::Json => serde_json::to_string(&usage).map_err(io::Error::from)?,
            Format::Table if args.once || !io::stdout().is_terminal() => {
                screen::render(&usage, measure, usize::MAX, screen::width()).join("\n")
            }
            Format::Table => {
                show_live(&client, members, usage, measure).await?;
                return Ok(ExitCode::SUCCESS);
            }
        };
        if !print_report(report + "\n") {
            return Ok(ExitCode::FAILURE);
        }
        let missing = usage.members.iter().filter(|member| member.error.is_some()).count() as u64;
        if missing > 0 {
            note(format_args!("warning: the report lacks the traffic of {}", counted(missing, "member")));
        }
        for (endpoint, mismatch) in &members.mismatches {
            note(format_args!("warning: the endpoint {endpoint} {mismatch}"));
        }
        Ok(exit::complete_if(missing == 0 && members.mismatches.is_empty()))
    })
}

/// Updates the display until `q` or a signal ends the command. Failures of members are displayed and do not end it.
async fn show_live(
    client: &Client,
    members: Survey,
    mut usage: ClusterUsage,
    measure: Measure,
) -> io::Result<()> {
    // The signals are caught so that the screen is restored.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let keyboard = Keyboard::open();
    let mut screen =
        Screen::open(if keyboard.is_some() { "Press q to quit." } else { "Press Ctrl-C to quit." })?;
    let members = RefCell::new(Rc::new(members));
    let needs_login = Cell::new(false);
    // A survey waits for members that do not respond, so it runs beside the display.
    let find_members = async {
        loop {
            sleep(SURVEY_INTERVAL).await;
            // Reusing the token spares the server a password check, which takes about 100 ms of CPU time.
            let token = members.borrow().token.clone().filter(|_| !needs_login.get());
            let client = Client { token: token.or_else(|| client.token.clone()), ..client.clone() };
            if let Ok(found) = survey(&client).await {
                members.replace(Rc::new(found));
            }
        }
    };
    let refresh = async {
        loop {
            screen.draw(&usage, measure)?;
            sleep(REFRESH_INTERVAL).await;
            let members = Rc::clone(&members.borrow());
            usage = collect(client, &members, measure).await;
            needs_login.set(usage.needs_login);
        }
    };
    tokio::select! {
        result = refresh => result,
        result = find_members => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = quit.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
        Some(()) = OptionFuture::from(keyboard.as_ref().map(Keyboard::quit)) => Ok(()),
    }
}

/// Asks all members at once for their reports, and adds them up.
async fn collect(client: &Client, survey: &Survey, measure: Measure) -> ClusterUsage {
    let reports = join_all(survey.members.iter().map(|member| fetch(client, survey, member))).await;
    let mut usage = UsageReport::sum(reports.iter().flatten());
    usage.sort(measure);
    let needs_login =
        reports.iter().any(|report| matches!(report, Err(FetchError::NotRoot | FetchError::Rejected(..))));
    let members =
        survey.members.iter().zip(reports).map(|(MemberReport { member, .. }, report)| MemberState {
            name: if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() },
            error: report.err().map(|error| error.to_string()),
        });
    ClusterUsage { members: members.collect(), usage, needs_login }
}

/// The reason why a member's report is missing.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("{0}")]
    Unreachable(String),
    #[error("the server does not support `kontiki top`; etcd keeps no statistics of clients and prefixes")]
    Unsupported,
    #[error("only the root role may see the traffic; give such a user with --user, or with --cert and --key")]
    NotRoot,
    #[error("{DATA_PATH} responded with status {0}: {1}")]
    Rejected(u16, String),
    #[error("{DATA_PATH} did not return a valid report of this member; check that no proxy is in the way")]
    Malformed,
}

async fn fetch(client: &Client, survey: &Survey, member: &MemberReport) -> Result<UsageReport, FetchError> {
    let endpoint = match (&member.status, &member.endpoint) {
        (Ok(_), Some(endpoint)) => endpoint,
        // A member that has rejected the survey's call is asked anyway, because it may accept this one.
        (Err(NoStatus::Failed(failure)), _) if failure.is_from_server() || failure.refusal.is_some() => {
            &failure.endpoint
        }
        (Err(NoStatus::Failed(failure)), _) => return Err(FetchError::Unreachable(failure.summary())),
        (Err(reason), _) => return Err(FetchError::Unreachable(printable(reason.to_string().as_bytes()))),
        (Ok(_), None) => unreachable!("a member that has responded has an endpoint"),
    };
    let endpoint = survey.http_endpoints.get(&member.member.id).unwrap_or(endpoint);
    let token = survey.token.as_ref().map(|token| token.0.as_str());
    let response = client.http(endpoint, DATA_PATH, token, None).await;
    let response = response.map_err(|error| {
        FetchError::Unreachable(printable(format!("{endpoint}: {}", http_failure(&error)).as_bytes()))
    })?;
    match response.status {
        200 => match serde_json::from_slice::<StatusReport>(&response.body) {
            Ok(report) if report.member_id == format!("{:x}", member.member.id) => Ok(report.usage),
            _ => Err(FetchError::Malformed),
        },
        401 | 403 => Err(FetchError::NotRoot),
        404 => Err(FetchError::Unsupported),
        status => Err(FetchError::Rejected(
            status,
            printable(response.body.trim_ascii()).chars().take(200).collect(),
        )),
    }
}
