//! Interprets the keys and values that kube-apiserver stores.
//!
//! Below its `--etcd-prefix`, the key of an object is `RESOURCE/NAME` or `RESOURCE/NAMESPACE/NAME`. A name never has
//! a slash, but a resource may: custom resources are stored as `GROUP/RESOURCE`, where the group always has a dot,
//! and Services and Endpoints as `services/specs` and `services/endpoints`.

use bytes::Bytes;
use prost::Message;

use crate::output::printable;

/// The default `--etcd-prefix` of kube-apiserver.
pub(crate) const ROOT: &str = "/registry/";

/// Returns the start of `key` that names its resource, such as `/registry/pods/`. `root` ends with a slash.
pub(crate) fn resource_prefix<'k>(root: &str, key: &'k [u8]) -> Option<&'k [u8]> {
    let (first, mut rest) = split_level(key.strip_prefix(root.as_bytes())?)?;
    if first.contains(&b'.') || first == b"services" {
        rest = split_level(rest)?.1;
    }
    Some(&key[..key.len() - rest.len()])
}

/// If `key` is that of an object in `namespace`, returns the key without the name of the object.
pub(crate) fn namespace_prefix<'k>(root: &str, namespace: &str, key: &'k [u8]) -> Option<&'k [u8]> {
    let (level, name) = split_level(&key[resource_prefix(root, key)?.len()..])?;
    (level == namespace.as_bytes()).then(|| &key[..key.len() - name.len()])
}

fn split_level(path: &[u8]) -> Option<(&[u8], &[u8])> {
    path.iter().position(|&byte| byte == b'/').map(|slash| (&path[..slash], &path[slash + 1..]))
}

/// Kubernetes' `runtime.Unknown`, which wraps every object. This and the following types omit most fields.
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    type_meta: TypeMeta,
    #[prost(message, required, tag = "2")]
    object: Object,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message)]
struct Object {
    #[prost(message, required, tag = "1")]
    metadata: ObjectMeta,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(bytes = "bytes", optional, tag = "9")]
    deletion_timestamp: Option<Bytes>,
}

fn decode(value: &[u8]) -> Option<Envelope> {
    Envelope::decode(value.strip_prefix(b"k8s\0")?).ok()
}

/// Returns whether `value` is an object that Kubernetes is deleting together with everything in it.
pub(crate) fn is_terminating_container(value: &[u8]) -> bool {
    let kind = match decode(value) {
        Some(Envelope { type_meta, object }) => object.metadata.deletion_timestamp.map(|_| type_meta.kind),
        None => serde_json::from_slice::<serde_json::Value>(value)
            .ok()
            .filter(|object| object["metadata"]["deletionTimestamp"].is_string())
            .and_then(|object| object["kind"].as_str().map(str::to_owned)),
    };
    matches!(kind.as_deref(), Some("Namespace" | "CustomResourceDefinition"))
}

/// Describes a value that Kubernetes has encoded as protobuf or encrypted. The text is safe to print on a terminal.
pub(crate) fn describe(value: &[u8]) -> Option<String> {
    if let Some(rest) = value.strip_prefix(b"k8s:enc:") {
        let parts: Vec<&[u8]> = rest.splitn(4, |&byte| byte == b':').collect();
        let [provider, _version, name, _data] = parts[..] else { return None };
        return Some(format!("<encrypted by Kubernetes: {} {}>", printable(provider), printable(name)));
    }
    let Envelope { type_meta, object } = decode(value)?;
    let TypeMeta { api_version, kind } = type_meta;
    let ObjectMeta { name, namespace, deletion_timestamp } = object.metadata;
    let slash = if namespace.is_empty() { "" } else { "/" };
    let state = if deletion_timestamp.is_some() { ", terminating" } else { "" };
    let text = format!("{api_version} {kind} {namespace}{slash}{name}{state}");
    (!kind.is_empty()).then(|| format!("<{}>", printable(text.trim_end().as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminating_namespaces_and_resource_definitions_are_recognized_in_both_encodings() {
        for kind in ["Namespace", "CustomResourceDefinition", "Pod"] {
            for deleted in [None, Some("")] {
                let mut envelope = Envelope::default();
                envelope.type_meta.kind = kind.into();
                envelope.object.metadata.deletion_timestamp = deleted.map(Bytes::from);
                let json = serde_json::json!({ "kind": kind, "metadata": { "deletionTimestamp": deleted } });
                for value in [[b"k8s\0".to_vec(), envelope.encode_to_vec()].concat(), json.to_string().into()]
                {
                    assert_eq!(is_terminating_container(&value), kind != "Pod" && deleted.is_some());
                }
            }
        }
    }

    #[test]
    fn only_the_level_after_the_resource_is_the_namespace() {
        for (namespace, path, is_inside) in [
            ("shop", "pods/shop/", true),
            ("shop", "services/specs/shop/", true),
            ("shop", "example.com/widgets/shop/", true),
            ("shop", "pods/shop-2/", false),
            ("shop", "pods/other/", false),
            ("shop", "minions/", false),
            ("shop", "example.com/widgets/", false),
            ("widgets", "example.com/widgets/", false),
            ("specs", "services/specs/other/", false),
        ] {
            let key = format!("{ROOT}{path}shop");
            let expected = key.strip_suffix("shop").filter(|_| is_inside).map(str::as_bytes);
            assert_eq!(namespace_prefix(ROOT, namespace, key.as_bytes()), expected, "{key}");
            assert_eq!(namespace_prefix("/other/", namespace, key.as_bytes()), None);
        }
    }

    #[test]
    fn values_are_described_safely_unless_they_are_malformed() {
        let pod = |object: &[u8]| [b"k8s\0\n\x09\n\x02v1\x12\x03Pod\x12", object].concat();
        for (value, expected) in [
            (pod(b"\x0a\n\x06\n\x01a\x1a\x01b\x12\0"), Some("<v1 Pod b/a>")),
            (pod(b"\x07\n\x05\n\x01\x1b\x4a\0"), Some(r"<v1 Pod \u{1b}, terminating>")),
            (pod(b"\x07\n"), None),
            (b"k8s:enc:aescbc:v1:key\n:\xff:".into(), Some(r"<encrypted by Kubernetes: aescbc key\n>")),
            (b"k8s:enc:x".into(), None),
            (b"k8s\0".into(), None),
            (b"{}".into(), None),
        ] {
            assert_eq!(describe(&value).as_deref(), expected);
        }
    }
}
