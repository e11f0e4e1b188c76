//! Webhook requests: CloudEvents 1.0 JSON bodies, signed according to Standard Webhooks.

pub(super) mod template;

use berth_types::model::{FailureStreak, NotificationEvent};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};
use toml::Table;

use super::channels::{self, Secret, Webhook, check_keys};
use super::http_client::{self, HttpClient, HttpRequest};
use super::message::Message;
use super::signature::SignedContent;

/// The content type of [`body`].
pub(super) const CLOUD_EVENT: HeaderValue = HeaderValue::from_static("application/cloudevents+json");
/// The content type of templated bodies.
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

const ID: HeaderName = HeaderName::from_static("webhook-id");
const TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
const SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");

impl Webhook {
    /// Builds a signed request with a body of this content type.
    pub(super) fn request(
        &self,
        id: &str,
        now: Timestamp,
        kind: HeaderValue,
        body: Vec<u8>,
    ) -> HttpRequest<'_> {
        let mut headers = headers(id, now, &body, &self.secrets);
        headers.insert(CONTENT_TYPE, kind);
        headers.extend(self.headers.clone());

        HttpRequest { url: &self.url, private: self.private, headers, body }
    }
}

/// Renders a notification as a CloudEvent.
pub(super) fn body(message: &Message<'_>) -> Vec<u8> {
    let notification = message.notification;
    let kind = match notification.event.trigger() {
        Some(trigger) => format!("berth.job.{}", trigger.as_str()),
        None => format!("berth.{}", notification.event.as_str()),
    };

    let reason = reason_of(&notification.event);
    let failing: Option<&FailureStreak> = match &notification.event {
        NotificationEvent::Failed { failing, .. } | NotificationEvent::Recovered { failing, .. } => {
            Some(failing)
        }
        _ => None,
    };
    let due = match &notification.event {
        NotificationEvent::Late { due, .. } | NotificationEvent::NeverStarted { due, .. } => Some(*due),
        _ => None,
    };

    let excerpt = message.excerpt.as_ref().map(|excerpt| {
        json!({
            "task": excerpt.task,
            "index": excerpt.index,
            "reason": excerpt.reason.to_string(),
            "attempt": excerpt.attempt,
            "node": excerpt.node,
            "stdout": excerpt.stdout,
            "stderr": excerpt.stderr,
        })
    });
    let (result, failure) = if notification.event.is_success() { (excerpt, None) } else { (None, excerpt) };

    let event = json!({
        "specversion": "1.0",
        "id": message.id,
        "source": format!("/berth/{}", message.cluster),
        "type": kind,
        "subject": message.subject(),
        "time": notification.created.rfc3339(),
        "datacontenttype": "application/json",
        "data": {
            "title": message.title(),
            "text": message.text(),
            "tenant": notification.tenant,
            "job": notification.job,
            "run": notification.event.run().map(|run| run.to_string()),
            "reason": reason,
            "due": due.map(Timestamp::rfc3339),
            "failing_since": failing.map(|failing| failing.since.rfc3339()),
            "failed_runs": failing.map(|failing| failing.runs),
            "first_failed_run": failing.map(|failing| failing.first.to_string()),
            "failure": failure,
            "result": result,
            "windows": windows_of(&notification.event),
            "approval": approval_of(&notification.event),
            "service": service_of(&notification.event),
            "task": sender_of(&notification.event),
            "link": message.link(),
            "commands": message.commands(),
        },
    });
    event.to_string().into_bytes()
}

fn reason_of(event: &NotificationEvent) -> Option<String> {
    match event {
        NotificationEvent::Failed { reason, .. } => Some(reason.to_string()),
        NotificationEvent::NeverStarted { skipped, .. } => {
            skipped.map(|reason| EndReason::Skipped(reason).to_string())
        }
        NotificationEvent::CrashLoop { reason, .. } => Some(reason.to_string()),
        NotificationEvent::UpdateFailed { reason, .. } => Some(reason.clone()),
        NotificationEvent::Stalled { description, .. } => Some(description.clone()),
        NotificationEvent::Recovered { .. }
        | NotificationEvent::Late { .. }
        | NotificationEvent::Succeeded { .. }
        | NotificationEvent::StallEnded { .. }
        | NotificationEvent::CrashLoopEnded
        | NotificationEvent::Resolved { .. }
        | NotificationEvent::Data(_)
        | NotificationEvent::ApprovalRequested { .. }
        | NotificationEvent::Message { .. }
        | NotificationEvent::Test { .. } => None,
    }
}

fn sender_of(event: &NotificationEvent) -> Option<&str> {
    let NotificationEvent::Message { name, .. } = event else { return None };
    Some(name)
}

fn approval_of(event: &NotificationEvent) -> Option<Value> {
    let NotificationEvent::ApprovalRequested { task, index, message, .. } = event else { return None };
    Some(json!({ "task": task, "index": index, "message": message }))
}

fn service_of(event: &NotificationEvent) -> Option<Value> {
    match event {
        NotificationEvent::CrashLoop { index, .. } => Some(json!({ "event": "crash_loop", "index": index })),
        NotificationEvent::CrashLoopEnded => Some(json!({ "event": "crash_loop_ended" })),
        NotificationEvent::UpdateFailed { version, reverted, .. } => {
            Some(json!({ "event": "update_failed", "version": version, "reverted": reverted }))
        }
        _ => None,
    }
}

fn windows_of(event: &NotificationEvent) -> Option<Value> {
    let NotificationEvent::Data(data) = event else { return None };
    Some(json!({ "from": data.from.rfc3339(), "until": data.until.rfc3339(), "outputs": data.outputs }))
}

/// Builds the Standard Webhooks headers for a request sent at `now`, with one signature per secret.
fn headers(id: &str, now: Timestamp, body: &[u8], secrets: &[Secret]) -> HeaderMap {
    let text = |text: String| HeaderValue::try_from(text).expect("the value is printable ASCII");
    let seconds = now.0 / 1000;

    let mut headers = HeaderMap::new();
    headers.insert(ID, text(id.to_owned()));
    headers.insert(TIMESTAMP, text(seconds.to_string()));

    if !secrets.is_empty() {
        let signed = SignedContent { id, seconds, body };
        let signatures: Vec<String> = secrets.iter().map(|secret| signed.signature(&secret.0)).collect();
        headers.insert(SIGNATURE, text(signatures.join(" ")));
    }

    headers
}

/// A webhook that is called for its response, such as the provider of a pool.
#[derive(Debug)]
pub(crate) struct WebhookClient(Webhook);

impl WebhookClient {
    pub(crate) fn read(section: &Table) -> Result<WebhookClient, String> {
        check_keys(section, "a webhook", &["kind", "url", "secret", "headers", "private"])?;
        channels::webhook(section).map(WebhookClient)
    }

    /// Sends JSON and returns the body of a successful response. The caller must apply a timeout.
    pub(crate) async fn call(
        &self,
        http: &HttpClient,
        id: &str,
        now: Timestamp,
        body: &Value,
    ) -> Result<String, http_client::Error> {
        let request = self.0.request(id, now, JSON, body.to_string().into_bytes());
        http.send_for_body(request).await
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// Uses the example from the documentation of the Standard Webhooks libraries.
    #[test]
    fn signatures_match_standard_webhooks() {
        let secret = Secret(STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap());
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let now = Timestamp(1_614_265_330_999);
        let headers = headers(id, now, br#"{"test": 2432232314}"#, &[secret.clone(), secret]);

        let one = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(headers[SIGNATURE], format!("{one} {one}"));
        assert_eq!(
            (&headers[ID], &headers[TIMESTAMP]),
            (&id.parse().unwrap(), &"1614265330".parse().unwrap())
        );
    }
}
