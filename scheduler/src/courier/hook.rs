//! A webhook whose answer counts. It is defined and signed like that of a channel.

use berth_core::time::Timestamp;
use http::header::CONTENT_TYPE;
use serde_json::Value;
use toml::Table;

use super::channels::{self, Webhook};
use super::post::{Letter, Post};
use super::section::check_keys;
use super::{chain, webhook};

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
        let (Hook(hook), body) = (self, body.to_string().into_bytes());
        let mut headers = webhook::headers(id, now, &body, &hook.secrets);
        headers.insert(CONTENT_TYPE, webhook::JSON);
        headers.extend(hook.headers.clone());
        post.ask(Letter { url: &hook.url, private: hook.private, headers, body })
            .await
            .map_err(|error| chain(&error))
    }
}
