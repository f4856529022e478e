//! The few lines that a server prints instead of its informational log when it starts on a terminal.

use std::net::SocketAddr;

use net::gocompat::url::{Scheme, Url};
use tuning::profile::IoBackendKind;

use super::listeners::{BoundListener, ListenAddress};
use super::startup::Listeners;
use crate::config::Config;
use crate::conn::Schemes;
use crate::telemetry::logging::printable;
use crate::version;

/// Describes a member that has bound its `listeners` and opened its data directory.
pub(super) fn greeting(config: &Config, listeners: &Listeners, io_backend: IoBackendKind) -> String {
    let list = |listeners: &[BoundListener]| {
        listeners.iter().flat_map(|listener| urls(&listener.address)).collect::<Vec<_>>().join(", ")
    };
    let absolute = |dir| std::path::absolute(dir).as_ref().unwrap_or(dir).display().to_string();
    let rows = [
        ("Clients", list(&listeners.client)),
        ("HTTP clients", list(&listeners.client_http)),
        ("Peers", list(&listeners.peer)),
        ("Metrics", list(&listeners.metrics)),
        ("Data directory", absolute(&config.data_dir)),
        ("WAL directory", config.wal_dir.as_ref().map(absolute).unwrap_or_default()),
        ("I/O backend", io_backend.to_string()),
        ("Status page", status_page_url(config, listeners).unwrap_or_default()),
    ];
    let rows = rows.iter().filter(|(_, value)| !value.is_empty());
    let rows: String =
        rows.map(|(label, value)| format!("  {label:<16}{}\n", printable(value.as_bytes()))).collect();
    format!(
        "Kontiki {} (etcd {} API), member {}\n\n{rows}\nOnly major events, warnings and errors follow. \
         For the full log, add --log-level=info.",
        version::KONTIKI,
        config.etcd_version.release(),
        printable(config.name.as_bytes())
    )
}

/// Returns the URLs of a listener, the one with TLS first.
fn urls(listener: &ListenAddress) -> impl Iterator<Item = String> {
    let scheme = if listener.address.parse::<SocketAddr>().is_ok() { "http" } else { "unix" };
    let suffixes: &[&str] = match listener.schemes {
        Schemes::Plain => &[""],
        Schemes::Tls => &["s"],
        Schemes::Both => &["s", ""],
    };
    suffixes.iter().map(move |suffix| format!("{scheme}{suffix}://{}", listener.address))
}

/// Returns a URL of the status page that a browser can open, if there is one.
fn status_page_url(config: &Config, listeners: &Listeners) -> Option<String> {
    // An advertised URL has the name in the member's certificate, but does not lead to a separate HTTP port.
    let (advertised, listeners) = match &listeners.client_http[..] {
        [] => (&config.advertise_client_urls[..], &listeners.client[..]),
        http_only => (&[][..], http_only),
    };
    let is_usable = |url: &&Url| matches!(url.scheme(), Scheme::Http | Scheme::Https) && url.port() != "0";
    let advertised = advertised.iter().filter(is_usable).map(Url::to_string);
    let bound =
        listeners.iter().flat_map(|listener| urls(&listener.address)).filter(|url| url.starts_with("http"));
    let base = advertised.chain(bound).next()?;
    Some(format!("{}/status", base.replace("//0.0.0.0:", "//localhost:").replace("//[::]:", "//localhost:")))
}
