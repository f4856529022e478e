//! The members of one cluster as processes: any etcd-compatible binary, started with etcd's flags, each with a name, a
//! place and a directory that outlive the process.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::harness::client::Client;
use crate::harness::network::{Network, Place};
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::server::{Binary, Process, StartError};

/// A member that does not tell its status in this time is passed over.
const STATUS_MAX: Duration = Duration::from_secs(1);
/// How long anything may take that members do together. Long, for it only bounds a failure: a busy disk alone can hold a
/// start up for half a minute.
const WAIT_MAX: Duration = Duration::from_secs(90);
/// How long a member may live on after SIGTERM: etcd waits 7 s for open streams to end, watches among them.
const STOP_MAX: Duration = Duration::from_secs(20);
/// Between two looks at something that takes a while.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// One member.
#[derive(Debug)]
pub struct Member {
    /// What `--name` says.
    pub name: String,
    /// Where it listens.
    pub place: Place,
    dir: PathBuf,
    /// `--initial-cluster` and `--initial-cluster-state`.
    initial: (String, &'static str),
    process: Option<Process>,
    /// What earlier processes wrote.
    said: Vec<String>,
}

impl Member {
    /// Its process, if one was started and not ended by us.
    pub fn process(&mut self) -> Option<&mut Process> {
        self.process.as_mut()
    }

    /// The directory that holds its data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// All lines of all its processes.
    pub fn log(&self) -> Vec<String> {
        let now = self.process.iter().flat_map(Process::lines);
        self.said.iter().cloned().chain(now).collect()
    }

    fn peer_url(&self) -> String {
        format!("http://{}", self.place.peer)
    }

    fn flags(&self) -> Vec<String> {
        let (client, peer) = (format!("http://{}", self.place.client), self.peer_url());
        let listens = format!("http://{}", self.place.listens);
        vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", self.dir.join("data").display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={listens}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster={}", self.initial.0),
            format!("--initial-cluster-state={}", self.initial.1),
        ]
    }
}

/// All of them.
#[derive(Debug)]
pub struct Cluster {
    binary: Binary,
    network: Network,
    dir: PathBuf,
    members: Vec<Member>,
    /// Places that were ever given.
    places: usize,
}

impl Cluster {
    /// Founds a cluster of `count` members in `dir` and waits until all serve.
    pub fn start(binary: &Binary, network: Network, dir: &Path, count: usize) -> Result<Cluster, StartError> {
        let (binary, dir) = (binary.clone(), dir.to_path_buf());
        let mut cluster = Cluster { binary, network, dir, members: Vec::new(), places: 0 };
        for _ in 0..count {
            let member = cluster.new_member()?;
            cluster.members.push(member);
        }
        let initial = cluster.initial_cluster();
        for at in 0..count {
            cluster.members[at].initial = (initial.clone(), "new");
            cluster.launch(at)?;
        }
        (0..count).try_for_each(|at| cluster.wait_ready(at))?;
        Ok(cluster)
    }

    fn new_member(&mut self) -> io::Result<Member> {
        let number = self.places;
        self.places += 1;
        let name = format!("m{number}");
        let dir = self.dir.join(&name);
        std::fs::create_dir_all(&dir)?;
        let place = self.network.place(number)?;
        Ok(Member { name, place, dir, initial: (String::new(), "new"), process: None, said: Vec::new() })
    }

    fn initial_cluster(&self) -> String {
        let each = self.members.iter().map(|member| format!("{}={}", member.name, member.peer_url()));
        each.collect::<Vec<_>>().join(",")
    }

    /// The members, in the order in which they came.
    pub fn members(&mut self) -> &mut [Member] {
        &mut self.members
    }

    /// Members are started with another program, or other flags, from now on.
    pub fn use_binary(&mut self, binary: Binary) {
        self.binary = binary;
    }

    /// Where clients reach them.
    pub fn clients(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.place.client).collect()
    }

    /// What joins them.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Starts a member's process on what it has and does not wait for it.
    pub fn launch(&mut self, at: usize) -> io::Result<()> {
        self.launch_by(at, &[])
    }

    /// The same by way of a program and its arguments that becomes the member.
    pub fn launch_by(&mut self, at: usize, by: &[String]) -> io::Result<()> {
        let member = &mut self.members[at];
        if let Some(before) = member.process.take() {
            member.said.extend(before.lines());
        }
        let launcher = [&self.network.launcher(&member.place), by].concat();
        let binary = Binary { launcher, ..self.binary.clone() };
        let flags = member.flags().into_iter().chain(binary.flags.iter().cloned());
        member.process = Some(binary.spawn(flags)?);
        Ok(())
    }

    /// Waits until a member that was launched serves.
    pub fn wait_ready(&mut self, at: usize) -> Result<(), StartError> {
        self.members[at].process.as_mut().expect("it was launched").wait_ready(WAIT_MAX)
    }

    /// kill -9.
    pub fn kill(&mut self, at: usize) -> io::Result<()> {
        self.members[at].process.as_mut().map_or(Ok(()), Process::kill)
    }

    /// SIGTERM, and waits; a member that does not end is an error.
    pub fn stop(&mut self, at: usize) -> io::Result<()> {
        let Some(process) = &mut self.members[at].process else { return Ok(()) };
        process.signal(Signal::TERM)?;
        match process.wait(STOP_MAX)? {
            Some(_) => Ok(()),
            None => Err(io::Error::new(io::ErrorKind::TimedOut, "a member did not end after SIGTERM")),
        }
    }

    /// SIGSTOP or SIGCONT.
    pub fn pause(&self, at: usize, paused: bool) -> io::Result<()> {
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        self.members[at].process.as_ref().map_or(Ok(()), |process| process.signal(signal))
    }

    /// What a member says of itself, if it does so soon.
    pub fn status(&self, at: usize) -> Option<pb::StatusResponse> {
        let mut client = Client::open(self.members[at].place.client).ok()?;
        client.conn().set_patience(STATUS_MAX).ok()?;
        client.status().ok()?.ok()
    }

    /// The one who leads by its own account, in the newest term.
    pub fn leader(&self) -> Option<usize> {
        let leads = |at: usize| {
            let status = self.status(at)?;
            let id = status.header.as_ref()?.member_id;
            (status.leader == id).then_some((status.raft_term, at))
        };
        (0..self.members.len()).filter_map(leads).max().map(|(_, at)| at)
    }

    /// Waits for a leader.
    pub fn wait_leader(&self) -> io::Result<usize> {
        let mut leader = None;
        self.wait("no member leads", || {
            leader = self.leader();
            leader.is_some()
        })?;
        Ok(leader.expect("waited for"))
    }

    /// Asks the leader `from` to hand over to `to`; whether it does is seen in who leads.
    pub fn move_leader(&self, from: usize, to: usize) -> io::Result<()> {
        let Some(header) = self.status(to).and_then(|status| status.header) else { return Ok(()) };
        let mut client = Client::open(self.members[from].place.client)?;
        let request = pb::MoveLeaderRequest { target_id: header.member_id };
        let _: Result<pb::MoveLeaderResponse, _> =
            client.call("/etcdserverpb.Maintenance/MoveLeader", &request)?;
        Ok(())
    }

    /// Waits until every member has applied `revision` and knows a leader.
    pub fn wait_applied(&self, revision: i64) -> io::Result<()> {
        for at in 0..self.members.len() {
            let name = &self.members[at].name;
            self.wait(&format!("{name} has not applied revision {revision}"), || {
                self.status(at).is_some_and(|status| {
                    status.leader != 0 && status.header.is_some_and(|header| header.revision >= revision)
                })
            })?;
        }
        Ok(())
    }

    fn wait(&self, what: &str, mut done: impl FnMut() -> bool) -> io::Result<()> {
        let deadline = Instant::now() + WAIT_MAX;
        while !done() {
            if Instant::now() >= deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{what} after {WAIT_MAX:?}")));
            }
            thread::sleep(LOOK_AGAIN);
        }
        Ok(())
    }

    /// Lowers alarms until there are none; how many there were at first.
    pub fn lower_alarms(&self) -> io::Result<usize> {
        let mut first = None;
        self.wait("there are alarms still", || {
            let count = self.leader().and_then(|at| {
                let mut client = Client::open(self.members[at].place.client).ok()?;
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

    /// Asks the leader for a change of members until it is made: a cluster refuses while it is not sure of its own
    /// health, which etcd is five seconds after any member was away.
    pub fn change<R>(&self, what: &str, mut ask: impl FnMut(&mut Client) -> Option<R>) -> io::Result<R> {
        let mut made = None;
        self.wait(what, || {
            let through = self.leader().and_then(|at| Client::open(self.members[at].place.client).ok());
            made = through.and_then(|mut client| ask(&mut client));
            made.is_some()
        })?;
        Ok(made.expect("waited for"))
    }

    /// Takes a member out; its process must end by itself. Its data is gone, its place is there for another one.
    pub fn remove(&mut self, at: usize) -> io::Result<Member> {
        let url = self.members[at].peer_url();
        // An answer may be lost after the change was made, so the list decides.
        self.change("a member was not removed", |client| {
            let list = list(client, true)?;
            let Some(member) = list.iter().find(|member| member.peer_ur_ls.contains(&url)) else {
                return Some(());
            };
            let request = pb::MemberRemoveRequest { id: member.id };
            let _: pb::MemberRemoveResponse =
                client.call("/etcdserverpb.Cluster/MemberRemove", &request).ok()?.ok()?;
            Some(())
        })?;
        let member = &mut self.members[at];
        let ended = member.process.as_mut().map(|process| process.wait(WAIT_MAX)).transpose()?;
        if ended.is_some_and(|ended| ended.is_none()) {
            let text = format!("{} was removed and did not end", member.name);
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        let member = self.members.remove(at);
        std::fs::remove_dir_all(member.dir.join("data"))?;
        Ok(member)
    }

    /// Adds a member, at the place of a removed one or at a new one, starts it with nothing, and waits until it serves.
    pub fn add(&mut self, place_of: Option<Member>) -> Result<(), StartError> {
        let at = self.admit(place_of, false)?;
        self.wait_ready(at)
    }

    /// The same for a voter or a learner, without the wait. Where it is among the members.
    pub fn admit(&mut self, place_of: Option<Member>, is_learner: bool) -> io::Result<usize> {
        let mut member = place_of.map_or_else(|| self.new_member(), Ok)?;
        let url = member.peer_url();
        self.change("a member was not added", |client| {
            if !list(client, true)?.iter().any(|member| member.peer_ur_ls.contains(&url)) {
                let request = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner };
                let _: pb::MemberAddResponse =
                    client.call("/etcdserverpb.Cluster/MemberAdd", &request).ok()?.ok()?;
            }
            Some(())
        })?;
        // The new one asks any of them who the members are, and ends if the answer is an old one.
        self.wait("a new member is not known to all", || {
            self.members.iter().all(|old| {
                let list =
                    Client::open(old.place.client).ok().and_then(|mut client| list(&mut client, false));
                list.is_some_and(|list| list.iter().any(|member| member.peer_ur_ls.contains(&url)))
            })
        })?;
        member.initial.1 = "existing";
        self.members.push(member);
        let (at, initial) = (self.members.len() - 1, self.initial_cluster());
        self.members[at].initial.0 = initial;
        self.launch(at)?;
        Ok(at)
    }

    /// Makes a learner a voter, as soon as it is far enough.
    pub fn promote(&self, at: usize) -> io::Result<()> {
        let url = self.members[at].peer_url();
        self.change("a learner was not promoted", |client| {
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

/// All members; as this one knows them unless `linearizable`.
fn list(client: &mut Client, linearizable: bool) -> Option<Vec<pb::Member>> {
    let request = pb::MemberListRequest { linearizable };
    let answer: pb::MemberListResponse =
        client.call("/etcdserverpb.Cluster/MemberList", &request).ok()?.ok()?;
    Some(answer.members)
}
