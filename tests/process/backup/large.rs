//! Checks that an encrypted backup which is much larger than the memory limit is saved, verified and restored.
//!
//! The commands run in a cgroup, whose limit includes the page cache, as in a container. The test needs about five
//! times the size of the backup on the disk.

use std::env;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::memory::MemoryGroup;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{get, op, range};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Server, Site};
use kontiki_tests::harness::wait::wait_until;

use super::encryption::{identity, recipient};
use super::{Backup, text};
use crate::subject;

const LIMIT_BYTES: u64 = 1 << 30;

/// The size of each value. It is typical of Kubernetes, and fills one page of a snapshot.
const VALUE_BYTES: u64 = 3920;

const PUTS_PER_TXN: usize = 100;

/// The time after which a step is considered to hang.
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);

fn key(number: u64) -> String {
    format!("/registry/configmaps/large/{number:010}")
}

/// Returns a value that does not compress.
fn value(number: u64) -> Vec<u8> {
    let mut random = Random::new(number);
    (0..VALUE_BYTES / 8).flat_map(|_| random.bits().to_le_bytes()).collect()
}

fn load(server: &Server, numbers: Range<u64>) -> Result<()> {
    let mut client = Client::open(server.client())?;
    for first in numbers.clone().step_by(PUTS_PER_TXN) {
        let put = |number| {
            op(pb::PutRequest { key: key(number).into(), value: value(number).into(), ..Default::default() })
        };
        let success = (first..numbers.end).take(PUTS_PER_TXN).map(put).collect();
        expect_ok(client.txn(&pb::TxnRequest { success, ..Default::default() }))?;
    }
    Ok(())
}

#[test]
#[ignore = "slow, and needs root for a memory cgroup"]
fn encrypted_backup_is_saved_and_restored_within_the_memory_limit() -> Result<()> {
    let megabytes = env::var("KONTIKI_TEST_BACKUP_MB").map_or(Ok(5000), |text| text.parse());
    let bytes: u64 = megabytes.context("KONTIKI_TEST_BACKUP_MB is not a number")? * 1_000_000;
    // The snapshot alone has the size. A tenth more follows as changes.
    let in_snapshot = bytes.div_ceil(VALUE_BYTES);
    let count = in_snapshot + in_snapshot / 10;
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("backup-large")?);
    let (group, target) = (MemoryGroup::new(LIMIT_BYTES)?, text(&scratch.path().join("target")));
    let mut tool = group.wrap(&binary);
    tool.launcher.extend(["env".into(), format!("TMPDIR={}", scratch.path().display())]);
    let quota = format!("--quota-backend-bytes={}", 2 * bytes + (2 << 30));
    let source = Server::start(&binary, &[&quota])?;
    load(&source, 0..in_snapshot)?;

    let flags = [&recipient("first"), "--command-timeout=60s"];
    let mut backup = Backup::start(&tool, &target, &[source.client()], &flags)?;
    backup.wait_for_line("starting chain 1")?;
    for has_changes in [false, true] {
        if has_changes {
            load(&source, in_snapshot..count)?;
        }
        let revision =
            expect_ok(Client::open(source.client())?.status())?.header.unwrap_or_default().revision;
        wait_until(STEP_TIMEOUT, || {
            backup.metric("revision") >= Some(revision as f64) || !backup.process.is_running()
        });
    }
    assert!(backup.metric("uploaded_bytes_total") > Some(bytes as f64), "{:?}", backup.process.lines());
    let status = backup.process.terminate()?;
    assert!(status.is_some_and(|status| status.success()), "{status:?}: {:?}", backup.process.lines());
    drop(source);

    let site = Site::new("backup-large-restored")?;
    for command in [&["verify"][..], &["restore", "--data-dir", &text(&site.data_dir())]] {
        let result = tool
            .run(&[&["backup"], command, &["--from", &target, &identity("first")]].concat(), STEP_TIMEOUT)?;
        assert!(result.status.success(), "{command:?} ended with {}: {:?}", result.status, result.output);
    }
    assert_eq!(group.oom_kills().unwrap_or(0), 0, "a command was killed for lack of memory");
    println!("peak memory, with the page cache: {} MiB", group.peak_bytes().unwrap_or(0) >> 20);

    let restored = Server::start_at(&binary, site, &[&quota]).map_err(|(error, _)| error)?;
    let mut client = Client::open(restored.client())?;
    let all = pb::RangeRequest { count_only: true, ..range("\0", "\0") };
    assert_eq!(expect_ok(client.range(&all))?.count, count as i64);
    for number in (0..count).rev().step_by(count.div_ceil(1000) as usize) {
        let found = expect_ok(client.range(&get(key(number))))?;
        assert!(found.kvs[0].value == value(number), "{} has another value", key(number));
    }
    Ok(())
}
