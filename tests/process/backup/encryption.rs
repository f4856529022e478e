//! Checks encrypted backups, and changes of the recipients of an existing target.

use std::process::Command;

use anyhow::Result;
use kontiki_tests::harness::scratch::Scratch;

use super::source::Sample;
use super::{Check, PROGRESS_TIMEOUT, Variant, etcdutl, text};

/// The directory that holds the key pairs `first` and `second`.
const KEYS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../backup/fixtures");

/// Returns the flag that encrypts to the key pair `name`.
pub(crate) fn recipient(name: &str) -> String {
    format!("--recipients-file={KEYS}/{name}.recipient")
}

/// Returns the flag that decrypts with the key pair `name`.
pub(crate) fn identity(name: &str) -> String {
    format!("--identity={KEYS}/{name}.identity")
}

/// Runs a backup until it has a new snapshot and some changes after it, and returns its last sample.
fn back_up(check: &mut Check, flags: &[&str]) -> Result<Sample> {
    let backup = check.start_backup(flags)?;
    backup.wait_for_line("saved a snapshot")?;
    check.source.write(5)?;
    check.stop(backup)?;
    Ok(*check.source.samples.last().expect("there are samples"))
}

/// After each change, the newest state needs only the new key.
pub(super) fn change_the_recipients(check: &mut Check) -> Result<()> {
    let both = vec![identity("first"), identity("second")];
    check.identities = both.clone();
    back_up(check, &[])?;
    let first = back_up(check, &[&recipient("first")])?;

    let (url, endpoint) = (check.storage.url(), check.cluster.clients()[0].to_string());
    let before = check.chains()?;
    let forgotten =
        check.tool.run(&["backup", "run", "--to", &url, "--endpoints", &endpoint], PROGRESS_TIMEOUT)?;
    let output = forgotten.output.join("\n");
    assert!(forgotten.status.code() == Some(1) && output.contains("no recipient is given"), "{output}");
    assert_eq!(check.chains()?, before, "a process without recipients has written something");

    let second = back_up(check, &[&recipient("second")])?;
    // Without the key, nothing proves that etcd still has the same store, so each change begins a new chain.
    let is_etcd = check.variant == Variant::FromEtcd;
    let chain = |number| format!("--chain={}", if is_etcd { number } else { 1 });
    check.identities.clear();
    for (flags, text) in
        [(&[][..], "Give the file that holds"), (&[&both[0][..]], "encrypted to another key")]
    {
        let restored = check.restore(&[flags, &[&chain(2)]].concat());
        let error = restored.map(drop).expect_err("the key is missing").to_string();
        assert!(error.contains(text) && !error.contains("damaged"), "{error}");
    }
    check.restore_and_compare(first, &[&both[0], &chain(1), &format!("--to-revision={}", first.revision)])?;
    check.restore_and_compare(second, &[&both[1], &chain(2)])?;

    check.identities = both;
    let plain = back_up(check, &["--no-encryption"])?;
    check.identities.clear();
    check.restore_and_compare(plain, &[&chain(3)])?;
    if !is_etcd {
        check.restore_and_compare(plain, &[])?;
        assert_eq!(check.ranges()?, [[1, check.source.revision]], "the backup has a gap");
    }
    Ok(())
}

#[test]
#[ignore = "needs age and zstd"]
fn standard_tools_turn_a_stored_snapshot_into_one_of_etcd() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    check.identities = vec![identity("first")];
    let value: Vec<u8> = (0..1 << 15).flat_map(|_| check.source.random.bits().to_le_bytes()).collect();
    check.source.put("incompressible", &value)?;
    back_up(check, &[])?;
    back_up(check, &[&recipient("first"), &recipient("second")])?;
    let decrypt = |name| format!("age -d '{}'", identity(name));
    for (suffix, read) in [(".zst", "cat".into()), (".age", decrypt("first")), (".age", decrypt("second"))] {
        let object = check.storage.plain_files().into_iter().find(|file| text(file).ends_with(suffix));
        let scratch = Scratch::new("backup-tools")?;
        let [file, data] = ["snapshot.db", "data"].map(|name| text(&scratch.path().join(name)));
        let line = format!("{read} '{}' | zstd -d > '{file}'", text(&object.expect("a snapshot was saved")));
        assert!(Command::new("bash").args(["-o", "pipefail", "-c", &line]).status()?.success(), "{line}");
        etcdutl(&["snapshot", "restore", &file, "--data-dir", &data])?;
    }
    Ok(())
}
