//! Puts causes and remedies into words, for every interface.

use std::collections::BTreeSet;

use berth_state::runs::{DateStatus, Need};
use berth_state::{State, runs};
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{EVENTS_PARAM, Values};
use berth_types::name::pluralize;
use berth_types::time::Timestamp;

use super::diagnosis::{Advice, Cause, Diagnosis, Idleness, Link, Remedy};
use super::{full_name, owed};

/// Maximum length of the commands in a remedy, which contain parameter values.
const REMEDY_BYTES_MAX: usize = 2_000;
/// Maximum number of links that the description of a deadlock names.
const LINKS_MAX: usize = 16;
/// Separates the descriptions of several causes.
pub(super) const ALSO: &str = ". Also, ";

impl Diagnosis {
    /// Describes the cause, its remedies and the alternatives in one line.
    pub fn describe(&self, state: &State) -> String {
        let mut text = self.describe_cause(state);
        if !self.remedies.is_empty() {
            text += match self.cause {
                Cause::Unadmittable { .. } => "; to give up, ",
                Cause::Hung { .. } => "; if it hangs, ",
                Cause::ForgottenPast(_) => "; check it, then ",
                _ => "; ",
            };
            text += &self.describe_remedies(state);
        }

        for alternative in &self.alternatives {
            text += &describe_alternative(state, alternative);
        }
        text
    }

    fn describe_cause(&self, state: &State) -> String {
        let name = &state.job(self.job).name;
        match &self.cause {
            Cause::LackingTimes(needs) => self.describe_times(state, needs),
            Cause::LackingData { dataset, windows, is_stale } => format!(
                "the run for {} needs {} {}, which is {}",
                self.describe_dates(),
                state.dataset_name(*dataset),
                state.grid(*dataset).name(windows),
                if *is_stale { "stale" } else { "missing" }
            ),
            Cause::Deadlock { run, through } => describe_deadlock(state, *run, through),
            Cause::ForgottenPast(run) => {
                format!(
                    "{} waits for the previous run, which is no longer in the job's history",
                    name_of_run(state, *run)
                )
            }
            Cause::Unadmittable { run, task: None, obstacle } => {
                format!("{} cannot start: {obstacle}", name_of_run(state, *run))
            }
            Cause::Unadmittable { run, task: Some(task), obstacle } => {
                format!("{} is stuck at task {task}: {obstacle}", name_of_run(state, *run))
            }
            Cause::Hung { run, task, since } => {
                let since = whole_seconds(*since);
                format!("{} has been running task {task} since {since}", name_of_run(state, *run))
            }
            Cause::RunsCancelled => format!("the runs of job {name} are cancelled before they finish"),
            Cause::TimesMissed => {
                format!("the runs of job {name} are skipped because the servers reach their times too late")
            }
            Cause::TenantFull => {
                format!("the runs of job {name} are skipped because the tenant has no room for more")
            }
            Cause::Unjoined => format!("the upstream jobs of {name} never succeed for the same day or time"),
            Cause::IdleUpstream(idleness) => {
                let problem = match idleness {
                    Idleness::NeverApplied => "has inactive triggers",
                    Idleness::ScheduleRemoved => "no longer has a schedule",
                    Idleness::ScheduleEnded => "has no scheduled times left",
                    Idleness::Stopped => "is stopped",
                    Idleness::KeepsFailing => "keeps failing",
                };
                format!("upstream job {} {problem}", state.job(self.root.job).name)
            }
            Cause::RejectedSchedule(reason) => {
                format!("the leader cannot evaluate the schedule of job {name}: {reason}")
            }
            Cause::Inherited { description, .. } => description.clone(),
        }
    }

    fn describe_dates(&self) -> String {
        let dates = BTreeSet::from_iter(self.dates.iter().map(|date| date.date));
        with_others(dates.first().copied().unwrap_or_default(), dates.len(), "later date")
    }

    fn describe_times(&self, state: &State, needs: &[Need]) -> String {
        let first = &needs[0];
        let times = with_others(first.time, needs.len(), "later time");
        let is_overlap = state.outcome(first.job, first.time).is_some_and(owed::is_overlap);
        let problem = match first.status {
            DateStatus::Failed(_) => "has failed",
            DateStatus::Missing if state.has_forgotten(first.job, first.time) => {
                "is no longer in its history"
            }
            DateStatus::Missing if is_overlap => "was skipped by `overlap`",
            DateStatus::Missing | DateStatus::Unfinished(_) => "has no run",
            DateStatus::Succeeded => "has no usable result",
        };

        let is_own_date =
            first.job == self.job && self.dates.first().is_some_and(|own| own.date == first.time);
        if is_own_date {
            let consequence = if is_overlap {
                ", so that day has had no run"
            } else if runs::depends_on_past(state, self.job) {
                ", and later runs wait for it"
            } else {
                ""
            };
            return format!("its date {times} {problem}{consequence}");
        }

        let tasks = name_of_tasks(runs::required_tasks(state, first.job, self.job));
        let name = &state.job(first.job).name;
        format!("the run for {} needs {tasks}job {name} for {times}, which {problem}", self.describe_dates())
    }

    /// Lists the steps in their order.
    fn describe_remedies(&self, state: &State) -> String {
        let mut text = String::new();
        let mut follows_command = false;
        for remedy in &self.remedies {
            let is_command = !matches!(remedy, Remedy::Advice(_));
            if is_command && follows_command {
                text += ", then ";
            } else {
                text += if text.is_empty() { "" } else { ", and " };
                text += if is_command { "run " } else { "" };
            }
            text += &remedy.describe(state);
            follows_command = is_command;
        }

        if text.len() > REMEDY_BYTES_MAX && matches!(self.cause, Cause::LackingTimes(_)) {
            let name = full_name(state, self.root.job);
            return format!("run job {name} for these times with the same parameters");
        }
        text
    }
}

impl Remedy {
    /// Returns a shell command in backticks, or the advice.
    pub fn describe(&self, state: &State) -> String {
        let name = |job: &JobHandle| full_name(state, *job);
        let arguments = match self {
            Remedy::Resume(job) => format!("job resume {}", name(job)),
            Remedy::ResumeBatch(id) => format!("batch resume {id}"),
            Remedy::Retry(run) => state.retry_arguments(*run),
            Remedy::Run { job, time, values } => run_arguments(&name(job), *time, values.as_ref()),
            Remedy::ForceRun { job, time, values } => {
                run_arguments(&name(job), *time, values.as_ref()) + " --force"
            }
            Remedy::Backfill { job, from, until, mode } => format!(
                "job backfill {} --from {} --until {} --mode {}",
                name(job),
                from.rfc3339(),
                until.rfc3339(),
                mode.as_str()
            ),
            Remedy::Repair { dataset, windows } => {
                format!(
                    "repair {} --window {}",
                    state.dataset_name(*dataset),
                    state.grid(*dataset).name(windows)
                )
            }
            Remedy::RepairStale(dataset) => format!("repair {} --stale", state.dataset_name(*dataset)),
            Remedy::SetPermits { tenant, semaphore, permits } => {
                format!("semaphore set {semaphore} {permits} --tenant {}", state.tenant(*tenant).name)
            }
            Remedy::Cancel(runs) => {
                format!("run cancel {}", Vec::from_iter(runs.iter().map(ToString::to_string)).join(" "))
            }
            Remedy::Dismiss { job, stall } => format!("job dismiss {} --stall {stall:x}", name(job)),
            Remedy::Advice(advice) => return describe_advice(state, *advice),
        };
        format!("`berth {arguments}`")
    }
}

/// Returns the clause that offers an alternative, with the punctuation before it.
pub(super) fn describe_alternative(state: &State, alternative: &Remedy) -> String {
    let lead = match alternative {
        Remedy::Dismiss { .. } => ", or give up with",
        Remedy::ForceRun { .. } => ", or continue without it with",
        Remedy::Advice(_) => ";",
        _ => ", or run",
    };
    format!("{lead} {}", alternative.describe(state))
}

fn describe_advice(state: &State, advice: Advice) -> String {
    match advice {
        Advice::StartWithForce => "to start without it, cancel the run and use `--force`".to_owned(),
        Advice::UseDependsOnPast(job) => format!(
            "each run of {} waits for an earlier one, so none can be the first; replace its `wait_for_run` with \
             `depends_on_past`",
            full_name(state, job)
        ),
        Advice::RaiseConcurrency(job) => format!("raise the `concurrency` of job {}", state.job(job).name),
        Advice::RemoveDependency => "remove one of the dependencies".to_owned(),
        Advice::AllowMoreTime => "allow them more time, or change `overlap` or `deadline`".to_owned(),
        Advice::CatchUpLatest => "set `catch_up: latest`".to_owned(),
        Advice::MakeRoom => "see `berth tenant show`, and cancel runs that are not needed".to_owned(),
        Advice::AlignSchedules => "align their schedules, or set `join: latest`".to_owned(),
        Advice::ApplyUpstream => "activate them with `berth job apply`".to_owned(),
        Advice::RestoreSchedule => "restore it, or change `after`".to_owned(),
        Advice::ExtendSchedule => "extend its schedule, or change `after`".to_owned(),
        Advice::CorrectSchedule(job) => {
            format!(
                "get the spec with `berth job show {} --spec`, correct it and apply it",
                full_name(state, job)
            )
        }
        Advice::Inspect(job) => format!("see `berth job show {}`", full_name(state, job)),
    }
}

fn run_arguments(job: &str, date: Timestamp, values: Option<&Values>) -> String {
    let mut words = vec![format!("job run {job} --as-of {}", date.rfc3339())];
    for (name, value) in values.into_iter().flatten().filter(|(name, _)| name.as_str() != EVENTS_PARAM) {
        words.push(format!("-p {name}='{}'", value.replace('\'', r"'\''")));
    }
    words.join(" ")
}

fn describe_deadlock(state: &State, run: RunHandle, through: &[Link]) -> String {
    let name_of = |link: &Link| match link {
        Link::Run(run) => name_of_run(state, *run),
        Link::Semaphore(name) => format!("semaphore `{name}`"),
    };
    let mut links = Vec::from_iter(through.iter().take(LINKS_MAX).map(name_of));
    if through.len() > LINKS_MAX {
        links.push(format!("{} more", through.len() - LINKS_MAX));
    }

    let through = if links.is_empty() { String::new() } else { format!(", through {}", links.join(" and ")) };
    format!("{} waits for itself{through}", name_of_run(state, run))
}

fn name_of_run(state: &State, run: RunHandle) -> String {
    let run = state.run(run);
    format!("run {} of job {}", run.id, state.job(run.job).name)
}

/// Returns the words that precede a job of which only these tasks are needed.
pub(super) fn name_of_tasks(tasks: &[String]) -> String {
    if tasks.is_empty() { String::new() } else { format!("task {} of ", tasks.join(" or ")) }
}

pub(super) fn whole_seconds(time: Timestamp) -> String {
    Timestamp(time.0 / 1000 * 1000).rfc3339()
}

/// Formats the first of `count` times, as in `2027-03-01T00:00:00Z (and 2 later dates)`.
fn with_others(first: Timestamp, count: usize, noun: &str) -> String {
    match count {
        0 | 1 => first.rfc3339(),
        _ => format!("{} (and {})", first.rfc3339(), pluralize(count - 1, noun)),
    }
}
