//! The tables that only `notifications` writes, with the indexes and charges that follow from their records.

use std::sync::Arc;

use berth_types::id::NotificationHandle;
use berth_types::model::{Notification, NotificationState};
use imbl::OrdSet;

use crate::store::{ColdTable, tables};

tables! {
    owner: notifications;

    /// The outbox: pending and recently delivered notifications.
    26: notifications: ColdTable<NotificationHandle, Arc<Notification>> {
        /// Pending notifications sort last, by the time of their next delivery attempt.
        index pub notification_states: OrdSet<(NotificationState, NotificationHandle)> =
            |&handle, notification| Some((notification.state, handle));
        charge notifications = |&handle, notification, state|
            Some((state.index.holder(&notification.tenant), (notification.state, handle), 1));
    },
}
