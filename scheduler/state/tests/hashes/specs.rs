//! Hash examples for job specs and their parts.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use berth_types::job_spec::template::{PLAIN_VARIABLES, Template};
use berth_types::job_spec::{
    CatchUp, Container, Count, Deadline, Dst, ExecutorKind, FailureKind, FakeProgram, JobKind, JobSpec,
    JoinPolicy, Metadata, Missed, NotificationTrigger, Notify, OnDisconnect, Overlap, Param, ParamKind,
    Pattern, ProgramSpec, Recurrence, Retry, RuntimeOptions, Schedule, SecurityOptions, TaskSpec, Tenancy,
    Trigger, UpstreamJobs, UpstreamResult,
};
use berth_types::time::{Millis, Timestamp};

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    hashes.add("job-spec", &a_job());
    hashes.add("job-spec notify", &JobSpec { notify: Some(notify()), ..a_job() });
    hashes.add("job-spec notify nobody", &JobSpec { notify: Some(Vec::new()), ..a_job() });
    let deadline = Deadline { after: Millis(7_200_000), cancel: true };
    hashes.add("job-spec deadline", &JobSpec { deadline: Some(deadline), ..a_job() });
    hashes.add("deadline", &deadline);
    hashes.add_all("occasion", &NotificationTrigger::ALL);
    hashes.add_all("job-kind", &[JobKind::Job, JobKind::Service]);

    hashes.add("schedule", &a_schedule());
    hashes.add("when", &a_schedule().when);
    hashes.add_all("pattern", &patterns());
    hashes.add_all("dst", &[Dst::Vixie, Dst::Literal]);
    hashes.add("catch-up", &a_schedule().catch_up);
    hashes.add_all("missed", &[Missed::Latest, Missed::Skip, Missed::All]);
    hashes.add_all(
        "overlap",
        &[Overlap::Skip, Overlap::AllowAll, Overlap::BufferOne, Overlap::BufferAll, Overlap::CancelOther],
    );

    hashes.add("task-spec", &a_task("load"));
    hashes.add_all("trigger", &Trigger::ALL);
    hashes.add_all("upon", &UpstreamResult::ALL);
    hashes.add_all("retry-cause", &FailureKind::NAMED);

    let retry = Retry {
        jitter: Millis(5),
        on: vec![FailureKind::Exit(75)],
        not_on: vec![FailureKind::Signal],
        ..a_retry()
    };
    hashes.add("retry on", &retry);

    let limited = JobSpec { timeout: Some(Millis(7)), queue_timeout: Some(Millis(8)), ..a_job() };
    hashes.add("job-spec limits", &limited);

    let length_of = Count::LengthOf { task: 1, key: "parts".into() };
    hashes.add_all("count", &[Count::Single, Count::Fixed(7), length_of, Count::Each(vec!["de".into()])]);

    hashes.add("program exec", &ProgramSpec::Exec { command: vec![template("sleep"), template("1")] });
    hashes.add("program container", &container());
    hashes.add("program fake", &ProgramSpec::Fake(a_fake()));
    hashes.add("fake", &a_fake());
    hashes.add_all("executor", &[ExecutorKind::Exec, ExecutorKind::Container, ExecutorKind::Fake]);

    hashes.add_all("join", &[JoinPolicy::SameRun, JoinPolicy::Latest, JoinPolicy::Window]);
    hashes.add("param", &a_param());
    let kinds = [ParamKind::Text, ParamKind::Integer, ParamKind::Bool, ParamKind::Date];
    hashes.add_all("param-kind", &kinds);
    hashes.add("retry", &a_retry());
    hashes.add_all(
        "on-disconnect",
        &[OnDisconnect::Replace, OnDisconnect::StopAfter(Millis(5)), OnDisconnect::KeepRunning],
    );

    for (name, variable) in PLAIN_VARIABLES {
        // The golden file lists this variable under its original name.
        let name = if name == "run.logical_date" { "run.nominal" } else { name };
        hashes.add(&format!("variable {name}"), &variable);
    }
    for text in ["plain", "a $${b}", "${run.id}/${tasks.split.outputs.parts}"] {
        hashes.add(&format!("template {text}"), &template(text));
    }
    for element in ["", "[3]", "[index]"] {
        hashes.add(
            &format!("template element {element:?}"),
            &template(&format!("${{tasks.split.outputs.parts{element}}}")),
        );
    }
}

pub(crate) fn a_job() -> JobSpec {
    JobSpec {
        service: Some(Default::default()),
        metadata: Metadata::default(),
        tenant: "acme".into(),
        name: "orders-nightly".into(),
        priority: 50,
        schedule: Some(a_schedule()),
        tasks: vec![a_task("split"), a_task("load")],
        params: vec![a_param()],
        tenancy: Tenancy::Own,
        depends_on_past: true,
        after: Some(UpstreamJobs {
            tasks: [("import".to_owned(), vec!["orders".to_owned()])].into(),
            jobs: vec!["import".into()],
            join: JoinPolicy::Latest,
            on: UpstreamResult::Succeeded,
            allow_gaps: true,
        }),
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
        concurrency_limit: Some(2),
    }
}

fn a_param() -> Param {
    Param {
        name: "day".into(),
        kind: ParamKind::Date,
        options: Vec::new(),
        default: Some(template("${run.logical_date}")),
        description: "which day".into(),
    }
}

pub(crate) fn notify() -> Vec<Notify> {
    vec![
        Notify::always("ops"),
        Notify {
            channel: "chat".into(),
            on: vec![NotificationTrigger::Failed, NotificationTrigger::Recovered],
            to: Vec::new(),
        },
    ]
}

fn a_schedule() -> Schedule {
    Schedule {
        when: Recurrence {
            patterns: patterns(),
            except: vec![Pattern::At(Timestamp(5))],
            timezone: "Europe/Berlin".into(),
            dst: Dst::Literal,
            not_before: Some(Timestamp(6)),
            not_after: Some(Timestamp(7)),
            business_days: None,
        },
        overlap: Overlap::AllowAll,
        catch_up: CatchUp { missed: Missed::All, window: Some(Millis(8)), max: Some(9) },
        jitter: Millis(10),
        count: Some(11),
    }
}

fn patterns() -> Vec<Pattern> {
    vec![
        Pattern::Every(Millis(1000)),
        Pattern::At(Timestamp(1000)),
        Pattern::Cron("0 2 * * *".into()),
        Pattern::Quartz("0 0 2 * * ?".into()),
        Pattern::Iso("R/2026-01-31/P1M".into()),
    ]
}

fn a_task(name: &str) -> TaskSpec {
    TaskSpec {
        name: name.into(),
        after: vec![0, 1],
        trigger: Trigger::AllSuccess,
        count: Count::Fixed(8),
        program: container(),
        resources: [("cpu".into(), 500), ("memory".into(), 256 << 20)].into(),
        memory_max: Some(1 << 30),
        env: vec![("HOME".into(), template("/tmp")), ("RUN".into(), template("${run.id}"))],
        role: Default::default(),
        retry: a_retry(),
        runtime: RuntimeOptions {
            timeout: Some(Millis(1_800_000)),
            stop_grace: Millis(10_000),
            network: None,
            stop: Default::default(),
            api: None,
        },
        on_disconnect: Some(OnDisconnect::StopAfter(Millis(60_000))),
        constraints: Vec::new(),
        volumes: Vec::new(),
        container: Container::default(),
        files: Vec::new(),
        flow: Default::default(),
        one_per_node: false,
        service: None,
        placement: Default::default(),
        cpu_max: None,
        disk_max: None,
        processes: None,
        security: SecurityOptions::default(),
    }
}

fn container() -> ProgramSpec {
    ProgramSpec::Container { image: template("cleaner:3"), command: vec![template("clean"), template("all")] }
}

fn a_fake() -> FakeProgram {
    FakeProgram { runs_for: Millis(10), fail_first: 2, exit_code: -3, output: "parts=1\n".into() }
}

fn a_retry() -> Retry {
    Retry {
        max_attempts: 3,
        initial: Millis(10_000),
        factor_milli: 2000,
        max: Millis(300_000),
        ..Retry::default()
    }
}

fn template(text: &str) -> Template {
    Template::parse(text).expect("the template is valid")
}
