//! Measures a year of hours in a tree of jobs. Each window has one input, so each edge costs a whole record: this is the
//! worst case. The state machine and the questions are those of a server; gRPC is left out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use berth_state::lineage::{Graph, RepairPlan, Tally, subject};
use berth_types::command::{Command, RepairRequest, Submit, Windows};
use berth_types::fixtures;
use berth_types::id::{RunId, StageHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Data, Input, JobSpec, Output, Uri};
use berth_types::model::Reach;
use berth_types::time::window;

use crate::baseline::{self, Baseline, resident_bytes};
use crate::in_process::state::feed::{Feed, Measured};
use crate::report::row::Row;
use crate::report::{Report, Size};

const HOURS: usize = 8_760;
const EDGE_BYTES: f64 = 64.0;
const ANSWER_SECS: f64 = 0.2;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let jobs: usize = size.pick(116, 60);
    let edges = (jobs - 1) * HOURS;
    report.section(&format!("{edges} edges: a year of hours in {jobs} jobs"));
    let mut feed = Feed::new();
    for job in 0..jobs {
        let spec = spec(job)?;
        let (tenant, job, spec) = (spec.tenant.clone(), spec.name.clone(), Some(Arc::new(spec)));
        apply(&mut feed, Command::Submit(Submit { tenant, job, spec, ..Submit::default() }));
    }
    let before = resident_bytes()?;
    // An accepted window has the same record as one that a run has made, and leaves no run behind.
    for (job, month) in (0..jobs).flat_map(|job| (1..=12).map(move |month| (job, month))) {
        apply(&mut feed, Command::Accept(windows(job, &format!("2022-{month:02}"))));
    }
    let each = resident_bytes()?.saturating_sub(before) as f64 / edges as f64;
    report.limit(Row::size("an edge", each, &Baseline::KIB), EDGE_BYTES);

    let (state, plain) = (feed.state(), baseline::changes());
    let stages: Vec<StageHandle> = state.tables().stages.iter().map(|(stage, _)| *stage).collect();
    let mut time = |name: &str, wanted: usize, answer: &dyn Fn() -> Result<usize>| {
        let began = Instant::now();
        let found = answer()?;
        report.limit(Row::time(name, began.elapsed().as_secs_f64(), &plain), ANSWER_SECS);
        ensure!(found == wanted, "{name}: {found} windows, not {wanted}");
        Ok(())
    };
    time("the lineage of a file", jobs, &|| {
        Ok(Graph::around(state, &subject::of_uri(state, &stages, "/lake/0/2022/03/01/05/a.json"))
            .vertices
            .len())
    })?;
    time("the search for a forgotten run", 0, &|| {
        Ok(subject::of_runs(state, &stages, &(RunId(1)..=RunId(2))).len())
    })?;
    time("the dry run for a bad week", 7 * 24 * jobs, &|| {
        let windows = windows(0, "2022-03-01..2022-03-07");
        let request = RepairRequest { windows, only_stale: false, max_parallel: 8, reach: Reach(None) };
        let plan = RepairPlan::new(state, &request, feed.now())?;
        let (tallies, all) =
            (Tally::of(state, plan.rebuilds(state, request.reach)), BTreeSet::from_iter(plan.windows.keys()));
        ensure!(
            tallies.iter().all(|tally| tally.note(state, None, |window| all.contains(&window)).is_none())
        );
        Ok(tallies.iter().map(|tally| tally.windows.len()).sum())
    })
}

/// Three jobs read each job.
fn spec(job: usize) -> Result<JobSpec> {
    let uri = |job: usize| Template::parse(&format!("/lake/{job}/${{window:%Y/%m/%d/%H}}/")).map(Uri);
    let inputs =
        job.checked_sub(1).map(|before| uri(before / 3)).transpose()?.map(Input::new).into_iter().collect();
    let data = Data {
        size: window::Size::Hour,
        timezone: String::new(),
        inputs,
        outputs: vec![Output::new(uri(job)?)],
        rebuilds: false,
    };
    Ok(JobSpec {
        data: Some(data),
        ..fixtures::a_job(&format!("job-{job}"), vec![fixtures::a_task("work", &[])])
    })
}

fn windows(job: usize, text: &str) -> Windows {
    Windows { tenant: "default".to_owned(), job: format!("job-{job}"), text: text.to_owned() }
}

/// Applies a command, and all chores that follow from it.
fn apply(feed: &mut Feed, command: Command) {
    feed.apply(&[(None, command)], &mut Measured::default());
    while !feed.state().tables().chores.is_empty() {
        feed.apply(&[(None, Command::Advance)], &mut Measured::default());
    }
}
