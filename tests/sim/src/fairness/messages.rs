//! Generates the requests of hostile clients from the descriptors of the API, so that a new method needs no
//! code.
//!
//! All keys start with [`PREFIX`], to which the hostile users have access. All numbers are small, so they
//! never name the lease of a well-behaved client.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use service::route::Route;
use storage::disk::pcg::Pcg;

/// The prefix of the keys of hostile clients.
pub(super) const PREFIX: &str = "h/";

/// The maximum depth of nested messages.
const DEPTH_MAX: u32 = 3;

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(net::pb::DESCRIPTORS).expect("the descriptors are valid"));

/// Returns a random request of `route`. Its strings are `user`, which is also the password of that user. One
/// of its fields is usually longer by `padding_bytes`.
pub(super) fn random_request(
    rng: &mut Pcg,
    route: &Route,
    user: &str,
    padding_bytes: usize,
) -> DynamicMessage {
    let service = DESCRIPTORS.get_service_by_name(route.service());
    let method = service.and_then(|service| service.methods().find(|method| method.name() == route.name()));
    let input = method.expect("every route has a descriptor").input();
    Generator { rng, user, padding_bytes }.message(input, 0)
}

struct Generator<'a> {
    rng: &'a mut Pcg,
    user: &'a str,
    /// The padding that no field has taken yet.
    padding_bytes: usize,
}

impl Generator<'_> {
    fn message(&mut self, descriptor: MessageDescriptor, depth: u32) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields().filter(|field| !field.is_map()) {
            // The last member of a `oneof` would otherwise replace the others almost every time.
            let is_replacement = field
                .containing_oneof()
                .is_some_and(|oneof| oneof.fields().any(|other| message.has_field(&other)));
            if is_replacement && !self.rng.one_in(3) {
                continue;
            }
            if let Some(value) = self.value(field.kind(), depth) {
                message.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
            }
        }
        message
    }

    /// Returns the value of a field, or `None` to leave it out. Most numbers and flags are left out, because
    /// they tend to make a request invalid.
    fn value(&mut self, kind: Kind, depth: u32) -> Option<Value> {
        Some(match kind {
            Kind::Bytes => {
                let key = format!("{PREFIX}{}", self.rng.below(4));
                Value::Bytes(self.pad(key).into())
            }
            Kind::String => Value::String(self.pad(self.user.to_owned())),
            Kind::Message(nested) if depth < DEPTH_MAX => Value::Message(self.message(nested, depth + 1)),
            _ if !self.rng.one_in(4) => return None,
            Kind::Bool => Value::Bool(true),
            Kind::Int64 => Value::I64(self.rng.below(4) as i64),
            Kind::Uint64 => Value::U64(self.rng.below(4)),
            Kind::Enum(values) => {
                let index = self.rng.below(values.values().len() as u64) as usize;
                Value::EnumNumber(values.values().nth(index)?.number())
            }
            _ => return None,
        })
    }

    fn pad(&mut self, text: String) -> String {
        let len = if self.rng.one_in(3) { 0 } else { std::mem::take(&mut self.padding_bytes) };
        text + &"x".repeat(len)
    }
}
