//! Checks `kontiki migrate rollback` on a single member: its checks, and what a kill at any file operation leaves.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use kontiki_tests::harness::auth::call_auth;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::proto::{authpb, etcdserverpb as pb};
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::rollback::minor_version;
use kontiki_tests::harness::server::{Binary, ProcessOutput, Server, Site, StartError};
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::workload::Session;

use super::{FLAGS, as_strs, state, wal_flag};
use crate::file_tree::read_tree;
use crate::subject;

/// The system calls with which a rollback changes files. A file is always synced after it has been created.
pub(super) const FILE_OPERATIONS: [&str; 10] = [
    "mkdir",
    "mkdirat",
    "rename",
    "renameat",
    "renameat2",
    "unlink",
    "unlinkat",
    "rmdir",
    "fallocate",
    "fsync",
];

/// The log message of a start that converts etcd's files, and so does not use Kontiki's.
const IMPORTING: &str = "importing etcd's data directory";

/// The flags of a member and the etcd to which it is rolled back.
struct Setup<'a> {
    kontiki: Binary,
    etcd: &'a Binary,
    version: String,
    has_wal_dir: bool,
}

impl Setup<'_> {
    fn new(etcd: &Binary, has_wal_dir: bool) -> Result<Setup<'_>> {
        Ok(Setup { kontiki: subject::kontiki()?, etcd, version: minor_version(etcd)?, has_wal_dir })
    }

    fn flags(&self, site: &Site) -> Vec<String> {
        FLAGS.map(String::from).into_iter().chain(self.has_wal_dir.then(|| wal_flag(site))).collect()
    }

    fn try_start(&self, binary: &Binary, site: Site) -> Result<Server, (StartError, Site)> {
        let flags = self.flags(&site);
        Server::start_at(binary, site, &as_strs(&flags))
    }

    fn start(&self, binary: &Binary, site: Site) -> Result<Server> {
        Ok(self.try_start(binary, site).map_err(|(error, _)| error)?)
    }

    fn rollback_args(&self, site: &Site) -> Vec<String> {
        let command = ["migrate", "rollback", "--etcd-version", &self.version].map(String::from);
        [command.to_vec(), site.flags(), self.flags(site)].concat()
    }

    fn roll_back(&self, site: &Site, more_flags: &[&str]) -> Result<ProcessOutput> {
        let args = self.rollback_args(site);
        Ok(self.kontiki.run(&[as_strs(&args), more_flags.to_vec()].concat(), HANG_TIMEOUT)?)
    }

    /// Returns a killed member that was imported from etcd, with a checkpoint and later entries, and its state.
    fn prepare(&self) -> Result<(Site, Vec<String>)> {
        let mut site = Site::new("rollback")?;
        for (seed, binary) in [(1, self.etcd), (2, &self.kontiki)] {
            let server = self.start(binary, site)?;
            Session::new(state::MIX, seed).run(&mut state::connect(server.client())?, 30)?;
            site = server.terminate()?.1;
        }
        let server = self.start(&self.kontiki, site)?;
        let mut client = state::connect(server.client())?;
        Session::new(state::MIX, 3).run(&mut client, 30)?;
        expect_ok(client.put(b"last", b""))?;
        let expected = describe(&server)?;
        Ok((server.kill()?, expected))
    }

    /// Runs a rollback that is killed when it enters the system call `operation` for the `nth` time. Returns false
    /// if it completes before that.
    fn interrupt_rollback(&self, site: &Site, operation: &str, nth: u32) -> Result<bool> {
        // The question mark lets strace accept a system call that this architecture lacks.
        let status = Command::new("strace")
            .args(["-o/dev/null", &format!("-etrace=?{operation}")])
            .arg(format!("-einject=?{operation}:signal=KILL:when={nth}"))
            .arg(&self.kontiki.path)
            .args(self.rollback_args(site))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .context("cannot run strace")?;
        assert!(status.success() || status.code().is_none(), "the rollback failed with {status}");
        Ok(!status.success())
    }

    /// Checks that either etcd starts, or Kontiki starts on its own files, and that no write is lost afterwards.
    /// Returns whether it was etcd.
    fn check_one_server_starts(&self, site: Site, expected: &[String]) -> Result<bool> {
        let (server, is_etcd) = match self.try_start(self.etcd, site) {
            Ok(server) => (server, true),
            Err((StartError::Exited { .. }, site)) => (self.start(&self.kontiki, site)?, false),
            Err((error, _)) => return Err(error.into()),
        };
        assert_eq!(describe(&server)?, expected);
        assert!(
            !server.log().iter().any(|line| line.contains(IMPORTING)),
            "Kontiki did not use its own files"
        );
        expect_ok(state::connect(server.client())?.put(b"later", b""))?;
        let site = server.kill()?;
        let server = if is_etcd {
            self.start(&self.kontiki, site)?
        } else {
            assert_exit(&self.roll_back(&site, &[])?, 0, "etcd can now start");
            self.start(self.etcd, site)?
        };
        let response = expect_ok(state::connect(server.client())?.range(&get("later")))?;
        assert_eq!(response.count, 1, "the other server started on files that are out of date");
        Ok(is_etcd)
    }
}

fn describe(server: &Server) -> Result<Vec<String>> {
    state::describe_replicated_state(&mut state::connect(server.client())?)
}

#[track_caller]
pub(super) fn assert_exit(exit: &ProcessOutput, code: i32, text: &str) {
    assert!(exit.status.code() == Some(code) && exit.output.join("\n").contains(text), "{exit:?}");
}

fn root_of(site: &Site) -> std::path::PathBuf {
    site.data_dir().with_file_name(".")
}

pub(super) fn copy_of(site: &Site) -> Result<Site> {
    let copy = Site::new("rollback-copy")?;
    let status =
        Command::new("cp").args(["-a", "--sparse=always"]).args([root_of(site), root_of(&copy)]).status()?;
    assert!(status.success(), "cannot copy the member");
    Ok(copy)
}

/// Returns the relative path of everything below `directory`, and whether it is empty.
pub(super) fn list_tree(directory: &Path) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        let (path, name) =
            entry.map(|entry| (entry.path(), entry.file_name().to_string_lossy().into_owned()))?;
        if path.is_dir() {
            names.extend(list_tree(&path)?.into_iter().map(|below| format!("{name}/{below}")));
        }
        names.insert(if path.metadata()?.len() == 0 { format!("{name} (empty)") } else { name });
    }
    Ok(names)
}

/// Kills a rollback at each of the `operations`, and checks each different state for which `is_selected` holds.
fn kill_rollbacks(setup: &Setup<'_>, operations: &[&str], is_selected: impl Fn(&Site) -> bool) -> Result<()> {
    let (original, expected) = setup.prepare()?;
    let (mut seen, mut owners) = (BTreeSet::new(), BTreeSet::new());
    for operation in operations {
        for nth in 1.. {
            let site = copy_of(&original)?;
            let is_killed = setup.interrupt_rollback(&site, operation, nth)?;
            if (is_selected(&site) || !is_killed) && seen.insert(list_tree(&root_of(&site))?) {
                println!("{operation} {nth}: {:?}", list_tree(&root_of(&site))?);
                let repeated = copy_of(&site)?;
                owners.insert(setup.check_one_server_starts(site, &expected)?);
                assert_exit(&setup.roll_back(&repeated, &[])?, 0, "etcd");
                let kept = list_tree(&repeated.member_dir())?;
                for name in ["identity", "index.db"] {
                    assert!(kept.iter().any(|path| path.ends_with(&format!("/member/{name}"))), "{kept:?}");
                }
                assert_eq!(describe(&setup.start(setup.etcd, repeated)?)?, expected);
            }
            if !is_killed {
                break;
            }
        }
    }
    println!("checked {} states", seen.len());
    assert_eq!(owners.len(), 2, "the kills were all on one side of the commit point");
    Ok(())
}

#[test]
fn rollback_that_is_killed_during_the_handover_leaves_one_server_that_starts() -> Result<()> {
    let etcd = Binary::etcd()?;
    kill_rollbacks(&Setup::new(&etcd, false)?, &["unlink", "unlinkat"], |site| {
        site.data_dir().join("proxy").exists()
    })
}

#[test]
#[ignore = "starts both servers after each of many kills"]
fn rollback_that_is_killed_at_any_file_operation_leaves_one_server_that_starts() -> Result<()> {
    for (etcd, has_wal_dir) in [(Binary::etcd()?, false), (Binary::etcd_3_6()?, true)] {
        kill_rollbacks(&Setup::new(&etcd, has_wal_dir)?, &FILE_OPERATIONS, |_| true)?;
    }
    Ok(())
}

#[test]
fn checks_change_nothing_and_name_the_flags_that_etcd_needs() -> Result<()> {
    let etcd = Binary::etcd()?;
    let setup = Setup::new(&etcd, false)?;
    let server = setup.start(&setup.kontiki, Site::new("rollback")?)?;
    state::change_members(&mut state::connect(server.client())?)?;
    let flags = ["--dry-run", "--kontiki-threads=2"];
    assert_exit(&setup.roll_back(server.site(), &flags)?, 0, "remove --kontiki-threads");
    let site = server.kill()?;

    let before = read_tree(&root_of(&site))?;
    assert_exit(&setup.roll_back(&site, &["--dry-run"])?, 0, "can be rolled back");
    assert_exit(
        &setup.roll_back(&site, &["--quota-backend-bytes=10000"])?,
        1,
        "--quota-backend-bytes=1048576",
    );
    assert_exit(&setup.roll_back(&site, &["--max-learners=0"])?, 1, "--max-learners=1");
    let data_dir = site.data_dir().display().to_string();
    assert_exit(
        &setup.kontiki.run(&["migrate", "rollback", &data_dir], HANG_TIMEOUT)?,
        1,
        "add --etcd-version",
    );
    for (marker, text) in [
        ("quarantine", "quarantined"),
        ("unverified", "not been verified"),
        ("repair.unverified", "not been verified"),
    ] {
        fs::write(site.member_dir().join(marker), "")?;
        assert_exit(&setup.roll_back(&site, &[])?, 1, text);
        fs::remove_file(site.member_dir().join(marker))?;
    }
    assert!(read_tree(&root_of(&site))? == before, "a check has changed the files");
    Ok(())
}

#[test]
fn advice_about_the_quota_and_a_reordered_role_loses_nothing() -> Result<()> {
    let etcd = Binary::etcd()?;
    let setup = Setup::new(&etcd, false)?;
    let server = setup.start(&setup.kontiki, Site::new("rollback")?)?;
    let mut client = state::connect(server.client())?;
    let user = pb::AuthUserAddRequest { name: "ann".into(), password: "ann".into(), ..Default::default() };
    call_auth(&mut client, "UserAdd", &user)?;
    let permission =
        |end| authpb::Permission { key: "a".into(), range_end: vec![end].into(), ..Default::default() };
    create_role(&mut client, (b'b'..=b'p').map(permission), "ann")?;
    [b"old", b"new"].into_iter().try_for_each(|value| expect_ok(client.put(b"key", value)).map(drop))?;
    let site = server.kill()?;

    let quota = "--quota-backend-bytes=1048576";
    let refusal = setup.roll_back(&site, &["--quota-backend-bytes=10000"])?;
    assert_exit(&refusal, 1, quota);
    assert!(!refusal.output.concat().contains("compact"), "{refusal:?}");
    assert_exit(&setup.roll_back(&site, &[quota])?, 0, "`etcdctl role get` and `etcdctl user get`");
    let server =
        Server::start_at(&etcd, site, &[&FLAGS[..], &[quota]].concat()).map_err(|(error, _)| error)?;
    let mut client = Client::open(server.client())?;
    for (revision, value) in [(2, "old"), (0, "new")] {
        assert_eq!(
            expect_ok(client.range(&pb::RangeRequest { revision, ..get("key") }))?.kvs[0].value,
            value
        );
    }

    let note = |client: &mut Client| -> Result<_> {
        let request = pb::AuthRoleGetRequest { role: "app".into() };
        let mut role: pb::AuthRoleGetResponse =
            expect_ok(client.call("/etcdserverpb.Auth/RoleGet", &request))?;
        role.perm.sort_by(|a, b| a.range_end.cmp(&b.range_end));
        let request = pb::AuthUserGetRequest { name: "ann".into() };
        let user: pb::AuthUserGetResponse = expect_ok(client.call("/etcdserverpb.Auth/UserGet", &request))?;
        Ok((role.perm, user.roles))
    };
    let noted = note(&mut client)?;
    assert_eq!(noted, ((b'b'..=b'p').map(permission).collect(), vec!["app".into()]));
    call_auth(&mut client, "RoleDelete", &pb::AuthRoleDeleteRequest { role: "app".into() })?;
    create_role(&mut client, noted.0.clone(), "ann")?;
    assert_eq!(note(&mut client)?, noted);
    Ok(())
}

/// Creates the role `app` with `permissions`, and grants it to `user`.
fn create_role(
    client: &mut Client,
    permissions: impl IntoIterator<Item = authpb::Permission>,
    user: &str,
) -> Result<()> {
    call_auth(client, "RoleAdd", &pb::AuthRoleAddRequest { name: "app".into() })?;
    for permission in permissions {
        let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(permission) };
        call_auth(client, "RoleGrantPermission", &grant)?;
    }
    Ok(call_auth(
        client,
        "UserGrantRole",
        &pb::AuthUserGrantRoleRequest { user: user.into(), role: "app".into() },
    )?)
}

#[test]
fn membership_changes_after_the_checkpoint_reach_etcd_3_7() -> Result<()> {
    membership_changes_reach(&Binary::etcd()?)
}

#[test]
#[ignore = "needs etcd 3.6"]
fn membership_changes_after_the_checkpoint_reach_etcd_3_6() -> Result<()> {
    membership_changes_reach(&Binary::etcd_3_6()?)
}

/// The first round has no checkpoint at all, and the second has one with a learner and a removed member.
fn membership_changes_reach(etcd: &Binary) -> Result<()> {
    let setup = Setup::new(etcd, false)?;
    for has_checkpoint in [false, true] {
        let mut server = setup.start(&setup.kontiki, Site::new("rollback")?)?;
        state::change_members(&mut state::connect(server.client())?)?;
        if has_checkpoint {
            server = setup.start(&setup.kontiki, server.terminate()?.1)?;
        }
        let mut client = state::connect(server.client())?;
        let method = |name| format!("/etcdserverpb.Cluster/{name}");
        let list: pb::MemberListResponse = expect_ok(client.call(&method("MemberList"), &()))?;
        let id = list.members.iter().find(|member| member.is_learner).context("no learner")?.id;
        let update = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["http://127.0.0.1:3".into()] };
        expect_ok::<()>(client.call(&method("MemberUpdate"), &update))?;
        // Kontiki rejects a second learner, which etcd would accept with its own, higher limit.
        let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:4".into()], is_learner: true };
        assert!(expect_ok::<()>(client.call(&method("MemberAdd"), &add)).is_err());
        expect_ok(client.put(b"last", b""))?;
        let expected = describe(&server)?;
        let site = server.kill()?;
        assert_exit(&setup.roll_back(&site, &[])?, 0, "kontiki.1");
        let kept = site.member_dir().join("kontiki.1").display().to_string();
        assert_exit(
            &setup.kontiki.run(&["utl", "verify", &kept], HANG_TIMEOUT)?,
            0,
            "no server starts on them",
        );
        let flags = [&FLAGS[..], &["--max-learners=2"]].concat();
        let server = Server::start_at(etcd, site, &flags).map_err(|(error, _)| error)?;
        assert_eq!(describe(&server)?, expected);
    }
    Ok(())
}

#[test]
#[ignore = "needs root for a loop device and for another owner"]
fn root_rolls_back_for_another_owner_once_the_wal_disk_has_room() -> Result<()> {
    const OWNER: &str = "65534";
    let etcd = Binary::etcd()?;
    let setup = Setup::new(&etcd, true)?;
    let site = Site::new("rollback")?;
    let wal_disk = Disk::mount(&site.data_dir().with_file_name("wal"))?;
    let server = setup.start(&setup.kontiki, site)?;
    Session::new(state::MIX, 1).run(&mut state::connect(server.client())?, 30)?;
    let expected = describe(&server)?;
    let site = server.kill()?;

    wal_disk.fill()?;
    let before = list_tree(&root_of(&site))?;
    assert_exit(&setup.roll_back(&site, &[])?, 1, "/wal, but only");
    assert_eq!(list_tree(&root_of(&site))?, before);
    wal_disk.free()?;

    assert!(Command::new("chown").args(["-R", OWNER]).arg(root_of(&site)).status()?.success());
    assert_exit(&setup.roll_back(&site, &[])?, 0, "etcd can now start");
    let foreign = Command::new("find").arg(root_of(&site)).args(["!", "-uid", OWNER]).output()?;
    assert_eq!((foreign.status.code(), String::from_utf8(foreign.stdout)?), (Some(0), String::new()));
    let server = setup.start(&etcd, site)?;
    assert_eq!(describe(&server)?, expected);
    // The disk must be unmounted before the site is removed.
    let _site = server.kill()?;
    drop(wal_disk);
    Ok(())
}
