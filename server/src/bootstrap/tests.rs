//! First starts, from flags to an identity or a sentence.

use std::io;
use std::net::IpAddr;

use super::fetch::Connection;
use super::fetch::tests::Canned;
use super::*;
use crate::config::flags::Start;
use crate::config::{self, Host, Loaded};

/// What other members answer: a URL with its path, headers and body.
type Pages<'a> = &'a [(&'a str, &'a str, &'a str)];

fn planned_among(pages: Pages<'_>, line: &str) -> Result<(Identity, Vec<Member>), Failure> {
    let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let read_file = |_: &str| Ok(Vec::new());
    let start = Start { program: "kontiki", args: &args, env: &[], read_file: &read_file };
    let Loaded::Serve(config) = config::load(&start, &Host::default()) else { panic!("{line}") };
    let resolve = |name: &str| match name {
        "a.example" => Ok(vec![IpAddr::from([10, 0, 0, 7])]),
        _ => Err(format!("lookup {name}: no such host")),
    };
    let connect = |url: &Url, _| -> io::Result<Box<dyn Connection>> {
        let (asked, url) = (Vec::new(), url.as_str());
        let pages =
            pages.iter().filter_map(|(page, headers, body)| Some((page.strip_prefix(url)?, headers, body)));
        let pages: Vec<(String, String)> = pages
            .map(|(path, headers, body)| (path.to_owned(), format!("HTTP/1.0 200 OK\r\n{headers}\r\n{body}")))
            .collect();
        match pages.is_empty() {
            true => Err(io::ErrorKind::ConnectionRefused.into()),
            false => Ok(Box::new(Canned { asked, pages, answer: None })),
        }
    };
    let look_up = |records: &str| match records {
        "_etcd-server._tcp.example.com" => Ok(vec![("a.example.".into(), 1), ("10.0.0.8".into(), 1)]),
        _ => Err(format!("lookup {records}: no such host")),
    };
    let log = Logger::open(&crate::telemetry::logging::Options { outputs: Vec::new(), ..Default::default() })
        .unwrap();
    plan(&config, Outside { resolve: &resolve, connect: &connect, look_up: &look_up, log: &log })
}

fn planned(line: &str) -> Result<Identity, Failure> {
    planned_among(&[], line).map(|(identity, _)| identity)
}

#[test]
fn ids_are_those_of_etcd() {
    // Seen: one member at http://127.0.0.1:22001 with the default token.
    let urls = "--initial-advertise-peer-urls=http://127.0.0.1:22001";
    let one = planned(&format!("--name=a {urls}")).unwrap();
    assert_eq!((one.member_id, one.cluster_id), (0xbe2d219f31d83897, 0xbe8a890b9c0f3327));
    // A bare `etcd` logs these.
    let bare = planned("").unwrap();
    assert_eq!(format!("{:x}", bare.member_id), "8e9e05c52164694d");
    assert_eq!(format!("{:x}", bare.cluster_id), "cdf818194e3a8c32");
}

/// The texts of etcd 3.6.16, seen.
#[test]
fn mistakes_are_told_in_etcds_words() {
    let cases: &[(&str, &str)] = &[
        (
            "--initial-cluster=a=http://127.0.0.1:31002",
            "couldn't find local name \"default\" in the initial cluster configuration",
        ),
        ("--initial-cluster=", "couldn't find local name \"default\" in the initial cluster configuration"),
        (
            "--initial-cluster=default=http://127.0.0.1:31002",
            "--initial-cluster has default=http://127.0.0.1:31002 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \"http://localhost:2380\" != \
             \"http://127.0.0.1:31002\")",
        ),
        (
            "--initial-advertise-peer-urls=http://127.0.0.1:31002",
            "--initial-cluster has default=http://localhost:2380 but missing from \
             --initial-advertise-peer-urls=http://127.0.0.1:31002 (resolved urls: \"http://127.0.0.1:31002\" != \
             \"http://localhost:2380\")",
        ),
        (
            "--initial-cluster=default=foo",
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: foo",
        ),
        (
            "--name=a --initial-advertise-peer-urls=http://127.0.0.1:1 \
             --initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:1",
            "initial cluster a=http://127.0.0.1:1,b=http://127.0.0.1:1 has duplicate url",
        ),
    ];
    for (line, error) in cases {
        let failure = planned(line).unwrap_err();
        assert_eq!((failure.error(), failure.last.level), (*error, Level::Fatal), "{line}");
    }
}

#[test]
fn host_names_are_looked_up_except_localhost() {
    let advertise = "--initial-advertise-peer-urls=http://a.example:1";
    planned(&format!("{advertise} --initial-cluster=default=http://10.0.0.7:1")).unwrap();
    let failure = planned(&format!("{advertise} --initial-cluster=default=http://b.example:1")).unwrap_err();
    assert!(
        failure
            .error()
            .ends_with("(failed to resolve \"http://b.example:1\" (lookup b.example: no such host))")
    );
    assert!(planned("--initial-cluster=default=http://127.0.0.1:2380").is_err());
}

#[test]
fn forgotten_flags_are_hinted_at() {
    let failure = planned("--initial-advertise-peer-urls=http://127.0.0.1:31002").unwrap_err();
    assert_eq!(failure.notes[0].msg, "forgot to set --initial-cluster?");
}

const OURS: &str = "Server: Kontiki\r\nX-Etcd-Cluster-Id: c1\r\n";
const VERSION: &str = r#"{"etcdserver":"3.6.16","etcdcluster":"3.6.0","storage":"3.6.0"}"#;

/// Member b, which is told of a.
const B: &str = "--name=b --initial-advertise-peer-urls=http://10.0.0.2:1 --initial-cluster=a=http://10.0.0.1:1,b=http://10.0.0.2:1";

#[test]
fn a_member_that_ran_before_does_not_begin_again() {
    let id = planned(B).unwrap().member_id;
    let among = |headers: &str, client_urls: &str| {
        let members = format!(r#"[{{"id":{id},"peerURLs":["http://10.0.0.2:1"],"name":"b"{client_urls}}}]"#);
        planned_among(&[("http://10.0.0.1:1/members", headers, &members)], B)
    };
    let failure = among(OURS, r#","clientURLs":["http://10.0.0.2:2"]"#).unwrap_err();
    assert_eq!(failure.error(), format!("member {id:x} has already been bootstrapped"));
    // Not started yet, as everybody else of a new cluster.
    assert_eq!(among(OURS, "").unwrap(), (planned(B).unwrap(), Vec::new()));
    let failure = among("X-Etcd-Cluster-Id: c1\r\n", "").unwrap_err();
    assert!(
        failure.error().starts_with("http://10.0.0.1:1 is a member of an etcd cluster"),
        "{}",
        failure.error()
    );
}

fn joined(members: &str, version: &str) -> Result<(Identity, Vec<Member>), String> {
    let pages: Pages<'_> =
        &[("http://10.0.0.1:1/members", OURS, members), ("http://10.0.0.1:1/version", OURS, version)];
    planned_among(pages, &format!("{B} --initial-cluster-state=existing"))
        .map_err(|failure| failure.error().to_owned())
}

#[test]
fn whoever_joins_takes_its_id_from_the_others() {
    let members = r#"[{"id":18,"peerURLs":["http://10.0.0.2:1"]},{"id":17,"peerURLs":["http://10.0.0.1:1"],"name":"a","clientURLs":["http://10.0.0.1:2"]}]"#;
    let (identity, others) = joined(members, VERSION).unwrap();
    assert_eq!(identity, Identity { cluster_id: 0xc1, member_id: 18, founders: Vec::new() });
    // It answers them before it has heard from the leader who they are.
    let others: Vec<_> = others.iter().map(|other| (other.id, other.peer_urls.join(" "))).collect();
    assert_eq!(others, [(17, "http://10.0.0.1:1".to_owned())]);
    assert_eq!(
        joined(members, &VERSION.replace("3.6.0", "3.7.0")),
        Err("incompatible with current running cluster".into())
    );
    assert_eq!(joined(members, "{}"), Err("incompatible with current running cluster".into()));
    let two = members.replace(r#""peer"#, r#""isLearner":true,"peer"#);
    assert_eq!(joined(&two, VERSION), Err("membership: too many learner members in cluster".into()));
}

/// The sentences of etcd 3.6.16, seen.
#[test]
fn a_member_that_was_not_added_cannot_join() {
    let alone =
        r#"[{"id":17,"peerURLs":["http://10.0.0.1:1"],"name":"a","clientURLs":["http://10.0.0.1:2"]}]"#;
    let error = "error validating peerURLs {ClusterID:c1 Members:[&{ID:11 RaftAttributes:{PeerURLs:[http://10.0.0.1:1] IsLearner:false} Attributes:{Name:a ClientURLs:[http://10.0.0.1:2]}}] RemovedMemberIDs:[]}: member count is unequal";
    assert_eq!(joined(alone, VERSION), Err(error.into()));
    let other = alone.replace("}]", r#"},{"id":18,"peerURLs":["http://10.0.0.3:1"]}]"#);
    let error = joined(&other, VERSION).unwrap_err();
    let expected = "PeerURLs: no match found for existing member (12, [http://10.0.0.3:1]), last resolver error (resolved urls: \"http://10.0.0.3:1\" != \"http://10.0.0.2:1\")";
    assert!(error.ends_with(expected), "{error}");
    let failure = planned("--initial-cluster-state=existing").unwrap_err();
    let error = "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs";
    assert_eq!(failure.error(), error);
}

#[test]
fn members_of_the_dns_have_no_names_yet() {
    let discovered = |name: &str, url: &str| {
        planned(&format!("--name={name} --initial-advertise-peer-urls={url} --discovery-srv=example.com"))
    };
    let (a, b) =
        (discovered("a", "http://a.example:1").unwrap(), discovered("b", "http://10.0.0.8:1").unwrap());
    assert_eq!((a.cluster_id, &a.founders), (b.cluster_id, &b.founders));
    assert_ne!(a.member_id, b.member_id);
    assert!(a.founders.iter().all(|founder| founder.name.is_empty() && founder.peer_urls.len() == 1));
    let failure = discovered("c", "http://10.0.0.9:1").unwrap_err();
    assert_eq!(
        failure.error(),
        "error setting up initial cluster: cannot find local etcd member \"c\" in SRV records"
    );
}
