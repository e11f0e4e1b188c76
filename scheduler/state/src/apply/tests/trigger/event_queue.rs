//! Tests of external events and their queues.

use berth_types::assignment::{FileSource, Intent};
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, Emit, PauseRequest};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::RunHandle;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Data, Events, ExecutorKind, Input, JobSpec, Uri};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use berth_types::time::window::Size;

use crate::apply::tests::restore::former::Former;
use crate::assignment;
use crate::testing::{Cluster, submit};

const SECOND: Millis = Millis(1000);

fn job(change: impl FnOnce(&mut Events)) -> JobSpec {
    let (names, quiet, max_wait) = (vec!["order".to_owned()], Millis(0), Millis::from_secs(300));
    let mut events = Events { names, files: None, every: SECOND, quiet, max_wait, max: 100, max_parallel: 1 };
    change(&mut events);
    JobSpec { events: Some(events), params: vec![Events::param()], ..a_job("load", vec![a_task("t", &[])]) }
}

impl Cluster {
    fn emit(&mut self, id: &str) -> Reply {
        self.ask(Command::Emit(Emit {
            tenant: "default".into(),
            name: "order".into(),
            id: id.into(),
            data: String::new(),
        }))
    }

    /// The events of each run that has some.
    fn batches(&self) -> Vec<String> {
        let runs = self.state.tables.runs.iter();
        runs.filter_map(|(_, run)| Some(run.params.as_ref()?["events"].replace('\n', " "))).collect()
    }

    fn wait(&mut self, span: Millis) {
        self.pass(span);
        self.advance_all();
    }
}

#[test]
fn an_id_counts_once_and_events_wait_for_the_run_before() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n");
    cluster.ask(submit(job(|_| {}), None));
    for id in ["1", "2", "1", "3", "2"] {
        cluster.emit(id);
        cluster.restore();
    }
    assert_eq!(cluster.emit("1"), Reply::Emitted { jobs: Vec::new(), repeated: vec!["load".into()] });
    assert_eq!(cluster.batches(), ["1"]);
    let attempt = cluster.place(cluster.task(cluster.active()[0], 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    assert_eq!(cluster.batches(), ["1", "2 3"]);
}

#[test]
fn a_run_starts_after_the_quiet_time_after_the_longest_wait_or_with_enough_events() {
    let mut cluster = Cluster::new();
    let rule = |events: &mut Events| {
        (events.quiet, events.max_wait, events.max, events.max_parallel) = (Millis(2500), Millis(5000), 4, 9);
    };
    cluster.ask(submit(job(rule), None));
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
fn events_wait_while_their_job_is_paused_and_an_unknown_name_is_refused() {
    let mut cluster = Cluster::new();
    let is_unknown = |reply| matches!(reply, Reply::Refused(Refusal::Invalid(why)) if why.contains("waits for the event `order`"));
    assert!(is_unknown(cluster.emit("1")));
    cluster.ask(submit(job(|_| {}), None));
    let pause = |pause| Command::PauseJob { tenant: "default".into(), job: "load".into(), pause };
    cluster.ask(pause(Some(PauseRequest { note: String::new(), until: None })));
    cluster.emit("1");
    cluster.emit("2");
    assert!(cluster.batches().is_empty() && matches!(cluster.emit("a\nb"), Reply::Refused(_)));
    cluster.ask(pause(None));
    assert_eq!(cluster.batches(), ["1 2"]);
}

#[test]
fn the_uri_of_an_input_chooses_the_window_of_its_run() {
    let mut cluster = Cluster::new();
    let inputs = vec![Input::new(Uri(Template::parse("/in/${window:%Y-%m-%d}/*.csv").unwrap()))];
    let data =
        Data { size: Size::Day, timezone: String::new(), inputs, outputs: Vec::new(), rebuilds: false };
    cluster.ask(submit(
        JobSpec { data: Some(data), ..job(|events| (events.quiet, events.max_parallel) = (SECOND, 9)) },
        None,
    ));
    for file in ["/in/2026-03-01/a.csv", "/in/2026-03-01/b.csv", "/in/2026-03-07/a.csv"] {
        cluster.emit(file);
    }
    cluster.wait(Millis(2000));
    let windows = cluster
        .active()
        .into_iter()
        .map(|run| cluster.state.window_name(cluster.state.run(run).making.as_ref().unwrap().window));
    assert_eq!(Vec::from_iter(windows), ["default/load 2026-03-01", "default/load 2026-03-07"]);
}

#[test]
fn a_lister_comes_and_goes_with_its_job_and_a_file_counts_once() {
    let mut cluster = Cluster::new();
    let mut node = a_node("n");
    node.facts.capacity.insert("memory".into(), 1 << 30);
    node.facts.executors.insert(ExecutorKind::Transfer, node.facts.executors[&ExecutorKind::Fake].clone());
    let Reply::Registered { node, .. } = cluster.ask(Command::RegisterNode(node)) else { panic!() };
    cluster.ask(submit(
        job(|events| (events.files, events.max_parallel) = (Some(Template::literal("/in/")), 9)),
        None,
    ));
    let list = |cluster: &mut Cluster, report: &str| {
        cluster.pass(SECOND);
        cluster.fire_all();
        let run: RunHandle =
            cluster.active().into_iter().find(|run| cluster.state.run(*run).params.is_none()).unwrap();
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        let Intent::Start(launch) =
            assignment::resolve(&cluster.state, attempt, assignment::day_in_utc).unwrap().intent
        else {
            panic!()
        };
        let FileSource::Text(order) = launch.files[0].source.clone() else { panic!() };
        cluster.end_with_output(attempt, EndReason::Succeeded, report);
        order
    };
    list(&mut cluster, "file=a /in/1\nfile=b /in/2\n");
    assert_eq!(
        list(&mut cluster, "file=b /in/2\nfile=c /in/3\ngone=a\n"),
        "every 1000\nnew /in/\nknown a b\n"
    );
    assert!(list(&mut cluster, "file=a /in/1\n").ends_with("known b c\n"));
    assert_eq!(cluster.batches(), ["/in/1 /in/2", "/in/3", "/in/1"]);

    assert!(matches!(
        cluster.ask(submit(a_job("load-files", vec![a_task("t", &[])]), None)),
        Reply::Refused(_)
    ));
    cluster.pass(SECOND);
    cluster.fire_all();
    let (tenant, job) = ("default".to_owned(), "load".to_owned());
    cluster.ask(Command::StopJob { tenant: tenant.clone(), job: job.clone() });
    assert!(cluster.active().is_empty());
    assert_eq!(cluster.ask(Command::DeleteJob { tenant, job }), Reply::Done);
    assert!(cluster.state.index.jobs.is_empty() && cluster.state.tables.arrivals.is_empty());
}

#[test]
fn a_restored_cluster_starts_no_second_run_for_events_that_waited_in_its_backup() {
    let mut former = Former::new();
    former.cluster.ask(submit(job(|events| (events.quiet, events.max_parallel) = (SECOND, 9)), None));
    former.cluster.emit("1");
    former.cluster.emit("2");
    former.cluster.wait(Millis(100));
    former.cluster.advance();
    former.save();
    former.cluster.wait(Millis(2000));
    former.start(former.cluster.active()[0], (0, 0), 0);
    let mut restored = former.restore(&[0, 1]);
    restored.emit("3");
    let mut restored = restored.resumed();
    restored.wait(Millis(2000));
    assert_eq!(restored.batches(), ["1 2", "3"]);
}

#[test]
fn a_star_in_an_input_stands_for_a_part_of_a_name() {
    for (input, file) in [
        ("/in/${window:%Y%m%d}-*.csv", "/in/20260301-a.csv.csv"),
        ("/in/*/${window:%Y/%m/%d}/", "/in/oslo/2026/03/01/a.csv"),
        ("/in/*-${window:%Y%m%d}.csv", "/in/größe-1-20260301.csv"),
    ] {
        let mut cluster = Cluster::new();
        let inputs = vec![Input::new(Uri(Template::parse(input).unwrap()))];
        let data =
            Data { size: Size::Day, timezone: String::new(), inputs, outputs: Vec::new(), rebuilds: false };
        cluster.ask(submit(JobSpec { data: Some(data), ..job(|_| {}) }, None));
        cluster.emit(file);
        let window = cluster.state.run(cluster.active()[0]).making.as_ref().unwrap().window;
        assert_eq!(cluster.state.window_name(window), "default/load 2026-03-01", "{input}");
    }
}

#[test]
fn a_full_inbox_shuts_out_no_other_job() {
    let mut cluster = Cluster::new();
    cluster.ask(submit(job(|events| events.names = vec!["stuck".into()]), None));
    cluster.ask(submit(JobSpec { name: "other".into(), ..job(|_| {}) }, None));
    let pause = Some(PauseRequest { note: String::new(), until: None });
    cluster.ask(Command::PauseJob { tenant: "default".into(), job: "load".into(), pause });
    let emit = |id: u32| {
        Command::Emit(Emit {
            tenant: "default".into(),
            name: "stuck".into(),
            id: id.to_string(),
            data: String::new(),
        })
    };
    cluster.state.ceilings.arrivals = 2;
    (0..2).for_each(|id| drop(cluster.ask(emit(id))));
    assert!(
        matches!(cluster.ask(emit(2)), Reply::Refused(Refusal::Full { what, .. }) if what.contains("`load`"))
    );
    assert!(matches!(cluster.emit("1"), Reply::Emitted { .. }));
}
