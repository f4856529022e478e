//! Chooses between the sources of flag values, and reads them.

use std::io;

use super::error::UsageError;
use super::outcome::{EarlyExit, StartupError};
use super::values::FlagValues;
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
    /// A function that reads a whole file. It is called only for the configuration file.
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
        _ => file::read(path, invocation.read_file),
    };
    match result {
        Ok(values) => Outcome::Serve(values),
        Err(failure) => Outcome::Failed(failure),
    }
}

/// Returns the etcd version that `--version` prints. As in etcd, no error in the environment or in the
/// configuration file may prevent that, so only the one relevant variable is read.
fn version_to_print(values: &FlagValues, env: &[(String, String)]) -> EtcdVersion {
    const FLAG: &str = "kontiki-etcd-version";
    let variable = environment::value(env, &table::env_var_name(FLAG)).filter(|_| !values.is_set(FLAG));
    EtcdVersion::from_name(variable.unwrap_or(values.text(FLAG))).unwrap_or_default()
}
