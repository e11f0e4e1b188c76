//! The `Notifications` service: lists and retries notifications, and tests channels.
//!
//! Notifications wait in a replicated queue, the *outbox*, from which the leader delivers them to *channels*
//! such as webhooks. These handlers send nothing themselves: they only read the outbox or queue entries in
//! it.

use std::collections::{BTreeMap, BTreeSet};

use berth_proto::convert::notify::check_channel;
use berth_proto::v1::notifications_server::Notifications;
use berth_proto::v1::{self, ErrorCode};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, TRANSITIONS_MAX};
use berth_types::id::{NotificationHandle, RunId};
use berth_types::model::{Notification, NotificationEvent, NotificationState};
use tonic::{Request, Response, Status};

use crate::api::{
    Api, error_status, invalid, malformed, pagination, parse_idempotency_key, render, unexpected,
};
use crate::auth::{Resource, Scope};
use crate::notifier::Sequence;
use crate::raft_log::views::View;

/// Maximum number of notification IDs per request.
const IDS_MAX: usize = 1_000;

#[tonic::async_trait]
impl Notifications for Api {
    async fn list(
        &self,
        request: Request<v1::ListNotificationsRequest>,
    ) -> Result<Response<v1::ListNotificationsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;

        let newest = NotificationHandle(pagination::parse_token(&request.page_token)?.unwrap_or(u64::MAX));
        let notifications = view.state.tables().notifications().range(..=newest).rev();
        let (notifications, next_page_token) = pagination::paginate(
            notifications.filter(|(_, notification)| {
                admitted.scope().includes(&notification.tenant) && matches(notification, &request)
            }),
            pagination::size(request.page_size),
            |(handle, notification)| render::notification(**handle, notification),
            |(handle, _)| handle.to_string(),
        );
        Ok(Response::new(v1::ListNotificationsReply {
            notifications,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }

    async fn get(
        &self,
        request: Request<v1::GetNotificationRequest>,
    ) -> Result<Response<v1::GetNotificationReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let view = admitted.read(request.stale_ok).await?;

        let handle = NotificationHandle(request.id);
        let notification =
            Some(render::notification(handle, find_notification(&view, admitted.scope(), handle)?));
        Ok(Response::new(v1::GetNotificationReply { notification, as_of_index: view.applied.index }))
    }

    async fn retry(
        &self,
        request: Request<v1::RetryNotificationsRequest>,
    ) -> Result<Response<v1::RetryNotificationsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        if request.ids.is_empty() != request.all || request.ids.len() > IDS_MAX {
            return Err(invalid("ids", "must list 1 to 1,000 notifications, or be empty if `all` is set"));
        }

        let view = admitted.read(false).await?;
        let mut waiting = Vec::new();
        for id in request.ids.into_iter().map(NotificationHandle) {
            let notification = find_notification(&view, admitted.scope(), id)?;
            if is_delivered(notification) {
                continue;
            }
            if let Some(run) = run_of_ended_sender(&view, id, notification) {
                let message =
                    format!("cannot resend message {id}: its task has ended; run `berth run retry {run}`");
                return Err(error_status(ErrorCode::Invalid, message));
            }
            waiting.push(id);
        }
        if request.all {
            waiting.extend(undelivered(&view, admitted.scope()));
        }

        // Each command is recorded in the audit log of one tenant.
        let mut by_tenant: BTreeMap<&str, Vec<NotificationHandle>> = BTreeMap::new();
        for &handle in &waiting {
            let tenant = &find_notification(&view, admitted.scope(), handle)?.tenant;
            by_tenant.entry(tenant).or_default().push(handle);
        }

        for part in by_tenant.values().flat_map(|handles| handles.chunks(TRANSITIONS_MAX)) {
            // No idempotency key is needed, because a duplicate request only resends the notifications.
            admitted.write(None, Command::RetryNotifications(part.to_vec())).await?;
        }
        Ok(Response::new(v1::RetryNotificationsReply { ids: waiting.into_iter().map(u64::from).collect() }))
    }

    async fn test(
        &self,
        request: Request<v1::TestChannelRequest>,
    ) -> Result<Response<v1::TestChannelReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        check_channel(&request.channel, "channel").map_err(malformed)?;

        let tenant = admitted.scope().top().unwrap_or_default().to_owned();
        match admitted.write(key, Command::TestChannel { channel: request.channel, tenant }).await? {
            (_, Reply::Enqueued { notification }) => {
                Ok(Response::new(v1::TestChannelReply { id: notification.into() }))
            }
            (_, other) => Err(unexpected(&other)),
        }
    }
}

/// Returns the visible notifications that were not delivered, oldest first. Omits those that would arrive out of
/// order, because a later one of the same job and channel was delivered.
fn undelivered(view: &View, scope: &Scope) -> Vec<NotificationHandle> {
    let mut handles = Vec::new();
    let mut overtaken = BTreeSet::new();
    let newest_first = view.state.tables().notifications().iter().rev();
    for (handle, notification) in newest_first {
        if !scope.includes(&notification.tenant) || run_of_ended_sender(view, *handle, notification).is_some()
        {
            continue;
        }

        // A sequence identifies notifications that must arrive in order. The scan goes back in time, so once
        // it meets a delivered one, all further ones of that sequence are out of date.
        let sequence = Sequence::of(notification);
        if is_delivered(notification) {
            overtaken.extend(sequence);
        } else if sequence.is_none_or(|sequence| !overtaken.contains(&sequence)) {
            handles.push(*handle);
        }
    }

    handles.reverse();
    handles
}

/// Returns the run of a message whose task has ended. Only a retry of that run sends it again.
fn run_of_ended_sender(
    view: &View,
    handle: NotificationHandle,
    notification: &Notification,
) -> Option<RunId> {
    let NotificationEvent::Message { run, task, .. } = notification.event else { return None };
    view.state.message_content(handle, task).is_none().then_some(run)
}

/// Finds a notification that is visible to the caller.
fn find_notification<'a>(
    view: &'a View,
    scope: &Scope,
    handle: NotificationHandle,
) -> Result<&'a Notification, Status> {
    if let Some(notification) = view.state.tables().notifications().get(&handle)
        && scope.includes(&notification.tenant)
    {
        return Ok(notification.as_ref());
    }

    Err(error_status(
        ErrorCode::UnknownNotification,
        format!("notification {handle} not found in the outbox"),
    ))
}

fn matches(notification: &Notification, request: &v1::ListNotificationsRequest) -> bool {
    let is = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
    is(&request.job, &notification.job)
        && is(&request.channel, &notification.channel)
        && (!request.failed_only || !notification.error.is_empty())
}

fn is_delivered(notification: &Notification) -> bool {
    match notification.state {
        NotificationState::Delivered { .. } => true,
        NotificationState::Abandoned { .. } | NotificationState::Waiting { .. } => false,
    }
}
