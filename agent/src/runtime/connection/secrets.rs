//! Fetches the secrets that attempts need, using the current session's connection.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_executors::secrets::{SecretError, SecretSource};
use berth_proto::agent::SecretsRequest;
use berth_proto::agent::agents_client::AgentsClient;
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

    async fn request(
        &self,
        attempt: AttemptHandle,
        refusals: &[Code],
    ) -> Result<Vec<(String, String)>, SecretError> {
        let unreachable = |reason: &str| SecretError::Unreachable(reason.to_owned());
        let channel = self.channel.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let channel = channel.ok_or_else(|| unreachable(NO_SESSION))?;
        let mut client = AgentsClient::new(channel);
        match timeout(RESPONSE_TIMEOUT, client.secrets(SecretsRequest { attempt: attempt.0 })).await {
            Err(_) => Err(unreachable("request timed out")),
            Ok(Ok(reply)) => {
                let secrets = reply.into_inner().secrets.into_iter();
                Ok(secrets.map(|secret| (secret.name, secret.value)).collect())
            }
            Ok(Err(status)) if refusals.contains(&status.code()) => {
                Err(SecretError::Refused(status.message().to_owned()))
            }
            Ok(Err(status)) => Err(unreachable(status.message())),
        }
    }
}

impl SecretSource for SecretClient {
    fn fetch_once(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        if !self.has_session.load(Ordering::Relaxed) {
            return Err(SecretError::Unreachable(NO_SESSION.to_owned()));
        }

        // The attempt has run before, so a server that denies it the secrets is not merely behind.
        let refusals = [Code::FailedPrecondition, Code::NotFound, Code::PermissionDenied];
        self.runtime.block_on(self.request(attempt, &refusals))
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
            result
        })
    }
}
