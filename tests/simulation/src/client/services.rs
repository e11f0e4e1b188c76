//! The services of the simulated users.

use std::sync::Arc;

use berth_types::command::{Command, DrainRequest, ServiceAction, Submit};
use berth_types::fixtures;
use berth_types::id::RequestId;
use berth_types::job_spec::{
    Count, Cron, FakeProgram, JobSpec, Leader, ProgramSpec, Replicas, ServiceSpec, ServiceTask, TaskSpec,
    UpdatePolicy, VolumeMount,
};
use berth_types::model::FileLocation;
use berth_types::resources::CPU;
use berth_types::time::Millis;

use super::workload::{self, FIRST_TASK, TENANTS};
use crate::checks::services::{find_unsettled, have_progressed};
use crate::locks::LOCK;
use crate::runtime::network::{Endpoint, Partition};
use crate::runtime::random::Random;
use crate::simulation::Simulation;

/// Longer than any simulation.
const FOREVER: Millis = Millis::from_secs(30 * 86_400);

/// What the users are doing with their services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Changing,
    /// They have applied working versions after the faults, and wait for those to be rolled out.
    Settling,
    /// One node is drained and another is cut off. The services must be repaired, scaled and updated on the others.
    Maintenance,
    Absent,
}

/// What all versions of a service have in common.
#[derive(Clone, Copy)]
struct Profile {
    tenant: &'static str,
    name: &'static str,
    /// `None` means `per_node`.
    replicas: Option<u32>,
    max_parallel: u32,
    overlap: bool,
    distinct: bool,
    has_leader: bool,
    has_volume: bool,
}

const WEB: Profile = Profile {
    tenant: TENANTS[0],
    name: "web",
    replicas: Some(3),
    max_parallel: 1,
    overlap: true,
    distinct: false,
    has_leader: false,
    has_volume: false,
};
const PROFILES: [Profile; 5] = [
    Profile { name: "store", overlap: false, has_volume: true, ..WEB },
    Profile { has_leader: true, ..WEB },
    Profile { tenant: TENANTS[1], name: "api", max_parallel: 2, distinct: true, ..WEB },
    Profile { tenant: TENANTS[2], name: "queue", overlap: false, has_leader: true, ..WEB },
    Profile { name: "monitor", replicas: None, ..WEB },
];

impl Profile {
    fn policy(self) -> ServiceSpec {
        let Profile { max_parallel, overlap, .. } = self;
        let update =
            UpdatePolicy { max_parallel, overlap, min_healthy: Millis(500), ..UpdatePolicy::default() };
        ServiceSpec {
            replicas: self.replicas.map_or(Replicas::PerNode, Replicas::Fixed),
            update,
            leader: self.has_leader.then(|| Leader {
                lock: LOCK.to_owned(),
                publish: [].into(),
                publish_replicas: [].into(),
            }),
            ..ServiceSpec::default()
        }
    }

    fn apply(self, policy: ServiceSpec, crashes_after: Millis) -> Command {
        let volume = VolumeMount {
            name: format!("data-{}", VolumeMount::INDEX),
            path: "/data".into(),
            read_only: false,
            shared: false,
        };
        let task = TaskSpec {
            volumes: Vec::from_iter(self.has_volume.then_some(volume)),
            one_per_node: self.distinct,
            ..service_task(self.name, crashes_after)
        };

        submit(
            self.tenant,
            JobSpec { service: Some(Arc::new(policy)), ..fixtures::test_job(self.name, vec![task]) },
            None,
        )
    }

    fn control(self, action: ServiceAction) -> Command {
        Command::ControlService { tenant: self.tenant.to_owned(), service: self.name.to_owned(), action }
    }

    fn stop(self) -> Command {
        Command::StopJob { tenant: self.tenant.to_owned(), job: self.name.to_owned() }
    }
}

fn service_task(name: &str, runs_for: Millis) -> TaskSpec {
    let mut service = ServiceTask::default();
    service.health.replace_after = Millis(3_000);
    service.health.start_timeout = Millis(30_000);
    service.restart.max = Millis(2_000);

    let mut task = TaskSpec {
        program: ProgramSpec::Fake(FakeProgram {
            runs_for,
            fail_first: 0,
            exit_code: 1,
            output: String::new(),
        }),
        resources: [(CPU.to_owned(), 250)].into(),
        service: Some(Arc::new(service)),
        on_disconnect: None,
        ..fixtures::test_task(name, &[])
    };
    task.runtime.stop_grace = Millis(500);
    task
}

fn submit(tenant: &str, spec: JobSpec, start: Option<RequestId>) -> Command {
    let tenant = tenant.to_owned();
    let job = spec.name.clone();
    let spec = Some(Arc::new(JobSpec { tenant: tenant.clone(), ..spec }));
    Command::Submit(Submit { tenant, job, spec, start, ..Submit::default() })
}

/// Returns a random request about a service.
pub(super) fn next_command(random: &mut Random) -> Command {
    let profile = random.pick(&PROFILES);
    // The jitter makes every version differ from the previous one.
    let crashes_after =
        random.pick(&[Millis(50), Millis(5_000), FOREVER, FOREVER]) + Millis(random.below(200));

    match random.below(20) {
        0..=7 => {
            let mut policy = profile.policy();
            policy.update.canary = u32::from(random.chance(200));
            policy.update.auto_revert = random.chance(700);
            policy.recycle.cron = random
                .chance(300)
                .then(|| Cron { expression: "*/15 * * * * *".to_owned(), timezone: String::new() });
            profile.apply(policy, crashes_after)
        }
        8..=10 => profile.control(ServiceAction::Scale { replicas: random.pick(&[0, 1, 2, 3, 3, 4]) }),
        11..=13 => profile.control(ServiceAction::Restart { index: random.pick(&[None, Some(0), Some(2)]) }),
        14..=15 => profile.control(ServiceAction::Promote { version: None }),
        16 => profile.control(ServiceAction::Rollback { version: None }),
        17 => profile.stop(),
        _ => {
            let database = TaskSpec { count: Count::Fixed(2), ..service_task("db", crashes_after) };
            let tasks = vec![database, workload::task(random, FIRST_TASK, vec![0], Count::Single)];
            submit(profile.tenant, fixtures::test_job("with-db", tasks), Some(RequestId(random.next_u128())))
        }
    }
}

impl Simulation {
    /// Applies a new version of each service that never crashes.
    pub(super) fn apply_working_services(&mut self, wait: u64) {
        for profile in PROFILES {
            self.submit_request(profile.apply(profile.policy(), FOREVER + Millis(self.now)), wait);
        }
    }

    /// Whatever state the faults have left a service in, one `apply` must repair it. They then go through maintenance,
    /// and are stopped.
    pub(crate) fn wind_down_services(&mut self) {
        if !self.client.is_idle() {
            return;
        }

        match self.client.services {
            Phase::Changing => {
                // A delayed request may have drained a node or lowered a limit again.
                self.finish_client();
                self.apply_working_services(0);
                self.client.services = Phase::Settling;
            }
            Phase::Settling if find_unsettled(self.history.lock().latest()).is_none() => {
                self.begin_maintenance()
            }
            Phase::Settling => self.delete_lost_volumes(),
            Phase::Maintenance if have_progressed(self.history.lock().latest()) => {
                self.network.heal_all();
                self.finish_client();
                for profile in PROFILES {
                    self.submit_request(profile.stop(), 0);
                }
                self.client.services = Phase::Absent;
            }
            Phase::Maintenance | Phase::Absent => {}
        }
    }

    /// Takes two nodes out of service until the services have caught up with failing instances, a new scale and a new version.
    fn begin_maintenance(&mut self) {
        self.client.services = Phase::Maintenance;
        let drain = DrainRequest { stop_after: Some(Millis(2_000)), force: false };
        self.submit_request(Command::DrainNode { node: "node-0".to_owned(), drain: Some(drain) }, 0);
        self.network.partition(Partition::Isolated(Endpoint::Agent(1)));

        for profile in PROFILES {
            self.change_random_health();
            let replicas = self.client.random.pick(&[2, 3, 4]);
            let wait = self.client.random.below(10_000);
            self.submit_request(profile.control(ServiceAction::Scale { replicas }), wait);
        }
        let wait = self.client.random.below(10_000);
        self.apply_working_services(wait);
    }

    /// Deletes the volumes of removed nodes, as an operator must before their instances can start again.
    fn delete_lost_volumes(&mut self) {
        let state = self.history.lock().latest().clone();
        for ((tenant, name), volume) in state.tables().volumes().iter() {
            let FileLocation::Node(node) = volume.files else { continue };
            if state.tables().nodes().get(node).is_none() {
                self.submit_request(
                    Command::DeleteVolume {
                        tenant: state.tenant(*tenant).name.clone(),
                        volume: name.clone(),
                    },
                    0,
                );
            }
        }
    }
}
