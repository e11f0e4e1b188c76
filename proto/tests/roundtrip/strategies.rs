//! Proptest strategies that generate valid `berth-types` values.
//!
//! The values feed protobuf round trips, which only need each field to be set in some cases. Many optional
//! fields therefore have no strategy of their own, and follow an unrelated value, such as a task's `index` or
//! whether `user` is set. These pairings are not rules of Berth.

use berth_types::assignment::{
    Assignment, FileSource, Intent, Labels, Launch, LaunchFile, Limits, Part, Program, Volume,
};
use berth_types::command::reply::Rejection;
use berth_types::command::{AttemptReport, AttemptUpdate};
use berth_types::fixtures::test_options;
use berth_types::id::{AttemptHandle, RunId, TenantId};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    AllowFailure, CatchUp, Condition, ConditionKind, Constraint, Container, ControlFlow, Count, Deadline,
    Dst, ExecutorKind, FailureKind, FakeProgram, FileContent, Inspection, JobSpec, Metadata, Missed, Network,
    NotificationTrigger, Notify, OnDisconnect, OptionValue, Overlap, PackageIndex, Param, ParamKind, Pattern,
    Port, Predicate, ProgramSpec, Python, PythonEntry, Recurrence, Remote, Retry, RuntimeOptions, Schedule,
    SecurityOptions, Sql, TaskFile, TaskSpec, Tenancy, Transfer, Trigger, VolumeMount, Wait,
};
use berth_types::model::{ExecutorStatus, Isolation, NodeFacts, Progress, PublishedPort, RemoteJobState};
use berth_types::reason::{EndReason, FailureSource, SkipReason};
use berth_types::resources::NamedResources;
use berth_types::time::business::{BusinessDays, Roll};
use berth_types::time::{Millis, Timestamp};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;

pub(crate) fn name() -> impl Strategy<Value = String> {
    "[a-z][a-z0-9_-]{0,12}"
}

pub(crate) fn timestamp() -> impl Strategy<Value = Timestamp> {
    any::<u64>().prop_map(Timestamp)
}

fn duration() -> impl Strategy<Value = Millis> {
    (0u64..10_000_000).prop_map(Millis)
}

pub(crate) fn resources() -> impl Strategy<Value = NamedResources> {
    btree_map(prop_oneof![Just("cpu".to_owned()), Just("memory".to_owned()), name()], 0..1u64 << 40, 0..4)
}

fn inspection() -> impl Strategy<Value = Inspection> {
    let verify = option::of("[a-f]{4}").prop_map(|data_version| Inspection::Verify { data_version });
    prop_oneof![Just(Inspection::Plan), verify]
}

fn template() -> impl Strategy<Value = Template> {
    prop_oneof![
        "[a-z $./]{0,12}".prop_map(|text| Template::parse(&text).expect("no variables")),
        Just(Template::parse("a $${b} ${run.id} ${tenant} ${node.name}").expect("known variables")),
        "[a-z${}]{0,12}".prop_map(Template::literal).prop_map(reparsed),
    ]
}

/// Normalizes a template by reparsing it, which merges adjacent text pieces.
fn reparsed(template: Template) -> Template {
    Template::parse(&template.to_string()).expect("a formatted template parses")
}

fn program() -> impl Strategy<Value = ProgramSpec> {
    prop_oneof![
        vec(template(), 1..4).prop_map(|command| ProgramSpec::Exec { command }),
        ("[a-z]{1,9}", vec(template(), 0..3), any::<bool>()).prop_map(|(name, args, is_set)| {
            let entry =
                [PythonEntry::Script, PythonEntry::Module, PythonEntry::Code][args.len()](name.clone());
            let index = is_set.then(|| PackageIndex {
                url: "https://example.com".to_owned(),
                username: Some(name.clone()),
                password_secret: Some("token".to_owned()),
            });
            let dependencies = is_set.then(|| "pyproject.toml".to_owned());
            ProgramSpec::Python {
                python: Python {
                    entry,
                    requirements: vec![name],
                    dependencies,
                    index,
                    preload: vec!["a.b".to_owned()],
                },
                args,
            }
        }),
        ("[a-z]{1,9}", vec(template(), 0..4)).prop_map(|(image, command)| ProgramSpec::Container {
            image: Template::parse(&image).expect("no variables"),
            command,
        }),
        (duration(), any::<u32>(), any::<i32>(), "[a-z]{1,3}=[a-z]{0,3}").prop_map(
            |(runs_for, fail_first, exit_code, output)| {
                ProgramSpec::Fake(FakeProgram { runs_for, fail_first, exit_code, output })
            }
        ),
        (template(), option::of(duration()), any::<bool>()).prop_map(|(subject, timeout, runs_anyway)| {
            let subject = Template::parse(&format!("https://h/{subject}")).expect("valid template");
            let settings = test_options(r#"{"status": 204}"#);
            let condition = Condition { kind: ConditionKind::Http, subject, settings };
            let timeout = timeout.filter(|timeout| timeout.0 > 0);
            ProgramSpec::Wait(Wait {
                conditions: vec![condition],
                every: Millis(30_000),
                timeout,
                runs_anyway,
                skips: !runs_anyway,
            })
        }),
        template().prop_map(|value| {
            let mut settings = test_options(
                r#"{"submit": "https://h/{key}", "status": "https://h/{id}", "succeeded": ["ok"],
                    "failed": ["dead", "lost"], "idempotent": true}"#,
            );
            settings.merge("headers", OptionValue::List(vec![OptionValue::Text(value)]));
            ProgramSpec::Remote(Remote { settings })
        }),
        any::<bool>().prop_map(|transaction| {
            let statements = vec![Template::parse("SELECT ${run.id}").expect("a known variable")];
            ProgramSpec::Sql(Sql { connection: "crm".to_owned(), statements, transaction })
        }),
        ("[a-z]{1,9}", template(), option::of(inspection())).prop_map(|(name, value, only)| {
            let location = |text: &str| Template::parse(text).expect("no variables");
            let from = location(&format!("pg://crm/{name}"));
            let to = location(&format!("az://{name}/raw/x/"));
            let mut options =
                test_options(r#"{"rows": {"lookup": [{"from": "/a.csv", "by": "b", "take": ["c"]}]}}"#);
            options.merge("rows", OptionValue::entry("query", OptionValue::Text(value)));
            ProgramSpec::Transfer(Transfer { from, to, options, only })
        }),
    ]
}

fn retry() -> impl Strategy<Value = Retry> {
    let causes = || {
        let words = FailureKind::NAMED.into_iter().chain([FailureKind::Exit(1), FailureKind::Exit(75)]);
        proptest::sample::subsequence(words.collect::<Vec<_>>(), 0..4)
    };
    (1u32..100, duration(), 1000u32..5000, duration(), duration(), causes(), causes()).prop_map(
        |(max_attempts, initial, factor_milli, max, jitter, on, not_on)| Retry {
            max_attempts,
            initial,
            factor_milli,
            max,
            jitter,
            on,
            not_on,
        },
    )
}

/// Generates the task at `index`, with an `after` and a `count` that are valid for that position.
fn task(index: u16) -> impl Strategy<Value = TaskSpec> {
    let after = vec(any::<bool>(), usize::from(index)).prop_map(|chosen| {
        (0u16..).zip(chosen).filter_map(|(before, is)| is.then_some(before)).collect::<Vec<u16>>()
    });
    let policy = prop_oneof![
        Just(None),
        Just(Some(OnDisconnect::KeepRunning)),
        Just(Some(OnDisconnect::Replace)),
        duration().prop_map(|duration| Some(OnDisconnect::StopAfter(duration))),
    ];
    let env = btree_map("[A-Z]{1,8}", template(), 0..3);
    (
        (after, 0u8..4, 1u32..1_000_000, program(), resources(), any::<bool>()),
        (
            env,
            retry(),
            option::of((1u64..1_000_000).prop_map(Millis)),
            duration(),
            policy,
            0..Trigger::ALL.len(),
        ),
    )
        .prop_map(move |((after, kind, count, program, resources, limited), rest)| {
            let (env, retry, timeout, stop_grace, on_disconnect, trigger) = rest;
            let count = match (kind, after.first()) {
                (0, Some(task)) => Count::LengthOf { task: *task, key: "parts".to_owned() },
                (1, _) => Count::Fixed(count),
                (2, _) => Count::Each(vec!["de".to_owned(), "${".to_owned()]),
                _ => Count::Single,
            };
            let memory_max = limited.then(|| resources.get("memory").copied().unwrap_or(1 << 20));

            let container = match &program {
                ProgramSpec::Container { .. } => sample_container(),
                _ => Container::default(),
            };
            let max_parallel = (index != 2 && count != Count::Single).then_some(2);
            let in_container = container != Container::default();

            // A remote task needs time to cancel its job.
            let is_remote = matches!(program, ProgramSpec::Remote(_));
            let stop_grace = if is_remote { stop_grace.max(Millis::from_secs(2)) } else { stop_grace };

            // A wait manages its own attempts.
            let (retry, timeout, skip_exit_codes) = match program {
                ProgramSpec::Wait(_) => (Wait::default_retry(), None, Vec::new()),
                _ => (retry, timeout, vec![99]),
            };

            TaskSpec {
                name: format!("task-{index}"),
                after,
                trigger: Trigger::ALL[trigger],
                role: Default::default(),
                count,
                program,
                resources,
                memory_max,
                env: env.into_iter().collect(),
                retry,
                runtime: RuntimeOptions {
                    timeout,
                    stop_grace,
                    network: Some(Network::None),
                    stop: Default::default(),
                    api: None,
                },
                on_disconnect,
                constraints: constraints(index),
                volumes: volumes(index),
                container,
                files: files(index, in_container),
                flow: ControlFlow {
                    setup: false,
                    fail_fast: false,
                    group: None,
                    is_postcondition: false,
                    condition: if index == 1 { Predicate::parse("run.day == 1").ok() } else { None },
                    after_each: Vec::new(),
                    allow_failure: (index == 2).then_some(AllowFailure::Always),
                    skip_exit_codes,
                    outputs: Vec::new(),
                },
                one_per_node: index == 1,
                service: (index == 2).then(Default::default),
                placement: berth_types::job_spec::PlacementOptions {
                    semaphores: [("db".to_owned(), 2)].into(),
                    max_parallel,
                    gang: index == 2,
                    gang_timeout: (index == 2).then_some(Millis(90_000)),
                    spread: (index == 1).then(|| berth_types::job_spec::Spread {
                        over: "dc".into(),
                        shares: [("a b".into(), 7)].into(),
                    }),
                },
                cpu_max: (index == 2).then_some(1_500),
                disk_max: (index == 2).then_some(1 << 30),
                processes: (index == 2).then_some(10_000),
                security: match index {
                    1 => SecurityOptions { privileged: in_container, ..security() },
                    _ => SecurityOptions::default(),
                },
            }
        })
}

fn sample_container() -> Container {
    Container {
        entrypoint: Some(Vec::new()),
        work_dir: Some("/srv".to_owned()),
        tmpfs: vec!["/run".to_owned()],
        shared_memory: Some(1 << 20),
        ports: vec![Port { name: "http".to_owned(), container: 80, node: Some(8080), udp: false }],
        pull_secret: Some("registry/login".to_owned()),
    }
}

fn parsed(text: &str) -> Template {
    Template::parse(text).expect("valid template")
}

/// Returns no files for the first task, one for the second, and so on. Containers get no downloads.
fn files(index: u16, in_container: bool) -> Vec<TaskFile> {
    let download = FileContent::Download {
        url: parsed("https://example.com/${run.date}.tar"),
        sha256: "0a".repeat(32),
        unpack: true,
    };
    let text = FileContent::Text(parsed("run=${run.id}\n"));
    let all = [("conf/app.ini", false, text), ("data", true, download)];
    let files = all.into_iter().take(usize::from(index).min(if in_container { 1 } else { 2 }));
    files.map(|(path, executable, content)| TaskFile { path: path.to_owned(), executable, content }).collect()
}

fn security() -> SecurityOptions {
    SecurityOptions {
        user: Some(0),
        capabilities: vec!["NET_RAW".to_owned()],
        devices: vec!["/dev/fuse".to_owned()],
        disable_seccomp: true,
        privileged: true,
    }
}

fn sample_file() -> LaunchFile {
    let source = FileSource::Download { url: "http://a/b".into(), sha256: "0a".repeat(32), unpack: false };
    LaunchFile { path: "tool".to_owned(), executable: true, source }
}

fn sample_volume() -> Volume {
    Volume { dir: "acme.data.7".to_owned(), path: "/data".to_owned(), read_only: true, exists: false }
}

/// Returns no volumes for the first task, one for the second, and so on.
fn volumes(index: u16) -> Vec<VolumeMount> {
    let volume = |n: u16| VolumeMount {
        name: format!("v{n}"),
        path: format!("/data/{n}"),
        read_only: n == 1,
        shared: false,
    };
    (0..index).take(3).map(volume).collect()
}

/// Returns no constraints for the first task, one for the second, and so on.
fn constraints(index: u16) -> Vec<Constraint> {
    let all = ["class == db", "zone in (a, b)", "kernel.version >= 6.1", "!gpu"];
    all.iter().take(usize::from(index)).filter_map(|text| Constraint::parse(text).ok()).collect()
}

fn schedule() -> impl Strategy<Value = Schedule> {
    let timestamp = || (0u64..200_000_000_000_000).prop_map(Timestamp);
    let pattern = || {
        prop_oneof![
            (1000u64..1_000_000_000).prop_map(|interval| Pattern::Every(Millis(interval))),
            timestamp().prop_map(Pattern::At),
            name().prop_map(Pattern::Cron),
            name().prop_map(Pattern::Quartz),
            name().prop_map(Pattern::Iso),
        ]
    };
    let when = (
        vec(pattern(), 1..4),
        vec(pattern(), 0..3),
        name(),
        prop_oneof![Just(Dst::Vixie), Just(Dst::Literal)],
        option::of(timestamp()),
        option::of(timestamp()),
    )
        .prop_map(|(patterns, except, timezone, dst, not_before, not_after)| Recurrence {
            patterns,
            except,
            timezone,
            dst,
            not_before,
            not_after,
            business_days: not_after.map(|_| {
                BusinessDays { calendar: Some("de".into()), of_month: vec![1, -1], roll: Roll::Next }.into()
            }),
        });
    let overlap = prop_oneof![
        Just(Overlap::Skip),
        Just(Overlap::AllowAll),
        Just(Overlap::BufferOne),
        Just(Overlap::BufferAll),
        Just(Overlap::CancelOther),
    ];
    let missed = prop_oneof![Just(Missed::Latest), Just(Missed::Skip), Just(Missed::All)];
    let catch_up = (missed, option::of(0u64..1_000_000_000), option::of(any::<u32>()))
        .prop_map(|(missed, window, max)| CatchUp { missed, window: window.map(Millis), max });
    (when, overlap, catch_up, 0u64..1_000_000_000, option::of(any::<u32>())).prop_map(
        |(when, overlap, catch_up, jitter, count)| Schedule {
            when,
            overlap,
            catch_up,
            jitter: Millis(jitter),
            count,
        },
    )
}

fn params() -> impl Strategy<Value = Vec<Param>> {
    let kind = prop::sample::select(ParamKind::ALL.to_vec());
    let default = option::of(name().prop_map(Template::literal));
    let param = (name(), kind, default, name()).prop_map(|(name, kind, default, description)| Param {
        options: vec![name.clone()],
        name,
        kind,
        default,
        description,
    });
    option::of(param).prop_map(|param| param.into_iter().collect())
}

pub(crate) fn spec() -> impl Strategy<Value = JobSpec> {
    let tasks =
        (1u16..5).prop_flat_map(|size| (0..size).map(|index| task(index).boxed()).collect::<Vec<_>>());
    let is_service = any::<bool>();
    let options = (option::of(notify()), option::of(deadline()), option::of(1u32..=1_000_000));
    (is_service, name(), name(), 0u8..=100, option::of(schedule()), tasks, params(), options).prop_map(
        |(
            is_service,
            tenant,
            name,
            priority,
            schedule,
            tasks,
            params,
            (notify, deadline, concurrency_limit),
        )| {
            JobSpec {
                service: is_service.then(Default::default),
                metadata: Metadata {
                    description: name.clone(),
                    owner: tenant.clone(),
                    labels: [(name.clone(), tenant.clone())].into(),
                },
                upload: deadline.map(|_| format!("{tenant}.{:064x}", 7)),
                tenant,
                name,
                priority,
                schedule,
                tasks,
                params,
                after: None,
                tenancy: Tenancy::Own,
                depends_on_past: false,
                timeout: None,
                queue_timeout: None,
                cleanup_timeout: None,
                values_are_text: false,
                semaphores: concurrency_limit
                    .map(|permits| ("deploy".to_owned(), permits))
                    .into_iter()
                    .collect(),
                concurrency_limit,
                data: None,
                events: None,
                notify,
                deadline,
            }
        },
    )
}

fn deadline() -> impl Strategy<Value = Deadline> {
    (1u64..1_000_000_000, any::<bool>()).prop_map(|(after, cancel)| Deadline { after: Millis(after), cancel })
}

/// Up to three channels with different names.
pub(crate) fn notify() -> impl Strategy<Value = Vec<Notify>> {
    let on = || {
        proptest::sample::subsequence(NotificationTrigger::ALL.to_vec(), 0..=NotificationTrigger::ALL.len())
    };
    btree_map(name(), on(), 0..4).prop_map(|named| {
        named
            .into_iter()
            .map(|(channel, on)| Notify { to: vec![Template::literal("a@x.org"); on.len() % 2], channel, on })
            .collect()
    })
}

pub(crate) fn facts() -> impl Strategy<Value = NodeFacts> {
    let kind = prop_oneof![Just(ExecutorKind::Exec), Just(ExecutorKind::Container), Just(ExecutorKind::Fake)];
    let feature =
        prop_oneof![Just(Isolation::Cgroups), Just(Isolation::PidNamespace), Just(Isolation::Network)];
    let status = (any::<bool>(), ".{0,20}", btree_set(feature, 0..3))
        .prop_map(|(ready, detail, missing)| ExecutorStatus { ready, detail, missing });
    (
        resources(),
        btree_map("[a-z.]{1,12}", ".{0,12}", 0..4),
        btree_map(kind, status, 0..3),
        "/[a-z/]{0,12}",
        option::of("[a-z]{1,9}"),
        option::of(".{0,20}"),
    )
        .prop_map(|(capacity, attributes, executors, run_dirs, shared, unhealthy)| NodeFacts {
            capacity,
            attributes,
            executors,
            run_dirs,
            shared,
            shutting_down: unhealthy.is_some(),
            unhealthy,
            over_disk_quota: [("acme".to_owned(), "too much".to_owned())].into(),
            tenants: [].into(),
        })
}

pub(crate) fn skip() -> impl Strategy<Value = SkipReason> {
    prop_oneof![
        Just(SkipReason::Overlap),
        Just(SkipReason::CatchUp),
        Just(SkipReason::Full),
        Just(SkipReason::Superseded),
        Just(SkipReason::AlreadySucceeded)
    ]
}

pub(crate) fn end_reason() -> impl Strategy<Value = EndReason> {
    prop_oneof![
        Just(EndReason::Succeeded),
        any::<i32>().prop_map(EndReason::FailedExit),
        any::<i32>().prop_map(EndReason::FailedSignal),
        Just(EndReason::OomKilled),
        Just(EndReason::DiskExceeded),
        Just(EndReason::Fenced),
        name().prop_map(|by| EndReason::Rejected(by.into())),
        name().prop_map(|run| EndReason::ChildFailed(run.into())),
        Just(EndReason::TimedOut),
        ".{0,20}".prop_map(|by| EndReason::Cancelled(by.into())),
        Just(EndReason::Preempted),
        Just(EndReason::NodeLost),
        ".{0,20}".prop_map(|cause| EndReason::StartFailed(cause.into())),
        ".{0,20}".prop_map(|what| EndReason::InvalidOutput(what.into())),
        ".{0,20}".prop_map(|cause| EndReason::Failed(cause.into())),
        Just(EndReason::PostconditionFailed),
        Just(EndReason::UpstreamFailed),
        skip().prop_map(EndReason::Skipped),
    ]
}

fn failure_source() -> impl Strategy<Value = (FailureSource, bool)> {
    (
        prop_oneof![
            Just(FailureSource::Task),
            Just(FailureSource::Node),
            Just(FailureSource::MissingProgram)
        ],
        any::<bool>(),
    )
}

pub(crate) fn attempt_report() -> impl Strategy<Value = AttemptReport> {
    let update = prop_oneof![
        (timestamp(), any::<u16>()).prop_map(|(at, port)| {
            let ports = (port > 5).then(|| PublishedPort { name: "http".to_owned(), port });
            AttemptUpdate::Started { at, ports: ports.into_iter().collect() }
        }),
        (
            end_reason(),
            option::of(timestamp()),
            timestamp(),
            vec(any::<u8>(), 0..20),
            any::<(u32, u32)>(),
            failure_source()
        )
            .prop_map(
                |(reason, started, at, output, (memory_peak_kib, cpu_ms), (failure_source, stopped))| {
                    let usage =
                        berth_types::model::Usage { memory_peak_kib, cpu_ms, log_lost_kib: cpu_ms / 2 };
                    let progress = (cpu_ms > 5).then(|| Progress {
                        done: at.0,
                        total: started.map(|at| at.0),
                        unit: "rows".into(),
                        note: String::new(),
                        remote_job: started.map(|_| {
                            if stopped { RemoteJobState::Cancelled } else { RemoteJobState::Submitted }
                        }),
                    });
                    AttemptUpdate::Ended {
                        reason,
                        started,
                        at,
                        output,
                        usage,
                        failure_source,
                        stopped,
                        progress,
                    }
                }
            ),
    ];
    (1u64.., any::<u64>(), update).prop_map(|(sequence, attempt, update)| AttemptReport {
        sequence,
        attempt: AttemptHandle(attempt),
        update,
    })
}

pub(crate) fn rejection() -> impl Strategy<Value = Rejection> {
    prop_oneof![
        Just(Rejection::StaleTerm),
        Just(Rejection::StaleClusterEpoch),
        Just(Rejection::KeyReused),
        name().prop_map(Rejection::UnknownTenant),
        (name(), name()).prop_map(|(tenant, job)| Rejection::UnknownJob { tenant, job }),
        any::<u128>().prop_map(|run| Rejection::UnknownRun(RunId(run))),
        name().prop_map(Rejection::UnknownNode),
        (name(), name(), name(), any::<u64>(), any::<u64>()).prop_map(
            |(tenant, task, resource, requested, limit)| Rejection::NeverFits {
                tenant,
                task,
                resource,
                requested,
                limit
            }
        ),
        name().prop_map(Rejection::Invalid),
        (name(), any::<u64>()).prop_map(|(what, limit)| Rejection::Full { what, limit }),
        Just(Rejection::StaleEpoch),
        name().prop_map(Rejection::NodeUnschedulable),
        (name(), any::<u64>()).prop_map(|(node, attempts)| Rejection::NodeBusy { node, attempts }),
        (name(), any::<u64>()).prop_map(|(node, runs)| Rejection::NodeHasFiles { node, runs }),
        name().prop_map(Rejection::NodeInService),
        (name(), any::<u64>()).prop_map(|(job, runs)| Rejection::JobBusy { job, runs }),
        name().prop_map(Rejection::JobHasDownstream),
        any::<u64>().prop_map(Rejection::UnknownBatch),
        (name(), name()).prop_map(|(tenant, volume)| Rejection::UnknownVolume { tenant, volume }),
        name().prop_map(Rejection::InUse),
        name().prop_map(Rejection::DoesNotFit),
        (name(), name()).prop_map(|(tenant, resource)| Rejection::OverLimit { tenant, resource }),
        Just(Rejection::NotReady),
        any::<u64>().prop_map(|expected| Rejection::ReportMissing { expected }),
    ]
}

pub(crate) fn assignment() -> impl Strategy<Value = Assignment> {
    let texts = || vec(".{0,8}", 1..4);
    let program = prop_oneof![
        texts().prop_map(|command| Program::Exec { command }),
        (".{0,8}", texts()).prop_map(|(image, command)| Program::Container { image, command }),
        (duration(), any::<i32>(), ".{0,8}").prop_map(|(runs_for, exit_code, output)| Program::Fake {
            runs_for,
            exit_code,
            output
        }),
    ];
    let limits = (option::of(any::<u64>()), option::of(any::<u64>()), any::<u64>()).prop_map(
        |(cpu_milli, memory_max, pids)| Limits {
            cpu_milli,
            memory_max,
            pids,
            cpu_max: cpu_milli,
            disk_max: memory_max,
        },
    );
    let labels = (name(), name(), any::<u128>(), name(), any::<u32>(), any::<u32>()).prop_map(
        |(tenant, job, run, task, index, number)| Labels {
            tenant,
            tenant_id: TenantId(number.into()),
            job,
            run: RunId(run),
            task,
            index,
            number,
        },
    );
    let disconnect_timeout = option::of(duration());
    let env = vec(("[A-Z]{1,4}", ".{0,8}"), 0..4);
    let run_dir = (option::of("/[a-z]{1,8}"), any::<bool>(), option::of(any::<u32>()));
    let launch =
        (program, env, limits, run_dir, option::of(duration()), duration(), disconnect_timeout, labels)
            .prop_map(
                |(
                    program,
                    env,
                    limits,
                    (run_dir, needs_run_dir, user),
                    timeout,
                    stop_grace,
                    disconnect_timeout,
                    labels,
                )| Launch {
                    origin: None,
                    discovery: None,
                    image_digest: None,
                    unescaped_command: Vec::new(),
                    needs_inputs: user.is_some(),
                    freeze_limit: disconnect_timeout,
                    service: user.map(|_| Default::default()),
                    program,
                    secret_env: Vec::from_iter(
                        user.map(|_| ("PW".to_owned(), vec![Part::Secret("db".into())])),
                    ),
                    env,
                    limits,
                    run_dir,
                    needs_run_dir,
                    runtime: RuntimeOptions {
                        timeout,
                        stop_grace,
                        network: Some(Network::None),
                        stop: Default::default(),
                        api: None,
                    },
                    disconnect_timeout,
                    labels,
                    user,
                    tenant_user: user,
                    volumes: user.map(|_| sample_volume()).into_iter().collect(),
                    container: user.map(|_| sample_container()).unwrap_or_default(),
                    upload: user.map(|user| format!("acme.{user:064x}")),
                    files: user.map(|_| sample_file()).into_iter().collect(),
                    security: user.map(|_| security()).unwrap_or_default(),
                    resources: user.map(|user| ("gpu".to_owned(), user.into())).into_iter().collect(),
                    has_references: false,
                },
            );
    let intent = prop_oneof![
        launch.prop_map(|launch| Intent::Start(Box::new(launch))),
        (duration(), end_reason()).prop_map(|(grace, reason)| Intent::Stop { grace, reason }),
    ];
    (any::<u64>(), "[a-z0-9][a-z0-9._-]{0,20}", intent).prop_map(|(attempt, name, intent)| Assignment {
        attempt: AttemptHandle(attempt),
        name,
        intent,
    })
}
