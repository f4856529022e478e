//! Checks `undo` on the writes with which Kubernetes deletes objects. `tests/borrowed/envtest` has a test with the real
//! kube-apiserver and controller manager.

use std::net::{Shutdown, TcpStream};

use anyhow::Result;
use serde_json::{Value, json};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::{AGE_KEY, QUESTION, Setup, start_proxy};
use crate::commands::terminal::Terminal;
use crate::commands::{Tools, without_fsync};
use crate::subject;

const UNDO: &str = "undo --kubernetes-namespace shop";
const NAMESPACE: &str = "namespaces/shop";
const CLAIM: &str = "persistentvolumeclaims/shop/data";
const DATABASE: &str = "example.com/databases/shop/orders";
const DEPLOYMENT: &str = "deployments/shop/web";
const EVENT: &str = "events/shop/started";
const VOLUME: &str = "persistentvolumes/disk";
const INTACT: [&str; 5] = [DEPLOYMENT, DATABASE, NAMESPACE, CLAIM, VOLUME];

/// A store with the objects of [`INTACT`] and an Event.
struct Store<'a> {
    setup: Setup<'a>,
    client: Client,
}

impl<'a> Store<'a> {
    fn start(tools: &'a Tools) -> Result<Store<'a>> {
        let setup = Setup::start(tools, &without_fsync(subject::kontiki()?), &[])?;
        let mut store = Store { client: Client::open(setup.server.client())?, setup };
        for path in [NAMESPACE, VOLUME, CLAIM, DATABASE, DEPLOYMENT] {
            store.put(path, json!({ "uid": "first" }))?;
        }
        let lease = pb::LeaseGrantRequest { id: 7, ttl: 3600 };
        expect_ok::<pb::LeaseGrantResponse>(store.client.call("/etcdserverpb.Lease/LeaseGrant", &lease))?;
        store.setup.run(&[&format!("put /registry/{EVENT} event --lease 7")])?;
        Ok(store)
    }

    /// Writes an object, and returns the revision.
    fn put(&mut self, path: &str, metadata: Value) -> Result<i64> {
        let object = json!({ "kind": "Any", "metadata": metadata, "spec": { "volumeName": "disk" } });
        self.put_bytes(path, object.to_string().as_bytes())
    }

    fn put_bytes(&mut self, path: &str, value: &[u8]) -> Result<i64> {
        let response = expect_ok(self.client.put(format!("/registry/{path}").as_bytes(), value))?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Marks an object as terminating, and returns the revision before that.
    fn mark(&mut self, path: &str) -> Result<i64> {
        Ok(self.put(path, json!({ "uid": "first", "deletionTimestamp": "2026-03-01T14:30:00Z" }))? - 1)
    }

    fn delete(&mut self, path: &str) -> Result<()> {
        let request =
            pb::DeleteRangeRequest { key: format!("/registry/{path}").into(), ..Default::default() };
        Ok(expect_ok(self.client.delete(&request)).map(drop)?)
    }

    /// Does what the controllers do until only the finalizer of the database remains. Returns the point before that.
    fn begin_deletion(&mut self) -> Result<i64> {
        let point = self.mark(NAMESPACE)?;
        self.put(DEPLOYMENT, json!({ "uid": "first", "generation": 2 }))?;
        self.mark(NAMESPACE)?;
        self.mark(CLAIM)?;
        self.mark(DATABASE)?;
        [DEPLOYMENT, EVENT, CLAIM].iter().try_for_each(|path| self.delete(path))?;
        Ok(point)
    }

    fn delete_namespace(&mut self) -> Result<i64> {
        let point = self.begin_deletion()?;
        self.delete(DATABASE)?;
        self.delete(NAMESPACE)?;
        Ok(point)
    }

    /// Returns the paths of the objects that exist and are not terminating.
    fn active(&mut self) -> Result<Vec<String>> {
        let request = pb::RangeRequest { key: "/".into(), range_end: "0".into(), ..Default::default() };
        let mut kvs = expect_ok(self.client.range(&request))?.kvs;
        kvs.retain(|kv| kv.lease == 0 && !String::from_utf8_lossy(&kv.value).contains("deletionTimestamp"));
        Ok(kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).replace("/registry/", "")).collect())
    }
}

#[test]
fn namespace_that_is_gone_or_terminating_comes_back_from_each_source() -> Result<()> {
    let tools = Tools::find()?;
    for is_gone in [true, false] {
        let mut store = Store::start(&tools)?;
        let target = store.setup.target.path().join("backup").display().to_string();
        let mut backup = store
            .setup
            .shell
            .spawn(&format!("backup run --to {target} --recipients-file {AGE_KEY}.recipient"))?;
        assert!(backup.wait_for_line("saved a snapshot", HANG_TIMEOUT), "{:?}", backup.lines());
        let point = if is_gone { store.delete_namespace()? } else { store.begin_deletion()? };
        backup.terminate()?;
        let backup = format!("--from {target} --identity {AGE_KEY}.identity");
        let snapshot = store.setup.save_snapshot("after.db")?;
        let shell = &store.setup.shell;
        let plan = shell.kontiki(&format!("{UNDO} --dry-run"))?.succeeds().mentions("would change 4 keys");
        plan.mentions(&format!("--to-revision {point}.")).mentions("Stop kube-controller-manager");
        shell
            .kontiki(&format!("{UNDO} --dry-run --to-revision {point}"))?
            .succeeds()
            .mentions("would change 4 keys");
        shell.etcdctl(&format!("compaction {}", point + 2))?;
        shell
            .kontiki(&format!("{UNDO} --yes"))?
            .fails_with("before its deletion began")
            .mentions("--to-revision");
        shell.kontiki(&format!("{UNDO} --dry-run {snapshot}"))?.succeeds().mentions("would change 4 keys");
        shell.kontiki(&format!("{UNDO} --yes {backup}"))?.succeeds().mentions("Changed 4 keys");
        shell.kontiki(&format!("{UNDO} --dry-run {backup}"))?.succeeds().mentions("has the revisions");
        assert_eq!(store.active()?, INTACT);
    }
    Ok(())
}

#[test]
fn objects_that_would_be_deleted_again_are_skipped_and_the_advice_restores_them() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    let point = store.mark(CLAIM)?;
    store.mark(DATABASE)?;
    store.mark(CLAIM)?;
    store.delete(CLAIM)?;
    store.delete(DATABASE)?;
    for choice in ["--deleted-at all".to_owned(), format!("--to-revision {}", point + 3)] {
        let skipped = store.setup.shell.kontiki(&format!("{UNDO} --yes {choice}"))?;
        skipped
            .exits_partially_with("Skip 2 keys (already terminating")
            .mentions(&format!("--to-revision {point}\n"));
    }
    assert_eq!(store.active()?, [DEPLOYMENT, NAMESPACE, VOLUME]);
    store.setup.follow(&store.setup.shell.kontiki("undo --prefix / --yes --deleted-at all")?)?.succeeds();
    assert_eq!(store.active()?, INTACT);

    // The containers are not among the selected keys.
    store.begin_deletion()?;
    let skipped = store.setup.shell.kontiki("undo --prefix /registry/deployments/ --yes")?;
    assert_eq!(store.active()?, [VOLUME]);
    store.setup.follow(&skipped.exits_partially_with("definition is terminating"))?.succeeds();
    assert_eq!(store.active()?, INTACT);

    let definition = "apiextensions.k8s.io/customresourcedefinitions/databases.example.com";
    store.put(definition, json!({}))?;
    store.mark(definition)?;
    store.delete(DATABASE)?;
    let choice = format!("--deleted-at {}", store.setup.shell.revision()?);
    let skipped = store.setup.shell.kontiki(&format!("{UNDO} --yes {choice}"))?;
    store.setup.follow(&skipped.exits_partially_with("definition is terminating"))?.succeeds();
    assert_eq!(store.active()?, [&[definition][..], &INTACT].concat());
    Ok(())
}

#[test]
fn namespace_is_not_guessed_at_if_it_is_new_unreadable_or_was_deleted_several_times() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    let first = store.delete_namespace()?;
    let refuses = |store: &Store<'_>, flags: &str, reason: &str| -> Result<()> {
        let (shell, revision) = (&store.setup.shell, store.setup.shell.revision()?);
        shell.kontiki(&format!("{UNDO} --yes {flags}"))?.fails_with(reason).mentions("--to-revision");
        assert_eq!(shell.revision()?, revision);
        Ok(())
    };
    refuses(&store, "--prefix /registry/persistentvolumes/", "alone")?;
    store.put(NAMESPACE, json!({ "uid": "second" }))?;
    refuses(
        &store,
        "",
        &format!("another UID. To add the objects of the old one to it, give --to-revision {first} "),
    )?;
    let add = format!("{UNDO} --dry-run --to-revision {first} --only-missing");
    store
        .setup
        .shell
        .kontiki(&add)?
        .mentions("Keep 1 key (changed since then)")
        .mentions("would change 3 keys");

    store.put(NAMESPACE, json!({ "uid": "second", "deletionTimestamp": "2026-03-01T14:31:00Z" }))?;
    refuses(&store, "", "several times")?;
    let answer = format!("{first}\n");
    Terminal::until(&store.setup.shell, UNDO, "which point?")?.answer(&answer)?.fails_with("another UID");
    store.delete(NAMESPACE)?;
    Terminal::until(&store.setup.shell, UNDO, "which point?")?.answer(&format!("1\n{answer}y\n"))?.succeeds();
    assert_eq!(store.active()?, INTACT);

    refuses_unreadable(&mut store, b"k8s:enc:aescbc:v1:key:data", "has encrypted")?;
    refuses_unreadable(&mut Store::start(&tools)?, b"\xd9\xd9\xf7\xa1\x64kind\x63Any", "has stored")
}

/// Checks that an object with `value` causes a warning, and that no point is chosen for a Namespace with that value.
fn refuses_unreadable(store: &mut Store<'_>, value: &[u8], reason: &str) -> Result<()> {
    let undo = format!("{UNDO} --yes");
    store.put_bytes("secrets/shop/password", value)?;
    store.delete("secrets/shop/password")?;
    store.setup.shell.kontiki(&undo)?.succeeds().mentions(&format!("{reason} 1 object"));
    let revision = store.put_bytes(NAMESPACE, value)?;
    store
        .setup
        .shell
        .kontiki(&undo)?
        .fails_with(&format!("{reason} the Namespace"))
        .mentions("--to-revision");
    store.delete(NAMESPACE)?;
    store
        .setup
        .shell
        .kontiki(&undo)?
        .fails_with(&format!("{reason} the Namespace"))
        .mentions("--to-revision");
    assert_eq!(store.setup.shell.revision()?, revision + 1);
    Ok(())
}

#[test]
fn volume_whose_claim_was_created_again_is_named_and_the_advice_attaches_it() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    let object = |uid: &str, spec: Value| {
        json!({ "kind": "Any", "metadata": { "uid": uid }, "spec": spec }).to_string()
    };
    store.put_bytes(VOLUME, object("disk", json!({ "claimRef": { "uid": "first" } })).as_bytes())?;
    let point = store.mark(NAMESPACE)?;
    [DEPLOYMENT, DATABASE, CLAIM, NAMESPACE].iter().try_for_each(|path| store.delete(path))?;
    store.put(NAMESPACE, json!({ "uid": "second" }))?;
    let add = format!("{UNDO} --to-revision {point} --only-missing");
    let (dry_run, detached) =
        (format!("{add} --dry-run"), format!("\n  /registry/{VOLUME}, which belonged to"));

    // The new claim is unbound, or waits for the old volume until that no longer refers to the old claim.
    for spec in [json!({}), json!({ "volumeName": "disk" })] {
        store.put_bytes(CLAIM, object("second", spec).as_bytes())?;
        store.setup.shell.kontiki(&dry_run)?.exits_partially_with(&detached);
    }
    store.put_bytes(VOLUME, object("disk", json!({ "claimRef": { "uid": "second" } })).as_bytes())?;
    store.setup.shell.kontiki(&dry_run)?.succeeds();
    store.put_bytes(CLAIM, b"k8s:enc:aescbc:v1:key:data")?;
    store.setup.shell.kontiki(&dry_run)?.exits_partially_with("may have another volume");

    store.put_bytes(CLAIM, object("second", json!({ "volumeName": "empty" })).as_bytes())?;
    store
        .setup
        .shell
        .kontiki(&format!("{add} --yes"))?
        .exits_partially_with(&detached)
        .mentions("Changed 2 keys");
    let repeated = store.setup.shell.kontiki(&format!("{add} --yes"))?.exits_partially_with(&detached);
    store
        .setup
        .follow(&repeated)?
        .succeeds()
        .mentions("releases its present volume, /registry/persistentvolumes/empty");
    assert!(store.setup.contents(&format!("/registry/{CLAIM}"))?.contains(r#""volumeName":"disk""#));
    store.setup.shell.kontiki(&format!("{add} --yes"))?.succeeds();
    Ok(())
}

#[test]
fn source_that_ends_before_the_deletion_gives_its_last_state_and_keeps_survivors() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    store.put_bytes("configmaps/shop/survivor", b"old")?;
    let from = store.setup.save_snapshot("nightly.db")?;
    store.put_bytes("configmaps/shop/survivor", b"new")?;
    store.put(DEPLOYMENT, json!({ "generation": "last" }))?;
    store.begin_deletion()?;
    let outcome = store
        .setup
        .shell
        .kontiki(&format!("{UNDO} --yes {from}"))?
        .exits_partially_with("lack all later changes");
    assert_eq!(store.active()?[1..], INTACT);
    assert_eq!(store.setup.contents("/registry/configmaps/")?, "/registry/configmaps/shop/survivor new");
    store.setup.follow(&outcome)?;
    assert!(store.setup.contents("/registry/deployments/")?.contains("last"));
    Ok(())
}

#[test]
fn objects_that_were_deleted_just_before_the_namespace_and_missing_volumes_are_named() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    store.put("jobs/shop/long-ago", json!({}))?;
    store.delete("jobs/shop/long-ago")?;
    (0..100).try_for_each(|_| store.put_bytes("leases/other/busy", b"").map(drop))?;
    store.delete("leases/other/busy")?;
    store.put("pods/shop/routine", json!({ "ownerReferences": [{}] }))?;
    store.delete("pods/shop/routine")?;
    store.put("services/specs/shop/web", json!({}))?;
    store.delete("services/specs/shop/web")?;
    store.delete_namespace()?;
    store.delete(VOLUME)?;
    let outcome = (store.setup.shell.kontiki(&format!("{UNDO} --yes"))?)
        .exits_partially_with("The deletion of 1 object began")
        .mentions("\n  /registry/services/specs/shop/web\n")
        .mentions("missing or terminating:\n  /registry/persistentvolumes/disk\n");
    store.setup.run(&["undo --exact-key /registry/persistentvolumes/disk --yes"])?;
    store.setup.follow(&outcome)?.mentions("Changed 1 key");
    assert_eq!(store.active()?, [&INTACT[..], &["services/specs/shop/web"]].concat());
    Ok(())
}

#[test]
fn namespace_comes_back_whole_if_its_deletion_goes_on_during_the_question() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    store.mark(NAMESPACE)?;
    let mut waiting = Terminal::until(&store.setup.shell, UNDO, QUESTION)?;
    store.delete(DEPLOYMENT)?;
    waiting.answer("y\ny\n")?.succeeds().mentions("This is the new plan").mentions("Changed 2 keys");
    assert_eq!(store.active()?, INTACT);
    Ok(())
}

#[test]
fn running_controller_manager_and_newer_service_make_the_result_partial() -> Result<()> {
    const LEASE: &str = "leases/kube-system/kube-controller-manager";
    const SERVICE: &str = "services/specs/shop/web";
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    store.put(SERVICE, json!({}))?;
    store.put("services/specs/other/older", json!({}))?;
    store.delete(SERVICE)?;
    store.setup.shell.kontiki(&format!("{UNDO} --dry-run"))?.succeeds();
    store.put("services/specs/other/newer", json!({}))?;
    let taken = store.setup.shell.kontiki(&format!("{UNDO} --yes"))?;
    taken.exits_partially_with("such as /registry/services/specs/other/newer").mentions("Changed 1 key");

    // The proxy renews the Lease before each read of it.
    let server = store.setup.server.client();
    let renew = move |_: &TcpStream| {
        let mut client = Client::open(server).expect("the server is running");
        expect_ok(client.put(format!("/registry/{LEASE}").as_bytes(), b""))
            .expect("the server accepts writes");
        Ok(())
    };
    let proxy = tools.with(format!("--endpoints={}", start_proxy(server, LEASE.as_bytes(), renew)?));
    store.delete(DEPLOYMENT)?;
    let running = proxy.kontiki(&format!("{UNDO} --yes --deleted-at {}", store.setup.shell.revision()?))?;
    store.setup.follow(&running.exits_partially_with("kube-controller-manager is running"))?.succeeds();

    store.delete(DEPLOYMENT)?;
    let shell = &store.setup.shell;
    shell.kontiki(&format!("{UNDO} --yes --deleted-at {}", shell.revision()?))?.succeeds();
    Ok(())
}

#[test]
fn interrupted_undo_of_a_namespace_can_be_repeated() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    // The command writes three transactions, and loses its connection with the second.
    for number in 0..300 {
        store.put_bytes(&format!("configmaps/shop/{number}"), format!("value-{number}.").as_bytes())?;
    }
    store.delete_namespace()?;
    store.setup.run(&["del /registry/configmaps/ --prefix"])?;
    let from = store.setup.save_snapshot("after.db")?;
    let disconnect = |client: &TcpStream| client.shutdown(Shutdown::Both);
    let proxy = start_proxy(store.setup.server.client(), b"value-200.", disconnect)?;
    let undo = format!("{UNDO} --yes {from}");
    tools.with(format!("--endpoints={proxy}")).kontiki(&undo)?.exits_partially_with("has stopped after 128");
    store.setup.shell.kontiki(&undo)?.succeeds().mentions("began at revision");
    assert_eq!(store.active()?[300..], INTACT);
    Ok(())
}

#[test]
fn object_that_was_marked_before_its_namespace_does_not_stay_terminating() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    store.mark(CLAIM)?;
    let point = store.mark(NAMESPACE)?;
    let shell = &store.setup.shell;
    let too_late = shell.kontiki(&format!("{UNDO} --yes --to-revision {}", point + 1))?;
    too_late.exits_partially_with(&format!("shop --to-revision {point}\n"));
    let skipped =
        shell.kontiki(&format!("{UNDO} --yes --only-missing"))?.exits_partially_with("Changed 1 key");
    store.setup.follow(&skipped)?.succeeds();
    assert_eq!(store.active()?, INTACT);
    Ok(())
}

#[test]
fn earlier_deletion_is_not_undone_once_more() -> Result<()> {
    let tools = Tools::find()?;
    let mut store = Store::start(&tools)?;
    store.put("pods/shop/routine", json!({ "ownerReferences": [{}] }))?;
    store.delete("pods/shop/routine")?;
    store.delete_namespace()?;
    let undo = format!("{UNDO} --yes {}", store.setup.save_snapshot("first.db")?);
    // This backup has the point only in the history of its snapshot.
    store.setup.back_up(&[])?;
    store.setup.run(&[&format!("{UNDO} --yes {}", store.setup.backup_flags())])?;
    store.setup.shell.kontiki(&undo)?.fails_with("--deleted-at");
    assert_eq!(store.active()?, INTACT);
    store.mark(NAMESPACE)?;
    store.setup.shell.kontiki(&undo)?.fails_with("was alive again");
    Ok(())
}
