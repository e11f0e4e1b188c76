use berth_proto::convert::Choice;
use berth_proto::v1;
use berth_types::id::NoticeHandle;
use berth_types::model::{Notice, NoticeState};

/// A message to people, with what became of it.
pub(in crate::api) fn notice(handle: NoticeHandle, notice: &Notice) -> v1::NoticeView {
    let (state, at) = match notice.state {
        NoticeState::Waiting { at } => (v1::NoticeState::Waiting, at),
        NoticeState::Delivered { at } => (v1::NoticeState::Delivered, at),
        NoticeState::GivenUp { at } => (v1::NoticeState::GivenUp, at),
    };
    v1::NoticeView {
        id: handle.into(),
        channel: notice.channel.clone(),
        occasion: notice.news.occasion().map(Choice::to_proto),
        tenant: notice.tenant.clone(),
        job: notice.job.clone(),
        run: notice.news.run().map(|run| run.to_string()).unwrap_or_default(),
        made_ms: notice.made.0,
        state: state.into(),
        at_ms: at.0,
        tries: notice.tries,
        error: notice.error.clone(),
    }
}
