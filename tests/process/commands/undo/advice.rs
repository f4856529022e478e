//! Follows the advice of `undo` as it is printed, and checks that the newest values come back.

use std::process::Command;

use anyhow::{Context, Result};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::server::{Binary, Server};

use super::Setup;
use crate::commands::{Outcome, Tools, without_fsync};
use crate::subject;

/// Runs the shell commands with which `outcome` advises to make room, and returns the flags that it adds afterwards.
fn make_room(setup: &Setup<'_>, outcome: &Outcome) -> Result<String> {
    let advice = outcome.stderr.split_once("user root:\n").context("there is no advice")?.1;
    let (script, rest) = advice.split_once("Then repeat this command").context("the advice has no end")?;
    let tools = setup.shell.tools.etcdctl.parent().context("etcdctl has no directory")?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", script]).current_dir(setup.target.path());
    shell.env_clear().env("PATH", tools).env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    Outcome::new(script, shell.output()?).succeeds();
    Ok(match rest.strip_prefix(" with --from ").and_then(|rest| rest.split_once(".db")) {
        Some((file, _)) => format!("--from {}.db", setup.target.path().join(file).display()),
        None => String::new(),
    })
}

fn raise_alarm(server: &Server) -> Result<()> {
    let action = pb::alarm_request::AlarmAction::Activate.into();
    let alarm = pb::AlarmRequest { action, member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    Ok(expect_ok(Client::open(server.client())?.alarm(&alarm)).map(drop)?)
}

fn count(setup: &Setup<'_>, prefix: &str) -> Result<i64> {
    let outcome = setup.shell.kontiki(&format!("get {prefix} --prefix --keys-only -w json"))?.succeeds();
    Ok(outcome.json()?["count"].as_i64().unwrap_or(0))
}

test_against_each_server!(keys_that_do_not_fit_twice_come_back_after_making_room, etcd: #[ignore = "is slow"]);

fn keys_that_do_not_fit_twice_come_back_after_making_room(tools: &Tools, binary: &Binary) -> Result<()> {
    let setup @ Setup { shell, .. } = &Setup::start(tools, binary, &["--quota-backend-bytes=33554432"])?;
    setup.put_all((0..170).map(|number| format!("k{number}")), &"v".repeat(100_000))?;
    setup.run(&["del k --prefix"])?;
    let refusal = shell.kontiki("undo --prefix k --yes")?.fails_with("too close to the quota");
    // The compaction must not reach a revision that the snapshot might lack.
    setup.run(&["put other 1"])?;
    let from = make_room(setup, &refusal)?;
    shell.kontiki(&format!("undo --prefix k --yes {from}"))?.succeeds();
    assert_eq!(count(setup, "k")?, 170);
    Ok(())
}

#[test]
fn advice_under_an_alarm_never_replaces_the_history_that_it_has_saved() -> Result<()> {
    let tools = Tools::find()?;
    let setup @ Setup { shell, server, .. } =
        &Setup::start(&tools, &without_fsync(subject::kontiki()?), &[])?;
    setup.run(&["put ka 1", "put kb 1", "del k --prefix"])?;
    raise_alarm(server)?;
    let from = make_room(setup, &shell.kontiki("undo --prefix k --yes")?.fails_with("NOSPACE"))?;
    let undo = format!("undo --prefix k --yes {from}");
    raise_alarm(server)?;
    assert_ne!(make_room(setup, &shell.kontiki(&format!("{undo} --dry-run"))?.fails_with("NOSPACE"))?, from);
    shell.kontiki(&undo)?.succeeds();
    assert_eq!(setup.contents("k")?, "ka 1 kb 1");
    Ok(())
}

#[test]
fn room_for_the_keys_of_an_old_snapshot_costs_no_newer_value() -> Result<()> {
    let tools = Tools::find()?;
    let setup @ Setup { shell, server, .. } =
        &Setup::start(&tools, &without_fsync(subject::kontiki()?), &[])?;
    setup.run(&["put ka 1", "put kb 1"])?;
    let old = setup.save_snapshot("nightly.db")?;
    setup.run(&["put ka 2", "del k --prefix", "put other 1"])?;
    raise_alarm(server)?;
    let refusal =
        shell.kontiki(&format!("undo --prefix k --yes {old}"))?.fails_with("then with your first source");
    let saved = make_room(setup, &refusal)?;
    for from in [saved, old] {
        shell.kontiki(&format!("undo --prefix k --yes {from}"))?;
        assert_eq!(setup.contents("k")?, "ka 2 kb 1");
    }
    Ok(())
}

#[test]
fn source_of_another_cluster_gives_no_value_that_this_one_has_replaced() -> Result<()> {
    let (tools, binary) = (Tools::find()?, without_fsync(subject::kontiki()?));
    let earlier = Setup::start(&tools, &binary, &["--initial-cluster-token=earlier"])?;
    earlier.run(&["put ka 1"])?;
    let undo = format!("undo --prefix k --yes --allow-other-cluster {}", earlier.save_snapshot("old.db")?);
    let setup = Setup::start(&tools, &binary, &[])?;
    setup.run(&["put ka 1", "put ka 2", "del ka"])?;
    setup.follow(&setup.shell.kontiki(&undo)?.exits_partially_with("later):\n  ka\n"))?.succeeds();
    assert_eq!(setup.contents("k")?, "ka 2");
    Ok(())
}

#[test]
fn yes_never_chooses_among_the_rows_of_a_snapshot() -> Result<()> {
    let tools = Tools::find()?;
    let setup @ Setup { shell, .. } = &Setup::start(&tools, &without_fsync(subject::kontiki()?), &[])?;
    setup.run(&["put ka 1", "put kjob 1", "del ka"])?;
    let undo = format!("undo --prefix k --yes {}", setup.save_snapshot("after.db")?);
    setup.run(&["del kjob"])?;
    shell.kontiki(&undo)?.fails_with("--deleted-at");
    shell.kontiki(&format!("{undo} --deleted-at 4"))?.succeeds();
    assert_eq!(setup.contents("k")?, "ka 1");
    Ok(())
}

test_against_each_server!(older_value_is_skipped_and_the_advice_brings_the_last_one, etcd: #[ignore = "is slow"]);

fn older_value_is_skipped_and_the_advice_brings_the_last_one(tools: &Tools, binary: &Binary) -> Result<()> {
    let setup @ Setup { shell, .. } = &Setup::start(tools, binary, &[])?;
    setup.run(&["put ka 1", "put kb 1", "put l 1"])?;
    let from = setup.save_snapshot("nightly.db")?;
    // The newer value is older than the compaction, so no watch delivers it.
    setup.run(&["put ka 2", "put l 2", "put l 3", "del k --prefix"])?;
    shell.etcdctl("compaction 7 --physical")?;
    let skipped =
        shell.kontiki(&format!("undo --prefix k --yes {from}"))?.exits_partially_with("later):\n  ka\n");
    assert_eq!(setup.contents("k")?, "kb 1");
    setup.follow(&skipped)?.succeeds();
    assert_eq!(setup.contents("k")?, "ka 2 kb 1");

    // The same holds for two deletions within one source.
    setup.run(&["del l", "put l 4", "del l"])?;
    let first = shell.revision()? - 2;
    let skipped = shell.kontiki(&format!("undo --prefix l --yes --deleted-at {first}"))?;
    setup.follow(&skipped.exits_partially_with("later):\n  l\n"))?.succeeds();
    assert_eq!(setup.contents("l")?, "l 4");
    Ok(())
}

#[test]
fn value_that_a_point_has_replaced_or_passed_over_can_still_be_restored() -> Result<()> {
    let tools = Tools::find()?;
    let setup @ Setup { shell, .. } = &Setup::start(&tools, &without_fsync(subject::kontiki()?), &[])?;
    setup.run(&["put ka 1", "put kb 1", "put ka 2", "put kb 2", "del ka"])?;
    shell
        .kontiki("undo --prefix k --to-revision 3 --yes")?
        .exits_partially_with("give that to --to-revision, with --exact-key KEY")
        .mentions("which the history keeps until the next compaction");
    assert_eq!(setup.contents("k")?, "ka 1 kb 1");
    assert_eq!(setup.history("ka", "")?, "create 2, update 4, delete 6, create 7");
    setup.run(&["undo --to-revision 4 --exact-key ka --yes", "undo --to-revision 5 --exact-key kb --yes"])?;
    assert_eq!(setup.contents("k")?, "ka 2 kb 2");
    Ok(())
}

test_against_each_server!(history_is_read_in_responses_of_any_size, etcd: #[ignore = "is slow"]);

fn history_is_read_in_responses_of_any_size(tools: &Tools, binary: &Binary) -> Result<()> {
    let setup = Setup::start(tools, binary, &[])?;
    setup.put_all((0..50).map(|number| format!("k{number}")), &"v".repeat(1000))?;
    setup.run(&["del k --prefix", "undo --prefix k --yes --max-recv-bytes 10000"])?;
    assert_eq!(count(&setup, "k")?, 50);
    Ok(())
}
