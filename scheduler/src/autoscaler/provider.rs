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
use super::program::CommandProvider;
use crate::notifier::{self, HttpClient, WebhookClient};

/// Timeout for one provider call.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A provider reports that an instance is powered off by ending its response with this line.
const OFF: &str = "off";

#[derive(Debug)]
pub(crate) enum Provider {
    Command(CommandProvider),
    Webhook(Box<WebhookClient>),
}

impl Provider {
    /// Loads the provider with this name from the providers file. The error message is meant for operators.
    pub(crate) async fn find(file: Option<PathBuf>, name: &str) -> Result<Provider, String> {
        let file =
            file.ok_or("no providers file is configured; set `server.providers` or pass `--providers`")?;
        let name = name.to_owned();
        spawn_blocking(move || Provider::read(&file, &name))
            .await
            .map_err(|_| "the server is shutting down")?
    }

    /// Returns the names of the valid providers. Blocks on file I/O.
    pub(crate) fn valid_names(file: Option<&Path>) -> Vec<String> {
        let mut sections = file.and_then(|file| notifier::read_sections(file).ok()).unwrap_or_default();
        sections.retain(|_, section| {
            section.as_table().is_some_and(|section| Provider::from_section(section).is_ok())
        });
        sections.keys().cloned().collect()
    }

    fn read(file: &Path, name: &str) -> Result<Provider, String> {
        let sections = notifier::read_sections(file)?;
        let path = file.display();
        let section = sections.get(name).and_then(Value::as_table);
        let section =
            section.ok_or_else(|| format!("{path} has no provider `{name}`; add a section `[{name}]`"))?;
        Provider::from_section(section).map_err(|reason| format!("provider `{name}` in {path}: {reason}"))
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
    ) -> Result<ProviderResponse, String> {
        let output = async {
            match self {
                Provider::Command(program) => program.run(call).await,
                Provider::Webhook(hook) => {
                    let Call { kind, instance, pool, shape, .. } = call;
                    let body = json!({ "action": kind.as_str(), "instance": instance, "pool": pool, "shape": shape });
                    hook.call(http, &format!("{}-{instance}", kind.as_str()), now, &body).await
                }
            }
        };
        let timed_out = |_| format!("timed out after {} s", CALL_TIMEOUT.as_secs());
        let output = timeout(CALL_TIMEOUT, output).await.map_err(timed_out)??;
        let is_off = output.trim_end().lines().next_back() == Some(OFF);
        Ok(if is_off { ProviderResponse::Off } else { ProviderResponse::Accepted })
    }
}
