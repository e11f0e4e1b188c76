//! Tests of autoscaling and recycling the instances of a service, in simulated time.
//!
//! Load is averaged over 10 s. A service grows when it is more than 10% above its target, and shrinks to the
//! largest count that it needed in the last 300 s. An empty result of `run` means that the count did not
//! change.

use berth_calendar::ScheduleCache;
use berth_state::testing::Cluster;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, HealthReport};
use berth_types::job_spec::JobSpec;
use berth_types::model::HealthStatus;
use berth_types::reason::EndReason;

use super::*;
use crate::placement::Planner;
use crate::test_services::{health_reports, web};

/// One service on one node, with a leader. The clock starts at 00:16:40 UTC.
struct TestService {
    cluster: Cluster,
    scaler: ReplicaScaler,
    job: JobHandle,
    node: NodeHandle,
    /// The node that sends the load reports, if any.
    reporter: Option<NodeHandle>,
    passes_checks: bool,
}

impl TestService {
    fn new(fields: &str) -> TestService {
        let mut cluster = Cluster::new();
        let node = cluster.node("n");
        let reply = cluster.execute(web("default", &format!("ports: {{ http: 8080 }}\n{fields}")));
        let Reply::Submitted { job, .. } = reply else { panic!("{reply:?}") };
        TestService {
            cluster,
            scaler: ReplicaScaler::default(),
            job,
            node,
            reporter: Some(node),
            passes_checks: true,
        }
    }

    /// Runs under a load that is given in connections. Each uses 10 millicores and adds 1 to the metric. Returns
    /// the replica count after each change.
    fn run(&mut self, seconds: u32, load: impl Fn(u32) -> u32) -> Vec<u32> {
        let mut counts = Vec::new();
        let mut calendar = ScheduleCache::default();
        for second in 0..seconds {
            self.cluster.sleep(INTERVAL);
            self.run_node();

            let state = &self.cluster.state;
            let time = self.cluster.now;
            if let Some(node) = self.reporter {
                let report = self.report(load(second));
                self.scaler.record(state, node, report, Millis(time.0));
            }

            let decisions = self.scaler.decide(state, &mut calendar, Some(time), Millis(time.0));
            if !decisions.is_empty() {
                let before = self.replicas();
                self.cluster.execute(Command::DecideServices(decisions));
                counts.extend(Some(self.replicas()).filter(|after| *after != before));
            }
        }
        counts
    }

    /// Starts and stops instances at once.
    fn run_node(&mut self) {
        let cluster = &mut self.cluster;
        cluster.advance_all();
        for attempt in cluster.state.index().stopping().clone() {
            cluster.end(attempt, EndReason::FailedSignal(15));
        }
        if !cluster.state.index().queue().is_empty() {
            cluster.execute(Command::Place(Planner::new(&cluster.state).pass(&cluster.state, 10)));
        }
        if self.passes_checks {
            for report in health_reports(&cluster.state) {
                cluster.execute(report);
            }
        } else {
            let attempts = cluster
                .state
                .index()
                .attempts_on(self.node)
                .map(|attempt| (attempt, HealthStatus::default()))
                .collect();
            let epoch = cluster.state.node(self.node).epoch;
            cluster.execute(Command::RecordHealth(HealthReport { node: self.node, epoch, attempts }));
        }
    }

    fn report(&self, load: u32) -> LoadReport {
        let attempts: Vec<_> = self.cluster.state.index().attempts_on(self.node).collect();
        let count = u32::try_from(attempts.len()).unwrap();
        let instances = attempts.into_iter().map(|attempt| InstanceLoad {
            attempt,
            cpu_millis: Some((10 * load / count).into()),
            metric: Some(f64::from(load) / f64::from(count)),
        });
        let active = load.into();
        let waiting = if count == 0 { load.into() } else { 0 };
        LoadReport {
            instances: instances.collect(),
            traffic: vec![Traffic { job: self.job, active, waiting, new: 0 }],
        }
    }

    fn replicas(&self) -> u32 {
        self.cluster.state.service(self.job).unwrap().replicas
    }

    /// Returns the number of instances created so far.
    fn starts(&self) -> u64 {
        self.cluster.state.service(self.job).unwrap().next_serial
    }
}

/// Each target equals 50 connections per instance, so 150 need three. The noise peaks at 160, within the
/// tolerated 165, and its dips last only 30 s.
#[test]
fn grows_at_once_ignores_noise_and_shrinks_after_five_minutes() {
    for target in ["cpu: 50%", "connections: 50", "metric: jobs, value: 50"] {
        let mut service =
            TestService::new(&format!("replicas: {{ min: 1, max: 4, target: {{ {target} }} }}"));
        assert_eq!(service.run(10, |_| 150), [2, 3], "{target}");
        let noisy = |second| if second / 30 % 2 == 0 { 90 } else { 160 };
        assert!(service.run(900, noisy).is_empty(), "{target}");
        assert_eq!(service.run(10, |_| 10_000), [4], "{target}");
        assert!(service.run(295, |_| 0).is_empty(), "{target}");
        assert_eq!(service.run(30, |_| 0), [1], "{target}");
    }
}

#[test]
fn does_not_shrink_without_data() {
    let mut service = TestService::new("replicas: { min: 0, max: 3, target: { cpu: 50% }, idle: 1m }");
    service.run(20, |_| 150);

    // Neither silence nor reports from a node without instances show that the service is idle.
    for reporter in [None, Some(service.cluster.node("other"))] {
        service.reporter = reporter;
        assert!(service.run(400, |_| 0).is_empty(), "{reporter:?}");
    }

    // It stops only after one leader has seen a full idle minute: 50 + 20 s, not 50 + 50 s across a failover.
    service.reporter = Some(service.node);
    assert!(service.run(50, |_| 0).is_empty());
    service.scaler = ReplicaScaler::default();
    assert!(service.run(50, |_| 0).is_empty(), "a new leader starts over");
    assert_eq!(service.run(20, |_| 0), [0]);
}

#[test]
fn waiting_connections_cause_one_start() {
    let mut service = TestService::new("replicas: { min: 0, max: 4, target: { connections: 10 }, idle: 1m }");
    assert_eq!(service.run(100, |_| 0), [0]);

    // A burst of 50 connections wakes the service with one instance, which is its second start overall.
    assert_eq!((service.run(30, |second| if second < 2 { 50 } else { 0 }), service.starts()), (vec![1], 2));

    // One connection every 50 s keeps it from being idle for a minute.
    assert!(service.run(600, |second| u32::from(second % 50 == 0)).is_empty());
    assert_eq!(service.run(60, |_| 0), [0]);

    // Connections do not wake a service that a user has stopped.
    service.cluster.execute(Command::StopJob { tenant: "default".into(), job: "web".into() });
    assert!(service.run(5, |_| 50).is_empty());
}

/// The schedule begins at 00:20, which is 200 s after the clock starts, and ends 600 s later.
#[test]
fn schedule_raises_the_minimum_for_its_duration() {
    let mut service = TestService::new(
        "replicas: { min: 1, max: 4, schedule: [{ cron: '20 0 * * *', for: 10m, min: 3 }] }",
    );
    let changes = [199, 1, 599, 1].map(|seconds| service.run(seconds, |_| 0));
    assert_eq!(changes, [vec![], vec![3], vec![], vec![1]]);
}

#[test]
fn stored_schedule_that_this_release_rejects_is_described() {
    let mut service = TestService::new("replicas: 1\nrecycle: { cron: '20 * * * *' }");
    let rejected = |service: &TestService| {
        rejected_schedules(&service.cluster.state, &mut ScheduleCache::default(), service.job)
    };
    assert_eq!(rejected(&service), [""; 0]);

    // Only the API compiles a schedule, so the state machine accepts this one as an earlier release might have.
    let state = &service.cluster.state;
    let mut spec = JobSpec::clone(state.spec(state.job(service.job).spec));
    let stored = std::sync::Arc::make_mut(spec.service.as_mut().unwrap());
    stored.recycle.cron.as_mut().unwrap().timezone = "Europe/Atlantis".into();
    let reply = service.cluster.execute(berth_state::testing::submit(
        JobSpec { tenant: "default".into(), name: "web".into(), ..spec },
        None,
    ));
    assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");

    let [text] = &rejected(&service)[..] else { panic!("{:?}", rejected(&service)) };
    assert!(text.contains("Europe/Atlantis"), "{text}");
}

/// Recycling is first due 200 s after the clock starts. It replaces the three instances once, although the
/// leader changes every 5 s, and only once more after five missed hours.
#[test]
fn cron_recycles_each_instance_once_across_failovers_and_outages() {
    let mut service = TestService::new("replicas: 3\nrecycle: { cron: '20 * * * *' }");
    service.run(199, |_| 0);
    assert_eq!(service.starts(), 3);
    for outage in [Millis(0), Millis::from_secs(5 * 3_600)] {
        let before = service.starts();
        service.cluster.sleep(outage);
        for _ in 0..20 {
            service.scaler = ReplicaScaler::default();
            service.run(5, |_| 0);
        }
        assert_eq!(service.starts(), before + 3);
    }
}

#[test]
fn an_instance_that_fails_its_check_adds_its_load_but_is_never_taken_for_idle() {
    for target in ["cpu: 50%", "connections: 50", "metric: jobs, value: 50"] {
        let mut service =
            TestService::new(&format!("replicas: {{ min: 1, max: 4, target: {{ {target} }} }}"));
        service.run(5, |_| 0);
        service.passes_checks = false;
        assert_eq!(service.run(10, |_| 10_000), [4], "{target}");
        assert!(service.run(320, |_| 0).is_empty(), "{target}");
    }
}
