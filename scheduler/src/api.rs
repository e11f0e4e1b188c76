//! The public gRPC API. `authorize` admits each request. The handler then validates the fields, and reads a view or
//! proposes a command. Services are grouped by resource; `render` converts state records to API messages.
//!
//! `shares` runs the handlers for clients off the async runtime's threads, so they may compute for a while.

mod agents;
mod authorize;
mod batches;
mod blobs;
mod channel_checks;
mod history;
mod jobs;
mod lineage;
mod logs;
mod nodes;
mod operator;
mod pagination;
mod render;
mod request_span;
mod runs;
mod services;
mod shares;
mod tasks;
mod tenants;

use std::sync::Mutex;

use berth_proto::convert::status::{detail, from_invalid, to_status};
use berth_proto::convert::{Error, ErrorKind};
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_state::State;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RequestId, TenantHandle};
use berth_types::model::TenantScope;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use tonic::Status;

use crate::auth::Scope;
use crate::raft_log::Log;
use agents::routes::RouteFeed;

pub use authorize::Subsystems;
pub use history::{Sampler, UsageStore};
pub use operator::require_auth::ExposedKeys;
pub use request_span::{RequestSpanLayer, RequestSpanService};
pub use shares::{SharesLayer, SharesService};
pub use tasks::broker::ExecBroker;

const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;

/// All services for clients and agents. Each is implemented in a submodule.
#[derive(Debug)]
pub struct Api {
    auth: authorize::Authorizer,
    /// Held while a large spec is parsed, which needs a lot of memory.
    parsing: Mutex<()>,
    route_feed: RouteFeed,
}

impl Api {
    pub fn new(parts: Subsystems) -> Api {
        Api {
            auth: authorize::Authorizer::new(parts),
            parsing: Mutex::default(),
            route_feed: RouteFeed::default(),
        }
    }
}

/// A streaming response.
type ReplyStream<T> = futures_util::stream::BoxStream<'static, Result<T, Status>>;

/// Whether a job belongs to a tenant in this scope.
fn can_see_job(scope: &Scope, state: &State, job: JobHandle) -> bool {
    match scope {
        // Fast path: listings call this for every run, and most callers can see all tenants.
        Scope::Everything => true,
        Scope::Tenant(_) | Scope::Tree(..) => scope.includes(&state.tenant(state.job(job).tenant).name),
    }
}

/// Whether a tenant is in this scope. A deleted tenant is not, because a new one may reuse its name.
fn can_see_tenant(scope: &Scope, state: &State, tenant: TenantHandle) -> bool {
    let tenant = state.tenant(tenant);
    *scope == Scope::Everything || (!tenant.is_deleted() && scope.includes(&tenant.name))
}

/// The tenants whose jobs a caller with this scope may run.
fn allowed_tenants(scope: &Scope, state: &State) -> Result<TenantScope, Status> {
    Ok(TenantScope(scope.top().map(|top| find_tenant(state, top)).transpose()?))
}

fn find_tenant(state: &State, name: &str) -> Result<TenantHandle, Status> {
    state
        .tenant_named(name)
        .ok_or_else(|| error_status(ErrorCode::UnknownTenant, format!("tenant `{name}` not found")))
}

/// Parses an idempotency key. Returns `None` if it is empty. A key that is neither 16 bytes long nor a UUID is hashed.
fn parse_idempotency_key(bytes: &[u8]) -> Result<Option<RequestId>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    if bytes.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        return Err(invalid("idempotency_key", "must be at most 128 bytes"));
    }

    Ok(Some(match <[u8; 16]>::try_from(bytes) {
        Ok(exact) => RequestId(u128::from_be_bytes(exact)),
        Err(_) => parse_uuid(bytes).unwrap_or_else(|| hash_to_key("text", bytes)),
    }))
}

/// Decodes 32 hex digits. Hyphens and case are ignored, as they are by `berth --idempotency-key`.
fn parse_uuid(bytes: &[u8]) -> Option<RequestId> {
    let digits = std::str::from_utf8(bytes).ok()?.replace('-', "");
    if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    u128::from_str_radix(&digits, 16).ok().map(RequestId)
}

/// Parses the idempotency key of a request that needs an ID, or generates one if the caller sent none.
fn key_or_random(bytes: &[u8]) -> Result<RequestId, Status> {
    if let Some(key) = parse_idempotency_key(bytes)? {
        return Ok(key);
    }

    let mut random = [0; 16];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| error_status(ErrorCode::Internal, "cannot generate a request ID"))?;
    Ok(RequestId(u128::from_be_bytes(random)))
}

/// Derives an idempotency key from the first half of a SHA-256 hash. Each use has its own `domain`, so that no
/// caller can choose an input that yields a key of another use.
fn hash_to_key(domain: &str, bytes: &[u8]) -> RequestId {
    let hash = digest(&SHA256, &[domain.as_bytes(), b":".as_slice(), bytes].concat());
    RequestId(u128::from_be_bytes(*hash.as_ref().first_chunk().expect("a SHA-256 hash has 32 bytes")))
}

/// Parses an enum field of a request. The generated getters would turn an unknown number into the default.
fn parse_enum<E: TryFrom<i32>>(number: i32, field: &str) -> Result<E, Status> {
    E::try_from(number).map_err(|_| invalid(field, "has an unknown value"))
}

/// Gives a string field its default, unless it is set.
fn fill_if_empty(field: &mut String, default: &str) {
    if field.is_empty() {
        field.push_str(default);
    }
}

/// Redirects the client to the leader, unless this server is the leader. A method that calls this must be listed in
/// `auth/leader_proxy.rs`, so that followers proxy it.
async fn require_leader(log: &Log) -> Result<(), Status> {
    if log.is_leader() { Ok(()) } else { Err(failed(&log.not_leader().await)) }
}

fn unexpected(reply: &Reply) -> Status {
    error_status(ErrorCode::Internal, format!("unexpected reply type: {reply:?}"))
}

fn invalid(path: &str, reason: &'static str) -> Status {
    malformed(Error::at(path, ErrorKind::Invalid(reason)))
}

fn malformed(error: Error) -> Status {
    to_status(&from_invalid(&error))
}

fn failed(error: &ErrorDetail) -> Status {
    to_status(error)
}

fn error_status(error: ErrorCode, message: impl Into<String>) -> Status {
    to_status(&detail(error, message))
}

/// Reports a missing object of a kind that nodes report after a restore or promotion: a run, its array indexes and
/// attempts, or a volume. The error is final only once those reports have been adopted.
fn missing_from(state: &State, error: ErrorCode, message: String) -> Status {
    if !state.is_frozen() {
        return error_status(error, message);
    }
    let remedy =
        "the cluster was restored or promoted, and may recover it; retry after `berth operator resume`";
    error_status(ErrorCode::AwaitingResume, format!("{message}, but {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_with_the_same_key_share_an_id() {
        let id = |key: &[u8]| key_or_random(key).unwrap();

        assert_eq!(id(&7u128.to_be_bytes()), RequestId(7));
        assert_eq!(id(b"00000000-0000-0000-0000-0000000000AB"), RequestId(0xab));
        assert_eq!(id(b"000000000000000000000000000000ab"), RequestId(0xab));
        assert_ne!(id(b"+00000000000000000000000000000ab"), RequestId(0xab));
        // The first half of the SHA-256 hash of `text:abc`.
        assert_eq!(id(b"abc"), RequestId(0x4ca8_ae4f_353a_7a77_9caa_4e3f_1e0b_0c86));
        assert_ne!(id(b"bill-2027-01-02-acme"), hash_to_key("tenant", b"bill-2027-01-02-acme"));
        assert_ne!(id(&[1; 127]), id(&[1; 128]));
        assert_ne!(id(b""), id(b""));
        assert!(key_or_random(&[1; 129]).is_err());
    }
}
