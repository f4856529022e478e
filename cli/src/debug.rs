//! `kontiki debug bundle`: collects what is needed to diagnose a cluster into one archive.
//!
//! Every part is optional. A part that cannot be fetched is listed with the reason, because a bundle is needed
//! most when members are down. Secrets are removed by the members (`/status/config`), so none reach this
//! command. etcd has no such endpoint, and its configuration is therefore left out.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;

use clap::{Args, Subcommand};
use client::{Client, Connection, Endpoint, block_on};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use net::pb::etcdserverpb::{Member, MemberListRequest, MemberListResponse, StatusRequest, StatusResponse};
use serde_json::{Value, json};
use server::telemetry::logging::redact_urls;
use service::http::status::{CONFIG_PATH, DATA_PATH};

use crate::cluster::{advertised_endpoints, http_failure};
use crate::connection::{ConnectionArgs, ConnectionError};
use crate::exit;
use crate::new_file::{NewFile, NewFileError, remove_if_interrupted};
use crate::output::{counted, note, print_report, printable, size};

pub(crate) const EXAMPLES: &str = "\
Example:
  kontiki debug bundle --endpoints 10.0.0.1:2379 --data-dir /var/lib/kontiki";

/// The name of each file that is fetched from a member over HTTP, and its path there.
const RESOURCES: [(&str, &str); 4] = [
    ("version.json", "/version"),
    ("metrics.txt", "/metrics"),
    ("status.json", DATA_PATH),
    ("config.json", CONFIG_PATH),
];

const PRIVACY_NOTE: &str = "\
The bundle contains key prefixes, client addresses, user names, host names and file paths.
It contains no values, passwords, tokens or private keys. Review it before you share it.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Collect the state of all members and of this host in one archive.
    ///
    /// The archive holds the member list, the host checks of `kontiki tune check`, and each member's
    /// version, Raft status, metrics, status report and configuration without secrets. It contains
    /// key prefixes and client addresses, but no values. Parts that cannot be fetched are listed
    /// and left out. The exit status is then 3, or 1 if no member answered.
    #[command(verbatim_doc_comment, after_help = EXAMPLES)]
    Bundle(BundleArgs),
}

#[derive(Debug, Args)]
pub(crate) struct BundleArgs {
    /// File to create [default: kontiki-debug-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,

    /// Replace the file if it already exists
    #[arg(long)]
    overwrite: bool,

    /// Directory whose disk the host checks examine
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The reason why no bundle was written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BundleError {
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Output(#[from] NewFileError),
}

/// The reason why a file is missing from the archive.
#[derive(Clone, Debug, thiserror::Error)]
enum Missing {
    #[error("no endpoints")]
    NoEndpoints,
    #[error("the server has no {0}; etcd does not")]
    NotFound(String),
    #[error("HTTP {status}: {body}")]
    Status { status: u16, body: String },
    #[error("{}", http_failure(.0))]
    Http(Rc<client::Error>),
    #[error("{0}")]
    Client(Rc<client::Error>),
    #[error("{0}")]
    Member(Rc<dyn std::error::Error>),
}

impl From<client::Error> for Missing {
    fn from(error: client::Error) -> Missing {
        Missing::Client(Rc::new(error))
    }
}

/// One file of the archive, or the reason why it is missing.
struct Part {
    path: String,
    contents: Result<Vec<u8>, Missing>,
}

impl Part {
    /// Returns whether the part exists but could not be fetched. etcd has no status report and no configuration.
    fn has_failed(&self) -> bool {
        match &self.contents {
            Ok(_) => false,
            Err(Missing::NotFound(path)) => ![DATA_PATH, CONFIG_PATH].contains(&path.as_str()),
            Err(_) => true,
        }
    }
}

/// The files and errors from one endpoint.
struct Collected {
    endpoint: Endpoint,
    member_id: Option<u64>,
    members: Result<Vec<Member>, Missing>,
    parts: Vec<Part>,
}

pub(crate) fn run(Command::Bundle(args): Command) -> Result<ExitCode, BundleError> {
    let client = args.connection.client()?;
    let now = jiff::Timestamp::now();
    let name = format!("kontiki-debug-{}", now.strftime("%Y%m%dT%H%M%SZ"));
    let path = args.output.unwrap_or_else(|| format!("{name}.tar.gz").into());
    let archive = NewFile::create(&path, args.overwrite)?;
    remove_if_interrupted(vec![archive.temporary_path()]);
    let mut parts = block_on(async { Ok::<_, client::Error>(collect_cluster(&client).await) })?;
    let has_answer = parts.iter().any(|part| part.contents.is_ok());
    parts.push(Part {
        path: "host/tune-check.txt".into(),
        contents: Ok(crate::tune::host_report(&args.data_dir).0.into()),
    });
    parts.push(Part { path: "host/version.txt".into(), contents: Ok(host_versions().into()) });

    let listing = format!("{}\n{PRIVACY_NOTE}", listing(&parts));
    parts.push(Part {
        path: "README.txt".into(),
        contents: Ok(format!("Collected at {now:.0}.\n\n{listing}\n").into()),
    });
    write_archive(archive.file(), &name, now, &parts).map_err(|error| archive.error(error))?;
    archive.finish()?;
    let is_printed = print_report(format_args!("Wrote {}:\n\n{listing}\n", path.display()));
    if !has_answer {
        note("error: no member answered, so the bundle describes only this host; check --endpoints");
        return Ok(ExitCode::FAILURE);
    }
    let failed = parts.iter().filter(|part| part.has_failed()).count() as u64;
    if failed > 0 {
        note(format_args!("warning: the bundle lacks {}; its README.txt says why", counted(failed, "part")));
    }
    Ok(exit::complete_if(is_printed && failed == 0))
}

/// Collects from the client's endpoints, and then from the members that they list and that have not answered yet.
async fn collect_cluster(client: &Client) -> Vec<Part> {
    let collect_all =
        |endpoints: Vec<Endpoint>| join_all(endpoints.into_iter().map(|endpoint| collect(client, endpoint)));
    let mut collected = collect_all(client.endpoints.clone()).await;
    let lists = || collected.iter().map(|one| one.members.clone());
    let members =
        lists().find(Result::is_ok).or_else(|| lists().next()).unwrap_or_else(|| Err(Missing::NoEndpoints));
    let (mut others, mut parts) = (Vec::new(), Vec::new());
    let has_answered = |member: &Member| collected.iter().any(|one| one.member_id == Some(member.id));
    for member in members.iter().flatten().filter(|member| !has_answered(member)) {
        match advertised_endpoints(client, member) {
            Ok(endpoints) if collected.iter().any(|one| endpoints.contains(&one.endpoint)) => {}
            Ok(endpoints) => others.extend(endpoints.into_iter().next()),
            Err(reason) => parts.push(Part {
                path: format!("member {:x}", member.id),
                contents: Err(Missing::Member(Rc::new(reason))),
            }),
        }
    }
    collected.extend(collect_all(others).await);

    let list = members.map(|members| pretty(&members.iter().map(member_json).collect()));
    parts.insert(0, Part { path: "members.json".into(), contents: list });
    for (number, one) in (1..).zip(collected) {
        let dir = format!("member-{number}-{}", file_name(&one.endpoint));
        parts.extend(one.parts.into_iter().map(|part| Part { path: format!("{dir}/{}", part.path), ..part }));
    }
    parts
}

async fn collect(client: &Client, endpoint: Endpoint) -> Collected {
    // A login needs a quorum. The version and the metrics are available without one.
    let connection = client.connect(&endpoint).await.map_err(Missing::from);
    let token = connection.as_ref().ok().and_then(Connection::token);
    let fetch = async |(name, path): (&str, &str)| {
        let contents = match client.http(&endpoint, path, token, None).await {
            Ok(response) if response.status == 200 => Ok(response.body.into()),
            Ok(response) if response.status == 404 => Err(Missing::NotFound(path.to_owned())),
            Ok(response) => {
                let body = String::from_utf8_lossy(&response.body).trim().to_owned();
                Err(Missing::Status { status: response.status, body })
            }
            Err(error) if connection.is_ok() => Err(Missing::Http(Rc::new(error))),
            Err(error) => Err(error.into()),
        };
        Part { path: name.to_owned(), contents }
    };
    let mut parts = join_all(RESOURCES.map(fetch)).await;
    let (status, members) = match connection {
        Err(error) => (Err(error.clone()), Err(error)),
        Ok(mut connection) => {
            let status = connection.unary("/etcdserverpb.Maintenance/Status", StatusRequest {}).await;
            let request = MemberListRequest { linearizable: false };
            let list = connection.unary("/etcdserverpb.Cluster/MemberList", request).await;
            let members = list.map(|list: MemberListResponse| list.members);
            (status.map_err(Missing::from), members.map_err(Missing::from))
        }
    };
    let member_id =
        status.as_ref().ok().and_then(|status: &StatusResponse| Some(status.header.as_ref()?.member_id));
    parts.push(Part {
        path: "raft.json".into(),
        contents: status.map(|status| pretty(&status_json(&status))),
    });
    Collected { endpoint, member_id, members, parts }
}

fn member_json(member: &Member) -> Value {
    let redact = |urls: &[String]| urls.iter().map(|url| redact_urls(url).into_owned()).collect::<Vec<_>>();
    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "peer_urls": redact(&member.peer_ur_ls),
        "client_urls": redact(&member.client_ur_ls),
        "is_learner": member.is_learner,
    })
}

fn status_json(status: &StatusResponse) -> Value {
    let header = status.header.unwrap_or_default();
    json!({
        "cluster_id": format!("{:x}", header.cluster_id),
        "member_id": format!("{:x}", header.member_id),
        "leader_id": (status.leader != 0).then(|| format!("{:x}", status.leader)),
        "is_learner": status.is_learner,
        "term": status.raft_term,
        "commit_index": status.raft_index,
        "applied_index": status.raft_applied_index,
        "revision": header.revision,
        "size_bytes": status.db_size,
        "in_use_bytes": status.db_size_in_use,
        "quota_bytes": status.db_size_quota,
        "errors": status.errors,
    })
}

fn pretty(value: &Value) -> Vec<u8> {
    format!("{value:#}\n").into()
}

/// Returns the address of `endpoint` without credentials, in characters that are safe in a file name.
fn file_name(endpoint: &Endpoint) -> String {
    let address = endpoint.address.rsplit('@').next().unwrap_or_default();
    address.replace(|character: char| !character.is_ascii_alphanumeric() && !".-".contains(character), "_")
}

/// Describes this program and the kernel on which it runs.
fn host_versions() -> String {
    let kernel = std::fs::read_to_string("/proc/version").unwrap_or_default();
    format!("{}{kernel}", server::version::text(Default::default()))
}

/// Lists the files with their sizes, and then the missing ones with their reasons.
fn listing(parts: &[Part]) -> String {
    let (mut present, mut missing) = (String::new(), String::new());
    for Part { path, contents } in parts {
        match contents {
            Ok(contents) => present += &format!("  {:>10}  {path}\n", size(contents.len() as u64)),
            Err(reason) => {
                missing += &format!("  {path}: {}\n", printable(redact_urls(&reason.to_string()).as_bytes()))
            }
        }
    }
    if missing.is_empty() { present } else { format!("{present}\nNot collected:\n{missing}") }
}

/// Writes the archive to `file`. All files are in the directory `root`.
fn write_archive(mut file: &File, root: &str, now: jiff::Timestamp, parts: &[Part]) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for part in parts {
        let Ok(contents) = &part.contents else { continue };
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_second().unsigned_abs());
        archive.append_data(&mut header, format!("{root}/{}", part.path), &contents[..])?;
    }
    let compressed = archive.into_inner()?.finish()?;
    file.write_all(&compressed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_urls_cannot_leak_credentials_or_escape_the_archive() {
        assert_eq!(
            file_name(&Endpoint::parse("https://root:hunter2@a.example:2379", false)),
            "a.example_2379"
        );
        assert_eq!(file_name(&Endpoint::parse("unix://../../a b", false)), ".._.._a_b");
        let member = Member { peer_ur_ls: vec!["http://root:hunter2@a:1".into()], ..Member::default() };
        assert_eq!(member_json(&member)["peer_urls"][0], "http://[redacted]@a:1");
    }
}
