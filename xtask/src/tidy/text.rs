//! Rules that apply to one file at a time: its length, its module comment, unfinished code, unreliable
//! constants, and machine-specific paths.

use super::{File, Finding};

const LINES_MAX: usize = 900;

/// The suffix of generated files, which are checked in but never edited by hand.
const GENERATED: &str = "_generated.rs";

// These strings are concatenated so that this file does not match its own rules.
const UNFINISHED: [&str; 4] =
    [concat!("to", "do!("), concat!("unimple", "mented!("), concat!("#[ig", "nore"), concat!("db", "g!(")];
/// rustix 1.1 gives this constant the value of `O_SYNC`.
const RUSTIX_DSYNC: &str = concat!("::DS", "YNC");
const MACHINE_PATHS: [&str; 3] = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/")];
const REGISTRIES: [&str; 4] = [
    concat!("proxy.go", "lang.org"),
    concat!("index.cra", "tes.io"),
    concat!("py", "pi.org"),
    concat!("registry.np", "mjs"),
];

/// Returns the violations in `file`.
pub(super) fn check(file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut report = |line: usize, message: String| {
        findings.push(Finding { path: file.path.clone(), line, message });
    };
    if file.is_rust() && !file.path.ends_with(GENERATED) {
        let lines = file.text.lines().count();
        if lines > LINES_MAX {
            report(
                0,
                format!("the file has {lines} lines; split it by concept into files of at most {LINES_MAX}"),
            );
        }
        if !file.text.starts_with("//!") {
            report(
                1,
                "the module comment is missing; start the file with `//!` and say what it is responsible for"
                    .into(),
            );
        }
    }
    for (index, line) in file.text.lines().enumerate() {
        for message in check_line(file, line) {
            report(index + 1, message);
        }
    }
    findings
}

fn check_line(file: &File, line: &str) -> Vec<String> {
    let mut messages = Vec::new();
    let code = line.split("//").next().unwrap_or_default();
    if file.is_rust() {
        // The release check runs the process tests that are ignored, and each of them gives its reason.
        let is_slow_test =
            file.path.starts_with("tests/process/") && code.contains(concat!("#[", "ignore = "));
        if let Some(word) = UNFINISHED.iter().find(|word| code.contains(**word) && !is_slow_test) {
            messages.push(format!("`{word}` marks unfinished code; finish it or remove it"));
        }
        if code.contains(RUSTIX_DSYNC) {
            messages.push(format!("`OFlags{RUSTIX_DSYNC}` has the value of O_SYNC; use `libc::O_DSYNC`"));
        }
    }
    if let Some(path) = MACHINE_PATHS.iter().find(|path| names_path(line, path)) {
        messages.push(format!("`{path}` is specific to one machine; use a relative path or a variable"));
    }
    if let Some(host) = REGISTRIES.iter().find(|host| line.contains(**host)) {
        messages.push(format!("`{host}` is a package registry; leave the host to the package manager"));
    }
    messages
}

/// Returns whether `line` contains `path` as the start of an absolute path, and not in the middle of a longer
/// path such as `a/home/b`.
fn names_path(line: &str, path: &str) -> bool {
    line.match_indices(path).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        before.is_none_or(|c| !(c.is_alphanumeric() || matches!(c, '/' | '.' | '-' | '_' | '}' | '$' | '*')))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(path: &str, text: &str) -> Vec<String> {
        let file = File { path: path.into(), text: text.into() };
        check(&file).into_iter().map(|finding| format!("{}: {}", finding.line, finding.message)).collect()
    }

    #[test]
    fn each_violation_gives_one_finding() {
        let check = |path: &str, text: &str, expected: &str| {
            let found = messages(path, text);
            assert_eq!(found.len(), 1, "{path}: {found:?}");
            assert!(found[0].contains(expected), "{found:?}");
        };
        check("raft/src/a.rs", "fn a() {}", "module comment is missing");
        check("raft/src/a.rs", &format!("//! A.\n{}", "\n".repeat(LINES_MAX)), "split it");
        check("raft/src/a.rs", &format!("//! A.\n{}\")", UNFINISHED[0]), "finish it");
        check("tuning/src/a.rs", &format!("//! A.\nopen(OFlags{RUSTIX_DSYNC})"), "libc::O_DSYNC");
        check("a.md", &format!("see {}x", MACHINE_PATHS[0]), "specific to one machine");
        check("a.md", &format!("from https://{}", REGISTRIES[0]), "package registry");
    }

    #[test]
    fn permitted_code_gives_no_finding() {
        let check = |path: &str, text: &str| assert_eq!(messages(path, text), [""; 0], "{path}");
        check("raft/src/a.rs", &format!("//! A.\n// {}) in a comment", UNFINISHED[0]));
        check("a.md", &format!("a{}b", MACHINE_PATHS[2]));
    }
}
