//! The messages to people, and what became of them.

use berth_client::api::{NoticeState, NoticeView};
use berth_spec::escape;

use crate::output::table::Table;
use crate::output::{units, words};

pub(crate) fn list(notices: &[NoticeView], now_ms: u64) -> String {
    let mut table = Table::new(["ID", "MADE", "CHANNEL", "ON", "JOB", "RUN", "STATE", "TRIES", "LAST ERROR"])
        .right([0, 7]);
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    for notice in notices {
        let job = if notice.job.is_empty() { "" } else { &format!("{}/{}", notice.tenant, notice.job) };
        table.row([
            notice.id.to_string(),
            units::relative(now_ms, notice.made_ms),
            notice.channel.clone(),
            words::news(notice).to_owned(),
            or_dash(job.to_owned()),
            or_dash(words::short(&notice.run).to_owned()),
            state(notice, now_ms),
            notice.tries.to_string(),
            notice.error.clone(),
        ]);
    }
    table.render()
}

/// Such as `delivered`, `given up` or `next try in 5m`.
fn state(notice: &NoticeView, now_ms: u64) -> String {
    match notice.state() {
        NoticeState::Waiting if notice.at_ms > now_ms => {
            format!("next try {}", units::relative(now_ms, notice.at_ms))
        }
        NoticeState::Waiting => "being sent".to_owned(),
        state @ (NoticeState::Delivered | NoticeState::GivenUp | NoticeState::Unspecified) => {
            words::notice_state(state).replace('_', " ")
        }
    }
}

/// Says which messages are sent again, and which of those that were named need not be.
pub(crate) fn retried(named: &[u64], sent: &[u64]) -> String {
    let delivered = named.iter().filter(|id| !sent.contains(id));
    let mut text: String = delivered.map(|id| format!("message {id} was delivered already\n")).collect();
    match sent {
        [] if named.is_empty() => text.push_str("every message was delivered\n"),
        [] => {}
        [id] => text.push_str(&format!("message {id} is sent again: berth notify deliveries\n")),
        more => text.push_str(&format!("{} messages are sent again: berth notify deliveries\n", more.len())),
    }
    text
}

/// What became of a test.
pub(crate) fn tested(notice: &NoticeView) -> String {
    match notice.state() {
        NoticeState::Delivered => "delivered\n".to_owned(),
        NoticeState::Waiting => {
            format!("it is still being sent, as message {}: berth notify deliveries\n", notice.id)
        }
        NoticeState::GivenUp | NoticeState::Unspecified => {
            format!("not delivered: {}\n", escape(&notice.error))
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_client::api::Occasion;

    use super::*;

    #[test]
    fn a_message_shows_what_became_of_it_and_what_went_wrong_last() {
        let notice = |id, state: NoticeState, at_ms, tries, error: &str| NoticeView {
            id,
            channel: "ops".into(),
            occasion: Some(Occasion::Failed.into()),
            tenant: "acme".into(),
            job: "nightly".into(),
            run: "0123456789abcdefghjkmnpqrs".into(),
            made_ms: 1_000_000,
            state: state.into(),
            at_ms,
            tries,
            error: error.into(),
        };
        let test = NoticeView {
            occasion: None,
            tenant: String::new(),
            job: String::new(),
            run: String::new(),
            ..notice(4, NoticeState::GivenUp, 1_000_000, 1, "the receiver cannot be reached")
        };
        let notices = [
            test,
            notice(3, NoticeState::Waiting, 1_100_000, 0, ""),
            notice(2, NoticeState::Waiting, 1_700_000, 6, "the receiver answered `500`"),
            notice(1, NoticeState::Delivered, 1_001_000, 1, ""),
        ];
        insta::assert_snapshot!(list(&notices, 1_100_000), @r"
        ID  MADE    CHANNEL  ON      JOB           RUN           STATE            TRIES  LAST ERROR
         4  1m ago  ops      test    -             -             given up             1  the receiver cannot be reached
         3  1m ago  ops      failed  acme/nightly  0123456789ab  being sent           0
         2  1m ago  ops      failed  acme/nightly  0123456789ab  next try in 10m      6  the receiver answered `500`
         1  1m ago  ops      failed  acme/nightly  0123456789ab  delivered            1
        ");
    }

    #[test]
    fn a_delivered_message_is_not_sent_again() {
        assert_eq!(
            retried(&[1, 2], &[2]),
            "message 1 was delivered already\nmessage 2 is sent again: berth notify deliveries\n"
        );
        assert_eq!(retried(&[], &[]), "every message was delivered\n");
    }
}
