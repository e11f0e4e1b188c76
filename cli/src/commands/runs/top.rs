//! `berth top`

use std::collections::HashMap;
use std::io::{self, IsTerminal};
use std::time::Duration;

use berth_client::api::{TaskUsage, Usage, UsageReply};
use berth_client::{RunRef, time};
use clap::Args;
use clap_complete::engine::ArgValueCandidates;

use crate::commands::completion;
use crate::commands::runs::run::find;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::terminal;
use crate::session::Session;
use crate::session::contexts::default_tenant;
use crate::view::usage::{self as view, TaskSample};

/// Sampling interval for CPU usage.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval before the first sample. Shorter than the rest, so that output appears quickly.
const FIRST_INTERVAL: Duration = Duration::from_millis(500);
/// Terminal rows reserved for the header and footer.
const RESERVED_ROWS: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Only show this run's tasks: an ID or ID prefix, or a job name for its latest run
    #[arg(value_name = "RUN|JOB", add = ArgValueCandidates::new(completion::runs_and_jobs))]
    run: Option<String>,
    /// Only show this tenant's tasks
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
    /// Print one sample and exit (the default when stdout is not a terminal)
    #[arg(long)]
    once: bool,
}

impl Top {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let run = match &self.run {
            Some(run) => find(&client, run, self.tenant.as_deref().unwrap_or(default_tenant())).await?.id,
            None => String::new(),
        };
        let run = RunRef::from(run).of_tenant(self.tenant.unwrap_or_default());

        let once = self.once || session.output.is_json() || !io::stdout().is_terminal();
        let client = if once { client } else { client.reconnecting() };

        let mut before = client.usage(Some(&run)).await?;
        let mut interval = FIRST_INTERVAL;
        loop {
            tokio::time::sleep(interval).await;
            let now = client.usage(Some(&run)).await?;
            let tasks = usage_between(&before, &now);
            if once {
                let text = || view::top(&tasks, &now, usize::MAX);
                return session.output.data(text, || view::to_json(&tasks, &now));
            }

            let rows = usize::from(terminal::size().0).saturating_sub(RESERVED_ROWS);
            let table = view::top(&tasks, &now, rows);
            session.output.raw(format!("{}{table}", terminal::CLEAR).as_bytes())?;

            before = now;
            interval = SAMPLE_INTERVAL;
        }
    }
}

/// Computes each task's CPU usage between two samples, busiest first.
fn usage_between(before: &UsageReply, now: &UsageReply) -> Vec<TaskSample> {
    let key = |task: &TaskUsage| {
        (task.run.clone(), task.task.clone(), task.index, time::timestamp_ms(task.started_at))
    };
    let earlier: HashMap<_, &Usage> =
        before.tasks.iter().filter_map(|task| Some((key(task), task.usage.as_ref()?))).collect();

    // The rate is in thousandths of a core. It is unknown for an attempt that only one sample has.
    let rate = |task: &TaskUsage| {
        let now = task.usage.as_ref()?;
        let before = earlier.get(&key(task))?;
        let elapsed_ms = time::timestamp_ms(now.time).checked_sub(time::timestamp_ms(before.time))?;
        let cpu_ms = time::duration_ms(now.cpu).saturating_sub(time::duration_ms(before.cpu));
        (cpu_ms * 1000).checked_div(elapsed_ms)
    };

    let mut tasks: Vec<TaskSample> = now.tasks.iter().map(|task| (task.clone(), rate(task))).collect();
    let memory = |task: &TaskUsage| task.usage.as_ref().map(|usage| usage.memory_bytes);
    tasks.sort_by_key(|(task, rate)| std::cmp::Reverse((*rate, memory(task))));
    tasks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(tasks: [(&str, u64, u64); 2]) -> UsageReply {
        let task = |(name, time_ms, cpu_ms): (&str, u64, u64)| TaskUsage {
            task: name.to_owned(),
            usage: Some(Usage {
                time: Some(time::timestamp(time_ms)),
                cpu: Some(time::duration(cpu_ms)),
                ..Usage::default()
            }),
            ..TaskUsage::default()
        };
        UsageReply { tasks: tasks.map(task).into(), ..UsageReply::default() }
    }

    #[test]
    fn sorts_tasks_by_cpu_usage_between_samples() {
        let before = response([("idle", 1_000, 70), ("busy", 1_000, 100)]);
        let now = response([("idle", 3_000, 70), ("busy", 3_000, 3_100)]);
        let tasks = usage_between(&before, &now);
        let seen: Vec<_> = tasks.iter().map(|(task, rate)| (task.task.as_str(), *rate)).collect();
        assert_eq!(seen, [("busy", Some(1_500)), ("idle", Some(0))]);
        assert_eq!(usage_between(&UsageReply::default(), &now)[0].1, None, "a rate needs two samples");
    }
}
