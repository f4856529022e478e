//! Kills `kontiki migrate prepare` and the switch of a prepared member at each file operation.

use std::collections::BTreeSet;

use anyhow::Result;
use kontiki_tests::harness::client::expect_ok;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Server, Site, StartError};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::{Import, Voter, arguments, flush, folder, run, start, traced};
use crate::import::rollback::{FILE_OPERATIONS, copy_of, list_tree};
use crate::import::{FLAGS, as_strs, check_etcd_was_stopped, state};
use crate::subject;

/// The system calls that change the contents of a file, or make them durable.
const WRITE_OPERATIONS: [&str; 4] = ["pwrite64", "pwritev", "ftruncate", "fdatasync"];

/// The directory of a killed etcd member, of which each kill gets a copy, and the state that the member served.
struct Original {
    site: Site,
    expected: Vec<String>,
}

impl Original {
    /// If `is_prepared`, the member has a preparation that lacks the later writes.
    fn new(is_prepared: bool) -> Result<Original> {
        let mut voter = Voter::start(&Binary::etcd()?)?;
        if is_prepared {
            voter.prepare()?;
        }
        state::change_members(&mut voter.client()?)?;
        voter.write()?;
        flush(voter.address())?;
        let expected = voter.describe()?;
        Ok(Original { site: voter.server.kill()?, expected })
    }

    /// Calls `attempt` with a copy and a Kontiki that is killed at the first, second and each further use of each of
    /// the `operations`, until `attempt` returns false.
    fn kill_at_each(
        &self,
        operations: &[&str],
        mut attempt: impl FnMut(&Binary, Site) -> Result<bool>,
    ) -> Result<()> {
        for operation in operations {
            for nth in 1.. {
                println!("{operation} {nth}");
                // The question mark lets strace accept a system call that this architecture lacks.
                let inject = format!("-einject=?{operation}:signal=KILL:when={nth}");
                let options = ["-o/dev/null", &format!("-etrace=?{operation}"), &inject];
                if !attempt(&traced(subject::kontiki()?, &options), copy_of(&self.site)?)? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Starts Kontiki, and checks that it has etcd's state and has removed the preparation.
    fn check_switch(&self, site: Site) -> Result<Option<Import>> {
        let server = start(&subject::kontiki()?, site, &FLAGS.map(String::from))?;
        assert_eq!(state::describe_replicated_state(&mut state::connect(server.client())?)?, self.expected);
        assert!(!folder(server.site()).exists(), "{:#?}", server.log());
        Ok(Import::logged(&server.log()))
    }

    /// Checks that etcd either exits, or runs on its files. In the latter case, it can be prepared and switched again.
    /// Returns whether it ran.
    fn check_etcd(&self, site: Site) -> Result<bool> {
        let server = match Server::start_at(&Binary::etcd()?, site, &FLAGS) {
            Ok(server) => server,
            Err((error, _)) => {
                check_etcd_was_stopped(&error);
                return Ok(false);
            }
        };
        let mut client = state::connect(server.client())?;
        assert_eq!(state::describe_replicated_state(&mut client)?, self.expected);
        expect_ok(client.put(b"later", b""))?;
        flush(server.client())?;
        run(&flags(server.site()))?;
        let server = start(&subject::kontiki()?, server.kill()?, &FLAGS.map(String::from))?;
        Import::Prepared.assert_logged(&server.log());
        assert_eq!(expect_ok(state::connect(server.client())?.range(&get("later")))?.count, 1);
        Ok(true)
    }
}

fn flags(site: &Site) -> Vec<String> {
    [site.flags(), FLAGS.map(String::from).to_vec()].concat()
}

#[test]
#[ignore = "starts the server after each of many kills"]
fn first_run_can_be_killed_at_any_file_operation() -> Result<()> {
    kill_runs(&Original::new(false)?)
}

#[test]
#[ignore = "starts the server after each of many kills"]
fn later_run_can_be_killed_at_any_file_operation() -> Result<()> {
    kill_runs(&Original::new(true)?)
}

/// A switch right after the kill may import in either way. After another run, it must use the prepared store.
fn kill_runs(original: &Original) -> Result<()> {
    let mut kills = 0;
    original.kill_at_each(&[&FILE_OPERATIONS[..], &WRITE_OPERATIONS].concat(), |binary, site| {
        let exit = binary.run(&as_strs(&arguments(&flags(&site), &[])), HANG_TIMEOUT)?;
        assert!(matches!(exit.status.code(), Some(0) | None), "{exit:?}");
        if !exit.status.success() {
            kills += 1;
            println!("{:?}", original.check_switch(copy_of(&site)?)?);
            run(&flags(&site))?;
            assert_eq!(original.check_switch(site)?, Some(Import::Prepared));
        }
        Ok(!exit.status.success())
    })?;
    assert!(kills > 0, "the command was never killed");
    Ok(())
}

#[test]
#[ignore = "starts both servers after each of many kills"]
fn switch_can_be_killed_at_any_file_operation() -> Result<()> {
    let original = Original::new(true)?;
    let (mut seen, mut owners) = (BTreeSet::new(), BTreeSet::new());
    original.kill_at_each(&[&WRITE_OPERATIONS[..], &FILE_OPERATIONS].concat(), |binary, site| {
        let site = match Server::start_at(binary, site, &FLAGS) {
            Ok(server) => {
                Import::Prepared.assert_logged(&server.log());
                return Ok(false);
            }
            Err((StartError::Exited { status, .. }, site)) if status.code().is_none() => site,
            Err((error, _)) => return Err(error.into()),
        };
        // A stamp has a random name.
        let mut names = list_tree(&site.data_dir())?;
        names.retain(|name| !name.contains(".stamp"));
        println!("{names:?}");
        if seen.insert(names) {
            owners.insert(original.check_etcd(copy_of(&site)?)?);
        }
        let is_complete = site.member_dir().join("identity").exists();
        original.check_switch(site)?;
        Ok(!is_complete)
    })?;
    assert_eq!(owners.len(), 2, "the kills were all on one side of the commit point");
    Ok(())
}
