//! Ends the time in which a cluster was open to anyone (`docs/design/security.md#requiring-authentication`).
//!
//! Until then, anyone could create a join token and fetch the cluster's keys. The request therefore revokes join tokens,
//! and [`ExposedKeys`] replaces the keys. That runs in the background, because retiring a CA closes the connection that
//! carries the request, and because it must survive a restart.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::v1::ErrorCode;
use berth_raft::driver::ProposeError;
use berth_state::State;
use berth_tls::{Credentials, Exposure, Keyring};
use berth_types::command::{Command, IdentityChange, Origin, ReencryptedValue};
use berth_types::id::RequestId;
use berth_types::model::{NodeState, Role};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tonic::Status;

use super::keys::{nodes_without, parse_page_token, reencrypt_page};
use crate::api::authorize::Authorized;
use crate::api::{Subsystems, error_status};
use crate::auth::rotation::{self, KeyringReplica};
use crate::auth::vault::Vault;
use crate::raft_log::audit::audit_event;
use crate::raft_log::{Log, Request};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Requires authentication, and returns the index of that entry.
pub(super) async fn require(
    admitted: &Authorized<'_>,
    key: Option<RequestId>,
    force: bool,
) -> Result<u64, Status> {
    let server = admitted.server;
    let state = &admitted.read(false).await?.state;
    let was_open = !state.tables().header.auth_required && (is_open(server) || has_exposed_keys(server));

    if !force {
        check_agents(server, state, was_open)?;
        check_servers(&server.log, server.keys.is_some()).await?;
    }

    // A repeated request finds the cluster closed, so this comes first. The second round is for tokens that were created
    // meanwhile.
    if was_open {
        if let Some(keys) = &server.keys {
            let stored = store(keys, Some(Exposure::of(&keys.keyring()))).await;
            stored.map_err(|error| error_status(ErrorCode::Internal, error.to_string()))?;
        }
        revoke_join_tokens(admitted).await?;

        // Only `--force` gets here with such nodes. The old CA would otherwise stay until they return.
        for node in lost_nodes(state) {
            admitted
                .write(
                    None,
                    Command::ChangeIdentity { node: node.to_owned(), change: IdentityChange::Revoke },
                )
                .await?;
        }
    }
    let (index, _) = admitted.write(key, Command::RequireAuth).await?;
    if was_open {
        revoke_join_tokens(admitted).await?;
    }
    Ok(index)
}

/// Returns the warning for operators if this server accepts anyone without authentication, or keys that anyone may have.
pub(super) fn alarm(server: &Subsystems, state: &State) -> Option<String> {
    if !state.tables().header.auth_required {
        let problem = if server.insecure {
            "anyone who can reach this server has full access (--insecure)"
        } else if is_open(server) {
            "servers without TLS certificates are still accepted"
        } else if has_exposed_keys(server) {
            "the cluster still has the keys that anyone could fetch while it was open"
        } else {
            return None;
        };
        return Some(format!("{problem}; run `berth operator require-auth` to require authentication"));
    }

    let message = if server.keys.is_none() {
        "this server has no TLS certificates, so its peer port is unauthenticated; start it once with a token from \
         `berth operator join-token server`"
    } else if has_exposed_keys(server) {
        "the keys from before authentication was required are still being replaced; if this lasts, start or revoke \
         the nodes that `berth operator keys status` lists with a previous CA"
    } else {
        return None;
    };
    Some(message.to_owned())
}

fn is_open(server: &Subsystems) -> bool {
    server.insecure || server.mixed.load(Ordering::Relaxed)
}

fn has_exposed_keys(server: &Subsystems) -> bool {
    server.keys.as_ref().is_some_and(|keys| !matches!(keys.exposure(), Ok(None)))
}

/// Checks that no agent would be locked out.
fn check_agents(server: &Subsystems, state: &State, replaces_ca: bool) -> Result<(), Status> {
    let nodes = state.tables().nodes().iter().map(|(_, node)| node);
    let ready = nodes.filter(|node| node.state == NodeState::Ready);
    let unauthenticated: Vec<&str> =
        ready.map(|node| node.name.as_str()).filter(|name| !server.known_agents.contains(name)).collect();
    if !unauthenticated.is_empty() {
        let message = format!(
            "these nodes would be disconnected because their agents have no certificate or token: {}. \
            Start each agent once with a token from `berth operator join-token agent`, or pass --force",
            unauthenticated.join(", ")
        );
        return Err(error_status(ErrorCode::Membership, message));
    }

    let absent = lost_nodes(state);
    if replaces_ca && !absent.is_empty() {
        let message = format!(
            "these nodes are lost, and would be locked out when the CA is replaced: {}. Start their agents, remove \
             them, or pass --force",
            absent.join(", ")
        );
        return Err(error_status(ErrorCode::Membership, message));
    }
    Ok(())
}

/// Returns the lost nodes that have a valid certificate.
fn lost_nodes(state: &State) -> Vec<&str> {
    let has_certificate = |name: &&str| {
        state.identity(name).is_some_and(|identity| identity.certificate.is_some() && !identity.revoked)
    };
    let nodes = state.tables().nodes().iter().map(|(_, node)| node);
    let lost = nodes.filter(|node| matches!(node.state, NodeState::Lost { .. }));
    lost.map(|node| node.name.as_str()).filter(has_certificate).collect()
}

/// Checks that every server has TLS certificates. A server without them would keep accepting unauthenticated
/// connections on its peer port.
async fn check_servers(log: &Log, has_own_keys: bool) -> Result<(), Status> {
    let own_id = log.node().identity().member;
    for id in log.members() {
        let has_keys = if id == own_id { has_own_keys } else { log.has_keys(id).await == Some(true) };
        if !has_keys {
            let message = format!(
                "server {id} has no TLS certificates or is not responding. Start it once with a \
                 token from `berth operator join-token server`, remove it, or pass --force"
            );
            return Err(error_status(ErrorCode::Membership, message));
        }
    }
    Ok(())
}

/// Revokes all join tokens but those of the server's token files. An anonymous caller chooses its own name and can create
/// operators' tokens, so the state cannot tell which are a stranger's.
async fn revoke_join_tokens(admitted: &Authorized<'_>) -> Result<(), Status> {
    let view = admitted.read(false).await?;
    for (hash, token) in view.state.tables().tokens().iter() {
        let is_join_token = matches!(token.role, Role::Node | Role::Server);
        if is_join_token && !admitted.server.first_tokens.contains(hash) {
            let name = token.name.clone();
            admitted
                .write(None, Command::RevokeToken { tenant: String::new(), name, keep_created: false })
                .await?;
        }
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Rotation(#[from] rotation::Error),
    #[error(transparent)]
    Keys(#[from] berth_tls::Error),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("waiting for node {0} to renew its certificate")]
    NodeNotRenewed(String),
    #[error("the server is shutting down")]
    Stopped,
}

/// Records which keys anyone can fetch, and replaces them once authentication is required. It runs on every server, so
/// that any leader can continue.
#[derive(Debug)]
pub struct ExposedKeys {
    log: Log,
    replica: KeyringReplica,
    vault: Arc<Vault>,
    /// Whether this server has started in a mode that gives its keys to anyone.
    is_open: bool,
}

impl ExposedKeys {
    pub(crate) fn new(log: Log, replica: KeyringReplica, vault: Arc<Vault>, insecure: bool) -> ExposedKeys {
        let is_open = insecure || replica.mixed.load(Ordering::Relaxed);
        ExposedKeys { log, replica, vault, is_open }
    }

    /// Returns once no exposed key is in use.
    pub async fn run(self) {
        let mut reported = String::new();
        loop {
            match Box::pin(self.advance()).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) if error.to_string() == reported => {}
                Err(error) => {
                    reported = error.to_string();
                    tracing::warn!(%error, "cannot replace the keys from before authentication was required yet");
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Takes the steps that are possible now. Returns whether none is left.
    async fn advance(&self) -> Result<bool, Error> {
        if self.is_open && !self.record_while_open().await? {
            return Ok(false);
        }
        let Some(exposure) = self.replica.keys.exposure()? else { return Ok(true) };
        self.log.auth_required().await;

        let leading = self.log.node().status().borrow().leader_ready_term;
        if let Some(term) = leading {
            self.replace(exposure, term).await?;
        }

        let keyring = self.replica.keys.keyring();
        let is_in_use = exposure.has_trusted_authority(&keyring)
            || exposure.has_active_secrets_key(&keyring)
            || self.next_reencryption().is_some();
        if is_in_use {
            return Ok(false);
        }

        store(&self.replica.keys, None).await?;
        tracing::info!("replaced the cluster's keys; save a new copy of one server's `keys` directory");
        Ok(true)
    }

    /// Records each version of the keyring until authentication is required. Returns false if there is no leader to ask.
    async fn record_while_open(&self) -> Result<bool, Error> {
        let mut changes = self.replica.keys.live();
        loop {
            // The keys are read before the state, so that a server that lags does not take their successors for exposed.
            let exposure = Exposure::of(&self.replica.keys.keyring());
            let Ok(view) = self.log.read(false).await else { return Ok(false) };
            if view.state.tables().header.auth_required {
                return Ok(true);
            }
            drop(view);

            if self.replica.keys.exposure()? != Some(exposure) {
                store(&self.replica.keys, Some(exposure)).await?;
            }
            tokio::select! {
                () = changes.changed() => {}
                () = self.log.auth_required() => {}
            }
        }
    }

    /// The CA goes first, because whoever has its key can pose as a server and ask for the new secrets key.
    async fn replace(&self, exposure: Exposure, term: u64) -> Result<(), Error> {
        let ExposedKeys { log, replica, .. } = self;
        replica.pull(log).await?;

        while exposure.has_active_authority(&replica.keys.keyring()) {
            replica.rotate(log, Keyring::stage_authority, Keyring::activate_authority).await?;
            self.audit(term, "rotate ca").await?;
        }

        // An interrupted step may have reached only some servers.
        let keyring = replica.keys.keyring();
        replica.publish(log, &keyring).await?;
        if exposure.has_trusted_authority(&keyring) {
            let state = &log.latest().state;
            let is_valid = |name: &&str| state.identity(name).is_some_and(|identity| !identity.revoked);
            let waiting = nodes_without(state, keyring.fingerprint()).find(is_valid).map(str::to_owned);
            if let Some(node) = waiting {
                return Err(Error::NodeNotRenewed(node));
            }
            replica.publish(log, &keyring.retire_authorities()).await?;
            self.audit(term, "retire previous ca").await?;
        }

        if exposure.has_active_secrets_key(&keyring) {
            replica.rotate(log, Keyring::stage_secrets_key, Keyring::activate_secrets_key).await?;
            self.audit(term, "rotate secrets key").await?;
        }
        if let Some(values) = self.next_reencryption() {
            self.propose(term, Command::ReencryptSecrets(values)).await?;
        }
        Ok(())
    }

    /// Returns the first page of secrets that have a previous key.
    fn next_reencryption(&self) -> Option<Vec<ReencryptedValue>> {
        let view = self.log.latest();
        let mut page_token = String::new();
        loop {
            let (values, next) = reencrypt_page(&view.state, &self.vault, parse_page_token(&page_token)?);
            if !values.is_empty() {
                return Some(values);
            }
            if next.is_empty() {
                return None;
            }
            page_token = next;
        }
    }

    async fn audit(&self, term: u64, action: &str) -> Result<(), Error> {
        self.propose(term, Command::RecordAudit(audit_event("", action, "", []))).await
    }

    async fn propose(&self, term: u64, command: Command) -> Result<(), Error> {
        let request = Request { origin: Origin::Operator, ..Request::from_leader(command) };
        self.log.propose(term, request).await?;
        Ok(())
    }
}

async fn store(keys: &Arc<Credentials>, exposure: Option<Exposure>) -> Result<(), Error> {
    let keys = Arc::clone(keys);
    Ok(spawn_blocking(move || keys.set_exposure(exposure)).await.map_err(|_| Error::Stopped)??)
}
