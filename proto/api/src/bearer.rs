//! Request metadata: the bearer token and the signed cluster epoch.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ring::digest::{SHA256, digest};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::v1::Role;

pub const HEADER: &str = "authorization";
/// Carries the original client address when the web gateway forwards a request.
pub const RELAYED_HEADER: &str = "berth-relayed-for";
/// The header that carries the signed cluster epoch. A cluster restored from a backup adds it to every
/// response, and clients echo it in every request. If a client still reaches a server from before the
/// restore, that server sees the newer epoch and is fenced off.
pub const EPOCH_HEADER: &str = "berth-epoch";
/// Confines a request to the tenant with this name and its descendants, as if its token belonged to that tenant.
pub const TENANT_HEADER: &str = "berth-tenant";
/// Precedes the token in the value of [`HEADER`].
pub const SCHEME: &str = "Bearer ";
/// Prefix of every token, so that users and secret scanners can recognize one.
pub const PREFIX: &str = "berth_";
/// Prefix of the token of an attempt whose task has `api`.
pub const TASK_PREFIX: &str = "berth_task_";

/// Separates the secret from the pinned CA fingerprint. Only the secret authenticates.
const FINGERPRINT_SEPARATOR: char = '.';

/// Splits a token into its secret and its optional CA fingerprint.
pub fn split_token(token: &str) -> (&str, Option<&str>) {
    match token.split_once(FINGERPRINT_SEPARATOR) {
        Some((secret, fingerprint)) => (secret, Some(fingerprint)),
        None => (token, None),
    }
}

/// Returns how a generated token for this role starts, such as `berth_operator_`.
pub fn role_prefix(role: Role) -> String {
    let name = role.as_str_name().trim_start_matches("ROLE_");
    format!("{PREFIX}{}_", name.to_ascii_lowercase())
}

/// Returns the role that a token says it is for. That only reveals mistakes: its rights are those in the cluster.
pub fn stated_role(token: &str) -> Option<Role> {
    let (name, _) = token.strip_prefix(PREFIX)?.split_once('_')?;
    let role = Role::from_str_name(&format!("ROLE_{}", name.to_ascii_uppercase()))?;
    (role != Role::Unspecified).then_some(role)
}

/// Appends a CA fingerprint to a secret, unless the fingerprint is empty.
pub fn with_fingerprint(secret: &str, fingerprint: &str) -> String {
    if fingerprint.is_empty() {
        secret.to_owned()
    } else {
        format!("{secret}{FINGERPRINT_SEPARATOR}{fingerprint}")
    }
}

/// Interceptor that adds the token, if any, and the known epoch to each request.
#[derive(Debug, Clone, Default)]
pub struct Bearer {
    token: Option<MetadataValue<Ascii>>,
    relayed_for: Option<MetadataValue<Ascii>>,
    pub epoch: KnownEpoch,
}

/// The last signed epoch that a client received. Shared between clones.
#[derive(Debug, Clone, Default)]
pub struct KnownEpoch(Arc<Mutex<Option<MetadataValue<Ascii>>>>);

impl KnownEpoch {
    /// Restores a value that [`KnownEpoch::text`] returned in an earlier process.
    pub fn new(text: Option<&str>) -> KnownEpoch {
        KnownEpoch(Arc::new(Mutex::new(text.and_then(|text| text.trim().parse().ok()))))
    }

    pub fn text(&self) -> Option<String> {
        Some(self.lock().as_ref()?.to_str().ok()?.to_owned())
    }

    /// Records the signed epoch from a response. Returns `true` if it changed.
    pub fn observe(&self, response: &MetadataMap) -> bool {
        response
            .get(EPOCH_HEADER)
            .is_some_and(|received| self.lock().replace(received.clone()).as_ref() != Some(received))
    }

    fn lock(&self) -> MutexGuard<'_, Option<MetadataValue<Ascii>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The string is not a well-formed token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid token: must start with `{PREFIX}` and contain no spaces")]
pub struct InvalidToken;

impl Bearer {
    /// Creates an interceptor that sends `token`, if one is given.
    ///
    /// # Errors
    /// If the token is malformed.
    pub fn new(token: Option<&str>) -> Result<Bearer, InvalidToken> {
        let Some(token) = token else { return Ok(Bearer::default()) };
        let (token, _) = split_token(token);
        if !token.starts_with(PREFIX) || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(InvalidToken);
        }
        let mut value: MetadataValue<Ascii> = format!("{SCHEME}{token}").parse().map_err(|_| InvalidToken)?;
        // Keep the token out of logs.
        value.set_sensitive(true);
        Ok(Bearer { token: Some(value), ..Bearer::default() })
    }

    /// Creates an interceptor that forwards the token, if any, of a client at address `from`. A malformed token is
    /// replaced with one that does not exist, so that the server still rejects and records the attempt.
    pub fn relayed(token: Option<&str>, from: IpAddr) -> Bearer {
        let bearer = Bearer::new(token).or_else(|_| Bearer::new(Some(PREFIX))).unwrap_or_default();
        Bearer { relayed_for: from.to_string().parse().ok(), ..bearer }
    }

    pub fn is_empty(&self) -> bool {
        self.token.is_none()
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.token {
            request.metadata_mut().insert(HEADER, value.clone());
        }
        if let Some(signed_epoch) = self.epoch.lock().clone() {
            request.metadata_mut().insert(EPOCH_HEADER, signed_epoch);
        }
        if let Some(value) = &self.relayed_for {
            request.metadata_mut().insert(RELAYED_HEADER, value.clone());
        }
        Ok(request)
    }
}

/// Returns the hash by which the cluster knows a token's secret: the first half of its SHA-256.
pub fn hash_secret(secret: &str) -> [u8; 16] {
    let hash = digest(&SHA256, secret.as_bytes());
    std::array::from_fn(|index| hash.as_ref()[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_may_state_its_role() {
        assert_eq!(role_prefix(Role::Node), "berth_node_");
        assert_eq!(stated_role("berth_operator_0a1b.2c"), Some(Role::Operator));
        for silent in ["berth_0a1b.2c", "berth_x_y", "berth_operator", "node_x"] {
            assert_eq!(stated_role(silent), None, "{silent}");
        }
    }

    #[test]
    fn malformed_token_is_relayed_as_an_unknown_one() {
        let request = Bearer::relayed(Some("a b"), [10, 0, 0, 1].into()).call(Request::new(())).unwrap();
        assert_eq!(request.metadata().get(HEADER).unwrap(), "Bearer berth_");
        assert_eq!(request.metadata().get(RELAYED_HEADER).unwrap(), "10.0.0.1");
    }

    #[test]
    fn secret_is_sent_and_is_redacted_in_debug_output() {
        let mut bearer = Bearer::new(Some(&with_fingerprint("berth_abc", "0a"))).unwrap();
        let request = bearer.call(Request::new(())).unwrap();
        let header = request.metadata().get(HEADER).unwrap();
        assert_eq!(header, "Bearer berth_abc");
        assert!(!format!("{bearer:?}").contains("abc"), "{bearer:?}");
        for invalid in ["", "abc", "berth_a b", "berth_\u{e9}"] {
            assert_eq!(Bearer::new(Some(invalid)).unwrap_err(), InvalidToken, "{invalid}");
        }
    }
}
