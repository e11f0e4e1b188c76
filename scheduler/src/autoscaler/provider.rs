//! The providers file: the commands and webhooks that add and remove pool instances
//! (`docs/concepts/pools.md`).
//!
//! The file is read for every call. Errors never include a value, because it may be a secret.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_types::command::ProviderResponse;
use berth_types::time::Timestamp;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use toml::{Table, Value};

use super::calls::Call;
use super::program::{self, CommandProvider};
use crate::notifier::{self, HttpClient, WebhookClient};

/// Timeout for one provider call.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A provider reports that an instance is powered off by ending its response with this line.
const OFF: &str = "off";

/// A provider cannot be loaded, or a call to it has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("no providers file is configured; set `server.providers` or pass `--providers`")]
    NoFile,
    #[error(transparent)]
    File(#[from] notifier::FileError),
    #[error("{} has no provider `{name}`; add a section `[{name}]`", .path.display())]
    Unknown { path: PathBuf, name: String },
    #[error("provider `{name}` in {}: {reason}", .path.display())]
    Invalid { path: PathBuf, name: String, reason: String },
    #[error(transparent)]
    Command(#[from] program::Error),
    #[error(transparent)]
    Webhook(#[from] notifier::HttpError),
    #[error("timed out after {} s", CALL_TIMEOUT.as_secs())]
    TimedOut,
    #[error("the server is shutting down")]
    ShuttingDown,
}

#[derive(Debug)]
pub(crate) enum Provider {
    Command(CommandProvider),
    Webhook(Box<WebhookClient>),
}

impl Provider {
    /// Loads the provider with this name from the providers file. The error message is meant for operators.
    pub(crate) async fn find(file: Option<PathBuf>, name: &str) -> Result<Provider, Error> {
        let file = file.ok_or(Error::NoFile)?;
        let name = name.to_owned();

        spawn_blocking(move || Provider::read(&file, &name)).await.map_err(|_| Error::ShuttingDown)?
    }

    /// Returns the names of the valid providers. Blocks on file I/O.
    pub(crate) fn valid_names(file: Option<&Path>) -> Vec<String> {
        // An unreadable file has no valid providers. `find` reports the cause for each pool that needs one.
        let mut sections = file.and_then(|file| notifier::read_sections(file).ok()).unwrap_or_default();
        sections.retain(|_, section| {
            section.as_table().is_some_and(|section| Provider::from_section(section).is_ok())
        });
        sections.keys().cloned().collect()
    }

    fn read(file: &Path, name: &str) -> Result<Provider, Error> {
        let sections = notifier::read_sections(file)?;
        let path = file.to_owned();
        let name = name.to_owned();

        let Some(section) = sections.get(&name).and_then(Value::as_table) else {
            return Err(Error::Unknown { path, name });
        };
        Provider::from_section(section).map_err(|reason| Error::Invalid { path, name, reason })
    }

    pub(super) fn from_section(section: &Table) -> Result<Provider, String> {
        match section.get("kind").and_then(Value::as_str) {
            Some("command") => CommandProvider::read(section).map(Provider::Command),
            Some("webhook") => WebhookClient::read(section).map(Box::new).map(Provider::Webhook),
            _ => Err("`kind` is missing or unknown; set `kind = \"command\"` or `\"webhook\"`".to_owned()),
        }
    }

    /// Calls the provider at the time `now`. Only a successful call can report that an instance is powered
    /// off.
    pub(super) async fn invoke(
        &self,
        call: &Call,
        http: &HttpClient,
        now: Timestamp,
    ) -> Result<ProviderResponse, Error> {
        let output = async {
            match self {
                Provider::Command(program) => program.run(call).await.map_err(Error::Command),
                Provider::Webhook(hook) => {
                    let Call { kind, instance, pool, shape, .. } = call;
                    let body = json!({ "action": kind.as_str(), "instance": instance, "pool": pool, "shape": shape });
                    let id = format!("{}-{instance}", kind.as_str());
                    hook.call(http, &id, now, &body).await.map_err(Error::Webhook)
                }
            }
        };
        let output = timeout(CALL_TIMEOUT, output).await.map_err(|_| Error::TimedOut)??;

        let is_off = output.trim_end().lines().next_back() == Some(OFF);
        Ok(if is_off { ProviderResponse::Off } else { ProviderResponse::Accepted })
    }
}
