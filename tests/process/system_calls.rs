//! Runs every kind of work under the system call filter of a hardened systemd unit.
//!
//! [`subject`] gives that filter to the processes of most other tests too. These tests make sure that it is in effect,
//! and that the server's periodic work and each subcommand meet it. Only `chart` is left out, which runs in Kubernetes.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::rollback::roll_back;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::backup::Backup;
use crate::subject;

test_with!(members_work_under_the_filter: io_uring, epoll);

/// Covers TLS, replication, the mapped history, authentication, maintenance, a repair by snapshot and both kinds of stop.
fn members_work_under_the_filter(binary: &Binary) -> Result<()> {
    let scratch = Scratch::new("filter")?;
    let flags = ["--bcrypt-cost=4", "--kontiki-history-cache-bytes=1", "--kontiki-audit-log=stdout"];
    let binary = binary.clone().with_flags(&flags);
    let mut cluster = Cluster::start_with_tls(&binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    let (follower, address) = ((leader + 1) % 3, cluster.clients()[leader]);
    let process = cluster.members()[leader].process().context("the leader has no process")?.id();
    assert!(filter_count(&process.to_string())? > filter_count("thread-self")?, "the member has no filter");

    let mut client = Client::open(address)?;
    let mut revision = 0;
    for number in 0..20 {
        revision =
            expect_ok(client.put(&[b'k', number], &[number; 100_000]))?.header.unwrap_or_default().revision;
    }
    // A list maps the history. The member then examines the pages of each mapping, and releases it while it is idle.
    let is_mapped = || expect_ok(client.range(&range("k", "l"))).is_ok() && maps_history(process);
    assert!(wait_until(HANG_TIMEOUT, is_mapped).is_some(), "the leader has not mapped its history");
    assert!(wait_until(HANG_TIMEOUT, || !maps_history(process)).is_some(), "the mappings are kept");
    assert_eq!(expect_ok(client.range(&range("k", "l"))).context("the leader has stopped")?.kvs.len(), 20);

    cluster.kill(follower)?;
    std::fs::remove_dir_all(cluster.members()[follower].dir().join("data"))?;
    cluster.launch(follower)?;
    cluster.wait_ready(follower)?;
    expect_ok(client.compact(revision, true))?;
    expect_ok(client.hash_kv(0))?;
    expect_ok::<pb::DefragmentResponse>(
        client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {}),
    )?;
    add_admin(&mut client, "root")?;
    call_auth(&mut client, "AuthEnable", &pb::AuthEnableRequest {})?;
    expect_ok(log_in(address, "root")?.put(b"k", b"v"))?;
    for member in cluster.members() {
        let status = member.process().context("the member has no process")?.terminate()?;
        assert_eq!(status.and_then(|status| status.signal()), Some(libc::SIGTERM), "{:#?}", member.log());
    }
    Ok(())
}

fn filter_count(process: &str) -> Result<u32> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let count = status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:"));
    Ok(count.context("the kernel does not report seccomp filters")?.trim().parse()?)
}

fn maps_history(process: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{process}/maps"))
        .is_ok_and(|maps| maps.contains("/member/history/"))
}

/// Runs `line`, in which `@` stands for the directory `dir`, and requires an exit status of at most `code_max`.
fn run(binary: &Binary, dir: &Path, line: &str, code_max: i32) -> Result<()> {
    let line = line.replace('@', &format!("{}/", dir.display()));
    let exit = binary.run(&line.split_whitespace().collect::<Vec<_>>(), HANG_TIMEOUT)?;
    let is_expected = exit.status.code().is_some_and(|code| code <= code_max);
    ensure!(is_expected, "{line} ended with {}:\n{}", exit.status, exit.output.join("\n"));
    Ok(())
}

#[test]
fn subcommands_work_under_the_filter() -> Result<()> {
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("filter")?);
    let (server, dir) = (Server::start(&binary, &[])?, scratch.path());
    let endpoints = format!("--endpoints={} --dial-timeout=30s --command-timeout=30s", server.client());
    let target = dir.join("backup").display().to_string();
    let mut backup = Backup::start(&binary, &target, &[server.client()], &[])?;
    backup.wait_for_revision(1)?;
    for line in [
        "put k v",
        "get k",
        "del k",
        "history k",
        "undo --exact-key k --to-revision 2 --yes",
        "du",
        "top --once",
        "debug bundle --output @bundle.tar.gz",
    ] {
        run(&binary, dir, &format!("{line} {endpoints}"), 0)?;
    }
    // The outcome of these depends on the speed and the settings of the host.
    for line in [
        &format!("status {endpoints}"),
        &format!("bench put --rate 10 --seconds 1 {endpoints}"),
        "tune check @",
    ] {
        run(&binary, dir, line, 1)?;
    }
    let watch = binary.spawn(format!("watch k --rev 2 {endpoints}").split(' '))?;
    assert!(watch.wait_for_line("DELETE", HANG_TIMEOUT), "{:#?}", watch.lines());
    assert!(http_get(server.client(), "/metrics")?.contains("process_open_fds"));
    backup.wait_for_revision(4)?;
    assert!(
        backup.process.terminate()?.is_some_and(|status| status.success()),
        "{:#?}",
        backup.process.lines()
    );

    let (status, site) = server.terminate()?;
    assert_eq!(status.and_then(|status| status.signal()), Some(libc::SIGTERM));
    let (data, flags) = (site.data_dir().display().to_string(), site.flags().join(" "));
    for line in [
        "backup list --from @backup",
        "backup verify --from @backup",
        "backup restore --from @backup --snapshot-file @restored.db",
        &format!("check-config {flags}"),
        &format!("utl verify {data}"),
        &format!("utl snapshot export {data} @export.db"),
        "utl snapshot status @export.db",
        "utl snapshot restore @export.db --data-dir @data --bump-revision 0",
        &format!("recover summarize --out @recovery -- {flags}"),
        "recover plan @recovery/m0.summary --out @recovery/plan --yes",
        &format!("recover restore @recovery/plan -- {flags}"),
        "completion bash",
        "man @man",
    ] {
        run(&binary, dir, line, 0)?;
    }
    // The only chain is not removed. The tests of the backup remove others.
    run(&binary, dir, "backup remove --from @backup --chain 1 --yes", 1)
}

#[test]
#[ignore = "measures the disk for several seconds"]
fn disk_is_measured_under_the_filter() -> Result<()> {
    run(&subject::kontiki()?, Scratch::new("filter")?.path(), "tune disk @", 1)
}

#[test]
fn switch_and_rollback_work_under_the_filter() -> Result<()> {
    let (binary, etcd) = (subject::kontiki()?, Binary::etcd()?);
    let server = Server::start(&etcd, &[])?;
    expect_ok(Client::open(server.client())?.put(b"k", b"v"))?;
    let (dir, flags) = (server.site().data_dir(), server.site().flags());
    for command in ["check", "prepare"] {
        // etcd writes its database in batches, and both commands refuse one that has no members yet.
        let attempt = || run(&binary, &dir, &format!("migrate {command} {}", flags.join(" ")), 0);
        if wait_until(HANG_TIMEOUT, || attempt().is_ok()).is_none() {
            attempt()?;
        }
    }
    let switch = |site| Server::start_at(&binary, site, &[]).map_err(|(error, _)| error);
    let (_, site) = switch(server.terminate()?.1)?.terminate()?;
    roll_back(&binary, &etcd, &flags)?;
    let server = switch(site)?;
    assert_eq!(expect_ok(Client::open(server.client())?.range(&range("k", "l")))?.count, 1);
    let (_, _site) = server.terminate()?;
    run(&binary, &dir, &format!("utl delete-etcd-files {}", dir.display()), 0)
}
