//! Describes a failed delivery, in full for the channel's owner and in summary for a tenant that inherits the channel.
//!
//! The words of a receiver or a library can quote a URL, a user name or a header. A summary has none of them.

use std::time::Duration;

use berth_daemon::tasks::with_causes;
use berth_types::model::{Notification, NotificationEvent};
use berth_types::time::Millis;

use super::email::{self, Rejected};
use super::http_client;

/// Maximum length of a recorded error.
const ERROR_BYTES_MAX: usize = 400;

/// What another attempt could achieve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outlook {
    /// It may succeed. The receiver has asked for at least this delay.
    Retry(Millis),
    /// It would be refused again.
    Refused,
    /// It would send a second copy to those who have accepted the first.
    PartlyDelivered,
}

#[derive(Debug)]
pub(super) struct DeliveryError {
    pub(super) message: String,
    /// Replaces a message that can reveal the channel's definition.
    summary: Option<String>,
    pub(super) outlook: Outlook,
}

impl DeliveryError {
    /// Creates an error whose message every user of the channel may read.
    pub(super) fn new(message: String) -> DeliveryError {
        DeliveryError { message, summary: None, outlook: Outlook::Retry(Millis(0)) }
    }

    pub(super) fn refused(message: String) -> DeliveryError {
        DeliveryError { outlook: Outlook::Refused, ..DeliveryError::new(message) }
    }

    pub(super) fn from_http(error: &http_client::Error) -> DeliveryError {
        let (summary, wait) = match error {
            http_client::Error::Status { status, retry_after, .. } => {
                (Some(format!("the receiver returned `{status}`")), *retry_after)
            }
            http_client::Error::Address(_) | http_client::Error::Request(_) => {
                (Some("the request to the receiver failed".to_owned()), Duration::ZERO)
            }
            http_client::Error::NoCaCertificates | http_client::Error::Redirect(_) => (None, Duration::ZERO),
        };
        let wait = Millis(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
        DeliveryError { message: with_causes(error), summary, outlook: Outlook::Retry(wait) }
    }

    pub(super) fn from_email(error: &email::Error, notification: &Notification) -> DeliveryError {
        let is_named = !notification.to.is_empty();
        let summary = match error {
            email::Error::Recipients(refusal) => {
                return DeliveryError::refused(refusal.describe(&notification.channel));
            }
            email::Error::NoRecipient(rejected) | email::Error::Deferred(rejected) => {
                rejected.summary(is_named)
            }
            email::Error::Address(_)
            | email::Error::NoStartTls
            | email::Error::Smtp(_)
            | email::Error::Build(_) => {
                "the mail server is unreachable or does not take the email".to_owned()
            }
        };

        // A task must not wait a day for a mistyped address. An alert is worth that wait, because nothing else repeats it.
        let is_message = matches!(notification.event, NotificationEvent::Message { .. });
        let is_final = matches!(error, email::Error::NoRecipient(rejected) if rejected.is_permanent());
        let outlook = if is_message && is_final { Outlook::Refused } else { Outlook::Retry(Millis(0)) };
        DeliveryError { message: with_causes(error), summary: Some(summary), outlook }
    }

    pub(super) fn from_rejections(rejected: &Rejected, notification: &Notification) -> DeliveryError {
        let summary = Some(rejected.summary(!notification.to.is_empty()));
        DeliveryError { message: rejected.to_string(), summary, outlook: Outlook::PartlyDelivered }
    }

    /// Returns the text for the outbox, which the notification's tenant can read. `ancestor` is the owner of an
    /// inherited channel.
    pub(super) fn into_record(self, ancestor: Option<&str>) -> String {
        let mut text = match self.summary.zip(ancestor) {
            Some((summary, owner)) => format!("{summary}; tenant `{owner}` owns the channel and can test it"),
            None => self.message,
        };
        text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX));
        text
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use berth_types::time::Timestamp;
    use http::StatusCode;

    use super::*;

    #[test]
    fn only_the_owner_of_a_channel_reads_what_its_receiver_says() {
        let event = NotificationEvent::Test { by: "ann".to_owned() };
        let notification = Notification::new("ops".to_owned(), "child".to_owned(), event, Timestamp(1));
        let errors = || {
            let text = "no route for /hooks/hidden".to_owned();
            let status = http_client::Error::Status {
                status: StatusCode::NOT_FOUND,
                text,
                retry_after: Duration::ZERO,
            };
            [
                DeliveryError::from_http(&status),
                DeliveryError::from_http(&http_client::Error::Request(io::Error::other(
                    "hidden.example.org",
                ))),
                DeliveryError::from_email(
                    &email::Error::Smtp("535 no user hidden".to_owned()),
                    &notification,
                ),
            ]
        };

        for error in errors() {
            assert!(error.into_record(None).contains("hidden"));
        }
        for error in errors() {
            let record = error.into_record(Some("parent"));
            assert!(!record.contains("hidden") && record.contains("tenant `parent`"), "{record}");
        }
    }
}
