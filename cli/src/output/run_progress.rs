//! Shows a run's progress on stderr: as a redrawn table on a terminal, and as plain lines otherwise.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use berth_client::api::{RunState, RunView, StepView, TaskUsage};
use berth_client::{Client, RunRef};
use futures_util::{Stream, StreamExt};

use crate::failure::Failure;
use crate::output::live_display::{self, Panel};
use crate::output::say;
use crate::output::{units, words};
use crate::view::progress::{Milestones, SAID_MAX};
use crate::view::{progress as bars, run as view};

/// How often counts are updated on a terminal.
const TERMINAL_REFRESH: Duration = Duration::from_millis(250);
/// How often counts are updated elsewhere.
const LINES_REFRESH: Duration = Duration::from_secs(1);
/// How often the shown times are updated.
const TICK: Duration = Duration::from_millis(250);
/// A shorter wait is not shown, in milliseconds, because every task waits a moment for its node.
const SHORT_WAIT_MS: u64 = 1_500;
/// The most steps that are drawn, because a terminal has few lines.
const STEPS_MAX: usize = 15;

/// How often tasks are asked how far they are. While none of them says it, the pause becomes longer.
const ASK_EVERY: Duration = Duration::from_secs(2);
const ASK_RARELY: Duration = Duration::from_secs(30);

/// How the following of a run ended.
#[derive(Debug)]
pub(crate) enum Followed {
    /// The run has ended.
    Ended(Box<RunView>),
    /// Ctrl-C. The run continues.
    Interrupted,
    /// The time limit has passed. The run continues.
    TimedOut,
}

/// Follows a run to its end, and shows its progress unless `quiet`.
pub(crate) async fn follow(
    client: &Client,
    run: impl Into<RunRef>,
    limit: Option<Duration>,
    quiet: bool,
) -> Result<Followed, Failure> {
    let mut painter = Painter::new(quiet);
    let run = run.into();
    let mut progress = pin!(progress(client, run.clone()));
    let mut views = client.follow(run, painter.refresh());
    let mut tick = tokio::time::interval(TICK);
    let mut deadline = pin!(tokio::time::sleep(limit.unwrap_or(Duration::MAX)));
    let mut last: Option<RunView> = None;
    loop {
        tokio::select! {
            view = views.next() => match view {
                Some(view) => {
                    let view = view?;
                    painter.show(&view, units::now_ms());
                    last = Some(view);
                }
                None => break,
            },
            Some(said) = progress.next(), if !quiet => painter.said = said,
            _ = tick.tick() => last.iter().for_each(|view| painter.show(view, units::now_ms())),
            _ = tokio::signal::ctrl_c() => return Ok(Followed::Interrupted),
            () = &mut deadline => return Ok(Followed::TimedOut),
        }
    }
    match last {
        Some(view) if view.state() == RunState::Ended => Ok(Followed::Ended(Box::new(view))),
        _ => Err(berth_client::Error::Malformed { what: "the end of the run" }.into()),
    }
}

/// What the tasks of a run say of their progress, again and again.
fn progress(client: &Client, run: RunRef) -> impl Stream<Item = Vec<TaskUsage>> {
    futures_util::stream::unfold(ASK_EVERY, move |pause| {
        let run = run.clone();
        async move {
            tokio::time::sleep(pause).await;
            let mut tasks = client.usage(Some(&run)).await.map(|reply| reply.tasks).unwrap_or_default();
            tasks.retain(|task| task.progress.is_some());
            let pause = if tasks.is_empty() { (pause * 2).min(ASK_RARELY) } else { ASK_EVERY };
            Some((tasks, pause))
        }
    })
}

/// Shows the latest view of a run, and what its tasks say.
#[derive(Debug)]
struct Painter {
    paper: Paper,
    said: Vec<TaskUsage>,
}

#[derive(Debug)]
enum Paper {
    Quiet,
    Terminal(Panel),
    Lines(Teller),
}

impl Painter {
    fn new(quiet: bool) -> Painter {
        let paper = if quiet {
            Paper::Quiet
        } else if let Some(panel) = Panel::new() {
            Paper::Terminal(panel)
        } else {
            Paper::Lines(Teller::default())
        };
        Painter { paper, said: Vec::new() }
    }

    fn refresh(&self) -> Duration {
        match self.paper {
            Paper::Terminal(_) => TERMINAL_REFRESH,
            Paper::Quiet | Paper::Lines(_) => LINES_REFRESH,
        }
    }

    fn show(&mut self, run: &RunView, now_ms: u64) {
        let runs = |task: &TaskUsage| run.steps.iter().any(|step| step.name == task.task && step.live > 0);
        self.said.retain(runs);
        match &mut self.paper {
            Paper::Quiet => {}
            Paper::Terminal(panel) => {
                let (width, height) = live_display::size();
                let lines = screen(run, &self.said, now_ms, width, height);
                if run.state() == RunState::Ended {
                    panel.finish(&lines);
                    self.paper = Paper::Quiet;
                } else {
                    panel.draw(&lines);
                }
            }
            Paper::Lines(teller) => {
                let lines = teller.lines(run, now_ms);
                lines.iter().chain(&teller.milestones.lines(&self.said, now_ms)).for_each(|line| say(line));
            }
        }
    }
}

/// The lines for a terminal of this size.
fn screen(run: &RunView, said: &[TaskUsage], now_ms: u64, width: usize, height: usize) -> Vec<String> {
    let id = words::short(&run.id);
    let head =
        format!("run {id} of {}/{}: {}, {}", run.tenant, run.job, words::run(run), view::took(run, now_ms));
    let said = bars::lines(said, SAID_MAX.min(height / 3));
    let steps_max = STEPS_MAX.min(height.saturating_sub(4 + said.len())).max(1);
    let first = first_shown(&run.steps, steps_max);
    let shown = &run.steps[first..(first + steps_max).min(run.steps.len())];
    let mut lines = vec![berth_spec::escape(&head)];
    lines.extend(view::steps(shown, now_ms).lines().map(str::to_owned));
    if shown.len() < run.steps.len() {
        lines.push(format!("{} of {} steps", shown.len(), run.steps.len()));
    }
    lines.extend(said);
    lines.iter().map(|line| berth_spec::truncate(line, width.saturating_sub(1)).to_owned()).collect()
}

/// The first step to show. If not all steps fit, this is the one before the first unfinished step.
fn first_shown(steps: &[StepView], max: usize) -> usize {
    let first = steps.iter().position(|step| view::step_state(step) != "succeeded").unwrap_or(steps.len());
    first.saturating_sub(1).min(steps.len().saturating_sub(max))
}

/// Shows the progress of a run in lines that stay.
#[derive(Debug, Default)]
struct Teller {
    /// The last line that was printed for each step.
    told: BTreeMap<String, String>,
    /// Since when each step waits, in milliseconds since the epoch.
    waiting: BTreeMap<String, u64>,
    milestones: Milestones,
}

impl Teller {
    /// A line for each step that has changed. A step that waits gets a line only after a while.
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
            if self.told.get(&step.name) != Some(&text) {
                lines.push(format!("{} {text}", units::time_of_day(now_ms)));
                self.told.insert(step.name.clone(), text);
            }
        }
        lines
    }
}

fn line(step: &StepView, now_ms: u64) -> String {
    if view::step_state(step) == "not run" {
        return berth_spec::escape(&format!("{}: not run ({})", step.name, view::why(step, now_ms)));
    }
    let mut counts = vec![format!("{} done", view::done(step))];
    for (n, word) in
        [(step.live, "running"), (step.ready, "ready"), (step.backoff, "to retry"), (step.failed, "failed")]
    {
        if n > 0 {
            counts.push(format!("{n} {word}"));
        }
    }
    let why = view::why_without_times(step);
    let why = if why.is_empty() { why } else { format!(" ({why})") };
    berth_spec::escape(&format!("{}: {}, {}{why}", step.name, view::step_state(step), counts.join(", ")))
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
    fn plain_lines_tell_only_what_has_changed() {
        let mut teller = Teller::default();
        let waiting = run(&[StepState::Open, StepState::Waiting]);
        assert!(teller.lines(&waiting, 0).is_empty());
        let first = teller.lines(&waiting, 2000);
        assert_eq!(first, ["00:00:02 step-0: waiting, 0/1 done", "00:00:02 step-1: waiting, 0/1 done"]);
        assert!(teller.lines(&waiting, 9000).is_empty());
        let next = teller.lines(&run(&[StepState::Succeeded, StepState::Waiting]), 9000);
        assert_eq!(next, ["00:00:09 step-0: succeeded, 0/1 done"]);
    }

    #[test]
    fn a_wait_of_less_than_a_second_is_not_told() {
        let mut teller = Teller::default();
        assert!(teller.lines(&run(&[StepState::Open]), 0).is_empty());
        let mut running = run(&[StepState::Open]);
        running.steps[0].live = 1;
        assert_eq!(teller.lines(&running, 900), ["00:00:00 step-0: running, 0/1 done, 1 running"]);
        // The retry begins a new wait.
        assert!(teller.lines(&run(&[StepState::Open]), 2000).is_empty());
        assert_eq!(teller.lines(&run(&[StepState::Open]), 4000), ["00:00:04 step-0: waiting, 0/1 done"]);
    }

    #[test]
    fn a_small_terminal_shows_the_steps_that_are_at_work() {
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
