//! A simulated data lake whose jobs produce versioned contents, so that tests can compare actual and expected
//! data.

use std::collections::BTreeMap;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, RepairRequest, ResolvedData, TenantSpec, WindowSelector};
use berth_types::fixtures::{berlin, test_job, test_task, timestamp};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Data, Input, JobSpec, Notify, Output, Uri};
use berth_types::model::{BatchState, RunState, TenantScope, Window};
use berth_types::reason::EndReason;
use berth_types::time::window::Size;

use super::{Cluster, submit, tenant_limits};
use crate::lineage;

pub const HOURS: &str = "${window:%Y/%m/%d/%H}";
pub const DAYS: &str = "${window:%Y/%m/%d}";

pub fn uri(dir: &str, time: &str) -> Uri {
    Uri(Template::parse(&format!("{dir}/{time}/")).unwrap())
}

/// Returns a job named `TENANT/JOB` that writes to a directory of the same name, readable by all tenants.
pub fn data_job(name: &str, time: &str, inputs: &[(&str, &str)]) -> JobSpec {
    let (tenant, job) = name.split_once('/').unwrap();
    let input = |(name, time): &(&str, &str)| {
        let from = name.split_once('/').unwrap().0.to_owned();
        Input { from, ..Input::new(uri(&format!("/{name}"), time)) }
    };
    let output =
        Output { readers: vec!["a".into(), "b".into()], ..Output::new(uri(&format!("/{name}"), time)) };

    let size = output.uri.size().unwrap();
    let inputs = inputs.iter().map(input).collect();
    let data = Data { size, timezone: String::new(), inputs, outputs: vec![output], rebuilds: false };
    let notify = Some(vec![Notify::always("team".to_owned())]);
    JobSpec { tenant: tenant.into(), data: Some(data), notify, ..test_job(job, vec![test_task("t", &[])]) }
}

pub fn with_data(mut spec: JobSpec, change: impl FnOnce(&mut Data)) -> JobSpec {
    change(spec.data.as_mut().unwrap());
    spec
}

#[derive(Debug)]
pub struct Lake {
    pub cluster: Cluster,
    node: NodeHandle,
    /// The current version of the external source data. Incremented so that each run of a job without inputs
    /// reads a new version.
    source: u64,
    /// For each time window, the versions of the source data that it was built from.
    pub contents: BTreeMap<Window, BTreeMap<Window, u64>>,
    /// The windows materialized so far, in order.
    pub built: Vec<String>,
}

impl Lake {
    pub fn with(specs: impl IntoIterator<Item = JobSpec>) -> Lake {
        let mut cluster = Cluster::new();
        cluster.now = timestamp("2026-12");
        let node = cluster.node("n");
        for name in ["a", "b"] {
            cluster.execute(Command::apply_tenant(TenantSpec {
                name: name.into(),
                weight: 1,
                limit: tenant_limits(),
                notify: Vec::new(),
            }));
        }

        let mut lake = Lake { cluster, node, source: 0, contents: BTreeMap::new(), built: Vec::new() };
        for spec in specs {
            lake.apply(spec, &[]).unwrap();
        }
        lake
    }

    /// Submits a job. Any named time zone is treated as Europe/Berlin.
    pub fn apply(&mut self, spec: JobSpec, stores: &[(&str, &str)]) -> Result<(), String> {
        let has_zone =
            spec.data.as_ref().is_some_and(|data| data.size >= Size::Day && !data.timezone.is_empty());
        let stores = stores.iter().map(|(name, store)| ((*name).to_owned(), (*store).to_owned())).collect();

        let Command::Submit(mut request) = submit(spec, None) else { unreachable!() };
        request.facts = Some(ResolvedData { offsets: if has_zone { berlin() } else { Vec::new() }, stores });
        match self.cluster.execute(Command::Submit(request)) {
            Reply::Rejected(rejection) => Err(rejection.to_string()),
            _ => Ok(()),
        }
    }

    /// Parses a selection of the form `TENANT/JOB WINDOWS`.
    pub fn windows(selection: &str) -> WindowSelector {
        let (name, text) = selection.split_once(' ').unwrap();
        let (tenant, job) = name.split_once('/').unwrap();
        WindowSelector { tenant: tenant.into(), job: job.into(), text: text.into() }
    }

    pub fn window(&self, selection: &str) -> Window {
        let selector = Lake::windows(selection);
        lineage::select_windows(&self.cluster.state, &selector, false, self.cluster.now).unwrap()[0]
    }

    pub fn request(selection: &str) -> RepairRequest {
        RepairRequest {
            windows: Lake::windows(selection),
            only_stale: false,
            max_parallel: 3,
            scope: TenantScope(None),
        }
    }

    pub fn repair(&mut self, request: RepairRequest) -> u64 {
        match self.cluster.execute(Command::Repair(request)) {
            Reply::BatchStarted { id } => id,
            other => panic!("{other:?}"),
        }
    }

    /// Materializes the selected time windows and everything downstream of them, then clears `built`.
    pub fn fill(&mut self, selection: &str) {
        self.repair(Lake::request(selection));
        self.run_all();
    }

    /// Starts a manual run for one window.
    pub fn start(&mut self, selection: &str) -> RunHandle {
        let window = self.window(selection);
        let job = self.cluster.state.dataset(window.dataset).job.unwrap();
        let key = berth_types::id::RequestId(self.cluster.index.into());
        let Command::Submit(mut request) = submit(self.cluster.state.spec_of(job), Some(key)) else {
            unreachable!()
        };
        request.as_of = Some(self.cluster.state.grid(window.dataset).range(window.number).end);

        match self.cluster.execute(Command::Submit(request)) {
            Reply::Submitted { run: Some(id), .. } => self.cluster.state.run_with_id(id).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    pub fn state_of(&self, repair: u64) -> BatchState {
        self.cluster.state.tables.batches().get(&repair).unwrap().state
    }

    pub fn active(&self) -> Vec<RunHandle> {
        let runs = self.cluster.state.index.active_runs().iter().map(|(_, run)| *run);
        runs.filter(|run| self.cluster.state.run(*run).state == RunState::Active).collect()
    }

    /// Returns the contents that a window would have if it were materialized now.
    pub fn expected_contents(&self, window: Window) -> BTreeMap<Window, u64> {
        let state = &self.cluster.state;
        let inputs = lineage::inputs_of(state, window, state.dataset(window.dataset).revision);

        let mut content = BTreeMap::new();
        for (source, version) in inputs.filter_map(|(input, _)| self.contents.get(&input)).flatten() {
            let oldest = content.entry(*source).or_insert(*version);
            *oldest = (*oldest).min(*version);
        }
        content
    }

    pub fn end(&mut self, run: RunHandle, reason: EndReason) {
        let window = self.cluster.state.run(run).target.as_ref().unwrap().window;
        if reason.is_success() {
            self.source += 1;
            let mut content = self.expected_contents(window);
            // A window without inputs reads the external source.
            if content.is_empty() {
                content.insert(window, self.source);
            }
            self.contents.insert(window, content);
            self.built.push(lineage::window_name(&self.cluster.state, window));
        }

        // With a small budget, the step opens in a later entry.
        if self.cluster.state.step(self.cluster.step(run, 0)).size == 0 {
            self.cluster.advance_all();
        }
        let attempt = self.cluster.place(self.cluster.task(run, 0, 0), self.node).unwrap();
        self.cluster.end_with_output(attempt, reason, &format!("version=v{}\n", self.source));
    }

    /// Completes runs successfully until none are active. Returns their windows.
    pub fn run_all(&mut self) -> Vec<String> {
        loop {
            self.cluster.advance_all();
            match self.active().first() {
                Some(run) => self.end(*run, EndReason::Succeeded),
                None => return std::mem::take(&mut self.built),
            }
        }
    }

    pub fn stale(&self) -> Vec<String> {
        let state = &self.cluster.state;
        state.tables.stale().iter().map(|(window, _)| lineage::window_name(state, *window)).collect()
    }

    /// Returns `TENANT/JOB TRIGGER` for each notification.
    pub fn notifications(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (_, notification) in self.cluster.state.tables.notifications().iter() {
            let trigger = notification.event.trigger().unwrap();
            lines.push(format!("{}/{} {}", notification.tenant, notification.job, trigger.as_str()));
        }
        lines
    }
}
