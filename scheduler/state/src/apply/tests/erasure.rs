//! Tests of tenants' identities, reserved names and erasure.
//!
//! Deleting a tenant starts its erasure, which removes its records over several log entries. Its name stays
//! reserved until it is released. `limits.transitions` is the work budget of one entry.
//! `cluster.task(run, position, index)` is one array index of the task at that position in the job.

use berth_types::blob::{Blob, Digest};
use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptReport, Command, CommitBlobs, DeleteScope, IdentityChange, Registration, RetryRun, TenantInTree,
    TokenSpec, UpdateMask,
};
use berth_types::encoding::Bytes;
use berth_types::fixtures::{service, test_job, test_node, test_task};
use berth_types::id::{JournalId, NodeHandle, RequestId, TenantId, TokenHash};
use berth_types::job_spec::{Count, JobSpec, Notify, OnDisconnect, TaskSpec, VolumeMount};
use berth_types::model::{DataHost, JoinTerms, NodeBinding, Role, TenantContents};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use berth_types::time::business::BusinessCalendar;
use proptest::prelude::*;

use super::random;
use crate::recovery::tests::original::OriginalCluster;
use crate::snapshot;
use crate::testing::lake::{HOURS, Lake, data_job, with_data};
use crate::testing::{Cluster, parse_job, submit};

/// Appears in the names and outputs of the tenant to erase, so that a search of a snapshot finds any
/// leftovers.
const MARKER: &str = "marker";

/// Creates a tenant, or moves an existing one. An empty `parent` is the top level.
fn create(name: &str, parent: &str) -> Command {
    Command::replace_tenants(vec![TenantInTree { parent: parent.into(), ..TenantInTree::new(name) }], false)
}

fn erase(name: &str) -> Command {
    Command::delete_tenant(name, DeleteScope::Tenant)
}

fn release(name: &str) -> Command {
    Command::ReleaseTenantName { name: name.into() }
}

fn job_of(tenant: &str, task: TaskSpec) -> JobSpec {
    JobSpec { tenant: tenant.into(), ..test_job(MARKER, vec![task]) }
}

#[track_caller]
fn accept(cluster: &mut Cluster, command: Command) {
    let reply = cluster.execute(command);
    assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
}

#[track_caller]
fn reject(cluster: &mut Cluster, command: Command, text: &str) {
    let reply = cluster.execute(command);
    assert!(
        matches!(&reply, Reply::Rejected(rejection) if rejection.to_string().contains(text)),
        "{reply:?}"
    );
}

fn add_tenant(cluster: &mut Cluster, name: &str, parent: &str) -> TenantId {
    accept(cluster, create(name, parent));
    cluster.state.tenant_id(name).unwrap()
}

/// Lets time pass and has the nodes report killed attempts, until a tenant's records are gone. Each entry is applied to a
/// state that was loaded from a snapshot, as after a failover.
fn finish_erasure(cluster: &mut Cluster, id: TenantId) {
    for _ in 0..2_000 {
        if cluster.state.is_erased(id) {
            return;
        }

        for (attempt, ()) in cluster.state.tables().killed().clone().iter() {
            cluster.end(*attempt, EndReason::FailedExit(137));
        }
        cluster.sleep(Millis(250));
        cluster.restore();
        cluster.advance();
    }
    panic!("the erasure is stuck: {:?}", cluster.state.tables().timers());
}

fn has_marker(cluster: &Cluster) -> bool {
    let bytes: Vec<u8> = snapshot::encode(cluster.state.tables()).flatten().collect();
    bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
}

/// Gives the tenant `acme` one of each object that belongs to no job.
fn add_objects(cluster: &mut Cluster) {
    let tenant = || "acme".to_owned();
    let name = || MARKER.to_owned();
    let token = TokenSpec {
        tenant: tenant(),
        name: name(),
        role: Role::Viewer,
        hash: TokenHash(1),
        lifetime: None,
        join: JoinTerms::default(),
        parent: None,
        user: None,
    };
    let commit = CommitBlobs {
        tenant: tenant(),
        digests: vec![Digest::of(b"file")],
        confirmed_index: u64::MAX,
        manifest: Some(Digest::of(b"manifest")),
        run: None,
    };
    let blobs = vec![Blob::of(b"file"), Blob::of(b"manifest"), Blob::of(b"uncommitted")];
    let calendar = BusinessCalendar::parse(&["sun".to_owned()], &[]).unwrap();

    for command in [
        Command::CreateToken(token),
        Command::SetSecret {
            tenant: tenant(),
            name: name(),
            ciphertext: Bytes(vec![0]),
            store: None,
            is_database: false,
            shared: false,
            source: None,
        },
        Command::DeleteSecret { tenant: tenant(), name: name() },
        Command::SetSecret {
            tenant: tenant(),
            name: name(),
            ciphertext: Bytes(vec![1]),
            store: None,
            is_database: false,
            shared: false,
            source: None,
        },
        Command::SetVariable { tenant: tenant(), name: name(), value: name(), shared: true },
        Command::SetSemaphore { tenant: tenant(), name: name(), permits: Some(1), description: None },
        Command::SetCalendar {
            tenant: tenant(),
            name: name(),
            calendar,
            mask: UpdateMask::of(&["weekdays"]),
        },
        Command::TestChannel { channel: name(), tenant: tenant() },
        Command::ReserveBlobs { tenant: tenant(), blobs },
        Command::CommitBlobs(commit),
    ] {
        accept(cluster, command);
    }
}

#[test]
fn erasure_removes_everything_under_any_budget_and_spares_other_tenants() {
    for transitions in [3, 4_096] {
        let mut cluster = Cluster::new();
        let node = cluster.node("n");
        let id = add_tenant(&mut cluster, "acme", "");
        let bystander = cluster.run(test_job("other", vec![test_task("t", &[])]));
        cluster.store_blobs(&["file"], None);
        add_objects(&mut cluster);

        let volume =
            VolumeMount { name: MARKER.into(), path: "/data".into(), read_only: false, shared: true };
        let task = TaskSpec { count: Count::Fixed(3), volumes: vec![volume], ..test_task(MARKER, &[]) };
        let run = cluster.run(JobSpec { notify: Some(vec![Notify::always(MARKER)]), ..job_of("acme", task) });
        let finished = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end_with_output(finished, EndReason::Succeeded, "k=marker\n");
        let live = cluster.place(cluster.task(run, 0, 1), node).unwrap();
        let web = JobSpec { tenant: "acme".into(), ..service("marker-web", 2) };
        cluster.apply(Some(RequestId(0)), submit(web, None));

        let contents = cluster.state.tenant_contents(id.handle());
        assert_eq!((contents.jobs, contents.volumes, contents.tokens, contents.blobs), (2, 1, 1, 3));
        reject(&mut cluster, Command::delete_tenant("acme", DeleteScope::IfEmpty), "still has");

        // The erasure kills the live attempt, and waits for its node to report the end.
        cluster.state.limits.transitions = transitions;
        accept(&mut cluster, erase("acme"));
        cluster.advance_all();
        assert!(cluster.state.is_killed(live) && has_marker(&cluster));
        accept(&mut cluster, erase("acme"));
        reject(&mut cluster, release("acme"), "still being erased");

        // Only the blob and the run of the default tenant remain.
        finish_erasure(&mut cluster, id);
        assert!(!has_marker(&cluster));
        assert_eq!(cluster.state.tenant_contents(id.handle()), TenantContents::default());
        assert!(cluster.state.tables().requests().is_empty());
        assert_eq!(cluster.state.stored_blobs().count(), 1);
        assert_eq!(cluster.result_of(bystander), None);
    }
}

#[test]
fn deleted_tenant_accepts_no_writes() {
    let mut cluster = Cluster::new();
    add_tenant(&mut cluster, "acme", "");
    let spec = job_of("acme", test_task("t", &[]));
    let run = cluster.run(spec.clone());
    let run = cluster.state.run(run).id;
    accept(&mut cluster, erase("acme"));

    let retry = RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None };
    reject(&mut cluster, Command::RetryRun(retry), "acme");
    reject(&mut cluster, submit(spec, None), "acme");
    reject(&mut cluster, create("child", "acme"), "acme");
    reject(&mut cluster, Command::TestChannel { channel: "ops".into(), tenant: "acme".into() }, "acme");
}

#[test]
fn successor_of_a_deleted_tenant_needs_a_release_and_inherits_nothing() {
    let mut cluster = Cluster::new();
    let first = add_tenant(&mut cluster, "acme", "");
    let start = |cluster: &mut Cluster| {
        let key = Some(RequestId(7));
        let reply = cluster.apply(key, submit(job_of("acme", test_task("t", &[])), key)).reply;
        let Reply::Submitted { run: Some(run), .. } = reply else { panic!("{reply:?}") };
        run
    };
    let run = start(&mut cluster);
    reject(&mut cluster, release("acme"), "the tenant exists");

    accept(&mut cluster, Command::KillRun { run });
    accept(&mut cluster, Command::DeleteJob { tenant: "acme".into(), job: MARKER.into() });
    accept(&mut cluster, Command::delete_tenant("acme", DeleteScope::IfEmpty));
    finish_erasure(&mut cluster, first);
    assert!(!cluster.state.has_run(run));
    reject(&mut cluster, create("acme", ""), "reserved");

    accept(&mut cluster, release("acme"));
    let second = add_tenant(&mut cluster, "acme", "");
    assert!(cluster.state.is_erased(first) && !cluster.state.is_deleted(second));
    assert_ne!(start(&mut cluster), run);

    let late = Command::DeleteTenant {
        name: "acme".into(),
        scope: DeleteScope::Tenant,
        id: Some(first),
        admin: None,
    };
    reject(&mut cluster, late, "may have been reused");
}

#[test]
fn subtree_is_erased_only_on_request_and_children_first() {
    let mut cluster = Cluster::new();
    let parent = add_tenant(&mut cluster, "parent", "");
    let [first, second] = ["first", "second"].map(|name| add_tenant(&mut cluster, name, "parent"));
    let template = parse_job(
        MARKER,
        "tenant: parent\nfor_each_tenant: { except: [none] }\ntasks: [{ name: t, exec: { command: [date] } }]",
    );
    accept(&mut cluster, submit(template, None));
    reject(&mut cluster, erase("parent"), "--subtree");

    accept(&mut cluster, erase("first"));
    finish_erasure(&mut cluster, first);
    assert!(cluster.state.instance_named(second.handle(), MARKER).is_some());

    accept(&mut cluster, create("default", "second"));
    reject(&mut cluster, Command::delete_tenant("parent", DeleteScope::Subtree), "`default`");
    accept(&mut cluster, create("default", ""));

    accept(&mut cluster, Command::delete_tenant("parent", DeleteScope::Subtree));
    finish_erasure(&mut cluster, parent);
    let order: Vec<TenantId> = cluster.state.erasures_after(0).map(|(_, tenant)| tenant.id).collect();
    assert_eq!(order, [first, second, parent]);
    assert!(!has_marker(&cluster));
}

#[test]
fn lost_node_does_not_delay_the_erasure_and_confirms_it_later() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n");
    let id = add_tenant(&mut cluster, "acme", "");
    let task = TaskSpec { on_disconnect: Some(OnDisconnect::KeepRunning), ..test_task("t", &[]) };
    let run = cluster.run(job_of("acme", task));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.execute(Command::MarkNodeLost { node, epoch: cluster.state.node(node).epoch });

    accept(&mut cluster, erase("acme"));
    finish_erasure(&mut cluster, id);
    accept(&mut cluster, release("acme"));

    // The node returns. Its late report must not bring the tenant's output back.
    let pending = |cluster: &Cluster| cluster.state.nodes_yet_to_erase(id.handle()).count();
    cluster.node("n");
    let update = cluster.ended(EndReason::Succeeded, "k=marker\n");
    cluster.report_all(node, vec![AttemptReport { sequence: 1, attempt, update }]);
    assert!(!has_marker(&cluster));
    assert_eq!(pending(&cluster), 1);

    // Erasures are numbered from 1. A future one cannot be confirmed, and an old confirmation undoes nothing.
    let confirm = |through| Command::ConfirmErasures { host: DataHost::Node(node), through };
    reject(&mut cluster, confirm(2), "does not exist");
    accept(&mut cluster, confirm(1));
    accept(&mut cluster, confirm(0));
    assert_eq!(pending(&cluster), 0);

    // A host with another journal takes the node's name, and has to confirm for itself.
    accept(&mut cluster, Command::RegisterNode(Registration { journal: JournalId(99), ..test_node("n") }));
    assert_eq!(pending(&cluster), 1);
}

#[test]
fn name_stays_reserved_while_a_node_is_bound_to_it() {
    let mut cluster = Cluster::new();
    cluster.node("n");
    add_tenant(&mut cluster, "acme", "");
    let bind = |binding| Command::ChangeIdentity {
        node: "n".into(),
        change: IdentityChange::Bind { binding, mask: UpdateMask::all() },
    };
    let binding =
        NodeBinding { pool: "default".into(), attributes: [].into(), tenants: ["acme".to_owned()].into() };
    accept(&mut cluster, bind(Some(binding)));

    accept(&mut cluster, erase("acme"));
    reject(&mut cluster, release("acme"), "node `n`");

    accept(&mut cluster, bind(None));
    accept(&mut cluster, release("acme"));
}

#[test]
fn erased_reader_leaves_no_lineage_and_its_grant_blocks_the_release() {
    let raw = data_job("a/raw", HOURS, &[]);
    let mut lake = Lake::with([raw.clone(), data_job("b/marker", HOURS, &[("a/raw", HOURS)])]);
    lake.fill("a/raw 2026-03-01T05");
    let repair = lake.repair(Lake::request("a/raw 2026-03-01T05"));
    let id = lake.cluster.state.tenant_id("b").unwrap();

    accept(&mut lake.cluster, erase("b"));
    finish_erasure(&mut lake.cluster, id);
    lake.run_all();
    assert!(!has_marker(&lake.cluster));
    assert!(lake.cluster.state.tables().batches().get(&repair).unwrap().ended.is_some());

    // A new tenant `b` would inherit the grant. The job may keep it, but cannot add it back once it is
    // removed.
    reject(&mut lake.cluster, release("b"), "`a/raw` has it in `readers`");
    lake.apply(raw.clone(), &[]).unwrap();
    lake.apply(with_data(raw.clone(), |data| data.outputs[0].readers.clear()), &[]).unwrap();
    assert!(lake.apply(raw, &[]).unwrap_err().contains("remove it from `readers`"));
    accept(&mut lake.cluster, release("b"));

    let state = &lake.cluster.state;
    let job = state.job_named(state.tenant_named("a").unwrap(), "raw").unwrap();
    let deleted = [1, 2].map(|version| state.tenant_deleted_since(job, version).map(|tenant| tenant.id));
    assert_eq!(deleted, [Some(id), None]);
}

#[test]
fn erased_producer_leaves_the_windows_of_its_readers() {
    let mut lake =
        Lake::with([data_job("a/raw", HOURS, &[]), data_job("b/clean", HOURS, &[("a/raw", HOURS)])]);
    lake.fill("a/raw 2026-03-01T05");
    lake.repair(Lake::request("a/raw 2026-03-01T05"));
    let datasets = ["a/raw 2026-03-01T05", "b/clean 2026-03-01T05"].map(|window| lake.window(window).dataset);
    let id = lake.cluster.state.tenant_id("a").unwrap();

    accept(&mut lake.cluster, erase("a"));
    finish_erasure(&mut lake.cluster, id);

    let state = &lake.cluster.state;
    assert_eq!(datasets.map(|dataset| state.materializations_in(dataset).count()), [0, 1]);
    assert_eq!(state.current_revision(datasets[1]).producers().count(), 0);
    assert!(state.tables().batches().is_empty());
}

#[test]
fn identities_differ_if_a_backup_is_restored_twice() {
    let [first, second] = [2, 3].map(|epoch| {
        let mut cluster = Cluster::new();
        cluster.state = cluster.state.clone().restored(epoch);
        add_tenant(&mut cluster, "acme", "")
    });
    assert_ne!(first, second);
}

#[test]
fn restored_tenant_adopts_nothing_of_its_lost_successor() {
    let mut original = OriginalCluster::new();
    let spec = job_of("acme", test_task("t", &[]));
    let first = add_tenant(&mut original.cluster, "acme", "");
    accept(&mut original.cluster, submit(spec.clone(), None));
    original.save();

    // After the backup, a second `acme` replaces the first and starts a task on node 0. Volume directories
    // are named `TENANT.VOLUME.TENANT_ID.NUMBER`.
    accept(&mut original.cluster, erase("acme"));
    finish_erasure(&mut original.cluster, first);
    accept(&mut original.cluster, release("acme"));
    let second = add_tenant(&mut original.cluster, "acme", "");
    let run = original.cluster.run(spec);
    original.start(run, 0, 0, 0);
    let foreign = format!("acme.data.{second}.9");
    original.volumes = vec![format!("acme.data.{first}.3"), format!("acme.data.{first}.7"), foreign.clone()];

    // Both nodes report to the restored cluster. The first `acme` adopts only its own newest volume.
    let mut restored = original.restore(&[0, 1]).resumed();
    assert!(restored.state.tables().runs().is_empty());
    assert_eq!(restored.state.volume(first.handle(), "data").unwrap().number, 7);
    assert!(!restored.state.is_erased(first) && !restored.state.is_erased(second));

    accept(&mut restored, erase("acme"));
    finish_erasure(&mut restored, first);
    assert_eq!(**restored.state.tables().unknown_volumes().get(&NodeHandle(0)).unwrap(), [foreign]);
}

/// An erasure waits 300 s for a killed attempt. The checks are at 200 s and 400 s.
#[test]
fn attempt_that_never_ends_is_abandoned() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n");
    let id = add_tenant(&mut cluster, "acme", "");
    let run = cluster.run(job_of("acme", test_task("t", &[])));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    accept(&mut cluster, erase("acme"));

    for is_awaited in [true, false] {
        cluster.sleep(Millis::from_secs(200));
        cluster.advance_all();
        assert_eq!(cluster.state.is_killed(attempt), is_awaited);
    }
    finish_erasure(&mut cluster, id);
}

/// The tree may have 8 levels, so a chain of 8 cannot move below another tenant.
#[test]
fn erased_descendants_do_not_block_a_move() {
    let mut cluster = Cluster::new();
    let top = add_tenant(&mut cluster, "t1", "");
    let chain = [2, 3, 4, 5, 6, 7, 8]
        .map(|depth| add_tenant(&mut cluster, &format!("t{depth}"), &format!("t{}", depth - 1)));
    reject(&mut cluster, create("t1", "default"), "nesting depth");

    accept(&mut cluster, Command::delete_tenant("t2", DeleteScope::Subtree));
    finish_erasure(&mut cluster, chain[0]);
    accept(&mut cluster, create("t1", "default"));
    assert_eq!(cluster.state.tenant(chain[6].handle()).parent, Some(top.handle()));
}

#[test]
fn name_stays_reserved_while_a_template_excepts_it() {
    let mut cluster = Cluster::new();
    add_tenant(&mut cluster, "acme", "default");
    let yaml = "for_each_tenant: { except: [acme] }\ntasks: [{ name: t, exec: { command: [date] } }]";
    accept(&mut cluster, submit(JobSpec { tenant: "default".into(), ..parse_job("j", yaml) }, None));

    accept(&mut cluster, erase("acme"));
    reject(&mut cluster, release("acme"), "`for_each_tenant.except`");
}

#[test]
fn token_cannot_create_one_for_a_former_descendant() {
    let token = |tenant: &str, hash: u128, parent: Option<u128>| {
        Command::CreateToken(TokenSpec {
            tenant: tenant.into(),
            name: format!("t{hash}"),
            role: Role::Admin,
            hash: TokenHash(hash),
            lifetime: None,
            join: JoinTerms::default(),
            parent: parent.map(TokenHash),
            user: None,
        })
    };
    let mut cluster = Cluster::new();
    add_tenant(&mut cluster, "acme", "default");
    accept(&mut cluster, token("default", 1, None));
    accept(&mut cluster, token("acme", 2, Some(1)));

    accept(&mut cluster, create("acme", ""));
    reject(&mut cluster, token("acme", 3, Some(1)), "further than your own");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, max_shrink_time: 30_000, ..ProptestConfig::default() })]

    #[test]
    fn erasures_among_random_commands_finish(
        steps in prop::collection::vec((random::step(), 0u8..3, 0u8..16), 20..100),
        transitions in prop::sample::select(vec![8usize, 4_096]),
    ) {
        let mut cluster = Cluster::new();
        cluster.state.limits.transitions = transitions;
        cluster.state.limits.audit_bytes = 1 << 10;
        for number in 0..3 {
            cluster.node(&format!("n{number}"));
            add_tenant(&mut cluster, &format!("t{number}"), "");
        }

        let mut erased = Vec::new();
        for (step, tenant, action) in steps {
            random::perform(&mut cluster, &step);

            // Erase a tenant after 1 step in 16, and try to reuse its name after 5 in 16.
            let name = format!("t{tenant}");
            if action == 0 {
                erased.extend(cluster.state.tenant_id(&name));
                cluster.execute(erase(&name));
            } else if action < 6 && cluster.execute(release(&name)) == Reply::Done {
                prop_assert!(!erased.contains(&add_tenant(&mut cluster, &name, "")));
            }
        }

        for id in erased {
            finish_erasure(&mut cluster, id);
        }
        random::settle(&mut cluster);
    }
}
