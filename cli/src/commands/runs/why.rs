//! `berth why`

use berth_client::api::{RunView, TaskState, TaskView, WaitingStep, WhyReply};
use berth_client::{Client, TaskFilter};
use berth_types::name::counted;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use super::run::find;
use crate::args::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::{units, words};
use crate::session::Session;
use crate::session::contexts::usual_tenant;
use crate::view;

#[derive(Debug, Args)]
pub(crate) struct Why {
    /// The run's id, the first digits of it, or the name of a job for its latest run; with /TASK for one task
    #[arg(value_name = "RUN|JOB[/TASK]", add = ArgValueCandidates::new(completion::runs_and_jobs))]
    what: String,
    /// The tenant of a job given without one
    #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
    tenant: String,
}

impl Why {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let (run, named) = Box::pin(self.find(&client)).await?;
        let (task, index) = named.map(split_index).transpose()?.unzip();
        let mut why = client.why(&run.id, task).await?;
        let mut one = None;
        if let (Some(task), Some(index)) = (task, index.flatten()) {
            one = Box::pin(find_task(&client, &run, task, index)).await?;
        }
        if let Some(one) = &one {
            narrow(&mut why, one);
        }
        let steps = run.steps.iter().filter(|step| task.is_none_or(|task| step.name == task));
        let silent = steps
            .filter(|step| step.silence.is_some() && one.as_ref().is_none_or(|one| one.silence.is_some()));
        let silent: String = silent
            .map(|step| {
                format!("{}: {}\n", step.name, words::silence(step.silence.as_ref(), units::now_ms()))
            })
            .collect();
        let state = match (&run.reason, why.steps.is_empty() && silent.is_empty()) {
            (Some(reason), _) => format!(" is over: {}", berth_spec::escape(&words::reason(Some(reason)))),
            (None, true) => {
                named.map_or(": no task waits".to_owned(), |task| format!(": {task} does not wait"))
            }
            (None, false) => String::new(),
        };
        let of_job =
            if run.reason.is_some() { Box::pin(holds_of_job(&client, &run)).await } else { String::new() };
        let text = || {
            format!(
                "run {} of {}/{}{state}\n{of_job}{silent}{}",
                words::short(&run.id),
                run.tenant,
                run.job,
                view::why::why(&why)
            )
        };
        session.output.data(text, || json!(why))
    }

    /// `a/b` is a job of the tenant `a`. If there is none, it is a task of the run or job `a`.
    async fn find(&self, client: &Client) -> Result<(RunView, Option<&str>), Failure> {
        match (find(client, &self.what, &self.tenant).await, self.what.rsplit_once('/')) {
            (Err(failure), Some((run, task))) if failure.exit() != Exit::Unavailable => {
                let run = find(client, run, &self.tenant).await.map_err(|_| failure)?;
                Ok((run, Some(task)))
            }
            (found, _) => Ok((found?, None)),
        }
    }
}

/// What keeps the job of a run from going on. What cannot be read is left out.
async fn holds_of_job(client: &Client, RunView { tenant, job, .. }: &RunView) -> String {
    let mut text = match client.job(tenant, job, 0).await {
        Ok(view) if !view.enabled => "the job is stopped; `berth job apply` starts it again\n".to_owned(),
        Ok(view) if view.pause.is_some() => {
            format!("the job is paused; `berth job resume {tenant}/{job}` lets it go on\n")
        }
        _ => String::new(),
    };
    let stages = client.stages(tenant).await.unwrap_or_default();
    if let Some(stage) =
        stages.iter().find(|stage| (&stage.tenant, &stage.job) == (tenant, job) && stage.stale > 0)
    {
        let stale = counted(stage.stale, "stale window");
        text += &format!(
            "the job has {stale}; `berth repair {tenant}/{job} --stale --dry-run` says what they need\n"
        );
    }
    text
}

/// Reads `load` or `load[3]`.
fn split_index(text: &str) -> Result<(&str, Option<u32>), Failure> {
    let text = text.trim_end_matches("[]");
    let Some((name, rest)) = text.split_once('[') else { return Ok((text, None)) };
    match rest.strip_suffix(']').and_then(|index| index.parse().ok()) {
        None => {
            Err(Failure::usage(format!("`{text}` is not a task"))
                .help(format!("write `{name}` or `{name}[0]`")))
        }
        index => Ok((name, index)),
    }
}

/// `None` if the step has no tasks yet, or none any more.
async fn find_task(
    client: &Client,
    run: &RunView,
    name: &str,
    index: u32,
) -> Result<Option<TaskView>, Failure> {
    let size = run.steps.iter().find(|step| step.name == name).and_then(|step| step.size);
    if let Some(size) = size.filter(|size| index >= *size) {
        let message = format!("there is no task {name}[{index}]: {name} has {size}, counted from 0");
        return Err(Failure::new(Exit::NotFound, None, message));
    }
    let filter = TaskFilter { task: Some(name.to_owned()), index: Some(index), ..TaskFilter::default() };
    Ok(client.tasks(&run.id, filter).collect().await?.pop())
}

/// Takes out the reason of a step if it is not that of this task.
fn narrow(why: &mut WhyReply, task: &TaskView) {
    if task.state() != TaskState::Waiting {
        (why.steps, why.waiting_steps) = (Vec::new(), 0);
    } else if let (Some(step), Some(wait)) = (why.steps.first_mut(), &task.wait)
        && words::wait_word(wait) != step.word
    {
        let (word, text) = (words::wait_word(wait).to_owned(), words::wait(Some(wait), units::now_ms()));
        *step = WaitingStep { task: task.name.clone(), word, text, ..WaitingStep::default() };
    }
}
