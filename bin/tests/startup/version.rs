//! Checks the commit that `--version` reports.

use std::path::Path;
use std::process::Command;

use crate::process::kontiki;

#[test]
fn version_names_the_commit_in_its_second_line() {
    let output = Command::new(kontiki()).arg("--version").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[0].starts_with("etcd Version: 3."), "{text}");
    let commit = option_env!("KONTIKI_GIT_SHA");
    assert_eq!(lines[1], format!("Git SHA: {}", commit.unwrap_or("not recorded in this build")));

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let head = Command::new("git").args(["rev-parse", "HEAD"]).current_dir(&root).output();
    let is_checkout = root.join(".git").exists() && head.is_ok_and(|head| head.status.success());
    assert!(commit.is_some() || !is_checkout, "the build did not record the commit of the checkout");
}
