//! Renders notifications and their delivery status.

use berth_client::api::{NotificationState, NotificationView};
use berth_client::time;
use berth_spec::escape;

use crate::output::table::Table;
use crate::output::{labels, units};

pub(crate) fn list(notifications: &[NotificationView], now_ms: u64) -> String {
    let mut table =
        Table::new(["ID", "CREATED", "CHANNEL", "ON", "JOB", "RUN", "STATE", "ATTEMPTS", "LAST ERROR"])
            .right([0, 7]);
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    for notification in notifications {
        let job = if notification.job.is_empty() {
            ""
        } else {
            &format!("{}/{}", notification.tenant, notification.job)
        };
        table.row([
            notification.id.to_string(),
            units::relative(now_ms, time::timestamp_ms(notification.created_at)),
            destination(notification),
            labels::notification_trigger(notification).to_owned(),
            or_dash(job.to_owned()),
            or_dash(labels::short_id(&notification.run).to_owned()),
            state(notification, now_ms),
            notification.attempts.to_string(),
            notification.error.clone(),
        ]);
    }
    table.render()
}

/// Returns the channel, and the recipients if the job names them.
fn destination(notification: &NotificationView) -> String {
    if notification.to.is_empty() {
        return notification.channel.clone();
    }
    format!("{} to {}", notification.channel, notification.to.join(", "))
}

/// Describes a notification's delivery state, such as `delivered`, `abandoned` or `retry in 5m`.
fn state(notification: &NotificationView, now_ms: u64) -> String {
    match notification.state() {
        NotificationState::Waiting if time::timestamp_ms(notification.time) > now_ms => {
            format!("retry {}", units::relative(now_ms, time::timestamp_ms(notification.time)))
        }
        NotificationState::Waiting => "sending".to_owned(),
        NotificationState::Delivered if !notification.error.is_empty() => "partly delivered".to_owned(),
        state @ (NotificationState::Delivered
        | NotificationState::Abandoned
        | NotificationState::Unspecified) => state.to_string(),
    }
}

/// Reports which notifications are being resent, and which of the `requested` ones were already delivered.
pub(crate) fn retried(requested: &[u64], sent: &[u64]) -> String {
    let delivered = requested.iter().filter(|id| !sent.contains(id));
    let mut text: String = delivered.map(|id| format!("notification {id} was already delivered\n")).collect();
    match sent {
        [] if requested.is_empty() => text.push_str("all notifications have been delivered\n"),
        [] => {}
        [id] => text.push_str(&format!("resending notification {id}; see `berth notify deliveries`\n")),
        more => {
            text.push_str(&format!("resending {} notifications; see `berth notify deliveries`\n", more.len()))
        }
    }
    text
}

/// The result of a test notification.
pub(crate) fn tested(notification: &NotificationView) -> String {
    match notification.state() {
        NotificationState::Delivered if notification.error.is_empty() => "delivered\n".to_owned(),
        NotificationState::Delivered => format!("partly delivered: {}\n", escape(&notification.error)),
        NotificationState::Waiting => {
            format!("still sending notification {}; see `berth notify deliveries`\n", notification.id)
        }
        NotificationState::Abandoned | NotificationState::Unspecified => {
            format!("not delivered: {}\n", escape(&notification.error))
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_client::api::NotificationTrigger;

    use super::*;

    #[test]
    fn lists_delivery_state_and_last_error() {
        let notification = |id, state: NotificationState, at_ms, tries, error: &str| NotificationView {
            id,
            channel: "ops".into(),
            trigger: Some(NotificationTrigger::Failed.into()),
            tenant: "acme".into(),
            job: "nightly".into(),
            run: "0123456789abcdefghjkmnpqrs".into(),
            created_at: Some(time::timestamp(1_000_000)),
            state: state.into(),
            time: Some(time::timestamp(at_ms)),
            attempts: tries,
            error: error.into(),
            ..NotificationView::default()
        };
        let test = NotificationView {
            trigger: None,
            tenant: String::new(),
            job: String::new(),
            run: String::new(),
            ..notification(4, NotificationState::Abandoned, 1_000_000, 1, "receiver unreachable")
        };
        let notifications = [
            test,
            notification(3, NotificationState::Waiting, 1_100_000, 0, ""),
            notification(2, NotificationState::Waiting, 1_700_000, 6, "HTTP 500"),
            notification(1, NotificationState::Delivered, 1_001_000, 1, ""),
        ];
        insta::assert_snapshot!(list(&notifications, 1_100_000), @r"
                ID  CREATED  CHANNEL  ON      JOB           RUN           STATE         ATTEMPTS  LAST ERROR
                 4  1m ago   ops      test    -             -             abandoned            1  receiver unreachable
                 3  1m ago   ops      failed  acme/nightly  0123456789ab  sending              0
                 2  1m ago   ops      failed  acme/nightly  0123456789ab  retry in 10m         6  HTTP 500
                 1  1m ago   ops      failed  acme/nightly  0123456789ab  delivered            1
        ");
    }

    #[test]
    fn delivered_notification_is_not_resent() {
        assert_eq!(
            retried(&[1, 2], &[2]),
            "notification 1 was already delivered\nresending notification 2; see `berth notify \
             deliveries`\n"
        );
        assert_eq!(retried(&[], &[]), "all notifications have been delivered\n");
    }
}
