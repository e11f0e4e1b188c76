//! The `Keys` service: rotation of the CA and of the key that encrypts secrets.
//!
//! Each server keeps the keys in a *keyring*, outside the Raft log. A rotation first *stages* the new key on
//! every server and only then *activates* it, so that no server meets a certificate or ciphertext whose key
//! it lacks. The old key stays usable, and a second step ends the dependence on it:
//!
//! - `RetireAuthorities` stops trusting the previous CAs, once the nodes have renewed their certificates.
//! - `ReencryptSecrets` rewrites the stored secrets with the new key, one page per call.

use std::iter;
use std::sync::Arc;

use berth_proto::v1::keys_server::Keys;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_tls::{Fingerprint, Keyring};
use berth_types::command::{Command, ReencryptedValue};
use berth_types::encoding::hash;
use berth_types::id::TenantHandle;
use tonic::{Request, Response, Status};

use crate::api::{Api, Subsystems, error_status, invalid};
use crate::auth::Resource;
use crate::auth::rotation::{self, KeyringReplica};
use crate::auth::vault::Vault;
use crate::raft_log::audit::audit_event;

/// Maximum number of node names in a status.
const NAMES_MAX: usize = 1_000;
/// Maximum number of node names in an error message.
const NAMES_IN_ERROR_MAX: usize = 10;
/// A page ends once it covers this many bytes of secrets, so that it fits in one log entry.
const PAGE_BYTES: usize = 128 << 10;

#[tonic::async_trait]
impl Keys for Api {
    async fn status(
        &self,
        request: Request<v1::KeysStatusRequest>,
    ) -> Result<Response<v1::KeysStatusReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let state = &admitted.read(false).await?.state;
        let keyring = admitted.server.credentials()?.keyring();

        let active = keyring.fingerprint();
        let previous = keyring.trusted().filter(|ca| *ca != active);
        let names = state.node_certificates().map(|(name, _)| name);
        let unregistered = names.filter(|name| state.node_named(name).is_none());

        Ok(Response::new(v1::KeysStatusReply {
            ca_fingerprint: active.to_string(),
            previous_ca_fingerprints: previous.map(|ca| ca.to_string()).collect(),
            nodes_with_previous_ca: nodes_without(state, active).take(NAMES_MAX).map(str::to_owned).collect(),
            unregistered_nodes: unregistered.take(NAMES_MAX).map(str::to_owned).collect(),
            secrets_key_number: keyring.secrets_key_number(),
        }))
    }

    async fn rotate_authority(
        &self,
        request: Request<v1::RotateAuthorityRequest>,
    ) -> Result<Response<v1::RotateAuthorityReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let log = &admitted.server.log;
        let replica = admitted.server.keyring_replica()?;

        admitted.audit(audit_event("", "rotate ca", "", [])).await?;
        let rotated = replica.rotate(log, Keyring::stage_authority, Keyring::activate_authority).await;
        let ca_fingerprint = rotated.map_err(rotation_failed)?.fingerprint().to_string();
        Ok(Response::new(v1::RotateAuthorityReply { ca_fingerprint }))
    }

    async fn retire_authorities(
        &self,
        request: Request<v1::RetireAuthoritiesRequest>,
    ) -> Result<Response<v1::RetireAuthoritiesReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let log = &admitted.server.log;
        let replica = admitted.server.keyring_replica()?;

        let others = replica.pull(log).await.map_err(rotation_failed)?;
        let keyring = replica.keys.keyring();
        // A server that has missed the activation still depends on the previous CA.
        let outdated = others.iter().find(|(_, other)| other.fingerprint() != keyring.fingerprint());
        if let Some((member, _)) = outdated {
            return Err(rotation_failed(rotation::Error::Concurrent(*member)));
        }

        if !request.force {
            check_nodes_have_renewed(&admitted.read(false).await?.state, keyring.fingerprint())?;
        }

        let forced = request.force.then(|| "forced".to_owned());
        admitted.audit(audit_event("", "retire previous ca", "", forced)).await?;
        replica.publish(log, &keyring.retire_authorities()).await.map_err(rotation_failed)?;
        Ok(Response::new(v1::RetireAuthoritiesReply {}))
    }

    async fn rotate_secrets_key(
        &self,
        request: Request<v1::RotateSecretsKeyRequest>,
    ) -> Result<Response<v1::RotateSecretsKeyReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let log = &admitted.server.log;
        let replica = admitted.server.keyring_replica()?;

        admitted.audit(audit_event("", "rotate secrets key", "", [])).await?;
        let rotated = replica.rotate(log, Keyring::stage_secrets_key, Keyring::activate_secrets_key).await;
        let secrets_key_number = rotated.map_err(rotation_failed)?.secrets_key_number();
        Ok(Response::new(v1::RotateSecretsKeyReply { secrets_key_number }))
    }

    async fn reencrypt_secrets(
        &self,
        request: Request<v1::ReencryptSecretsRequest>,
    ) -> Result<Response<v1::ReencryptSecretsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let first =
            parse_page_token(&request.page_token).ok_or_else(|| invalid("page_token", "is malformed"))?;
        let Some(vault) = &admitted.server.vault else { return Ok(Response::new(Default::default())) };

        let (values, next_page_token) = reencrypt_page(&admitted.read(false).await?.state, vault, first);
        if !values.is_empty() {
            admitted.write(None, Command::ReencryptSecrets(values)).await?;
        }

        Ok(Response::new(v1::ReencryptSecretsReply { next_page_token }))
    }
}

impl Subsystems {
    fn keyring_replica(&self) -> Result<KeyringReplica, Status> {
        Ok(KeyringReplica { keys: Arc::clone(self.credentials()?), mixed: Arc::clone(&self.mixed) })
    }
}

fn rotation_failed(error: rotation::Error) -> Status {
    error_status(ErrorCode::Membership, error.to_string())
}

/// Returns the registered nodes whose certificate is from another CA than `authority`.
pub(super) fn nodes_without(state: &State, authority: Fingerprint) -> impl Iterator<Item = &str> {
    let others =
        state.node_certificates().filter(move |(_, certificate)| certificate.authority != authority.0);
    others.map(|(name, _)| name).filter(|name| state.node_named(name).is_some())
}

fn check_nodes_have_renewed(state: &State, authority: Fingerprint) -> Result<(), Status> {
    let nodes: Vec<&str> = nodes_without(state, authority).take(NAMES_IN_ERROR_MAX).collect();
    if nodes.is_empty() {
        return Ok(());
    }

    let message = format!(
        "cannot retire the previous CA: these nodes still depend on it: {}; wait until their agents have connected, \
         remove them, or pass --force to lock them out",
        nodes.join(", ")
    );
    Err(error_status(ErrorCode::Membership, message))
}

/// Parses the key of a page's first secret.
pub(super) fn parse_page_token(token: &str) -> Option<(TenantHandle, String)> {
    if token.is_empty() {
        return Some((TenantHandle(0), String::new()));
    }

    let (tenant, name) = token.split_once('/')?;
    Some((TenantHandle(tenant.parse().ok()?), name.to_owned()))
}

/// Re-encrypts the secrets of one page. Also returns the token of the next page.
///
/// Each value carries the fingerprint of the ciphertext that it replaces, so that it cannot overwrite a value
/// that a user sets in the meantime.
pub(super) fn reencrypt_page(
    state: &State,
    vault: &Vault,
    first: (TenantHandle, String),
) -> (Vec<ReencryptedValue>, String) {
    let mut values = Vec::new();
    let mut bytes = 0;
    let next =
        |(tenant, name): &&(TenantHandle, String)| state.next_sealed_secret((*tenant, format!("{name}\0")));
    for key @ (handle, name) in iter::successors(state.next_sealed_secret(first), next) {
        if bytes >= PAGE_BYTES {
            return (values, format!("{handle}/{name}"));
        }

        let tenant = &state.tenant(*handle).name;
        for old in state.sealed_values(key) {
            bytes += tenant.len() + name.len() + old.0.len();
            let Some(ciphertext) = vault.reencrypt(tenant, name, old) else { continue };
            values.push(ReencryptedValue {
                tenant: tenant.clone(),
                name: name.clone(),
                replaces: hash::fingerprint(old),
                ciphertext,
            });
        }
    }

    (values, String::new())
}
