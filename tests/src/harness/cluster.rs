//! Runs the members of one cluster as child processes.
//!
//! Any etcd-compatible program can be used, because members are configured only through etcd's flags. A
//! member keeps its name, addresses and data directory when its process is restarted. Methods identify a
//! member by its index in [`Cluster::members`], and panic if the index is out of range.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use rustls::ClientConfig;

use crate::harness::certificates::{self, CertificateAuthority};
use crate::harness::client::Client;
use crate::harness::network::{MemberAddrs, Network};
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::server::{Binary, Process, StartError};
use crate::harness::wire::TlsPort;

/// Timeout for a status request. It is short because callers skip members that do not respond, such as paused
/// or partitioned ones, and poll again.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for cluster-wide operations. It only detects hangs, so it is generous: a busy disk alone can delay
/// a startup by half a minute.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Time allowed for a member to exit after SIGTERM. etcd waits 7 s for open streams, including watches.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One cluster member, whether or not its process is running.
#[derive(Debug)]
pub struct Member {
    /// The value of `--name`.
    pub name: String,
    /// The member's client and peer addresses.
    pub addrs: MemberAddrs,
    dir: PathBuf,
    /// The scheme of the peer URLs, which is `https` in a cluster with TLS or with the flag `--peer-auto-tls`.
    peer_scheme: &'static str,
    /// The client port and the flags for the certificates, in a cluster with TLS.
    tls: Option<(TlsPort, Vec<String>)>,
    /// The values of `--initial-cluster` and `--initial-cluster-state`.
    initial: (String, &'static str),
    process: Option<Process>,
    /// Log lines of this member's earlier processes.
    earlier_log: Vec<String>,
}

impl Member {
    /// Returns the member's most recent process, which may have exited, or `None` if none was started.
    pub fn process(&mut self) -> Option<&mut Process> {
        self.process.as_mut()
    }

    /// Returns the parent of the member's data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the log lines of all processes that this member has run, oldest first.
    pub fn log(&self) -> Vec<String> {
        let current = self.process.iter().flat_map(Process::lines);
        self.earlier_log.iter().cloned().chain(current).collect()
    }

    fn peer_url(&self) -> String {
        format!("{}://{}", self.peer_scheme, self.addrs.peer)
    }

    /// Returns the flags that are specific to this member. Its process also gets those of its [`Binary`].
    pub fn flags(&self) -> Vec<String> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let (client, peer) = (format!("{scheme}://{}", self.addrs.client), self.peer_url());
        let listens = format!("{}://{}", self.peer_scheme, self.addrs.peer_listen);
        let flags = [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.dir.join("data").display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={listens}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster={}", self.initial.0),
            format!("--initial-cluster-state={}", self.initial.1),
        ];
        flags.into_iter().chain(self.tls.iter().flat_map(|(_, flags)| flags.clone())).collect()
    }
}

/// A cluster of server processes. Dropping it kills them.
#[derive(Debug)]
pub struct Cluster {
    binary: Binary,
    network: Network,
    dir: PathBuf,
    members: Vec<Member>,
    /// Number of members created so far, including removed ones. It provides the next member's number.
    members_created: usize,
    authority: Option<CertificateAuthority>,
}

impl Cluster {
    /// Bootstraps a new cluster of `count` members below `dir` and waits until all of them are ready.
    ///
    /// # Errors
    ///
    /// Fails if a directory or address cannot be set up, or if a member does not become ready.
    pub fn start(binary: &Binary, network: Network, dir: &Path, count: usize) -> Result<Cluster, StartError> {
        Cluster::start_with_authority(binary, network, dir, count, None)
    }

    /// Works like [`Cluster::start`], but clients and peers use mutual TLS. Other programs find their certificates in
    /// `ca.crt`, `client.crt` and `client.key` below `dir`.
    ///
    /// # Errors
    ///
    /// See [`Cluster::start`].
    pub fn start_with_tls(
        binary: &Binary,
        network: Network,
        dir: &Path,
        count: usize,
    ) -> Result<Cluster, StartError> {
        let authority = CertificateAuthority::new("cluster");
        std::fs::write(dir.join("ca.crt"), authority.pem())?;
        authority.issue("root", &[]).write(dir, "client")?;
        Cluster::start_with_authority(binary, network, dir, count, Some(authority))
    }

    fn start_with_authority(
        binary: &Binary,
        network: Network,
        dir: &Path,
        count: usize,
        authority: Option<CertificateAuthority>,
    ) -> Result<Cluster, StartError> {
        let (binary, dir) = (binary.clone(), dir.to_path_buf());
        let mut cluster =
            Cluster { binary, network, dir, members: Vec::new(), members_created: 0, authority };
        for _ in 0..count {
            let member = cluster.new_member()?;
            cluster.members.push(member);
        }
        let initial = cluster.initial_cluster();
        for index in 0..count {
            cluster.members[index].initial = (initial.clone(), "new");
            cluster.launch(index)?;
        }
        (0..count).try_for_each(|index| cluster.wait_ready(index))?;
        Ok(cluster)
    }

    fn new_member(&mut self) -> io::Result<Member> {
        let number = self.members_created;
        self.members_created += 1;
        let name = format!("m{number}");
        let dir = self.dir.join(&name);
        std::fs::create_dir_all(&dir)?;
        let addrs = self.network.allocate_addrs(number)?;
        let tls = self.issue_certificate(&name, addrs.client)?;
        let has_peer_tls = tls.is_some() || self.binary.flags.iter().any(|flag| flag == "--peer-auto-tls");
        Ok(Member {
            name,
            addrs,
            dir,
            peer_scheme: if has_peer_tls { "https" } else { "http" },
            tls,
            initial: (String::new(), "new"),
            process: None,
            earlier_log: Vec::new(),
        })
    }

    fn issue_certificate(
        &self,
        name: &str,
        client: SocketAddr,
    ) -> io::Result<Option<(TlsPort, Vec<String>)>> {
        let Some(authority) = &self.authority else { return Ok(None) };
        let issued = authority.issue(name, &["localhost", &client.ip().to_string()]);
        let files = issued.write(&self.dir, name)?;
        let port = TlsPort::register(client, certificates::client(authority, Some(&issued), &["h2"]));
        Ok(Some((port, files.mutual_tls_flags(&self.dir.join("ca.crt")))))
    }

    fn initial_cluster(&self) -> String {
        let entries = self.members.iter().map(|member| format!("{}={}", member.name, member.peer_url()));
        entries.collect::<Vec<_>>().join(",")
    }

    /// Returns the current members in the order in which they were added.
    pub fn members(&mut self) -> &mut [Member] {
        &mut self.members
    }

    /// Sets the program and flags used for all later launches. Running members are not affected.
    pub fn use_binary(&mut self, binary: Binary) {
        self.binary = binary;
    }

    /// Makes a member's later launches list all current members in `--initial-cluster`, with `state` as the
    /// value of `--initial-cluster-state`.
    pub fn set_initial_cluster(&mut self, index: usize, state: &'static str) {
        self.members[index].initial = (self.initial_cluster(), state);
    }

    /// Returns the client address of each member.
    pub fn clients(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.addrs.client).collect()
    }

    /// Returns the settings of a client that offers `protocols` through ALPN, or `None` in a cluster without TLS.
    pub fn tls_client(&self, protocols: &[&str]) -> Option<Arc<ClientConfig>> {
        self.tls_client_as("root", protocols)
    }

    /// Works like [`Cluster::tls_client`], but the certificate names `user` instead of `root`.
    pub fn tls_client_as(&self, user: &str, protocols: &[&str]) -> Option<Arc<ClientConfig>> {
        let authority = self.authority.as_ref()?;
        Some(certificates::client(authority, Some(&authority.issue(user, &[])), protocols))
    }

    /// Returns the authority that has issued the members' certificates, or `None` in a cluster without TLS.
    pub fn authority(&self) -> Option<&CertificateAuthority> {
        self.authority.as_ref()
    }

    /// Returns the network that connects the members.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Starts a process for a member on its existing data directory, without waiting for it to become ready.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be spawned.
    pub fn launch(&mut self, index: usize) -> io::Result<()> {
        self.launch_with_wrapper(index, &[])
    }

    /// Starts a member like [`Cluster::launch`], but through `wrapper`: a program and its arguments, which
    /// must `exec` the rest of its command line.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be spawned.
    pub fn launch_with_wrapper(&mut self, index: usize, wrapper: &[String]) -> io::Result<()> {
        let member = &mut self.members[index];
        if let Some(before) = member.process.take() {
            member.earlier_log.extend(before.lines());
        }
        let launcher = [&self.network.launcher(&member.addrs), wrapper, &self.binary.launcher].concat();
        let binary = Binary { launcher, ..self.binary.clone() };
        let flags = member.flags().into_iter().chain(binary.flags.iter().cloned());
        member.process = Some(binary.spawn(flags)?);
        Ok(())
    }

    /// Starts a member like [`Cluster::launch_with_wrapper`], but with all of its settings in a new
    /// configuration file at `path`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written or the process cannot be spawned.
    pub fn launch_with_config_file(
        &mut self,
        index: usize,
        path: &Path,
        wrapper: &[String],
    ) -> io::Result<()> {
        let member = &mut self.members[index];
        member.earlier_log.extend(member.process.take().iter().flat_map(Process::lines));
        let flags = member.flags().into_iter().chain(self.binary.flags.iter().cloned());
        let lines = flags.map(|flag| flag.trim_start_matches('-').replacen('=', ": ", 1) + "\n");
        std::fs::write(path, lines.collect::<String>())?;
        let launcher = [&self.network.launcher(&member.addrs), wrapper, &self.binary.launcher].concat();
        let binary = Binary { launcher, ..self.binary.clone() };
        member.process = Some(binary.spawn([format!("--config-file={}", path.display())])?);
        Ok(())
    }

    /// Waits until a launched member is ready to serve clients.
    ///
    /// # Errors
    ///
    /// Fails if the process exits or is not ready within 90 s.
    ///
    /// # Panics
    ///
    /// Panics if the member has never been launched.
    pub fn wait_ready(&mut self, index: usize) -> Result<(), StartError> {
        self.members[index]
            .process
            .as_mut()
            .expect("the member should have been launched")
            .wait_ready(WAIT_TIMEOUT)
    }

    /// Kills a member with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent.
    pub fn kill(&mut self, index: usize) -> io::Result<()> {
        self.members[index].process.as_mut().map_or(Ok(()), Process::kill)
    }

    /// Sends SIGTERM to a member and waits for it to exit.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent, or if the member is still running after 60 s. It is then killed.
    pub fn stop(&mut self, index: usize) -> io::Result<()> {
        let Some(process) = &mut self.members[index].process else { return Ok(()) };
        process.signal(Signal::TERM)?;
        match process.wait(STOP_TIMEOUT)? {
            Some(_) => Ok(()),
            None => Err(io::Error::new(io::ErrorKind::TimedOut, "a member did not exit after SIGTERM")),
        }
    }

    /// Pauses a member with SIGSTOP and waits until it has stopped, or resumes it with SIGCONT.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent, or if the member does not stop.
    pub fn pause(&self, index: usize, paused: bool) -> io::Result<()> {
        let Some(process) = &self.members[index].process else { return Ok(()) };
        if paused { process.pause() } else { process.signal(Signal::CONT) }
    }

    /// Returns a member's status, or `None` if the request fails or takes more than a second.
    pub fn status(&self, index: usize) -> Option<pb::StatusResponse> {
        let mut client = Client::open(self.members[index].addrs.client).ok()?;
        client.conn().set_read_timeout(STATUS_TIMEOUT).ok()?;
        client.status().ok()?.ok()
    }

    /// Returns the index of the member that reports itself as leader. If several do, the highest term wins.
    pub fn leader(&self) -> Option<usize> {
        let leader_term = |index: usize| {
            let status = self.status(index)?;
            let id = status.header.as_ref()?.member_id;
            (status.leader == id).then_some((status.raft_term, index))
        };
        (0..self.members.len()).filter_map(leader_term).max().map(|(_, index)| index)
    }

    /// Waits until there is a leader and returns its index.
    ///
    /// # Errors
    ///
    /// Fails if there is none within 90 s.
    pub fn wait_leader(&self) -> io::Result<usize> {
        let mut leader = None;
        self.wait("no member is the leader", || {
            leader = self.leader();
            leader.is_some()
        })?;
        Ok(leader.expect("the wait succeeded, so there is a leader"))
    }

    /// Asks member `from` to transfer leadership to member `to`.
    ///
    /// A rejected transfer or an unreachable target is not an error. Use [`Cluster::leader`] to see the
    /// result.
    ///
    /// # Errors
    ///
    /// Fails if the connection to `from` fails.
    pub fn move_leader(&self, from: usize, to: usize) -> io::Result<()> {
        let Some(header) = self.status(to).and_then(|status| status.header) else { return Ok(()) };
        let mut client = Client::open(self.members[from].addrs.client)?;
        let request = pb::MoveLeaderRequest { target_id: header.member_id };
        let _: Result<pb::MoveLeaderResponse, _> =
            client.call("/etcdserverpb.Maintenance/MoveLeader", &request)?;
        Ok(())
    }

    /// Waits until every member has applied `revision` and knows a leader.
    ///
    /// # Errors
    ///
    /// Fails if a member has not done so within 90 s.
    pub fn wait_applied(&self, revision: i64) -> io::Result<()> {
        for index in 0..self.members.len() {
            let name = &self.members[index].name;
            self.wait(&format!("{name} has not applied revision {revision}"), || {
                self.status(index).is_some_and(|status| {
                    status.leader != 0 && status.header.is_some_and(|header| header.revision >= revision)
                })
            })?;
        }
        Ok(())
    }

    fn wait(&self, what: &str, mut done: impl FnMut() -> bool) -> io::Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !done() {
            if Instant::now() >= deadline {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("{what} after {WAIT_TIMEOUT:?}"),
                ));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Deactivates alarms until none is left. Returns the number of alarms that were active at first.
    ///
    /// # Errors
    ///
    /// Fails if alarms are still active after 90 s.
    pub fn clear_alarms(&self) -> io::Result<usize> {
        let mut first = None;
        self.wait("alarms are still active", || {
            let count = self.leader().and_then(|index| {
                let mut client = Client::open(self.members[index].addrs.client).ok()?;
                let alarms = client.alarm(&pb::AlarmRequest::default()).ok()?.ok()?.alarms;
                for pb::AlarmMember { member_id, alarm } in &alarms {
                    let action = pb::alarm_request::AlarmAction::Deactivate as i32;
                    let request = pb::AlarmRequest { action, member_id: *member_id, alarm: *alarm };
                    client.alarm(&request).ok()?.ok()?;
                }
                Some(alarms.len())
            });
            first = first.or(count);
            count == Some(0)
        })?;
        Ok(first.unwrap_or(0))
    }

    /// Calls `attempt` with a client of the current leader until it returns `Some`.
    ///
    /// Membership changes need retries, because a cluster rejects them until it considers itself healthy. For
    /// etcd, that takes five seconds after any member was disconnected.
    ///
    /// # Errors
    ///
    /// Fails with the message `what` if no attempt succeeds within 90 s.
    pub fn retry_on_leader<R>(
        &self,
        what: &str,
        mut attempt: impl FnMut(&mut Client) -> Option<R>,
    ) -> io::Result<R> {
        let mut result = None;
        self.wait(what, || {
            let leader_client =
                self.leader().and_then(|index| Client::open(self.members[index].addrs.client).ok());
            result = leader_client.and_then(|mut client| attempt(&mut client));
            result.is_some()
        })?;
        Ok(result.expect("the wait succeeded, so there is a result"))
    }

    /// Removes a member from the cluster, waits for its process to exit on its own, and deletes its data
    /// directory.
    ///
    /// The returned member can be passed to [`Cluster::add`] to reuse its name and addresses.
    ///
    /// # Errors
    ///
    /// Fails if the removal or the exit takes more than 90 s, or if the data directory cannot be deleted.
    pub fn remove(&mut self, index: usize) -> io::Result<Member> {
        let url = self.members[index].peer_url();
        // A response can be lost after the change has taken effect, so check the member list first.
        self.retry_on_leader("a member was not removed", |client| {
            let list = list(client, true)?;
            let Some(member) = list.iter().find(|member| member.peer_ur_ls.contains(&url)) else {
                return Some(());
            };
            let request = pb::MemberRemoveRequest { id: member.id };
            let _: pb::MemberRemoveResponse =
                client.call("/etcdserverpb.Cluster/MemberRemove", &request).ok()?.ok()?;
            Some(())
        })?;
        let member = &mut self.members[index];
        let exit = member.process.as_mut().map(|process| process.wait(WAIT_TIMEOUT)).transpose()?;
        if exit.is_some_and(|exit| exit.is_none()) {
            let text = format!("{} did not exit after it was removed", member.name);
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        let member = self.members.remove(index);
        std::fs::remove_dir_all(member.dir.join("data"))?;
        Ok(member)
    }

    /// Adds a voting member with an empty data directory, starts it, and waits until it is ready.
    ///
    /// The new member takes the name and addresses of `replaces` if given, and new ones otherwise.
    ///
    /// # Errors
    ///
    /// Fails if the member cannot be added or does not become ready.
    pub fn add(&mut self, replaces: Option<Member>) -> Result<(), StartError> {
        let index = self.add_without_waiting(replaces, false)?;
        self.wait_ready(index)
    }

    /// Adds and launches a voter or a learner like [`Cluster::add`], but does not wait for it to become
    /// ready. Returns its index.
    ///
    /// # Errors
    ///
    /// Fails if the membership change does not reach all members in time, or if the process cannot be
    /// spawned.
    pub fn add_without_waiting(&mut self, replaces: Option<Member>, is_learner: bool) -> io::Result<usize> {
        let mut member = replaces.map_or_else(|| self.new_member(), Ok)?;
        let url = member.peer_url();
        self.retry_on_leader("a member was not added", |client| {
            if !list(client, true)?.iter().any(|member| member.peer_ur_ls.contains(&url)) {
                let request = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner };
                let _: pb::MemberAddResponse =
                    client.call("/etcdserverpb.Cluster/MemberAdd", &request).ok()?.ok()?;
            }
            Some(())
        })?;
        // The new member fetches the member list from an arbitrary peer and exits if that list is out of
        // date.
        self.wait("some members have not applied the addition of a member", || {
            self.members.iter().all(|old| {
                let list =
                    Client::open(old.addrs.client).ok().and_then(|mut client| list(&mut client, false));
                list.is_some_and(|list| list.iter().any(|member| member.peer_ur_ls.contains(&url)))
            })
        })?;
        member.initial.1 = "existing";
        self.members.push(member);
        let (index, initial) = (self.members.len() - 1, self.initial_cluster());
        self.members[index].initial.0 = initial;
        self.launch(index)?;
        Ok(index)
    }

    /// Promotes a learner to a voter, retrying until it has caught up with the leader.
    ///
    /// # Errors
    ///
    /// Fails if the promotion has not succeeded within 90 s.
    pub fn promote(&self, index: usize) -> io::Result<()> {
        let url = self.members[index].peer_url();
        self.retry_on_leader("a learner was not promoted", |client| {
            let member = list(client, true)?.into_iter().find(|member| member.peer_ur_ls.contains(&url))?;
            if member.is_learner {
                let request = pb::MemberPromoteRequest { id: member.id };
                let _: pb::MemberPromoteResponse =
                    client.call("/etcdserverpb.Cluster/MemberPromote", &request).ok()?.ok()?;
            }
            Some(())
        })
    }
}

impl Drop for Cluster {
    /// Saves the log of each member next to its directory if a test has failed.
    fn drop(&mut self) {
        for member in self.members.iter().filter(|_| thread::panicking()) {
            // An error is ignored, so that it does not hide the failure of the test.
            let _ = std::fs::write(member.dir.with_extension("log"), member.log().join("\n"));
        }
    }
}

/// Returns the member list. Unless `linearizable` is set, it is the contacted member's local view.
fn list(client: &mut Client, linearizable: bool) -> Option<Vec<pb::Member>> {
    let request = pb::MemberListRequest { linearizable };
    let response: pb::MemberListResponse =
        client.call("/etcdserverpb.Cluster/MemberList", &request).ok()?.ok()?;
    Some(response.members)
}
