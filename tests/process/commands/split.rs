//! Checks that `status` accounts for every endpoint that it is given.

use std::net::SocketAddr;

use anyhow::Result;

use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::Server;

use super::{Outcome, Shell, Tools, without_fsync};

pub(super) fn at<'a>(tools: &'a Tools, endpoints: &[SocketAddr]) -> Shell<'a> {
    tools.with(format!(
        "--endpoints {}",
        endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    ))
}

#[test]
fn status_fails_if_members_of_one_cluster_have_their_own_leaders() -> Result<()> {
    let (tools, scratch) = (Tools::find()?, Scratch::new("commands-split")?);
    let binary = without_fsync(tools.kontiki.clone());
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 2)?;
    let (endpoints, [unused]) = (cluster.clients(), free_ports()?);
    let both = at(&tools, &endpoints);
    let aliased = tools.with(format!("--endpoints {},localhost:{}", endpoints[0], endpoints[0].port()));
    aliased.kontiki_until("status", Outcome::has_succeeded)?;
    let unused = SocketAddr::from(([127, 0, 0, 1], unused));
    at(&tools, &[endpoints[0], unused]).kontiki("status")?.fails_with(&format!("{unused} cannot be matched"));

    (0..2).try_for_each(|index| cluster.kill(index))?;
    cluster.use_binary(binary.with_flags(&["--force-new-cluster"]));
    (0..2).try_for_each(|index| cluster.launch(index))?;
    (0..2).try_for_each(|index| cluster.wait_ready(index))?;
    let status = both.kontiki("status")?.fails_with("The endpoint").mentions("do not form one cluster");
    status
        .mentions("Restore the cluster")
        .require(|status| !status.contains("can lose"), "give no tolerance");
    let json = both.kontiki("status -w json")?.fails_with("The endpoint").json()?;
    assert!(json[0]["IsClusterHealthy"] == false && json[1]["Error"].is_string(), "{json}");
    both.kontiki("top --once")?.exits_partially_with("warning: the endpoint");
    Ok(())
}

#[test]
fn status_tells_two_processes_with_the_same_ids_and_urls_apart() -> Result<()> {
    let tools = Tools::find()?;
    let flags = [
        "--name=twin",
        "--advertise-client-urls=http://127.0.0.1:1",
        "--initial-advertise-peer-urls=http://127.0.0.1:2",
        "--initial-cluster=twin=http://127.0.0.1:2",
    ];
    let binary = without_fsync(tools.kontiki.clone());
    let (first, second) = (Server::start(&binary, &flags)?, Server::start(&binary, &flags)?);
    at(&tools, &[first.client()]).kontiki("status")?.succeeds();
    at(&tools, &[first.client(), second.client()]).kontiki("status")?.fails_with("is a different process");
    Ok(())
}
