//! Which linters apply to a file, and the command line of each.

use std::path::Path;
use std::process::Command;

/// The folder, relative to the root, that `.ci/install-linters` fills. Programs on `PATH` are not used in its place,
/// because each version of a linter has other findings.
pub(super) const TOOLS: &str = "target/linters";

/// A program that checks files of one language.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Linter {
    ShellCheck,
    Ruff,
    Mypy,
    GoVet,
    Tsc,
}

impl Linter {
    /// Returns the linters for the file at `path`, by its extension or else by the interpreter that its first line names.
    /// The types of tests are not checked.
    pub(super) fn for_file(path: &str, first_line: &str) -> &'static [Linter] {
        match Linter::by_name(extension(path), path) {
            [] => Linter::by_name(interpreter(first_line).unwrap_or_default(), path),
            linters => linters,
        }
    }

    /// Returns the linters for the file at `path`, whose extension or interpreter is `name`.
    fn by_name(name: &str, path: &str) -> &'static [Linter] {
        match name {
            "sh" | "bash" | "dash" | "ksh" => &[Linter::ShellCheck],
            "py" | "python" if is_test(path) => &[Linter::Ruff],
            "py" | "python" => &[Linter::Ruff, Linter::Mypy],
            "go" => &[Linter::GoVet],
            "js" | "mjs" | "cjs" | "ts" | "node" if !is_test(path) => &[Linter::Tsc],
            _ => &[],
        }
    }

    /// Returns the name of the program.
    pub(super) fn program(self) -> &'static str {
        match self {
            Linter::ShellCheck => "shellcheck",
            Linter::Ruff => "ruff",
            Linter::Mypy => "mypy",
            Linter::GoVet => "go",
            Linter::Tsc => "tsc",
        }
    }

    /// Returns the advice for a program that cannot be started.
    pub(super) fn how_to_install(self) -> &'static str {
        if self == Linter::GoVet { "Install Go." } else { "Run `.ci/install-linters` to install it." }
    }

    /// Returns the command that checks the file at `path` below `root`.
    ///
    /// `siblings` are all files in its folder. In Go and in the scripts of a web page, those share their names, so the
    /// linter has to read them too.
    pub(super) fn command<'a>(
        self,
        root: &Path,
        path: &str,
        siblings: impl Iterator<Item = &'a str>,
    ) -> Command {
        let tools = root.join(TOOLS);
        let program =
            if self == Linter::GoVet { "go".into() } else { tools.join("bin").join(self.program()) };
        let others = siblings.filter(|other| *other != path && extension(other) == extension(path));
        let mut command = Command::new(program);
        command.current_dir(root);
        match self {
            Linter::ShellCheck => command.args(["--external-sources", "--source-path=SCRIPTDIR", "--", path]),
            Linter::Ruff => command.args(["check", "--quiet", "--no-cache", "--", path]),
            Linter::Mypy => command
                .args(["--disallow-untyped-defs", "--follow-imports=silent", "--ignore-missing-imports"])
                .arg("--cache-dir")
                .arg(tools.join("mypy-cache"))
                .args(["--", path]),
            // Go checks the files that it is given even if they have a build constraint or belong to no module.
            Linter::GoVet => command
                .current_dir(root.join(Path::new(path).parent().unwrap_or(Path::new(""))))
                .args(["vet", "--"])
                .args(Path::new(path).file_name())
                .args(others.filter_map(|other| Path::new(other).file_name())),
            Linter::Tsc => command
                .args([
                    "--checkJs",
                    "--allowJs",
                    "--noEmit",
                    "--strict",
                    "--skipLibCheck",
                    "--pretty",
                    "false",
                ])
                .args(["--target", "es2022", "--module", "preserve", "--types", "node", "--typeRoots"])
                .arg(tools.join("node_modules/@types"))
                .arg(root.join(path))
                .args(others.filter(|other| !is_test(other)).map(|other| root.join(other))),
        };
        command
    }
}

fn extension(path: &str) -> &str {
    Path::new(path).extension().and_then(|extension| extension.to_str()).unwrap_or_default()
}

/// Returns the program in a line such as `#!/usr/bin/env -S python3 -u`, without its folder and its version.
fn interpreter(first_line: &str) -> Option<&str> {
    let mut words =
        first_line.strip_prefix("#!")?.split_whitespace().filter_map(|word| word.rsplit('/').next());
    let program = words.find(|word| *word != "env" && !word.starts_with('-') && !word.contains('='))?;
    Some(program.trim_end_matches(|character: char| character.is_ascii_digit() || character == '.'))
}

fn is_test(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    path.split('/').any(|part| part == "tests")
        || name.starts_with("test_")
        || name.contains("_test.")
        || name.contains(".test.")
}

#[cfg(test)]
mod tests {
    use super::Linter::{GoVet, Mypy, Ruff, ShellCheck, Tsc};
    use super::*;

    #[test]
    fn language_follows_from_the_extension_or_the_first_line() {
        let cases: [(&str, &str, &[Linter]); 9] = [
            ("a/lib.sh", "", &[ShellCheck]),
            (".ci/run", "#!/usr/bin/env bash", &[ShellCheck]),
            ("a/kontiki.postinst", "#! /bin/sh -e", &[ShellCheck]),
            ("a/b.py", "", &[Ruff, Mypy]),
            ("a/b", "#!/usr/bin/env -S LANG=C python3.11 -u", &[Ruff, Mypy]),
            ("a/b.go", "", &[GoVet]),
            ("a/b.mjs", "", &[Tsc]),
            ("a/b.rs", "#![deny(unsafe_code)]", &[]),
            ("a/Dockerfile", "# bash", &[]),
        ];
        for (path, first_line, linters) in cases {
            assert_eq!(Linter::for_file(path, first_line), linters, "{path}");
        }
    }

    #[test]
    fn tests_are_linted_but_their_types_are_not_checked() {
        let cases: [(&str, &[Linter]); 6] = [
            ("tests/a.sh", &[ShellCheck]),
            ("bin/tests/a.py", &[Ruff]),
            ("a/test_b.py", &[Ruff]),
            ("a/b_test.go", &[GoVet]),
            ("tests/a.js", &[]),
            ("contests/latest.py", &[Ruff, Mypy]),
        ];
        for (path, linters) in cases {
            assert_eq!(Linter::for_file(path, ""), linters, "{path}");
        }
    }
}
