//! Test fixtures for all crates. Each is a complete record with simple values, so a test sets only the fields
//! that it cares about.

use std::sync::Arc;

use berth_transfer_spec::tree::Tree;

use crate::assignment::{Labels, Launch, Limits, Program};
use crate::blob::Digest;
use crate::command::{Command, ImageReport, Registration, TenantInTree, TenantSpec, UpdateMask};
use crate::id::{AttemptHandle, JournalId, RunId, TenantId};
use crate::job_spec::template::Template;
use crate::job_spec::{
    Calendar, Container, ControlFlow, Count, ExecutorKind, FakeProgram, JobSpec, Metadata, OnDisconnect,
    OptionTree, Overlap, Pattern, ProgramSpec, Recurrence, Replicas, Retry, RuntimeOptions, Schedule,
    ScheduleOwner, SecurityOptions, ServiceSpec, TaskSpec, Tenancy, Trigger,
};
use crate::model::{ContainerRuntime, DEFAULT_TENANT, ExecutorStatus, ImageDigest, NodeFacts};
use crate::time::window::{Grid, Offset, Size};
use crate::time::{Millis, Timestamp};

impl Command {
    /// Returns a command that creates or updates a tenant, and leaves its parent and policy unchanged.
    pub fn apply_tenant(spec: TenantSpec) -> Command {
        let defaults = TenantInTree::new(&spec.name);
        let mask = UpdateMask::of(&["weight", "limit", "notify"]);
        Command::ApplyTenants {
            tenants: vec![(TenantInTree { spec, ..defaults }, mask)],
            force: false,
            admin: None,
        }
    }
}

/// The options of a built-in task, from a JSON object whose strings are templates.
pub fn test_options(json: &str) -> OptionTree {
    let tree: Tree = serde_json::from_str(json).expect("the options are valid JSON");
    tree.map_texts(|text| Template::parse(text).expect("the string is a valid template"))
}

/// A node with capacity for four [`test_task`]s.
pub fn test_node(name: &str) -> Registration {
    let offer = ExecutorStatus { ready: true, detail: "simulated".to_owned(), ..ExecutorStatus::default() };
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

/// An unscheduled job in the default tenant.
pub fn test_job(name: &str, tasks: Vec<TaskSpec>) -> JobSpec {
    JobSpec {
        service: None,
        metadata: Metadata::default(),
        tenant: DEFAULT_TENANT.to_owned(),
        name: name.to_owned(),
        priority: 50,
        schedule: None,
        tasks,
        params: Vec::new(),
        after: None,
        tenancy: Tenancy::Own,
        depends_on_past: false,
        timeout: None,
        queue_timeout: None,
        cleanup_timeout: None,
        values_are_text: false,
        data: None,
        events: None,
        notify: None,
        deadline: None,
        upload: None,
        semaphores: [].into(),
        concurrency_limit: None,
    }
}

/// A service without ports in the default tenant. Each instance simulates a day of work on one core.
pub fn service(name: &str, replicas: u32) -> JobSpec {
    let runs_for = Millis::from_secs(86_400);
    let program =
        ProgramSpec::Fake(FakeProgram { runs_for, fail_first: 0, exit_code: 0, output: String::new() });
    let task =
        TaskSpec { program, service: Some(Arc::default()), on_disconnect: None, ..test_task(name, &[]) };
    let service = ServiceSpec { replicas: Replicas::Fixed(replicas), ..ServiceSpec::default() };
    JobSpec { service: Some(Arc::new(service)), ..test_job(name, vec![task]) }
}

/// A task that simulates 10 ms of work on one core. `after` lists the positions of its upstream tasks.
pub fn test_task(name: &str, after: &[u16]) -> TaskSpec {
    TaskSpec {
        name: name.to_owned(),
        after: after.to_vec(),
        trigger: Trigger::default(),
        role: Default::default(),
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
        runtime: RuntimeOptions {
            api: None,
            timeout: None,
            stop_grace: Millis::from_secs(10),
            network: None,
            stop: Default::default(),
        },
        on_disconnect: Some(OnDisconnect::Replace),
        constraints: Vec::new(),
        volumes: Vec::new(),
        container: Container::default(),
        files: Vec::new(),
        flow: ControlFlow::default(),
        one_per_node: false,
        service: None,
        placement: Default::default(),
        cpu_max: None,
        disk_max: None,
        processes: None,
        security: SecurityOptions::default(),
    }
}

/// A [`Launch`] that runs `program` with small resource limits.
pub fn test_launch(program: Program) -> Launch {
    Launch {
        program,
        env: Vec::new(),
        secret_env: Vec::new(),
        limits: Limits {
            cpu_milli: Some(100),
            memory_max: Some(256 << 20),
            pids: 64,
            cpu_max: None,
            disk_max: None,
        },
        run_dir: None,
        needs_run_dir: false,
        discovery: None,
        image_digest: None,
        unescaped_command: Vec::new(),
        has_references: false,
        needs_inputs: false,
        service: None,
        runtime: RuntimeOptions {
            api: None,
            timeout: None,
            stop_grace: Millis(700),
            network: None,
            stop: Default::default(),
        },
        disconnect_timeout: None,
        freeze_limit: None,
        labels: Labels {
            tenant: "t".to_owned(),
            tenant_id: TenantId::DEFAULT,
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
        security: SecurityOptions::default(),
        resources: Vec::new(),
        origin: None,
    }
}

/// A fixed-interval schedule, aligned to the Unix epoch.
pub fn every(period: Millis, overlap: Overlap) -> Schedule {
    Schedule::new(Recurrence::new(Pattern::Every(period)), overlap)
}

/// A calendar without time zones. It supports only a single `every` or `at` pattern.
#[derive(Debug, Clone, Copy, Default)]
pub struct SimpleCalendar;

impl Calendar for SimpleCalendar {
    fn evaluations(&self) -> u64 {
        0
    }

    fn supports(&mut self, _: &Recurrence, _: ScheduleOwner<'_>) -> bool {
        true
    }

    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        let is_open = |at: &Timestamp| {
            owner
                .calendar
                .is_none_or(|calendar| !calendar.holidays().any(|day| at.rfc3339().starts_with(&day)))
        };
        match when.patterns[..] {
            [Pattern::Every(Millis(period))] => {
                (after.0 / period + 1..=u64::MAX).map(|count| Timestamp(count * period)).find(is_open)
            }
            [Pattern::At(timestamp)] => Some(timestamp).filter(|timestamp| *timestamp > after),
            _ => unimplemented!("{when}"),
        }
    }
}

/// Parses a UTC time in the syntax used for time windows, such as `2026-03-29T01`.
pub fn timestamp(text: &str) -> Timestamp {
    let minutes = Grid::new(Size::Minute, &[]);
    minutes.start(minutes.parse(text).expect("a valid time").start)
}

/// The UTC offsets of Europe/Berlin in 2026.
pub fn berlin() -> Vec<Offset> {
    vec![(Timestamp(0), 3600), (timestamp("2026-03-29T01"), 7200), (timestamp("2026-10-25T01"), 3600)]
}

/// Returns a report that the image `etl` has the digest whose bytes all equal `content`.
pub fn image_report(attempt: AttemptHandle, content: u8) -> ImageReport {
    ImageReport {
        attempt,
        name: "docker.io/library/etl:latest".to_owned(),
        digest: ImageDigest { sha256: Digest([content; 32]) },
        runtime: ContainerRuntime::Sandbox,
        warning: None,
    }
}
