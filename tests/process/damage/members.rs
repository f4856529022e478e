//! Runs the members of one cluster in a directory of their own.
//!
//! A member's peer URL is part of its data, so copies of a cluster that use TCP between members could not run
//! at the same time. These members use Unix sockets with relative paths, which keeps the copies apart.

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Process, ProcessOutput};
use kontiki_tests::harness::wait::wait_until;

use super::WAIT_TIMEOUT;

/// Short timeouts, because many cells wait for an election.
const FLAGS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

fn peer_url(member: usize) -> String {
    format!("unix://localhost:{}", member + 1)
}

/// The members of a cluster, identified by their number. Dropping the value kills them.
pub(super) struct Members {
    binary: Binary,
    processes: Vec<Option<Process>>,
    clients: Vec<SocketAddr>,
    scratch: Scratch,
}

impl Members {
    /// Prepares a cluster of `count` members, and starts none.
    pub(super) fn new(binary: &Binary, count: usize) -> io::Result<Members> {
        let scratch = Scratch::new("damage")?;
        let launcher = ["env", "-C", &scratch.path().display().to_string()].map(str::to_owned).to_vec();
        let binary = Binary { launcher, path: binary.path.canonicalize()?, ..binary.clone() };
        let address = |_| free_ports().map(|[port]| (Ipv4Addr::LOCALHOST, port).into());
        let clients = (0..count).map(address).collect::<io::Result<_>>()?;
        Ok(Members { binary, processes: (0..count).map(|_| None).collect(), clients, scratch })
    }

    pub(super) fn count(&self) -> usize {
        self.clients.len()
    }

    pub(super) fn client(&self, member: usize) -> SocketAddr {
        self.clients[member]
    }

    /// Returns the directory that holds the member's files.
    pub(super) fn member_dir(&self, member: usize) -> PathBuf {
        self.scratch.path().join(format!("m{member}/member"))
    }

    /// Returns the flags that both the server and a restore need.
    fn identity_flags(&self, member: usize) -> Vec<String> {
        let initial: Vec<_> =
            (0..self.count()).map(|other| format!("m{other}={}", peer_url(other))).collect();
        vec![
            format!("--name=m{member}"),
            format!("--data-dir=m{member}"),
            format!("--initial-advertise-peer-urls={}", peer_url(member)),
            format!("--initial-cluster={}", initial.join(",")),
        ]
    }

    /// Exports the data of the first member, which must be the only one that has any, and restores all
    /// members from that snapshot.
    pub(super) fn restore_all_from_first(&self) -> io::Result<()> {
        let run = |args: &[&str]| {
            let exit = self.binary.run(&[&["utl", "snapshot"], args].concat(), WAIT_TIMEOUT)?;
            assert!(exit.status.success(), "{exit:?}");
            io::Result::Ok(())
        };
        run(&["export", "m0", "snapshot.db"])?;
        std::fs::remove_dir_all(self.scratch.path().join("m0"))?;
        (0..self.count()).try_for_each(|member| {
            let flags = self.identity_flags(member);
            run(&["restore", "snapshot.db", "--bump-revision=0"]
                .into_iter()
                .chain(flags.iter().map(String::as_str))
                .collect::<Vec<_>>())
        })
    }

    /// Returns the log of the member's most recent process.
    pub(super) fn log(&self, member: usize) -> Vec<String> {
        self.processes[member].as_ref().map(Process::lines).unwrap_or_default()
    }

    /// Starts a process for `member` with the additional `flags`, and does not wait for it.
    pub(super) fn launch(&mut self, member: usize, flags: &[&str]) -> io::Result<()> {
        let mut args = self.identity_flags(member);
        args.extend([
            format!("--listen-client-urls=http://{}", self.client(member)),
            format!("--advertise-client-urls=http://{}", self.client(member)),
            format!("--listen-peer-urls={}", peer_url(member)),
        ]);
        args.extend(FLAGS.iter().chain(flags).map(|&flag| flag.to_owned()));
        self.processes[member] = Some(self.binary.spawn(args.iter().chain(&self.binary.flags))?);
        Ok(())
    }

    /// Starts all members with the additional `flags`, and waits until they are ready.
    pub(super) fn start_all(&mut self, flags: &[&str]) -> Result<()> {
        (0..self.count()).try_for_each(|member| self.launch(member, flags))?;
        Ok((0..self.count()).try_for_each(|member| self.process(member).wait_ready(WAIT_TIMEOUT))?)
    }

    /// Stops a member with SIGTERM, which makes it write a checkpoint.
    pub(super) fn stop(&mut self, member: usize) -> Result<()> {
        let status = self.process(member).terminate()?;
        assert!(status.is_some(), "m{member} did not exit after SIGTERM");
        Ok(())
    }

    /// Stops all members. The leader is last, so that no election adds an entry that a stopped member lacks.
    pub(super) fn stop_all(&mut self) -> Result<()> {
        let mut order: Vec<usize> = (0..self.count()).collect();
        let (leader, _) = self.wait_leader(&order)?;
        order.rotate_left(leader + 1);
        order.into_iter().try_for_each(|member| self.stop(member))
    }

    /// Returns the member's most recent process, which may have exited.
    pub(super) fn process(&mut self, member: usize) -> &mut Process {
        self.processes[member].as_mut().expect("the member has been launched")
    }

    /// Returns the exit status of the member's most recent process, or `None` if it is running.
    pub(super) fn exit_status(&mut self, member: usize) -> io::Result<Option<ExitStatus>> {
        let process = self.process(member);
        if process.is_running() { Ok(None) } else { process.wait(Duration::ZERO) }
    }

    pub(super) fn status(&self, member: usize) -> Option<pb::StatusResponse> {
        Client::open(self.client(member)).ok()?.status().ok()?.ok()
    }

    /// Returns the HTTP response to a request for the member's metrics.
    pub(super) fn metrics(&self, member: usize) -> io::Result<String> {
        let mut stream = TcpStream::connect(self.client(member))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        io::read_to_string(stream)
    }

    /// Waits until one of `candidates` is the leader, and returns that member and its term.
    pub(super) fn wait_leader(&self, candidates: &[usize]) -> Result<(usize, u64)> {
        let mut leader = None;
        wait_until(WAIT_TIMEOUT, || {
            let statuses = candidates.iter().filter_map(|&member| Some((member, self.status(member)?)));
            leader = statuses
                .filter(|(_, status)| status.header.is_some_and(|header| header.member_id == status.leader))
                .map(|(member, status)| (member, status.raft_term))
                .max_by_key(|&(_, term)| term);
            leader.is_some()
        });
        leader.with_context(|| format!("the members {candidates:?} elected no leader"))
    }

    /// Runs `kontiki utl verify` on the data directory of a stopped member.
    pub(super) fn verify(&self, member: usize) -> io::Result<ProcessOutput> {
        self.binary.run(&["utl", "verify", &format!("m{member}")], WAIT_TIMEOUT)
    }

    /// Keeps the data directories, writes each member's log next to them, and returns their parent.
    pub(super) fn keep(&mut self) -> io::Result<&Path> {
        let dir = self.scratch.keep();
        for (member, process) in self.processes.iter().enumerate() {
            let lines = process.as_ref().map(Process::lines).unwrap_or_default();
            std::fs::write(dir.join(format!("m{member}.log")), lines.join("\n"))?;
        }
        Ok(dir)
    }
}
