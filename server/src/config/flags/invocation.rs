//! Chooses between the sources of flag values, and reads them.

use std::io;

use super::error::UsageError;
use super::outcome::{EarlyExit, StartupError};
use super::values::{FlagValues, IgnoredSetting};
use super::{args, environment, file, help, table};
use crate::version::{self, EtcdVersion};

/// The arguments and the environment that the process was started with.
pub struct Invocation<'a> {
    /// The name under which the program was run. It is used only in a log message.
    pub program: &'a str,
    /// The command-line arguments after the program name.
    pub args: &'a [String],
    /// The environment variables, as `(name, value)` pairs.
    pub env: &'a [(String, String)],
    /// A function such as [`read_settings_file`](super::read_settings_file). It is called only for the configuration
    /// file.
    pub read_file: &'a dyn Fn(&str) -> io::Result<Vec<u8>>,
}

/// The result of [`read`].
#[derive(Debug)]
pub enum Outcome {
    /// A server should be started with these values.
    Serve(FlagValues),
    /// The help was requested with `-h` or `--help`.
    Help,
    /// The version or a usage error should be printed.
    EarlyExit(EarlyExit),
    /// A positional argument, an environment variable or the configuration file is invalid.
    Failed(StartupError),
}

/// Parses the command line, and then reads either the configuration file or the environment.
pub fn read(invocation: &Invocation<'_>) -> Outcome {
    let mut values = FlagValues::default();
    match args::parse(invocation.args, &mut values) {
        Ok(args::Parsed::Flags) => {}
        Ok(args::Parsed::Help) => return Outcome::Help,
        Ok(args::Parsed::Positional(arg)) => {
            return Outcome::Failed(StartupError::verify(Vec::new(), format!("{arg:?} is not a valid flag")));
        }
        Err(error) => {
            let mut exit = help::usage_error(&error);
            if let UsageError::UnknownFlag(name) = &error
                && let Some(flag) = help::suggest_flag(name)
            {
                exit.stderr += &format!("\nDid you mean --{flag}?\n");
            }
            return Outcome::EarlyExit(exit);
        }
    }
    if values.bool("version") {
        let stdout = version::text(version_to_print(&values, invocation.env));
        return Outcome::EarlyExit(EarlyExit { stdout, stderr: String::new(), code: 0 });
    }
    let path = match values.text("config-file") {
        "" => {
            environment::value(invocation.env, &table::env_var_name("config-file")).unwrap_or("").to_owned()
        }
        path => path.to_owned(),
    };
    let result = match path.as_str() {
        "" => environment::apply(invocation.env, &mut values).map(|()| values),
        _ => file::read(path, invocation.read_file).map(|mut from_file| {
            from_file.ignored.extend(replaced_settings(&values, invocation.env));
            from_file
        }),
    };
    match result {
        Ok(values) => Outcome::Serve(values),
        Err(failure) => Outcome::Failed(failure),
    }
}

/// Returns the flags of `command_line` and the variables in `env`, all of which a configuration file replaces.
fn replaced_settings(command_line: &FlagValues, env: &[(String, String)]) -> Vec<IgnoredSetting> {
    let mut settings = Vec::new();
    for flag in table::all_flags().map(|flag| flag.name) {
        let mut add =
            |origin, text: &str| settings.push(IgnoredSetting { flag, origin, text: text.to_owned() });
        if command_line.is_set(flag) {
            add(format!("the flag --{flag}"), command_line.text(flag));
        }
        let variable = table::env_var_name(flag);
        if let Some(text) = environment::value(env, &variable) {
            add(format!("the variable {variable}"), text);
        }
    }
    settings
}

/// Returns the etcd version that `--version` prints. As in etcd, no error in the environment or in the
/// configuration file may prevent that, so only the one relevant variable is read.
fn version_to_print(values: &FlagValues, env: &[(String, String)]) -> EtcdVersion {
    const FLAG: &str = "kontiki-etcd-version";
    let variable = environment::value(env, &table::env_var_name(FLAG)).filter(|_| !values.is_set(FLAG));
    EtcdVersion::from_name(variable.unwrap_or(values.text(FLAG))).unwrap_or_default()
}
