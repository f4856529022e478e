//! Tests of the first start, from command-line flags to an identity or an error.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use client::HttpResponse;

use super::error::PeerRequestError;
use super::*;
use crate::config::flags::Invocation;
use crate::config::{self, HostInfo, Loaded};

type Headers<'a> = &'a [(&'a str, &'a str)];

/// The responses of other members, as `(URL with path, headers, body)`.
type Responses<'a> = &'a [(&'a str, Headers<'a>, &'a str)];

fn load(line: &str, env: &[(&str, &str)], yaml: &str) -> Box<Config> {
    let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let env: Vec<_> = env.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    let read_file = |_: &str| Ok(yaml.into());
    let invocation = Invocation { program: "kontiki", args: &args, env: &env, read_file: &read_file };
    let Loaded::Serve(config) = config::load(&invocation, &HostInfo::default()) else { panic!("{line}") };
    config
}

fn no_log() -> Logger {
    Logger::open(&logging::Options { outputs: Vec::new(), ..Default::default() }).unwrap()
}

fn plan_with_peers(responses: Responses<'_>, line: &str) -> Result<(Identity, Vec<Member>), StartupError> {
    plan_with_config(responses, &load(line, &[], ""))
}

fn plan_with_config(
    responses: Responses<'_>,
    config: &Config,
) -> Result<(Identity, Vec<Member>), StartupError> {
    let resolve = |name: &str| match name {
        "a.example" => Ok(vec![IpAddr::from([10, 0, 0, 7])]),
        _ => Err(LookupError::new(name, "no such host")),
    };
    let http_get = |url: &Url, path: &str, _| -> Result<HttpResponse, PeerRequestError> {
        let requested = format!("{url}{path}");
        let Some(&(_, headers, body)) = responses.iter().find(|(url, ..)| *url == requested) else {
            return Err(client::Error::Connect(io::ErrorKind::ConnectionRefused.into()).into());
        };
        let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Ok(HttpResponse { status: 200, headers, body: body.to_owned().into() })
    };
    let look_up = |records: &str| match records {
        "_etcd-server._tcp.example.com" => Ok(vec![("a.example.".into(), 1), ("10.0.0.8".into(), 1)]),
        _ => Err(LookupError::new(records, "no such host")),
    };
    let io = BootstrapIo { resolve: &resolve, http_get: &http_get, look_up: &look_up, log: &no_log() };
    plan(config, Prohibition::find(config), io)
}

fn plan_without_peers(line: &str) -> Result<Identity, StartupError> {
    plan_with_peers(&[], line).map(|(identity, _)| identity)
}

#[test]
fn member_with_the_join_flag_founds_no_cluster_even_if_a_file_hides_the_flag() {
    let (flag, variable) = ("--kontiki-join=http://127.0.0.1:1", ("ETCD_KONTIKI_JOIN", "http://127.0.0.1:1"));
    for (line, env, yaml) in [
        (format!("--config-file=f {flag}"), &[][..], "name: a"),
        ("--config-file=f".to_owned(), &[variable], "name: a"),
        ("--config-file=f".to_owned(), &[], "kontiki_join: http://127.0.0.1:1"),
    ] {
        let config = load(&line, env, yaml);
        let failure = plan_with_config(&[], &config).unwrap_err();
        assert!(failure.error().contains("set kontiki-join at the top level"), "{}", failure.error());
        assert!(check_first_start(&config, &no_log()).is_err(), "{line}");
    }
    for config in [load(flag, &[], ""), load("--config-file=f", &[], "kontiki-join: http://127.0.0.1:1")] {
        assert!(!check_first_start(&config, &no_log()).unwrap());
    }
}

#[test]
fn join_needs_another_member_and_a_peer_url_that_it_can_reach() {
    for (urls, advice) in
        [("http://localhost:2380", "names only"), ("http://a.example:1", "default peer URL")]
    {
        let failure =
            check_first_start(&load(&format!("--kontiki-join={urls}"), &[], ""), &no_log()).unwrap_err();
        assert!(failure.error().contains(advice), "{}", failure.error());
    }
}

#[test]
fn member_and_cluster_ids_match_etcd() {
    // Recorded from etcd with one member at `http://127.0.0.1:22001` and the default token.
    let urls = "--initial-advertise-peer-urls=http://127.0.0.1:22001";
    let one = plan_without_peers(&format!("--name=a {urls}")).unwrap();
    assert_eq!((one.member_id, one.cluster_id), (MemberId(0xbe2d219f31d83897), 0xbe8a890b9c0f3327));
    // etcd logs these IDs when it is started without flags.
    let bare = plan_without_peers("").unwrap();
    assert_eq!(format!("{:x}", bare.member_id), "8e9e05c52164694d");
    assert_eq!(format!("{:x}", bare.cluster_id), "cdf818194e3a8c32");
}

/// The expected messages were recorded from etcd 3.6.16.
#[test]
fn initial_cluster_errors_match_etcd() {
    let cases: &[(&str, &str)] = &[
        (
            "--initial-cluster=a=http://127.0.0.1:31002",
            "couldn't find local name \"default\" in the initial cluster configuration",
        ),
        ("--initial-cluster=", "couldn't find local name \"default\" in the initial cluster configuration"),
        (
            "--initial-cluster=default=http://127.0.0.1:31002",
            "--initial-cluster has default=http://127.0.0.1:31002 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \"http://localhost:2380\" \
             != \"http://127.0.0.1:31002\")",
        ),
        (
            "--initial-advertise-peer-urls=http://127.0.0.1:31002",
            "--initial-cluster has default=http://localhost:2380 but missing from \
             --initial-advertise-peer-urls=http://127.0.0.1:31002 (resolved urls: \
             \"http://127.0.0.1:31002\" != \"http://localhost:2380\")",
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
        let failure = plan_without_peers(line).unwrap_err();
        assert_eq!((failure.error(), failure.error_log.level), (*error, Level::Fatal), "{line}");
    }
}

#[test]
fn new_member_does_not_found_a_cluster_of_its_own_instead_of_using_v2_discovery() {
    for state in ["new", "existing"] {
        let line = format!("--name=a --discovery=http://a.example/t --initial-cluster-state={state}");
        assert!(plan_without_peers(&line).unwrap_err().error().contains("--discovery is not supported"));
    }
}

#[test]
fn host_names_other_than_localhost_are_resolved() {
    let advertise = "--initial-advertise-peer-urls=http://a.example:1";
    plan_without_peers(&format!("{advertise} --initial-cluster=default=http://10.0.0.7:1")).unwrap();
    let failure =
        plan_without_peers(&format!("{advertise} --initial-cluster=default=http://b.example:1")).unwrap_err();
    assert!(
        failure
            .error()
            .ends_with("(failed to resolve \"http://b.example:1\" (lookup b.example: no such host))")
    );
    assert!(plan_without_peers("--initial-cluster=default=http://127.0.0.1:2380").is_err());
}

#[test]
fn url_mismatch_hints_at_the_missing_flag() {
    let failure = plan_without_peers("--initial-advertise-peer-urls=http://127.0.0.1:31002").unwrap_err();
    assert_eq!(failure.deferred_logs[0].msg, "forgot to set --initial-cluster?");
}

const KONTIKI_HEADERS: Headers<'_> = &[("server", "Kontiki"), ("x-etcd-cluster-id", "c1")];
const VERSION: &str = r#"{"etcdserver":"3.6.16","etcdcluster":"3.6.0","storage":"3.6.0"}"#;

/// The flags of member `b` in a cluster of `a` and `b`.
const B: &str = "--name=b --initial-advertise-peer-urls=http://10.0.0.2:1 \
                 --initial-cluster=a=http://10.0.0.1:1,b=http://10.0.0.2:1";

#[test]
fn member_that_has_run_before_rejoins_its_cluster() {
    let id = plan_without_peers(B).unwrap().member_id;
    let plan_with = |headers: Headers<'_>, client_urls: &str| {
        let members = format!(r#"[{{"id":{id},"peerURLs":["http://10.0.0.2:1"],"name":"b"{client_urls}}}]"#);
        plan_with_peers(&[("http://10.0.0.1:1/members", headers, &members)], B)
    };
    let (identity, members) = plan_with(KONTIKI_HEADERS, r#","clientURLs":["http://10.0.0.2:2"]"#).unwrap();
    assert_eq!(identity, Identity { cluster_id: 0xc1, member_id: id, initial_members: Vec::new() });
    assert_eq!(members[0].id, id);
    // A member without client URLs has never started, which is normal in a new cluster.
    assert_eq!(plan_with(KONTIKI_HEADERS, "").unwrap(), (plan_without_peers(B).unwrap(), Vec::new()));
    let failure = plan_with(&[("x-etcd-cluster-id", "c1")], "").unwrap_err();
    assert!(
        failure.error().starts_with("http://10.0.0.1:1 is a member of an etcd cluster"),
        "{}",
        failure.error()
    );
}

/// The flags of member `c` in a cluster of three.
const C: &str = "--name=c --initial-advertise-peer-urls=http://10.0.0.7:1 \
                 --initial-cluster=a=http://10.0.0.1:1,b=http://10.0.0.2:1,c=http://10.0.0.7:1";

#[test]
fn emptied_member_finds_its_other_ids_whichever_peer_has_the_data() {
    let emptied = r#"[{"id":1,"peerURLs":["http://10.0.0.7:1"],"name":"c"}]"#;
    let peers = ["http://10.0.0.1:1/members", "http://10.0.0.2:1/members"];
    for (name, url) in [("renamed", "http://10.0.0.7:1"), ("c", "http://a.example:1")] {
        let intact = format!(r#"[{{"id":9,"peerURLs":["{url}"],"name":"{name}","clientURLs":["{url}"]}}]"#);
        for at in 0..2 {
            let responses =
                [(peers[at], KONTIKI_HEADERS, &*intact), (peers[1 - at], KONTIKI_HEADERS, emptied)];
            let (identity, _) = plan_with_peers(&responses, C).unwrap();
            let expected = Identity { cluster_id: 0xc1, member_id: MemberId(9), initial_members: Vec::new() };
            assert_eq!(identity, expected);
        }
    }
}

#[test]
fn emptied_member_joins_the_cluster_that_most_peers_report() {
    let listed =
        r#"[{"id":9,"peerURLs":["http://10.0.0.7:1"],"name":"c","clientURLs":["http://10.0.0.7:2"]}]"#;
    let left_out = [KONTIKI_HEADERS, &[("x-etcd-cluster-id", "c0")]].concat();
    let left_out: Vec<_> = left_out.into_iter().filter(|(_, value)| *value != "c1").collect();
    let peers = ["http://10.0.0.1:1/members", "http://10.0.0.2:1/members", "http://10.0.0.3:1/members"];
    for (at, state) in (0..3).flat_map(|at| [(at, "new"), (at, "existing")]) {
        let headers = |peer| if peer == at { &left_out[..] } else { KONTIKI_HEADERS };
        let responses: Vec<_> = (0..3).map(|peer| (peers[peer], headers(peer), listed)).collect();
        let flags = format!("{C},d=http://10.0.0.3:1 --initial-cluster-state={state}");
        assert_eq!(plan_with_peers(&responses, &flags).unwrap().0.cluster_id, 0xc1, "{at}, {state}");
    }
}

#[test]
fn empty_majority_founds_no_cluster_beside_an_initial_member_of_another() {
    let other =
        r#"[{"id":9,"peerURLs":["http://10.0.0.1:1"],"name":"a","clientURLs":["http://10.0.0.1:2"]}]"#;
    let responses =
        ["http://10.0.0.1:1/members", "http://10.0.0.2:1/members"].map(|url| (url, KONTIKI_HEADERS, other));
    let failure = plan_with_peers(&responses[..1], C).unwrap_err();
    assert!(failure.error().contains("is a member of the running cluster c1"), "{}", failure.error());
    // A minority cannot elect a leader, so it starts and logs the mismatch, as in etcd.
    assert_eq!(plan_with_peers(&responses, C).unwrap().0, plan_without_peers(C).unwrap());
}

fn join(members: &str, version: &str) -> Result<(Identity, Vec<Member>), String> {
    let responses: Responses<'_> = &[
        ("http://10.0.0.1:1/members", KONTIKI_HEADERS, members),
        ("http://10.0.0.1:1/version", KONTIKI_HEADERS, version),
    ];
    plan_with_peers(responses, &format!("{B} --initial-cluster-state=existing"))
        .map_err(|failure| failure.error().to_owned())
}

#[test]
fn member_that_has_run_before_rejoins_although_its_flags_list_fewer_members() {
    let members = concat!(
        r#"[{"id":18,"peerURLs":["http://10.0.0.2:1"],"name":"b","clientURLs":["http://10.0.0.2:2"]},"#,
        r#"{"id":17,"peerURLs":["http://10.0.0.1:1"]},{"id":19,"peerURLs":["http://10.0.0.3:1"]}]"#
    );
    let (identity, members) = join(members, "").unwrap();
    assert_eq!((identity.member_id, members.len()), (MemberId(18), 3));
}

#[test]
fn joining_member_gets_its_id_from_the_running_cluster() {
    let members = concat!(
        r#"[{"id":18,"peerURLs":["http://10.0.0.2:1"]},"#,
        r#"{"id":17,"peerURLs":["http://10.0.0.1:1"],"name":"a","clientURLs":["http://10.0.0.1:2"]}]"#
    );
    let (identity, others) = join(members, VERSION).unwrap();
    assert_eq!(identity, Identity { cluster_id: 0xc1, member_id: MemberId(18), initial_members: Vec::new() });
    // The new member needs this list to respond to its peers before the leader has sent it the membership.
    let others: Vec<_> = others.iter().map(|other| (other.id, other.peer_urls.join(" "))).collect();
    assert_eq!(others, [(MemberId(17), "http://10.0.0.1:1".to_owned())]);
    assert!(join(members, &VERSION.replace("3.6.0", "3.7.0")).is_ok());
    assert_eq!(
        join(members, &VERSION.replace("3.6.0", "3.8.0")),
        Err("incompatible with current running cluster".into())
    );
    assert_eq!(join(members, "{}"), Err("incompatible with current running cluster".into()));
    let two = members.replace(r#""peer"#, r#""isLearner":true,"peer"#);
    assert_eq!(join(&two, VERSION), Err("membership: too many learner members in cluster".into()));
}

/// The expected messages were recorded from etcd 3.6.16.
#[test]
fn member_that_was_not_added_cannot_join() {
    let one_member =
        r#"[{"id":17,"peerURLs":["http://10.0.0.1:1"],"name":"a","clientURLs":["http://10.0.0.1:2"]}]"#;
    let error = "error validating peerURLs {ClusterID:c1 Members:[&{ID:11 \
                 RaftAttributes:{PeerURLs:[http://10.0.0.1:1] IsLearner:false} Attributes:{Name:a \
                 ClientURLs:[http://10.0.0.1:2]}}] RemovedMemberIDs:[]}: member count is unequal";
    assert_eq!(join(one_member, VERSION), Err(error.into()));
    let other = one_member.replace("}]", r#"},{"id":18,"peerURLs":["http://10.0.0.3:1"]}]"#);
    let error = join(&other, VERSION).unwrap_err();
    let expected = "PeerURLs: no match found for existing member (12, [http://10.0.0.3:1]), last resolver \
                    error (resolved urls: \"http://10.0.0.3:1\" != \"http://10.0.0.2:1\")";
    assert!(error.ends_with(expected), "{error}");
    let failure = plan_without_peers("--initial-cluster-state=existing").unwrap_err();
    let error = "cannot fetch cluster info from peer urls: could not retrieve cluster information from the \
                 given URLs";
    assert_eq!(failure.error(), error);
}

#[test]
fn members_discovered_through_dns_have_no_names() {
    let discovered = |name: &str, url: &str| {
        plan_without_peers(&format!(
            "--name={name} --initial-advertise-peer-urls={url} --discovery-srv=example.com"
        ))
    };
    let (a, b) =
        (discovered("a", "http://a.example:1").unwrap(), discovered("b", "http://10.0.0.8:1").unwrap());
    assert_eq!((a.cluster_id, &a.initial_members), (b.cluster_id, &b.initial_members));
    assert_ne!(a.member_id, b.member_id);
    assert!(a.initial_members.iter().all(|member| member.name.is_empty() && member.peer_urls.len() == 1));
    let failure = discovered("c", "http://10.0.0.9:1").unwrap_err();
    assert_eq!(
        failure.error(),
        "error setting up initial cluster: cannot find local etcd member \"c\" in SRV records"
    );
}

const MARKER: &str = "KONTIKI_NO_NEW_CLUSTER_FILE";
const STATE: &str = "ETCD_INITIAL_CLUSTER_STATE";

/// The settings of [`B`] as a configuration file.
const B_FILE: &str = "name: b\ninitial-advertise-peer-urls: http://10.0.0.2:1\n\
                      initial-cluster: a=http://10.0.0.1:1,b=http://10.0.0.2:1\n";

/// Returns configurations of member `b` that must not found a cluster, each with the text that names the cause.
fn prohibited_configs(dir: &Path) -> Vec<(Config, String)> {
    let [marker, data] = ["marker", "data"].map(|name| dir.join(name).display().to_string());
    fs::write(&marker, "").unwrap();
    fs::create_dir_all(dir.join("data/member")).unwrap();
    fs::write(dir.join("data/member/identity"), "").unwrap();
    let file = ("ETCD_CONFIG_FILE", "c.yml");
    let configs = [
        (load(B, &[(MARKER, &marker)], ""), &*marker),
        (load("", &[file, (MARKER, &marker)], B_FILE), &*marker),
        (load("", &[file, (STATE, "existing")], B_FILE), STATE),
        (load("", &[file, (STATE, "existing\r")], &format!("{B_FILE}initial-cluster-state: new")), STATE),
        (load("--initial-cluster-state=existing", &[file], B_FILE), "the flag --initial-cluster-state"),
        (load("", &[file], &format!("{B_FILE}initial_cluster_state: existing")), "initial_cluster_state"),
        (load(B, &[("ETCD_DATA_DIR", &format!("{data} # SSD")), (MARKER, &marker)], ""), "lengthened"),
        (load(B, &[("ETCD_DATA_DIR", dir.to_str().unwrap())], ""), "its subdirectory"),
        (load("", &[file, ("ETCD_DATA_DIR", &data)], B_FILE), "the variable ETCD_DATA_DIR"),
        (load("", &[file], &format!("{B_FILE}data_dir: {data}")), "data_dir"),
    ];
    configs.into_iter().map(|(config, cause)| (*config, cause.to_owned())).collect()
}

/// Plans the start of `b` while `a` runs, has `a_fields`, and lists `b` with `id` and `b_fields`.
fn plan_beside_a(
    config: &Config,
    a_fields: &str,
    id: MemberId,
    b_fields: &str,
) -> Result<Identity, StartupError> {
    let members = format!(
        r#"[{{"id":17,"peerURLs":["http://10.0.0.1:1"]{a_fields}}},
            {{"id":{id},"peerURLs":["http://10.0.0.2:1"]{b_fields}}}]"#
    );
    let responses: Responses<'_> = &[
        ("http://10.0.0.1:1/members", KONTIKI_HEADERS, &members),
        ("http://10.0.0.1:1/version", KONTIKI_HEADERS, VERSION),
    ];
    plan_with_config(responses, config).map(|(identity, _)| identity)
}

const REGISTERED: &str = r#","clientURLs":["http://10.0.0.9:2"]"#;

#[test]
fn prohibition_forbids_beginning_or_completing_a_founding() {
    let dir = tempfile::tempdir().unwrap();
    let id = plan_without_peers(B).unwrap().member_id;
    for (config, cause) in prohibited_configs(dir.path()) {
        for failure in [
            plan_with_config(&[], &config).unwrap_err(),
            plan_beside_a(&config, "", id, "").unwrap_err(),
            plan_beside_a(&config, REGISTERED, id, "").unwrap_err(),
        ] {
            assert!(failure.error().contains(&cause), "{cause}: {}", failure.error());
            assert_eq!(failure.error_log.level, Level::Error);
        }
    }
}

#[test]
fn check_of_a_joiner_fails_only_if_its_data_is_elsewhere() {
    let dir = tempfile::tempdir().unwrap();
    let join_urls = load("--kontiki-join=http://127.0.0.1:1", &[], "").join_urls;
    for (mut config, cause) in prohibited_configs(dir.path()) {
        config.join_urls.clone_from(&join_urls);
        let is_misplaced =
            ["lengthened", "its subdirectory", "the variable ETCD_DATA_DIR", "data_dir"].contains(&&*cause);
        match check_first_start(&config, &no_log()) {
            Ok(may_found) => assert!(!may_found && !is_misplaced, "{cause}"),
            Err(failure) => assert!(is_misplaced && failure.error().contains(&cause), "{}", failure.error()),
        }
    }
}

#[test]
fn prohibition_allows_a_repair_a_join_and_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let founder = plan_without_peers(B).unwrap();
    let joined = |member_id| Ok(Identity { cluster_id: 0xc1, member_id, initial_members: Vec::new() });
    for (mut config, cause) in prohibited_configs(dir.path()) {
        assert_eq!(identity_for_restore(&config).as_ref(), Ok(&founder), "{cause}");
        for state in [ClusterState::New, ClusterState::Existing] {
            config.initial_cluster_state = state;
            for (id, fields) in
                [(founder.member_id, REGISTERED), (MemberId(18), REGISTERED), (MemberId(18), "")]
            {
                assert_eq!(plan_beside_a(&config, REGISTERED, id, fields), joined(id), "{cause}, {state:?}");
            }
        }
    }
}

#[test]
fn cluster_is_founded_unless_the_marker_may_exist_or_an_ignored_state_is_existing() {
    let dir = tempfile::tempdir().unwrap();
    let [absent, looping] =
        ["etc/marker", "loop/marker"].map(|name| dir.path().join(name).display().to_string());
    std::os::unix::fs::symlink("loop", dir.path().join("loop")).unwrap();
    let founds = |variable| plan_with_config(&[], &load("--config-file=c.yml", &[variable], B_FILE)).is_ok();
    assert!(founds((MARKER, &*absent)) && founds((MARKER, "")) && founds((STATE, "new")));
    assert!(!founds((MARKER, &*looping)));
}

#[test]
fn check_of_a_prohibited_member_passes_only_if_it_has_peers_to_ask() {
    let check =
        |state, yaml| check_first_start(&load("--config-file=c.yml", &[(STATE, state)], yaml), &no_log());
    assert_eq!(check("new", B_FILE), Ok(true));
    assert_eq!(check("existing", B_FILE), Ok(false));
    assert!(check("existing", "name: b").unwrap_err().error().contains(STATE));
}
