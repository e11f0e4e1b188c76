//! Job templates. The default tenant is the parent.
//!
//! A template is a job with `for_each_tenant`. It never runs itself, but each child tenant gets a copy, its
//! instance. An instance that cannot be created or updated is blocked.
//!
//! - `versions` and `active_runs` return one value for `acme` and one for `globex`. `None` means no instance.
//! - `template_with(children, name, fields)` takes the YAML of `for_each_tenant`, and further YAML fields.
//! - `children_of(parent, names)` creates or moves tenants. The parent `""` is the top level.
//! - The number in `start(tenant, job, key)` is the idempotency key. `pause(tenant, job, false)` resumes a
//!   job.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, DeleteScope, PauseRequest, Submit, TenantInTree};
use berth_types::encoding::Bytes;
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::JobSpec;
use berth_types::time::Millis;
use proptest::prelude::*;

use crate::runs::templates::instances::{forecast_instances, instance_error};
use crate::testing::{Cluster, parse_job, submit};

const CHILDREN: [&str; 2] = ["acme", "globex"];
const MINUTE: Millis = Millis(60_000);
const SCHEDULED: &str = "schedule: { every: 1m }";
const NEEDS_SECRET: &str = "defaults: { env: { KEY: '${secrets.key}' } }";
const REGIONAL: &str = "schedule: { every: 1m }\nparams: { region: { type: text } }";

pub(crate) fn template(name: &str, fields: &str) -> JobSpec {
    template_with("true", name, fields)
}

fn template_with(children: &str, name: &str, fields: &str) -> JobSpec {
    parse_job(
        name,
        &format!(
            "for_each_tenant: {children}\n{fields}\ntasks: [{{ name: a, exec: {{ command: [date] }} }}]"
        ),
    )
}

fn own_job(tenant: &str, name: &str) -> JobSpec {
    JobSpec { tenant: tenant.into(), ..test_job(name, vec![test_task("a", &[])]) }
}

pub(crate) fn children_of(parent: &str, names: impl IntoIterator<Item = impl AsRef<str>>) -> Command {
    let tenants = names
        .into_iter()
        .map(|name| TenantInTree { parent: parent.into(), ..TenantInTree::new(name.as_ref()) });
    Command::replace_tenants(tenants.collect(), true)
}

pub(crate) fn delete(tenant: &str, job: &str) -> Command {
    Command::DeleteJob { tenant: tenant.into(), job: job.into() }
}

fn stop(tenant: &str, job: &str) -> Command {
    Command::StopJob { tenant: tenant.into(), job: job.into() }
}

fn pause(tenant: &str, job: &str, paused: bool) -> Command {
    let pause = paused.then(|| PauseRequest { note: String::new(), until: None });
    Command::PauseJob { tenant: tenant.into(), job: job.into(), pause }
}

fn start(tenant: &str, job: &str, key: u128) -> Command {
    Command::Submit(Submit {
        tenant: tenant.into(),
        job: job.into(),
        start: Some(RequestId(key)),
        ..Submit::default()
    })
}

fn set_secret(tenant: &str) -> Command {
    Command::SetSecret {
        tenant: tenant.into(),
        name: "key".into(),
        ciphertext: Bytes(vec![1]),
        store: None,
        is_database: false,
        shared: false,
        source: None,
    }
}

struct Family(Cluster);

impl Family {
    fn new() -> Family {
        let mut family = Family(Cluster::new());
        family.accept(children_of("default", CHILDREN));
        family
    }

    #[track_caller]
    fn accept(&mut self, command: Command) {
        let reply = self.0.execute(command);
        assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
    }

    #[track_caller]
    fn reject(&mut self, command: Command, expected: &str) {
        let reply = self.0.execute(command);
        assert!(
            matches!(&reply, Reply::Rejected(error) if error.to_string().contains(expected)),
            "{reply:?}"
        );
    }

    #[track_caller]
    fn apply(&mut self, spec: JobSpec) {
        self.accept(submit(spec, None));
    }

    fn instance(&self, tenant: &str, name: &str) -> Option<JobHandle> {
        Some(self.0.state.instance_named(self.0.state.tenant_named(tenant)?, name)?.0)
    }

    /// Returns the version of the template that each child has.
    fn versions(&self, name: &str) -> [Option<u64>; 2] {
        CHILDREN.map(|child| Some(self.0.state.job(self.instance(child, name)?).template.as_ref()?.version))
    }

    fn active_runs(&self, name: &str) -> [usize; 2] {
        CHILDREN.map(|child| self.0.state.index.active_runs_of(self.instance(child, name).unwrap()).count())
    }

    #[track_caller]
    fn assert_blocked(&self, tenant: &str, name: &str, expected: &str) {
        let error = instance_error(&self.0.state, self.0.state.tenant_named(tenant).unwrap(), name).unwrap();
        assert!(error.to_string().contains(expected), "{error}");
    }

    fn pass_minute(&mut self) {
        self.0.sleep(MINUTE);
        self.0.fire_all();
        self.0.advance_all();
    }
}

#[test]
fn each_child_runs_with_only_its_own_values() {
    let mut family = Family::new();
    let spec =
        template_with("{ params: { acme: { region: europe }, globex: { region: asia } } }", "j", REGIONAL);
    assert_eq!(berth_spec::parse(berth_spec::to_yaml(&spec).as_bytes(), "j").ok().unwrap().job, spec);
    family.apply(spec);
    let spec = format!("{:?}", family.0.state.spec_of(family.instance("acme", "j").unwrap()));
    assert!(spec.contains("europe") && !spec.contains("asia") && !spec.contains("globex"), "{spec}");
    family.pass_minute();
    assert_eq!(family.active_runs("j"), [1, 1]);
}

/// Running as root needs a node that grants it to the tenant. A node that names only `acme` must not satisfy
/// the instance of `globex`.
#[test]
fn each_child_needs_its_own_grant() {
    let mut family = Family::new();
    let tasks = "tasks: [{ name: a, exec: { command: [id] }, security: { user: 0 } }]";
    family.apply(parse_job("j", &format!("for_each_tenant: true\n{tasks}")));
    let state = &family.0.state;
    let may_run = |child| {
        let spec = state.tables.specs().get(state.job(family.instance(child, "j").unwrap()).spec).unwrap();
        state.tables.classes().get(&spec.classes[0]).unwrap().constraints[0].accepts(Some("acme"))
    };
    assert_eq!(["acme", "globex"].map(may_run), [true, false]);
}

#[test]
fn instances_follow_the_tenant_tree() {
    let mut family = Family::new();
    family.apply(template("j", SCHEDULED));
    family.accept(children_of("default", ["new"]));
    family.accept(children_of("acme", ["grandchild"]));
    assert!(family.instance("grandchild", "j").is_none());

    // A new child has an instance at once, and is no longer empty. Moving it out of the family removes the
    // instance.
    family.accept(start("new", "j", 1));
    family.reject(Command::delete_tenant("new", DeleteScope::IfEmpty), "berth tenant erase");
    family.accept(children_of("", ["new"]));
    family.accept(Command::delete_tenant("new", DeleteScope::IfEmpty));
    family.apply(template_with("{ except: [acme] }", "j", SCHEDULED));
    assert_eq!(family.versions("j"), [None, Some(2)]);
}

#[test]
fn blocked_update_keeps_the_previous_version_until_the_secret_exists() {
    let mut family = Family::new();
    family.apply(template("j", ""));

    // The parent's secret is of no use to `globex`.
    family.accept(set_secret("default"));
    family.accept(set_secret("acme"));
    assert_eq!(forecast_instances(&family.0.state, &template("j", NEEDS_SECRET)).unwrap().blocked.len(), 1);
    family.apply(template("j", NEEDS_SECRET));
    assert_eq!(family.versions("j"), [Some(2), Some(1)]);
    family.assert_blocked("globex", "j", "no secret `key`");
    family.accept(set_secret("globex"));
    assert_eq!(family.versions("j"), [Some(2), Some(2)]);
}

#[test]
fn missing_value_blocks_downstream_instances_until_it_is_set() {
    let mut family = Family::new();
    family.apply(template_with("{ params: { acme: { region: eu } } }", "up", REGIONAL));
    family.apply(template("down", "after: [up]"));
    family.assert_blocked("globex", "up", "for_each_tenant.params.globex.region");
    assert_eq!(family.versions("down"), [Some(1), None]);
    family.apply(template_with(
        "{ params: { acme: { region: eu }, globex: { region: us } } }",
        "up",
        REGIONAL,
    ));
    assert_eq!(family.versions("down"), [Some(1), Some(1)]);
    assert_eq!(
        family.0.state.job(family.instance("acme", "up").unwrap()).version,
        1,
        "its spec is unchanged"
    );
    family.reject(delete("default", "up"), "downstream");
}

#[test]
fn own_job_with_the_same_name_is_left_alone() {
    let mut family = Family::new();
    family.apply(own_job("acme", "j"));
    family.apply(template("j", ""));
    family.accept(delete("default", "j"));
    family.apply(template("j", ""));
    family.assert_blocked("acme", "j", "its own job");
    family.accept(delete("acme", "j"));
    assert_eq!(family.versions("j"), [Some(1), Some(1)]);
}

#[test]
fn full_share_is_retried_by_a_timer() {
    let mut family = Family::new();
    family.accept(Command::SetStateMemory { bytes: 1 << 20 });
    let large = || JobSpec {
        tasks: (0..10).map(|at| test_task(&format!("t{at}"), &[])).collect(),
        ..template("j", "")
    };
    family.apply(large());

    // Sixty instances of ten tasks use up the family's share of the 1 MiB.
    family.accept(children_of("default", (0..60).map(|number| format!("t{number}"))));
    family.accept(children_of("default", ["last"]));
    family.assert_blocked("last", "j", "state memory");
    family.accept(Command::SetStateMemory { bytes: 1 << 30 });
    family.pass_minute();
    assert!(family.instance("last", "j").is_some());
}

#[test]
fn pause_of_the_template_leaves_a_tenants_own_pause() {
    let mut family = Family::new();
    family.apply(template("j", SCHEDULED));
    family.accept(pause("acme", "j", true));
    family.accept(pause("default", "j", true));
    family.pass_minute();
    assert_eq!(family.active_runs("j"), [0, 0]);
    family.accept(pause("default", "j", false));
    family.pass_minute();
    assert_eq!(family.active_runs("j"), [0, 1]);
}

#[test]
fn stop_and_delete_reach_every_instance() {
    let mut family = Family::new();
    family.apply(template("j", SCHEDULED));
    family.pass_minute();
    family.reject(delete("default", "j"), "active runs in tenant `acme`");

    family.accept(stop("default", "j"));
    family.pass_minute();
    assert_eq!(family.active_runs("j"), [0, 0]);
    family.reject(start("acme", "j", 1), "stopped");

    // Applying the template again lifts the stop.
    family.apply(template("j", SCHEDULED));
    family.accept(start("acme", "j", 2));

    family.accept(stop("default", "j"));
    family.accept(delete("default", "j"));
    assert_eq!(family.versions("j"), [None, None]);
}

#[test]
fn templates_do_not_run_and_instances_are_read_only() {
    let mut family = Family::new();
    family.reject(submit(template("j", ""), Some(RequestId(1))), "only its instances run");
    family.apply(template("j", ""));
    family.reject(start("default", "j", 2), "only its instances run");
    family.reject(submit(own_job("default", "j"), None), "delete the job first");
    let after = template("k", "after: [j]").after;
    family.reject(submit(JobSpec { after, ..own_job("default", "k") }, None), "different tenants");
    for command in [submit(own_job("acme", "j"), None), stop("acme", "j"), delete("acme", "j")] {
        family.reject(command, "instance of the template `default/j`");
    }
    let forged =
        JobSpec { name: "k".into(), ..family.0.state.spec_of(family.instance("acme", "j").unwrap()) };
    family.reject(submit(forged, None), "only a server");
}

const WITH_EVENTS: &str = "events: { files: /in/ }";
const WITH_DATA: &str = "outputs: '/out/${tenant}/${window:%Y/%m/%d}/'";

#[test]
fn each_instance_has_its_own_poller_and_dataset() {
    let mut family = Family::new();
    family.apply(template("events", WITH_EVENTS));
    family.apply(template("data", WITH_DATA));
    for child in CHILDREN {
        assert!(
            crate::triggers::poller_of(&family.0.state, family.instance(child, "events").unwrap()).is_some()
        );
        assert!(family.0.state.dataset_of(family.instance(child, "data").unwrap()).is_some());
    }
    family.reject(stop("acme", "events-files"), "instance of the template");
    family.accept(delete("default", "events"));
    family.accept(delete("default", "data"));
    assert!(family.0.state.index.jobs().is_empty());
}

const TENANTS: [&str; 3] = ["default", "acme", "globex"];
const JOBS: [&str; 2] = ["up", "down"];

fn any_command() -> impl Strategy<Value = Command> {
    let fields = vec!["", SCHEDULED, NEEDS_SECRET, REGIONAL, WITH_EVENTS, WITH_DATA, "after: [up]"];

    // Repeated entries make a choice more likely.
    let children = vec!["true", "true", "{ except: [globex] }"];
    let tenants = [&TENANTS[..], &["default"; 2]].concat();
    let [fields, children, tenant, job] =
        [fields, children, tenants, JOBS.to_vec()].map(prop::sample::select);
    (0..14u8, tenant, job, fields, children, any::<u128>()).prop_map(
        |(kind, tenant, job, fields, children, key)| match kind {
            0..4 => {
                let spec = template_with(children, "j", fields);
                submit(JobSpec { tenant: tenant.into(), name: job.into(), ..spec }, None)
            }
            4 => submit(own_job(tenant, job), None),
            5 => delete(tenant, job),
            6 => stop(tenant, job),
            7 | 8 => pause(tenant, job, kind == 7),
            9 => start(tenant, job, key),
            10 => set_secret(tenant),
            11 => children_of(tenant, ["globex"]),
            12 => children_of("", [tenant]),
            _ => Command::Advance,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_instance_ends_up_current_or_blocked(commands in prop::collection::vec(any_command(), 1..50), budget in 1..40usize) {
        let mut family = Family::new();
        family.0.state.limits.transitions = budget;
        for command in commands {
            family.0.sleep(Millis(7_000));
            family.0.execute(command);
        }

        // Blocked instances are retried once a minute. Afterwards, only those with an error may still be
        // outdated.
        for _ in 0..3 {
            family.pass_minute();
        }
        let state = &family.0.state;
        for tenant in TENANTS.map(|name| state.tenant_named(name).unwrap()) {
            for job in JOBS {
                prop_assert_eq!(state.is_instance_outdated(tenant, job), instance_error(state, tenant, job).is_some());
            }
        }
    }
}
