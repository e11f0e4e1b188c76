//! Records for the tests of every crate. Each one is complete and plain, so that a test sets only the fields
//! that it is about.

use crate::assignment::{Labels, Launch, Limits, Program};
use crate::command::Registration;
use crate::id::{JournalId, RunId};
use crate::job_spec::{
    Calendar, Container, Count, ExecutorKind, FakeProgram, Handling, JobKind, JobSpec, OnDisconnect, Overlap,
    Owner, Pattern, ProgramSpec, Retry, Rights, Schedule, TaskSpec, Trigger, When,
};
use crate::model::{DEFAULT_TENANT, ExecutorOffer, NodeFacts};
use crate::time::window::{Grid, Offset, Size};
use crate::time::{Millis, Timestamp};

/// A node with room for four tasks of [`a_task`].
pub fn a_node(name: &str) -> Registration {
    let offer = ExecutorOffer { ready: true, detail: "simulated".to_owned(), ..ExecutorOffer::default() };
    Registration {
        name: name.to_owned(),
        journal: JournalId(1),
        facts: NodeFacts {
            capacity: [("cpu".to_owned(), 4000), ("memory".to_owned(), 4 << 30)].into(),
            executors: [(ExecutorKind::Fake, offer)].into(),
            ..NodeFacts::default()
        },
    }
}

/// A job of the default tenant, without a schedule.
pub fn a_job(name: &str, tasks: Vec<TaskSpec>) -> JobSpec {
    JobSpec {
        kind: JobKind::Job,
        tenant: DEFAULT_TENANT.to_owned(),
        name: name.to_owned(),
        priority: 50,
        schedule: None,
        tasks,
        params: Vec::new(),
        after: None,
        timeout: None,
        queue_timeout: None,
        data: None,
        events: None,
        notify: None,
        deadline: None,
        upload: None,
    }
}

/// A task that simulates 10 ms of work on one core. `after` holds the positions of earlier tasks in the job.
pub fn a_task(name: &str, after: &[u16]) -> TaskSpec {
    TaskSpec {
        name: name.to_owned(),
        after: after.to_vec(),
        trigger: Trigger::default(),
        count: Count::Single,
        program: ProgramSpec::Fake(FakeProgram {
            runs_for: Millis(10),
            fail_first: 0,
            exit_code: 0,
            output: String::new(),
        }),
        resources: [("cpu".to_owned(), 1000)].into(),
        memory_max: None,
        env: Vec::new(),
        retry: Retry::default(),
        handling: Handling { timeout: None, stop_grace: Millis::from_secs(10), network: None },
        on_disconnect: Some(OnDisconnect::Replace),
        constraints: Vec::new(),
        volumes: Vec::new(),
        container: Container::default(),
        files: Vec::new(),
        one_per_node: false,
        placing: Default::default(),
        cpu_max: None,
        disk_max: None,
        rights: Rights::default(),
    }
}

/// The launch of a program with small limits for every resource.
pub fn a_launch(program: Program) -> Launch {
    Launch {
        program,
        env: Vec::new(),
        limits: Limits {
            cpu_milli: Some(100),
            memory_max: Some(256 << 20),
            pids: 64,
            cpu_max: None,
            disk_max: None,
        },
        run_dir: None,
        needs_run_dir: false,
        handling: Handling { timeout: None, stop_grace: Millis(700), network: None },
        leash: None,
        labels: Labels {
            tenant: "t".to_owned(),
            job: "j".to_owned(),
            run: RunId(7),
            task: "a".to_owned(),
            index: 0,
            number: 1,
        },
        user: None,
        tenant_user: None,
        volumes: Vec::new(),
        container: Container::default(),
        upload: None,
        files: Vec::new(),
        rights: Rights::default(),
        resources: Vec::new(),
        origin: None,
    }
}

/// A schedule with a period, counted from the Unix epoch.
pub fn every(period: Millis, overlap: Overlap) -> Schedule {
    Schedule::new(When::new(Pattern::Every(period)), overlap)
}

/// A calendar without time zones. It knows only schedules with one pattern: a period or an instant.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlainCalendar;

impl Calendar for PlainCalendar {
    fn understands(&mut self, _: &When, _: Owner<'_>) -> bool {
        true
    }

    fn next_after(&mut self, when: &When, _: Owner<'_>, after: Timestamp) -> Option<Timestamp> {
        match when.patterns[..] {
            [Pattern::Every(Millis(period))] => Some(Timestamp((after.0 / period + 1) * period)),
            [Pattern::At(instant)] => Some(instant).filter(|instant| *instant > after),
            _ => unimplemented!("{when}"),
        }
    }
}

/// Parses a UTC time in window syntax, such as `2026-03-29T01`.
pub fn instant(text: &str) -> Timestamp {
    let minutes = Grid::new(Size::Minute, &[]);
    minutes.start(minutes.parse(text).expect("a valid time").start)
}

/// The UTC offsets of Europe/Berlin in 2026.
pub fn berlin() -> Vec<Offset> {
    vec![(Timestamp(0), 3600), (instant("2026-03-29T01"), 7200), (instant("2026-10-25T01"), 3600)]
}
