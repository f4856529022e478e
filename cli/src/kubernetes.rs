//! Interprets the keys and values that kube-apiserver stores.
//!
//! Below its `--etcd-prefix`, the key of an object is `RESOURCE/NAME` or `RESOURCE/NAMESPACE/NAME`. A name never has
//! a slash, but a resource may: custom resources are stored as `GROUP/RESOURCE`, where the group always has a dot,
//! and Services and Endpoints as `services/specs` and `services/endpoints`.

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;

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

/// An object with which Kubernetes deletes all the objects that belong to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Container {
    Namespace(String),
    /// The CustomResourceDefinition of a resource.
    Definition {
        group: String,
        resource: String,
    },
}

const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions/";

impl Container {
    /// Returns the containers to which the object at `key` belongs, with its Namespace first. A container belongs to
    /// itself.
    pub(crate) fn all_of(root: &str, key: &[u8]) -> Vec<Container> {
        let Some(prefix) = resource_prefix(root, key) else { return Vec::new() };
        let [resource, rest] = [&prefix[root.len()..], &key[prefix.len()..]].map(String::from_utf8_lossy);
        let definition = |group: &str, resource: &str| Container::Definition {
            group: group.to_owned(),
            resource: resource.to_owned(),
        };
        match &*resource {
            "namespaces/" => vec![Container::Namespace(rest.into())],
            DEFINITIONS => {
                Vec::from_iter(rest.split_once('.').map(|(resource, group)| definition(group, resource)))
            }
            resource => {
                let namespace = rest.split_once('/').map(|(name, _)| Container::Namespace(name.to_owned()));
                let custom = resource
                    .trim_end_matches('/')
                    .split_once('/')
                    .filter(|(group, _)| group.contains('.') && *group != "apiregistration.k8s.io");
                namespace
                    .into_iter()
                    .chain(custom.map(|(group, resource)| definition(group, resource)))
                    .collect()
            }
        }
    }

    /// Returns the key of the container itself.
    pub(crate) fn key(&self, root: &str) -> Bytes {
        match self {
            Container::Namespace(name) => format!("{root}namespaces/{name}").into(),
            Container::Definition { group, resource } => {
                format!("{root}{DEFINITIONS}{resource}.{group}").into()
            }
        }
    }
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
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(bytes = "bytes", optional, tag = "9")]
    deletion_timestamp: Option<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "13")]
    owner_references: Vec<Bytes>,
}

/// The envelope of a PersistentVolumeClaim. The second field of other objects has other types.
#[derive(Message)]
struct ClaimEnvelope {
    #[prost(message, required, tag = "2")]
    object: Claim,
}

#[derive(Message, Deserialize)]
struct Claim {
    #[prost(message, required, tag = "2")]
    spec: ClaimSpec,
}

#[derive(Message, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClaimSpec {
    #[prost(string, tag = "3")]
    volume_name: String,
}

/// The envelope of a PersistentVolume.
#[derive(Message)]
struct VolumeEnvelope {
    #[prost(message, required, tag = "2")]
    object: Volume,
}

#[derive(Message, Deserialize)]
struct Volume {
    #[prost(message, required, tag = "2")]
    spec: VolumeSpec,
}

#[derive(Message, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeSpec {
    #[prost(message, optional, tag = "4")]
    claim_ref: Option<ObjectReference>,
}

#[derive(Message, Deserialize)]
struct ObjectReference {
    #[prost(string, tag = "4")]
    uid: String,
}

/// An object in JSON, which is the encoding of custom resources.
#[derive(Deserialize)]
struct JsonObject {
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    metadata: JsonMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct JsonMeta {
    uid: Option<String>,
    deletion_timestamp: Option<IgnoredAny>,
    owner_references: Option<Vec<IgnoredAny>>,
}

const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
const ENCRYPTED_MAGIC: &[u8] = b"k8s:enc:";
/// The tag of self-described CBOR (RFC 8949, section 3.4.6).
const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";

fn decode(value: &[u8]) -> Option<Envelope> {
    Envelope::decode(value.strip_prefix(PROTOBUF_MAGIC)?).ok()
}

/// The parts of an object's metadata that decide whether it can be brought back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Metadata {
    pub(crate) uid: String,
    /// Whether the object has a `deletionTimestamp`, so that Kubernetes is deleting it.
    pub(crate) is_terminating: bool,
    /// Whether the object has owners, whose controllers create and delete it.
    pub(crate) has_owner: bool,
}

impl Metadata {
    /// Returns `None` if `value` is encrypted, or is not an object in protobuf or JSON.
    pub(crate) fn of(value: &[u8]) -> Option<Metadata> {
        if let Some(Envelope { object: Object { metadata }, .. }) = decode(value) {
            return Some(Metadata {
                uid: metadata.uid,
                is_terminating: metadata.deletion_timestamp.is_some(),
                has_owner: !metadata.owner_references.is_empty(),
            });
        }
        let JsonObject { metadata, .. } = serde_json::from_slice(value).ok()?;
        Some(Metadata {
            uid: metadata.uid.unwrap_or_default(),
            is_terminating: metadata.deletion_timestamp.is_some(),
            has_owner: metadata.owner_references.is_some_and(|owners| !owners.is_empty()),
        })
    }
}

/// Returns whether `value` is an object that Kubernetes is deleting.
pub(crate) fn is_terminating(value: &[u8]) -> bool {
    Metadata::of(value).is_some_and(|metadata| metadata.is_terminating)
}

/// The reason why the metadata of an object cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Unreadable {
    Encrypted,
    /// The object is in CBOR, or in any other encoding than protobuf and JSON.
    OtherEncoding,
}

impl Unreadable {
    /// Returns `None` if [`Metadata::of`] can read the object `value`.
    pub(crate) fn of(value: &[u8]) -> Option<Unreadable> {
        if value.starts_with(ENCRYPTED_MAGIC) {
            Some(Unreadable::Encrypted)
        } else {
            Metadata::of(value).is_none().then_some(Unreadable::OtherEncoding)
        }
    }

    /// Returns a clause that gives this reason for `objects`, such as `2 objects`.
    pub(crate) fn describe(self, objects: &str) -> String {
        match self {
            Unreadable::Encrypted => format!("Kubernetes has encrypted {objects}"),
            Unreadable::OtherEncoding => {
                format!("Kubernetes has stored {objects} in an unknown encoding, such as CBOR")
            }
        }
    }
}

/// Returns whether `value` begins like one of the binary encodings of Kubernetes, which identifies an object under any key.
pub(crate) fn has_magic(value: &[u8]) -> bool {
    [PROTOBUF_MAGIC, ENCRYPTED_MAGIC, CBOR_MAGIC].iter().any(|magic| value.starts_with(magic))
}

/// Returns whether `key` is that of an Event.
pub(crate) fn is_event(root: &str, key: &[u8]) -> bool {
    key.strip_prefix(root.as_bytes()).is_some_and(|rest| rest.starts_with(b"events/"))
}

/// Returns whether `key` is that of a PersistentVolumeClaim.
pub(crate) fn is_claim(root: &str, key: &[u8]) -> bool {
    key.strip_prefix(root.as_bytes()).is_some_and(|rest| rest.starts_with(b"persistentvolumeclaims/"))
}

/// If the PersistentVolumeClaim `value` is bound, returns the key of its PersistentVolume.
pub(crate) fn claimed_volume(root: &str, value: &[u8]) -> Option<Bytes> {
    let claim = match value.strip_prefix(PROTOBUF_MAGIC) {
        Some(envelope) => ClaimEnvelope::decode(envelope).ok()?.object,
        None => serde_json::from_slice(value).ok()?,
    };
    let name = claim.spec.volume_name;
    (!name.is_empty()).then(|| format!("{root}persistentvolumes/{name}").into())
}

/// If the PersistentVolume `value` refers to a claim, returns the UID of that claim.
pub(crate) fn bound_claim_uid(value: &[u8]) -> Option<String> {
    let volume = match value.strip_prefix(PROTOBUF_MAGIC) {
        Some(envelope) => VolumeEnvelope::decode(envelope).ok()?.object,
        None => serde_json::from_slice(value).ok()?,
    };
    Some(volume.spec.claim_ref?.uid)
}

/// Describes a value that Kubernetes has encoded as protobuf or encrypted. The text is safe to print on a terminal.
pub(crate) fn describe(value: &[u8]) -> Option<String> {
    if let Some(rest) = value.strip_prefix(ENCRYPTED_MAGIC) {
        let parts: Vec<&[u8]> = rest.splitn(4, |&byte| byte == b':').collect();
        let [provider, _version, name, _data] = parts[..] else { return None };
        return Some(format!("<encrypted by Kubernetes: {} {}>", printable(provider), printable(name)));
    }
    let Envelope { type_meta, object } = decode(value)?;
    let TypeMeta { api_version, kind } = type_meta;
    let ObjectMeta { name, namespace, deletion_timestamp, .. } = object.metadata;
    let slash = if namespace.is_empty() { "" } else { "/" };
    let state = if deletion_timestamp.is_some() { ", terminating" } else { "" };
    let text = format!("{api_version} {kind} {namespace}{slash}{name}{state}");
    (!kind.is_empty()).then(|| format!("<{}>", printable(text.trim_end().as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_read_in_both_encodings() {
        for (is_terminating, has_owner) in [(false, false), (true, false), (false, true)] {
            let (deleted, owners) = (is_terminating.then_some(""), Vec::from_iter(has_owner.then_some("")));
            let mut envelope = Envelope::default();
            envelope.object.metadata.uid = "u".into();
            envelope.object.metadata.deletion_timestamp = deleted.map(Bytes::from);
            envelope.object.metadata.owner_references = owners.iter().copied().map(Bytes::from).collect();
            let metadata =
                serde_json::json!({ "uid": "u", "deletionTimestamp": deleted, "ownerReferences": owners });
            let json = serde_json::json!({ "kind": "Pod", "metadata": metadata });
            for value in [[PROTOBUF_MAGIC, &envelope.encode_to_vec()].concat(), json.to_string().into()] {
                assert_eq!(
                    Metadata::of(&value),
                    Some(Metadata { uid: "u".into(), is_terminating, has_owner })
                );
            }
        }
        for value in ["", "1", r#"{"metadata":{"deletionTimestamp":"x"}}"#, "k8s:enc:aescbc:v1:key:data"] {
            assert_eq!(Metadata::of(value.as_bytes()), None, "{value}");
        }
    }

    #[test]
    fn only_a_bound_claim_has_a_volume() {
        for bound in [&b"k8s\0\x12\x06\x12\x04\x1a\x02pv"[..], br#"{"spec":{"volumeName":"pv"}}"#] {
            assert_eq!(claimed_volume(ROOT, bound), Some("/registry/persistentvolumes/pv".into()));
        }
        for unbound in [&b"k8s\0\x12\x04\x12\x02\x1a\0"[..], br#"{"spec":{}}"#] {
            assert_eq!(claimed_volume(ROOT, unbound), None);
        }
        assert!(is_claim(ROOT, b"/registry/persistentvolumeclaims/shop/data"));
        assert!(!is_claim(ROOT, b"/registry/pods/shop/data"));
    }

    #[test]
    fn only_a_bound_volume_has_a_claim() {
        for bound in [&b"k8s\0\x12\x07\x12\x05\x22\x03\x22\x01u"[..], br#"{"spec":{"claimRef":{"uid":"u"}}}"#]
        {
            assert_eq!(bound_claim_uid(bound).as_deref(), Some("u"));
        }
        for unbound in [&b"k8s\0\x12\x02\x12\0"[..], br#"{"spec":{}}"#] {
            assert_eq!(bound_claim_uid(unbound), None);
        }
    }

    #[test]
    fn every_value_without_metadata_is_unreadable() {
        for value in
            [&b"\xd9\xd9\xf7\xa1\x64kind\x63Pod"[..], b"kind: Pod", b"\x1f\x8b", b"k8s\0\x12\x07", b"{}", b""]
        {
            assert_eq!(Unreadable::of(value), Some(Unreadable::OtherEncoding), "{value:?}");
        }
        assert_eq!(Unreadable::of(b"k8s:enc:aescbc:v1:key:data"), Some(Unreadable::Encrypted));
        assert_eq!(Unreadable::of(br#"{"kind":"Pod","metadata":{}}"#), None);
    }

    #[test]
    fn object_belongs_to_its_namespace_and_to_the_definition_of_its_resource() {
        let (namespace, definition) = ("namespaces/shop", &*format!("{DEFINITIONS}widgets.example.com"));
        for (path, expected) in [
            ("services/specs/shop/x", &[namespace][..]),
            ("example.com/widgets/shop/x", &[namespace, definition]),
            ("example.com/widgets/x", &[definition]),
            (namespace, &[namespace]),
            (definition, &[definition]),
            ("minions/x", &[]),
            ("health", &[]),
        ] {
            let containers = Container::all_of(ROOT, format!("{ROOT}{path}").as_bytes());
            let keys: Vec<Bytes> = containers.iter().map(|container| container.key("")).collect();
            assert_eq!(keys, expected, "{path}");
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
