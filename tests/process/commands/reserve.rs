//! Checks what an operator meets when one prefix has filled the quota, and that a store in the quota's reserve can be
//! copied, or that the command names the quota that it needs.

use std::net::SocketAddr;

use anyhow::{Context, Result};

use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::{Outcome, Shell, Tools, without_fsync};

const QUOTA_BYTES: i64 = 4_000_000;
const QUOTA: &str = "--quota-backend-bytes=4000000";
const WRITES: &str = r#"new keys under "/app/jobs/""#;

/// Creates keys under `prefix` until they are refused.
fn fill(address: SocketAddr, prefix: &str) -> Result<()> {
    let mut client = Client::open(address)?;
    let mut put = |number| expect_ok(client.put(format!("{prefix}{number}").as_bytes(), &[b'v'; 50_000]));
    let error = (0..200).find_map(|number| put(number).err()).context("the quota is not reached")?;
    assert!(error.to_string().contains("database space exceeded"), "{error}");
    Ok(())
}

/// Takes the store above its quota, without an alarm.
fn enter_reserve(address: SocketAddr) -> Result<()> {
    ["/app/jobs/", "/app/logs/"].into_iter().try_for_each(|prefix| fill(address, prefix))?;
    let status = expect_ok(Client::open(address)?.status())?;
    assert!(status.db_size > QUOTA_BYTES && status.errors.is_empty(), "{status:?}");
    Ok(())
}

/// Returns the first flag for a quota that `outcome` names.
fn named_quota(outcome: &Outcome) -> Result<String> {
    let flag = outcome.stderr.split_whitespace().find(|word| word.starts_with("--quota-backend-bytes="));
    Ok(flag.with_context(|| format!("no quota is named: {outcome:?}"))?.trim_end_matches('.').to_owned())
}

#[test]
fn filler_is_named_with_each_step_until_it_can_write_again() -> Result<()> {
    let tools = Tools::find()?;
    let server = Server::start(&without_fsync(tools.kontiki.clone()), &[QUOTA])?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    fill(server.client(), "/app/jobs/")?;

    assert!(server.wait_for_line("refusing the writes that have filled the quota", HANG_TIMEOUT));
    assert!(
        server.log().iter().any(|line| line.contains("/app/jobs/") && line.contains("Next, delete keys"))
    );
    shell.kontiki("status")?.fails_with(WRITES).mentions("Next, delete keys");
    assert!(http_get(server.client(), "/status/data")?.contains("/app/jobs/"));
    // These need no user, so they must not reveal the prefix.
    for (path, text) in [
        ("/metrics", "\nkontiki_quota_refused_prefixes 1\n"),
        ("/health", r#""health":"true""#),
        ("/readyz", "ok"),
        ("/status/health", "member_id"),
    ] {
        let body = http_get(server.client(), path)?;
        assert!(body.contains(text) && !body.contains("jobs/"), "{path}: {body}");
    }

    shell.kontiki("del /app/jobs/ --prefix")?.succeeds();
    let compaction = format!("compaction {}", shell.revision()?);
    shell.kontiki("status")?.fails_with(&format!("`etcdctl {compaction}`"));
    shell.etcdctl(&compaction)?;
    assert!(server.wait_for_line("accepting writes again that had filled the quota", HANG_TIMEOUT));
    shell.kontiki_until("status", Outcome::has_succeeded)?;
    shell.kontiki("put /app/jobs/new value")?.succeeds();
    Ok(())
}

#[test]
fn store_in_its_reserve_is_backed_up_restored_undone_into_and_rolled_back_with_the_named_quota() -> Result<()>
{
    let (tools, scratch) = (Tools::find()?, Scratch::new("reserve")?);
    let (binary, offline) =
        (without_fsync(tools.kontiki.clone()), Shell { tools: &tools, flags: String::new() });
    let server = Server::start(&binary, &[QUOTA])?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    enter_reserve(server.client())?;

    let [file, target] = ["saved.db", "backup"].map(|name| scratch.path().join(name).display().to_string());
    shell.etcdctl(&format!("snapshot save {file}"))?;
    let mut backup = shell.spawn(&format!("backup run --to {target}"))?;
    assert!(backup.wait_for_line("saved a snapshot", HANG_TIMEOUT), "{:?}", backup.lines());
    backup.terminate()?;
    for restore in [format!("utl snapshot restore {file}"), format!("backup restore --from {target}")] {
        let copy = Site::new("reserve")?;
        let restore = format!("{restore} --bump-revision 0 --data-dir {}", copy.data_dir().display());
        let quota = named_quota(&offline.kontiki(&restore)?.succeeds())?;
        // With its old quota, the restored member takes small writes, and raises no alarm.
        let restored = Server::start_at(&binary, copy, &[QUOTA]).map_err(|(error, _)| error)?;
        expect_ok(Client::open(restored.client())?.put(b"/app/leader/a", b"v"))?;
        let restored =
            Server::start_at(&binary, restored.terminate()?.1, &[&quota]).map_err(|(error, _)| error)?;
        expect_ok(Client::open(restored.client())?.put(b"/app/jobs/new", &[b'v'; 50_000]))?;
    }

    shell.kontiki("del /app/logs/ --prefix")?.succeeds();
    let undo = "undo --prefix /app/logs/ --yes";
    let quota = named_quota(&shell.kontiki(undo)?.fails_with("too close to the quota"))?;
    let site = server.terminate()?.1;

    let rollback = format!("migrate rollback --dry-run --etcd-version 3.7 {}", site.flags().join(" "));
    let etcd_quota =
        named_quota(&offline.kontiki(&format!("{rollback} {QUOTA}"))?.fails_with("cannot roll back"))?;
    offline.kontiki(&format!("{rollback} {etcd_quota}"))?.succeeds();

    let _server = Server::start_at(&binary, site, &[&quota]).map_err(|(error, _)| error)?;
    shell.kontiki(undo)?.succeeds();
    Ok(())
}

#[test]
fn store_in_its_reserve_is_copied_to_a_new_member() -> Result<()> {
    let flags = [QUOTA, "--snapshot-catchup-entries=5", "--kontiki-catch-up-wal-bytes=0"];
    let (binary, scratch) = (crate::subject::kontiki()?.with_flags(&flags), Scratch::new("reserve")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 1)?;
    enter_reserve(cluster.clients()[0])?;
    // The stop writes a checkpoint, after which the log no longer has the entries.
    cluster.stop(0)?;
    cluster.launch(0)?;
    cluster.wait_ready(0)?;
    cluster.add(None)?;

    let mut added = Client::open(cluster.clients()[1])?;
    let revision = expect_ok(added.put(b"/app/leader/a", b"v"))?.header.unwrap_or_default().revision;
    cluster.wait_applied(revision)?;
    let hash = expect_ok(Client::open(cluster.clients()[0])?.hash_kv(revision))?.hash;
    assert_eq!(expect_ok(added.hash_kv(revision))?.hash, hash);
    assert_eq!(expect_ok(added.status())?.errors, [""; 0]);
    Ok(())
}
