//! Reports the expiry of the certificates in use, any failure to reload them, and the connected clients whose certificates
//! need attention, to the metrics and the status endpoints. The expiries of the member's files are also logged here.

use std::sync::Arc;
use std::time::Duration;

use net::tls::connected::{CertificateFault, FaultyClient};
use net::tls::expiry::ExpiryState;
use rustls::pki_types::UnixTime;

use crate::http::StatusSource;
use crate::runtime::Runtime;
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::Metrics;
use crate::tls::{ExpiryLog, TlsAcceptor};

/// The time between two reports, which is also how long a reloaded file can take to show in them.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of clients that the status report names. The metric counts the connections of all.
const NAMED_CLIENTS_MAX: usize = 5;

/// Reports on the certificates of `acceptors`, which are those of clients and of peers, for as long as the member runs.
pub(super) async fn report_certificates(
    runtime: Runtime,
    acceptors: [TlsAcceptor; 2],
    log: Logger,
    metrics: Arc<Metrics>,
    status: Arc<StatusSource>,
) {
    let mut warnings = ExpiryLog::default();
    loop {
        let now = UnixTime::now().as_secs();
        let mut expiries: Vec<_> = acceptors.iter().flat_map(TlsAcceptor::expiries).collect();
        // Several flags can name one file.
        expiries.sort_by_key(|expiry| (expiry.file.clone(), expiry.not_after_unix_seconds));
        expiries.dedup_by(|a, b| a.file == b.file);
        warnings.observe(now, &expiries, &log);
        for expiry in &expiries {
            let (file, is_expiring) = ([&expiry.file], expiry.state(now) != ExpiryState::Valid);
            metrics.certificate_expiration.with_label_values(&file).set(expiry.not_after_unix_seconds as f64);
            metrics.certificate_expiring.with_label_values(&file).set(f64::from(u8::from(is_expiring)));
        }
        status.set_certificates(expiries);
        report_reload_errors(&acceptors, &metrics, &status);
        if let Some(clients) = acceptors[0].faulty_clients().await {
            report_clients(&clients, &metrics, &status);
        }
        runtime.sleep(INTERVAL).await;
    }
}

fn report_clients(clients: &[FaultyClient], metrics: &Metrics, status: &StatusSource) {
    status.set_faulty_clients(clients.iter().take(NAMED_CLIENTS_MAX).cloned().collect());
    for fault in CertificateFault::ALL {
        let connections =
            clients.iter().filter(|client| client.fault == fault).map(|client| client.connections);
        metrics
            .faulty_client_connections
            .with_label_values(&[fault.name()])
            .set(connections.sum::<u64>() as f64);
    }
}

fn report_reload_errors(acceptors: &[TlsAcceptor; 2], metrics: &Metrics, status: &StatusSource) {
    let errors = acceptors.each_ref().map(TlsAcceptor::reload_error);
    let mut distinct: Vec<String> = errors.iter().flatten().cloned().collect();
    // Clients and peers can use the same files.
    distinct.dedup();
    status.set_tls_reload_errors(distinct);
    for (index, kind) in ["client", "peer"].into_iter().enumerate() {
        if acceptors[index].configs().is_some() {
            let is_failing = errors[index].is_some();
            metrics.tls_reload_failing.with_label_values(&[kind]).set(f64::from(u8::from(is_failing)));
        }
    }
}
