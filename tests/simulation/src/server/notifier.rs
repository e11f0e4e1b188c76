//! Delivers the notifications that the production notifier selects to a receiver that sometimes fails.

use std::collections::{BTreeMap, BTreeSet};

use berth_scheduler::leader::Leader;
use berth_scheduler::raft_log::Request;
use berth_types::command::{Command, Delivery, DeliveryResult};
use berth_types::id::{NotificationHandle, RunId};
use berth_types::time::Millis;

use super::Waiter;
use crate::runtime::random::Random;
use crate::simulation::Simulation;

#[derive(Debug)]
pub(crate) struct Receiver {
    random: Random,
    /// The notifications about each run's success. Like a real receiver, this one discards redeliveries by their ID.
    pub(crate) successes: BTreeMap<RunId, BTreeSet<NotificationHandle>>,
}

impl Receiver {
    pub(crate) fn new(seed: u64) -> Receiver {
        Receiver { random: Random::new(seed, "receiver"), successes: BTreeMap::new() }
    }
}

impl Simulation {
    pub(super) fn deliver_notifications(&mut self, id: u64) {
        let Some(now) = self.cluster_time(id) else { return };
        let Some(running) = self.server(id).up.as_mut() else { return };
        let Some(term) = running.leader.as_ref().map(Leader::term) else { return };
        let due = running.deliveries.start_due(&running.views.latest().state, now);
        for (handle, notification) in due {
            let result = if !self.quiet && self.receiver.random.chance(150) {
                DeliveryResult::Failed { error: "status 503".to_owned(), wait: Millis(0) }
            } else {
                if notification.event.is_success()
                    && let Some(run) = notification.event.run()
                {
                    self.receiver.successes.entry(run).or_default().insert(handle);
                }
                DeliveryResult::Delivered
            };
            let command = Command::RecordDeliveries(vec![Delivery { notification: handle, result }]);
            self.propose(id, term, Request::from_leader(command), Waiter::Notifier(handle));
        }
    }
}
