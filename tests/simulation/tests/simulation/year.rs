//! Simulates a year of hourly jobs with the leader's scheduling logic and the real calendar, skipping from
//! one due time to the next.
//!
//! Each scheduled time must be *decided*, that is run or skipped, exactly once. Only `BERTH_TEST_SIZE=long`
//! covers the whole year, with its changes of daylight saving time. The smaller sizes cover 2 or 30 days.

use std::sync::Arc;

use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_simulation::size;
use berth_state::apply::apply;
use berth_state::{State, timers};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, Envelope, NodeReport, Origin, PauseRequest, Placement, Submit,
};
use berth_types::fixtures;
use berth_types::id::{AttemptHandle, EntryId, JobHandle, NodeHandle, TaskHandle};
use berth_types::job_spec::{JobSpec, Overlap, Pattern, Recurrence, Schedule};
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
const JOBS: usize = 100;
/// 2026-01-01T00:00:00Z.
const NEW_YEAR: u64 = 1_767_225_600_000;

/// A state and its log index.
struct Cluster {
    state: State,
    plans: ScheduleCache,
    index: u64,
    now: Timestamp,
    /// Number of scheduled times decided, per job.
    decided: Vec<u64>,
}

impl Cluster {
    fn execute(&mut self, command: Command) -> Reply {
        self.index += 1;
        let envelope = Envelope {
            feature_level: 1,
            cluster_epoch: 1,
            term: 1,
            time: self.now,
            request: None,
            actor: "ann".to_owned(),
            origin: Origin::Leader,
            command,
            from: String::new(),
            audit_event: None,
        };
        let applied = apply(&mut self.state, EntryId { term: 1, index: self.index }, envelope);
        for event in applied.events {
            if let StateEvent::FireDecided { job: JobHandle(job), .. } = event {
                self.decided[usize::try_from(job).expect("there are few jobs")] += 1;
            }
        }
        applied.reply
    }

    /// Registers an hourly job.
    fn submit(&mut self, job: usize, minute: usize) {
        let zone = ["Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Sydney"][job % 4];
        let cron = Pattern::Cron(format!("{minute} * * * *"));
        let when = Recurrence { timezone: zone.to_owned(), ..Recurrence::new(cron) };
        let tenant = "default".to_owned();
        let name = format!("job-{job}");
        let spec = JobSpec {
            schedule: Some(Schedule::new(when, Overlap::Skip)),
            ..fixtures::test_job(&name, vec![fixtures::test_task("work", &[])])
        };
        let submit = Submit { tenant, job: name, spec: Some(Arc::new(spec)), ..Submit::default() };
        assert!(matches!(self.execute(Command::Submit(submit)), Reply::Submitted { .. }));
    }

    fn pause(&mut self, job: usize, until: Option<u64>) {
        let pause = until.map(|until| PauseRequest { note: String::new(), until: Some(Timestamp(until)) });
        let tenant = "default".to_owned();
        let job = format!("job-{job}");
        assert_eq!(self.execute(Command::PauseJob { tenant, job, pause }), Reply::Done);
    }

    /// Does the leader's work at the current time, and completes all tasks immediately.
    fn work(&mut self, node: NodeHandle) {
        loop {
            let fires = due::fires(&self.state, &mut self.plans, self.now, usize::MAX);
            if !fires.is_empty() {
                self.execute(Command::Fire(fires));
            } else if timers::advance_needed(&self.state, self.now) {
                self.execute(Command::Advance);
            } else if !self.run_tasks(node) {
                return;
            }
        }
    }

    /// Places and completes a batch of queued tasks. Returns false if the queue is empty.
    fn run_tasks(&mut self, node: NodeHandle) -> bool {
        const BATCH_SIZE: usize = 8;

        let epoch = self.state.node(node).epoch;
        let journal = self.state.node(node).journal;
        let waiting = self.state.index().queue().iter().take(BATCH_SIZE);
        let tasks: Vec<TaskHandle> = waiting.map(|key| self.state.step(key.step).task(0)).collect();
        if tasks.is_empty() {
            return false;
        }

        let placements = tasks.iter().map(|task| Placement { task: *task, node, epoch }).collect();
        assert_eq!(self.execute(Command::Place(placements)), Reply::Placed { rejected: Vec::new() });

        // Report every attempt as successful, continuing the node's sequence numbers.
        let first = self.state.node(node).reported + 1;
        let ended = |(sequence, task): (u64, &TaskHandle)| {
            let attempt: AttemptHandle = self.state.task(*task).latest;
            let update = AttemptUpdate::Ended {
                reason: EndReason::Succeeded,
                started: Some(self.now),
                at: self.now,
                output: Vec::new(),
                usage: Usage::default(),
                failure_source: FailureSource::Task,
                stopped: false,
                progress: None,
            };
            AttemptReport { sequence, attempt, update }
        };
        let reports = (first..).zip(&tasks).map(ended).collect();
        self.execute(Command::Report(NodeReport { node, epoch, journal, reports }));
        true
    }
}

#[test]
fn decides_each_hour_of_a_year_once_per_job() {
    let days = size(2, 30, 365);
    let mut cluster = Cluster {
        state: State::new(),
        plans: ScheduleCache::default(),
        index: 0,
        now: Timestamp(NEW_YEAR),
        decided: vec![0; JOBS],
    };
    let reply = cluster.execute(Command::RegisterNode(fixtures::test_node("n1")));
    let Reply::Registered { node, .. } = reply else { panic!("{reply:?}") };

    // Spread the jobs over the minutes 5 to 54.
    (0..JOBS).for_each(|job| cluster.submit(job, 5 + job % 50));
    let end = Timestamp(NEW_YEAR + days * DAY);

    // At each midnight, one of the jobs 0 to 39 moves to another minute, and one of the jobs 40 to 79 is
    // paused for six hours, which drops six of its times. The other jobs are left alone.
    let mut changes = (1..days).map(|day| (Timestamp(NEW_YEAR + day * DAY), usize::try_from(day).unwrap()));
    let mut next_change = changes.next();
    loop {
        cluster.work(node);

        // Jump to the next daily change or timer, whichever comes first.
        let next = timers::next_timer(&cluster.state).unwrap_or(Timestamp::MAX);
        match next_change {
            Some((at, day)) if at <= next => {
                cluster.now = at;
                cluster.submit(day % 40, 5 + (day + 1) % 50);
                cluster.pause(40 + day % 40, Some(at.0 + 6 * HOUR));
                next_change = changes.next();
            }
            _ if next >= end => break,
            _ => cluster.now = next.max(cluster.now + Millis(1)),
        }
    }
    for (job, decided) in cluster.decided.into_iter().enumerate() {
        let paused = (1..days).filter(|day| 40 + day % 40 == job as u64).count() as u64;
        // When a job's schedule moves to another minute, that hour may get no run (if the new minute has
        // already passed) or two runs.
        let changes = (1..days).filter(|day| day % 40 == job as u64).count() as u64;
        let expected = days * 24 - 6 * paused;
        assert!(
            decided.abs_diff(expected) <= changes,
            "job-{job}: decided {decided} scheduled times, expected {expected}"
        );
    }
}
