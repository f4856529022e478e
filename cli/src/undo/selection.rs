//! Decides which keys a restore into a cluster concerns, and reads their current versions.

use std::collections::BTreeSet;
use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use client::Connection;
use net::pb::etcdserverpb::RangeRequest;
use net::pb::mvccpb::KeyValue;

use crate::cluster::CommandError;
use crate::kubernetes::{self, namespace_prefix};
use crate::kv::{KeyRange, Pages};
use crate::output::{Progress, printable};

#[derive(Debug, Args)]
#[group(requires = "into_cluster", conflicts_with_all = OTHER_DESTINATIONS)]
#[command(group = clap::ArgGroup::new("selected").multiple(true))]
pub(super) struct Selection {
    /// Restore the keys that start with this prefix; may be repeated
    #[arg(long, group = "selected", value_parser = OsStringValueParser::new().try_map(parse_key))]
    prefix: Vec<Bytes>,

    /// Restore this one key; may be repeated
    #[arg(long, value_name = "KEY", group = "selected")]
    #[arg(value_parser = OsStringValueParser::new().try_map(parse_key))]
    exact_key: Vec<Bytes>,

    /// Restore this Kubernetes namespace and all objects in it; may be repeated
    #[arg(long, value_name = "NAME", group = "selected")]
    kubernetes_namespace: Vec<String>,

    /// The --etcd-prefix of kube-apiserver
    #[arg(long, value_name = "PREFIX", default_value = kubernetes::ROOT, requires = "kubernetes_namespace")]
    #[arg(value_parser = clap::builder::StringValueParser::new().map(|root| format!("/{root}/").replace("//", "/")))]
    kubernetes_prefix: String,
}

/// The arguments of a restore to a data directory or a file, which always restores all keys.
pub(super) const OTHER_DESTINATIONS: [&str; 3] = ["NewMemberArgs", "snapshot_file", "auto_bump_revision"];

/// An empty prefix is far more often an unset shell variable than a wish to set every key back.
fn parse_key(text: OsString) -> Result<Bytes, &'static str> {
    if text.is_empty() { Err("it must not be empty") } else { Ok(text.into_encoded_bytes().into()) }
}

impl Selection {
    /// Returns a function that tells whether a key is selected.
    pub(super) fn matcher(&self) -> impl Fn(&[u8]) -> bool {
        let exact: BTreeSet<Bytes> = self.exact_keys().collect();
        move |key| {
            exact.contains(key)
                || self.prefix.iter().any(|prefix| key.starts_with(prefix))
                || self.namespace_prefix(key).is_some()
        }
    }

    /// Returns each flag, with its value, that selects none of `keys`.
    pub(super) fn unmatched<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Vec<String> {
        let (mut prefixes, mut namespaces) = (self.prefix.clone(), self.kubernetes_namespace.clone());
        let mut exact: BTreeSet<Bytes> = self.exact_key.iter().cloned().collect();
        for key in keys {
            prefixes.retain(|prefix| !key.starts_with(prefix));
            exact.remove(key);
            namespaces.retain(|name| {
                self.namespace_key(name) != key
                    && namespace_prefix(&self.kubernetes_prefix, name, key).is_none()
            });
        }
        let flag = |name, value: &[u8]| format!("--{name} {}", printable(value));
        (prefixes.iter().map(|prefix| flag("prefix", prefix)))
            .chain(exact.iter().map(|key| flag("exact-key", key)))
            .chain(namespaces.iter().map(|name| flag("kubernetes-namespace", name.as_bytes())))
            .collect()
    }

    pub(super) fn is_of_kubernetes(&self, key: &[u8]) -> bool {
        key.starts_with(self.kubernetes_prefix.as_bytes())
    }

    fn exact_keys(&self) -> impl Iterator<Item = Bytes> {
        self.kubernetes_namespace
            .iter()
            .map(|name| self.namespace_key(name))
            .chain(self.exact_key.iter().cloned())
    }

    fn namespace_key(&self, name: &str) -> Bytes {
        format!("{}namespaces/{name}", self.kubernetes_prefix).into()
    }

    fn namespace_prefix<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        self.kubernetes_namespace.iter().find_map(|name| namespace_prefix(&self.kubernetes_prefix, name, key))
    }

    /// Returns a range that the user must be allowed to read.
    pub(super) fn first_range(&self) -> KeyRange {
        let exact = || KeyRange::single(self.exact_keys().next().expect("clap requires a selection"));
        self.prefix.first().map_or_else(exact, |prefix| KeyRange::prefix(prefix))
    }

    /// Visits the selected keys of the cluster. A key that is selected in several ways is visited several times.
    pub(super) async fn read_cluster<E: From<CommandError>>(
        &self,
        connection: &Connection,
        mut visit: impl FnMut(&KeyValue) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut prefixes: BTreeSet<Bytes> = self.prefix.iter().cloned().collect();
        if !self.kubernetes_namespace.is_empty() {
            // Only the keys reveal which resources exist. The values of other namespaces are not read.
            let root = KeyRange::prefix(self.kubernetes_prefix.as_bytes());
            let add = |kv: &KeyValue| {
                prefixes.extend(self.namespace_prefix(&kv.key).map(Bytes::copy_from_slice));
                Ok::<_, E>(())
            };
            scan(connection, RangeRequest { keys_only: true, ..root.request() }, add).await?;
        }
        let ranges = prefixes.iter().map(|prefix| KeyRange::prefix(prefix));
        for range in ranges.chain(self.exact_keys().map(KeyRange::single)) {
            scan(connection, range.request(), &mut visit).await?;
        }
        Ok(())
    }
}

async fn scan<E: From<CommandError>>(
    connection: &Connection,
    request: RangeRequest,
    mut visit: impl FnMut(&KeyValue) -> Result<(), E>,
) -> Result<(), E> {
    let mut pages = Pages::latest(connection.clone(), request);
    let (mut progress, mut done) = (Progress::new("Reading the keys of the cluster"), 0);
    while let Some(page) = pages.next().await? {
        progress.update(done, done.saturating_add_signed(page.count));
        done += page.kvs.len() as u64;
        page.kvs.iter().try_for_each(&mut visit)?;
    }
    Ok(())
}
