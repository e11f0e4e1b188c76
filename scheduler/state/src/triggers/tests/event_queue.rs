//! Tests of external events and their queues.
//!
//! Events wait in a queue per job, and a run takes a batch of them. `emit(id)` sends an `order` event. If
//! `batches()` is `["1", "2 3"]`, one run got event 1 and the next got 2 and 3. A poller is a generated job,
//! such as `load-files`, whose output turns new files or messages into events.
//!
//! - `submit(spec, None)` applies a job. With `Some(key)`, it starts a run of the spec.
//! - `cluster.restore()` reloads the state as from a snapshot, which must not change its behavior.

use berth_types::assignment::document::{Document, Wait};
use berth_types::assignment::{FileSource, Intent};
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, Emit, PauseRequest};
use berth_types::fixtures::{test_job, test_node, test_task, timestamp};
use berth_types::id::RunHandle;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Data, Events, ExecutorKind, Input, JobSpec, Queue, Uri};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use berth_types::time::window::Size;

use crate::lineage::{ALL_WINDOWS, window_name};
use crate::recovery::tests::original::OriginalCluster;
use crate::runs::assignment;
use crate::store::SharedResource;
use crate::testing::{Cluster, submit};

const SECOND: Millis = Millis(1000);

/// The job `load`, which subscribes to `order` and has one run at a time.
fn job(change: impl FnOnce(&mut Events)) -> JobSpec {
    let names = vec!["order".to_owned()];
    let quiet = Millis(0);
    let max_wait = Millis::from_secs(300);
    let mut events = Events { names, files: None, queue: None, every: SECOND, quiet, max_wait, max: 100 };
    change(&mut events);
    JobSpec {
        events: Some(events),
        params: vec![Events::param()],
        concurrency_limit: Some(1),
        ..test_job("load", vec![test_task("t", &[])])
    }
}

fn unlimited(change: impl FnOnce(&mut Events)) -> JobSpec {
    JobSpec { concurrency_limit: None, ..job(change) }
}

impl Cluster {
    fn emit(&mut self, id: &str) -> Reply {
        self.execute(Command::Emit(Emit {
            tenant: "default".into(),
            name: "order".into(),
            id: id.into(),
            data: String::new(),
        }))
    }

    /// Returns one string for each event-triggered run, listing the events that it received.
    fn batches(&self) -> Vec<String> {
        let runs = self.state.tables.runs().iter();
        runs.filter_map(|(_, run)| Some(run.params.as_ref()?["events"].replace('\n', " "))).collect()
    }

    fn wait(&mut self, duration: Millis) {
        self.sleep(duration);
        self.advance_all();
    }
}

#[test]
fn deduplicates_events_and_queues_them_behind_active_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n");
    cluster.execute(submit(job(|_| {}), None));
    for id in ["1", "2", "1", "3", "2"] {
        cluster.emit(id);
        cluster.restore();
    }
    assert_eq!(cluster.emit("1"), Reply::Emitted { jobs: Vec::new(), duplicates: vec!["load".into()] });
    assert_eq!(cluster.batches(), ["1"]);
    let attempt = cluster.place(cluster.task(cluster.active()[0], 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    assert_eq!(cluster.batches(), ["1", "2 3"]);
}

#[test]
fn batch_starts_on_quiet_period_max_wait_or_max_size() {
    let mut cluster = Cluster::new();
    let rule = |events: &mut Events| {
        (events.quiet, events.max_wait, events.max) = (Millis(2500), Millis(5000), 4);
    };
    cluster.execute(submit(unlimited(rule), None));

    // Each event is followed by its pause. The first batch ends after 2.5 quiet seconds, the second when `c`
    // has waited for 5 seconds, and the third at four events. `j` is still waiting.
    for (id, pause_ms) in [
        ("a", 2000),
        ("b", 3000),
        ("c", 2000),
        ("d", 2000),
        ("e", 2000),
        ("f", 0),
        ("g", 0),
        ("h", 0),
        ("i", 0),
        ("j", 0),
    ] {
        cluster.emit(id);
        cluster.wait(Millis(pause_ms));
    }
    assert_eq!(cluster.batches(), ["a b", "c d e", "f g h i"]);
}

#[test]
fn queues_events_while_paused_and_rejects_unknown_name() {
    let mut cluster = Cluster::new();
    let is_unknown = |reply| matches!(reply, Reply::Rejected(Rejection::Invalid(why)) if why.contains("subscribes to event `order`"));
    assert!(is_unknown(cluster.emit("1")));

    cluster.execute(submit(job(|_| {}), None));
    let pause = |pause| Command::PauseJob { tenant: "default".into(), job: "load".into(), pause };
    cluster.execute(pause(Some(PauseRequest { note: String::new(), until: None })));

    cluster.emit("1");
    cluster.emit("2");
    assert!(cluster.batches().is_empty() && matches!(cluster.emit("a\nb"), Reply::Rejected(_)));

    cluster.execute(pause(None));
    assert_eq!(cluster.batches(), ["1 2"]);
}

#[test]
fn input_uri_selects_run_window() {
    let mut cluster = Cluster::new();
    let inputs = vec![Input::new(Uri(Template::parse("/in/${window:%Y-%m-%d}/*.csv").unwrap()))];
    let data =
        Data { size: Size::Day, timezone: String::new(), inputs, outputs: Vec::new(), rebuilds: false };
    cluster.execute(submit(JobSpec { data: Some(data), ..unlimited(|events| events.quiet = SECOND) }, None));
    for file in ["/in/2026-03-01/a.csv", "/in/2026-03-01/b.csv", "/in/2026-03-07/a.csv"] {
        cluster.emit(file);
    }
    cluster.wait(Millis(2000));
    let windows = cluster
        .active()
        .into_iter()
        .map(|run| window_name(&cluster.state, cluster.state.run(run).target.as_ref().unwrap().window));
    assert_eq!(Vec::from_iter(windows), ["default/load 2026-03-01", "default/load 2026-03-07"]);
}

/// Returns a cluster that runs `spec`, and a function that finishes a run of its poller with a report and returns the
/// conditions that the run was given.
fn polling(spec: JobSpec) -> (Cluster, impl Fn(&mut Cluster, &str) -> Wait) {
    let mut cluster = Cluster::new();
    let mut node = test_node("n");
    node.facts.capacity.insert("memory".into(), 1 << 30);
    node.facts.executors.insert(ExecutorKind::Transfer, node.facts.executors[&ExecutorKind::Fake].clone());
    let Reply::Registered { node, .. } = cluster.execute(Command::RegisterNode(node)) else { panic!() };
    cluster.execute(submit(spec, None));

    let poll = move |cluster: &mut Cluster, report: &str| {
        cluster.sleep(SECOND);
        cluster.fire_all();
        let run: RunHandle =
            cluster.active().into_iter().find(|run| cluster.state.run(*run).params.is_none()).unwrap();
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();

        let Intent::Start(launch) =
            assignment::resolve(&cluster.state, attempt, assignment::date_in_utc).unwrap().intent
        else {
            panic!()
        };
        let FileSource::Text(spec_file) = launch.files[0].source.clone() else { panic!() };

        cluster.end_with_output(attempt, EndReason::Succeeded, report);
        let Ok(Document::Wait(wait)) = Document::from_json(&spec_file) else { panic!("{spec_file}") };
        wait
    };

    (cluster, poll)
}

#[test]
fn queue_poller_accepts_messages_once_and_only_with_their_checkpoint() {
    let queue = Queue { location: Template::literal("azqueue://acme/orders"), base64: false };
    let (mut cluster, poll) = polling(unlimited(|events| events.queue = Some(queue)));

    // A poll reports `message=ID BODY` lines and a checkpoint, which the next poll is given.
    let first = poll(&mut cluster, "message=1 a\nmessage=2 b\ncheckpoint=one\n");
    assert_eq!((first.every, first.attempt.checkpoint), (Some(1000), None));
    assert_eq!(first.queue.unwrap().location, "azqueue://acme/orders");
    let checkpoint = |wait: Wait| wait.attempt.checkpoint.unwrap();
    cluster.restore();
    assert_eq!(checkpoint(poll(&mut cluster, "message=2 b\nmessage=3 c\ncheckpoint=two\n")), "one");

    // Two messages no longer fit, so the whole report is dropped and the checkpoint stays at `two`.
    cluster.state.limits.trigger_events = 1;
    assert_eq!(checkpoint(poll(&mut cluster, "message=4 d\nmessage=5 e\ncheckpoint=full\n")), "two");
    assert_eq!(checkpoint(poll(&mut cluster, "message=4 d\ncheckpoint=three\n")), "two");
    assert_eq!(cluster.batches(), ["a b", "c", "d"]);

    // The checkpoint counts toward the tenant's memory.
    let tenant = cluster.state.tenant_named("default").unwrap();
    let used = |cluster: &Cluster| cluster.state.share(tenant, SharedResource::Memory).held;
    let before = used(&cluster);
    poll(&mut cluster, &format!("checkpoint={}\n", "x".repeat(50_000)));
    assert!(used(&cluster) > before + 40_000);
    cluster.restore();

    // Switching to files replaces the poller. The checkpoint stays until the job is deleted.
    cluster.execute(submit(unlimited(|events| events.files = Some(Template::literal("/in/"))), None));
    assert!(used(&cluster) > before + 40_000);
    let exists = |name| cluster.state.job_named(tenant, name).is_some();
    assert!(exists("load-files") && !exists("load-queue"));

    cluster.execute(Command::StopJob { tenant: "default".into(), job: "load".into() });
    assert_eq!(
        cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "load".into() }),
        Reply::Done
    );
    assert!(cluster.state.tables.poller_checkpoints().is_empty());
}

#[test]
fn spec_without_events_is_rejected_while_some_are_pending() {
    let mut cluster = Cluster::new();
    let plain = || submit(JobSpec { events: None, ..job(|_| {}) }, None);
    let pause = |pause| Command::PauseJob { tenant: "default".into(), job: "load".into(), pause };
    cluster.execute(submit(job(|_| {}), None));
    cluster.execute(pause(Some(PauseRequest { note: String::new(), until: None })));
    cluster.emit("1");

    let Reply::Rejected(rejection) = cluster.execute(plain()) else { panic!() };
    assert!(rejection.to_string().contains("1 pending event"), "{rejection}");

    cluster.execute(pause(None));
    assert_eq!(cluster.batches(), ["1"]);
    assert!(matches!(cluster.execute(plain()), Reply::Submitted { .. }));
    assert!(matches!(cluster.emit("2"), Reply::Rejected(_)));
}

#[test]
fn job_that_gets_its_events_back_remembers_what_it_has_received() {
    let remove_and_restore = |cluster: &mut Cluster, spec: &JobSpec| {
        for spec in [JobSpec { events: None, ..spec.clone() }, spec.clone()] {
            assert!(matches!(cluster.execute(submit(spec, None)), Reply::Submitted { changed: true, .. }));
            cluster.restore();
        }
    };

    let spec = unlimited(|events| events.files = Some(Template::literal("/in/")));
    let (mut cluster, list) = polling(spec.clone());
    list(&mut cluster, "file=a /in/1\n");
    cluster.emit("2");
    remove_and_restore(&mut cluster, &spec);
    assert_eq!(list(&mut cluster, "file=a /in/1\n").attempt.known_files, [0xa]);
    cluster.emit("2");
    assert_eq!(cluster.batches(), ["/in/1", "2"]);

    let queue = Queue { location: Template::literal("kafka://acme/orders"), base64: false };
    let spec = unlimited(|events| events.queue = Some(queue));
    let (mut cluster, poll) = polling(spec.clone());
    poll(&mut cluster, "message=1 a\ncheckpoint=one\n");
    remove_and_restore(&mut cluster, &spec);
    assert_eq!(poll(&mut cluster, "").attempt.checkpoint.as_deref(), Some("one"));
}

#[test]
fn late_file_leaves_no_window_that_reads_it_fresh() {
    for rebuilds in [false, true] {
        let mut cluster = Cluster::new();
        cluster.now = timestamp("2026-03-10T00:00:00Z");
        let node = cluster.node("n");
        let input = Input {
            lookback: 2,
            ..Input::new(Uri(Template::parse("/in/${window:%Y-%m-%d}/*.csv").unwrap()))
        };
        let data = Data {
            size: Size::Day,
            timezone: String::new(),
            inputs: vec![input],
            outputs: Vec::new(),
            rebuilds,
        };
        cluster.execute(submit(JobSpec { data: Some(data), ..job(|_| {}) }, None));
        let dataset = cluster.state.tables.datasets().iter().next().map(|(dataset, _)| *dataset).unwrap();

        let day = |cluster: &Cluster, window| {
            window_name(&cluster.state, window).replace("default/load 2026-03-0", "")
        };
        let stale = |cluster: &Cluster| {
            Vec::from_iter(cluster.state.stale_in(dataset, ALL_WINDOWS).map(|window| day(cluster, window)))
        };
        let build = |cluster: &mut Cluster| {
            let mut built = Vec::new();
            while let Some(&run) = cluster.active().first() {
                built.push(day(cluster, cluster.state.run(run).target.as_ref().unwrap().window));
                let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
                cluster.end(attempt, EndReason::Succeeded);
                cluster.wait(SECOND);
            }
            built
        };

        // Files that arrive in order make nothing stale.
        (1..=5).for_each(|day| drop(cluster.emit(&format!("/in/2026-03-0{day}/a.csv"))));
        assert_eq!(build(&mut cluster), ["1", "2", "3", "4", "5"]);
        assert!(stale(&cluster).is_empty());

        cluster.emit("/in/2026-03-02/late.csv");
        assert_eq!(stale(&cluster), ["2", "3", "4"]);
        let built = build(&mut cluster);
        assert_eq!(
            [built, stale(&cluster)].map(|days| days.concat()),
            if rebuilds { ["234", ""] } else { ["2", "34"] }
        );
    }
}

#[test]
fn file_poller_follows_job_lifecycle_and_deduplicates_files() {
    let (mut cluster, list) = polling(unlimited(|events| events.files = Some(Template::literal("/in/"))));

    // A poll reports `file=HASH PATH` and `gone=HASH`, in hexadecimal. A file that was gone is new when it
    // returns.
    list(&mut cluster, "file=a /in/1\nfile=b /in/2\n");
    let second = list(&mut cluster, "file=b /in/2\nfile=c /in/3\ngone=a\n");
    assert_eq!(second.files.as_deref(), Some("/in/"));
    assert_eq!(second.attempt.known_files, [0xa, 0xb]);
    assert_eq!(list(&mut cluster, "file=a /in/1\n").attempt.known_files, [0xb, 0xc]);
    assert_eq!(cluster.batches(), ["/in/1 /in/2", "/in/3", "/in/1"]);

    // The poller cannot be overwritten, and is stopped and deleted with its job.
    assert!(matches!(
        cluster.execute(submit(test_job("load-files", vec![test_task("t", &[])]), None)),
        Reply::Rejected(_)
    ));
    cluster.sleep(SECOND);
    cluster.fire_all();
    let tenant = "default".to_owned();
    let job = "load".to_owned();
    cluster.execute(Command::StopJob { tenant: tenant.clone(), job: job.clone() });
    assert!(cluster.active().is_empty());
    assert_eq!(cluster.execute(Command::DeleteJob { tenant, job }), Reply::Done);
    assert!(cluster.state.index.jobs().is_empty() && cluster.state.tables.trigger_events().is_empty());
}

#[test]
fn restore_does_not_duplicate_run_for_queued_events() {
    let mut original = OriginalCluster::new();
    original.cluster.execute(submit(unlimited(|events| events.quiet = SECOND), None));
    original.cluster.emit("1");
    original.cluster.emit("2");
    original.cluster.wait(Millis(100));
    original.cluster.advance();

    // The backup has both events queued. Their run then starts its only task on node 0.
    original.save();
    original.cluster.wait(Millis(2000));
    original.start(original.cluster.active()[0], 0, 0, 0);

    // The run is recovered from the reports of nodes 0 and 1, and must take exactly its two events from the
    // queue.
    let mut restored = original.restore(&[0, 1]);
    restored.emit("3");
    let mut restored = restored.resumed();
    restored.wait(Millis(2000));
    assert_eq!(restored.batches(), ["1 2", "3"]);
}

#[test]
fn input_wildcard_matches_part_of_name() {
    for (input, file) in [
        ("/in/${window:%Y%m%d}-*.csv", "/in/20260301-a.csv.csv"),
        ("/in/*/${window:%Y/%m/%d}/", "/in/oslo/2026/03/01/a.csv"),
        ("/in/*-${window:%Y%m%d}.csv", "/in/größe-1-20260301.csv"),
    ] {
        let mut cluster = Cluster::new();
        let inputs = vec![Input::new(Uri(Template::parse(input).unwrap()))];
        let data =
            Data { size: Size::Day, timezone: String::new(), inputs, outputs: Vec::new(), rebuilds: false };
        cluster.execute(submit(JobSpec { data: Some(data), ..job(|_| {}) }, None));
        cluster.emit(file);
        let window = cluster.state.run(cluster.active()[0]).target.as_ref().unwrap().window;
        assert_eq!(window_name(&cluster.state, window), "default/load 2026-03-01", "{input}");
    }
}

#[test]
fn full_event_queue_does_not_block_other_jobs() {
    let mut cluster = Cluster::new();
    cluster.execute(submit(job(|events| events.names = vec!["stuck".into()]), None));
    cluster.execute(submit(JobSpec { name: "other".into(), ..job(|_| {}) }, None));
    let pause = Some(PauseRequest { note: String::new(), until: None });
    cluster.execute(Command::PauseJob { tenant: "default".into(), job: "load".into(), pause });
    let emit = |id: u32| {
        Command::Emit(Emit {
            tenant: "default".into(),
            name: "stuck".into(),
            id: id.to_string(),
            data: String::new(),
        })
    };
    cluster.state.limits.trigger_events = 2;
    (0..2).for_each(|id| drop(cluster.execute(emit(id))));
    assert!(
        matches!(cluster.execute(emit(2)), Reply::Rejected(Rejection::Full { what, .. }) if what.contains("`load`"))
    );
    assert!(matches!(cluster.emit("1"), Reply::Emitted { .. }));
}

#[test]
fn only_an_applied_job_has_an_event_queue_and_a_poller() {
    let mut cluster = Cluster::new();
    let spec = unlimited(|events| events.files = Some(Template::literal("/in/")));
    let run = cluster.run(spec.clone());
    let handle = cluster.state.run(run).job;
    assert!(cluster.state.event_queue(handle).is_none());
    assert_eq!(cluster.state.index.jobs().len(), 1);

    cluster.execute(submit(spec, None));
    assert!(cluster.state.event_queue(handle).is_some());

    // The second job is the poller.
    assert_eq!(cluster.state.index.jobs().len(), 2);
}
