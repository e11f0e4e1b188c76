//! Tracks deliveries in flight. Each channel has its own concurrency limit, so a slow one does not delay the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::State;
use berth_types::id::NoticeHandle;
use berth_types::model::Notice;
use berth_types::time::Timestamp;

/// The most notices that are sent at the same time.
const SENT_MAX: usize = 256;
/// The most of them for one channel.
const SENT_BY_CHANNEL_MAX: usize = 8;

/// The notices that were begun and are not noted yet, with their channels.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    notices: BTreeMap<NoticeHandle, Arc<Notice>>,
    by_channel: BTreeMap<String, usize>,
}

impl InFlight {
    /// Begins the notices that are due at `now` and for which there is a place.
    pub(super) fn begin_due(&mut self, state: &State, now: Timestamp) -> Vec<(NoticeHandle, Arc<Notice>)> {
        let mut begun = Vec::new();
        for handle in state.index().notices_due(now) {
            if self.notices.len() >= SENT_MAX {
                break;
            }
            let Some(notice) = state.tables().notices.get(&handle) else { continue };
            let sent = self.by_channel.get(&notice.channel).copied().unwrap_or(0);
            if sent < SENT_BY_CHANNEL_MAX && !self.notices.contains_key(&handle) {
                self.by_channel.insert(notice.channel.clone(), sent + 1);
                self.notices.insert(handle, Arc::clone(notice));
                begun.push((handle, Arc::clone(notice)));
            }
        }
        begun
    }

    /// Frees the place of a notice. The state that is looked at next must include what became of it.
    pub(super) fn end(&mut self, handle: NoticeHandle) {
        let Some(notice) = self.notices.remove(&handle) else { return };
        match self.by_channel.get_mut(&notice.channel) {
            Some(sent) if *sent > 1 => *sent -= 1,
            _ => drop(self.by_channel.remove(&notice.channel)),
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_state::Tables;
    use berth_types::model::{News, NoticeState};

    use super::*;

    fn a_notice(channel: &str) -> Notice {
        Notice {
            channel: channel.to_owned(),
            tenant: "acme".to_owned(),
            job: String::new(),
            news: News::Test { by: "ann".to_owned() },
            made: Timestamp(1),
            tries: 0,
            error: String::new(),
            state: NoticeState::Waiting { at: Timestamp(1) },
        }
    }

    fn outbox(channels: impl IntoIterator<Item = &'static str>) -> State {
        let mut tables = Tables::new();
        for (number, channel) in (0u64..).zip(channels) {
            tables.notices.insert(NoticeHandle(number), Arc::new(a_notice(channel)));
        }
        State::from_tables(tables)
    }

    #[test]
    fn a_slow_channel_with_many_notices_leaves_room_for_the_others() {
        let state = outbox(std::iter::repeat_n("slow", 1000).chain(["quick", "quick"]));
        let mut in_flight = InFlight::default();
        let begun = in_flight.begin_due(&state, Timestamp(1));
        let quick = begun.iter().filter(|(_, notice)| notice.channel == "quick").count();
        assert_eq!((begun.len(), quick), (SENT_BY_CHANNEL_MAX + 2, 2));
        assert!(in_flight.begin_due(&state, Timestamp(1)).is_empty(), "none is sent twice at the same time");
        in_flight.end(begun[0].0);
        assert_eq!(in_flight.begin_due(&state, Timestamp(1)).len(), 1, "its place is free again");
    }

    #[test]
    fn a_notice_whose_next_try_is_not_due_is_left_alone() {
        let state = outbox(["quick"]);
        assert!(InFlight::default().begin_due(&state, Timestamp(0)).is_empty());
    }
}
