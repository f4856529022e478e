//! Decides which keys an undo concerns, and reads them from the cluster.

use std::collections::BTreeSet;
use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use client::Connection;
use net::pb::etcdserverpb::RangeRequest;
use net::pb::mvccpb::KeyValue;
use storage::shell;

use crate::cluster::CommandError;
use crate::kubernetes::{self, Container, namespace_prefix};
use crate::kv::{KeyRange, Pages};
use crate::output::Progress;

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("selected").multiple(true).required(true))]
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
    #[arg(long, value_name = "PREFIX", default_value = kubernetes::ROOT)]
    #[arg(value_parser = clap::builder::StringValueParser::new().map(|root| format!("/{root}/").replace("//", "/")))]
    kubernetes_prefix: String,
}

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
        flags(&prefixes, &exact, &namespaces)
    }

    /// Returns the flags that select the keys, apart from `--kubernetes-prefix`.
    pub(super) fn flags(&self) -> String {
        flags(&self.prefix, &self.exact_key, &self.kubernetes_namespace).join(" ")
    }

    /// Returns the prefix of all keys of Kubernetes, which ends with a slash.
    pub(super) fn kubernetes_root(&self) -> &str {
        &self.kubernetes_prefix
    }

    /// Returns `--kubernetes-prefix` after a space, or nothing if it has its default.
    pub(super) fn kubernetes_root_flag(&self) -> String {
        match self.kubernetes_root() {
            kubernetes::ROOT => String::new(),
            root => format!(" --kubernetes-prefix {}", shell::word(root)),
        }
    }

    /// Returns whether a selected key may be one of Kubernetes.
    pub(super) fn overlaps_kubernetes(&self) -> bool {
        let root = self.kubernetes_prefix.as_bytes();
        self.exact_keys().any(|key| key.starts_with(root))
            || self.prefix.iter().any(|prefix| prefix.starts_with(root) || root.starts_with(prefix))
    }

    pub(super) fn namespaces(&self) -> &[String] {
        &self.kubernetes_namespace
    }

    /// Returns whether one namespace is selected, and nothing else.
    pub(super) fn is_one_namespace(&self) -> bool {
        self.kubernetes_namespace.len() == 1 && self.prefix.is_empty() && self.exact_key.is_empty()
    }

    fn exact_keys(&self) -> impl Iterator<Item = Bytes> {
        self.kubernetes_namespace
            .iter()
            .map(|name| self.namespace_key(name))
            .chain(self.exact_key.iter().cloned())
    }

    pub(super) fn namespace_key(&self, name: &str) -> Bytes {
        Container::Namespace(name.to_owned()).key(&self.kubernetes_prefix)
    }

    fn namespace_prefix<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        self.kubernetes_namespace.iter().find_map(|name| namespace_prefix(&self.kubernetes_prefix, name, key))
    }

    /// Returns a range that the user must be allowed to read.
    pub(super) fn first_range(&self) -> KeyRange {
        let exact = || KeyRange::single(self.exact_keys().next().expect("clap requires a selection"));
        self.prefix.first().map_or_else(exact, |prefix| KeyRange::prefix(prefix))
    }

    /// Returns ranges that together contain each selected key once. For a namespace, they also contain other keys.
    pub(super) fn covering_ranges(&self) -> Vec<KeyRange> {
        let mut prefixes: BTreeSet<Bytes> = self.prefix.iter().cloned().collect();
        if !self.kubernetes_namespace.is_empty() {
            prefixes.insert(self.kubernetes_prefix.clone().into());
        }
        self.disjoint_ranges(prefixes)
    }

    /// Returns the ranges of `prefixes` and of the exact keys, without those that another one contains.
    fn disjoint_ranges(&self, prefixes: BTreeSet<Bytes>) -> Vec<KeyRange> {
        let mut prefixes = Vec::from_iter(prefixes);
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        let mut exact: BTreeSet<Bytes> = self.exact_keys().collect();
        exact.retain(|key| !prefixes.iter().any(|prefix| key.starts_with(prefix)));
        let ranges = prefixes.iter().map(|prefix| KeyRange::prefix(prefix));
        ranges.chain(exact.into_iter().map(KeyRange::single)).collect()
    }

    /// Visits the selected keys that the cluster has at `revision`. If that is 0, each page has the newest keys.
    pub(super) async fn read_cluster<E: From<CommandError>>(
        &self,
        connection: &Connection,
        revision: i64,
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
            scan(connection, RangeRequest { keys_only: true, revision, ..root.request() }, add).await?;
        }
        for range in self.disjoint_ranges(prefixes) {
            scan(connection, RangeRequest { revision, ..range.request() }, &mut visit).await?;
        }
        Ok(())
    }
}

fn flags<'k>(
    prefixes: &[Bytes],
    exact: impl IntoIterator<Item = &'k Bytes>,
    namespaces: &[String],
) -> Vec<String> {
    let flag = |name, value: &[u8]| format!("--{name} {}", shell::word(value));
    (prefixes.iter().map(|prefix| flag("prefix", prefix)))
        .chain(exact.into_iter().map(|key| flag("exact-key", key)))
        .chain(namespaces.iter().map(|name| flag("kubernetes-namespace", name.as_bytes())))
        .collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_that_is_selected_in_several_ways_is_in_one_range() {
        let selection = Selection {
            prefix: ["b/", "a/x/", "a/", "a/y/", "/registry/pods/"].map(Bytes::from).into(),
            exact_key: ["a/k", "c", "c"].map(Bytes::from).into(),
            kubernetes_namespace: vec!["shop".into()],
            kubernetes_prefix: kubernetes::ROOT.into(),
        };
        let starts: Vec<Bytes> = selection.covering_ranges().into_iter().map(|range| range.key).collect();
        assert_eq!(starts, ["/registry/", "a/", "b/", "c"]);
    }
}
