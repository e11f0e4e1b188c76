//! Sequences of commands with extreme values. The harness checks the state's invariants after each command.
//!
//! Each case submits valid specs to an in-memory state machine, and then takes random steps as a user, the
//! leader or an agent. Commands may be rejected, but must not panic. Whatever state results must survive a
//! snapshot, and its tenant must be erasable.

use std::sync::Arc;

use berth_calendar::{ScheduleCache, format_date};
use berth_fuzz::{Fuzzer, cases};
use berth_planner::due;
use berth_planner::explain;
use berth_planner::placement::Planner;
use berth_proto::convert::facts::CAPACITY_MAX;
use berth_proto::convert::report;
use berth_state::testing::Cluster;
use berth_state::{assignment, snapshot};
use berth_types::assignment::Intent;
use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptUpdate, BackfillRequest, BatchAction, Command, DecideApproval, DeleteScope, DrainRequest, Emit,
    MarkTask, PauseRequest, RecoveredAttempt, RecoveredAttempts, RepairRequest, RetryRun, Submit,
    TenantInTree, WindowSelector,
};
use berth_types::encoding::stored::sampled::{Random, Sampled};
use berth_types::fixtures::test_node;
use berth_types::id::{AttemptHandle, RequestId, RunId};
use berth_types::job_spec::{ExecutorKind, JobSpec};
use berth_types::model::{RunOrigin, Usage};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};

use crate::specs::{CORPUS, accepted_mutant};

const STEPS: usize = 60;
const NODES: [&str; 2] = ["n1", "n2"];
const TENANT: &str = "acme";

#[test]
fn extreme_commands_keep_the_state_consistent() {
    for fuzzer in cases(15) {
        let mut world = World { fuzzer, cluster: Cluster::new() };

        // January 15, 2027, which is also one of the dates that `user_command` names.
        world.cluster.now = Timestamp(1_800_000_000_000);
        NODES.into_iter().for_each(|name| world.register(name));
        world.create_tenant();
        CORPUS.iter().for_each(|spec| world.submit(spec.clone()));
        (0..STEPS).for_each(|_| world.step());
        let tables = world.cluster.state.tables();
        assert_eq!(snapshot::decode(snapshot::encode(tables)).unwrap().hash(), tables.hash());

        world.erase_tenant();
        world.create_tenant();
    }
}

struct World {
    fuzzer: Fuzzer,
    cluster: Cluster,
}

impl World {
    /// Takes one random action. The width of each range is the action's weight.
    fn step(&mut self) {
        match self.fuzzer.below(20) {
            0..=2 => {
                let mutant = (0..5).find_map(|_| accepted_mutant(&mut self.fuzzer));
                mutant.into_iter().for_each(|spec| self.submit(spec));
            }
            3..=5 => self.place(),
            6..=10 => self.report(),
            11 | 12 => self.pass_time(),
            13 => {
                let name = NODES[self.fuzzer.below(NODES.len())];
                self.register(name);
            }
            14 if self.fuzzer.one_in(2) => self.restore(),
            _ => {
                let command = self.user_command();
                self.cluster.execute(command);
            }
        }
    }

    /// Returns any value of a type.
    fn any<T: Sampled>(&mut self) -> T {
        T::sample(&mut Random(self.fuzzer.bits()))
    }

    fn time(&mut self) -> Timestamp {
        if self.fuzzer.one_in(2) { self.cluster.now } else { Timestamp(self.fuzzer.number()) }
    }

    fn register(&mut self, name: &str) {
        let mut node = test_node(name);

        // There are three journal IDs, so the agent returns sometimes with its old records and sometimes
        // without.
        node.journal.0 = self.fuzzer.below(3) as u128;
        for resource in ["cpu", "memory", "gpu"] {
            let amount = if self.fuzzer.one_in(4) { self.fuzzer.number() } else { u64::MAX };
            node.facts.capacity.insert(resource.to_owned(), amount.min(CAPACITY_MAX));
        }
        let ready = node.facts.executors[&ExecutorKind::Fake].clone();
        let kinds = [ExecutorKind::Exec, ExecutorKind::Container, ExecutorKind::Transfer];
        node.facts.executors.extend(kinds.map(|kind| (kind, ready.clone())));
        self.cluster.execute(Command::RegisterNode(node));
    }

    fn create_tenant(&mut self) {
        let create = Command::replace_tenants(vec![TenantInTree::new(TENANT)], false);
        assert_eq!(self.cluster.execute(create), Reply::Done);

        for name in ["deploy", "db"].map(str::to_owned) {
            let tenant = TENANT.to_owned();
            let value = "%\n{".repeat(self.fuzzer.below(3));
            self.cluster.execute(Command::SetVariable {
                tenant: tenant.clone(),
                name: name.clone(),
                value,
                shared: true,
            });
            self.cluster.execute(Command::SetSemaphore { tenant, name, permits: Some(2), description: None });
        }
    }

    /// Erases the tenant while commands keep arriving, and releases its name.
    fn erase_tenant(&mut self) {
        self.cluster.execute(Command::delete_tenant(TENANT, DeleteScope::Subtree));
        (0..3).for_each(|_| self.step());

        // The name can be released only once the erasure is complete. The bound merely detects a stuck
        // erasure.
        for _ in 0..1_000 {
            // Losing the nodes ends any number of attempts in a few commands.
            for (node, record) in self.cluster.state.tables().nodes().clone().iter() {
                if record.disconnected_since().is_none() {
                    self.cluster.execute(Command::MarkNodeLost { node, epoch: record.epoch });
                }
            }
            if self.cluster.state.is_frozen() {
                self.cluster.execute(Command::Adopt);
            }

            self.cluster.sleep(Millis::from_secs(1));
            self.cluster.advance();
            if self.cluster.execute(Command::ReleaseTenantName { name: TENANT.to_owned() }) == Reply::Done {
                return;
            }
        }
        panic!("the erasure is stuck: {:?}", self.cluster.state.tables().timers());
    }

    fn submit(&mut self, spec: JobSpec) {
        let spec = JobSpec { tenant: TENANT.to_owned(), ..spec };
        let submit = Submit {
            tenant: spec.tenant.clone(),
            job: spec.name.clone(),
            start: spec.service.is_none().then(|| RequestId(self.fuzzer.bits().into())),
            spec: Some(Arc::new(spec)),
            ad_hoc: self.fuzzer.one_in(4),
            as_of: self.fuzzer.one_in(2).then(|| self.time().min(Timestamp::LATEST)),
            force: self.fuzzer.one_in(2),
            ..Submit::default()
        };

        // Only an apply activates the spec's triggers.
        let has_triggers = submit.spec.as_deref().is_some_and(JobSpec::has_triggers);
        if has_triggers && submit.start.is_some() {
            self.cluster.execute(Command::Submit(Submit { start: None, ..submit.clone() }));
        }
        self.cluster.execute(Command::Submit(submit));
    }

    /// Acts as the leader: starts up to 8 tasks that need no node, places up to 16 others, and plans
    /// preemptions.
    fn place(&mut self) {
        let starts =
            due::control::starts(&self.cluster.state, format_date, &mut ScheduleCache::default(), |_| true)
                .starts;
        let starts = starts.into_iter().take(8).collect();
        self.cluster.execute(Command::StartControlTasks(starts));
        let mut planner = Planner::new(&self.cluster.state);
        let placements = planner.pass(&self.cluster.state, 16);
        self.cluster.execute(Command::Place(placements));
        let state = &self.cluster.state;
        for (step, _) in state.tables().steps().iter() {
            explain::step_wait_reason(state, step);
        }
        let reservations = Planner::new(state).preemption_pass(state, self.cluster.now);
        self.cluster.execute(Command::Reserve(reservations));
    }

    /// Returns an agent's report that an attempt has started or ended.
    fn update(&mut self) -> AttemptUpdate {
        if self.fuzzer.one_in(5) {
            return AttemptUpdate::Started { at: self.time(), ports: Vec::new() };
        }
        let output = match self.fuzzer.below(3) {
            0 => format!("k={0}\nversion={0}\nfile={0} {0}", self.fuzzer.text()),
            _ => "k=1\nk=2".to_owned(),
        };
        report::bounded(AttemptUpdate::Ended {
            reason: if self.fuzzer.one_in(3) { self.any() } else { EndReason::Succeeded },
            started: (!self.fuzzer.one_in(4)).then(|| self.time()),
            at: self.time(),
            output: output.into_bytes(),
            usage: Usage::new(self.fuzzer.number(), self.fuzzer.number()),
            failure_source: if self.fuzzer.one_in(3) { self.any() } else { FailureSource::Task },
            stopped: self.fuzzer.one_in(8),
            progress: self.any(),
        })
    }

    fn report(&mut self) {
        let Some(attempt) = self.fuzzer.pick(self.cluster.state.index().live_attempts()) else { return };
        let update = self.update();
        self.cluster.report(attempt, update);
    }

    /// Advances the clock by up to 400 days, and fires schedules and timers that are due.
    fn pass_time(&mut self) {
        let Cluster { state, now, .. } = &mut self.cluster;
        *now = *now + Millis(self.fuzzer.number().min(400 * 86_400_000));
        let fires = due::fires(state, &mut ScheduleCache::default(), *now, 4);
        self.cluster.execute(Command::Fire(fires));
        self.cluster.advance();
    }

    /// Restores a backup of the current state, and lets the nodes claim anything about the attempts since.
    fn restore(&mut self) {
        let backup = self.cluster.state.clone();
        (0..3).for_each(|_| self.place());
        let live: Vec<AttemptHandle> = self.cluster.state.index().live_attempts().collect();
        let attempts: Vec<_> =
            live.into_iter().take(6).filter_map(|attempt| self.recovered(attempt)).collect();

        let epoch = backup.tables().header.cluster_epoch + 1;
        self.cluster.state = backup.restored(epoch);

        for name in NODES {
            let Some(node) = self.cluster.state.node_named(name) else { continue };
            let epoch = self.cluster.state.node(node).epoch;
            let volumes = Some(vec![self.fuzzer.text()]);
            let recovered = RecoveredAttempts { node, epoch, attempts: attempts.clone(), volumes };
            self.cluster.execute(Command::RecordRecoveredAttempts(recovered));
        }

        self.cluster.execute(Command::Resume { force: true, catch_up: false });
        self.cluster.execute(Command::Adopt);
    }

    /// Describes an attempt as its agent would after a restore, in four of six cases with some fields
    /// falsified.
    fn recovered(&mut self, attempt: AttemptHandle) -> Option<RecoveredAttempt> {
        let Intent::Start(launch) =
            assignment::resolve(&self.cluster.state, attempt, format_date).ok()?.intent
        else {
            return None;
        };
        let mut labels = launch.labels;
        let mut origin = launch.origin?;
        match self.fuzzer.below(6) {
            0 => labels.index = self.fuzzer.number32(),
            1 => labels.number = self.fuzzer.number32(),
            2 => (origin.retries, origin.step_size) = (self.fuzzer.number32(), self.fuzzer.number32()),
            3 => (labels.run, origin) = (self.any(), RunOrigin { logical_date: self.time(), ..self.any() }),
            _ => {}
        }
        let user = Some(self.fuzzer.number32());
        let update = Some(self.update());
        Some(RecoveredAttempt {
            attempt,
            labels,
            origin: Some(origin),
            user,
            update,
            acknowledged: self.any(),
        })
    }

    fn user_command(&mut self) -> Command {
        let runs = self.cluster.state.tables().runs().iter().map(|(_, run)| run.id);
        let run = self.fuzzer.pick(runs).unwrap_or(RunId(0));
        let tenant = TENANT.to_owned();
        let job = self.fuzzer.pick(CORPUS.iter()).unwrap().name.clone();
        let node = NODES[self.fuzzer.below(2)].to_owned();
        let duration = Millis(self.fuzzer.number());
        let texts = ["1970-01-01", "2027-01-15", "9999-12-31", "9999-12-31T23", "1970-01..9999-12"];
        let text = self.fuzzer.pick(texts).unwrap().to_owned();
        let windows = WindowSelector { tenant: tenant.clone(), job: job.clone(), text };
        let max_parallel = self.fuzzer.number32().max(1);

        match self.fuzzer.below(14) {
            0 => Command::CancelRun { run, skip_finally: self.any() },
            1 => Command::KillRun { run },
            2 | 3 => Command::RetryRun(RetryRun { run, from: Vec::new(), ..self.any() }),
            4 if self.fuzzer.one_in(2) => {
                Command::DecideApproval(DecideApproval { run, task: "confirm".into(), ..self.any() })
            }
            4 => Command::MarkTask(MarkTask { run, task: "split".into(), ..self.any() }),
            5 => {
                let pause = PauseRequest { note: String::new(), until: Some(self.time()) };
                Command::PauseJob { tenant, job, pause: self.fuzzer.one_in(2).then_some(pause) }
            }
            6 => {
                let drain = DrainRequest { stop_after: Some(duration), force: self.any() };
                Command::DrainNode { node, drain: self.fuzzer.one_in(2).then_some(drain) }
            }
            7 => {
                let logical_dates = vec![self.time().min(self.cluster.now)];
                Command::Backfill(BackfillRequest { tenant, job, logical_dates, max_parallel, ..self.any() })
            }
            8 => Command::Repair(RepairRequest { windows, max_parallel, ..self.any() }),
            9 => Command::Accept(windows),
            10 => Command::ControlBatch { id: self.fuzzer.bits() % 3, action: self.any::<BatchAction>() },
            11 => Command::Emit(Emit {
                tenant,
                name: "arrived".into(),
                id: run.to_string(),
                data: self.fuzzer.text(),
            }),
            _ => self.any_command(),
        }
    }

    /// Returns a command of any kind, so that new ones are covered without being listed above.
    fn any_command(&mut self) -> Command {
        match self.any() {
            // The servers validate specs and choose feature levels and times before they propose them.
            Command::Submit(_) | Command::RaiseLevel(_) | Command::ResetClock(_) => Command::Advance,
            command => command,
        }
    }
}
