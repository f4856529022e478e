//! Checks that `kontiki backup verify` compares the newest point of a backup with the cluster.

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server};
use serde_json::Value;

use super::{Backup, Check, PROGRESS_TIMEOUT, text};
use crate::subject;

/// Runs `backup verify` on the backup at `url`, and requires `status` and each of `parts`. Returns the output.
fn verify(tool: &Binary, url: &str, flags: &[&str], status: i32, parts: &[&str]) -> Result<String> {
    let result = tool.run(&[&["backup", "verify", "--from", url], flags].concat(), PROGRESS_TIMEOUT)?;
    let output = result.output.join("\n");
    let has_parts = parts.iter().all(|part| output.contains(part));
    assert!(result.status.code() == Some(status) && has_parts, "{flags:?}: {}: {output}", result.status);
    Ok(output)
}

/// The comparison works while the cluster has the newest revision of the backup, however far it has moved on.
pub(super) fn compare_until_a_compaction(check: &mut Check) -> Result<()> {
    let backup = check.start_backup(&[])?;
    backup.wait_for_revision(1)?;
    check.source.write(60)?;
    check.stop(backup)?;
    let (url, end) = (check.storage.url(), check.source.revision);
    let endpoints = format!("--endpoints={}", check.cluster.clients()[0]);
    check.source.write(20)?;
    check.source.compact(end)?;
    let rebuilt = format!("Rebuilt revision {end} of chain 1.");
    verify(&check.tool, &url, &[&endpoints], 0, &[&rebuilt, "Different keys: 0.", "matches the cluster"])?;
    let report: Value = serde_json::from_str(&verify(&check.tool, &url, &[&endpoints, "-w=json"], 0, &[])?)?;
    let comparison = &report["comparison"];
    assert!(
        comparison["keys"].as_u64() > Some(2) && comparison["equal_keys"] == comparison["keys"],
        "{report}"
    );

    let other = Server::start(&check.server, &["--initial-cluster-token=other"])?;
    verify(&check.tool, &url, &[&format!("--endpoints={}", other.client())], 1, &["lead to cluster"])?;
    let mut with_variable = check.tool.clone();
    with_variable.launcher.extend(["env".into(), format!("ETCDCTL_ENDPOINTS={}", other.client())]);
    verify(&with_variable, &url, &[], 0, &["No cluster was compared", "The backup is intact."])?;

    check.source.compact(end + 1)?;
    let output = verify(&check.tool, &url, &[&endpoints], 3, &[&rebuilt, "has compacted"])?;
    assert!(!output.contains("Compared"), "{output}");
    Ok(())
}

/// A cluster of etcd that has lost its data keeps its ID and has no founding, so only its keys show the difference.
#[test]
fn keys_that_differ_under_the_same_cluster_id_are_named() -> Result<()> {
    let (tool, scratch) = (subject::kontiki()?, Scratch::new("backup-differs")?);
    let start = |writes: [(&str, &str); 3]| -> Result<Server> {
        let peer =
            ["--initial-advertise-peer-urls=http://127.0.0.1:1", "--initial-cluster=m=http://127.0.0.1:1"];
        let server = Server::start(&Binary::etcd()?, &["--name=m", peer[0], peer[1]])?;
        let mut client = Client::open(server.client())?;
        for (key, value) in writes {
            expect_ok(client.put(key.as_bytes(), value.as_bytes()))?;
        }
        Ok(server)
    };
    let (url, saved) = (text(scratch.path()), start([("same", "1"), ("changed", "1"), ("old", "1")])?);
    let mut backup = Backup::start(&tool, &url, &[saved.client()], &[])?;
    backup.wait_for_revision(4)?;
    backup.process.terminate()?;
    let other = start([("same", "1"), ("changed", "2"), ("new\n", "1")])?;
    let parts = [
        "Equal keys: 1. Different keys: 3.",
        r#""changed" has another value"#,
        r#""new\n" is missing from the backup"#,
        r#""old" is only in the backup"#,
    ];
    verify(&tool, &url, &[&format!("--endpoints={}", other.client())], 1, &parts).map(drop)
}
