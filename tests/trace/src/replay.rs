//! Drives the real state machine and planner as a leader would. Tasks start and stop instantly.
//!
//! The replay jumps from one arrival or completion to the next in virtual time, and plays the agents' part
//! too. It returns when each job started, for comparison with the standard algorithms.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use berth_planner::placement::Planner;
use berth_state::forecast::simulate;
use berth_state::testing::submit;
use berth_state::{State, timers};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, NodeReport, TRANSITIONS_MAX, TenantInTree,
};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, RequestId, RunId};
use berth_types::job_spec::{Count, JobSpec};
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::resources::NamedResources;
use berth_types::time::{Millis, Timestamp};

use crate::workload::{Amounts, Job, RESOURCES, Schedule, Workload};

/// The cluster time at which a trace begins.
const EPOCH: Timestamp = Timestamp(1_000_000);
/// The planner runs after every event, and at least this often, because time alone can change a reservation.
const TICK_S: u64 = 300;

struct Replay<'a> {
    workload: &'a Workload,
    state: State,
    planner: Planner,
    now_s: u64,
    /// The index of each run's job in the workload.
    jobs: BTreeMap<RunId, usize>,
    /// The live attempts, by the time at which they finish.
    ends: BTreeSet<(u64, AttemptHandle)>,
    schedule: Schedule,
}

/// Replays a workload. With `has_guarantees`, each tenant is guaranteed an equal part of the measured resource.
pub(crate) fn run(workload: &Workload, has_guarantees: bool) -> Result<Schedule> {
    let state = State::new();
    let mut replay = Replay {
        workload,
        planner: Planner::new(&state),
        state,
        now_s: 0,
        jobs: BTreeMap::new(),
        ends: BTreeSet::new(),
        schedule: Schedule { starts_s: vec![0; workload.jobs.len()], lost_work: 0 },
    };
    replay.create_cluster(has_guarantees)?;

    let mut arrivals = workload.jobs.iter().enumerate().peekable();
    loop {
        let next_end = replay.ends.first().map(|(end_s, _)| *end_s);
        let next_arrival = arrivals.peek().map(|(_, job)| job.arrival_s);
        let Some(next_s) = next_end.into_iter().chain(next_arrival).min() else { break };

        replay.advance(next_s.min(replay.now_s + TICK_S))?;
        while let Some((index, job)) = arrivals.next_if(|(_, job)| job.arrival_s <= replay.now_s) {
            replay.submit(index, job)?;
        }
        replay.plan()?;
    }

    ensure!(replay.state.index().active_runs().is_empty(), "some jobs never started");
    Ok(replay.schedule)
}

impl Replay<'_> {
    fn create_cluster(&mut self, has_guarantees: bool) -> Result<()> {
        // Allow the state 1 TiB, so that its size limit rejects nothing.
        self.apply(Command::SetStateMemory { bytes: 1 << 40 })?;
        for (number, capacity) in self.workload.nodes.iter().enumerate() {
            let mut node = test_node(&format!("n{number}"));
            node.facts.capacity = named(*capacity);
            self.apply(Command::RegisterNode(node))?;
        }

        let mut tenants: Vec<_> = self.workload.tenants().into_iter().map(TenantInTree::new).collect();
        if has_guarantees {
            let resource = self.workload.measured;
            let part = self.workload.capacity()[resource] / tenants.len() as u64;
            for tenant in &mut tenants {
                tenant.policy.guarantee.insert(RESOURCES[resource].to_owned(), part);
            }
        }
        self.apply(Command::replace_tenants(tenants, false))?;
        Ok(())
    }

    fn advance(&mut self, now_s: u64) -> Result<()> {
        self.now_s = now_s;
        while let Some(&(end_s, attempt)) = self.ends.first()
            && end_s <= now_s
        {
            self.end(attempt, EndReason::Succeeded)?;
        }

        self.apply(Command::Advance)?;
        while timers::advance_needed(&self.state, self.now()) {
            self.apply(Command::Advance)?;
        }
        Ok(())
    }

    fn submit(&mut self, index: usize, job: &Job) -> Result<()> {
        let mut task = test_task("work", &[]);
        task.resources = named(job.request);
        task.runtime.timeout = job.timeout_s.map(Millis::from_secs);
        task.count = Count::Fixed(job.tasks);
        task.placement.gang = job.tasks > 1;

        // Traces do not name jobs, so a tenant's identical requests count as runs of one job.
        let [cpu, memory, gpu] = job.request;
        let name = format!("j{}-{cpu}-{memory}-{gpu}-{}", job.tasks, job.timeout_s.unwrap_or(0));
        let spec = JobSpec { tenant: job.tenant.clone(), ..test_job(&name, vec![task]) };
        let reply = self.apply(submit(spec, Some(RequestId(index as u128))))?;
        let Reply::Submitted { run: Some(run), .. } = reply else {
            bail!("job {index} has no run: {reply:?}")
        };
        self.jobs.insert(run, index);
        Ok(())
    }

    /// Runs placement and preemption passes until they change nothing.
    fn plan(&mut self) -> Result<()> {
        loop {
            let placements = self.planner.pass(&self.state, TRANSITIONS_MAX);
            if !placements.is_empty() {
                self.apply(Command::Place(placements))?;
                continue;
            }

            let changes = self.planner.preemption_pass(&self.state, self.now());
            if changes.is_empty() {
                return Ok(());
            }
            self.apply(Command::Reserve(changes))?;
            while let Some(&attempt) = self.state.index().stopping().get_min() {
                self.end(attempt, EndReason::Preempted)?;
            }
        }
    }

    /// Reports an attempt's end as its agent would. The time that a preempted attempt has run counts as lost
    /// work.
    fn end(&mut self, attempt: AttemptHandle, reason: EndReason) -> Result<()> {
        let job = &self.workload.jobs[self.job_of(attempt)];
        let placed = self.state.attempt(attempt).placed;
        let start_s = placed.since(EPOCH).0 / 1000;
        let stopped = reason == EndReason::Preempted;
        self.ends.remove(&(start_s + job.duration_s, attempt));
        if stopped {
            self.schedule.lost_work += job.request[self.workload.measured] * (self.now_s - start_s);
        }

        let update = AttemptUpdate::Ended {
            reason,
            started: Some(placed),
            at: self.now(),
            output: Vec::new(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped,
            progress: None,
        };
        let node = self.state.attempt(attempt).node;
        let record = self.state.node(node);
        let reports = vec![AttemptReport { sequence: record.reported + 1, attempt, update }];
        self.apply(Command::Report(NodeReport {
            node,
            epoch: record.epoch,
            journal: record.journal,
            reports,
        }))?;
        Ok(())
    }

    /// Applies a command, and schedules the end of each attempt that it places.
    fn apply(&mut self, command: Command) -> Result<Reply> {
        let now = self.now();
        let applied = simulate(&mut self.state, command, now);
        if let Reply::Rejected(rejection) = applied.reply {
            bail!("cannot replay the trace: {rejection}");
        }

        self.planner.observe(&self.state, &applied.events);
        for event in applied.events {
            if let StateEvent::AttemptPlaced { attempt, .. } = event {
                let index = self.job_of(attempt);
                self.schedule.starts_s[index] = self.now_s;
                self.ends.insert((self.now_s + self.workload.jobs[index].duration_s, attempt));
            }
        }
        Ok(applied.reply)
    }

    fn job_of(&self, attempt: AttemptHandle) -> usize {
        self.jobs[&self.state.run(self.state.step_of_attempt(attempt).run).id]
    }

    fn now(&self) -> Timestamp {
        EPOCH + Millis::from_secs(self.now_s)
    }
}

fn named(amounts: Amounts) -> NamedResources {
    RESOURCES.map(str::to_owned).into_iter().zip(amounts).filter(|(_, amount)| *amount > 0).collect()
}
