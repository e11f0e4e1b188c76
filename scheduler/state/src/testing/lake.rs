//! Jobs that really make data, so that tests can compare what is there with what should be.

use std::collections::BTreeMap;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, DataFacts, RepairRequest, TenantSpec, Windows};
use berth_types::fixtures::{a_job, a_task, berlin, instant};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Data, Input, JobSpec, Notify, Output, Uri};
use berth_types::model::{Reach, RepairState, RunState, Window};
use berth_types::reason::EndReason;
use berth_types::time::window::Size;

use crate::testing::{Cluster, submit};

pub const HOURS: &str = "${window:%Y/%m/%d/%H}";
pub const DAYS: &str = "${window:%Y/%m/%d}";

pub fn uri(folder: &str, time: &str) -> Uri {
    Uri(Template::parse(&format!("{folder}/{time}/")).unwrap())
}

/// `name` is `TENANT/JOB`. The job writes the folder of its name, and all tenants may read it.
pub fn stage(name: &str, time: &str, inputs: &[(&str, &str)]) -> JobSpec {
    let (tenant, job) = name.split_once('/').unwrap();
    let input = |(name, time): &(&str, &str)| {
        let from = name.split_once('/').unwrap().0.to_owned();
        Input { from, ..Input::new(uri(&format!("/{name}"), time)) }
    };
    let output =
        Output { readers: vec!["a".into(), "b".into()], ..Output::new(uri(&format!("/{name}"), time)) };
    let (size, inputs) = (output.uri.size().unwrap(), inputs.iter().map(input).collect());
    let data = Data { size, timezone: String::new(), inputs, outputs: vec![output], rebuilds: false };
    let notify = Some(vec![Notify::always("team".to_owned())]);
    JobSpec { tenant: tenant.into(), data: Some(data), notify, ..a_job(job, vec![a_task("t", &[])]) }
}

pub fn changed(mut spec: JobSpec, change: impl FnOnce(&mut Data)) -> JobSpec {
    change(spec.data.as_mut().unwrap());
    spec
}

#[derive(Debug)]
pub struct Lake {
    pub cluster: Cluster,
    node: NodeHandle,
    /// Each run of a job without inputs reads another version of the source.
    source: u64,
    /// The versions of the source that each window contains.
    pub contents: BTreeMap<Window, BTreeMap<Window, u64>>,
    /// The windows that runs have made, in their order.
    pub built: Vec<String>,
}

impl Lake {
    pub fn with(specs: impl IntoIterator<Item = JobSpec>) -> Lake {
        let mut cluster = Cluster::new();
        cluster.now = instant("2026-12");
        let node = cluster.node("n");
        for name in ["a", "b"] {
            cluster.ask(Command::ApplyTenant(TenantSpec {
                name: name.into(),
                weight: 1,
                limit: [].into(),
                notify: Vec::new(),
            }));
        }
        let mut lake = Lake { cluster, node, source: 0, contents: BTreeMap::new(), built: Vec::new() };
        specs.into_iter().for_each(|spec| lake.apply(spec, &[]).unwrap());
        lake
    }

    /// Every time zone is that of Berlin.
    pub fn apply(&mut self, spec: JobSpec, stores: &[(&str, &str)]) -> Result<(), String> {
        let has_zone =
            spec.data.as_ref().is_some_and(|data| data.size >= Size::Day && !data.timezone.is_empty());
        let stores = stores.iter().map(|(name, store)| ((*name).to_owned(), (*store).to_owned())).collect();
        let Command::Submit(mut request) = submit(spec, None) else { unreachable!() };
        request.facts = Some(DataFacts { offsets: if has_zone { berlin() } else { Vec::new() }, stores });
        match self.cluster.ask(Command::Submit(request)) {
            Reply::Refused(refusal) => Err(refusal.to_string()),
            _ => Ok(()),
        }
    }

    /// `what` is `TENANT/JOB WINDOWS`.
    pub fn windows(what: &str) -> Windows {
        let ((tenant, job), text) =
            what.split_once(' ').map(|(job, text)| (job.split_once('/').unwrap(), text)).unwrap();
        Windows { tenant: tenant.into(), job: job.into(), text: text.into() }
    }

    pub fn window(&self, what: &str) -> Window {
        self.cluster.state.windows_named(&Lake::windows(what), false, self.cluster.now).unwrap()[0]
    }

    pub fn request(what: &str) -> RepairRequest {
        RepairRequest { windows: Lake::windows(what), only_stale: false, max_parallel: 3, reach: Reach(None) }
    }

    pub fn repair(&mut self, request: RepairRequest) -> u64 {
        match self.cluster.ask(Command::Repair(request)) {
            Reply::Repairing { id } => id,
            other => panic!("{other:?}"),
        }
    }

    /// Makes windows and all that follows, and forgets that this was done.
    pub fn fill(&mut self, what: &str) {
        self.repair(Lake::request(what));
        self.work();
    }

    /// Starts a run for one window by hand.
    pub fn start(&mut self, what: &str) -> RunHandle {
        let window = self.window(what);
        let job = self.cluster.state.stage(window.stage).job.unwrap();
        let key = berth_types::id::RequestId(self.cluster.index.into());
        let Command::Submit(mut request) = submit(self.cluster.state.spec_of(job), Some(key)) else {
            unreachable!()
        };
        request.as_of = Some(self.cluster.state.grid(window.stage).span(window.number).end);
        match self.cluster.ask(Command::Submit(request)) {
            Reply::Submitted { run: Some(id), .. } => self.cluster.state.run_with_id(id).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    pub fn state_of(&self, repair: u64) -> RepairState {
        self.cluster.state.tables.repairs.get(&repair).unwrap().state
    }

    pub fn active(&self) -> Vec<RunHandle> {
        let runs = self.cluster.state.index.active_runs.iter().map(|(_, run)| *run);
        runs.filter(|run| self.cluster.state.run(*run).state == RunState::Active).collect()
    }

    /// What a window must contain if it is made now.
    pub fn of_inputs(&self, window: Window) -> BTreeMap<Window, u64> {
        let inputs = self.cluster.state.inputs_of(window, self.cluster.state.stage(window.stage).recipe);
        let mut content = BTreeMap::new();
        for (source, version) in inputs.filter_map(|(input, _)| self.contents.get(&input)).flatten() {
            let oldest = content.entry(*source).or_insert(*version);
            *oldest = (*oldest).min(*version);
        }
        content
    }

    pub fn end(&mut self, run: RunHandle, reason: EndReason) {
        let window = self.cluster.state.run(run).making.as_ref().unwrap().window;
        if reason.is_success() {
            self.source += 1;
            let content = Some(self.of_inputs(window)).filter(|content| !content.is_empty());
            self.contents.insert(window, content.unwrap_or_else(|| [(window, self.source)].into()));
            self.built.push(self.cluster.state.window_name(window));
        }
        let attempt = self.cluster.place(self.cluster.task(run, 0, 0), self.node).unwrap();
        self.cluster.end_with_output(attempt, reason, &format!("version=v{}\n", self.source));
    }

    /// Lets runs succeed until there are none. Returns their windows.
    pub fn work(&mut self) -> Vec<String> {
        loop {
            self.cluster.advance_all();
            match self.active().first() {
                Some(run) => self.end(*run, EndReason::Succeeded),
                None => return std::mem::take(&mut self.built),
            }
        }
    }

    pub fn stale(&self) -> Vec<String> {
        self.cluster
            .state
            .tables
            .stale
            .iter()
            .map(|(window, _)| self.cluster.state.window_name(*window))
            .collect()
    }

    /// `TENANT/JOB OCCASION` for each notice.
    pub fn told(&self) -> Vec<String> {
        let notices = self.cluster.state.tables.notices.iter().map(|(_, notice)| notice);
        notices
            .map(|notice| {
                format!("{}/{} {}", notice.tenant, notice.job, notice.news.occasion().unwrap().word())
            })
            .collect()
    }
}
