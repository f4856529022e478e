//! Checks that a subcommand exits with status 0 only if it has done everything, and that it replaces no file.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::process::{Server, kontiki};

/// Runs subcommands in a directory of their own.
struct Shell(tempfile::TempDir);

impl Shell {
    fn new() -> Shell {
        Shell(tempfile::tempdir().unwrap())
    }

    fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Starts a server on the data directory `data`.
    fn start_server(&self) -> Server {
        let data_dir = format!("--data-dir={}/data", self.dir().display());
        Server::start(Command::new(kontiki()), &[&data_dir, "--unsafe-no-fsync"]).unwrap()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(kontiki());
        command.args(line.split_whitespace()).current_dir(self.dir());
        command.env("ETCDCTL_DIAL_TIMEOUT", "60s").env("ETCDCTL_COMMAND_TIMEOUT", "60s");
        command
    }

    #[track_caller]
    fn expect(&self, line: &str, code: i32, text: &str) {
        expect(&mut self.command(line), code, text);
    }

    #[track_caller]
    fn expect_with_full_output(&self, line: &str, code: i32) {
        let full = File::options().write(true).open("/dev/full").unwrap();
        expect(self.command(line).stdout(full), code, "cannot write the output");
    }

    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.dir()).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

/// Requires the exit status `code`, and `text` on standard error.
#[track_caller]
fn expect(command: &mut Command, code: i32, text: &str) {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(text), "{command:?}: {output:?}");
}

fn interrupt(child: &Child) {
    kill_process(Pid::from_child(child), Signal::TERM).unwrap();
}

#[test]
fn lost_output_is_a_failure_unless_the_command_has_changed_something() {
    let shell = Shell::new();
    let server = shell.start_server();
    let online = [("put k v", 3), ("get k", 1), ("watch k --rev=1", 1), ("del k", 3), ("debug bundle", 3)];
    for (line, code) in online.into_iter().chain(["status", "top", "du"].map(|line| (line, 1))) {
        shell.expect_with_full_output(&format!("{line} --endpoints={}", server.address), code);
    }
    server.stop();
    for (line, code) in [
        ("utl snapshot export data saved.db", 3),
        ("utl snapshot restore saved.db --data-dir=restored --bump-revision=0", 3),
        ("utl snapshot status saved.db", 1),
        ("utl verify data", 1),
        ("check-config", 1),
        ("check-config --help", 1),
        ("migrate check --help", 1),
        ("completion bash", 1),
        ("help get", 1),
    ] {
        shell.expect_with_full_output(line, code);
    }
}

#[test]
fn secret_in_place_of_a_path_is_never_printed() {
    let shell = Shell::new();
    let age = format!("AGE-SECRET-KEY-1{}", "Q".repeat(58));
    let pem = "-----BEGIN PRIVATE KEY-----\nQQQQQQQQ\n-----END PRIVATE KEY-----";
    let check = |command: &mut Command, code, text: &str| {
        let output = command.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{command:?}: {printed}");
        assert!(printed.contains(text) && !printed.contains("QQQQ"), "{command:?}: {printed}");
    };
    for key in [&age, pem] {
        for line in [
            "backup verify --from=b --identity",
            "backup run --to=b --recipient",
            "backup run --to=b --recipients-file",
            "recover plan b --identity",
            "get k --cert=c --key",
            "check-config --key-file",
        ] {
            check(shell.command(line).arg(key), 2, "Give the name of the file");
            check(shell.command(line).args(key.split_whitespace()), 2, "Give the name of the file");
        }
        check(shell.command("get k --cert=/dev/null").env("ETCDCTL_KEY", key), 1, "[redacted key]");
        check(shell.command("--config-file").arg(key), 1, "[redacted key]");
    }
    let jwt = "check-config --auth-token=jwt,sign-method=HS256,priv-key=QQQQ";
    check(&mut shell.command(jwt), 1, "the file that priv-key names");
    assert!(shell.names().is_empty());
}

#[test]
fn export_replaces_nothing_without_the_flag_and_doubts_a_store_without_keys() {
    let (shell, export) = (Shell::new(), "utl snapshot export data saved.db");
    shell.start_server().stop();
    shell.expect(export, 1, "has never stored a key");
    assert_eq!(shell.names(), ["data"]);
    let output = shell.command(&format!("{export} --accept-data-loss")).output().unwrap();
    let summary = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(3) && summary.contains("has never stored a key"), "{output:?}");

    let server = shell.start_server();
    server.put().unwrap();
    server.stop();
    let [snapshot, list] = ["saved.db", "saved.db.lost"].map(|name| shell.dir().join(name));
    shell.expect(export, 1, "saved.db already exists");
    fs::rename(&snapshot, &list).unwrap();
    shell.expect(export, 1, "saved.db.lost already exists");
    assert_eq!(shell.names(), ["data", "saved.db.lost"]);
    shell.expect(&format!("{export} --overwrite"), 0, "");
    assert_eq!(shell.names(), ["data", "saved.db"]);

    shell.expect("utl snapshot status saved.db", 0, "");
    let file = File::options().write(true).open(snapshot).unwrap();
    file.set_len(file.metadata().unwrap().len() - 32).unwrap();
    shell.expect("utl snapshot status saved.db", 3, "could not be verified");
}

#[test]
fn bundle_checks_its_file_first_and_leaves_none_if_it_is_interrupted() {
    let (shell, silent) = (Shell::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let line = format!("debug bundle -o bundle --endpoints={}", silent.local_addr().unwrap());
    fs::write(shell.dir().join("bundle"), "old").unwrap();
    shell.expect(&line, 1, "add --overwrite");

    let mut bundle = shell.command(&format!("{line} --overwrite")).spawn().unwrap();
    let _connection = silent.accept().unwrap();
    interrupt(&bundle);
    assert_eq!(bundle.wait().unwrap().code(), Some(1));
    assert_eq!(shell.names(), ["bundle"]);
    assert_eq!(fs::read(shell.dir().join("bundle")).unwrap(), b"old");
}

#[test]
fn bench_that_is_interrupted_while_it_measures_has_a_partial_result() {
    let shell = Shell::new();
    let server = shell.start_server();
    let line = format!(
        "bench get --keys=1 --clients=1 --connections=1 --seconds=600 --endpoints={}",
        server.address
    );
    let mut bench = shell.command(&line).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(bench.stderr.take().unwrap()).lines().map(Result::unwrap);
    lines.find(|line| line.starts_with("Measuring: ") && !line.starts_with("Measuring: 0 ")).unwrap();
    interrupt(&bench);
    let rest: Vec<String> = lines.collect();
    assert_eq!(bench.wait().unwrap().code(), Some(3), "{rest:?}");
}
