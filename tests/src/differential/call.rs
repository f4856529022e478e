//! Represents calls and their outcomes as values that can be compared between etcd and Kontiki.
//!
//! Each server chooses its own member IDs, terms, addresses and tokens. A [`Normalizer`] replaces them with
//! server-independent placeholders in responses, and fills in the real values in requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use prost::Message;

use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::grpc::health::v1 as health;
use crate::harness::proto::{v3electionpb as election, v3lockpb as lock};
use crate::harness::wire::{Request, Status, StreamEnd, StreamResponse, messages};

use super::ties::normalize_ties;

/// A placeholder in a request for the ID of the member that receives the request.
pub const OWN_ID: u64 = u64::MAX;

/// A placeholder in a request for the ID of the most recently added member.
pub const ADDED_ID: u64 = u64::MAX - 1;

macro_rules! calls {
    ($($name:ident: $request:ty => $response:ty = $path:literal,)*) => {
        /// An RPC together with its request message.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "the names come from the etcd API")]
        pub enum Call {
            $($name($request),)*
        }

        /// The response message of the [`Call`] variant with the same name.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "the names come from the etcd API")]
        pub enum Reply {
            $($name($response),)*
        }

        impl Call {
            /// Returns the gRPC method path.
            pub fn path(&self) -> &'static str {
                match self { $(Call::$name(_) => $path,)* }
            }

            /// Returns the name of the variant, for reports.
            pub fn name(&self) -> &'static str {
                match self { $(Call::$name(_) => stringify!($name),)* }
            }

            /// Returns the request message in protobuf encoding.
            pub fn encode(&self) -> Vec<u8> {
                match self { $(Call::$name(request) => request.encode_to_vec(),)* }
            }

            fn decode(&self, bytes: &[u8]) -> Result<Reply, prost::DecodeError> {
                match self { $(Call::$name(_) => <$response>::decode(bytes).map(Reply::$name),)* }
            }
        }

        impl Reply {
            /// Decodes a response of the method at `path`. Returns `None` if the method is unknown or the
            /// bytes are malformed.
            fn decode_for_path(path: &str, bytes: &[u8]) -> Option<Reply> {
                match path {
                    $($path => <$response>::decode(bytes).ok().map(Reply::$name),)*
                    _ => None,
                }
            }

            fn encode(&self) -> Vec<u8> {
                match self { $(Reply::$name(response) => response.encode_to_vec(),)* }
            }
        }

        $(impl From<$request> for Call {
            fn from(request: $request) -> Call {
                Call::$name(request)
            }
        })*
    };
}

calls! {
    Range: pb::RangeRequest => pb::RangeResponse = "/etcdserverpb.KV/Range",
    Put: pb::PutRequest => pb::PutResponse = "/etcdserverpb.KV/Put",
    Delete: pb::DeleteRangeRequest => pb::DeleteRangeResponse = "/etcdserverpb.KV/DeleteRange",
    Txn: pb::TxnRequest => pb::TxnResponse = "/etcdserverpb.KV/Txn",
    Compact: pb::CompactionRequest => pb::CompactionResponse = "/etcdserverpb.KV/Compact",
    Watch: pb::WatchRequest => pb::WatchResponse = "/etcdserverpb.Watch/Watch",
    LeaseGrant: pb::LeaseGrantRequest => pb::LeaseGrantResponse = "/etcdserverpb.Lease/LeaseGrant",
    LeaseRevoke: pb::LeaseRevokeRequest => pb::LeaseRevokeResponse = "/etcdserverpb.Lease/LeaseRevoke",
    LeaseKeepAlive: pb::LeaseKeepAliveRequest => pb::LeaseKeepAliveResponse = "/etcdserverpb.Lease/LeaseKeepAlive",
    LeaseTimeToLive: pb::LeaseTimeToLiveRequest => pb::LeaseTimeToLiveResponse = "/etcdserverpb.Lease/LeaseTimeToLive",
    LeaseLeases: pb::LeaseLeasesRequest => pb::LeaseLeasesResponse = "/etcdserverpb.Lease/LeaseLeases",
    Alarm: pb::AlarmRequest => pb::AlarmResponse = "/etcdserverpb.Maintenance/Alarm",
    Status: pb::StatusRequest => pb::StatusResponse = "/etcdserverpb.Maintenance/Status",
    HashKv: pb::HashKvRequest => pb::HashKvResponse = "/etcdserverpb.Maintenance/HashKV",
    Defragment: pb::DefragmentRequest => pb::DefragmentResponse = "/etcdserverpb.Maintenance/Defragment",
    Downgrade: pb::DowngradeRequest => pb::DowngradeResponse = "/etcdserverpb.Maintenance/Downgrade",
    MoveLeader: pb::MoveLeaderRequest => pb::MoveLeaderResponse = "/etcdserverpb.Maintenance/MoveLeader",
    MemberAdd: pb::MemberAddRequest => pb::MemberAddResponse = "/etcdserverpb.Cluster/MemberAdd",
    MemberRemove: pb::MemberRemoveRequest => pb::MemberRemoveResponse = "/etcdserverpb.Cluster/MemberRemove",
    MemberUpdate: pb::MemberUpdateRequest => pb::MemberUpdateResponse = "/etcdserverpb.Cluster/MemberUpdate",
    MemberPromote: pb::MemberPromoteRequest => pb::MemberPromoteResponse = "/etcdserverpb.Cluster/MemberPromote",
    MemberList: pb::MemberListRequest => pb::MemberListResponse = "/etcdserverpb.Cluster/MemberList",
    Authenticate: pb::AuthenticateRequest => pb::AuthenticateResponse = "/etcdserverpb.Auth/Authenticate",
    AuthEnable: pb::AuthEnableRequest => pb::AuthEnableResponse = "/etcdserverpb.Auth/AuthEnable",
    AuthDisable: pb::AuthDisableRequest => pb::AuthDisableResponse = "/etcdserverpb.Auth/AuthDisable",
    AuthStatus: pb::AuthStatusRequest => pb::AuthStatusResponse = "/etcdserverpb.Auth/AuthStatus",
    UserAdd: pb::AuthUserAddRequest => pb::AuthUserAddResponse = "/etcdserverpb.Auth/UserAdd",
    UserGet: pb::AuthUserGetRequest => pb::AuthUserGetResponse = "/etcdserverpb.Auth/UserGet",
    UserList: pb::AuthUserListRequest => pb::AuthUserListResponse = "/etcdserverpb.Auth/UserList",
    UserDelete: pb::AuthUserDeleteRequest => pb::AuthUserDeleteResponse = "/etcdserverpb.Auth/UserDelete",
    UserChangePassword: pb::AuthUserChangePasswordRequest => pb::AuthUserChangePasswordResponse = "/etcdserverpb.Auth/UserChangePassword",
    UserGrantRole: pb::AuthUserGrantRoleRequest => pb::AuthUserGrantRoleResponse = "/etcdserverpb.Auth/UserGrantRole",
    UserRevokeRole: pb::AuthUserRevokeRoleRequest => pb::AuthUserRevokeRoleResponse = "/etcdserverpb.Auth/UserRevokeRole",
    RoleAdd: pb::AuthRoleAddRequest => pb::AuthRoleAddResponse = "/etcdserverpb.Auth/RoleAdd",
    RoleGet: pb::AuthRoleGetRequest => pb::AuthRoleGetResponse = "/etcdserverpb.Auth/RoleGet",
    RoleList: pb::AuthRoleListRequest => pb::AuthRoleListResponse = "/etcdserverpb.Auth/RoleList",
    RoleDelete: pb::AuthRoleDeleteRequest => pb::AuthRoleDeleteResponse = "/etcdserverpb.Auth/RoleDelete",
    RoleGrantPermission: pb::AuthRoleGrantPermissionRequest => pb::AuthRoleGrantPermissionResponse = "/etcdserverpb.Auth/RoleGrantPermission",
    RoleRevokePermission: pb::AuthRoleRevokePermissionRequest => pb::AuthRoleRevokePermissionResponse = "/etcdserverpb.Auth/RoleRevokePermission",
    Lock: lock::LockRequest => lock::LockResponse = "/v3lockpb.Lock/Lock",
    Unlock: lock::UnlockRequest => lock::UnlockResponse = "/v3lockpb.Lock/Unlock",
    Campaign: election::CampaignRequest => election::CampaignResponse = "/v3electionpb.Election/Campaign",
    Proclaim: election::ProclaimRequest => election::ProclaimResponse = "/v3electionpb.Election/Proclaim",
    Leader: election::LeaderRequest => election::LeaderResponse = "/v3electionpb.Election/Leader",
    Resign: election::ResignRequest => election::ResignResponse = "/v3electionpb.Election/Resign",
    Health: health::HealthCheckRequest => health::HealthCheckResponse = "/grpc.health.v1.Health/Check",
}

impl Call {
    /// Builds the HTTP/2 request for one server, replacing placeholders with that server's IDs and addresses
    /// and adding the current user's token.
    pub fn request(&self, normalizer: &Normalizer) -> Request {
        let id = |id: u64| match id {
            OWN_ID => normalizer.own_id,
            ADDED_ID => normalizer.added_id,
            id => id,
        };
        let urls = |urls: &[String]| urls.iter().map(|url| normalizer.resolve_addresses(url)).collect();
        let mut call = self.clone();
        match &mut call {
            Call::Alarm(request) => request.member_id = id(request.member_id),
            Call::MoveLeader(request) => request.target_id = id(request.target_id),
            Call::MemberAdd(request) => request.peer_ur_ls = urls(&request.peer_ur_ls),
            Call::MemberRemove(request) => request.id = id(request.id),
            Call::MemberPromote(request) => request.id = id(request.id),
            Call::MemberUpdate(request) => {
                request.id = id(request.id);
                request.peer_ur_ls = urls(&request.peer_ur_ls);
            }
            _ => {}
        }
        let request = Request::grpc(self.path(), &call.encode());
        match &normalizer.current_user {
            Some(user) => request.with("token", normalizer.token(user).unwrap_or("no token")),
            None => request,
        }
    }
}

/// The result of a call, in a form that can be compared between servers.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The call succeeded.
    Reply {
        /// The response message, after normalization.
        reply: Box<Reply>,
        /// Whether re-encoding the message reproduces the received bytes. It is false if they contain unknown
        /// fields or fields in an unusual order.
        canonical: bool,
    },
    /// The call failed with a gRPC status.
    Error(Status),
    /// The call failed below the gRPC level: a missing status, an unusual frame sequence, a reset stream, an
    /// undecodable response or a lost connection.
    Broken(String),
}

impl Outcome {
    /// Decodes and normalizes the response to a unary `call`.
    ///
    /// If the response contains an auth token, the token is stored in `normalizer` and only its format is
    /// compared.
    pub fn read(call: &Call, raw: &StreamResponse, normalizer: &mut Normalizer) -> Outcome {
        match Outcome::parse(call, raw) {
            Ok((mut reply, canonical)) => {
                if let (Call::Authenticate(request), Reply::Authenticate(reply)) = (call, &mut reply) {
                    let shape =
                        reply.token.split_once('.').map(|(letters, _)| format!("{} letters", letters.len()));
                    let token = std::mem::replace(&mut reply.token, shape.unwrap_or_default());
                    normalizer.tokens.insert(request.name.clone(), token);
                }
                normalizer.normalize(&mut reply);
                normalize_ties(call, &mut reply);
                Outcome::Reply { reply: Box::new(reply), canonical }
            }
            Err(outcome) => outcome,
        }
    }

    fn parse(call: &Call, raw: &StreamResponse) -> Result<(Reply, bool), Outcome> {
        let broken = |text: String| Outcome::Broken(text);
        if raw.end != StreamEnd::Stream {
            return Err(broken(format!("{:?} after {}", raw.end, raw.shape)));
        }
        let status = raw.status().ok_or_else(|| broken(format!("no grpc-status: {:?}", raw.blocks)))?;
        let shape = if status.code == 0 { "HEADERS DATA HEADERS+END" } else { "HEADERS+END" };
        if raw.shape != shape {
            return Err(broken(format!("expected the frames {shape}, got {}, with {status:?}", raw.shape)));
        }
        if status.code != 0 {
            return Err(Outcome::Error(status));
        }
        let messages = raw.messages().map_err(|error| broken(error.to_string()))?;
        let [message] = messages.as_slice() else {
            return Err(broken(format!("expected one message, got {}", messages.len())));
        };
        let reply = call.decode(&message.bytes).map_err(|error| broken(error.to_string()))?;
        let canonical = reply.encode() == message.bytes;
        Ok((reply, canonical))
    }

    /// Decodes and normalizes one message of a streaming response to `call`.
    pub fn from_stream_message(call: &Call, bytes: &[u8], normalizer: &mut Normalizer) -> Outcome {
        match call.decode(bytes) {
            Ok(mut reply) => {
                let canonical = reply.encode() == bytes;
                normalizer.normalize(&mut reply);
                Outcome::Reply { reply: Box::new(reply), canonical }
            }
            Err(error) => Outcome::Broken(error.to_string()),
        }
    }

    /// Returns the response message if the call succeeded.
    pub fn reply(&self) -> Option<&Reply> {
        match self {
            Outcome::Reply { reply, .. } => Some(reply),
            Outcome::Error(_) | Outcome::Broken(_) => None,
        }
    }

    /// Returns whether the call failed with the gRPC status `code` and `message`.
    pub fn is_error(&self, code: i32, message: &str) -> bool {
        matches!(self, Outcome::Error(status) if status.code == code && status.message == message)
    }

    /// Returns the revision in the response header, if the call succeeded and the response has a header.
    pub fn revision(&self) -> Option<i64> {
        let Outcome::Reply { reply, .. } = self else { return None };
        let header = match &**reply {
            Reply::Range(r) => &r.header,
            Reply::Put(r) => &r.header,
            Reply::Delete(r) => &r.header,
            Reply::Txn(r) => &r.header,
            Reply::Compact(r) => &r.header,
            Reply::Watch(r) => &r.header,
            Reply::LeaseGrant(r) => &r.header,
            Reply::LeaseRevoke(r) => &r.header,
            Reply::LeaseKeepAlive(r) => &r.header,
            Reply::LeaseTimeToLive(r) => &r.header,
            Reply::LeaseLeases(r) => &r.header,
            Reply::Alarm(r) => &r.header,
            Reply::Status(r) => &r.header,
            Reply::HashKv(r) => &r.header,
            Reply::Defragment(r) => &r.header,
            Reply::Downgrade(r) => &r.header,
            Reply::MoveLeader(r) => &r.header,
            Reply::MemberAdd(r) => &r.header,
            Reply::MemberRemove(r) => &r.header,
            Reply::MemberUpdate(r) => &r.header,
            Reply::MemberPromote(r) => &r.header,
            Reply::MemberList(r) => &r.header,
            Reply::Authenticate(r) => &r.header,
            Reply::AuthEnable(r) => &r.header,
            Reply::AuthDisable(r) => &r.header,
            Reply::AuthStatus(r) => &r.header,
            Reply::UserAdd(r) => &r.header,
            Reply::UserGet(r) => &r.header,
            Reply::UserList(r) => &r.header,
            Reply::UserDelete(r) => &r.header,
            Reply::UserChangePassword(r) => &r.header,
            Reply::UserGrantRole(r) => &r.header,
            Reply::UserRevokeRole(r) => &r.header,
            Reply::RoleAdd(r) => &r.header,
            Reply::RoleGet(r) => &r.header,
            Reply::RoleList(r) => &r.header,
            Reply::RoleDelete(r) => &r.header,
            Reply::RoleGrantPermission(r) => &r.header,
            Reply::RoleRevokePermission(r) => &r.header,
            Reply::Lock(r) => &r.header,
            Reply::Unlock(r) => &r.header,
            Reply::Campaign(r) => &r.header,
            Reply::Proclaim(r) => &r.header,
            Reply::Leader(r) => &r.header,
            Reply::Resign(r) => &r.header,
            Reply::Health(_) => &None,
        };
        header.as_ref().map(|header| header.revision)
    }
}

/// The result of a possibly malformed request, including its HTTP/2 framing and headers.
#[derive(Clone, Debug, PartialEq)]
pub struct RawOutcome {
    /// The sequence of frame types, such as `HEADERS DATA HEADERS+END`.
    pub shape: String,
    /// The way in which the stream ended.
    pub end: StreamEnd,
    /// The header blocks. The fields of each are sorted, because their order is not significant (RFC 9110
    /// §5.3). Sorting keeps pseudo-headers first.
    pub blocks: Vec<Vec<(String, String)>>,
    /// The response body.
    pub body: RawBody,
}

/// The body of a [`RawOutcome`], decoded if possible.
#[derive(Clone, Debug, PartialEq)]
pub enum RawBody {
    /// A sequence of gRPC messages, each with its compressed flag.
    Replies(Vec<(bool, Reply)>),
    /// A body that cannot be decoded as responses of the requested method.
    Bytes(Bytes),
}

impl RawOutcome {
    /// Decodes and normalizes the response to a request for `path`.
    pub fn read(path: &str, raw: StreamResponse, normalizer: &mut Normalizer) -> RawOutcome {
        let StreamResponse { mut blocks, shape, end, .. } = raw;
        let replies = messages(&raw.body).ok().and_then(|messages| {
            let reply = |message: crate::harness::wire::Message| {
                let mut reply = Reply::decode_for_path(path, &message.bytes)?;
                normalizer.normalize(&mut reply);
                Some((message.compressed, reply))
            };
            messages.into_iter().map(reply).collect()
        });
        blocks.iter_mut().for_each(|block| block.sort());
        let body = replies.map_or_else(|| RawBody::Bytes(raw.body.into()), RawBody::Replies);
        RawOutcome { shape, end, blocks, body }
    }
}

/// Replaces the values that a server chooses for itself with server-independent placeholders.
///
/// IDs and terms are numbered in order of first appearance, and addresses become names such as `PEER-1`.
/// Two servers therefore compare equal if they use their own values in the same places.
#[derive(Clone, Debug, Default)]
pub struct Normalizer {
    ids: BTreeMap<u64, u64>,
    terms: BTreeMap<u64, u64>,
    /// Each address with its placeholder. No placeholder may contain another, because they are replaced as
    /// plain text. Only the URLs of a server with TLS do, and they come first.
    addresses: Vec<(String, &'static str)>,
    own_id: u64,
    added_id: u64,
    /// The most recent auth token of each user.
    tokens: BTreeMap<String, String>,
    /// The user whose token is sent with each call, or `None` to send no token.
    pub current_user: Option<String>,
    /// Whether the remaining TTL of a lease is compared exactly. If not, all values between one second and
    /// the granted TTL are equivalent, because the exact value depends on how quickly the calls were made.
    pub exact_ttls: bool,
}

impl Normalizer {
    /// Creates a normalizer for a server with these client and peer addresses.
    pub fn new(client: SocketAddr, peer: SocketAddr) -> Normalizer {
        let addresses = vec![(client.to_string(), "CLIENT-1"), (peer.to_string(), "PEER-1")];
        Normalizer { addresses, ..Normalizer::default() }
    }

    /// Registers the addresses of a second member that has joined the server's cluster.
    pub fn add_server(&mut self, client: SocketAddr, peer: SocketAddr) {
        self.addresses.extend([(client.to_string(), "CLIENT-2"), (peer.to_string(), "PEER-2")]);
    }

    /// Gives the `https` URLs of all registered addresses the placeholders of a server without TLS.
    pub fn hide_tls(&mut self) {
        for name in ["http://CLIENT-1", "http://PEER-1", "http://CLIENT-2", "http://PEER-2"] {
            let found = self.addresses.iter().find(|(_, placeholder)| name.ends_with(placeholder));
            if let Some((address, _)) = found.filter(|(_, placeholder)| *placeholder != name) {
                self.addresses.insert(0, (format!("https://{address}"), name));
            }
        }
    }

    /// Returns the most recent token of `user`, if that user has authenticated.
    pub fn token(&self, user: &str) -> Option<&str> {
        self.tokens.get(user).map(String::as_str)
    }

    /// Forgets the tokens of all users.
    pub fn forget_tokens(&mut self) {
        self.tokens.clear();
    }

    /// Replaces the address placeholders in `text` with the server's real addresses.
    fn resolve_addresses(&self, text: &str) -> String {
        self.addresses.iter().fold(text.to_owned(), |text, (address, name)| text.replace(name, address))
    }

    /// Replaces the server's addresses and IDs in `text` with their placeholders.
    pub fn normalize_text(&self, text: &str) -> String {
        let named =
            self.addresses.iter().fold(text.to_owned(), |text, (address, name)| text.replace(address, name));
        self.ids.iter().fold(named, |text, (id, name)| text.replace(&id.to_string(), &format!("ID{name}")))
    }

    fn normalize(&mut self, reply: &mut Reply) {
        match reply {
            Reply::Range(r) => self.normalize_header(&mut r.header),
            Reply::Put(r) => self.normalize_header(&mut r.header),
            Reply::Delete(r) => self.normalize_header(&mut r.header),
            Reply::Txn(r) => self.normalize_txn(r),
            Reply::Compact(r) => self.normalize_header(&mut r.header),
            Reply::Watch(r) => self.normalize_header(&mut r.header),
            Reply::LeaseGrant(r) => {
                self.normalize_header(&mut r.header);
                // Test cases choose lease IDs below 2^40. A larger ID was chosen by the server, so it differs
                // between the servers and is replaced with a constant.
                if r.id > 1 << 40 {
                    r.id = 1 << 40;
                }
            }
            Reply::LeaseRevoke(r) => self.normalize_header(&mut r.header),
            Reply::LeaseKeepAlive(r) => self.normalize_header(&mut r.header),
            Reply::LeaseTimeToLive(r) => {
                self.normalize_header(&mut r.header);
                // etcd returns the keys in map iteration order.
                r.keys.sort();
                if !self.exact_ttls && (1..=r.granted_ttl).contains(&r.ttl) {
                    r.ttl = r.granted_ttl;
                }
            }
            Reply::LeaseLeases(r) => self.normalize_header(&mut r.header),
            Reply::Alarm(r) => {
                self.normalize_header(&mut r.header);
                r.alarms.iter_mut().for_each(|alarm| self.normalize_id(&mut alarm.member_id));
                // etcd returns the alarms in map iteration order.
                r.alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
            }
            Reply::Status(r) => self.normalize_status(r),
            Reply::HashKv(r) => self.normalize_header(&mut r.header),
            Reply::Defragment(r) => self.normalize_header(&mut r.header),
            Reply::Downgrade(r) => self.normalize_header(&mut r.header),
            Reply::MoveLeader(r) => self.normalize_header(&mut r.header),
            Reply::MemberAdd(r) => {
                self.normalize_header(&mut r.header);
                if let Some(member) = &mut r.member {
                    self.added_id = member.id;
                    self.normalize_member(member);
                }
                self.normalize_members(&mut r.members);
            }
            Reply::MemberRemove(pb::MemberRemoveResponse { header, members })
            | Reply::MemberUpdate(pb::MemberUpdateResponse { header, members })
            | Reply::MemberPromote(pb::MemberPromoteResponse { header, members })
            | Reply::MemberList(pb::MemberListResponse { header, members }) => {
                self.normalize_header(header);
                self.normalize_members(members);
            }
            Reply::Authenticate(r) => self.normalize_header(&mut r.header),
            Reply::AuthEnable(r) => self.normalize_header(&mut r.header),
            Reply::AuthDisable(r) => self.normalize_header(&mut r.header),
            Reply::AuthStatus(r) => self.normalize_header(&mut r.header),
            Reply::UserAdd(r) => self.normalize_header(&mut r.header),
            Reply::UserGet(r) => self.normalize_header(&mut r.header),
            Reply::UserList(r) => self.normalize_header(&mut r.header),
            Reply::UserDelete(r) => self.normalize_header(&mut r.header),
            Reply::UserChangePassword(r) => self.normalize_header(&mut r.header),
            Reply::UserGrantRole(r) => self.normalize_header(&mut r.header),
            Reply::UserRevokeRole(r) => self.normalize_header(&mut r.header),
            Reply::RoleAdd(r) => self.normalize_header(&mut r.header),
            Reply::RoleGet(r) => self.normalize_header(&mut r.header),
            Reply::RoleList(r) => self.normalize_header(&mut r.header),
            Reply::RoleDelete(r) => self.normalize_header(&mut r.header),
            Reply::RoleGrantPermission(r) => self.normalize_header(&mut r.header),
            Reply::RoleRevokePermission(r) => self.normalize_header(&mut r.header),
            Reply::Lock(r) => self.normalize_header(&mut r.header),
            Reply::Unlock(r) => self.normalize_header(&mut r.header),
            Reply::Campaign(r) => self.normalize_header(&mut r.header),
            Reply::Proclaim(r) => self.normalize_header(&mut r.header),
            Reply::Leader(r) => self.normalize_header(&mut r.header),
            Reply::Resign(r) => self.normalize_header(&mut r.header),
            Reply::Health(_) => {}
        }
    }

    fn normalize_header(&mut self, header: &mut Option<pb::ResponseHeader>) {
        let Some(header) = header else { return };
        if header.member_id != 0 {
            self.own_id = header.member_id;
        }
        self.normalize_id(&mut header.cluster_id);
        self.normalize_id(&mut header.member_id);
        renumber(&mut self.terms, &mut header.raft_term);
    }

    fn normalize_id(&mut self, id: &mut u64) {
        renumber(&mut self.ids, id);
    }

    fn normalize_txn(&mut self, response: &mut pb::TxnResponse) {
        use pb::response_op::Response;
        self.normalize_header(&mut response.header);
        for op in &mut response.responses {
            match &mut op.response {
                Some(Response::ResponseRange(r)) => self.normalize_header(&mut r.header),
                Some(Response::ResponsePut(r)) => self.normalize_header(&mut r.header),
                Some(Response::ResponseDeleteRange(r)) => self.normalize_header(&mut r.header),
                Some(Response::ResponseTxn(r)) => self.normalize_txn(r),
                None => {}
            }
        }
    }

    /// Normalizes a status response. Database sizes and Raft indexes differ between servers, so the
    /// comparison only checks whether they are zero.
    fn normalize_status(&mut self, response: &mut pb::StatusResponse) {
        self.normalize_header(&mut response.header);
        self.normalize_id(&mut response.leader);
        renumber(&mut self.terms, &mut response.raft_term);
        for size in [&mut response.db_size, &mut response.db_size_in_use] {
            *size = (*size).min(1);
        }
        for index in [&mut response.raft_index, &mut response.raft_applied_index] {
            *index = (*index).min(1);
        }
        // Some builds of etcd 3.7 put two spaces between the fields of an alarm.
        response.errors =
            response.errors.iter().map(|text| self.normalize_text(text).replace("  ", " ")).collect();
        response.errors.sort();
    }

    /// Normalizes a member list. Servers sort it by their own IDs, so it is re-sorted by placeholder. A list
    /// that was not sorted is left in its order, so that the mistake can show up as a difference.
    fn normalize_members(&mut self, members: &mut [pb::Member]) {
        let in_order = members.is_sorted_by_key(|member| member.id);
        members.iter_mut().for_each(|member| self.normalize_member(member));
        if in_order {
            members.sort_by_key(|member| member.id);
        }
    }

    fn normalize_member(&mut self, member: &mut pb::Member) {
        self.normalize_id(&mut member.id);
        for url in member.peer_ur_ls.iter_mut().chain(&mut member.client_ur_ls) {
            *url = self.normalize_text(url);
        }
    }
}

/// Replaces `value` with its number in order of first appearance. Zero stays zero, so that an unset field
/// differs from a set one.
fn renumber(numbers: &mut BTreeMap<u64, u64>, value: &mut u64) {
    if *value != 0 {
        let next = numbers.len() as u64 + 1;
        *value = *numbers.entry(*value).or_insert(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_compared_by_order_of_appearance() {
        let replies = |ids: [u64; 3]| {
            let mut normalizer = Normalizer::default();
            ids.map(|member_id| {
                let header = pb::ResponseHeader { member_id, cluster_id: 99, revision: 5, raft_term: 2 };
                let mut reply = Reply::Put(pb::PutResponse { header: Some(header), prev_kv: None });
                normalizer.normalize(&mut reply);
                reply
            })
        };
        assert_eq!(replies([7, 7, 8]), replies([1, 1, 2]));
        assert_ne!(replies([7, 7, 8]), replies([1, 2, 2]));
        assert_ne!(replies([7, 7, 8]), replies([1, 0, 2]));
    }
}
