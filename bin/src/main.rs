//! `kontiki`: started with etcd's flags, the server.

use std::process::ExitCode;

use server::config::flags::Start;
use server::config::{self, Loaded};
use server::telemetry::logging::Logger;
use server::{bootstrap, lifecycle};

fn main() -> ExitCode {
    let arguments: Vec<String> =
        std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let (program, arguments) = arguments.split_first().map_or(("kontiki", &[][..]), |(p, a)| (p.as_str(), a));
    if let Some((tool, arguments)) = arguments.split_first() {
        match tool.as_str() {
            "utl" => return cli::utl::run(arguments),
            "tune" => return cli::tune::run(arguments),
            "bench" => return cli::bench::run(arguments),
            _ => {}
        }
    }
    let environment: Vec<(String, String)> = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
        .collect();
    let start = Start { program, args: arguments, env: &environment, read_file: &|path| std::fs::read(path) };
    let host = config::Host { default_address: bootstrap::addresses::default_address() };
    match config::load(&start, &host) {
        Loaded::Answer(answer) => answer.print(),
        Loaded::Failed(failure, options) => match Logger::open(&options) {
            Ok(log) => {
                failure.log(&log);
                log.flush();
                ExitCode::FAILURE
            }
            Err(error) => {
                eprintln!("{error}");
                ExitCode::FAILURE
            }
        },
        Loaded::Serve(config) => lifecycle::run(*config),
    }
}
