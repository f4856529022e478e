//! Runs one external command and reports its result and duration.

use std::fmt;
use std::process::Command;
use std::time::Instant;

use crate::root;

/// An external command that runs in the root directory of the repository.
pub(crate) struct Step {
    program: String,
    args: Vec<String>,
    env: Vec<(String, String)>,
}

impl Step {
    /// Creates a step that runs `program`, which is a name on `PATH` or a path relative to the root.
    pub(crate) fn new<'a>(program: &str, args: impl IntoIterator<Item = &'a str>) -> Step {
        Step { program: program.to_owned(), args: Vec::new(), env: Vec::new() }.args(args)
    }

    /// Creates a step that runs cargo.
    pub(crate) fn cargo<'a>(args: impl IntoIterator<Item = &'a str>) -> Step {
        Step::new("cargo", args)
    }

    /// Appends arguments to the command line.
    pub(crate) fn args<'a>(mut self, args: impl IntoIterator<Item = &'a str>) -> Step {
        self.args.extend(args.into_iter().map(str::to_owned));
        self
    }

    /// Sets an environment variable for the command.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Step {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns the command, which does not inherit the variables `hidden` from this process.
    pub(crate) fn command(&self, hidden: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        // `cargo run` describes the xtask package in these variables. Some build scripts
        // watch them, so passing them on would rebuild crates that a plain cargo command has built.
        let describes_xtask =
            |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| describes_xtask(name) || hidden.contains(&name)) {
                command.env_remove(name);
            }
        }
        command.args(&self.args).current_dir(root()).envs(self.env.iter().cloned());
        command
    }

    /// Runs the command, prints one line with its duration and result, and returns whether it succeeded.
    pub(crate) fn run(&self) -> bool {
        let start = Instant::now();
        let failure = match self.command(&[]).status() {
            Ok(status) if status.success() => None,
            Ok(status) => Some(format!("FAILED ({status})")),
            Err(error) => Some(format!("FAILED to start ({error})")),
        };
        let seconds = start.elapsed().as_secs_f64();
        println!("xtask: {seconds:7.1} s  {}: {self}", failure.as_deref().unwrap_or("ok"));
        failure.is_none()
    }
}

impl fmt::Display for Step {
    /// Writes the command line so that it can be pasted into a shell.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = |word: &str| {
            let is_plain = word.chars().all(|char| char.is_ascii_alphanumeric() || "+,-./:=_".contains(char));
            if is_plain { word.to_owned() } else { format!("'{word}'") }
        };
        self.env.iter().try_for_each(|(name, value)| write!(f, "{name}={} ", quote(value)))?;
        f.write_str(&self.program)?;
        self.args.iter().try_for_each(|arg| write!(f, " {}", quote(arg)))
    }
}
