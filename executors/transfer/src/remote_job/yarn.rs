//! Applications of Hadoop YARN, through the ResourceManager's REST API
//! (<https://hadoop.apache.org/docs/stable/hadoop-yarn/hadoop-yarn-site/ResourceManagerRest.html>).
//!
//! The key is one of the application's tags.

use std::cell::OnceCell;

use serde_json::{Map, Value, json};
use ureq::http::Method;

use super::client::{self, Client, field, require_field};
use super::settings::{BaseUrl, Settings};
use super::{Api, Phase, Status};
use crate::error::Error;

pub(super) struct Yarn {
    client: Client,
    url: BaseUrl,
    key: String,
    /// The submission, without its application ID.
    body: Map<String, Value>,
    /// The ID that YARN allocated. A repeated submission reuses it, because YARN starts each ID only once.
    allocated_id: OnceCell<String>,
}

impl Yarn {
    pub(super) fn new(settings: &Settings) -> Result<Yarn, Error> {
        let key = settings.key();
        let mut body = settings.json_body()?;
        if body.contains_key("application-id") {
            return Err(Error::invalid(
                "`body` cannot set `application-id`, because Berth requests a new one from YARN; remove it",
            ));
        }

        let tags = body.entry("application-tags").or_insert_with(|| json!({ "tag": [] }));
        let Some(tags) = tags.get_mut("tag").and_then(Value::as_array_mut) else {
            return Err(Error::invalid(r#"`application-tags` must have the form {"tag": ["a", "b"]}"#));
        };
        tags.push(key.into());
        body.entry("application-name").or_insert_with(|| key.into());

        // YARN's protection against cross-site request forgery requires this header.
        let client = Client::new(settings, &[("x-xsrf-header", "berth")])?;
        Ok(Yarn {
            // A standby ResourceManager redirects to the active one.
            client: client.following_other_servers(),
            url: BaseUrl::new(&settings.require("url", &settings.options.url)?, "/ws/v1/cluster"),
            key: key.to_owned(),
            body,
            allocated_id: OnceCell::new(),
        })
    }

    fn has_key(&self, application: &Value) -> bool {
        application["applicationTags"].as_str().is_some_and(|tags| tags.split(',').any(|tag| tag == self.key))
    }

    fn application_id(&self) -> Result<&str, Error> {
        if let Some(id) = self.allocated_id.get() {
            return Ok(id);
        }

        let response = self.client.send(&Method::POST, &self.url.join("/apps/new-application"), "")?;
        let id = require_field(&client::json(&response)?, "application-id")?;
        Ok(self.allocated_id.get_or_init(|| id))
    }
}

impl Api for Yarn {
    fn find(&self) -> Result<Option<String>, Error> {
        let url = self.url.join(&format!("/apps?applicationTags={}", self.key));
        let list = client::json(&self.client.send(&Method::GET, &url, "")?)?;
        let applications = list["apps"]["app"].as_array().into_iter().flatten();

        // Applications that the job starts may inherit its tags, so the first one is the job itself.
        let first =
            applications.filter(|app| self.has_key(app)).min_by_key(|app| app["startedTime"].as_u64());
        first.map(|application| require_field(application, "id")).transpose()
    }

    fn submit(&self) -> Result<Option<String>, Error> {
        let id = self.application_id()?;
        let mut body = self.body.clone();
        body.insert("application-id".to_owned(), id.into());

        // The response is 202 without a body.
        self.client.send(&Method::POST, &self.url.join("/apps"), &Value::Object(body).to_string())?;
        Ok(Some(id.to_owned()))
    }

    fn status(&self, id: &str) -> Result<Option<Status>, Error> {
        let response = self.client.get(&self.url.join(&format!("/apps/{id}")))?;
        let Some(response) = response else { return Ok(None) };

        let application = &response["app"];
        if !self.has_key(application) {
            return Ok(None);
        }
        status_of(application).map(Some)
    }

    fn cancel(&self, id: &str) -> Result<(), Error> {
        let url = self.url.join(&format!("/apps/{id}/state"));
        self.client.send(&Method::PUT, &url, r#"{"state":"KILLED"}"#).map(drop)
    }
}

fn status_of(application: &Value) -> Result<Status, Error> {
    let mut state = require_field(application, "state")?;
    // `FINISHED` means only that the application master reported a result, which may be a failure.
    let phase = match state.as_str() {
        "FINISHED" => {
            state = require_field(application, "finalStatus")?;
            if state == "SUCCEEDED" { Phase::Succeeded } else { Phase::Failed }
        }
        "FAILED" | "KILLED" => Phase::Failed,
        _ => Phase::Running,
    };

    let mut detail = field(application, "diagnostics").unwrap_or_default().trim().to_owned();
    if phase == Phase::Failed
        && let Some(url) = field(application, "amContainerLogs")
    {
        detail = format!("{detail}\nthe logs of the application master are at {url}");
    }
    Ok(Status { phase, state, percent: application["progress"].as_f64(), detail })
}
