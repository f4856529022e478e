//! Checks the log texts from which start scripts conclude whether a member still belongs to its cluster.
//!
//! The start script of Bitnami's image keeps the data after [`CONNECTED`], and deletes it after any of the
//! other texts. Each text must therefore appear when it does in etcd, and at no other time.

use std::process::Command;

use tempfile::TempDir;

use crate::process::{Server, kontiki};

const CONNECTED: &str = "established TCP streaming connection with remote peer";
const REMOVED: &str = "the member has been permanently removed from the cluster";
const OTHER_MEMBER: &str = "ignored streaming request; ID mismatch";
const OTHER_CLUSTER: &str = r#""error":"cluster ID mismatch""#;
const FATAL: &str = r#""level":"fatal""#;

/// A directory for the data and the Unix sockets of members.
pub(crate) struct Site(pub TempDir);

impl Site {
    pub(crate) fn new() -> Site {
        Site(tempfile::tempdir().unwrap())
    }

    /// Returns the command and the flags for the member `name`, whose data is in the directory `data`.
    /// `cluster` has one letter for each initial member.
    fn command(&self, name: char, data: &str, cluster: &str) -> (Command, Vec<String>) {
        let mut command = Command::new(kontiki());
        command.current_dir(&self.0);
        let members: Vec<String> = cluster.chars().map(|name| format!("{name}={}", url(name))).collect();
        let flags = vec![
            format!("--name={name}"),
            format!("--data-dir={data}"),
            format!("--listen-peer-urls={}", url(name)),
            format!("--initial-advertise-peer-urls={}", url(name)),
            format!("--initial-cluster={}", members.join(",")),
            "--strict-reconfig-check=false".to_owned(),
        ];
        (command, flags)
    }

    pub(crate) fn launch(&self, name: char, data: &str, cluster: &str, more: &[&str]) -> Server {
        let (command, flags) = self.command(name, data, cluster);
        let flags: Vec<&str> = flags.iter().map(String::as_str).chain(more.iter().copied()).collect();
        Server::launch(command, &flags)
    }

    /// Founds a cluster of the members `a` and `b`, with their data in the directories `data`.
    fn found(&self, data: [&str; 2]) -> [Server; 2] {
        [self.launch('a', data[0], "ab", &[]), self.launch('b', data[1], "ab", &[])].map(ready)
    }
}

pub(crate) fn url(name: char) -> String {
    format!("unix://localhost:{}", u32::from(name))
}

pub(crate) fn ready(mut server: Server) -> Server {
    let log = server.wait_for("serving client traffic");
    server.address = log.rsplit_once(r#""address":""#).unwrap().1.split('"').next().unwrap().to_owned();
    server
}

/// Stops `server`, and checks that its log has exactly the `expected` texts.
fn assert_texts(server: Server, expected: &[&str]) {
    let log = server.stop();
    let texts = [CONNECTED, REMOVED, OTHER_MEMBER, OTHER_CLUSTER, FATAL];
    assert_eq!(texts.into_iter().filter(|text| log.contains(text)).collect::<Vec<_>>(), expected, "{log}");
}

/// Adds `b` to the cluster of `a` as a learner, and returns its ID.
fn add_learner(a: &Server) -> String {
    let response =
        a.post("/v3/cluster/member/add", &format!(r#"{{"peerURLs":["{}"],"isLearner":true}}"#, url('b')));
    let id = response.split_once(r#""member":{"ID":""#).expect(&response).1;
    id.split('"').next().unwrap().to_owned()
}

#[test]
fn only_the_member_whose_connection_is_rejected_logs_a_cluster_id_mismatch() {
    let site = Site::new();
    let [a, b] = site.found(["a", "b"]);
    assert_texts(a, &[CONNECTED]);
    assert_texts(b, &[CONNECTED]);

    // The new cluster has only one member, which therefore opens no connection. Without the flag, it would
    // stop when a member of its old cluster connects.
    let mut a = ready(site.launch('a', "new", "a", &["--force-new-cluster"]));
    let mut b = site.launch('b', "b", "ab", &[]);
    b.wait_for(OTHER_CLUSTER);
    a.wait_for("the peer belongs to another cluster");
    assert_texts(a, &[]);
    assert_texts(b, &[OTHER_CLUSTER]);
}

#[test]
fn empty_member_listens_for_an_earlier_cluster_only_if_other_hosts_can_reach_it() {
    const LISTENING: &str = "listening for the members of an earlier cluster";
    let site = Site::new();
    assert!(!ready(site.launch('a', "local", "a", &[])).stop().contains(LISTENING));

    // Nothing connects to this address, which is reserved for documentation.
    let url = "http://192.0.2.1:2380";
    let flags = [format!("--initial-advertise-peer-urls={url}"), format!("--initial-cluster=a={url}")];
    let launch = || ready(site.launch('a', "reachable", "a", &[&flags[0], &flags[1]]));
    let a = launch();
    a.put().unwrap();
    let log = a.stop();
    assert!(log.split_once("ready to serve client requests").unwrap().0.contains(LISTENING), "{log}");
    assert!(!launch().stop().contains(LISTENING), "a member that has data must not wait");
}

#[test]
fn member_that_has_taken_over_the_address_of_another_logs_no_id_mismatch() {
    let site = Site::new();
    let socket = |name| site.0.path().join(url(name).trim_start_matches("unix://"));
    std::os::unix::fs::symlink(socket('b'), socket('c')).unwrap();
    let b = site.launch('b', "b", "abc", &[]);
    let mut a = site.launch('a', "a", "abc", &[]);
    a.wait_for("the peer has the unexpected member ID");
    assert_texts(ready(b), &[CONNECTED]);
}

#[test]
fn refusal_of_a_member_with_data_is_not_logged_as_fatal() {
    let site = Site::new();
    ready(site.launch('a', "a", "a", &[])).stop();
    let mut a = site.launch('a', "a", "a", &["--auth-token=jwt,sign-method=RS256,priv-key=missing"]);
    a.wait_for("failed to start");
    assert_texts(a, &[]);
}

#[test]
fn members_of_different_foundings_log_none_of_the_texts() {
    let site = Site::new();
    for data in [["a1", "b1"], ["a2", "b2"]] {
        let members = site.found(data);
        members.iter().for_each(|member| member.put().unwrap());
        for member in members {
            member.stop();
        }
    }
    let mut members = [site.launch('a', "a1", "ab", &[]), site.launch('b', "b2", "ab", &[])];
    for member in &mut members {
        member.wait_for("the peer has the same cluster ID but belongs to another founding");
    }
    members.into_iter().for_each(|member| assert_texts(member, &[]));
}

#[test]
fn member_that_founded_its_cluster_again_stops_without_any_of_the_texts() {
    let site = Site::new();
    let a = ready(site.launch('a', "a", "a", &[]));
    add_learner(&a);
    let _b = ready(site.launch('b', "b", "ab", &["--initial-cluster-state=existing"]));
    drop(a);
    // The second start is refused before it meets a peer.
    for _ in 0..2 {
        let mut a = site.launch('a', "emptied", "a", &[]);
        a.wait_for("this member lost its data and founded a new cluster");
        assert_texts(a, &[]);
    }
}

#[test]
fn removed_and_replaced_members_log_etcds_texts() {
    let site = Site::new();
    let a = ready(site.launch('a', "a", "a", &[]));
    let id = add_learner(&a);
    let b = ready(site.launch('b', "b", "ab", &["--initial-cluster-state=existing"]));
    assert_texts(b, &[CONNECTED]);

    a.post("/v3/cluster/member/remove", &format!(r#"{{"ID":"{id}"}}"#));
    let mut b = site.launch('b', "b", "ab", &[]);
    b.wait_for(REMOVED);
    assert_texts(b, &[REMOVED]);

    // The cluster now expects a new member at the address of `b`. This member cannot reach the socket of `a`,
    // so it does not learn that it was removed.
    add_learner(&a);
    std::fs::remove_file(site.0.path().join(url('a').trim_start_matches("unix://"))).unwrap();
    let mut b = site.launch('b', "b", "ab", &[]);
    b.wait_for(OTHER_MEMBER);
    assert_texts(b, &[OTHER_MEMBER]);
    assert_texts(a, &[CONNECTED]);
}
