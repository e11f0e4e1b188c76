//! `berth why`: explains what a run, a job, a service or the erasure of a deleted tenant is waiting for.
//!
//! The servers give a reason for each waiting *step*, which is an entry of the spec's `tasks` with all of its
//! indexes. This command narrows that to one index if the user has named one. If the run has finished, or the
//! job has none, it explains instead what the job's next run depends on, such as a pause or upstream jobs.

mod service;

use std::collections::BTreeMap;

use berth_client::api::{
    BatchState, ErasureState, ErasureView, JobHealth, JobView, RunView, StepView, TaskState, TaskView,
    WaitingStep, WhyReply,
};
use berth_client::{Client, TaskFilter, time};
use berth_spec::escape;
use berth_types::name::pluralize;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::Value;

use super::run::{Named, resolve};
use super::task_name;
use crate::commands::completion;
use crate::commands::jobs::poller;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{labels, units};
use crate::session::contexts::{default_tenant, split_qualified};
use crate::session::{Session, rights};
use crate::view;
use crate::view::job::TRIGGERS_INACTIVE;

#[derive(Debug, Args)]
pub(crate) struct Why {
    /// Run ID or ID prefix, a job name for its latest run, a service or instance, or a deleted tenant; append /TASK to select one task
    #[arg(value_name = "RUN|JOB[/TASK]", add = ArgValueCandidates::new(completion::runs_and_jobs))]
    target: String,
    /// Tenant of an unqualified job name
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

impl Why {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let (named, task_arg) = match Box::pin(self.find(&client)).await {
            Err(failure) if failure.exit() == Exit::NotFound => {
                return self.explain_without_run(session, &client, failure).await;
            }
            found => found?,
        };
        let run = match named {
            Named::Service(selection) if task_arg.is_none() => {
                return Box::pin(service::explain(session, &client, &selection)).await;
            }
            named => named.into_run(&client).await?,
        };

        explain_run(session, &client, &run, task_arg).await
    }

    /// Explains a job that waits for its first run, or a deleted tenant. Returns `failure` if the target is neither.
    async fn explain_without_run(
        &self,
        session: &Session,
        client: &Client,
        failure: Failure,
    ) -> Result<Exit, Failure> {
        let (tenant, job) = split_qualified(&self.target, &self.tenant);
        let waits = Box::pin(describe_wait_for_first_run(client, tenant, job)).await;
        let Some(waits) = waits else {
            let erasure = Box::pin(self.find_erasure(client)).await.ok_or(failure)?;
            return session.output.data(|| view::erasure::show(&erasure), || json::render(&erasure));
        };

        let text = || format!("job {tenant}/{job} has no runs\n{waits}");
        session.output.data(text, || to_json(&WhyReply::default(), &waits))
    }

    /// Returns the erasure of the tenant that the target names, unless it is complete and the name was released.
    async fn find_erasure(&self, client: &Client) -> Option<ErasureView> {
        let erasure = client.erasure(&self.target).await.ok()?;
        let is_current = erasure.name_reserved || erasure.state() != ErasureState::Complete;
        is_current.then_some(erasure)
    }

    /// Resolves `a/b` as job `b` of tenant `a`, or failing that, as task `b` of the run or job `a`.
    async fn find(&self, client: &Client) -> Result<(Named, Option<&str>), Failure> {
        // The value in `task[value]` may contain slashes.
        let slash = self.target.split('[').next().and_then(|path| path.rfind('/'));
        let parts = slash.map(|at| (&self.target[..at], &self.target[at + 1..]));

        // If the caller has no tenant `a`, the first reading would be denied. It then serves only as the error.
        if let Some((run, task)) = parts
            && !rights::can_view_tenant(client, split_qualified(&self.target, &self.tenant).0).await
            && let Ok(run) = resolve(client, run, &self.tenant).await
        {
            return Ok((run, Some(task)));
        }

        match (resolve(client, &self.target, &self.tenant).await, parts) {
            (Err(failure), Some((run, task))) if failure.exit() != Exit::Unavailable => {
                let run = resolve(client, run, &self.tenant).await;

                // If both readings fail, report the first error, unless the second says that the cluster
                // awaits a resume.
                let run = run.map_err(|second| if second.is_awaiting_resume() { second } else { failure })?;
                Ok((run, Some(task)))
            }
            (found, _) => Ok((found?, None)),
        }
    }
}

/// Explains what a run, or its task `task_arg`, is waiting for.
async fn explain_run(
    session: &Session,
    client: &Client,
    run: &RunView,
    task_arg: Option<&str>,
) -> Result<Exit, Failure> {
    let (task, index) = task_name::resolve(client, &run.id, task_arg, None).await?;
    let task = task.as_deref();
    let mut why = client.why(&run.id, task).await?;

    let mut selected = None;
    if let (Some(task), Some(index)) = (task, index) {
        selected = Box::pin(find_task(client, run, task, index)).await?;
    }
    if let Some(selected) = &selected {
        narrow_to_task(&mut why, selected);
    }

    let steps = run.steps.iter().filter(|step| task.is_none_or(|task| step.name == task));
    let warnings = view::run::warnings(steps.clone());
    let decided: String = steps.clone().filter_map(describe_skipped_or_tolerated).collect();

    // A step reports a disconnected node if any of its tasks is on one. Omit that if the selected task is
    // not.
    let may_be_disconnected = selected.as_ref().is_none_or(|task| task.disconnection.is_some());
    let mut disconnected = String::new();
    for step in steps {
        if may_be_disconnected && step.disconnection.is_some() {
            let description = labels::disconnection(step.disconnection.as_ref(), units::now_ms());
            disconnected += &format!("{}: {description}\n", step.name);
        }
    }

    let starting = Box::pin(describe_starting(client, run, task, index)).await;
    let is_waiting = !why.steps.is_empty() || !disconnected.is_empty() || !starting.is_empty();
    let state = if let Some(reason) = &run.reason {
        let stale = if run.stale { ", but is stale; repeat it with `berth run retry --from`" } else { "" };
        format!(" has finished: {}{stale}", escape(&labels::reason(Some(reason))))
    } else if is_waiting {
        String::new()
    } else if let Some(task) = task_arg {
        format!(": {task} is not waiting")
    } else {
        ": no tasks are waiting".to_owned()
    };

    let mut health = String::new();
    let mut job_waits = String::new();
    if let Ok(job) = Box::pin(client.job(&run.tenant, &run.job, 0)).await {
        health = describe_health(&job);
        if run.reason.is_some() {
            job_waits = Box::pin(describe_job_waits(client, &job)).await;
        }
        job_waits += &Box::pin(poller::describe(client, &job)).await;
    }

    let text = || {
        format!(
            "{health}run {} of {}/{}{state}\n{decided}{job_waits}{disconnected}{starting}{}{warnings}",
            labels::short_id(&run.id),
            run.tenant,
            run.job,
            view::why::why(&why, !health.is_empty())
        )
    };
    let json = || {
        let mut json = to_json(&why, &format!("{health}{job_waits}"));
        if !starting.is_empty() {
            json["starting"] = starting.lines().collect::<Vec<_>>().into();
        }
        json
    };
    session.output.data(text, json)
}

/// Returns a line for each step with a task that its node is still preparing, such as one that waits for a store of
/// secrets. Only the node knows why. Request errors are ignored.
async fn describe_starting(client: &Client, run: &RunView, task: Option<&str>, index: Option<u32>) -> String {
    if run.reason.is_some() {
        return String::new();
    }

    let mut lines = BTreeMap::new();
    for usage in client.usage(Some(&run.id.as_str().into())).await.unwrap_or_default().tasks {
        let is_selected =
            task.is_none_or(|task| usage.task == task) && index.is_none_or(|index| usage.index == index);
        let note = usage.progress.map(|progress| progress.note).unwrap_or_default();
        if is_selected && usage.started_at.is_none() && !note.is_empty() {
            let line =
                format!("{}: starting on node {}: {}\n", usage.task, escape(&usage.node), escape(&note));
            lines.entry(usage.task).or_insert(line);
        }
    }
    lines.into_values().collect()
}

/// Returns a line that says why a step was skipped, or which failure it has tolerated.
fn describe_skipped_or_tolerated(step: &StepView) -> Option<String> {
    if !step.tolerated && step.skip_cause.is_empty() {
        return None;
    }

    let cause = if step.tolerated {
        format!("tolerated: {}", labels::reason(step.first_failure.as_ref()))
    } else if step.array && step.skipped > 0 {
        format!("{} skipped: {}", step.skipped, step.skip_cause)
    } else {
        format!("skipped: {}", step.skip_cause)
    };
    Some(format!("{}: {}\n", step.name, escape(&cause)))
}

/// Renders the reply, together with the job's own waits if it has any.
fn to_json(why: &WhyReply, job_waits: &str) -> Value {
    let mut json = json::render(why);
    if !job_waits.is_empty() {
        json["job_waits"] = job_waits.lines().collect::<Vec<_>>().into();
    }
    json
}

/// Describes what a job without runs is waiting for. Returns `None` if there is no such job, or if it is not
/// waiting for anything.
async fn describe_wait_for_first_run(client: &Client, tenant: &str, job: &str) -> Option<String> {
    let job = client.job(tenant, job, 1).await.ok()?;
    if !job.runs.is_empty() {
        return None;
    }

    let mut text = describe_health(&job);
    text += &describe_job_waits(client, &job).await;
    text += &Box::pin(poller::describe(client, &job)).await;
    if job.enabled
        && job.pause.is_none()
        && let Some(next) = job.next_fire_at
    {
        text += &format!("the next scheduled time is {}\n", units::timestamp(time::timestamp_ms(next)));
    }

    if text.is_empty() { None } else { Some(text) }
}

/// Returns a line that says why a job has stopped running, or nothing if it is healthy.
fn describe_health(job: &JobView) -> String {
    let Some(health) = &job.health else { return String::new() };
    let verb = if health.status() == JobHealth::Ended { "has" } else { "is" };
    format!("the job {verb} {}: {}\n", health.status(), escape(&health.text))
}

/// Describes the waits of a job that do not belong to a run, one per line: it is stopped or paused, or it has
/// queued events, unfinished batches, upstream jobs or stale data. Request errors are ignored.
async fn describe_job_waits(client: &Client, job_view: &JobView) -> String {
    let JobView { tenant, name: job, spec, .. } = job_view;
    let mut text = match (job_view.enabled, &job_view.pause) {
        (false, _) => "the job is stopped; run `berth job resume` to start it again\n".to_owned(),
        (true, Some(_)) => format!("the job is paused; run `berth job resume {tenant}/{job}` to resume it\n"),
        (true, None) => String::new(),
    };
    if job_view.triggers_inactive {
        text += &format!("{TRIGGERS_INACTIVE}\n");
    }

    if spec.as_ref().is_some_and(|spec| spec.events.is_some())
        && let Ok(events) = client.events(tenant, job).await
        && events.waiting > 0
    {
        let queued = pluralize(events.waiting, "queued event");
        text += &format!("the job has {queued}: {}\n", escape(&events.wait_reason));
    }

    for batch in job_view.batches.iter().filter(|batch| batch.ended_at.is_none()) {
        let kind = batch.kind();
        let id = batch.id;
        let state = batch.state();
        let advice = if matches!(state, BatchState::Paused | BatchState::Failed) {
            format!("run `berth batch resume {id}` to resume it")
        } else {
            format!("run `berth batch show {id}` to see what it is waiting for")
        };
        text += &format!("{kind} {id} is {state}; {advice}\n");
    }

    if let Some(after) = spec.as_ref().and_then(|spec| spec.after.as_ref()) {
        text += &format!("the next run depends on upstream jobs: {}\n", escape(&job_view.schedule_text));
        for name in &after.jobs {
            text += &describe_upstream(client, tenant, name).await;
        }
    }
    for failure in &job_view.upstream_failures {
        text += &format!("{}\n", escape(failure));
    }

    let datasets = client.datasets(tenant).await.unwrap_or_default();
    if let Some(dataset) =
        datasets.iter().find(|dataset| (&dataset.tenant, &dataset.job) == (tenant, job) && dataset.stale > 0)
    {
        let stale = pluralize(dataset.stale, "stale window");
        text += &format!(
            "the job has {stale}; preview the rebuild with `berth repair {tenant}/{job} --stale \
             --dry-run`\n"
        );
    }
    text
}

/// Returns a line about the latest run of an upstream job, or nothing if the job cannot be read.
async fn describe_upstream(client: &Client, tenant: &str, name: &str) -> String {
    let Ok(upstream) = client.job(tenant, name, 1).await else { return String::new() };
    let Some(run) = upstream.runs.first() else { return format!("  {tenant}/{name} has no runs\n") };

    let date = units::timestamp(time::timestamp_ms(run.logical_date));
    let status = labels::run_status(run);
    format!("  latest run of {tenant}/{name}, for {date}: {status}\n")
}

/// Looks up one task of a step. Returns `None` if the step's tasks have not been created yet, or if their
/// details are no longer retained.
async fn find_task(
    client: &Client,
    run: &RunView,
    name: &str,
    index: u32,
) -> Result<Option<TaskView>, Failure> {
    let size = run.steps.iter().find(|step| step.name == name).and_then(|step| step.size);
    if let Some(size) = size
        && index >= size
    {
        let message = format!("task {name}[{index}] not found: {name} has {size} indexes, starting at 0");
        return Err(Failure::new(Exit::NotFound, None, message));
    }

    let filter = TaskFilter { task: Some(name.to_owned()), index: Some(index), ..TaskFilter::default() };
    Ok(client.tasks(&run.id, filter).collect().await?.pop())
}

/// Removes or replaces the step's wait reason if it does not apply to this task.
fn narrow_to_task(why: &mut WhyReply, task: &TaskView) {
    if task.state() != TaskState::Waiting {
        why.steps.clear();
        why.waiting_steps = 0;
    } else if let (Some(step), Some(wait)) = (why.steps.first_mut(), &task.wait)
        && wait.kind != step.kind
    {
        let text = labels::wait(Some(wait), units::now_ms());
        *step = WaitingStep { task: task.name.clone(), kind: wait.kind, text, ..WaitingStep::default() };
    }
}
