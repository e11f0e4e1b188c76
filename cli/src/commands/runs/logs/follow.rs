//! `berth logs --follow`: streams the output of the selected tasks, across attempts, until they finish.
//!
//! A single watch on the run reports which attempts have started, and each attempt is read on its own log
//! stream. The attempts of one task are read in order. Up to [`STREAMS_MAX`] tasks are read concurrently.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IsTerminal};
use std::time::Duration;

use berth_client::api::run_event::{Kind, Now};
use berth_client::api::{RunView, StepView, TaskState, TaskView};
use berth_client::{Client, TaskFilter, WatchFilter, WatchMessage};
use berth_spec::Code;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use crate::commands::runs::logs::Logs;
use crate::commands::runs::logs::progress::TaskCursor;
use crate::commands::runs::run::is_finished;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::{info, warn};
use crate::output::{labels, units};
use crate::session::Session;
use crate::view::progress::Milestones;
use crate::view::run as view;

/// Maximum number of concurrent log streams. Other tasks' output stays on their nodes and is printed later.
pub(super) const STREAMS_MAX: usize = 32;
/// Interval for reporting why the run is waiting, while no stream is open.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Number of [`STATUS_INTERVAL`] ticks between polls of task progress.
const PROGRESS_POLL_TICKS: u32 = 5;

/// A task's name and index.
type TaskKey = (String, u32);
/// The result of reading one attempt of a task.
type StreamResult = (TaskKey, Result<(), Failure>);

/// Prints the output of the selected tasks until they can produce no more.
pub(super) async fn follow(
    session: &Session,
    client: &Client,
    run: &RunView,
    logs: &Logs,
    step: Option<&StepView>,
) -> Result<Exit, Failure> {
    let single = step.is_some_and(|step| !step.array || logs.index.is_some());
    let step = step.map(|step| step.name.clone());
    let index = if single { Some(logs.index.unwrap_or(0)) } else { None };

    let mut follower = Follower {
        session,
        client,
        run: &run.id,
        logs,
        step,
        index,
        single,
        tasks: BTreeMap::new(),
        queue: VecDeque::new(),
        reading: FuturesUnordered::new(),
        last_status: String::new(),
        milestones: Milestones::default(),
        ticks: 0,
        failure: None,
    };

    follower.follow_run().await?;
    follower.ensure_any_started().await?;
    follower.failure.map_or(Ok(Exit::Ok), Err)
}

struct Follower<'a> {
    session: &'a Session,
    client: &'a Client,
    run: &'a str,
    logs: &'a Logs,
    step: Option<String>,
    index: Option<u32>,
    /// True if only one task is followed, in which case lines have no prefix.
    single: bool,
    tasks: BTreeMap<TaskKey, TaskCursor>,
    /// Tasks waiting for a log stream to become available, without duplicates.
    queue: VecDeque<TaskKey>,
    reading: FuturesUnordered<BoxFuture<'a, StreamResult>>,
    /// The last status message printed.
    last_status: String,
    milestones: Milestones,
    ticks: u32,
    /// The first read error.
    failure: Option<Failure>,
}

impl<'a> Follower<'a> {
    async fn follow_run(&mut self) -> Result<(), Failure> {
        let filter = WatchFilter { run: Some(self.run.into()), with_tasks: true, ..WatchFilter::default() };
        let mut watch = self.client.watch(filter);
        let mut status_ticker = tokio::time::interval(STATUS_INTERVAL);
        status_ticker.reset();

        // The watch does not replay earlier attempts, so `catch_up` lists them. That happens at the watch's
        // first `Mark`, when it is known to be established, so that no attempt can start unseen between the
        // two. A `Gap` means that events were lost, and clears `synced` so that the next mark repeats the
        // listing.
        let mut synced = false;
        let mut finished = false;
        loop {
            let is_idle = self.reading.is_empty() && self.queue.is_empty();
            if is_idle && (finished || self.single_task_finished()) {
                break;
            }

            tokio::select! {
                watched = watch.next(), if !finished => match watched.transpose()? {
                    Some(WatchMessage::Mark(_)) if !synced => {
                        synced = true;
                        finished = self.catch_up().await?;
                    }
                    Some(WatchMessage::Mark(_)) => {}
                    Some(WatchMessage::Gap { .. }) => synced = false,
                    Some(WatchMessage::Snapshot(run)) => finished |= synced && is_finished(&run),
                    Some(WatchMessage::Event(event)) => {
                        finished = event.kind() == Kind::RunEnded;
                        if let Some(Now::Task(task)) = event.now && self.is_selected(&task) {
                            self.observe(task);
                        }
                        // The last attempts may have finished without the watch sending an event for them.
                        if finished && !synced {
                            self.catch_up().await?;
                        }
                    }
                    None => finished = true,
                },
                Some((task, result)) = self.reading.next(), if !self.reading.is_empty() => {
                    self.on_stream_end(task, result)?;
                }
                _ = status_ticker.tick() => self.report_status().await,
            }
            self.open_streams();
        }
        Ok(())
    }

    /// Fails with an explanation if none of the selected tasks has started, so that nothing was printed.
    async fn ensure_any_started(&mut self) -> Result<(), Failure> {
        let any_started = self.tasks.values().any(|progress| progress.latest > 0);
        if any_started || self.failure.is_some() {
            return Ok(());
        }

        if let Some(failure) = self.logs.refer_to_child(&self.client.reconnecting().run(self.run).await?) {
            return Err(failure);
        }

        let cause = self.tasks.values().find_map(|progress| progress.task.reason.as_ref());
        let cause =
            cause.map_or_else(|| "the run has finished".to_owned(), |reason| labels::reason(Some(reason)));
        let subject = self.step.as_ref().map_or_else(|| "the run".to_owned(), |step| format!("`{step}`"));
        let message = format!("no task of {subject} ran on a node: {cause}");
        Err(Failure::new(Exit::NotFound, Code::LogsUnavailable, message))
    }

    /// Fetches the current tasks. Returns true if the run has finished.
    async fn catch_up(&mut self) -> Result<bool, Failure> {
        let run = self.client.reconnecting().run(self.run).await?;
        let filter = TaskFilter { task: self.step.clone(), index: self.index, ..TaskFilter::default() };
        let mut tasks = self.client.reconnecting().tasks(self.run, filter);
        while let Some(task) = tasks.next().await {
            self.observe(task?);
        }
        Ok(is_finished(&run))
    }

    fn is_selected(&self, task: &TaskView) -> bool {
        self.step.as_ref().is_none_or(|step| *step == task.name) && self.index.is_none_or(|i| i == task.index)
    }

    /// Records a task's latest state, and queues the task if it now needs a log stream.
    fn observe(&mut self, task: TaskView) {
        let key = (task.name.clone(), task.index);
        let cursor = self.tasks.entry(key.clone()).or_default();
        let needs_stream = cursor.observe(task, self.logs.attempt);
        if !needs_stream {
            return;
        }

        if self.queue.is_empty() && self.reading.len() >= STREAMS_MAX {
            let text =
                format!("following {STREAMS_MAX} tasks at a time; the others will be shown as these finish");
            self.session.output.info(&text);
        }
        self.queue.push_back(key);
    }

    /// Opens streams for queued tasks, up to the limit.
    fn open_streams(&mut self) {
        while self.reading.len() < STREAMS_MAX
            && let Some(key) = self.queue.pop_front()
        {
            let Some(progress) = self.tasks.get_mut(&key) else { continue };
            let Some(number) = progress.next.pop_front() else { continue };
            let task = &progress.task;
            let name = labels::task(&task.name, task.index, &task.value, task.array);

            let previous_attempt = progress.current.replace(number);
            if let Some(before) = previous_attempt
                && !self.session.output.is_json()
            {
                let ended = task.attempts.iter().find(|attempt| attempt.number == before);
                let end_reason = labels::reason(ended.and_then(|attempt| attempt.reason.as_ref()));
                let suffix = if end_reason.is_empty() { end_reason } else { format!(" ({end_reason})") };
                let text = format!("{name}: attempt {before} ended{suffix}, starting attempt {number}");
                info(&format!("==> {} <==", berth_spec::escape(&text)));
            }

            let mut printer = self.logs.printer(self.session, &task.name, task.index);
            if !self.single {
                printer = printer.with_prefix(&name);
            }
            let query = self.logs.query(self.run, &task.name, task.index, Some(number));
            self.last_status.clear();
            self.reading.push(printer.print(self.client, query).map(|printed| (key, printed)).boxed());
        }
    }

    /// Handles the end or failure of an attempt's stream.
    fn on_stream_end(&mut self, key: TaskKey, result: Result<(), Failure>) -> Result<(), Failure> {
        if let Some(progress) = self.tasks.get_mut(&key) {
            // If later attempts of the task have started in the meantime, queue it again for the next one.
            progress.busy = !progress.next.is_empty();
            if progress.busy {
                self.queue.push_back(key.clone());
            }
        }

        match result {
            // Stdout was closed, so stop following.
            Err(failure) if failure.is_silent() => return Err(failure),
            Err(failure) if self.failure.is_none() => {
                if !self.single {
                    let name = berth_spec::escape(&key.0);
                    warn(&format!("cannot read the logs of {name}: {}", failure.summary()));
                }
                self.failure = Some(failure);
            }
            Err(_) | Ok(()) => {}
        }
        Ok(())
    }

    /// Returns true if a single task is followed and it will produce no more output.
    fn single_task_finished(&self) -> bool {
        let only = self.logs.attempt;
        self.single
            && self.tasks.values().any(|progress| {
                progress.task.state() == TaskState::Ended || (only.is_some() && progress.current == only)
            })
    }

    /// Prints the progress that tasks report or, if no log stream is open, why the run is waiting. Each wait
    /// reason is printed once.
    async fn report_status(&mut self) {
        if self.session.output.is_json() {
            return;
        }

        if !self.reading.is_empty() {
            self.ticks += 1;
            if self.ticks.is_multiple_of(PROGRESS_POLL_TICKS) && io::stderr().is_terminal() {
                let tasks = self.client.usage(Some(&self.run.into())).await.map(|reply| reply.tasks);
                let lines = self.milestones.lines(&tasks.unwrap_or_default(), units::now_ms());
                for line in &lines {
                    info(line);
                }
            }
            return;
        }

        // Ignore errors: the status is informational, and the watch reports anything important.
        let Ok(run) = self.client.run(self.run).await else { return };
        let unfinished = run.steps.iter().find(|step| {
            self.step.as_ref().is_none_or(|name| *name == step.name) && view::is_unfinished(step)
        });
        let Some(step) = unfinished else { return };

        let reason = view::why_without_times(step);
        let reason = if reason.is_empty() { "not started yet".to_owned() } else { reason };
        let text = berth_spec::escape(&format!("waiting for {}: {reason}", step.name));
        if self.last_status != text {
            info(&text);
            self.last_status = text;
        }
    }
}
