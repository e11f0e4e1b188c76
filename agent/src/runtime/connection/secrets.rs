//! Fetches the secrets of attempts over the connection of the current session.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_executors::secrets::{Missing, SecretSource};
use berth_proto::agent::SecretsRequest;
use berth_proto::agent::agents_client::AgentsClient;
use berth_types::id::AttemptHandle;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::ServerChannel;

/// How long an answer may take.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// How often the servers are asked, and the pause between: the leader may be changing.
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);

/// The way to the servers, as long as there is a session. Clones share it.
#[derive(Debug, Clone)]
pub struct SecretClient {
    runtime: Handle,
    line: Arc<Mutex<Option<ServerChannel>>>,
}

impl SecretClient {
    /// Requests run on this runtime.
    pub fn new(runtime: Handle) -> SecretClient {
        SecretClient { runtime, line: Arc::default() }
    }

    /// A session has begun over this connection.
    pub(crate) fn connected(&self, line: ServerChannel) {
        *self.line.lock().unwrap_or_else(PoisonError::into_inner) = Some(line);
    }

    async fn ask(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, Missing> {
        let unreachable = |why: &str| Missing::Unreachable(why.to_owned());
        let line = self.line.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let line = line.ok_or_else(|| unreachable("the agent has no session"))?;
        let mut client = AgentsClient::new(line);
        match timeout(ANSWER_MAX, client.secrets(SecretsRequest { attempt: attempt.0 })).await {
            Err(_) => Err(unreachable("no answer in time")),
            Ok(Ok(reply)) => {
                let secrets = reply.into_inner().secrets.into_iter();
                Ok(secrets.map(|secret| (secret.name, secret.value)).collect())
            }
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                Err(Missing::Refused(status.message().to_owned()))
            }
            Ok(Err(status)) => Err(unreachable(status.message())),
        }
    }
}

impl SecretSource for SecretClient {
    fn fetch(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, Missing> {
        self.runtime.block_on(async {
            let mut answer = self.ask(attempt).await;
            for _ in 1..TRIES {
                if !matches!(answer, Err(Missing::Unreachable(_))) {
                    break;
                }
                sleep(PAUSE).await;
                answer = self.ask(attempt).await;
            }
            answer
        })
    }
}
