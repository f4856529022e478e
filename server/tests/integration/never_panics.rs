//! Property tests for the parsers that run at startup: arbitrary flags, environment variables, configuration
//! files and identity files produce a result or an error, never a panic.

use std::io;

use datadir::Identity;
use net::gocompat::duration::GoDuration;
use net::gocompat::url::Url;
use proptest::prelude::*;
use server::config::flags::{Invocation, SECTIONS};
use server::config::{self, HostInfo};

fn load(args: &[String], env: &[(String, String)], file: &[u8]) {
    let read_file = |_: &str| -> io::Result<Vec<u8>> { Ok(file.to_vec()) };
    let invocation = Invocation { program: "kontiki", args, env, read_file: &read_file };
    let _ = config::load(&invocation, &HostInfo::default());
}

fn flag_name() -> impl Strategy<Value = &'static str> {
    let names: Vec<&str> =
        SECTIONS.iter().flat_map(|(_, flags)| flags.iter().map(|flag| flag.name)).collect();
    prop::sample::select(names)
}

/// Generates strings that resemble valid flag values, so that many of them get past the first check.
fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        ".{0,20}",
        "-?[0-9]{1,25}",
        "[0-9]{1,5}(ns|us|ms|s|m|h)",
        "(http|https|unix)://[a-z0-9.:\\[\\]%@/]{0,12}(,http://127.0.0.1:[0-9]{1,5})?",
        "[a-z=,.:/]{0,20}",
        Just("true".to_owned()),
    ]
}

proptest! {
    #[test]
    fn parsed_duration_round_trips(text in "[-+0-9.numshµ]{0,12}|.{0,12}") {
        if let Ok(duration) = GoDuration::parse(&text) {
            prop_assert_eq!(GoDuration::parse(&duration.to_string()), Ok(duration));
        }
    }

    #[test]
    fn parsed_url_round_trips(text in "(http|unix)?:?/?/?[a-z0-9.:\\[\\]%@/?#é]{0,16}|.{0,20}") {
        if let Ok(url) = Url::parse(&text) {
            prop_assert_eq!(Url::parse(url.as_str()), Ok(url.clone()));
            let _ = (url.check_bind(), url.check_host(), url.address(), url.host(), url.port());
        }
    }

    #[test]
    fn arbitrary_command_line_does_not_panic(
        flags in prop::collection::vec((flag_name(), value()), 0..5),
        positional in ".{0,8}",
    ) {
        let mut args: Vec<String> = flags.iter().map(|(name, value)| format!("--{name}={value}")).collect();
        args.push(positional);
        load(&args, &[], b"");
        load(&args[..args.len() - 1], &[], b"");
    }

    #[test]
    fn arbitrary_environment_does_not_panic(pairs in prop::collection::vec((flag_name(), value()), 0..5)) {
        let env: Vec<_> =
            pairs.into_iter().map(|(name, value)| (config::flags::env_var_name(name), value)).collect();
        load(&[], &env, b"name: a");
    }

    #[test]
    fn arbitrary_config_file_does_not_panic(
        pairs in prop::collection::vec((flag_name(), value()), 0..5),
        noise in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let args = ["--config-file=c.yml".to_owned()];
        let yaml: String = pairs.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
        load(&args, &[], yaml.as_bytes());
        load(&args, &[], &noise);
    }

    #[test]
    fn arbitrary_identity_file_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        let _ = Identity::decode(&bytes);
    }
}
