//! Checks the commands that find and undo a mistake: `history` and `undo`.

mod advice;
mod kubernetes;
mod random;

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use anyhow::Result;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::security::enable_auth;
use super::terminal::Terminal;
use super::{Outcome, Shell, Tools, without_fsync};
use crate::subject;

const QUESTION: &str = "[y/N]";
/// The path of a key pair, without the extension.
const AGE_KEY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../backup/fixtures/first");

/// A server, and a directory for its encrypted backup.
struct Setup<'a> {
    server: Server,
    shell: Shell<'a>,
    target: Scratch,
}

impl<'a> Setup<'a> {
    fn start(tools: &'a Tools, binary: &Binary, flags: &[&str]) -> Result<Setup<'a>> {
        let quick = ["--heartbeat-interval=10", "--election-timeout=100", "--bcrypt-cost=4"];
        let server = Server::start(binary, &[&quick, flags].concat())?;
        let shell = tools.with(format!("--endpoints={}", server.client()));
        Ok(Setup { server, shell, target: Scratch::new("undo")? })
    }

    fn run(&self, lines: &[&str]) -> Result<()> {
        lines.iter().try_for_each(|line| self.shell.kontiki(line).map(|outcome| drop(outcome.succeeds())))
    }

    fn put_all(&self, keys: impl IntoIterator<Item = String>, value: &str) -> Result<()> {
        let mut client = Client::open(self.server.client())?;
        for key in keys {
            expect_ok(client.put(key.as_bytes(), value.as_bytes()))?;
        }
        Ok(())
    }

    /// Saves a snapshot and then the changes that `lines` make. Returns the command that restores the result.
    fn back_up(&self, lines: &[&str]) -> Result<String> {
        let target = self.target.path().display();
        let mut backup =
            self.shell.spawn(&format!("backup run --to {target} --recipients-file {AGE_KEY}.recipient"))?;
        assert!(backup.wait_for_line("saved a snapshot", HANG_TIMEOUT), "{:?}", backup.lines());
        self.run(lines)?;
        backup.terminate()?;
        Ok(format!("undo {} --to-revision {}", self.backup_flags(), self.shell.revision()?))
    }

    /// Saves a snapshot file, and returns the flag that reads it.
    fn save_snapshot(&self, name: &str) -> Result<String> {
        let file = self.target.path().join(name);
        self.shell.etcdctl(&format!("snapshot save {}", file.display()))?;
        Ok(format!("--from {}", file.display()))
    }

    /// Runs the only command of `kontiki undo` that `outcome` advises on a line of its own.
    #[track_caller]
    fn follow(&self, outcome: &Outcome) -> Result<Outcome> {
        let commands =
            Vec::from_iter(outcome.stderr.lines().filter_map(|line| line.strip_prefix("  kontiki ")));
        assert_eq!(commands.len(), 1, "{outcome:?}");
        self.shell.kontiki(&format!("{} --yes", commands[0]))
    }

    fn backup_flags(&self) -> String {
        format!("--from {} --identity {AGE_KEY}.identity", self.target.path().display())
    }

    /// Returns the keys under `prefix` and their values, separated by spaces.
    fn contents(&self, prefix: &str) -> Result<String> {
        Ok(self.shell.kontiki(&format!("get {prefix} --prefix"))?.succeeds().stdout.trim().replace('\n', " "))
    }

    /// Returns the change and the revision of each version. A star marks one whose time is known.
    fn history(&self, args: &str, note: &str) -> Result<String> {
        self.history_with_status(args, note, 0)
    }

    fn history_with_status(&self, args: &str, note: &str, status: i32) -> Result<String> {
        let outcome = self.shell.kontiki(&format!("history {args} -w json"))?.mentions(note);
        assert_eq!(outcome.status, Some(status), "{outcome:?}");
        assert_eq!(outcome.stderr.is_empty(), note.is_empty(), "{outcome:?}");
        let describe = |line| {
            let version: Value = serde_json::from_str(line)?;
            let star = if version["time"].is_string() { "*" } else { "" };
            Ok(format!(
                "{} {}{star}",
                version["change"].as_str().unwrap_or(""),
                version["kv"]["mod_revision"]
            ))
        };
        Ok(outcome.stdout.lines().map(describe).collect::<Result<Vec<_>>>()?.join(", "))
    }
}

test_against_each_server!(chosen_deletions_are_undone_from_the_history_and_newer_writes_stay);

fn chosen_deletions_are_undone_from_the_history_and_newer_writes_stay(
    tools: &Tools,
    binary: &Binary,
) -> Result<()> {
    let setup @ Setup { shell, server, .. } = &Setup::start(tools, binary, &[])?;
    shell.kontiki("undo --prefix k --yes")?.fails_with("no deleted key");
    let lease = pb::LeaseGrantRequest { id: 7, ttl: 3600 };
    expect_ok::<pb::LeaseGrantResponse>(
        Client::open(server.client())?.call("/etcdserverpb.Lease/LeaseGrant", &lease),
    )?;
    // The deletions have the revisions 7, 9 and 12.
    setup.run(&["put ka 1", "put kb 1", "put kold 1", "put ka 2", "put l 1", "del kold"])?;
    setup.run(&["put klock 1 --lease 7", "del k m", "put kb 3", "put kheld 1 --lease 7"])?;
    shell.etcdctl("lease revoke 7")?;
    shell.etcdctl("compaction 6 --physical")?;

    shell.kontiki("undo --prefix k --dry-run")?.succeeds().mentions("omits 1 deletion");
    shell.kontiki("undo --prefix k --yes")?.fails_with("--deleted-at").mentions("9        3        1  ka");
    shell.kontiki("undo --prefix k --deleted-at 2-9 --yes")?.fails_with("before revision 6");
    shell.kontiki("undo --prefix k --prefix typo --deleted-at 9 --yes")?.fails_with("--prefix typo");
    assert_eq!(shell.revision()?, 12);

    // The history has been read by the time of the question, so a compaction no longer matters.
    let mut waiting = Terminal::until(shell, "undo --prefix k --prefix ka", "or all:")?;
    shell.etcdctl("compaction 12 --physical")?;
    waiting.answer("8\n9\ny\n")?.exits_partially_with("skips 1 key").mentions("from the list");
    assert_eq!(setup.contents("''")?, "ka 2 kb 3");

    setup.run(&["put ka 4", "undo --exact-key ka --to-revision 13 --yes"])?;
    shell.kontiki("undo --exact-key ka --to-revision 11 --yes")?.fails_with("only the revisions 12 to 15");
    setup.run(&["del k --prefix"])?;
    enable_auth(shell)?;
    shell.etcdctl("role grant-permission reader readwrite k --prefix --user root:pw")?;
    shell.kontiki("undo --prefix l --yes --user reader:pw")?.fails_with("permission denied");
    shell
        .kontiki("undo --prefix k --deleted-at 13- --yes --user reader:pw")?
        .succeeds()
        .mentions("Changed 2 keys");
    shell.kontiki("get ka --print-value-only --user reader:pw")?.prints("2\n");
    Ok(())
}

test_against_each_server!(nothing_is_written_if_a_compaction_removes_the_history);

fn nothing_is_written_if_a_compaction_removes_the_history(tools: &Tools, binary: &Binary) -> Result<()> {
    /// The end of a request for a watch on the keys up to `l`, from revision 1.
    const WATCH_REQUEST: &[u8] = b"\x12\x01l\x18\x01";
    let setup @ Setup { shell, server, .. } = &Setup::start(tools, binary, &[])?;
    setup.run(&["put ka 1", "put kb 1", "del k --prefix"])?;
    let address = server.client();
    let compact = move |_: &TcpStream| expect_ok(Client::open(address)?.compact(4, true)).map(drop);
    let proxy = tools.with(format!("--endpoints={}", start_proxy(address, WATCH_REQUEST, compact)?));
    proxy.kontiki("undo --prefix k --yes")?.fails_with("compacted while it was being read");
    shell
        .kontiki("undo --prefix k --yes")?
        .exits_partially_with("removed the value of 2 keys")
        .mentions("  ka\n  kb\n");
    assert_eq!(shell.revision()?, 4);
    Ok(())
}

test_against_each_server!(snapshot_brings_back_what_the_cluster_lacks_and_says_what_it_cannot_know);

fn snapshot_brings_back_what_the_cluster_lacks_and_says_what_it_cannot_know(
    tools: &Tools,
    binary: &Binary,
) -> Result<()> {
    let setup @ Setup { shell, target, .. } = &Setup::start(tools, binary, &[])?;
    let file = target.path().join("nightly.db");
    setup.run(&["put ka 1", "put kb 1", "put kold 1", "del kold"])?;
    shell.etcdctl(&format!("snapshot save {}", file.display()))?;
    let undo = format!("undo --prefix k --yes --from {}", file.display());
    setup.run(&["put klate 1", "del k --prefix", "put kb 2"])?;
    shell.kontiki(&undo)?.fails_with("--deleted-at");
    let later = format!("{undo} --deleted-at 6-");
    shell.kontiki(&later)?.exits_partially_with("written later):\n  klate\n");
    assert_eq!(setup.contents("k")?, "ka 1 kb 2");

    setup.run(&["del ka"])?;
    shell.etcdctl("compaction 10 --physical")?;
    shell.kontiki(&later)?.exits_partially_with("the revisions 6 to 9");
    shell.kontiki(&format!("{undo} --deleted-at 5"))?.exits_partially_with("the revisions 6 to 9");
    assert_eq!(setup.contents("k")?, "ka 1 kb 2 kold 1");

    let other = Setup::start(tools, binary, &["--initial-cluster-token=other"])?;
    other.shell.kontiki(&undo)?.fails_with("--allow-other-cluster");
    let mut bytes = fs::read(&file)?;
    bytes[9000] ^= 1;
    fs::write(&file, bytes)?;
    shell.kontiki(&undo)?.fails_with("expected sha256");
    Ok(())
}

#[test]
fn backup_has_the_last_values_and_a_point_names_what_it_lacks() -> Result<()> {
    let tools = Tools::find()?;
    let setup @ Setup { shell, .. } = &Setup::start(&tools, &without_fsync(subject::kontiki()?), &[])?;
    setup.run(&["put ka 1", "put kb 1", "put kc 1"])?;
    setup.back_up(&["put ka 2", "put klate 1", "del k --prefix", "put kb 2"])?;
    shell.etcdctl("compaction 8 --physical")?;
    // Only the cluster's history has this key.
    setup.run(&["put klast 1", "del klast"])?;

    let flags = format!("{} --prefix k --yes", setup.backup_flags());
    shell
        .kontiki(&format!("undo {flags} --to-revision 4 --dry-run"))?
        .exits_partially_with("written later):\n  klast\n  klate\n")
        .mentions("before the last deletion):\n  ka\n")
        .mentions("is overwritten):\n  kb\n")
        .mentions("overwrites or deletes 1 newer value");
    shell.kontiki(&format!("undo {flags}"))?.fails_with("--deleted-at").mentions("  klast");
    shell.kontiki(&format!("undo {flags} --deleted-at 7"))?.succeeds().mentions("Changed 3 keys");
    assert_eq!(setup.contents("k")?, "ka 2 kb 2 kc 1 klate 1");
    Ok(())
}

test_against_each_server!(only_confirmed_keys_without_leases_or_later_changes_are_restored, etcd: #[ignore = "is slow"]);

fn only_confirmed_keys_without_leases_or_later_changes_are_restored(
    tools: &Tools,
    binary: &Binary,
) -> Result<()> {
    let setup @ Setup { shell, server, .. } = &Setup::start(tools, binary, &[])?;
    let lease = pb::LeaseGrantRequest { id: 7, ttl: 3600 };
    expect_ok::<pb::LeaseGrantResponse>(
        Client::open(server.client())?.call("/etcdserverpb.Lease/LeaseGrant", &lease),
    )?;
    setup.put_all(["ka", "kb", "kc", "kd", "ke", "kgone", "l"].map(String::from), "1")?;
    let command = setup.back_up(&["put ka 2", "del kgone", "put klock 1 --lease 7"])?;
    setup.run(&["del k m", "put kb 3", "put kd 3", "put ke 3 --lease 7", "put knew 3"])?;

    let (restore, revision) = (format!("{command} --prefix k --prefix ka"), shell.revision()?);
    for typo in ["--prefix typo", "--prefix knew", "--exact-key k", "--kubernetes-namespace typo"] {
        shell.kontiki(&format!("{restore} {typo} --yes"))?.fails_with(&format!("matches {typo}."));
    }
    shell.kontiki(&format!("{restore} --prefix typo --delete-new-keys --yes"))?.fails_with("--prefix typo");
    shell.kontiki(&format!("{command} --exact-key klock --yes"))?.exits_partially_with("skips 1 key");
    shell.kontiki(&format!("{command} --exact-key ke --only-missing"))?.succeeds();
    shell
        .kontiki(&format!("{restore} --dry-run --yes"))?
        .exits_partially_with("skips 2 keys")
        .mentions("or now):\n  ke\n  klock\n");
    shell.kontiki(&restore)?.fails_with("--yes");
    assert_eq!(Terminal::until(shell, &restore, QUESTION)?.answer("\n")?.status, Some(1));
    assert_eq!(shell.revision()?, revision);

    let mut waiting = Terminal::until(shell, &restore, QUESTION)?;
    setup.run(&["put kc 4", "put kd 4"])?;
    shell.etcdctl(&format!("compaction {}", revision + 2))?;
    waiting
        .answer("y\n")?
        .exits_partially_with("left out 2 keys")
        .mentions("Left out kc")
        .mentions("Left out kd");
    assert_eq!(setup.contents("''")?, "ka 2 kb 1 kc 4 kd 4 ke 3 knew 3");

    shell.kontiki(&format!("{restore} --yes --delete-new-keys"))?.exits_partially_with("skips 2 keys");
    assert_eq!(setup.contents("''")?, "ka 2 kb 1 kc 1 kd 1 ke 3");
    let restore = format!("{command} --prefix ka");
    shell.kontiki(&restore)?.succeeds().mentions("nothing to change");

    setup.run(&["del ka"])?;
    enable_auth(shell)?;
    let limited = format!("{restore} --user reader:pw");
    shell.kontiki(&format!("{limited} --yes"))?.fails_with("permission denied").mentions("after 0 of 1");
    let mut waiting = Terminal::until(shell, &limited, QUESTION)?;
    // Turning authentication off discards all tokens.
    for line in
        ["auth disable --user root:pw", "role grant-permission reader readwrite k --prefix", "auth enable"]
    {
        shell.etcdctl(line)?;
    }
    waiting.answer("y\n")?.succeeds().mentions("Changed 1 key");
    Ok(())
}

test_against_each_server!(copy_to_another_cluster_survives_low_limits_an_alarm_and_a_lost_response, etcd: #[ignore = "is slow"]);

fn copy_to_another_cluster_survives_low_limits_an_alarm_and_a_lost_response(
    tools: &Tools,
    binary: &Binary,
) -> Result<()> {
    let source = Setup::start(tools, &without_fsync(subject::kontiki()?), &[])?;
    source.put_all((0..130).map(|number| format!("k{number}")), "small")?;
    source.put_all((130..136).map(|number| format!("k{number}")), &"v".repeat(9000))?;
    source.put_all(["large".into()], &"v".repeat(600_000))?;
    let restore = source.back_up(&["put klast last-value"])? + " --prefix k --yes";
    let setup @ Setup { shell, server, .. } =
        &Setup::start(tools, binary, &["--max-txn-ops=5", "--max-request-bytes=20000"])?;
    shell.kontiki(&restore)?.fails_with("--allow-other-cluster");
    let restore = restore + " --allow-other-cluster";

    let action = pb::alarm_request::AlarmAction::Activate.into();
    let alarm = pb::AlarmRequest { action, member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    expect_ok(Client::open(server.client())?.alarm(&alarm))?;
    shell.kontiki(&restore)?.fails_with("NOSPACE").mentions("after 0 of 137");
    shell.kontiki(&format!("{restore} --dry-run"))?.fails_with("NOSPACE");
    shell.etcdctl("alarm disarm")?;

    let disconnect = |client: &TcpStream| client.shutdown(Shutdown::Both);
    let proxy =
        tools.with(format!("--endpoints={}", start_proxy(server.client(), b"last-value", disconnect)?));
    proxy.kontiki(&restore)?.exits_partially_with("may or may not").mentions("\n  klast\n");
    assert!(setup.contents("k")?.starts_with("k0 small"));
    shell.kontiki(&format!("{restore} --exact-key large"))?.require(
        // The transaction whose response was lost may have been the last one.
        |outcome| {
            matches!(outcome.status, Some(1 | 3)) && outcome.contains("Left out large, which needs a higher")
        },
        "leave out the large key",
    );
    assert!(setup.contents("''")? == source.contents("k")?, "the keys differ");
    assert_eq!(setup.history("klast", "")?.matches("update").count(), 0, "a key was written twice");
    Ok(())
}

/// Starts a proxy that calls `act` with the client's socket just before it forwards a request that contains `text`.
fn start_proxy(
    server: SocketAddr,
    text: &'static [u8],
    act: impl Fn(&TcpStream) -> io::Result<()> + Clone + Send + 'static,
) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr();
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (mut client, mut upstream) = (listener.accept()?.0, TcpStream::connect(server)?);
            client.set_nodelay(true).and(upstream.set_nodelay(true))?;
            let (mut from, mut to, act) = (upstream.try_clone()?, client.try_clone()?, act.clone());
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || -> io::Result<()> {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(len @ 1..) = client.read(&mut buffer) {
                    if buffer[..len].windows(text.len()).any(|window| window == text) {
                        act(&client)?;
                    }
                    upstream.write_all(&buffer[..len])?;
                }
                Ok(())
            });
        }
    });
    address
}

test_against_each_server!(restore_stops_before_the_quota_and_after_a_signal, etcd: #[ignore = "is slow"]);

fn restore_stops_before_the_quota_and_after_a_signal(tools: &Tools, binary: &Binary) -> Result<()> {
    let source = Setup::start(tools, &without_fsync(subject::kontiki()?), &[])?;
    source.put_all(["a0".into()], "first-value")?;
    source.put_all((1..200).map(|number| format!("a{number}")), &"v".repeat(10_000))?;
    source.put_all((0..30).map(|number| format!("b{number}")), &"v".repeat(100_000))?;
    let restore = source.back_up(&[])? + " --allow-other-cluster --yes --prefix a";
    let setup @ Setup { shell, server, .. } =
        &Setup::start(tools, binary, &["--quota-backend-bytes=4000000", "--max-txn-ops=8"])?;
    for flags in ["--prefix b", "--prefix b --dry-run"] {
        shell.kontiki(&format!("{restore} {flags}"))?.fails_with("too close to the quota");
    }
    shell.kontiki(&format!("{restore} --prefix b --dry-run --ignore-quota"))?.succeeds();
    assert_eq!(shell.revision()?, 1);

    // The proxy holds the first transaction back for as long as the sender of a message exists.
    let (held, holds) = mpsc::channel();
    let hold = move |_: &TcpStream| {
        let (release, released) = mpsc::channel::<()>();
        let _ = held.send(release);
        let _ = released.recv();
        Ok(())
    };
    let proxy = tools.with(format!("--endpoints={}", start_proxy(server.client(), b"first-value", hold)?));
    let start = || proxy.command(&tools.kontiki.path, &restore).spawn();
    let mut unsent = Vec::new();
    for signals in [&[Signal::TERM][..], &[Signal::INT, Signal::TERM]] {
        let child = start()?;
        unsent.push(holds.recv_timeout(HANG_TIMEOUT)?);
        signals.iter().try_for_each(|signal| kill_process(Pid::from_child(&child), *signal))?;
        Outcome::new(&restore, child.wait_with_output()?)
            .exits_partially_with("after 0 of 200 keys")
            .mentions("\n  a0\n");
    }
    // The server rejects these transactions for their number of keys.
    drop(unsent);

    // Another client takes the room while the first transaction that the server accepts is on its way.
    let child = start()?;
    (0..4).try_for_each(|_| holds.recv_timeout(HANG_TIMEOUT).map(drop))?;
    let release = holds.recv_timeout(HANG_TIMEOUT)?;
    setup.put_all((0..24).map(|number| format!("other{number}")), &"v".repeat(100_000))?;
    drop((release, holds));
    Outcome::new(&restore, child.wait_with_output()?).exits_partially_with("too close to the quota");
    setup.run(&["put other 1"])
}

#[test]
fn kubernetes_namespace_is_restored_without_its_neighbours() -> Result<()> {
    let tools = Tools::find()?;
    let setup = Setup::start(&tools, &without_fsync(subject::kontiki()?), &[])?;
    let inside = ["a.io/things/shop/x", "namespaces/shop", "pods/shop/x", "services/specs/shop/x"];
    let outside = ["a.io/shop/x", "minions/shop", "namespaces/shop-2", "pods/shop-2/x"];
    setup.put_all(inside.iter().chain(&outside).map(|path| format!("/k8s/{path}")), "1")?;
    let restore =
        setup.back_up(&[])? + " --kubernetes-namespace shop --kubernetes-prefix /k8s --yes --delete-new-keys";
    setup.run(&[
        "del / --prefix",
        "put /k8s/pods/shop/x 2",
        "put /k8s/jobs/shop/x 2",
        "put /k8s/z/shop-2/x 2",
        &restore,
    ])?;
    assert_eq!(
        setup.contents("/")?,
        inside.map(|path| format!("/k8s/{path} 1 ")).concat() + "/k8s/z/shop-2/x 2"
    );
    Ok(())
}

test_against_each_server!(history_has_deletions_and_says_what_is_missing, etcd: #[ignore = "is slow"]);

fn history_has_deletions_and_says_what_is_missing(tools: &Tools, binary: &Binary) -> Result<()> {
    let setup @ Setup { shell, target, .. } = &Setup::start(tools, binary, &[])?;
    shell.kontiki("history k")?.prints("No version of this key was found.\n");
    setup.run(&["put k a", "put k b", "put k2 x", "del k", "put k c"])?;
    assert_eq!(setup.history("k", "")?, "create 2, update 3, delete 5, create 6");
    shell.etcdctl("compaction 4 --physical")?;
    setup.back_up(&["put k d", "del k", "put k2 y"])?;
    assert_eq!(setup.history("k", "before revision 4")?, "update 3, delete 5, create 6, update 7, delete 8");
    shell.etcdctl("compaction 7 --physical")?;
    assert_eq!(setup.history("k", "before revision 7")?, "update 7, delete 8");

    let saved = format!("k {}", setup.backup_flags());
    assert_eq!(
        setup.history(&saved, "revisions 2 to 3")?,
        "update 3, delete 5, create 6, update 7*, delete 8*"
    );
    for file in fs::read_dir(target.path().join("chain-000001"))?.flatten() {
        if file.file_name().to_string_lossy().starts_with("snapshot") {
            fs::write(file.path(), "damaged")?;
        }
    }
    assert_eq!(setup.history_with_status(&saved, "has the revisions 2 to 6", 3)?, "update 7*, delete 8*");
    Ok(())
}

#[test]
#[ignore = "waits until the backup is out of date"]
fn time_at_which_the_backup_was_not_running_only_brings_back_missing_keys() -> Result<()> {
    let tools = Tools::find()?;
    let setup = Setup::start(&tools, &subject::kontiki()?, &[])?;
    setup.back_up(&["put ka 1", "put kb 1"])?;
    setup.run(&["put ka 2", "del kb"])?;
    thread::sleep(Duration::from_secs(7));
    let (flags, now) = (setup.backup_flags(), Command::new("date").args(["-u", "+%FT%TZ"]).output()?.stdout);
    let now = str::from_utf8(&now)?.trim();
    let restore = format!("undo {flags} --to-time {now} --prefix k --yes");
    setup.shell.kontiki(&restore)?.fails_with("would undo them");
    setup.shell.kontiki(&format!("{restore} --only-missing"))?.exits_partially_with("may be missing");
    assert_eq!(setup.contents("k")?, "ka 2 kb 1");
    Ok(())
}
