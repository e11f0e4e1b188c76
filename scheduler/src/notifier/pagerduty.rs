//! PagerDuty channels, through its Events API v2.
//!
//! The deduplication key of an alert is the ID of the run that failed or was late. That run's success resolves the
//! alert, and so does the recovery from a failure streak that it began. Notifications that report no problem become
//! change events, which page nobody. A service has one alert for all of its crash loops, and a job has one for each cause of a stall.
//! Each message of a task is an alert of its own.

use std::fmt;

use berth_types::id::RunId;
use berth_types::model::NotificationEvent;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Uri};
use serde_json::{Value, json};
use toml::Table;

use super::channels::{check_keys, parse_url, private, required_str};
use super::http_client::HttpRequest;
use super::message::Message;
use super::webhook::JSON;

const DEFAULT_URL: &str = "https://events.pagerduty.com";
const SEVERITIES: [&str; 4] = ["critical", "error", "warning", "info"];
/// PagerDuty rejects longer summaries. The details always have the full text.
const SUMMARY_BYTES_MAX: usize = 1024;

/// A PagerDuty integration. It is redacted in `Debug` output.
#[derive(Clone)]
pub(super) struct PagerDuty {
    routing_key: String,
    severity: String,
    alerts_url: Uri,
    changes_url: Uri,
    /// Whether the API may have a non-public address, as a relay does.
    pub(super) private: bool,
}

impl fmt::Debug for PagerDuty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PagerDuty")
    }
}

impl PagerDuty {
    /// Parses a channel's section.
    pub(super) fn read(section: &Table) -> Result<PagerDuty, String> {
        check_keys(section, "a PagerDuty channel", &["kind", "routing_key", "severity", "url", "private"])?;
        let optional =
            |key, default| if section.contains_key(key) { required_str(section, key) } else { Ok(default) };

        let severity = optional("severity", "error")?;
        if !SEVERITIES.contains(&severity) {
            return Err(format!("`severity` must be one of {}", SEVERITIES.join(", ")));
        }

        // The URL may be the API's base, or its full endpoint for alerts.
        let base = optional("url", DEFAULT_URL)?.trim_end_matches('/').trim_end_matches("/v2/enqueue");
        let private = private(section)?;

        Ok(PagerDuty {
            routing_key: required_str(section, "routing_key")?.to_owned(),
            severity: severity.to_owned(),
            alerts_url: parse_url(&format!("{base}/v2/enqueue"), private)?,
            changes_url: parse_url(&format!("{base}/v2/change/enqueue"), private)?,
            private,
        })
    }

    /// Returns the requests that deliver a message, in the order in which they must be sent.
    pub(super) fn requests(&self, message: &Message<'_>) -> Vec<HttpRequest<'_>> {
        let key = |run: &RunId| format!("berth/{}/{run}", message.cluster);
        let subject_key = || format!("berth/{}/{}", message.cluster, message.subject());
        let stall_key = |id: &u64| format!("{}/{id:x}", subject_key());

        match &message.notification.event {
            NotificationEvent::Stalled { id, .. } => vec![self.trigger(&stall_key(id), message)],
            NotificationEvent::StallEnded { id, .. } => vec![self.resolve(&stall_key(id))],
            NotificationEvent::CrashLoop { .. } => {
                vec![self.trigger(&subject_key(), message)]
            }
            NotificationEvent::CrashLoopEnded => {
                vec![self.resolve(&subject_key())]
            }
            NotificationEvent::Failed { run, .. }
            | NotificationEvent::Late { run, .. }
            | NotificationEvent::UpdateFailed { run, .. }
            | NotificationEvent::NeverStarted { run: Some(run), .. } => {
                vec![self.trigger(&key(run), message)]
            }
            NotificationEvent::NeverStarted { run: None, .. } | NotificationEvent::Message { .. } => {
                vec![self.trigger(&message.id, message)]
            }
            NotificationEvent::Recovered { failing, .. } => vec![self.resolve(&key(&failing.first))],
            NotificationEvent::Resolved { run } => vec![self.resolve(&key(run))],
            NotificationEvent::Test { .. } => {
                vec![self.trigger(&message.id, message), self.resolve(&message.id)]
            }
            NotificationEvent::Succeeded { .. }
            | NotificationEvent::Data(_)
            | NotificationEvent::ApprovalRequested { .. } => {
                vec![self.request(&self.changes_url, describe(message))]
            }
        }
    }

    fn trigger(&self, key: &str, message: &Message<'_>) -> HttpRequest<'_> {
        let mut event = describe(message);
        event["event_action"] = json!("trigger");
        event["dedup_key"] = json!(key);
        event["payload"]["severity"] = json!(self.severity);
        event["payload"]["class"] = json!(message.notification.event.as_str());
        self.request(&self.alerts_url, event)
    }

    fn resolve(&self, key: &str) -> HttpRequest<'_> {
        self.request(&self.alerts_url, json!({ "event_action": "resolve", "dedup_key": key }))
    }

    fn request<'a>(&self, url: &'a Uri, mut event: Value) -> HttpRequest<'a> {
        event["routing_key"] = json!(self.routing_key);
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, JSON)]);
        HttpRequest { url, private: self.private, headers, body: event.to_string().into_bytes() }
    }
}

/// Returns the fields that alerts and change events have in common.
fn describe(message: &Message<'_>) -> Value {
    let title = message.title();
    let link = message.link().map(|link| json!({ "href": link, "text": "Open in Berth" }));
    json!({
        "payload": {
            "summary": title[..title.floor_char_boundary(SUMMARY_BYTES_MAX)],
            "source": message.subject(),
            "timestamp": message.notification.created.rfc3339(),
            "custom_details": { "text": message.text() },
        },
        "links": link.as_slice(),
    })
}
