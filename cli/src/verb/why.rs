//! `berth why`

use berth_client::Client;
use berth_client::api::RunView;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use super::run::find;
use crate::contexts::usual_tenant;
use crate::exit::Exit;
use crate::failure::Failure;
use crate::session::Session;
use crate::{complete, units, view, words};

#[derive(Debug, Args)]
pub(crate) struct Why {
    /// The run's id, the first digits of it, or the name of a job for its latest run; with /TASK for one task
    #[arg(value_name = "RUN|JOB[/TASK]", add = ArgValueCandidates::new(complete::runs_and_jobs))]
    what: String,
    /// The tenant of a job given without one
    #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
    tenant: String,
}

impl Why {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let (run, task) = Box::pin(self.find(&client)).await?;
        let why = client.why(&run.id, task).await?;
        let steps = run.steps.iter().filter(|step| task.is_none_or(|task| step.name == task));
        let silent = steps.filter(|step| step.silence.is_some());
        let silent: String = silent
            .map(|step| {
                format!("{}: {}\n", step.name, words::silence(step.silence.as_ref(), units::now_ms()))
            })
            .collect();
        let state = match (&run.reason, why.steps.is_empty() && silent.is_empty()) {
            (Some(reason), _) => format!(" is over: {}", berth_spec::escape(&words::reason(Some(reason)))),
            (None, true) => {
                task.map_or(": no task waits".to_owned(), |task| format!(": {task} does not wait"))
            }
            (None, false) => String::new(),
        };
        let text = || {
            format!(
                "run {} of {}/{}{state}\n{silent}{}",
                words::short(&run.id),
                run.tenant,
                run.job,
                view::why::why(&why)
            )
        };
        session.output.data(text, || json!(why))?;
        Ok(Exit::Ok)
    }

    /// `a/b` is a job of the tenant `a`. If there is none, it is a task of the run or job `a`.
    async fn find(&self, client: &Client) -> Result<(RunView, Option<&str>), Failure> {
        match (find(client, &self.what, &self.tenant).await, self.what.rsplit_once('/')) {
            (Err(failure), Some((run, task))) if failure.exit() != Exit::Unavailable => {
                let run = find(client, run, &self.tenant).await.map_err(|_| failure)?;
                Ok((run, task.split('[').next()))
            }
            (found, _) => Ok((found?, None)),
        }
    }
}
