//! Watches runs: sends the current runs first, then every change. It reports a gap if changes are no longer available.
//!
//! ```text
//!   Snapshot ... Mark    one snapshot per selected run; the mark says that they are complete
//!   Event ...            the changes; an idle stream repeats the mark as a keepalive
//!   Gap                  events were missed, so the snapshots start again
//! ```
//!
//! Events come from a bounded buffer in the server's latest *view* (an immutable copy of the state). A watch
//! only remembers its position there, so a slow client causes a gap rather than a growing queue. A client
//! that reconnects passes its last event ID as `after`, which skips the snapshots.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::time;
use berth_proto::v1::{self, ErrorCode, run_event, watch_runs_reply::Message};
use berth_state::State;
use berth_types::command::event::EventId;
use berth_types::id::{JobHandle, RunHandle, RunId, TenantHandle};
use berth_types::time::Timestamp;
use futures_util::StreamExt;
use tokio::time::timeout;
use tonic::Status;

use super::list::find_run_by_prefix;
use crate::api::{ReplyStream, can_see_job, error_status, render};
use crate::auth::Scope;
use crate::raft_log::views::{View, Views};

/// Interval at which an idle watch sends a `Mark` message as a keepalive.
const MARK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of events rendered per batch.
const EVENT_BATCH_MAX: usize = 256;
/// Maximum number of runs that a watch holds for its initial snapshot. It looks up the rest when these are sent.
const RUN_BATCH_MAX: usize = 4_096;

/// The runs that a watch includes.
#[derive(Debug, Clone)]
pub(in crate::api) struct Selection {
    scope: Scope,
    /// The caller's tenant, if the watch covers its descendants. `scope` lacks those that are added after it began.
    subtree: Option<TenantHandle>,
    job: Option<JobHandle>,
    run: Option<RunId>,
    with_tasks: bool,
}

impl Selection {
    pub(in crate::api) fn new(
        state: &State,
        request: &v1::WatchRunsRequest,
        scope: &Scope,
        visible: &Scope,
    ) -> Result<Selection, Status> {
        let run = if request.run.is_empty() {
            None
        } else {
            Some(find_run_by_prefix(state, &request.run, scope)?.id(state))
        };
        let job = if request.job.is_empty() {
            None
        } else {
            Some(crate::api::jobs::find_job(state, scope, &request.job)?)
        };

        // `scope` has the tenant that the request names, and `visible` all that the caller may see. A job
        // template needs the latter, because its runs belong to the child tenants.
        let spans_tenants = request.tenant.is_empty() || job.is_some_and(|job| state.is_template(job));
        let scope = if spans_tenants { visible } else { scope };
        let subtree = if spans_tenants { crate::api::allowed_tenants(visible, state)?.0 } else { None };
        Ok(Selection { scope: scope.clone(), subtree, job, run, with_tasks: request.with_tasks })
    }

    fn includes_job(&self, state: &State, job: JobHandle) -> bool {
        let is_selected = self.job.is_none_or(|wanted| wanted == job || state.is_instance_of(job, wanted));
        if !is_selected {
            return false;
        }

        can_see_job(&self.scope, state, job) || self.is_in_subtree(state, state.job(job).tenant)
    }

    fn is_in_subtree(&self, state: &State, tenant: TenantHandle) -> bool {
        let Some(top) = self.subtree else { return false };
        !state.tenant(tenant).is_deleted() && state.index().quotas.is_within(tenant, Some(top))
    }

    fn includes(&self, state: &State, id: RunId) -> bool {
        if self.run.is_some_and(|wanted| wanted != id) {
            return false;
        }

        let detailed = state.run_with_id(id).map(|handle| state.run(handle).job);
        let job = detailed.or_else(|| state.tables().summaries().get(&id).map(|summary| summary.job));
        job.is_some_and(|job| self.includes_job(state, job))
    }

    /// Returns the first batch of active runs in a range of handles, oldest first.
    fn active(&self, state: &State, handles: &Range<RunHandle>) -> VecDeque<RunHandle> {
        let active = state.index().active_runs().iter();
        let selected = active.filter(|(job, run)| handles.contains(run) && self.includes_job(state, *job));
        let mut runs: Vec<RunHandle> = selected.map(|(_, run)| *run).collect();

        runs.sort_unstable();
        runs.iter().copied().take(RUN_BATCH_MAX).collect()
    }
}

pub(in crate::api) fn stream(
    views: Views,
    selection: Selection,
    after: Option<EventId>,
) -> ReplyStream<v1::WatchRunsReply> {
    let watch = Watch::new(views, selection, after);
    Box::pin(futures_util::stream::unfold(watch, |mut watch| async move {
        let message = watch.next().await?;
        Some((Ok(v1::WatchRunsReply { message: Some(message) }), watch))
    }))
}

/// Ends the watch of one run when the run has ended. Every other end is an error, so that a client cannot mistake
/// it for the end of the run.
pub(in crate::api) fn until_ended(
    replies: ReplyStream<v1::WatchRunsReply>,
) -> ReplyStream<v1::WatchRunsReply> {
    Box::pin(futures_util::stream::unfold(Some((replies, true)), |open| async move {
        let (mut replies, awaits_snapshot) = open?;
        let Some(Ok(reply)) = replies.next().await else {
            let message = "the watch was interrupted; start it again";
            return Some((Err(error_status(ErrorCode::NoLeader, message)), None));
        };

        let run = match &reply.message {
            Some(Message::Snapshot(snapshot)) => snapshot.run.as_ref(),
            Some(Message::Event(v1::RunEvent { now: Some(run_event::Now::RunView(run)), .. })) => Some(run),
            // At the start and after a gap, the run's snapshot precedes the mark, unless the run is gone.
            Some(Message::Mark(_)) if awaits_snapshot => {
                return Some((Err(error_status(ErrorCode::UnknownRun, "the run no longer exists")), None));
            }
            Some(Message::Event(_) | Message::Mark(_) | Message::Gap(_)) | None => None,
        };
        if run.is_some_and(|run| run.state() == v1::RunState::Ended) {
            return Some((Ok(reply), None));
        }

        let awaits_snapshot = matches!(reply.message, Some(Message::Gap(_)));
        Some((Ok(reply), Some((replies, awaits_snapshot))))
    }))
}

struct Watch {
    views: Views,
    selection: Selection,
    /// The last event that was sent or skipped. `None` before the initial snapshot.
    seen: Option<EventId>,
    /// A cluster time before which every run's end has been sent or skipped.
    seen_at: Timestamp,
    initial: Option<InitialSnapshot>,
    queue: VecDeque<Message>,
}

/// The runs of the initial snapshot that have not been sent yet. Each is rendered from the latest state when
/// it is sent, so a slow client does not pin an old state in memory. Later changes follow as events.
struct InitialSnapshot {
    as_of: EventId,
    runs: VecDeque<RunHandle>,
    /// The handles of the runs that follow `runs`.
    rest: Range<RunHandle>,
}

impl InitialSnapshot {
    fn next_run(&mut self, state: &State, selection: &Selection) -> Option<RunHandle> {
        if self.runs.is_empty() && !self.rest.is_empty() {
            self.runs = selection.active(state, &self.rest);
            // Only a full batch can be followed by more runs.
            let last = self.runs.get(RUN_BATCH_MAX - 1);
            self.rest.start = last.map_or(self.rest.end, |last| RunHandle(last.0 + 1));
        }
        self.runs.pop_front()
    }
}

impl Watch {
    fn new(views: Views, selection: Selection, seen: Option<EventId>) -> Watch {
        Watch { views, selection, seen, seen_at: Timestamp(0), initial: None, queue: VecDeque::new() }
    }

    /// Returns the next message, or `None` when the server shuts down or the selected run has been deleted.
    async fn next(&mut self) -> Option<Message> {
        loop {
            if let Some(message) = self.queue.pop_front().or_else(|| self.next_initial()) {
                return Some(message);
            }

            let view = self.views.latest();
            let more = self.enqueue_events(&view);
            if more || !self.queue.is_empty() || self.initial.is_some() {
                continue;
            }

            // Erasing a tenant can remove the watched run before its final event is sent. End the stream
            // rather than wait forever.
            if let Some(run) = self.selection.run
                && view.state.run_with_id(run).is_none()
                && view.state.tables().summaries().get(&run).is_none()
            {
                return None;
            }

            match timeout(MARK_INTERVAL, self.views.changed()).await {
                Ok(changed) => drop(changed?),
                Err(_) => return self.seen.map(|seen| self.mark(seen)),
            }
        }
    }

    /// Queues the next batch of events. Returns `true` if there may be more.
    fn enqueue_events(&mut self, view: &Arc<View>) -> bool {
        let Some(seen) = self.seen else {
            self.start_snapshot(view);
            return true;
        };
        let Ok(events) = view.events_after(seen) else {
            self.queue.push_back(Message::Gap(v1::Gap { after: Some(id(seen)) }));
            self.start_snapshot(view);
            return true;
        };

        let with_tasks = self.selection.with_tasks;
        let mut taken = 0;
        let mut last = seen;
        for recorded in events.take(EVENT_BATCH_MAX) {
            taken += 1;
            last = recorded.id;
            if let Some((run, event)) = render::run_event(&view.state, recorded, with_tasks)
                && self.selection.includes(&view.state, run)
            {
                self.queue.push_back(Message::Event(event));
            }
        }

        let more = taken == EVENT_BATCH_MAX;
        self.seen = Some(if more { last } else { view.last_event().max(seen) });
        if !more {
            self.seen_at = view.state.time();
        }
        more
    }

    /// Starts the initial snapshot, with the selected run or all active runs.
    fn start_snapshot(&mut self, view: &Arc<View>) {
        let state = &view.state;
        let as_of = view.last_event();
        self.seen = Some(as_of);
        self.seen_at = state.time();

        let Some(run) = self.selection.run else {
            let rest = RunHandle(0)..RunHandle(state.tables().header.next.run);
            self.initial = Some(InitialSnapshot { as_of, runs: VecDeque::new(), rest });
            return;
        };

        if let Some(handle) = state.run_with_id(run) {
            self.queue.push_back(snapshot(as_of, render::run_with_steps(state, handle)));
        } else if let Some(record) = state.tables().summaries().get(&run) {
            self.queue.push_back(snapshot(as_of, render::summary(state, run, record)));
        }
        self.queue.push_back(self.mark(as_of));
    }

    fn next_initial(&mut self) -> Option<Message> {
        let initial = self.initial.as_mut()?;
        let as_of = initial.as_of;
        let view = self.views.latest();
        let state = &view.state;

        // Skip runs that no longer exist. The client learns of their removal from the events that follow.
        let exists =
            |run: &RunHandle| state.tables().runs().get(*run).is_some_and(|record| !record.compacting);
        while let Some(run) = initial.next_run(state, &self.selection) {
            if exists(&run) {
                return Some(snapshot(as_of, render::run_with_steps(state, run)));
            }
        }

        self.initial = None;
        Some(self.mark(as_of))
    }

    fn mark(&self, as_of: EventId) -> Message {
        Message::Mark(v1::Mark { as_of: Some(id(as_of)), time: Some(time::timestamp(self.seen_at.0)) })
    }
}

fn snapshot(as_of: EventId, run: v1::RunView) -> Message {
    Message::Snapshot(v1::RunSnapshot { as_of: Some(id(as_of)), run: Some(run) })
}

fn id(event: EventId) -> v1::EventId {
    v1::EventId { index: event.index, ordinal: event.ordinal }
}

#[cfg(test)]
mod tests {
    use berth_raft::entry::EntryId;
    use berth_types::command::{Command, Origin, Submit};
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::id::RequestId;

    use super::*;
    use crate::raft_log::Request;
    use crate::raft_log::state_machine::ClusterStateMachine;
    use crate::raft_log::views::Publisher;
    use berth_raft::machine::{Observer, StateMachine};

    struct Cluster {
        machine: ClusterStateMachine,
        publisher: Publisher,
        index: u64,
    }

    impl Cluster {
        fn apply(&mut self, command: Command) {
            self.index += 1;
            let entry = EntryId { term: 1, index: self.index };
            let request = Request {
                key: None,
                actor: "ann".into(),
                origin: Origin::Client,
                command,
                from: String::new(),
            };
            let time = Timestamp(1_000_000);
            let bytes = request.into_envelope(self.machine.state(), 1, time).encode();
            let applied = self.machine.apply(entry, &bytes).unwrap();
            self.publisher.on_batch(&self.machine, entry, &[(entry, applied)]);
        }

        fn start(&mut self, key: u128) {
            let spec = test_job("j", vec![test_task("a", &[])]);
            let tenant = spec.tenant.clone();
            let job = spec.name.clone();
            let start = Some(RequestId(key));
            self.apply(Command::Submit(Submit {
                tenant,
                job,
                spec: Some(Arc::new(spec)),
                start,
                ..Submit::default()
            }));
        }
    }

    fn cluster() -> (Cluster, Views) {
        let (publisher, views) = Publisher::new();
        (Cluster { machine: ClusterStateMachine::new(), publisher, index: 0 }, views)
    }

    fn watch(views: Views, seen: Option<EventId>) -> Watch {
        let selection =
            Selection { scope: Scope::Everything, subtree: None, job: None, run: None, with_tasks: false };
        Watch::new(views, selection, seen)
    }

    #[tokio::test]
    async fn renders_runs_lazily_and_sends_later_events() {
        let (mut cluster, views) = cluster();
        cluster.start(1);
        cluster.start(2);

        let mut watch = watch(views, None);
        assert!(matches!(watch.next().await, Some(Message::Snapshot(_))));

        // The second run is canceled before its snapshot is read, so the snapshot shows it as ended.
        let second = cluster.machine.state().index().active_runs().iter().map(|(_, run)| *run).max().unwrap();
        let run = cluster.machine.state().run(second).id;
        cluster.apply(Command::CancelRun { run, skip_finally: false });
        let Some(Message::Snapshot(snapshot)) = watch.next().await else { panic!("expected a second run") };
        assert_eq!(snapshot.run.unwrap().state(), v1::RunState::Ended);

        assert!(matches!(watch.next().await, Some(Message::Mark(_))));
        let Some(Message::Event(event)) = watch.next().await else { panic!("expected the run's result") };
        assert_eq!(event.run, run.to_string());
    }

    #[tokio::test]
    async fn resuming_from_unknown_event_reports_gap() {
        let (mut cluster, views) = cluster();
        cluster.start(1);
        let mut watch = watch(views, Some(EventId { index: 1_000, ordinal: 0 }));
        assert!(matches!(watch.next().await, Some(Message::Gap(_))));
        assert!(matches!(watch.next().await, Some(Message::Snapshot(_))));
        let Some(Message::Mark(mark)) = watch.next().await else {
            panic!("expected the end of the initial snapshot")
        };
        assert_eq!(mark.as_of.unwrap().index, 1);
        assert_eq!(mark.time, Some(time::timestamp(1_000_000)));
    }

    #[tokio::test]
    async fn watch_of_a_missing_run_ends() {
        let (mut cluster, views) = cluster();
        cluster.start(1);
        let seen = views.latest().last_event();
        let mut watch = watch(views, Some(seen));
        watch.selection.run = Some(RunId(7));

        assert_eq!(watch.next().await, None);
    }

    /// Passes messages through [`until_ended`], and returns the error code of each item that comes out.
    async fn errors_of(messages: &[&Message]) -> Vec<Option<tonic::Code>> {
        let mut replies = Vec::new();
        for &message in messages {
            replies.push(Ok(v1::WatchRunsReply { message: Some(message.clone()) }));
        }

        let items = until_ended(futures_util::stream::iter(replies).boxed());
        items.map(|item| item.err().map(|status| status.code())).collect().await
    }

    #[tokio::test]
    async fn ends_without_an_error_only_if_the_run_has_ended() {
        let run = |state: v1::RunState| v1::RunView { state: state.into(), ..Default::default() };
        let as_of = EventId { index: 1, ordinal: 0 };
        let active = snapshot(as_of, run(v1::RunState::Active));
        let ended = snapshot(as_of, run(v1::RunState::Ended));
        let now = Some(run_event::Now::RunView(run(v1::RunState::Ended)));
        let end = Message::Event(v1::RunEvent { now, ..Default::default() });
        let mark = Message::Mark(v1::Mark::default());
        let gap = Message::Gap(v1::Gap::default());

        assert_eq!(errors_of(&[&ended, &mark]).await, [None]);
        assert_eq!(errors_of(&[&active, &mark, &end, &mark]).await, [None; 3]);
        assert_eq!(errors_of(&[&active, &gap, &ended, &mark]).await, [None; 3]);
        assert_eq!(errors_of(&[&active, &mark]).await, [None, None, Some(tonic::Code::Unavailable)]);
        assert_eq!(errors_of(&[&active, &gap, &mark]).await, [None, None, Some(tonic::Code::NotFound)]);
    }
}
