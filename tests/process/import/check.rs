//! Runs `kontiki migrate check` beside real etcd members that are serving.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::model::verify_inserted;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{op, put, range};
use kontiki_tests::harness::rollback::{minor_version, roll_back};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::{ClientOptions, RetryPolicy, Session, Workload};

use super::{FLAGS, WAITING, as_strs, etcd_tool, run_tool, save_snapshot, state};
use crate::subject;

/// The exit status and the output of one run of the command.
struct Outcome {
    code: Option<i32>,
    lines: Vec<String>,
}

impl Outcome {
    fn has_line(&self, status: &str, text: &str) -> bool {
        self.lines.iter().any(|line| line.starts_with(status) && line.contains(text))
    }

    /// Checks the exit status, and that a line starts with `status` and contains `text`.
    #[track_caller]
    fn assert(&self, code: i32, status: &str, text: &str) {
        let is_expected = self.code == Some(code) && self.has_line(status, text);
        assert!(
            is_expected,
            "expected {code}, {status} and {text:?}, got {:?}: {:#?}",
            self.code, self.lines
        );
    }
}

/// Runs the command with the flags of the member at `site`, followed by `flags`.
fn check(site: &Site, flags: &[&str], env: &[(&str, &str)]) -> Result<Outcome> {
    check_with(&site.flags(), flags, env)
}

fn check_with(own: &[String], flags: &[&str], env: &[(&str, &str)]) -> Result<Outcome> {
    let args = [&["migrate", "check"][..], &as_strs(own), &FLAGS, flags].concat();
    let exit = subject::kontiki()?.run_with_env(&args, env, HANG_TIMEOUT)?;
    Ok(Outcome { code: exit.status.code(), lines: exit.output })
}

fn names(dir: &Path) -> Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Waits until etcd has written its membership to its database, which it does in batches.
fn wait_until_accepted(site: &Site) {
    let is_accepted = || check(site, &[], &[]).is_ok_and(|outcome| outcome.code == Some(0));
    assert!(
        wait_until(HANG_TIMEOUT, is_accepted).is_some(),
        "{:#?}",
        check(site, &[], &[]).map(|last| last.lines)
    );
}

test_each_release!(member_under_load_passes_and_is_then_imported);

/// The load includes compactions, and etcd writes and deletes `.snap` files meanwhile.
fn member_under_load_passes_and_is_then_imported(etcd: &Binary) -> Result<()> {
    let server = Server::start(etcd, &[&FLAGS[..], &["--snapshot-count=50"]].concat())?;
    wait_until_accepted(server.site());
    let is_3_5 = minor_version(etcd)? == "3.5";
    let clients = [ClientOptions { policy: RetryPolicy::Sticky, user: None }; 2];
    let workload = Workload::start(&[server.client()], state::MIX, clients, subject::seed()?);
    for _ in 0..3 {
        workload.wait_for_more_writes(50)?;
        let outcome = check(server.site(), &[], &[])?;
        outcome.assert(0, "This member can be switched", "");
        outcome.assert(0, "ok", "the import accepts its contents");
        outcome.assert(0, "ok", "(m0) runs etcd 3.");
        assert_eq!(outcome.has_line("WARNING", "only to etcd 3.6 or 3.7"), is_3_5, "{:#?}", outcome.lines);
    }
    workload.wait_for_more_writes(50)?;
    let calls = workload.stop()?.calls;
    assert_eq!(names(&server.site().member_dir())?, ["snap", "wal"]);

    let binary = subject::kontiki()?;
    let server = Server::start_at(&binary, server.kill()?, &FLAGS).map_err(|(error, _)| error)?;
    verify_inserted(&mut state::connect(server.client())?, &calls)?;
    check(server.site(), &[], &[])?.assert(1, "FAILED", "already holds a Kontiki member");
    Ok(())
}

#[test]
fn flags_that_would_fail_or_lose_the_data_are_reported() -> Result<()> {
    let server = Server::start(&Binary::etcd()?, &FLAGS)?;
    let site = server.site();
    let above = format!("--data-dir={}", site.data_dir().parent().expect("the path is absolute").display());
    let wal_dir = format!("--wal-dir={}", site.data_dir().with_file_name("no-wal").display());
    for (flag, text) in [
        ("--enable-v2", "enable-v2"),
        ("--election-timeout=30", "--election-timeout"),
        ("--force-new-cluster", "would remove the other members"),
        (&above, "/data does; set --data-dir to that"),
        (&wal_dir, "its WAL was not found"),
    ] {
        let outcome = check(site, &[flag], &[])?;
        outcome.assert(1, "FAILED", text);
        outcome.assert(1, "Do not switch", "");
    }
    Ok(())
}

#[test]
fn unknown_key_in_the_configuration_file_counts_as_a_warning() -> Result<()> {
    let server = Server::start(&Binary::etcd()?, &FLAGS)?;
    wait_until_accepted(server.site());
    let (data, file) = (server.site().data_dir(), server.site().data_dir().with_file_name("etcd.yaml"));
    fs::write(&file, format!("name: m0\ndata-dir: {}\nsnapshot-cuont: 5\n", data.display()))?;
    let outcome = check(server.site(), &[&format!("--config-file={}", file.display())], &[])?;
    outcome.assert(0, "WARNING", "key: snapshot-cuont; did-you-mean: snapshot-count");
    outcome.assert(0, "This member can be switched to Kontiki, but read", "");
    Ok(())
}

#[test]
fn proxy_in_front_of_a_peer_url_causes_a_warning() -> Result<()> {
    let server = Server::start(&Binary::etcd()?, &FLAGS)?;
    wait_until_accepted(server.site());
    // The command connects only to the URLs in the member list, so nothing is sent to this address.
    let advertised =
        format!("--initial-advertise-peer-urls=http://192.0.2.1:{}", server.site().peer().port());
    for (exceptions, status, text) in [
        ("example.com", "WARNING", "HTTP_PROXY makes etcd reach http://192.0.2.1"),
        ("192.0.2.0/24", "ok", "HTTP proxy"),
    ] {
        let env = [("HTTP_PROXY", "http://127.0.0.1:1"), ("NO_PROXY", exceptions)];
        check(server.site(), &[&advertised], &env)?.assert(0, status, text);
    }
    let forwarded = check(server.site(), &["--initial-advertise-peer-urls=http://127.0.0.1:1"], &[])?;
    forwarded.assert(0, "WARNING", "must pass TCP connections unchanged");
    Ok(())
}

#[test]
fn voter_that_does_not_respond_leaves_the_check_incomplete() -> Result<()> {
    let etcd = Binary::etcd()?;
    let server = Server::start(&etcd, &FLAGS)?;
    let args = [
        &format!("--endpoints={}", server.client()),
        "member",
        "add",
        "m1",
        "--peer-urls=http://127.0.0.1:1",
    ];
    run_tool(&etcd_tool(&etcd, "etcdctl")?, &args.map(String::from), 0)?;
    let is_incomplete = || {
        check(server.site(), &[], &[]).is_ok_and(|outcome| {
            outcome.code == Some(3) && outcome.has_line("UNKNOWN", "cannot be reached at http://127.0.0.1:1")
        })
    };
    assert!(
        wait_until(HANG_TIMEOUT, is_incomplete).is_some(),
        "{:#?}",
        check(server.site(), &[], &[])?.lines
    );
    Ok(())
}

/// etcd reads its WAL only when it starts, so it keeps serving.
#[test]
fn damage_in_the_wal_of_a_serving_member_fails_the_check() -> Result<()> {
    let server = Server::start(&Binary::etcd()?, &FLAGS)?;
    let mut client = state::connect(server.client())?;
    Session::new(state::MIX, 1).run(&mut client, 20)?;
    // The byte belongs to the member ID in the second record.
    let segment = server.site().member_dir().join("wal/0000000000000000-0000000000000000.wal");
    let (file, mut byte) = (File::options().read(true).write(true).open(segment)?, [0]);
    file.read_exact_at(&mut byte, 38)?;
    file.write_all_at(&[byte[0] ^ 1], 38)?;
    check(server.site(), &[], &[])?.assert(1, "FAILED", "has a wrong checksum");
    state::insert(&mut client, 2).map(drop)
}

/// Keys of more than 1 KiB take overflow pages in the index, and again in the list of their lease.
#[test]
fn store_that_outgrows_the_quota_is_refused_until_the_named_one_is_set() -> Result<()> {
    const QUOTA: &str = "--quota-backend-bytes=3000000";
    const NAMED: &str = "--quota-backend-bytes=8388608";
    let (etcd, binary) = (Binary::etcd()?, subject::kontiki()?);
    let flags = |quota| [&FLAGS[..], &[quota]].concat();
    let server = Server::start(&etcd, &flags(QUOTA))?;
    let mut client = Client::open(server.client())?;
    expect_ok::<()>(
        client.call("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id: 1, ttl: 3600 }),
    )?;
    for batch in 0..3 {
        let leased = |number| op(pb::PutRequest { lease: 1, ..put(format!("{batch}/{number:x<1100}"), "") });
        expect_ok(
            client.txn(&pb::TxnRequest { success: (0..120).map(leased).collect(), ..Default::default() }),
        )?;
    }
    // A snapshot makes etcd write its database.
    let snapshot = server.site().data_dir().with_file_name("snapshot.db");
    save_snapshot(&etcd, server.client(), &snapshot)?;
    check(server.site(), &[QUOTA], &[])?.assert(1, "FAILED", NAMED);
    check(server.site(), &["--quota-backend-bytes=5000000"], &[])?.assert(0, "WARNING", NAMED);
    for quota in [NAMED, "--quota-backend-bytes=0", "--quota-backend-bytes=-1"] {
        check(server.site(), &[quota], &[])?.assert(0, "ok", "MiB fits");
    }
    let restored = format!("--data-dir={}", snapshot.with_file_name("restored").display());
    let file = snapshot.to_string_lossy();
    let exit =
        binary.run(&["utl", "snapshot", "restore", &file, &restored, "--bump-revision=0"], HANG_TIMEOUT)?;
    assert!(exit.status.success() && exit.output.concat().contains("--quota-backend-bytes"), "{exit:?}");

    let site = server.kill()?;
    let exit = binary.run(&[as_strs(&site.flags()), flags(QUOTA)].concat(), HANG_TIMEOUT)?;
    let advice = format!("{NAMED} or more on every member. ");
    assert!(!exit.status.success() && exit.output.concat().contains(&advice), "{exit:?}");
    assert_eq!(names(&site.member_dir())?, ["snap", "wal"]);
    let mut site = site;
    for (program, quota) in [(&etcd, QUOTA), (&binary, NAMED)] {
        let server = Server::start_at(program, site, &flags(quota)).map_err(|(error, _)| error)?;
        let mut client = Client::open(server.client())?;
        expect_ok(client.put(b"key", b"value"))?;
        for (revision, count) in [(2, 120), (0, 360)] {
            let leased = pb::RangeRequest { revision, count_only: true, ..range("0", "3") };
            assert_eq!(expect_ok(client.range(&leased))?.count, count, "at revision {revision}");
        }
        site = server.kill()?;
    }
    Ok(())
}

#[test]
fn active_alarm_fails_the_check() -> Result<()> {
    let etcd = Binary::etcd()?;
    let server = Server::start(&etcd, &[&FLAGS[..], &["--quota-backend-bytes=100000"]].concat())?;
    assert!(Client::open(server.client())?.put(b"key", &vec![0; 100_000])?.is_err());
    save_snapshot(&etcd, server.client(), &server.site().data_dir().with_file_name("snapshot.db"))?;
    check(server.site(), &[], &[])?.assert(1, "FAILED", "etcdctl alarm list");
    Ok(())
}

#[test]
fn switch_is_refused_until_a_rollback_is_complete() -> Result<()> {
    let (etcd, binary) = (Binary::etcd()?.with_flags(&FLAGS), subject::kontiki()?.with_flags(&FLAGS));
    let scratch = Scratch::new("check-rollback")?;
    let mut cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), 3)?;
    let flags: Vec<_> = cluster.members().iter().map(|member| member.flags()).collect();
    // A member that has just been launched may not listen yet.
    let expect = |index: usize, code, status, text| {
        let run = || check_with(&flags[index], &[], &[]);
        wait_until(HANG_TIMEOUT, || {
            run().is_ok_and(|found| found.code == Some(code) && found.has_line(status, text))
        });
        run().map(|outcome| outcome.assert(code, status, text))
    };
    let change = |cluster: &mut Cluster, index: usize, to: &Binary| -> Result<()> {
        if to.path == etcd.path {
            cluster.stop(index)?;
            roll_back(&binary, &etcd, &flags[index])?;
        } else {
            cluster.kill(index)?;
        }
        cluster.use_binary(to.clone());
        Ok(cluster.launch(index)?)
    };
    expect(0, 0, "ok", "etcd has 2 and Kontiki 1 of 3")?;
    change(&mut cluster, 0, &binary)?;
    assert!(
        cluster.members()[0].process().is_some_and(|process| process.wait_for_line(WAITING, HANG_TIMEOUT))
    );
    expect(1, 0, "ok", "etcd has 1 and Kontiki 2 of 3")?;
    change(&mut cluster, 1, &binary)?;
    [0, 1].into_iter().try_for_each(|index| cluster.wait_ready(index))?;
    expect(2, 0, "ok", "etcd has 0 and Kontiki 3 of 3")?;
    change(&mut cluster, 2, &binary)?;
    cluster.wait_ready(2)?;

    change(&mut cluster, 0, &etcd)?;
    expect(0, 1, "FAILED", "stop etcd here")?;
    change(&mut cluster, 1, &etcd)?;
    expect(0, 1, "FAILED", r#"Kontiki on "m2" would reject this member"#)?;
    change(&mut cluster, 2, &etcd)?;
    expect(0, 0, "ok", "etcd has 2 and Kontiki 1 of 3")
}
