//! Each test fills something that tenants share as tenant `evil`, and checks that tenant `good` is not affected.
//!
//! A top-level tenant and its descendants may together hold as much as remains free, which is half of a
//! resource that nobody else uses. Caches and logs evict the flooding tenant's entries instead of rejecting
//! new ones.
//!
//! The `new_*` functions take a tenant and a number that makes the object unique. `fill` uses numbers below
//! 2,000, so those from 5,000 are unused. The tenant `""` means the cluster itself.

use berth_types::blob::Blob;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{
    BackfillRequest, Command, Emit, PauseRequest, RetentionUpdate, TenantInTree, TokenSpec,
};
use berth_types::encoding::Bytes;
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{RequestId, RunHandle, TokenHash};
use berth_types::job_spec::{Events, JobSpec, Overlap, TaskSpec};
use berth_types::model::{AuditEvent, JoinTerms, Retention, Role};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::{SharedResource, cache_capacity};
use crate::runs::DETAILS_RETENTION_MIN;
use crate::testing::{Cluster, every, submit};

/// `evil` and its descendants.
const FAMILY: [&str; 4] = ["evil", "evil-a", "evil-b", "evil-c"];
const GIB: u64 = 1 << 30;

/// Returns a cluster with the smallest state memory, and the tenants `good` and [`FAMILY`].
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    let tree = [("good", ""), ("evil", ""), ("evil-a", "evil"), ("evil-b", "evil"), ("evil-c", "evil-a")];
    let tenants =
        tree.map(|(name, parent)| TenantInTree { parent: parent.into(), ..TenantInTree::new(name) });
    assert_eq!(cluster.execute(Command::replace_tenants(tenants.into(), false)), Reply::Done);
    assert_eq!(cluster.execute(Command::SetStateMemory { bytes: 1 << 20 }), Reply::Done);
    assert_eq!(cluster.execute(Command::SetBlobSpace { bytes: 1 << 20 }), Reply::Done);
    cluster
}

fn job(tenant: &str, name: &str, task: TaskSpec) -> JobSpec {
    JobSpec { tenant: tenant.into(), ..test_job(name, vec![task]) }
}

fn small_job(tenant: &str) -> JobSpec {
    job(tenant, "small", test_task("a", &[]))
}

/// Submits a job that requests `number` units of a resource. Each distinct request takes up a request class.
fn requesting(tenant: &str, number: u32, resource: &str) -> Command {
    let task = TaskSpec { resources: [(resource.to_owned(), number.into())].into(), ..test_task("a", &[]) };
    submit(job(tenant, &format!("j{number}"), task), None)
}

fn new_job(tenant: &str, number: u32) -> Command {
    submit(job(tenant, &format!("j{number}"), test_task(&format!("t{number}"), &[])), None)
}

fn new_run(tenant: &str, number: u32) -> Command {
    submit(small_job(tenant), Some(RequestId(number.into())))
}

fn new_secret(tenant: &str, number: u32) -> Command {
    let name = format!("s{number}");
    Command::SetSecret {
        tenant: tenant.into(),
        name,
        ciphertext: Bytes(vec![0; 32]),
        store: None,
        is_database: false,
        shared: false,
        source: None,
    }
}

fn new_token(tenant: &str, number: u32) -> Command {
    let name = format!("t{number}");
    let hash = TokenHash(number.into());
    Command::CreateToken(TokenSpec {
        tenant: tenant.into(),
        name,
        role: Role::Viewer,
        hash,
        lifetime: None,
        join: JoinTerms::default(),
        parent: None,
        user: None,
    })
}

fn new_blob(tenant: &str, number: u32) -> Command {
    let blob = Blob { size: 16 << 10, ..Blob::of(&number.to_le_bytes()) };
    Command::ReserveBlobs { tenant: tenant.into(), blobs: vec![blob] }
}

impl Cluster {
    /// Executes numbered commands as each tenant of [`FAMILY`], until `resource` is refused to all of them. Returns
    /// the tenant and number of each accepted command.
    fn fill(
        &mut self,
        resource: SharedResource,
        command: impl Fn(&str, u32) -> Command,
    ) -> Vec<(&'static str, u32)> {
        let mut accepted = Vec::new();
        let mut numbers = 1..2_000;
        for tenant in FAMILY.into_iter().rev() {
            loop {
                let number = numbers.next().expect("the share is finite");
                match self.execute(command(tenant, number)) {
                    Reply::Rejected(Rejection::OverShare { resource: full, .. })
                        if full == resource.as_str() =>
                    {
                        break;
                    }
                    Reply::Rejected(other) => panic!("{other:?}"),
                    _ => accepted.push((tenant, number)),
                }
            }
        }
        accepted
    }

    #[track_caller]
    fn accepts(&mut self, command: Command) {
        let reply = self.execute(command);
        assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
    }

    fn held(&self, tenant: &str, resource: SharedResource) -> u64 {
        self.state.share(self.state.tenant_named(tenant).unwrap(), resource).held
    }

    fn cancelled_run(&mut self, tenant: &str) -> RunHandle {
        let run = self.run(small_job(tenant));
        self.accepts(Command::CancelRun { run: self.state.run(run).id, skip_finally: false });
        self.sleep(Millis(1));
        run
    }
}

#[test]
fn tenant_and_its_children_get_half_of_each_resource() {
    type NewCommand = fn(&str, u32) -> Command;
    let new_class: NewCommand = |tenant, number| requesting(tenant, number, "cpu");
    let cases: [(SharedResource, NewCommand); 6] = [
        (SharedResource::Memory, new_job),
        (SharedResource::Memory, new_run),
        (SharedResource::Classes, new_class),
        (SharedResource::Secrets, new_secret),
        (SharedResource::Tokens, new_token),
        (SharedResource::Blobs, new_blob),
    ];
    for (resource, command) in cases {
        let mut cluster = cluster();
        let half = cluster.state.share(cluster.state.tenant_named("evil").unwrap(), resource).limit();
        cluster.fill(resource, command);
        // A run is admitted while there is any room, so the last one may exceed the share.
        let held = cluster.held("evil", resource);
        assert!(held.abs_diff(half) <= half / 10, "{resource:?}: {held} of {half}");
        (5_000..5_004).for_each(|number| cluster.accepts(command("good", number)));
    }
}

#[test]
fn child_tenant_leaves_room_for_its_siblings() {
    let accepted = cluster().fill(SharedResource::Secrets, new_secret);
    for tenant in ["evil-c", "evil-b"] {
        assert!(accepted.iter().any(|(other, _)| *other == tenant), "{accepted:?}");
    }
}

#[test]
fn deleting_returns_the_share() {
    let mut cluster = cluster();
    for (tenant, number) in cluster.fill(SharedResource::Secrets, new_secret) {
        cluster.accepts(Command::DeleteSecret { tenant: tenant.into(), name: format!("s{number}") });
    }
    cluster.accepts(Command::ForgetSecretValues(cluster.state.unused_retired_values()));
    for (tenant, number) in cluster.fill(SharedResource::Memory, new_job) {
        cluster.accepts(Command::DeleteJob { tenant: tenant.into(), job: format!("j{number}") });
    }
    assert_eq!(SharedResource::ALL.map(|resource| cluster.held("evil", resource)), [0; 8]);
}

#[test]
fn operators_can_create_tokens_when_tenants_cannot() {
    let mut cluster = cluster();
    cluster.fill(SharedResource::Tokens, new_token);
    cluster.accepts(new_token("", 5_000));
}

#[test]
fn resource_names_of_jobs_never_keep_a_node_out_and_are_freed() {
    let mut cluster = cluster();
    let jobs = cluster
        .fill(SharedResource::Classes, |tenant, number| requesting(tenant, number, &format!("r{number}")));
    let mut node = test_node("n1");
    node.facts.capacity.insert("gpu".to_owned(), 1);
    cluster.accepts(Command::RegisterNode(node));
    for (tenant, number) in jobs {
        cluster.accepts(Command::DeleteJob { tenant: tenant.into(), job: format!("j{number}") });
    }
    cluster.advance_all();
    let tables = cluster.state.tables();

    // Only `cpu`, `memory` and `gpu` remain.
    assert_eq!((tables.classes().len(), tables.resources().len()), (0, 3));
    cluster.accepts(requesting("good", 1, "gpu"));
}

#[test]
fn pending_events_count_toward_the_memory_share() {
    let mut cluster = cluster();
    let names = vec!["order".to_owned()];
    let second = Millis(1000);
    let events =
        Events { names, files: None, queue: None, every: second, quiet: Millis(0), max_wait: second, max: 2 };

    for tenant in FAMILY.into_iter().chain(["good"]) {
        let spec =
            JobSpec { events: Some(events.clone()), params: vec![Events::param()], ..small_job(tenant) };
        cluster.accepts(submit(spec, None));
        let pause = Some(PauseRequest { note: String::new(), until: None });
        cluster.accepts(Command::PauseJob { tenant: tenant.into(), job: "small".into(), pause });
    }

    let emit = |tenant: &str, number: u32| {
        let name = "order".into();
        let data = "x".repeat(4_000);
        Command::Emit(Emit { tenant: tenant.into(), name, id: number.to_string(), data })
    };
    cluster.fill(SharedResource::Memory, emit);
    cluster.accepts(emit("good", 1));
}

#[test]
fn backfill_of_a_full_tenant_waits_without_blocking_others() {
    let mut cluster = cluster();
    let backfill = |tenant: &str| {
        Command::Backfill(BackfillRequest {
            tenant: tenant.into(),
            job: "small".into(),
            logical_dates: (1..=2).map(|minute| Timestamp(minute * 60_000)).collect(),
            max_parallel: 1,
            no_downstream: false,
            rerun: false,
            params: [].into(),
        })
    };
    for tenant in ["evil", "good"] {
        let schedule = every(Millis(60_000), Overlap::AllowAll);
        cluster.accepts(submit(JobSpec { schedule, ..small_job(tenant) }, None));
    }
    cluster.accepts(backfill("evil"));
    let first = cluster.state.tables().runs().iter().map(|(_, run)| run.id).next().unwrap();
    cluster.fill(SharedResource::Memory, new_job);

    // `evil` now holds about two thirds of the memory, so ending its first run does not bring it below its
    // share.
    cluster.state.tables.header.state_memory = Some(cluster.state.state_memory_used() * 3 / 2);
    cluster.accepts(Command::CancelRun { run: first, skip_finally: false });
    cluster.accepts(backfill("good"));
    cluster.advance_all();

    // Each backfill has created one run. The second run of `evil` has to wait.
    assert_eq!(cluster.state.tables().runs().len(), 2);

    // Postponed work is retried after 5 seconds.
    cluster.accepts(Command::SetStateMemory { bytes: 4 << 20 });
    cluster.sleep(Millis::from_secs(5));
    cluster.advance_all();
    assert_eq!(cluster.state.tables().runs().len(), 3);
}

#[test]
fn audit_events_of_others_survive_a_flood() {
    let mut cluster = cluster();
    cluster.state.limits.audit_bytes = 4 << 10;
    let audit =
        |tenant: &str| Command::RecordAudit(AuditEvent { tenant: tenant.into(), ..AuditEvent::default() });
    ["good", "good", "good", ""].into_iter().for_each(|tenant| cluster.accepts(audit(tenant)));
    let early = cluster.index;
    (0..200).for_each(|number| cluster.accepts(audit(FAMILY[number % 4])));
    let tables = cluster.state.tables();
    let logs = [tables.admin_audit_log(), tables.job_audit_log(), tables.run_audit_log()];
    let retained: Vec<u64> = logs.iter().flat_map(|log| log.iter().map(|(index, _)| *index)).collect();

    // Most of the 200 events of the flood are evicted, but nothing from before it.
    assert!(retained.len() < 50 && (1..=early).all(|index| retained.contains(&index)), "{retained:?}");
}

#[test]
fn idempotency_keys_of_others_survive_a_flood() {
    let mut cluster = cluster();
    cluster.state.limits.audit_bytes = 1 << 10;
    cluster.apply(Some(RequestId(0)), new_secret("good", 0));

    // The cache has one entry per 2 KiB of state memory, which makes 512.
    for key in 1..600 {
        cluster.apply(Some(RequestId(key as u128)), new_secret(FAMILY[key % 4], 0));
    }
    let requests = cluster.state.tables().requests();
    assert_eq!(requests.len() as u64, cache_capacity(&cluster.state));
    assert!(requests.get(&RequestId(0)).is_some());
}

#[test]
fn notifications_of_others_survive_a_flood() {
    let mut cluster = cluster();
    cluster.state.limits.notifications = 10;
    let notify = |tenant: &str| Command::TestChannel { channel: "ops".into(), tenant: tenant.into() };
    (0..4).for_each(|_| cluster.accepts(notify("good")));
    (0..40).for_each(|number| cluster.accepts(notify(FAMILY[number % 4])));
    let outbox = cluster.state.tables().notifications();
    assert_eq!((outbox.len(), outbox.iter().filter(|(_, sent)| sent.tenant == "good").count()), (10, 4));
}

#[test]
fn finished_runs_of_others_survive_a_flood() {
    let mut cluster = cluster();
    let good = cluster.cancelled_run("good");

    // There is room for 8 finished runs, and the flood adds 25.
    let bytes = Some(8 * cluster.state.finished_run_memory());
    cluster.accepts(Command::SetRetention(RetentionUpdate { bytes, ..RetentionUpdate::default() }));
    let oldest = cluster.cancelled_run("evil");
    for number in 0..24 {
        cluster.cancelled_run(FAMILY[number % 4]);
    }
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();
    let runs = cluster.state.tables().runs();
    assert!(runs.get(good).is_some() && runs.get(oldest).is_none());
}

#[test]
fn summaries_of_others_survive_a_flood() {
    let mut cluster = cluster();
    let good = cluster.cancelled_run("good");
    let good = cluster.state.run(good).id;
    for number in 0..20 {
        cluster.cancelled_run(FAMILY[number % 4]);
    }

    // At one summary per 2 KiB, this leaves room for 8 of the 21.
    cluster.state.tables.header.state_memory = Some(16 << 10);
    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance_all();
    let summaries = cluster.state.tables().summaries();
    assert!(summaries.len() == 8 && summaries.get(&good).is_some());
}

#[test]
fn memory_limit_counts_memory_max_unless_overcommit_is_allowed() {
    let mut cluster = cluster();
    let node = cluster.node("n1");
    let limit = |memory_overcommit| {
        let mut tenant = TenantInTree::new("evil");
        tenant.spec.limit.insert("memory".to_owned(), GIB);
        tenant.policy.memory_overcommit = memory_overcommit;
        Command::replace_tenants(vec![tenant], false)
    };
    let bursting = |tenant, memory_max| {
        let resources = [("memory".to_owned(), 16 << 20)].into();
        job(tenant, "j", TaskSpec { resources, memory_max: Some(memory_max), ..test_task("a", &[]) })
    };
    cluster.accepts(limit(false));

    // The task requests only 16 MiB, but could grow beyond the tenant's 1 GiB.
    let reply = cluster.execute(submit(bursting("evil-a", 12 * GIB), None));
    assert!(matches!(reply, Reply::Rejected(Rejection::NeverFits { .. })), "{reply:?}");

    // Each of these counts as the family's whole limit, so they run one at a time.
    let [first, second, third] = ["evil-a", "evil-b", "evil-c"].map(|tenant| {
        let run = cluster.run(bursting(tenant, GIB));
        cluster.task(run, 0, 0)
    });
    let attempt = cluster.place(first, node).unwrap();
    assert_eq!(cluster.place(second, node), None);
    cluster.end(attempt, EndReason::Succeeded);
    assert!(cluster.place(second, node).is_some());

    // With overcommit, only the requests count.
    cluster.accepts(limit(true));
    assert!(cluster.place(third, node).is_some());
}

#[test]
fn names_of_services_and_of_runs_have_a_share() {
    let service = |tenant: &str, number| {
        let text = format!(
            "apiVersion: berth/v1\nkind: Service\nname: s{number}\ntenant: {tenant}\nreplicas: 0\nexec: {{ command: [a] }}"
        );
        submit(berth_spec::parse(text.as_bytes(), "service").unwrap().job, None)
    };
    let run = |tenant: &str, number: u32| {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: j\ntenant: {tenant}\nservices: [{{ name: db, exec: {{ command: [a] }} }}]\n\
             tasks: [{{ name: a, count: 8, after: [db], exec: {{ command: [a] }} }}]"
        );
        submit(berth_spec::parse(text.as_bytes(), "job").unwrap().job, Some(RequestId(number.into())))
    };
    for command in [service, run] {
        let mut cluster = cluster();
        assert!(!cluster.fill(SharedResource::Names, command).is_empty());
        cluster.accepts(command("good", 0));

        // A run without services needs no names, and is still accepted.
        cluster.accepts(new_run("evil-a", 1 << 20));
    }
}

#[test]
fn finished_runs_of_one_child_do_not_stop_its_sibling() {
    let mut cluster = cluster();
    let retention = RetentionUpdate { bytes: Some(1 << 18), ..RetentionUpdate::default() };
    cluster.accepts(Command::SetRetention(retention));
    let start_and_cancel = |cluster: &mut Cluster, tenant, number| {
        let reply = cluster.execute(new_run(tenant, number));
        let Reply::Submitted { run: Some(run), .. } = reply else { return false };
        cluster.accepts(Command::CancelRun { run, skip_finally: false });
        true
    };

    // No time passes, so no finished run can be compacted, and `evil-b` must be refused before the range
    // ends.
    let started = (1..10_000).take_while(|number| start_and_cancel(&mut cluster, "evil-b", *number)).count();
    assert!((100..9_999).contains(&started), "{started}");
    assert!((1..15).all(|number| start_and_cancel(&mut cluster, "evil-a", number)));
}
