//! The protobuf messages of etcd's API.
//!
//! `prost` generates types for all messages from the definitions in `proto/`.
//!
//! [`wire`] implements the protobuf wire format, and [`reverse`] writes nested messages from back to front.
//! The `service` crate uses them to decode the most frequent requests without copying, and to encode
//! responses that contain stored records.

pub mod founding;
pub mod member_health;
pub mod reverse;
pub mod wire;

/// The serialized `FileDescriptorSet` of all files in `proto/`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Decodes `message` into its generated type.
///
/// # Errors
///
/// Returns [`wire::Malformed::Generated`] if the bytes are not a valid message. A `string` field must be
/// valid UTF-8.
pub fn decode<M: prost::Message + Default>(message: &[u8]) -> Result<M, wire::Malformed> {
    M::decode(message).map_err(|error| wire::Malformed::Generated(error.to_string()))
}

macro_rules! generated {
    ($(#[$doc:meta])* $module:ident, $package:literal) => {
        $(#[$doc])*
        #[allow(missing_docs, clippy::all, unused_qualifications)] // Generated code with etcd's names.
        pub mod $module {
            include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
        }
    };
}

generated!(
    /// Package `etcdserverpb`: the client API.
    etcdserverpb,
    "etcdserverpb"
);
generated!(
    /// Package `mvccpb`: key-value pairs and watch events.
    mvccpb,
    "mvccpb"
);
generated!(
    /// Package `authpb`: users, roles and permissions.
    authpb,
    "authpb"
);
generated!(
    /// Package `v3lockpb`: the lock service.
    v3lockpb,
    "v3lockpb"
);
generated!(
    /// Package `v3electionpb`: the election service.
    v3electionpb,
    "v3electionpb"
);
generated!(
    /// Package `grpc.health.v1`: the health service.
    health,
    "grpc.health.v1"
);
