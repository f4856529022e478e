//! Checks that `--force-new-cluster` is refused if it would remove a working cluster, and only then.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::membership_log::{Site, ready, url};
use crate::process::{Server, kontiki};

const FORCE: &str = "--force-new-cluster";
const REFUSAL: &str = "would remove the members of a working cluster";

/// Returns the checksum of each file below `dir`.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut all = BTreeMap::new();
    for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(checksums(&path));
        } else {
            let contents = std::fs::read(&path).unwrap();
            all.insert(path, BuildHasherDefault::<DefaultHasher>::default().hash_one(contents));
        }
    }
    all
}

/// Founds a cluster with `a`, which is therefore the leader, and adds the members that `names` lists after it.
fn grow<const N: usize>(site: &Site, names: &str) -> [Server; N] {
    let mut members = vec![ready(site.launch('a', "a", "a", &[]))];
    for (position, name) in names.char_indices().skip(1) {
        members[0].post("/v3/cluster/member/add", &format!(r#"{{"peerURLs":["{}"]}}"#, url(name)));
        let flags = ["--initial-cluster-state=existing"];
        members.push(ready(site.launch(name, &name.to_string(), &names[..=position], &flags)));
    }
    members[0].put().unwrap();
    members.try_into().ok().unwrap()
}

fn assert_refused_without_changes(site: &Site) {
    let before = checksums(&site.0.path().join("a"));
    let mut a = site.launch('a', "a", "a", &[FORCE]);
    a.wait_for(REFUSAL);
    a.stop();
    assert_eq!(checksums(&site.0.path().join("a")), before);
}

fn assert_is_alone(member: &Server) {
    member.put().unwrap();
    let list = member.post("/v3/cluster/member/list", "{}");
    assert_eq!(list.matches("peerURLs").count(), 1, "{list}");
}

#[test]
fn restarted_leader_does_not_remove_a_working_majority() {
    let site = Site::new();
    let [a, b, _c] = grow(&site, "abc");
    // After a kill, only the WAL has the other members.
    drop(a);
    assert_refused_without_changes(&site);

    // After a graceful stop, only the checkpoint has them.
    ready(site.launch('a', "a", "a", &[])).stop();
    assert_refused_without_changes(&site);
    b.put().unwrap();
}

#[test]
fn directory_of_a_member_can_be_forced_at_another_url() {
    let site = Site::new();
    let [a, b, _c] = grow(&site, "abc");
    a.stop();
    assert_is_alone(&ready(site.launch('d', "a", "d", &[FORCE])));
    b.put().unwrap();
}

#[test]
fn check_config_names_the_effect_of_the_flag_from_any_source() {
    let site = Site::new();
    std::fs::write(site.0.path().join("config.yaml"), "force-new-cluster: true\n").unwrap();
    for (flag, variable, is_named) in [
        (FORCE, None, true),
        ("--config-file=config.yaml", None, true),
        ("--name=a", Some(("ETCD_FORCE_NEW_CLUSTER", "true")), true),
        ("--name=a", None, false),
    ] {
        let mut command = Command::new(kontiki());
        let output =
            command.current_dir(&site.0).args(["check-config", flag]).envs(variable).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(text.contains("removes all other members"), is_named, "{flag}: {text}");
    }
}
