//! Webhook requests: CloudEvents 1.0 JSON bodies, signed according to Standard Webhooks.

pub(super) mod template;

use berth_daemon::tasks::with_causes;
use berth_types::model::{Failing, News};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};
use toml::Table;

use super::channels::{self, Secret, Webhook, check_keys};
use super::http_client::{HttpClient, HttpRequest};
use super::message::Message;
use super::signature::Signed;

/// The type of [`body`].
pub(super) const EVENT: HeaderValue = HeaderValue::from_static("application/cloudevents+json");
/// The type of bodies that other services want.
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

const ID: HeaderName = HeaderName::from_static("webhook-id");
const TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
const SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");

impl Webhook {
    /// The signed request with a body of this kind.
    pub(super) fn letter(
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

/// The body of the request.
pub(super) fn body(message: &Message<'_>) -> Vec<u8> {
    let notice = message.notice;
    let kind = match notice.news.occasion() {
        Some(occasion) => format!("berth.job.{}", occasion.word()),
        None => "berth.test".to_owned(),
    };
    let skipped = |reason: &SkipReason| EndReason::Skipped(*reason).to_string();
    let (reason, failing, due): (Option<String>, Option<&Failing>, Option<Timestamp>) = match &notice.news {
        News::Failed { reason, failing, .. } => (Some(reason.to_string()), Some(failing), None),
        News::Recovered { failing, .. } => (None, Some(failing), None),
        News::Late { due, .. } => (None, None, Some(*due)),
        News::NeverStarted { due, skipped: reason, .. } => (reason.as_ref().map(skipped), None, Some(*due)),
        News::Succeeded { .. } | News::Data(_) | News::Test { .. } => (None, None, None),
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
    let succeeded = matches!(notice.news, News::Recovered { .. } | News::Succeeded { .. });
    let windows = match &notice.news {
        News::Data(news) => Some(
            json!({ "from": news.from.rfc3339(), "until": news.until.rfc3339(), "outputs": news.outputs }),
        ),
        _ => None,
    };
    let event = json!({
        "specversion": "1.0",
        "id": message.id,
        "source": format!("/berth/{}", message.cluster),
        "type": kind,
        "subject": message.subject(),
        "time": notice.made.rfc3339(),
        "datacontenttype": "application/json",
        "data": {
            "title": message.title(),
            "text": message.text(),
            "tenant": notice.tenant,
            "job": notice.job,
            "run": notice.news.run().map(|run| run.to_string()),
            "reason": reason,
            "due": due.map(Timestamp::rfc3339),
            "failing_since": failing.map(|failing| failing.since.rfc3339()),
            "failed_runs": failing.map(|failing| failing.runs),
            "first_failed_run": failing.map(|failing| failing.first.to_string()),
            "failure": excerpt.as_ref().filter(|_| !succeeded),
            "result": excerpt.as_ref().filter(|_| succeeded),
            "windows": windows,
            "link": message.link(),
            "commands": message.commands(),
        },
    });
    event.to_string().into_bytes()
}

/// The headers of the request, which is sent at this time. They contain a signature for each secret.
fn headers(id: &str, now: Timestamp, body: &[u8], secrets: &[Secret]) -> HeaderMap {
    let text = |text: String| HeaderValue::try_from(text).expect("digits, letters and signs");
    let seconds = now.0 / 1000;
    let mut headers = HeaderMap::new();
    headers.insert(ID, text(id.to_owned()));
    headers.insert(TIMESTAMP, text(seconds.to_string()));
    if !secrets.is_empty() {
        let signed = Signed { id, seconds, body };
        let signatures: Vec<String> = secrets.iter().map(|secret| signed.signature(&secret.0)).collect();
        headers.insert(SIGNATURE, text(signatures.join(" ")));
    }
    headers
}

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
        post: &HttpClient,
        id: &str,
        now: Timestamp,
        body: &Value,
    ) -> Result<String, String> {
        let letter = self.0.letter(id, now, JSON, body.to_string().into_bytes());
        post.ask(letter).await.map_err(|error| with_causes(&error))
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// The example in the documentation of Standard Webhooks' libraries.
    #[test]
    fn signatures_are_those_of_standard_webhooks() {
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
