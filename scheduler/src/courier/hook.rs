//! A webhook whose answer counts. It is defined and signed like that of a channel.

use berth_daemon::tasks::with_causes;
use berth_types::time::Timestamp;
use serde_json::Value;
use toml::Table;

use super::channels::{self, Webhook};
use super::post::Post;
use super::section::check_keys;
use super::webhook;

#[derive(Debug)]
pub(crate) struct Hook(Webhook);

impl Hook {
    pub(crate) fn read(section: &Table) -> Result<Hook, String> {
        check_keys(section, "a webhook", &["kind", "url", "secret", "headers", "private"])?;
        channels::webhook(section).map(Hook)
    }

    /// Sends JSON, and returns the text of a successful answer. The caller limits the time.
    pub(crate) async fn ask(
        &self,
        post: &Post,
        id: &str,
        now: Timestamp,
        body: &Value,
    ) -> Result<String, String> {
        let letter = self.0.letter(id, now, webhook::JSON, body.to_string().into_bytes());
        post.ask(letter).await.map_err(|error| with_causes(&error))
    }
}
