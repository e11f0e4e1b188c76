//! Tracks deliveries in flight. Each channel has its own concurrency limit, so a slow one does not delay the others.
//!
//! The notifications of one job to the same channel and recipients are sent in order: each waits until all earlier ones
//! are delivered or abandoned. The messages of tasks are ordered only by the tasks' dependencies.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::State;
use berth_types::id::NotificationHandle;
use berth_types::model::{Notification, NotificationEvent};
use berth_types::time::Timestamp;

use super::channels::TenantChannel;

/// Maximum number of concurrent deliveries.
const IN_FLIGHT_MAX: usize = 256;
/// Maximum number of concurrent deliveries per channel. A tenant that has none in flight may exceed it, so that it
/// does not wait behind the backlog of another that shares the channel.
const PER_CHANNEL_MAX: usize = 8;
/// Maximum number of concurrent deliveries per top-level tenant, which can define any number of slow channels.
const PER_TENANT_MAX: usize = 16;

/// The deliveries that have started and whose results are not yet committed.
#[derive(Debug, Default)]
pub struct InFlight {
    notifications: BTreeMap<NotificationHandle, Arc<Notification>>,
}

impl InFlight {
    /// Starts delivering the notifications that are due at `now`, up to the concurrency limits.
    pub fn start_due(
        &mut self,
        state: &State,
        now: Timestamp,
    ) -> Vec<(NotificationHandle, Arc<Notification>)> {
        let top_tenant = |notification: &Notification| {
            state.tenant_named(&notification.tenant).map(|tenant| state.index().quotas.top(tenant))
        };

        // A channel that a tenant defines is unrelated to other channels of that name.
        let channel = |Notification { tenant, channel: name, .. }: &Notification| {
            (TenantChannel::find(state, tenant, name).map(|channel| channel.owner), name.clone())
        };

        // Count the slots that are already taken.
        let mut by_tenant = BTreeMap::<_, usize>::new();
        let mut by_channel = BTreeMap::<_, usize>::new();
        let mut senders = BTreeSet::new();
        for sent in self.notifications.values() {
            senders.insert(sent.tenant.clone());
            *by_channel.entry(channel(sent)).or_default() += 1;
            *by_tenant.entry(top_tenant(sent)).or_default() += 1;
        }

        let mut started = Vec::new();
        let oldest = LazyCell::new(|| oldest_pending(state));
        for handle in state.index().notifications_due(now) {
            if self.notifications.len() >= IN_FLIGHT_MAX {
                break;
            }

            let Some(notification) = state.tables().notifications().get(&handle) else { continue };
            let of_channel = by_channel.entry(channel(notification)).or_default();
            let of_tenant = by_tenant.entry(top_tenant(notification)).or_default();
            let fits_channel = *of_channel < PER_CHANNEL_MAX || !senders.contains(&notification.tenant);
            let has_slot = fits_channel && *of_tenant < PER_TENANT_MAX;
            if !has_slot || self.notifications.contains_key(&handle) {
                continue;
            }

            let is_next =
                Sequence::of(notification).is_none_or(|sequence| (*oldest).get(&sequence) == Some(&handle));
            if !is_next {
                continue;
            }

            *of_tenant += 1;
            *of_channel += 1;
            senders.insert(notification.tenant.clone());
            self.notifications.insert(handle, Arc::clone(notification));
            started.push((handle, Arc::clone(notification)));
        }

        started
    }

    /// Releases a notification's delivery slot. The next state passed to `start_due` must include the
    /// delivery result.
    pub fn finish(&mut self, handle: NotificationHandle) {
        self.notifications.remove(&handle);
    }
}

/// Identifies notifications that must arrive in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sequence<'a> {
    tenant: &'a str,
    job: &'a str,
    channel: &'a str,
    to: &'a [String],
}

impl Sequence<'_> {
    /// Returns `None` for a test, and for the message of a task.
    pub(crate) fn of(notification: &Notification) -> Option<Sequence<'_>> {
        let Notification { tenant, job, channel, to, event, .. } = notification;
        let is_ordered = !job.is_empty() && !matches!(event, NotificationEvent::Message { .. });
        is_ordered.then_some(Sequence { tenant, job, channel, to })
    }
}

/// Returns the oldest pending notification of each sequence, whether or not it is due.
fn oldest_pending(state: &State) -> BTreeMap<Sequence<'_>, NotificationHandle> {
    let mut oldest = BTreeMap::new();
    for handle in state.index().notifications_due(Timestamp::MAX) {
        let notification = state.tables().notifications().get(&handle);
        if let Some(sequence) = notification.and_then(|notification| Sequence::of(notification)) {
            let first = oldest.entry(sequence).or_insert(handle);
            *first = handle.min(*first);
        }
    }
    oldest
}

#[cfg(test)]
mod tests {
    use berth_state::Tables;
    use berth_state::testing::Fixture;
    use berth_types::id::{RunId, TaskHandle, TenantHandle, TenantId};
    use berth_types::job_spec::CHANNEL_PREFIX;
    use berth_types::model::{NotificationState, Secret, Tenant};

    use super::*;

    fn test_notification(channel: &str) -> Notification {
        let event = NotificationEvent::Test { by: "ann".to_owned() };
        Notification::new(channel.to_owned(), "acme".to_owned(), event, Timestamp(1))
    }

    fn outbox(channels: impl IntoIterator<Item = &'static str>) -> State {
        let mut tables = Tables::new();
        for (number, channel) in (0u64..).zip(channels) {
            Fixture(&mut tables)
                .notifications()
                .insert(NotificationHandle(number), Arc::new(test_notification(channel)));
        }
        State::from_tables(tables)
    }

    #[test]
    fn slow_channel_does_not_block_others() {
        let state = outbox(std::iter::repeat_n("slow", 1000).chain(["quick", "quick"]));
        let mut in_flight = InFlight::default();
        let started = in_flight.start_due(&state, Timestamp(1));
        let quick = started.iter().filter(|(_, notification)| notification.channel == "quick").count();
        assert_eq!((started.len(), quick), (PER_CHANNEL_MAX + 2, 2));
        assert!(
            in_flight.start_due(&state, Timestamp(1)).is_empty(),
            "no notification is sent twice concurrently"
        );
        in_flight.finish(started[0].0);
        assert_eq!(in_flight.start_due(&state, Timestamp(1)).len(), 1, "its slot was released");
    }

    #[test]
    fn notification_waits_for_earlier_ones_of_its_job_and_channel() {
        let start = |first: NotificationState| {
            let mut tables = Tables::new();
            for (number, (job, channel)) in (0..).zip([("a", "x"), ("a", "x"), ("a", "y"), ("b", "x")]) {
                let mut notification = Notification { job: job.into(), ..test_notification(channel) };
                if number == 0 {
                    notification.state = first;
                }
                Fixture(&mut tables)
                    .notifications()
                    .insert(NotificationHandle(number), Arc::new(notification));
            }
            let started = InFlight::default().start_due(&State::from_tables(tables), Timestamp(1));
            started.into_iter().map(|(handle, _)| handle.0).collect::<Vec<_>>()
        };
        assert_eq!(start(NotificationState::Waiting { at: Timestamp(1) }), [0, 2, 3]);
        assert_eq!(start(NotificationState::Waiting { at: Timestamp(9) }), [2, 3], "the first is in backoff");
        assert_eq!(start(NotificationState::Delivered { at: Timestamp(1) }), [1, 2, 3]);
        assert_eq!(start(NotificationState::Abandoned { at: Timestamp(1) }), [1, 2, 3]);
    }

    #[test]
    fn failing_notification_delays_neither_other_recipients_nor_messages() {
        let of_job = || Notification { job: "a".into(), ..test_notification("mail") };
        let message = NotificationEvent::Message { run: RunId(1), name: "tell".into(), task: TaskHandle(1) };
        let notifications = [
            Notification { state: NotificationState::Waiting { at: Timestamp(9) }, ..of_job() },
            Notification { to: vec!["ann@example.org".into()], ..of_job() },
            Notification { event: message.clone(), ..of_job() },
            Notification { event: message, ..of_job() },
        ];

        let mut tables = Tables::new();
        for (number, notification) in (0..).zip(notifications) {
            Fixture(&mut tables).notifications().insert(NotificationHandle(number), Arc::new(notification));
        }
        assert_eq!(InFlight::default().start_due(&State::from_tables(tables), Timestamp(1)).len(), 3);
    }

    #[test]
    fn more_channels_do_not_give_a_tenant_more_slots() {
        let state = outbox(["a", "b", "c", "d"].repeat(100));
        assert_eq!(InFlight::default().start_due(&state, Timestamp(1)).len(), PER_TENANT_MAX);
    }

    #[test]
    fn own_channel_does_not_share_slots_with_others_of_its_name() {
        let mut tables = outbox(std::iter::repeat_n("ops", 100)).tables().clone();
        Fixture(&mut tables).tenants().insert(TenantHandle(0), Tenant::new(TenantId(0), "good".to_owned()));
        let secret = Secret {
            is_database: false,
            ciphertext: Default::default(),
            version: 1,
            changed: Timestamp(1),
            by: String::new(),
            previous: Vec::new(),
            shared: false,
            source: None,
        };
        Fixture(&mut tables).secrets().insert((TenantHandle(0), format!("{CHANNEL_PREFIX}ops")), secret);
        let own = Arc::new(Notification { tenant: "good".to_owned(), ..test_notification("ops") });
        for number in 100..200 {
            Fixture(&mut tables).notifications().insert(NotificationHandle(number), Arc::clone(&own));
        }
        let started = InFlight::default().start_due(&State::from_tables(tables), Timestamp(1));
        assert_eq!(started.len(), 2 * PER_CHANNEL_MAX);
    }

    #[test]
    fn skips_notification_that_is_not_due() {
        let state = outbox(["quick"]);
        assert!(InFlight::default().start_due(&state, Timestamp(0)).is_empty());
    }

    #[test]
    fn backlog_of_one_tenant_does_not_delay_another() {
        let mut tables = outbox(std::iter::repeat_n("ops", 100)).tables().clone();
        Fixture(&mut tables).tenants().insert(TenantHandle(0), Tenant::new(TenantId(0), "good".to_owned()));
        let other = Notification { tenant: "good".to_owned(), ..test_notification("ops") };
        Fixture(&mut tables).notifications().insert(NotificationHandle(100), Arc::new(other));
        let started = InFlight::default().start_due(&State::from_tables(tables), Timestamp(1));
        assert_eq!(
            (started.len(), started[PER_CHANNEL_MAX].0),
            (PER_CHANNEL_MAX + 1, NotificationHandle(100))
        );
    }
}
