//! A server from its configuration to its end.
//!
//! 1. Ask the host what it allows, take the ports, take the data directory: whatever can be refused is refused
//!    before anything is written.
//! 2. Open the replica, on this thread; a first start becomes a member only when all of it is durable.
//! 3. Run the state core until a signal comes.
//! 4. Drain, seal, checkpoint, and die of the signal, as etcd does.
//!
//! Two more ends come from the cluster: this member was removed from it, or it has received the whole state of another
//! one. That is installed by a start, so the process becomes a new one in its own place.

// What is cheap before the second thread.
mod preinit;

// Ports.
mod listeners;

// io_uring or not.
mod io_backend;

// A new life in the same place.
mod reexec;

// The wish to end, and the end.
pub mod signals;

// Word to systemd.
pub mod systemd;

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use engine::disk::DiskError;
use engine::disk::record::Recorder;
use engine::lease::lessor::NOTE_INTERVAL;
use engine::pager::mapping;
use engine::replica::force_new_cluster::{self, make_alone};
use engine::replica::open::{self, Opened};
use engine::replica::{self, Replica};
use engine::snapshot::transfer::install;
use engine::types::Member;
use engine::wal;
use net::grpc;
use net::http::access::Access;
use net::http::endpoints::{Port, Traffic};
use net::jwt::Jwt;
use net::service::{self, Front};
use tuning::probe::limits::{Descriptors, open_files};
use tuning::profile::Profile;

use crate::bootstrap::bootstrap;
use crate::config::flags::Failure;
use crate::config::{Allowed, Config, Security};
use crate::conn;
use crate::conn::balancer::Rota;
use crate::datadir::{DataDir, Found, Identity, LOCK_WAIT};
use crate::disk_io::{Disks, LogFiles};
use crate::runtime::Runtime;
use crate::runtime::watchdog::{self, Beat};
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::{self, Metrics};
use crate::telemetry::rate_limit::COMPLAINT_INTERVAL;
use crate::threads::frontend;
use crate::threads::replica::{Node, Parts, Verdict};
use crate::tls::{self, Door, Ends, Files, Kind};
use crate::transport::{self, Mesh};
use crate::{datadir, version};
use io_backend::Choice;
use listeners::{Bound, bind};
use net::gocompat::duration::GoDuration;
use net::gocompat::url::Url;
use preinit::prepare_process;
use reexec::{is_again, start_over};
use signals::{Signal, Signals};
use systemd::State;

/// How long clients may take to finish their calls after a signal.
const DRAIN: Duration = Duration::from_secs(2);

/// How long an orderly end may take in all.
const STOP: Duration = Duration::from_millis(4500);

/// The history in memory may take one byte in so many of what this process may have. What leaves is in the page cache,
/// as long as there is room.
const HISTORY_PART: u64 = 8;

/// A member that was removed answers the others for so long, as in etcd.
const REMOVED_STAYS: Duration = Duration::from_secs(1);

/// Looks for room on a full disk this often.
const ROOM_POLL: Duration = Duration::from_secs(2);

/// Runs a server until it ends. Does not return after a signal: the process dies of it.
pub fn run(config: Config) -> ExitCode {
    prepare_process();
    let log = match config.open_log() {
        Ok(log) => log,
        Err(failure) => {
            eprintln!("{}", failure.error());
            return ExitCode::FAILURE;
        }
    };
    config.notes.iter().for_each(|note| note.log(&log));
    let failure = match start(&config, &log) {
        Ok(end) => {
            log.flush();
            match end {
                End::Signal(signal) => signal.end_process(),
                End::Removed => return ExitCode::SUCCESS,
                End::Received => refuse(format!(
                    "the state of another member waits to be installed by a restart, which failed: {}",
                    start_over()
                )),
            }
        }
        Err(failure) => failure,
    };
    failure.log(&log);
    log.flush();
    ExitCode::FAILURE
}

/// Why a server that ran does so no more.
enum End {
    /// It was asked to end.
    Signal(Signal),
    /// It belongs to the cluster no more.
    Removed,
    /// The state of another member waits to be installed.
    Received,
}

/// What a start needs before it runs.
struct Prepared {
    opened: Opened,
    dir: DataDir,
    disks: Disks,
    log_files: LogFiles,
    runtime: Runtime,
    profile: Profile,
    cluster_id: u64,
    member_id: u64,
    /// Whom this start has joined.
    joined: Vec<Member>,
    listeners: Vec<Bound>,
    /// For pages alone; those above have none then.
    page_listeners: Vec<Bound>,
    /// Watched where the executor needs it.
    beat: Beat,
    peer_listeners: Vec<Bound>,
    metrics_listeners: Vec<Bound>,
    client_tls: Option<(Files, Ends)>,
    peer_tls: Option<(Files, Ends)>,
    jwt: Option<Arc<Jwt>>,
}

fn start(config: &Config, log: &Logger) -> Result<End, Failure> {
    let signals = Signals::install().map_err(|error| refuse(format!("no signal handlers: {error}")))?;
    let prepared = prepare(config, log, &signals)?;
    let (runtime, profile) = (prepared.runtime, prepared.profile.clone());
    let end = runtime
        .run(&profile, serve(config, log.clone(), &signals, prepared))
        .map_err(|error| refuse(format!("the executor does not start: {error}")))??;
    Ok(match (end, signals.pending()) {
        // The next life would not know of it.
        (End::Received, Some(signal)) => End::Signal(signal),
        (end, _) => end,
    })
}

fn prepare(config: &Config, log: &Logger, signals: &Signals) -> Result<Prepared, Failure> {
    tuning::probe::limits::check_open_files(open_files()).map_err(|o| refuse(o.0))?;
    let inspection = datadir::inspect(&config.data_dir, config.wal_dir.as_deref());
    let inspection = inspection.map_err(|error| refuse(error.to_string()))?;
    for stranger in &inspection.strangers {
        let (name, dir) = (stranger.to_string(), config.data_dir.display().to_string());
        log.warn("found invalid file under data directory", &[("filename", &name), ("data-dir", &dir)]);
    }
    let initialized = matches!(inspection.found, Found::Ours(_));
    config.log_start(log, initialized);
    let peer_tls = open_tls(config, &config.peer_security, "starting with peer TLS", log)?;
    let client_tls = open_tls(config, &config.client_security, "starting with client TLS", log)?;
    let jwt = open_jwt(config)?;
    let listeners = bind(&config.listen_client_urls, config)?;
    let page_listeners = bind(&config.listen_client_http_urls, config)?;
    // Before the peer port is ours: others that start now would wait for an answer from it.
    let (identity, joined) = match inspection.found {
        Found::Ours(_) => (None, Vec::new()),
        Found::Fresh | Found::Unfinished => {
            let (identity, joined) = bootstrap(config, peer_tls.as_ref().map(|(_, ends)| ends), log)?;
            (Some(identity), joined)
        }
    };
    signals.heed();
    let peer_listeners = bind(&config.listen_peer_urls, config)?;
    let metrics_listeners = bind(&config.listen_metrics_urls, config)?;
    let wal_dir = config.wal_dir.as_deref();
    let mut dir = match identity {
        None => DataDir::open(&config.data_dir, wal_dir, LOCK_WAIT),
        Some(identity) => DataDir::create(&config.data_dir, wal_dir, identity),
    }
    .map_err(|error| refuse(error.to_string()))?;
    let &Identity { cluster_id, member_id, .. } = dir.identity();
    let is_mapped = may_map(&dir, log)?;
    let driver = Choice::make(config, &dir, log)?;
    let recorder = config.record_disk.as_deref().map(record).transpose()?;
    let (root, log_dir) = (dir.path().to_owned(), dir.log_dir().to_owned());
    let disks = Disks::new(root, log_dir, recorder.clone(), config.stall_reads)
        .map_err(|error| refuse(error.to_string()))?;
    let mut settings = replica_settings(config, dir.identity(), driver.wal(config));
    settings.has_served = initialized;
    let mut goes_alone = config.force_new_cluster && initialized;
    if goes_alone && is_again() {
        // There are others again, and one of them has just sent its state.
        log.warn("--force-new-cluster was obeyed before; ignoring it", &[]);
        goes_alone = false;
    }
    let mut said = None;
    let opened = loop {
        let is_ready = if goes_alone { go_on_alone(settings.clone(), &disks, log)? } else { Ok(()) };
        goes_alone &= is_ready.is_err();
        let outcome = match is_ready {
            // It would read all of that state once more, in vain.
            Ok(()) if said.is_some() && !dir.has_room_to_install() => {
                Err(open::Error::Transfer(install::Error::NoRoom))
            }
            Ok(()) => open_replica(settings.clone(), &dir, &disks, is_mapped)?,
            Err(no_room) => Err(no_room),
        };
        match outcome {
            Ok(opened) => break opened,
            Err(_) if give_reserve(&dir, log)? => continue,
            // Its files are in the way of nobody, and the others go on.
            Err(no_room) if said.is_none_or(|at: Instant| at.elapsed() >= COMPLAINT_INTERVAL) => {
                said = Some(Instant::now());
                log.warn("waiting for room on the disk", &[("reason", &no_room.to_string())]);
            }
            Err(_) => {}
        }
        std::thread::sleep(ROOM_POLL);
        if let Some(signal) = signals.pending() {
            log.flush();
            signal.end_process();
        }
    };
    for warning in &opened.warnings {
        log.warn(warning, &[]);
    }
    if !initialized {
        dir.commit(recorder.as_ref()).map_err(|error| refuse(error.to_string()))?;
    }
    let log_files = driver.log_files(config, &dir, recorder)?;
    let Choice { runtime, profile, .. } = driver;
    let beat = match runtime {
        Runtime::Ring => watchdog::start(),
        Runtime::Portable => Ok(Beat::default()),
    }
    .map_err(|error| refuse(format!("no thread to watch the executor: {error}")))?;
    Ok(Prepared {
        opened,
        dir,
        disks,
        log_files,
        runtime,
        profile,
        cluster_id,
        member_id,
        joined,
        listeners,
        page_listeners,
        beat,
        peer_listeners,
        metrics_listeners,
        client_tls,
        peer_tls,
        jwt,
    })
}

/// What signs tokens, if they are signed.
fn open_jwt(config: &Config) -> Result<Option<Arc<Jwt>>, Failure> {
    let Some(options) = config.auth_token.strip_prefix("jwt") else { return Ok(None) };
    let seconds = |text: &str| GoDuration::parse(text).map(|ttl| ttl.to_std().as_secs());
    let jwt = Jwt::open(options.strip_prefix(',').unwrap_or(options), seconds, |path| std::fs::read(path));
    jwt.map(|jwt| Some(Arc::new(jwt))).map_err(|why| refuse(format!("--auth-token=jwt: {why}")))
}

/// Reads the files of one kind of connection, if there are any.
fn open_tls(
    config: &Config,
    security: &Security,
    starting: &str,
    log: &Logger,
) -> Result<Option<(Files, Ends)>, Failure> {
    if security.is_empty() && security.trusted_ca_file.is_empty() {
        return Ok(None);
    }
    let (files, ends) = Files::open(security, &config.tls, log).map_err(|error| refuse(error.to_string()))?;
    log.info(starting, &[("tls-info", &files.to_string()), ("cipher-suites", &config.cipher_suites)]);
    Ok(Some((files, ends)))
}

/// Begins the recording of disk operations that a test asked for.
fn record(path: &Path) -> Result<Recorder, Failure> {
    Recorder::create(path)
        .map_err(|error| refuse(format!("--kontiki-record-disk={}: {error}", path.display())))
}

/// `--force-new-cluster`: the others are gone for good. The inner error is for a disk that has no room.
fn go_on_alone(
    settings: replica::Config,
    disks: &Disks,
    log: &Logger,
) -> Result<Result<(), open::Error>, Failure> {
    let mut disk = disks.get();
    let nonce = u64::from_le_bytes(random());
    let removed = match make_alone(settings, &mut *disk, nonce, Instant::now()) {
        Err(force_new_cluster::Error::Open(error)) if error.is_full() => return Ok(Err(error)),
        removed => removed.map_err(|error| refuse(format!("--force-new-cluster: {error}")))?,
    };
    for id in removed {
        log.warn("removed a member by force", &[("removed-member-id", &format!("{id:x}"))]);
    }
    Ok(Ok(()))
}

fn replica_settings(config: &Config, identity: &Identity, wal: wal::Config) -> replica::Config {
    let &Identity { cluster_id, member_id, ref founders } = identity;
    let mut settings = replica::Config::new(cluster_id, member_id, u64::from_le_bytes(random()));
    settings.founders = founders.clone();
    settings.name = config.name.clone();
    settings.client_urls = texts(&config.advertise_client_urls);
    settings.strict_reconfig = config.strict_reconfig_check;
    settings.learners_max = u16::try_from(config.max_learners.max(0)).unwrap_or(u16::MAX);
    settings.raft.pre_vote = config.pre_vote;
    settings.comparisons = config.comparisons;
    settings.token_ttl = config.auth_token_ttl;
    settings.heartbeat = config.heartbeat;
    settings.request_timeout = config.request_timeout();
    settings.raft.election_ticks = config.election_ticks();
    settings.raft.kept_entries_max = config.snapshot_catchup_entries;
    settings.request_bytes_max = usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX);
    settings.checkpoint_entries = config.checkpoint_entries;
    settings.quota_bytes = config.quota_backend_bytes;
    settings.lease_notes = config.has_gate("LeaseCheckpoint").then_some(NOTE_INTERVAL);
    if let Some(bytes) = tuning::probe::memory::memory_bytes() {
        let share = usize::try_from(bytes / HISTORY_PART).unwrap_or(usize::MAX);
        settings.history.resident_bytes = settings.history.resident_bytes.min(share);
    }
    settings.wal = wal.for_entries(settings.request_bytes_max.saturating_add(512 << 10));
    settings
}

/// Opens the data directory; the inner error is for a disk that has no room.
fn open_replica(
    settings: replica::Config,
    dir: &DataDir,
    disks: &Disks,
    is_mapped: bool,
) -> Result<Result<Opened, open::Error>, Failure> {
    let mut disk = disks.get();
    let open_index = || File::open(dir.index_file());
    let mapping = is_mapped.then_some(&open_index as &dyn Fn() -> io::Result<File>);
    let nonce = u64::from_le_bytes(random());
    match open::open(settings, &mut *disk, mapping, nonce, Instant::now()) {
        Err(error) if error.is_full() => Ok(Err(error)),
        opened => opened.map(Ok).map_err(|error| refuse(error.to_string())),
    }
}

/// Whether the file system shows writes in mappings. Asked before anything else is written: should the disk be full, the
/// other questions find the room of the reserve.
fn may_map(dir: &DataDir, log: &Logger) -> Result<bool, Failure> {
    let ask = || {
        let scratch = tempfile::tempfile_in(dir.path());
        scratch
            .and_then(|scratch| mapping::is_coherent(&scratch))
            .map_err(|error| DiskError::new(format!("a scratch file in {}", dir.path().display()), &error))
    };
    let answer = match ask() {
        Err(error) if error.is_full() && give_reserve(dir, log)? => ask(),
        answer => answer,
    };
    match answer {
        // Then the index is opened without one.
        Err(error) if error.is_full() => Ok(false),
        answer => answer.map_err(|error| refuse(error.to_string())),
    }
}

/// Makes room on a full disk, so that clients can come and delete. False if that was done before.
fn give_reserve(dir: &DataDir, log: &Logger) -> Result<bool, Failure> {
    let given = dir.give_reserve().map_err(|error| refuse(error.to_string()))?;
    if given {
        log.warn("the disk is full; what was reserved for that is used to start", &[]);
    }
    Ok(given)
}

async fn serve(config: &Config, log: Logger, signals: &Signals, prepared: Prepared) -> Result<End, Failure> {
    // Until the end of this.
    let dir = prepared.dir;
    let (runtime, member_id) = (prepared.runtime, prepared.member_id);
    let replica: Replica = prepared.opened.replica;
    let metrics = Metrics::new(config.metrics, metrics::about(config, member_id));
    let front = Front::new(front_config(config, prepared.jwt.clone()));
    let (disks, log_files) = (prepared.disks, prepared.log_files);
    let (door, _) = tls::open(runtime, &log, Kind::Client, prepared.client_tls.clone());
    let (peer_door, dialer) = tls::open(runtime, &log, Kind::Peer, prepared.peer_tls);
    let mesh = Mesh::new(mesh_settings(config, dir.identity(), prepared.joined), dialer);
    let executors = prepared.profile.executors.value;
    let descriptors = Descriptors::of(open_files());
    let clients_max = descriptors.clients / executors as u64;
    let parts = Parts {
        runtime,
        replica,
        front,
        log: log.clone(),
        log_files,
        disks,
        metrics,
        mesh,
        clients_max,
        peeks_max: descriptors.peeks,
        bcrypt_cost: config.bcrypt_cost,
        gateway_len_max: gateway_len_max(config),
    };
    let node = Node::new(parts);
    let slow = (config.warning_apply_duration, config.warning_unary_request_duration);
    node.warn_of_slow(slow.0, slow.1);
    runtime.spawn_local(Rc::clone(&node).run_turns());
    runtime.spawn_local(Rc::clone(&node).run_clock(prepared.beat));
    runtime.spawn_local(Rc::clone(&node).run_upkeep(config.auto_compaction));
    node.ring();
    log.info(
        "starting etcd server",
        &[
            ("local-member-id", &format!("{member_id:x}")),
            ("cluster-id", &format!("{:x}", prepared.cluster_id)),
            ("replayed-entries", &prepared.opened.replayed),
        ],
    );
    // Names of sockets go when this ends.
    let mut names = Vec::new();
    for (address, _) in accept(&node, |_| Port::Peer, &peer_door, prepared.peer_listeners, &mut names)? {
        log.info("serving peer traffic", &[("address", &address)]);
    }
    if config.initial_corrupt_check
        && !prepared.opened.fresh
        && let Some(signal) = compare_at_start(&node, signals).await?
    {
        return Ok(End::Signal(signal));
    }
    let access = |tls| Access { hosts: allowed(&config.host_whitelist), tls, origins: allowed(&config.cors) };
    let traffic = if prepared.page_listeners.is_empty() { Traffic::Both } else { Traffic::Calls };
    let client_port = |tls| Port::Client(access(tls), traffic);
    let page_port = |tls| Port::Client(access(tls), Traffic::Pages);
    let page_addresses = accept(&node, page_port, &door, prepared.page_listeners, &mut names)?;
    let client_addresses = if executors > 1 {
        let addresses =
            prepared.listeners.iter().map(|bound| (bound.address.clone(), bound.is_secure)).collect();
        let part = |listeners, rota| frontend::Parts {
            runtime,
            front: front_config(config, prepared.jwt.clone()),
            log: log.clone(),
            metrics: config.metrics,
            clients_max,
            gateway_len_max: gateway_len_max(config),
            slow,
            listeners,
            rota,
            tls: prepared.client_tls.clone(),
        };
        let shares = share(prepared.listeners, executors - 1, client_port, &mut names)?;
        for (listeners, rota) in shares.into_iter().zip(Rota::of(executors - 1, Instant::now())) {
            let parts = part(listeners, rota);
            runtime.spawn_local(frontend::start_when_ready(Rc::clone(&node), parts));
        }
        log.info("clients have cores of their own", &[("count", &(executors as u64 - 1))]);
        addresses
    } else {
        accept(&node, client_port, &door, prepared.listeners, &mut names)?
    };
    let metrics_addresses = accept(&node, |_| Port::Metrics, &door, prepared.metrics_listeners, &mut names)?;
    for (address, _) in &metrics_addresses {
        log.info("serving metrics", &[("address", address)]);
    }
    let addresses = [(traffic, client_addresses), (Traffic::Pages, page_addresses)];
    runtime.spawn_local(announce(Rc::clone(&node), addresses));
    let end = loop {
        if let Some(signal) = signals.pending() {
            break End::Signal(signal);
        }
        match node.verdict() {
            Some(Verdict::Received) => {
                log.info("received the state of another member; starting over to install it", &[]);
                // Cores for clients would take their state core's end for a failure.
                node.branches.drain();
                return Ok(End::Received);
            }
            Some(Verdict::Removed) => break End::Removed,
            None => node.tick().await,
        }
    };
    match &end {
        End::Signal(signal) => log.info("received signal; shutting down", &[("signal", &signal.name())]),
        _ => {
            let error = "the member has been permanently removed from the cluster";
            log.warn("server error", &[("error", &error)]);
            log.warn("data-dir used by this member must be removed", &[]);
            // The others may still need an answer to go on without this one.
            runtime.sleep(REMOVED_STAYS).await;
        }
    }
    tell_systemd(&log, State::Stopping);
    log.info(
        "closing etcd server",
        &[("name", &config.name), ("data-dir", &config.data_dir.display().to_string())],
    );
    node.stop(DRAIN, STOP).await;
    log.info("closed etcd server", &[("name", &config.name)]);
    Ok(end)
}

/// Compares the data of this member with that of the others. A signal may come first.
async fn compare_at_start(node: &Rc<Node>, signals: &Signals) -> Result<Option<Signal>, Failure> {
    let id = format!("{:x}", node.cores.borrow().replica.member());
    node.log.info("starting initial corruption check", &[("local-member-id", &id)]);
    let outcome = Rc::new(Cell::new(None));
    let (asked, heard) = (Rc::clone(node), Rc::clone(&outcome));
    node.runtime.spawn_local(async move { heard.set(Some(asked.compare_outside().await)) });
    loop {
        if let Some(signal) = signals.pending() {
            return Ok(Some(signal));
        }
        match outcome.take() {
            // It is no member, or shall be opened again: the caller sees.
            None if node.verdict().is_some() => return Ok(None),
            None => node.tick().await,
            Some(Ok(())) => {
                let passed = "initial corruption checking passed; no corruption";
                node.log.info(passed, &[("local-member-id", &id)]);
                return Ok(None);
            }
            Some(Err(_)) => return Err(refuse(format!("{id} found data inconsistency with peers"))),
        }
    }
}

/// Says that the server is ready, once a linearizable read is answered.
async fn announce(node: Rc<Node>, addresses: [(Traffic, Vec<(String, bool)>); 2]) {
    node.catch_up().await;
    let log = &node.log;
    log.info("ready to serve client requests", &[]);
    for (traffic, addresses) in &addresses {
        for (address, is_secure) in addresses {
            let msg = match is_secure {
                true => "serving client traffic securely",
                false => "serving client traffic insecurely; this is strongly discouraged!",
            };
            log.info(msg, &[("traffic", &traffic.label()), ("address", address)]);
        }
    }
    tell_systemd(log, State::Ready);
}

/// Accepts connections on `listeners`, through `door` where they speak TLS. Gives their addresses, and whether they do.
fn accept(
    node: &Rc<Node>,
    port: impl Fn(bool) -> Port,
    door: &Door,
    listeners: Vec<Bound>,
    names: &mut Vec<listeners::Name>,
) -> Result<Vec<(String, bool)>, Failure> {
    let mut addresses = Vec::new();
    for Bound { address, listener, is_secure, name } in listeners {
        names.extend(name);
        addresses.push((address, is_secure));
        let listener = node.runtime.listen(listener).map_err(cannot_listen)?;
        let door = if is_secure { door.clone() } else { Door::plain() };
        let (node, port) = (Rc::clone(node), Rc::new(port(is_secure)));
        node.runtime.spawn_local(async move {
            while matches!(*port, Port::Client(..)) && !node.may_serve() {
                node.runtime.sleep(Duration::from_millis(5)).await;
            }
            conn::accept(node, listener, door, port).await;
        });
    }
    Ok(addresses)
}

/// The same listeners for each of `count` cores.
fn share(
    listeners: Vec<Bound>,
    count: usize,
    port: impl Fn(bool) -> Port,
    names: &mut Vec<listeners::Name>,
) -> Result<Vec<Vec<(net::listen::Listener, Port)>>, Failure> {
    let mut shares: Vec<Vec<_>> = (0..count).map(|_| Vec::new()).collect();
    for Bound { listener, is_secure, name, .. } in listeners {
        names.extend(name);
        for share in &mut shares {
            share.push((listener.try_clone().map_err(cannot_listen)?, port(is_secure)));
        }
    }
    Ok(shares)
}

fn tell_systemd(log: &Logger, state: State) {
    let socket = std::env::var("NOTIFY_SOCKET").ok();
    match systemd::notify(socket.as_deref(), state) {
        Ok(true) if matches!(state, State::Ready) => log.info("successfully notified init daemon", &[]),
        Ok(_) => {}
        Err(error) => log.warn("failed to notify init daemon", &[("error", &error.to_string())]),
    }
}

fn front_config(config: &Config, jwt: Option<Arc<Jwt>>) -> service::Config {
    let never = Duration::from_secs(u64::from(u32::MAX));
    service::Config {
        grpc: grpc::Config {
            http: net::h2::Config {
                max_concurrent_streams: config.max_concurrent_streams,
                ping_interval_min: config.keepalive.min_time,
                keepalive_interval: config.keepalive.interval.unwrap_or(never),
                keepalive_timeout: config.keepalive.timeout.unwrap_or(never),
                is_web: false,
                is_own: false,
            },
            message_len_max: usize::try_from(config.max_request_bytes)
                .unwrap_or(usize::MAX)
                .saturating_add(512 << 10),
            route: service::lookup,
        },
        ops_max: usize::try_from(config.max_txn_ops).unwrap_or(usize::MAX),
        chunk_len: config.max_request_bytes,
        version: version::ETCD.into(),
        storage_version: version::CLUSTER.into(),
        quota: config.quota_backend_bytes.map_or(0, |bytes| bytes as i64),
        clock: clock(),
        watch: engine::watch::Config {
            progress_interval: config.watch_progress_notify_interval,
            ..engine::watch::Config::default()
        },
        leader_grace: 3 * config.election,
        knows_by_certificate: config.client_security.client_cert_auth,
        jwt,
    }
}

/// A request is a third longer in JSON, for its bytes are base64, and has room for names. None without a gateway.
fn gateway_len_max(config: &Config) -> Option<usize> {
    let request_bytes_max = usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX);
    config.enable_grpc_gateway.then(|| request_bytes_max.saturating_mul(2).saturating_add(512 << 10))
}

fn mesh_settings(config: &Config, identity: &Identity, joined: Vec<Member>) -> transport::Settings {
    transport::Settings {
        cluster: identity.cluster_id,
        member: identity.member_id,
        peer_urls: texts(&config.initial_advertise_peer_urls),
        others: [identity.founders.clone(), joined].concat(),
        silence_max: 2 * config.election,
    }
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().to_owned()).collect()
}

/// What time it is. A clock that stands before 1970 is as good as one that stands then.
pub(crate) fn clock() -> service::Clock {
    let unix_seconds = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    service::Clock { at: Instant::now(), unix_seconds }
}

fn allowed(list: &Allowed) -> Vec<String> {
    match list {
        Allowed::Any => Vec::new(),
        Allowed::Only(names) => names.clone(),
    }
}

fn cannot_listen(error: io::Error) -> Failure {
    refuse(format!("a port cannot be used: {error}"))
}

fn refuse(error: impl Into<String>) -> Failure {
    Failure::start(Vec::new(), error.into())
}

/// Bytes nobody can guess.
pub fn random<const LEN: usize>() -> [u8; LEN] {
    let mut bytes = [0; LEN];
    let flags = rustix::rand::GetRandomFlags::empty();
    let filled = rustix::rand::getrandom(&mut bytes[..], flags).expect("the kernel has random bytes");
    assert_eq!(filled, bytes.len(), "short reads of so few bytes do not happen");
    bytes
}
