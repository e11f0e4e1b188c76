//! Shows a run's progress on stderr: as a redrawn table on a terminal, and as plain lines otherwise.
//!
//! A run is one execution of a job. It has a step for each entry in the spec's `tasks`, and a step has one
//! task or an array of them. Two sources feed the display: a stream of views of the run, with each step's
//! task counts, and a poll of the progress that the tasks themselves report, such as the bytes copied.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use berth_client::api::{RunState, RunView, StepView, TaskUsage};
use berth_client::{Client, RunRef};
use futures_util::{Stream, StreamExt};

use crate::failure::Failure;
use crate::output::info;
use crate::output::{labels, units};
use crate::progress::live_display::{self, Panel};
use crate::view::progress::{MAX_BARS, Milestones};
use crate::view::{progress as bars, run as view};

/// Refresh interval for task counts on a terminal.
const TERMINAL_REFRESH: Duration = Duration::from_millis(250);
/// Refresh interval for task counts in plain output.
const LINES_REFRESH: Duration = Duration::from_secs(1);
/// Refresh interval for elapsed times.
const TICK: Duration = Duration::from_millis(250);
/// Waits shorter than this are not reported, because every task waits briefly for placement.
const SHORT_WAIT_MS: u64 = 1_500;
/// Maximum number of steps drawn on a terminal.
const STEPS_MAX: usize = 15;

/// Interval for polling task progress. Polling backs off while no task reports progress.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The outcome of waiting for a run.
#[derive(Debug)]
pub(crate) enum WaitOutcome {
    /// The run finished.
    Ended(Box<RunView>),
    /// The user pressed Ctrl-C. The run continues.
    Interrupted,
    /// The timeout expired. The run continues.
    TimedOut,
}

/// Waits for a run to finish, showing its progress unless `quiet`.
pub(crate) async fn follow(
    client: &Client,
    run: impl Into<RunRef>,
    timeout: Option<Duration>,
    quiet: bool,
) -> Result<WaitOutcome, Failure> {
    let mut renderer = Renderer::new(quiet);
    let run = run.into();
    let mut progress = pin!(progress(client, run.clone()));
    let mut views = client.follow(run, renderer.refresh());
    let mut tick = tokio::time::interval(TICK);
    let mut deadline = pin!(tokio::time::sleep(timeout.unwrap_or(Duration::MAX)));

    let mut last: Option<RunView> = None;
    loop {
        tokio::select! {
            view = views.next() => match view {
                Some(view) => {
                    let view = view?;
                    renderer.show(&view, units::now_ms());
                    last = Some(view);
                }
                None => break,
            },
            Some(task_progress) = progress.next(), if !quiet => renderer.task_progress = task_progress,
            _ = tick.tick() => {
                if let Some(view) = &last {
                    renderer.show(view, units::now_ms());
                }
            }
            _ = tokio::signal::ctrl_c() => return Ok(WaitOutcome::Interrupted),
            () = &mut deadline => return Ok(WaitOutcome::TimedOut),
        }
    }

    match last {
        Some(view) if view.state() == RunState::Ended => Ok(WaitOutcome::Ended(Box::new(view))),
        _ => Err(berth_client::Error::Malformed { what: "the run's result" }.into()),
    }
}

/// Polls the progress that a run's tasks report.
fn progress(client: &Client, run: RunRef) -> impl Stream<Item = Vec<TaskUsage>> {
    futures_util::stream::unfold(POLL_INTERVAL, move |interval| {
        let run = run.clone();
        async move {
            tokio::time::sleep(interval).await;
            let mut tasks = client.usage(Some(&run)).await.map(|reply| reply.tasks).unwrap_or_default();
            tasks.retain(|task| task.progress.is_some());

            let interval =
                if tasks.is_empty() { (interval * 2).min(MAX_POLL_INTERVAL) } else { POLL_INTERVAL };
            Some((tasks, interval))
        }
    })
}

/// Renders the latest view of a run and the progress of its tasks.
#[derive(Debug)]
struct Renderer {
    target: Target,
    task_progress: Vec<TaskUsage>,
}

#[derive(Debug)]
enum Target {
    Quiet,
    Terminal(Panel),
    Lines(LineReporter),
}

impl Renderer {
    fn new(quiet: bool) -> Renderer {
        let target = if quiet {
            Target::Quiet
        } else if let Some(panel) = Panel::new() {
            Target::Terminal(panel)
        } else {
            Target::Lines(LineReporter::default())
        };
        Renderer { target, task_progress: Vec::new() }
    }

    fn refresh(&self) -> Duration {
        match self.target {
            Target::Terminal(_) => TERMINAL_REFRESH,
            Target::Quiet | Target::Lines(_) => LINES_REFRESH,
        }
    }

    fn show(&mut self, run: &RunView, now_ms: u64) {
        // Progress is polled less often than views arrive, so drop it for steps that are no longer running.
        let is_running =
            |task: &TaskUsage| run.steps.iter().any(|step| step.name == task.task && step.live > 0);
        self.task_progress.retain(is_running);

        match &mut self.target {
            Target::Quiet => {}
            Target::Terminal(panel) => {
                let (width, height) = live_display::size();
                let lines = screen(run, &self.task_progress, now_ms, width, height);
                if run.state() == RunState::Ended {
                    panel.finish(&lines);
                    self.target = Target::Quiet;
                } else {
                    panel.draw(&lines);
                }
            }
            Target::Lines(reporter) => {
                let lines = reporter.lines(run, now_ms);
                let milestones = reporter.milestones.lines(&self.task_progress, now_ms);
                for line in lines.iter().chain(&milestones) {
                    info(line);
                }
            }
        }
    }
}

/// Renders one frame for a terminal of the given size.
fn screen(
    run: &RunView,
    task_progress: &[TaskUsage],
    now_ms: u64,
    width: usize,
    height: usize,
) -> Vec<String> {
    let id = labels::short_id(&run.id);
    let head = format!(
        "run {id} of {}/{}: {}, {}",
        run.tenant,
        run.job,
        labels::run(run),
        view::elapsed(run, now_ms)
    );

    // Progress bars get at most a third of the screen. The steps get the rest, less four lines: the heading,
    // the table's header, the line that counts the shown steps, and one to spare.
    let task_progress = bars::lines(task_progress, MAX_BARS.min(height / 3));
    let steps_max = STEPS_MAX.min(height.saturating_sub(4 + task_progress.len())).max(1);
    let first = first_shown(&run.steps, steps_max);
    let shown = &run.steps[first..(first + steps_max).min(run.steps.len())];

    let mut lines = vec![berth_spec::escape(&head)];
    lines.extend(view::steps(shown, now_ms).lines().map(str::to_owned));
    if shown.len() < run.steps.len() {
        lines.push(format!("{} of {} tasks", shown.len(), run.steps.len()));
    }
    lines.extend(task_progress);

    lines.iter().map(|line| berth_spec::truncate(line, width.saturating_sub(1)).to_owned()).collect()
}

/// The first step to show. If not all steps fit, this is the one before the first unfinished step.
fn first_shown(steps: &[StepView], max: usize) -> usize {
    let first = steps.iter().position(|step| view::step_state(step) != "succeeded").unwrap_or(steps.len());
    first.saturating_sub(1).min(steps.len().saturating_sub(max))
}

/// Reports a run's progress as append-only lines.
#[derive(Debug, Default)]
struct LineReporter {
    /// The last line printed for each step.
    last_lines: BTreeMap<String, String>,
    /// When each step started waiting, in milliseconds since the Unix epoch.
    waiting: BTreeMap<String, u64>,
    milestones: Milestones,
}

impl LineReporter {
    /// Returns a line for each step that changed. Waiting steps are reported only after [`SHORT_WAIT_MS`].
    fn lines(&mut self, run: &RunView, now_ms: u64) -> Vec<String> {
        let mut lines = Vec::new();
        for step in &run.steps {
            if view::step_state(step) == "waiting" {
                let since = *self.waiting.entry(step.name.clone()).or_insert(now_ms);
                if now_ms.saturating_sub(since) < SHORT_WAIT_MS {
                    continue;
                }
            } else {
                self.waiting.remove(&step.name);
            }

            let text = line(step, now_ms);
            if self.last_lines.get(&step.name) != Some(&text) {
                lines.push(format!("{} {text}", units::time_of_day(now_ms)));
                self.last_lines.insert(step.name.clone(), text);
            }
        }
        lines
    }
}

fn line(step: &StepView, now_ms: u64) -> String {
    let state = view::step_state(step);
    if matches!(state.as_str(), "not run" | "skipped") {
        let reason = view::why(step, now_ms);
        if !reason.is_empty() {
            return berth_spec::escape(&format!("{}: {state} ({reason})", step.name));
        }
    }

    let mut counts = vec![format!("{} done", view::done(step))];
    for (n, word) in [
        (step.live, "running"),
        (step.ready, "ready"),
        (step.backoff, "to retry"),
        (step.failed, "failed"),
        (step.not_run, "not run"),
    ] {
        if n > 0 {
            counts.push(format!("{n} {word}"));
        }
    }

    let reason = short_reason(&view::why_without_times(step));
    let reason = if reason.is_empty() { reason } else { format!(" ({reason})") };
    berth_spec::escape(&format!("{}: {state}, {}{reason}", step.name, counts.join(", ")))
}

/// Removes the words that a line's counts already convey: `retry: failed(exit code 2), retrying` becomes
/// `exit code 2`.
fn short_reason(reason: &str) -> String {
    let cause = reason.strip_prefix("retry: ").and_then(|rest| rest.strip_suffix(", retrying"));
    let reason = cause.unwrap_or(reason);
    match reason.strip_prefix("failed(").and_then(|rest| rest.split_once(')')) {
        Some((status, note)) => format!("{status}{note}"),
        None => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use berth_client::api::StepState;

    use super::*;

    fn run(states: &[StepState]) -> RunView {
        let step = |(at, state): (usize, &StepState)| StepView {
            name: format!("step-{at}"),
            state: (*state).into(),
            size: Some(1),
            ..StepView::default()
        };
        RunView {
            id: "3kd9f2m7q0xw4vbn8zr5h1tjye".into(),
            tenant: "acme".into(),
            job: "j".into(),
            state: RunState::Active.into(),
            steps: states.iter().enumerate().map(step).collect(),
            ..RunView::default()
        }
    }

    #[test]
    fn plain_output_reports_only_changes() {
        let mut reporter = LineReporter::default();
        let waiting = run(&[StepState::Open, StepState::Waiting]);
        assert!(reporter.lines(&waiting, 0).is_empty());
        let first = reporter.lines(&waiting, 2000);
        assert_eq!(first, ["00:00:02 step-0: waiting, 0/1 done", "00:00:02 step-1: waiting, 0/1 done"]);
        assert!(reporter.lines(&waiting, 9000).is_empty());
        let next = reporter.lines(&run(&[StepState::Succeeded, StepState::Waiting]), 9000);
        assert_eq!(next, ["00:00:09 step-0: succeeded, 0/1 done"]);
    }

    #[test]
    fn reasons_do_not_repeat_the_counts() {
        assert_eq!(short_reason("failed(exit code 2)"), "exit code 2");
        assert_eq!(short_reason("retry: failed(signal 9): no input, retrying"), "signal 9: no input");
        assert_eq!(short_reason("oom_killed"), "oom_killed");
    }

    #[test]
    fn short_waits_are_not_reported() {
        let mut reporter = LineReporter::default();
        assert!(reporter.lines(&run(&[StepState::Open]), 0).is_empty());
        let mut running = run(&[StepState::Open]);
        running.steps[0].live = 1;
        assert_eq!(reporter.lines(&running, 900), ["00:00:00 step-0: running, 0/1 done, 1 running"]);
        // A retry starts a new wait.
        assert!(reporter.lines(&run(&[StepState::Open]), 2000).is_empty());
        assert_eq!(reporter.lines(&run(&[StepState::Open]), 4000), ["00:00:04 step-0: waiting, 0/1 done"]);
    }

    #[test]
    fn small_terminal_shows_active_steps() {
        let mut states = vec![StepState::Succeeded; 30];
        states[20] = StepState::Open;
        let lines = screen(&run(&states), &[], 0, 40, 10);
        assert_eq!(lines.len(), 9);
        assert!(lines.iter().any(|line| line.contains("step-20")), "{lines:?}");
        assert!(lines.iter().all(|line| line.chars().count() < 40), "{lines:?}");
    }

    #[test]
    fn wide_characters_do_not_wrap_on_a_terminal() {
        let progress = berth_client::api::Progress { note: "日".repeat(40), ..Default::default() };
        let task = TaskUsage { task: "step-0".into(), progress: Some(progress), ..TaskUsage::default() };
        let lines = screen(&run(&[StepState::Open]), &[task], 0, 20, 10);
        assert_eq!(lines.last().unwrap(), "step-0  日日日日日");
    }
}
