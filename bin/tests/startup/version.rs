//! Checks the commit that `--version` reports, and the spellings of `--help`.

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

#[test]
fn every_spelling_prints_the_short_or_the_long_help_to_standard_output() {
    let short = ["-h", "--h", "--name=a -h"].map(|line| (line, false));
    let long = ["--help", "-help", "--name=a --help", "help"].map(|line| (line, true));
    for (line, is_long) in short.into_iter().chain(long) {
        let output = Command::new(kontiki()).args(line.split(' ')).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && output.stderr.is_empty(), "{line}: {output:?}");
        assert!(text.contains("\n  --listen-peer-urls "), "{line}: {text}");
        assert_eq!(text.contains("\n  --unsafe-no-fsync "), is_long, "{line}: {text}");
    }
}

#[test]
fn help_of_a_command_is_printed_wherever_other_flags_stand() {
    for (line, command) in [
        ("migrate prepare --name a --help", "migrate prepare"),
        ("migrate rollback --name a -h", "migrate rollback"),
        ("--endpoints a:1 help get", "get"),
    ] {
        let output = Command::new(kontiki()).args(line.split(' ')).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && output.stderr.is_empty(), "{line}: {output:?}");
        assert!(text.contains(&format!("\nUsage: kontiki {command} ")), "{line}: {text}");
    }
}
