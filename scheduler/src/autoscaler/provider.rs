//! The providers file: the programs and webhooks that add and remove the instances of pools (`docs/pools.md`).
//!
//! The file is read for every call. Errors never include a value, because it may be a secret.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_types::command::ProviderAnswer;
use berth_types::time::Timestamp;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use toml::{Table, Value};

use super::calls::Call;
use super::program::Program;
use crate::notifier::{self, Hook, HttpClient};

/// How long one call may take.
const ANSWERS_WITHIN: Duration = Duration::from_secs(300);
/// The last line of an answer, if nothing runs on the machine.
const OFF: &str = "off";

#[derive(Debug)]
pub(crate) enum Provider {
    Command(Program),
    Webhook(Box<Hook>),
}

impl Provider {
    /// Reads a provider from the file. The error is for operators.
    pub(crate) async fn find(file: Option<PathBuf>, name: &str) -> Result<Provider, String> {
        let file = file.ok_or(
            "no file of providers is configured; name one as `server.providers` or with `--providers`",
        )?;
        let name = name.to_owned();
        spawn_blocking(move || Provider::read(&file, &name)).await.map_err(|_| "the server is stopping")?
    }

    /// The names of the providers that have no mistake. This blocks.
    pub(crate) fn known(file: Option<&Path>) -> Vec<String> {
        let mut sections = file.and_then(|file| notifier::read_sections(file).ok()).unwrap_or_default();
        sections.retain(|_, section| section.as_table().is_some_and(|section| Provider::of(section).is_ok()));
        sections.keys().cloned().collect()
    }

    fn read(file: &Path, name: &str) -> Result<Provider, String> {
        let (sections, path) = (notifier::read_sections(file)?, file.display());
        let section = sections.get(name).and_then(Value::as_table);
        let section =
            section.ok_or_else(|| format!("{path} has no provider `{name}`; add a section `[{name}]`"))?;
        Provider::of(section).map_err(|what| format!("provider `{name}` in {path}: {what}"))
    }

    pub(super) fn of(section: &Table) -> Result<Provider, String> {
        match section.get("kind").and_then(Value::as_str) {
            Some("command") => Program::read(section).map(Provider::Command),
            Some("webhook") => Hook::read(section).map(Box::new).map(Provider::Webhook),
            _ => {
                Err("its `kind` is missing or unknown; write `kind = \"command\"` or `\"webhook\"`"
                    .to_owned())
            }
        }
    }

    /// Makes a call at the time `now`. Only a call that succeeds can say that a machine is off.
    pub(super) async fn ask(
        &self,
        call: &Call,
        post: &HttpClient,
        now: Timestamp,
    ) -> Result<ProviderAnswer, String> {
        let said = async {
            match self {
                Provider::Command(program) => program.run(call).await,
                Provider::Webhook(hook) => {
                    let Call { kind, machine, pool, shape, .. } = call;
                    let body =
                        json!({ "action": kind.word(), "machine": machine, "pool": pool, "shape": shape });
                    hook.ask(post, &format!("{}-{machine}", kind.word()), now, &body).await
                }
            }
        };
        let late = |_| format!("it took longer than {} s", ANSWERS_WITHIN.as_secs());
        let said = timeout(ANSWERS_WITHIN, said).await.map_err(late)??;
        let is_off = said.trim_end().lines().next_back() == Some(OFF);
        Ok(if is_off { ProviderAnswer::Off } else { ProviderAnswer::Taken })
    }
}
