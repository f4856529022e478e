//! The phases of startup that run before the executor exists.
//!
//! [`prepare`] lists them in order. They use blocking calls on the main thread, and acquire everything that
//! the server needs to run: credentials, ports, the data directory and the recovered replica.

use std::collections::BTreeSet;
use std::sync::Arc;

use datadir::{DataDir, DirState, Identity, LOCK_WAIT};
use engine::replica;
use engine::replica::open::OpenedReplica;
use engine::types::Member;
use migration::import::{ImportEvent, ImportPreview, import};
use migration::rollback;
use recovery::offline::peers::read_peer_urls;
use service::jwt::{Jwt, SignError};
use storage::disk::file::FileDisk;
use storage::disk::record::Recorder;
use storage::pager::check_smallest_index_lockable;

use super::error::RunError;
use super::host_limits;
use super::import_log::log_import_event;
use super::io_backend::IoBackend;
use super::listeners::{BoundListener, bind, bind_clients};
use super::open_replica::{ReplicaOpener, supports_mmap};
use super::settings::{apply_limits, replica_config, warn_of_small_memory};
use crate::bootstrap::{ForcedMember, Join, bootstrap};
use crate::config::{Config, TlsInfo};
use crate::disk_io::{BlockingIo, WalIo};
use crate::process::reexec::{inherited_listing, was_reexeced};
use crate::process::signals::Signals;
use crate::telemetry::cluster_events::log_data_loss;
use crate::telemetry::logging::Logger;
use crate::tls::{TlsConfigs, TlsFiles};

/// The resources that startup has acquired.
pub(super) struct Prepared {
    pub credentials: Credentials,
    pub listeners: Listeners,
    /// The members of the cluster that this start has joined. Empty unless the data directory was empty and
    /// the cluster existed. The list includes this member only if it has run before.
    pub existing_members: Vec<Member>,
    /// The join that has to complete before the member is ready, if it has `--kontiki-join`.
    pub join: Option<Join>,
    pub dir: DataDir,
    pub backend: IoBackend,
    pub storage: Storage,
}

/// The TLS files and the JWT key, each of which is `None` if it is not configured.
pub(super) struct Credentials {
    pub peer_tls: Option<(TlsFiles, TlsConfigs)>,
    pub client_tls: Option<(TlsFiles, TlsConfigs)>,
    pub jwt: Option<Arc<Jwt>>,
}

/// The listening sockets, by the flag that configured them.
pub(super) struct Listeners {
    pub client: Vec<BoundListener>,
    /// From `--listen-client-http-urls`. If there are any, the `client` listeners serve only gRPC.
    pub client_http: Vec<BoundListener>,
    pub peer: Vec<BoundListener>,
    pub metrics: Vec<BoundListener>,
}

/// The recovered replica and the means to run its disk operations.
pub(super) struct Storage {
    pub opened: OpenedReplica,
    pub wal_io: WalIo,
    pub blocking_io: BlockingIo,
    /// The settings with which the replica was opened.
    pub settings: replica::Config,
    /// Whether the index file may be memory-mapped.
    pub use_mmap: bool,
}

/// The reason why a member starts with an empty data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FirstStart {
    /// The member is not known to have run before.
    NewMember,
    /// The running cluster shows that the member has run before.
    AfterDataLoss,
}

/// Runs all phases of startup that precede the event loop. A check that changes nothing also belongs in
/// `dry_run`.
pub(super) fn prepare(config: &Config, log: &Logger, signals: &Signals) -> Result<Prepared, RunError> {
    check_host(config, log)?;
    let state = inspect_data_dir(config, log)?;
    let is_initialized = matches!(state, DirState::Initialized(_) | DirState::Etcd);
    config.log_start(log, is_initialized);
    let mut credentials = load_credentials(config, log)?;
    let client = bind_clients(&config.listen_client_urls, config)?;
    let client_http = bind_clients(&config.listen_client_http_urls, config)?;

    let peer_tls = credentials.peer_tls.as_ref().map(|(_, configs)| configs);
    let mut must_ask_peers = config.force_new_cluster && is_initialized && !was_reexeced();
    if state == DirState::Etcd {
        // After an interrupted import, etcd's files may be gone. The peers are then asked once it is complete.
        if must_ask_peers
            && let Ok(etcd) =
                ImportPreview::read(&config.data_dir, config.wal_dir.as_deref(), apply_limits(config))
        {
            let local = ForcedMember::new(config, etcd.cluster_id(), etcd.member_id());
            check_may_force(&local, &etcd.peer_urls(), peer_tls, log)?;
            must_ask_peers = false;
        }
        let on_event = |event: ImportEvent<'_>| log_import_event(event, &config.data_dir, log);
        // A signal may terminate the process at any point of the import, which the next start then repeats.
        import(&config.data_dir, config.wal_dir.as_deref(), apply_limits(config), LOCK_WAIT, &on_event)
            .map_err(|error| RunError::Import(error.into()))?;
    }
    if must_ask_peers {
        let (local, peers) = read_forced_member(config)?;
        check_may_force(&local, &peers, peer_tls, log)?;
    }

    // Bootstrap comes before the peer port is bound. Otherwise members that are starting at the same time
    // would connect to that port and wait for a response.
    let mut join = Join::new(config, log);
    let (new_identity, existing_members) = if is_initialized {
        (None, Vec::new())
    } else {
        let found = match &mut join {
            Some(join) => join.enter(config, credentials.peer_tls.as_mut()),
            None => bootstrap(config, peer_tls, inherited_listing(), log),
        };
        let (identity, members) = found.map_err(RunError::Bootstrap)?;
        (Some(identity), members)
    };

    // Up to this point, a signal could safely terminate the process immediately.
    signals.enable_graceful_shutdown();
    let peer = bind(&config.listen_peer_urls, config)?;
    let metrics = bind(&config.listen_metrics_urls, config)?;
    let listeners = Listeners { client, client_http, peer, metrics };
    let mut dir = lock_data_dir(config, new_identity)?;
    let first_start = if is_initialized {
        None
    } else if existing_members.iter().any(|member| member.id == dir.identity().member_id) {
        Some(FirstStart::AfterDataLoss)
    } else {
        Some(FirstStart::NewMember)
    };
    let use_mmap = supports_mmap(&dir, log)?;
    let backend = IoBackend::select(config, &dir, log)?;
    let storage = open_storage(config, &mut dir, &backend, first_start, use_mmap, log, signals)?;
    Ok(Prepared { credentials, listeners, existing_members, join, dir, backend, storage })
}

/// Checks the limits of this process, and warns if it has too little memory.
pub(crate) fn check_host(config: &Config, log: &Logger) -> Result<(), RunError> {
    host_limits::check().map_err(RunError::HostLimit)?;
    warn_of_small_memory(config, log);
    if config.memory_mlock {
        // The size of the index is known only later, but a start that must fail should change nothing.
        check_smallest_index_lockable().map_err(RunError::CannotLock)?;
    }
    Ok(())
}

/// Returns the state of the data directory, and warns about unknown files in it.
pub(crate) fn inspect_data_dir(config: &Config, log: &Logger) -> Result<DirState, RunError> {
    let inspection =
        datadir::inspect(&config.data_dir, config.wal_dir.as_deref()).map_err(RunError::data_dir)?;
    for file in &inspection.unknown_files {
        let (name, dir) = (file.to_string(), config.data_dir.display().to_string());
        log.warn("found invalid file under data directory", &[("filename", &name), ("data-dir", &dir)]);
    }
    let member = datadir::member_dir(&config.data_dir);
    if datadir::is_refounded(&member) && !config.force_new_cluster {
        return Err(RunError::Refounded(member));
    }
    Ok(inspection.state)
}

fn load_credentials(config: &Config, log: &Logger) -> Result<Credentials, RunError> {
    Ok(Credentials {
        peer_tls: load_tls(config, &config.peer_tls, "starting with peer TLS", log)?,
        client_tls: load_tls(config, &config.client_tls, "starting with client TLS", log)?,
        jwt: load_jwt(config, log)?,
    })
}

/// Reads the TLS files that `security` names, if any, and logs `message`.
pub(crate) fn load_tls(
    config: &Config,
    security: &TlsInfo,
    message: &str,
    log: &Logger,
) -> Result<Option<(TlsFiles, TlsConfigs)>, RunError> {
    if security.is_empty() && security.trusted_ca_file.is_empty() {
        return Ok(None);
    }
    let (files, configs) =
        TlsFiles::open(security, &config.tls, log).map_err(|error| RunError::Tls(error.into()))?;
    log.info(message, &[("tls-info", &files.to_string()), ("cipher-suites", &config.cipher_suites)]);
    Ok(Some((files, configs)))
}

/// Loads the keys for tokens. Returns `None` if `--auth-token` selects simple tokens.
pub(crate) fn load_jwt(config: &Config, log: &Logger) -> Result<Option<Arc<Jwt>>, RunError> {
    let jwt = match config.auth_token.split_once(',').unwrap_or((&config.auth_token, "")) {
        ("jwt", options) => {
            Jwt::open(options, |path| std::fs::read(path)).map_err(|error| RunError::Jwt(error.into()))?
        }
        ("", _) => Jwt::disabled(),
        _ => return Ok(None),
    };
    if !jwt.unknown_options().is_empty() {
        log.warn("unknown JWT options", &[("keys", &jwt.unknown_options().to_vec())]);
    }
    match jwt.sign("", service::PasswordId::of_hash(b""), 0, 0) {
        Ok(_) | Err(SignError::VerifyOnly) => {}
        Err(error) => log.warn("no user can log in with a password", &[("error", &error.to_string())]),
    }
    Ok(Some(Arc::new(jwt)))
}

/// Returns the member in the data directory and the URLs of its peers, without changing a file.
fn read_forced_member(config: &Config) -> Result<(ForcedMember, BTreeSet<String>), RunError> {
    let dir =
        DataDir::open(&config.data_dir, config.wal_dir.as_deref(), LOCK_WAIT).map_err(RunError::data_dir)?;
    let (identity, mut disk) = (dir.identity(), FileDisk::read_only(dir.path(), dir.wal_dir()));
    let peers = read_peer_urls(&identity.offline_config(0), &mut disk)?;
    Ok((ForcedMember::new(config, identity.cluster_id, identity.member_id), peers))
}

/// Fails if `--force-new-cluster` would remove `peers` although they still form a working cluster with `local`.
fn check_may_force(
    local: &ForcedMember,
    peers: &BTreeSet<String>,
    tls: Option<&TlsConfigs>,
    log: &Logger,
) -> Result<(), RunError> {
    let found =
        local.find_working_peer(peers, tls, log).map_err(|error| RunError::ForceNewCluster(error.into()))?;
    found.map_or(Ok(()), |url| Err(RunError::ClusterIsWorking(url.to_string())))
}

/// Locks the existing data directory, or creates one for `new_identity`.
fn lock_data_dir(config: &Config, new_identity: Option<Identity>) -> Result<DataDir, RunError> {
    let wal_dir = config.wal_dir.as_deref();
    match new_identity {
        None => DataDir::open(&config.data_dir, wal_dir, LOCK_WAIT).and_then(|dir| {
            dir.restore_guard().and_then(|()| rollback::remove_unfinished(&dir)).map(|()| dir)
        }),
        Some(identity) => DataDir::create(&config.data_dir, wal_dir, identity),
    }
    .map_err(RunError::data_dir)
}

/// Recovers the replica. On a first start, this also marks the data directory as initialized.
fn open_storage(
    config: &Config,
    dir: &mut DataDir,
    backend: &IoBackend,
    first_start: Option<FirstStart>,
    use_mmap: bool,
    log: &Logger,
    signals: &Signals,
) -> Result<Storage, RunError> {
    let recorder = start_disk_recorder(config)?;
    let (data_dir, wal_dir) = (dir.path().to_owned(), dir.wal_dir().to_owned());
    let blocking_io = BlockingIo::new(data_dir, wal_dir, recorder.clone(), config.test.stall_reads)?;
    let mut settings = replica_config(config, dir.identity(), backend.wal_config(config));
    host_limits::limit_quota(&mut settings, log);
    settings.checkpoint_interval = Some(blocking_io.checkpoint_interval());
    let is_initialized = first_start.is_none();
    settings.has_served = is_initialized;
    if first_start == Some(FirstStart::AfterDataLoss) {
        log_data_loss(log, settings.member, None);
        settings.has_lost_data = true;
    }
    let opener =
        ReplicaOpener { settings, dir, data_dir: &config.data_dir, blocking_io: &blocking_io, use_mmap, log };
    let opened = opener.run(config.force_new_cluster && is_initialized, |is_full| {
        if is_full && let Some(signal) = signals.pending() {
            log.flush();
            signal.terminate_process();
        }
    })?;
    let settings = opener.settings;
    for warning in &opened.warnings {
        log.warn(warning, &[]);
    }
    if !is_initialized {
        dir.commit(recorder.as_ref()).map_err(RunError::data_dir)?;
    }
    if config.memory_mlock {
        opened.replica.store().pages().check_lockable().map_err(RunError::CannotLock)?;
    }
    let wal_io = backend.open_wal(config, dir, recorder)?;
    Ok(Storage { opened, wal_io, blocking_io, settings, use_mmap })
}

/// Starts recording all disk operations if `--kontiki-record-disk` is set. Crash tests use the recording.
fn start_disk_recorder(config: &Config) -> Result<Option<Recorder>, RunError> {
    let Some(path) = &config.test.record_disk else { return Ok(None) };
    let recorder = Recorder::create(path);
    recorder.map(Some).map_err(|error| RunError::RecordDisk { path: path.clone(), cause: error.into() })
}
