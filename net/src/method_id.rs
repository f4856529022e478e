//! The identifier of a gRPC method, which `grpc` assigns to each call and `usage` passes on.

/// The number that the caller's route table assigns to a method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MethodId(pub u16);
