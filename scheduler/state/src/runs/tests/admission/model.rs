//! Checks random histories of a graph of jobs against a reference model.
//!
//! The model knows only what users asked for, and which runs started and finished. It judges every start, and at
//! the end requires that nothing waits without a reason.
//!
//! `Checker::perform` applies each action to both the real state and the model. A logical date is the time
//! that a run is for. An ad hoc run has no date in its job's regular sequence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::command::{Fire, RepairRequest, UpdateMask, WindowSelector};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Data, EVENTS_PARAM, Output, Param, Pattern, Uri};
use berth_types::model::{Run, TenantScope};
use berth_types::time::business::{BusinessCalendar, BusinessDays, Roll};
use berth_types::time::window::Size;
use proptest::prelude::*;

use super::*;
use crate::due;
use crate::runs::tests::control::call;
use crate::testing::parse_job;

/// `both` runs after `part` and a task of `other`, `report` after four runs of `part`, and `ledger` after its own
/// previous run. `files` declares data, and `ledger` follows the business calendar `bank`.
const JOBS: [&str; 7] = ["part", "other", "both", "report", "ledger", "orders", "files"];
/// The jobs whose runs each hold a permit of the semaphore `lock`.
const LOCKED: [&str; 3] = ["other", "both", "orders"];
/// The jobs that have these tasks instead of just `t`.
const GROUPED: [&str; 2] = ["part", "ledger"];
const GROUPED_TASKS: &str = "tasks:
  - { name: t, fake: {} }
  - name: group
    after: [t]
    if: tasks.t.outputs.enters == 'true'
    count: 2
    allow_failure: 1
    tasks: [{ name: a, fake: {} }, { name: b, fake: {} }, { name: c, after: [a], fake: {} }]";
const OVERLAPS: [Overlap; 5] =
    [Overlap::Skip, Overlap::AllowAll, Overlap::BufferOne, Overlap::BufferAll, Overlap::CancelOther];

/// The parts of `other` that [`Action::Redefine`] changes.
#[derive(Debug, Clone, Copy)]
struct Definition {
    minutes: u64,
    zone: &'static str,
    /// The default of the parameter `region`.
    region: &'static str,
}

impl Definition {
    const FIRST: Definition = Definition { minutes: 2, zone: "", region: "eu" };

    fn apply_to(self, spec: JobSpec) -> JobSpec {
        let region = Param {
            name: "region".into(),
            default: Some(Template::literal(self.region)),
            ..Param::default()
        };
        with_schedule(JobSpec { params: vec![region], ..spec }, |schedule| {
            schedule.when.patterns = vec![Pattern::Every(Millis(self.minutes * MINUTE))];
            schedule.when.timezone = self.zone.into();
        })
    }
}

/// One step of a history.
///
/// `job`, `overlap` and `action` are indexes into `JOBS`, `OVERLAPS` and `BatchAction::ALL`. `age` is a
/// logical date in minutes before now, with `None` for an ad hoc run. A run's number is taken modulo the
/// number of candidates.
#[derive(Debug, Clone)]
enum Action {
    Redefine(Definition),
    /// Lets time pass. More than one minute is an outage.
    Wait(u64),
    Edit {
        job: usize,
        limit: Option<u32>,
        overlap: usize,
        catch_up: bool,
    },
    Pause {
        job: usize,
        paused: bool,
    },
    Start {
        job: usize,
        age: Option<u64>,
        force: bool,
    },
    Retry(usize),
    Cancel(usize),
    Backfill {
        job: usize,
        age: u64,
        max_parallel: u32,
        rerun: bool,
    },
    Repair {
        age: u64,
    },
    Control {
        batch: u64,
        action: usize,
    },
    Emit(u8),
    /// Sets the permits of `lock`.
    Resize(u32),
    /// Runs a job as the child of another.
    Call {
        job: usize,
        age: Option<u64>,
    },
    Finish {
        run: usize,
        succeeds: bool,
        /// For each member of the group, the items that fail in it. `None` makes the group's condition false.
        failures: Option<[[bool; 2]; 3]>,
    },
    /// Sets whether today is a holiday.
    Holiday(bool),
    /// Reloads the state from its tables, and applies the previous leader's last `Fire` again.
    ChangeLeader,
}

fn action() -> impl Strategy<Value = Action> {
    let job = || 0..JOBS.len();
    let failures = prop::option::weighted(0.4, [[prop::bool::weighted(0.25); 2]; 3]);

    // The weights favor `Finish`, because most other actions add runs. Backfills use only the first five
    // jobs.
    prop_oneof![
        4 => prop_oneof![4 => Just(1u64), 1 => 2u64..5].prop_map(Action::Wait),
        2 => (job(), prop::option::of(1u32..3), 0..OVERLAPS.len(), any::<bool>())
            .prop_map(|(job, limit, overlap, catch_up)| Action::Edit { job, limit, overlap, catch_up }),
        2 => (job(), prop::bool::weighted(0.4)).prop_map(|(job, paused)| Action::Pause { job, paused }),
        3 => (job(), prop::option::of(0u64..6), prop::bool::weighted(0.2))
            .prop_map(|(job, age, force)| Action::Start { job, age, force }),
        2 => any::<usize>().prop_map(Action::Retry),
        1 => any::<usize>().prop_map(Action::Cancel),
        2 => (0usize..5, 0u64..6, 1u32..4, prop::bool::weighted(0.2))
            .prop_map(|(job, age, max_parallel, rerun)| Action::Backfill { job, age, max_parallel, rerun }),
        1 => (1u64..6).prop_map(|age| Action::Repair { age }),
        1 => (1u64..5, 0usize..3).prop_map(|(batch, action)| Action::Control { batch, action }),
        2 => (0u8..12).prop_map(Action::Emit),
        1 => (0u32..4).prop_map(Action::Resize),
        2 => (job(), prop::option::of(0u64..6)).prop_map(|(job, age)| Action::Call { job, age }),
        14 => (any::<usize>(), prop::bool::weighted(0.8), failures)
            .prop_map(|(run, succeeds, failures)| Action::Finish { run, succeeds, failures }),
        1 => any::<bool>().prop_map(Action::Holiday),
        1 => Just(Action::ChangeLeader),
        2 => (1u64..4, 0usize..3, 0usize..2).prop_map(|(minutes, zone, region)| {
            let zone = ["", "Asia/Tokyo", "America/New_York"][zone];
            Action::Redefine(Definition { minutes, zone, region: ["eu", "us"][region] })
        }),
    ]
}

fn spec(name: &str, overlap: Overlap) -> JobSpec {
    let mut spec = match name {
        "part" => scheduled(name, 1, overlap),
        "other" => Definition::FIRST.apply_to(scheduled(name, 2, overlap)),
        "both" => after(job(name), &["part", "other.t"], JoinPolicy::SameRun),
        "report" => report(overlap),
        "ledger" => {
            with_schedule(JobSpec { depends_on_past: true, ..scheduled(name, 1, overlap) }, |schedule| {
                let rule =
                    BusinessDays { calendar: Some("bank".into()), of_month: Vec::new(), roll: Roll::Skip };
                schedule.when.business_days = Some(Arc::new(rule));
            })
        }
        "orders" => on_events(name),
        _ => {
            let outputs =
                vec![Output::new(Uri(Template::parse("/files/${window:%Y/%m/%d/%H/%M}/").unwrap()))];
            let timezone = String::new();
            let data = Data { size: Size::Minute, timezone, inputs: Vec::new(), outputs, rebuilds: false };
            JobSpec { data: Some(data), ..scheduled(name, 1, overlap) }
        }
    };

    if GROUPED.contains(&name) {
        spec.tasks = parse_job(name, GROUPED_TASKS).tasks;
    }
    if LOCKED.contains(&name) {
        spec.semaphores.insert("lock".to_owned(), 1);
    }
    spec
}

/// Returns the upstream runs that a run depends on. A logical date that is not a whole minute is ad hoc.
fn dependencies(job: &str, date: Timestamp) -> Vec<(&'static str, Timestamp)> {
    match job {
        "both" if date.0.is_multiple_of(MINUTE) => vec![("part", date), ("other", date)],
        "report" => {
            // Round down to a scheduled report, and go back one period. Minute 9 gives 4, and needs the parts
            // 5 to 9.
            let previous = date.0 / (4 * MINUTE) * 4 - 4;
            (previous + 1..=date.0 / MINUTE).map(|minute| ("part", Timestamp(minute * MINUTE))).collect()
        }
        _ => Vec::new(),
    }
}

#[derive(Default)]
struct Model {
    limits: BTreeMap<&'static str, u32>,
    permits: u32,
    paused: BTreeSet<&'static str>,
    running: BTreeMap<RunHandle, &'static str>,
    /// The run that succeeded for a job and date, until it is retried or another run starts for that date.
    succeeded: BTreeMap<(&'static str, Timestamp), RunHandle>,
    forced: BTreeSet<RunHandle>,
    retried: BTreeSet<RunHandle>,
    /// The runs that a user started or retried since their job was last paused.
    requested_while_paused: BTreeSet<RunHandle>,
    rerun_batches: BTreeSet<u64>,
    emitted: BTreeSet<String>,
    is_holiday: bool,
    /// The minutes that passed while today was a holiday.
    closed: BTreeSet<u64>,
    /// The edits of `other` with their times, oldest first.
    definitions: Vec<(Timestamp, Definition)>,
}

impl Model {
    fn definition_at(&self, time: Timestamp) -> Definition {
        let last = self.definitions.iter().rfind(|(since, _)| *since <= time);
        last.map_or(Definition::FIRST, |(_, definition)| *definition)
    }
}

/// Returns the previous logical date for which a run of `ledger` was requested, if `run` depends on it.
fn previous_date(jobs: &Jobs, name: &str, run: &Run) -> Option<(&'static str, Timestamp)> {
    let runs = jobs.runs("ledger").into_iter().map(|other| jobs.cluster.state.run(other));

    // A backfill requests its dates one by one, and may do so just after a scheduled run has started.
    let is_later_request = |other: &Run| {
        matches!((run.cause, other.cause), (RunCause::Schedule { .. }, RunCause::Backfill { .. }))
            && run.started.is_some_and(|started| other.created >= started)
    };
    let dates =
        runs.filter(|other| !other.ad_hoc && !is_later_request(other)).map(|other| other.logical_date);
    let date = dates.filter(|date| *date < run.logical_date).max()?;
    (name == "ledger" && !run.ad_hoc).then_some(("ledger", date))
}

fn set_holiday(jobs: &mut Jobs, is_holiday: bool) {
    let holidays = Vec::from_iter(is_holiday.then(|| "1970-01-01".to_owned()));
    let calendar = BusinessCalendar::parse(&[], &holidays).unwrap();
    let command = Command::SetCalendar {
        tenant: "default".into(),
        name: "bank".into(),
        calendar,
        mask: UpdateMask::all(),
    };
    assert_eq!(jobs.execute(command), Reply::Done);
}

struct Checker {
    jobs: Jobs,
    model: Model,
    last_fires: Vec<Fire>,
}

impl Checker {
    fn perform(&mut self, action: &Action) {
        let minute = self.jobs.cluster.now.0 / MINUTE;
        let runs: Vec<RunHandle> =
            self.jobs.cluster.state.tables().runs().iter().map(|(run, _)| run).collect();
        let pick = |runs: &[RunHandle], pick: usize| runs.get(pick % runs.len().max(1)).copied();

        match *action {
            Action::Wait(minutes) => {
                self.jobs.cluster.sleep(Millis(minutes * MINUTE));
                self.last_fires =
                    due::fires(&self.jobs.cluster.state, &mut SimpleCalendar, self.jobs.cluster.now, 99);
                self.jobs.cluster.fire_all();

                if self.model.is_holiday {
                    self.model.closed.extend(minute + 1..=minute + minutes);
                } else if !self.model.paused.contains("ledger") {
                    let key = (self.jobs.handle("ledger"), Timestamp((minute + minutes) * MINUTE));
                    assert!(
                        self.jobs.cluster.state.tables().outcomes().get(&key).is_some(),
                        "{key:?} was missed"
                    );
                }
            }
            // Beyond this, the job no longer retains every schedule.
            Action::Redefine(_) if self.model.definitions.len() >= 10 => {}
            Action::Redefine(definition) => {
                let other = self.jobs.handle("other");
                let state = &self.jobs.cluster.state;
                let is_used = state
                    .tables()
                    .outcomes()
                    .iter()
                    .any(|((job, _), outcome)| *job == other && !outcome.ad_hoc);
                let current = state.spec_of(other);
                self.jobs.apply(definition.apply_to(current));

                // Until a date has been run or skipped, an edit also applies to the past.
                let since = if is_used { self.jobs.cluster.now } else { Timestamp(0) };
                self.model.definitions.push((since, definition));
            }
            Action::Holiday(is_holiday) => {
                self.model.is_holiday = is_holiday;
                // Removing the holiday makes its times subject to the catch-up policy.
                if !is_holiday {
                    self.model.closed.clear();
                }
                set_holiday(&mut self.jobs, is_holiday);
            }
            Action::Edit { job, limit, overlap, catch_up } => {
                let mut spec = JobSpec { concurrency_limit: limit, ..spec(JOBS[job], OVERLAPS[overlap]) };
                if catch_up && let Some(schedule) = &mut spec.schedule {
                    schedule.catch_up.missed = Missed::All;
                }
                if JOBS[job] == "other" {
                    spec = self.model.definition_at(Timestamp::MAX).apply_to(spec);
                }

                self.model.limits.insert(JOBS[job], limit.unwrap_or(u32::MAX));
                self.jobs.apply(spec);
            }
            Action::Pause { job, paused } => {
                if !paused {
                    self.model.paused.remove(JOBS[job]);
                } else if self.model.paused.insert(JOBS[job]) {
                    let of_job = self.jobs.runs(JOBS[job]);
                    self.model.requested_while_paused.retain(|run| !of_job.contains(run));
                }
                self.jobs.pause(JOBS[job], paused);
            }
            Action::Start { job, age, force } => {
                // Spelling out a default makes no difference, even if the default changes later.
                let region = ("region", self.model.definition_at(Timestamp::MAX).region);
                let params = Vec::from_iter((JOBS[job] == "other").then_some(region));
                let run = self.jobs.start_with(JOBS[job], age.map(|age| minute - age), force, &params);
                if force {
                    self.model.forced.insert(run);
                }
                self.model.requested_while_paused.insert(run);
            }
            Action::Retry(run) => {
                let Some(run) = pick(&runs, run) else { return };
                if self.jobs.retry(run, &["t"]) == Reply::Done {
                    self.model.succeeded.retain(|_, by| *by != run);
                    self.model.retried.insert(run);
                    self.model.requested_while_paused.insert(run);
                }
            }
            Action::Cancel(run) => {
                let Some(run) = pick(&runs, run) else { return };
                self.jobs.execute(Command::CancelRun {
                    run: self.jobs.cluster.state.run(run).id,
                    skip_finally: false,
                });
            }
            Action::Backfill { job, age, max_parallel, rerun } => {
                // The API selects only dates that the job has, and others would count as those of former triggers.
                let (from, until) = (minute - age - 3, minute - age);
                let is_edited = ["other", "both"].contains(&JOBS[job]);
                let dates = if is_edited {
                    self.jobs.scheduled_minutes(JOBS[job], from, until)
                } else {
                    (from..=until).collect()
                };
                let id = self.jobs.backfill(JOBS[job], dates, max_parallel, rerun);
                if rerun {
                    self.model.rerun_batches.insert(id);
                }
            }
            Action::Repair { age } => {
                let text =
                    Timestamp((minute - age) * MINUTE).rfc3339()[.."1970-01-01T00:00".len()].to_owned();
                let windows = WindowSelector { tenant: "default".into(), job: "files".into(), text };
                let request =
                    RepairRequest { windows, only_stale: false, max_parallel: 2, scope: TenantScope(None) };
                assert!(matches!(self.jobs.execute(Command::Repair(request)), Reply::BatchStarted { .. }));
            }
            Action::Control { batch, action } => {
                self.jobs.execute(Command::ControlBatch { id: batch, action: BatchAction::ALL[action] });
            }
            Action::Resize(permits) => {
                self.model.permits = permits;
                self.jobs.cluster.set_semaphore("lock", permits);
            }
            Action::Call { job, age } => {
                let parent = format!("calls-{}", JOBS[job]);
                self.jobs.apply(test_job(&parent, vec![call("t", JOBS[job])]));
                self.jobs.start(&parent, age.map(|age| minute - age), false);
            }
            Action::Emit(id) => {
                self.model.emitted.insert(id.to_string());
                self.jobs.emit(&id.to_string());
            }
            Action::Finish { run, succeeds, failures } => {
                let Some(run) = pick(&Vec::from_iter(self.model.running.keys().copied()), run) else {
                    return;
                };

                let enters_group = succeeds && GROUPED.contains(&self.model.running[&run]);
                let failures = if enters_group { failures } else { None };
                self.run_tasks(run, succeeds, failures);

                // The group has two items, and allows one of them to fail.
                let lost = (0..2).filter(|item| failures.iter().flatten().any(|member| member[*item]));
                let succeeds = succeeds && lost.count() <= 1;
                assert_eq!(self.jobs.cluster.result_of(run).map(|result| result == OK), Some(succeeds));
                if succeeds {
                    let date = self.jobs.cluster.state.run(run).logical_date;
                    self.model.succeeded.insert((self.model.running[&run], date), run);
                }
            }
            Action::ChangeLeader => {
                self.jobs.cluster.restore();
                self.jobs.execute(Command::Fire(self.last_fires.clone()));
            }
        }

        self.jobs.cluster.start_control_tasks();
        self.jobs.cluster.fire_all();
        self.judge_starts();
    }

    /// Checks that each time of `other` follows the definition that was in force, and that no edit has undone a success.
    fn judge_dates(&self) {
        let state = &self.jobs.cluster.state;
        let now = self.jobs.cluster.now.0 / MINUTE;
        let is_scheduled = |minute: &u64| {
            minute.is_multiple_of(self.model.definition_at(Timestamp(minute * MINUTE)).minutes)
        };
        let expected = Vec::from_iter((START - 10..=now + 10).filter(is_scheduled));
        for name in ["other", "both"] {
            assert_eq!(self.jobs.scheduled_minutes(name, START - 10, now + 10), expected, "{name}");
        }

        for run in self.jobs.runs("other").into_iter().map(|run| state.run(run)).filter(|run| !run.ad_hoc) {
            let zone = run.timezone.as_deref().map_or("", String::as_str);
            assert_eq!(zone, self.model.definition_at(run.logical_date).zone, "{run:?}");
            if self.model.succeeded.contains_key(&("other", run.logical_date)) {
                assert_eq!(state.date_status(run.job, run.logical_date), DateStatus::Succeeded, "{run:?}");
            }
        }
    }

    /// Runs `t`, which ends as `succeeds` says, and then the group if `failures` is set.
    fn run_tasks(&mut self, run: RunHandle, succeeds: bool, failures: Option<[[bool; 2]; 3]>) {
        let Jobs { cluster, node } = &mut self.jobs;
        let first = cluster.place(cluster.task(run, 0, 0), *node).unwrap();
        cluster.end_with_output(
            first,
            if succeeds { OK } else { BAD },
            &format!("enters={}", failures.is_some()),
        );
        cluster.resolve_conditions();

        // The group's entry comes before its members.
        for (position, member) in (2..).zip(failures.into_iter().flatten()) {
            for (index, fails) in (0..).zip(member) {
                if let Some(attempt) = cluster.place(cluster.task(run, position, index), *node) {
                    cluster.end(attempt, if fails { BAD } else { OK });
                }
            }
        }
    }

    /// Checks that each run that has started since the last call was allowed to.
    fn judge_starts(&mut self) {
        let state = &self.jobs.cluster.state;
        let model = &mut self.model;
        model.running.retain(|run, _| state.run(*run).state == RunState::Active);
        let succeeded = model.succeeded.clone();

        for name in JOBS {
            // One action can start several runs, in an order that does not show. Only a forced one may have been the last.
            let mut runs = Vec::from_iter(state.index().runs_of(self.jobs.handle(name)));
            runs.sort_by_key(|run| model.forced.contains(run) && !model.retried.contains(run));

            let active = runs.into_iter().map(|handle| (handle, state.run(handle)));
            for (handle, run) in active.filter(|(_, run)| run.state == RunState::Active) {
                if model.running.insert(handle, name).is_some() {
                    continue;
                }

                let is_forced = model.forced.contains(&handle);
                let is_retry = model.retried.contains(&handle);
                let running = model.running.values().filter(|job| **job == name).count();
                let limit = model.limits.get(name).map_or(usize::MAX, |limit| *limit as usize);
                assert!(running <= limit || (is_forced && !is_retry), "too many runs of {name}: {run:?}");

                let holders = model.running.values().filter(|job| LOCKED.contains(job)).count();
                assert!(!LOCKED.contains(&name) || holders <= model.permits as usize, "no permit: {run:?}");

                let may_ignore_pause = model.requested_while_paused.contains(&handle);
                assert!(!model.paused.contains(name) || may_ignore_pause, "{name} is paused: {run:?}");

                let is_ready = dependencies(name, run.logical_date)
                    .iter()
                    .chain(&previous_date(&self.jobs, name, run))
                    .all(|key| succeeded.contains_key(key));
                assert!(is_ready || is_forced, "{name} started before its dependencies: {run:?}");

                let is_closed = name == "ledger" && model.closed.contains(&(run.logical_date.0 / MINUTE));
                assert!(!is_closed || !matches!(run.cause, RunCause::Schedule { .. }), "a holiday: {run:?}");

                // A date that has succeeded may run again only on request.
                let was_asked = match run.cause {
                    RunCause::Schedule { .. } | RunCause::After(_) => is_retry,
                    RunCause::Backfill { id, .. } => is_retry || model.rerun_batches.contains(&id),
                    _ => true,
                };
                let key = (name, run.logical_date);
                assert!(was_asked || !succeeded.contains_key(&key), "{name} ran a date twice: {run:?}");
                model.succeeded.remove(&key);
            }
        }
    }

    /// Resumes everything and lets all runs succeed. Only runs with unmet dependencies may be left.
    fn finish(&mut self) {
        self.perform(&Action::Resize(1));
        for job in 0..JOBS.len() {
            self.perform(&Action::Pause { job, paused: false });
        }
        let batches: Vec<u64> =
            self.jobs.cluster.state.tables().batches().iter().map(|(id, _)| *id).collect();
        let resume =
            BatchAction::ALL.iter().position(|action| matches!(action, BatchAction::Resume)).unwrap();
        for batch in batches {
            self.perform(&Action::Control { batch, action: resume });
        }

        while !self.model.running.is_empty() {
            self.perform(&Action::Finish { run: 0, succeeds: true, failures: None });
        }

        let state = &self.jobs.cluster.state;
        for name in JOBS {
            for run in state.index().active_runs_of(self.jobs.handle(name)).map(|run| state.run(run)) {
                let needs = dependencies(name, run.logical_date);
                let is_unfinished =
                    |date| state.index().waiting_runs_of(run.job, date..=date).next().is_some();
                let leaves_gap = |date: Timestamp| {
                    !matches!(run.cause, RunCause::Schedule { .. })
                        && date + Millis(MINUTE) < run.logical_date
                };

                // A run of `ledger` may wait if its previous date has not succeeded or is waiting to run
                // again. Unless the schedule created the run, it may also wait for a date in between that
                // nobody requested.
                if previous_date(&self.jobs, name, run).is_some_and(|key| {
                    !self.model.succeeded.contains_key(&key) || is_unfinished(key.1) || leaves_gap(key.1)
                }) {
                    continue;
                }

                assert!(
                    needs.iter().any(|key| !self.model.succeeded.contains_key(key)),
                    "{name} is stuck: {run:?}"
                );
            }
        }

        let params = self.jobs.runs("orders").into_iter().filter_map(|run| state.run(run).params.as_ref());
        let mut delivered: Vec<&str> = params.flat_map(|params| params[EVENTS_PARAM].lines()).collect();
        delivered.sort_unstable();
        assert_eq!(delivered, Vec::from_iter(&self.model.emitted), "each event reaches exactly one run");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 8))]

    #[test]
    fn every_start_agrees_with_the_model(actions in prop::collection::vec(action(), 1..70)) {
        let mut jobs = Jobs::new([]);
        set_holiday(&mut jobs, false);
        JOBS.into_iter().for_each(|name| jobs.apply(spec(name, Overlap::BufferAll)));

        let mut checker = Checker { jobs, model: Model::default(), last_fires: Vec::new() };
        checker.perform(&Action::Resize(2));
        actions.iter().for_each(|action| checker.perform(action));

        checker.finish();
        checker.judge_dates();
    }
}
