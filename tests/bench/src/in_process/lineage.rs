//! Benchmarks lineage for a year of hourly windows in a tree of jobs. Each window has only one input, which
//! is the worst case for memory per dependency. Uses the server's state machine and queries, without gRPC.
//!
//! A window is the hour of a job's output that one run produces. It depends on the same hour of the parent
//! job, and job 0 is the root. `size.pick(full, short)` chooses a figure for the full or the short form of
//! the benchmark.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use berth_planner::health;
use berth_state::lineage::{Graph, RepairPlan, Tally, subject};
use berth_types::command::{Command, RepairRequest, Submit, WindowSelector};
use berth_types::fixtures;
use berth_types::id::{DatasetHandle, RunId};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Data, Input, JobSpec, Output, Uri};
use berth_types::model::TenantScope;
use berth_types::time::window;

use crate::baseline::{self, Baseline, resident_bytes};
use crate::in_process::state::driver::{Driver, Measurement};
use crate::report::row::Row;
use crate::report::{Report, Size};

const HOURS: usize = 8_760;
const EDGE_BYTES_MAX: f64 = 64.0;
const QUERY_SECS_MAX: f64 = 0.2;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // Every job but the root has one edge per hour: 115 * 8,760 is just over a million.
    let jobs: usize = size.pick(116, 60);
    let edges = (jobs - 1) * HOURS;
    report.section(&format!("{edges} edges: one year of hourly windows in {jobs} jobs"));

    let mut driver = Driver::new();
    for job in 0..jobs {
        let spec = spec(job)?;
        let tenant = spec.tenant.clone();
        let job = spec.name.clone();
        let spec = Some(Arc::new(spec));
        apply(&mut driver, Command::Submit(Submit { tenant, job, spec, ..Submit::default() }));
    }

    let before = resident_bytes()?;
    // The `Accept` command marks windows as materialized. It creates the same records as running the job
    // would, but without a run.
    for (job, month) in (0..jobs).flat_map(|job| (1..=12).map(move |month| (job, month))) {
        apply(&mut driver, Command::Accept(windows(job, &format!("2022-{month:02}"))));
    }
    let each = resident_bytes()?.saturating_sub(before) as f64 / edges as f64;
    report.limit(Row::size("memory per edge", each, &Baseline::KIB), EDGE_BYTES_MAX);

    let state = driver.state();
    let plain = baseline::map_updates();
    let datasets: Vec<DatasetHandle> =
        state.tables().datasets().iter().map(|(dataset, _)| *dataset).collect();
    let mut time = |name: &str, expected: usize, query: &dyn Fn() -> Result<usize>| {
        let started = Instant::now();
        let found = query()?;
        report.limit(Row::time(name, started.elapsed().as_secs_f64(), &plain), QUERY_SECS_MAX);
        ensure!(found == expected, "{name}: expected {expected} windows, got {found}");
        Ok(())
    };

    // The second argument is the expected number of windows. One hour of the root reaches one window in each
    // job.
    time("lineage of a file", jobs, &|| {
        let file = subject::of_uri(state, &datasets, "/lake/0/2022/03/01/05/a.json");
        Ok(Graph::around(state, &file).vertices.len())
    })?;

    // No run has produced any of these windows, so the search finds none.
    time("lookup of an expired run", 0, &|| {
        Ok(subject::of_runs(state, &datasets, &(RunId(1)..=RunId(2))).len())
    })?;

    time("repair dry run for one week", 7 * 24 * jobs, &|| {
        let windows = windows(0, "2022-03-01..2022-03-07");
        let request = RepairRequest { windows, only_stale: false, max_parallel: 8, scope: TenantScope(None) };
        let plan = RepairPlan::new(state, &request, driver.now())?;
        let tallies = Tally::of(state, plan.rebuilds(state, request.scope));
        let all = BTreeSet::from_iter(plan.windows.keys());
        let note_of = |tally| health::repair_note(state, tally, None, |window| all.contains(&window));
        ensure!(tallies.iter().all(|tally| note_of(tally).is_none()));
        Ok(tallies.iter().map(|tally| tally.windows.len()).sum())
    })
}

/// Returns the spec of a job in a tree with a fan-out of three.
fn spec(job: usize) -> Result<JobSpec> {
    let uri = |job: usize| Template::parse(&format!("/lake/{job}/${{window:%Y/%m/%d/%H}}/")).map(Uri);

    // Jobs 1 to 3 read job 0, jobs 4 to 6 read job 1, and so on.
    let parent = job.checked_sub(1).map(|before| before / 3);
    let parent_output = parent.map(uri).transpose()?;
    let inputs = parent_output.into_iter().map(Input::new).collect();

    let data = Data {
        size: window::Size::Hour,
        timezone: String::new(),
        inputs,
        outputs: vec![Output::new(uri(job)?)],
        rebuilds: false,
    };
    Ok(JobSpec {
        data: Some(data),
        ..fixtures::test_job(&format!("job-{job}"), vec![fixtures::test_task("work", &[])])
    })
}

fn windows(job: usize, text: &str) -> WindowSelector {
    WindowSelector { tenant: "default".to_owned(), job: format!("job-{job}"), text: text.to_owned() }
}

/// Applies a command and all work items that it queues.
fn apply(driver: &mut Driver, command: Command) {
    driver.apply(&[(None, command)], &mut Measurement::default());
    while !driver.state().tables().work_items().is_empty() {
        driver.apply(&[(None, Command::Advance)], &mut Measurement::default());
    }
}
