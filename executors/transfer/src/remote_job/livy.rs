//! Batches of Apache Livy (<https://livy.apache.org/docs/latest/rest-api.html>).
//!
//! The key is the batch's name. Livy rejects a second batch with the same name, and accepts a name wherever
//! it accepts an ID. Requests never use the ID, because IDs start over when Livy restarts.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use ureq::http::Method;

use super::client::{Client, field, json, require_field};
use super::settings::{BaseUrl, Settings};
use super::{Api, Phase, Status};
use crate::error::{Error, Kind};

/// Maximum number of lines that are fetched from the end of a batch's log. By default, Livy keeps only 200.
const MAX_LOG_LINES: usize = 100_000;

pub(super) struct Livy {
    client: Arc<Client>,
    batches_url: String,
    batch_url: String,
    log_url: String,
    key: String,
    body: String,
}

impl Livy {
    pub(super) fn new(settings: &Settings) -> Result<Livy, Error> {
        let key = settings.key();
        let mut body = settings.json_body()?;
        if body.insert("name".to_owned(), key.into()).is_some_and(|name| name != key) {
            return Err(Error::invalid(
                "`body` cannot set `name`, because Berth identifies the batch by its name; remove it",
            ));
        }
        let url = BaseUrl::new(&settings.require("url", &settings.options.url)?, "/batches");
        Ok(Livy {
            // Livy's protection against cross-site request forgery requires this header.
            client: Arc::new(Client::new(settings, &[("x-requested-by", "berth")])?),
            batches_url: url.join(""),
            batch_url: url.join(&format!("/{key}")),
            log_url: url.join(&format!("/{key}/log?size={MAX_LOG_LINES}")),
            key: key.to_owned(),
            body: Value::Object(body).to_string(),
        })
    }

    fn batch(&self) -> Result<Option<Value>, Error> {
        let Some(batch) = self.client.get(&self.batch_url)? else { return Ok(None) };
        Ok((require_field(&batch, "name")? == self.key).then_some(batch))
    }
}

impl Api for Livy {
    fn find(&self) -> Result<Option<String>, Error> {
        self.batch()?.map(|batch| require_field(&batch, "id")).transpose()
    }

    fn submit(&self) -> Result<Option<String>, Error> {
        let response = self.client.send(&Method::POST, &self.batches_url, &self.body)?;
        Ok(json(&response).ok().and_then(|batch| field(&batch, "id")))
    }

    fn status(&self, _id: &str) -> Result<Option<Status>, Error> {
        let Some(batch) = self.batch()? else { return Ok(None) };
        let state = require_field(&batch, "state")?;
        let phase = match state.as_str() {
            "success" => Phase::Succeeded,
            "dead" | "killed" | "error" => Phase::Failed,
            _ => Phase::Running,
        };
        Ok(Some(Status { phase, state, percent: None, detail: String::new() }))
    }

    fn cancel(&self, _id: &str) -> Result<(), Error> {
        self.client.query(&Method::DELETE, &self.batch_url, "").map(drop)
    }

    fn log(&self, timeout: Duration) -> Result<Option<String>, Error> {
        // A request cannot be interrupted, so a slow one is left to its thread.
        let (client, url) = (Arc::clone(&self.client), self.log_url.clone());
        let (sender, receiver) = mpsc::sync_channel(1);
        thread::spawn(move || sender.send(client.get(&url)).is_ok());

        let Ok(response) = receiver.recv_timeout(timeout) else {
            return Err(Error::new(Kind::Unavailable, format!("no answer within {}s", timeout.as_secs())));
        };
        Ok(response?.as_ref().map(log_text))
    }

    fn log_tail(&self) -> Result<Option<String>, Error> {
        Ok(self.batch()?.as_ref().map(log_text))
    }
}

/// Returns the lines of a batch's log, without the headings of its sections.
fn log_text(response: &Value) -> String {
    let lines = response["log"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let lines = lines.filter(|line| !matches!(line.trim(), "stdout:" | "stderr:" | "YARN Diagnostics:"));
    lines.collect::<Vec<_>>().join("\n")
}
