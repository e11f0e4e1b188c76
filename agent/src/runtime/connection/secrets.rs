//! Fetches the secrets that attempts need, using the current session's connection.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_executors::secrets::{Delivery, SecretError, SecretReference, SecretSource};
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::{SecretsReply, SecretsRequest};
use berth_shim::record::SecretValues;
use berth_transfer_spec::reference::Reference;
use berth_types::encoding::level;
use berth_types::id::AttemptHandle;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::servers::ServerChannel;

const NO_SESSION: &str = "the agent has no session with a server";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of tries per request. High enough to outlast a leader change.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Fetches secrets from the servers while a session is open. Clones share the connection.
#[derive(Debug, Clone)]
pub struct SecretClient {
    runtime: Handle,
    channel: Arc<Mutex<Option<ServerChannel>>>,
    has_session: Arc<AtomicBool>,
}

impl SecretClient {
    /// Creates a client whose requests run on `runtime`.
    pub fn new(runtime: Handle) -> SecretClient {
        SecretClient { runtime, channel: Arc::default(), has_session: Arc::default() }
    }

    /// Switches to the channel of a new session.
    pub(crate) fn set_channel(&self, channel: ServerChannel) {
        *self.channel.lock().unwrap_or_else(PoisonError::into_inner) = Some(channel);
        self.has_session.store(true, Ordering::Relaxed);
    }

    pub(crate) fn on_session_lost(&self) {
        self.has_session.store(false, Ordering::Relaxed);
    }

    async fn request(&self, attempt: AttemptHandle, refusals: &[Code]) -> Result<Delivery, SecretError> {
        let unreachable = |reason: &str| SecretError::Unreachable(reason.to_owned());
        let channel = self.channel.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let channel = channel.ok_or_else(|| unreachable(NO_SESSION))?;
        let mut client = AgentsClient::new(channel);
        let request = SecretsRequest { attempt: attempt.0, feature_level: level::MAX_SUPPORTED };
        match timeout(RESPONSE_TIMEOUT, client.secrets(request)).await {
            Err(_) => Err(unreachable("request timed out")),
            Ok(Ok(reply)) => Ok(to_delivery(reply.into_inner())),
            Ok(Err(status)) if refusals.contains(&status.code()) => {
                Err(SecretError::Refused(status.message().to_owned()))
            }
            Ok(Err(status)) => Err(unreachable(status.message())),
        }
    }
}

fn to_delivery(reply: SecretsReply) -> Delivery {
    let SecretsReply { secrets, references, stores } = reply;
    let stores: HashMap<(String, String), Arc<str>> =
        stores.into_iter().map(|store| ((store.tenant, store.name), store.text.into())).collect();

    // Without its connection, a reference is refused when it is read.
    let references = references.into_iter().map(|sent| {
        let connection = Reference::parse(&sent.source).map_or("", |reference| reference.connection);
        let store = stores.get(&(sent.tenant.clone(), connection.to_owned())).cloned().unwrap_or_default();
        SecretReference {
            name: sent.name,
            tenant: sent.tenant,
            source: sent.source,
            store,
            is_exposed: sent.is_exposed,
        }
    });

    let values = secrets.into_iter().map(|secret| (secret.name, secret.value));
    Delivery { values: SecretValues(values.collect()), references: references.collect() }
}

/// Returns the values for an attempt that was assigned when its run had no references.
fn without_references(delivery: Delivery) -> Result<Vec<(String, String)>, SecretError> {
    if !delivery.references.is_empty() {
        return Err(SecretError::Unreachable("a secret has just become a reference".to_owned()));
    }
    Ok(delivery.values.0)
}

impl SecretSource for SecretClient {
    fn fetch_with_references(
        &self,
        attempt: AttemptHandle,
        is_restart: bool,
    ) -> Result<Delivery, SecretError> {
        if !self.has_session.load(Ordering::Relaxed) {
            return Err(SecretError::Unreachable(NO_SESSION.to_owned()));
        }

        // If the attempt has run before, a server that denies it the secrets is not merely behind.
        let refusals: &[Code] = if is_restart {
            &[Code::FailedPrecondition, Code::NotFound, Code::PermissionDenied]
        } else {
            &[Code::FailedPrecondition]
        };
        self.runtime.block_on(self.request(attempt, refusals))
    }

    fn fetch_once(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        without_references(self.fetch_with_references(attempt, true)?)
    }

    fn fetch(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        self.runtime.block_on(async {
            let mut result = self.request(attempt, &[Code::FailedPrecondition]).await;
            for _ in 1..MAX_ATTEMPTS {
                if !matches!(result, Err(SecretError::Unreachable(_))) {
                    break;
                }
                sleep(RETRY_DELAY).await;
                result = self.request(attempt, &[Code::FailedPrecondition]).await;
            }
            without_references(result?)
        })
    }
}
