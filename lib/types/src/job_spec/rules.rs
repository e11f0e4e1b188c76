//! The rules that every job spec must satisfy, however it was written (`docs/design/jobs.md#bounded-input`).
//!
//! The server applies them to each spec that it receives, and the parser to each spec that it builds, so both give
//! the same code, message and help. Rules that need the cluster's state or the time zone database are in the server's
//! admission checks.

mod collisions;
mod control;
mod flow;
mod graph;
mod params;
mod program;
mod reachability;
mod references;
mod service;
pub mod spelling;
mod task;
mod violation;

use std::collections::BTreeSet;
use std::fmt::Display;

use super::Control;
use super::limits::{self, Bounds};
use super::metadata::{LABEL_RULE, is_label};
use super::params::values_error;
use super::template::Template;
use super::template::Variable;
use super::upload::parse_name;
use super::{
    AFTER_MAX, CHANNELS_MAX, Data, Events, FULL_NAME_MAX, ForEachTenant, GROUP_DEPTH_MAX, JobSpec,
    JobTriggers, JoinPolicy, Metadata, NotificationTrigger, Notify, PATTERN_BYTES_MAX, PATTERNS_MAX, Param,
    Pattern, Permits, SEMAPHORES_MAX, Schedule, TASKS_MAX, TaskSpec, Tenancy, UnexpandedVariable,
    UpstreamJobs, UpstreamResult, is_full_name,
};
use super::{Message, Output, RECIPIENTS_MAX};
use crate::code::Code;
use crate::name::{NAME_MAX, NameKind};
use crate::time::Millis;
use crate::time::window::Size;
use violation::Violations;

pub(crate) use graph::TaskSet;
pub use violation::Violation;

/// The maximum length of a time zone name, in bytes.
const ZONE_BYTES_MAX: usize = 64;
const DESCRIPTION_BYTES_MAX: usize = 4_096;
const OWNER_BYTES_MAX: usize = 256;
const LABELS_MAX: usize = 32;
/// The maximum number of per-tenant values in a template. It bounds the cost of checking them.
const TENANT_VALUES_MAX: usize = 20_000;

type Checked = Result<(), Violation>;

impl JobSpec {
    /// Returns the rules that a newly submitted spec breaks. Some rules are checked only once others hold, so fixing
    /// these violations can reveal more.
    pub fn violations(&self) -> Vec<Violation> {
        let mut found = self.check();
        if found.is_empty() {
            collisions::check(self, &mut found);
            check_plain_text(self, &mut found);
            check_credentials(self, &mut found);
            params::check_numbers(self, &mut found);
            found.add(self.data.iter().try_for_each(check_own_locations));
        }
        found.into_vec()
    }

    /// Checks a stored spec, to which the rules for new specs do not apply.
    ///
    /// `apply` calls this for a service that is rolled back, and replies with the violation's text. For a service, neither
    /// the result nor that text may change, so a stricter rule belongs in [`JobSpec::violations`].
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn validate(&self) -> Result<(), Violation> {
        self.check().into_vec().into_iter().next().map_or(Ok(()), Err)
    }

    /// Applies the rules for both new and stored specs.
    fn check(&self) -> Violations {
        // Has no `..`, so that a new field does not compile until someone has decided on its rules.
        let JobSpec {
            // See `service`.
            service: _,
            tenant,
            tenancy,
            name,
            metadata,
            priority,
            schedule,
            tasks,
            params,
            after,
            depends_on_past,
            timeout,
            queue_timeout,
            semaphores,
            cleanup_timeout,
            data,
            events,
            notify,
            deadline,
            upload,
            concurrency_limit,
            values_are_text: _,
        } = self;

        let mut found = Violations::default();
        found.add(valid_name("tenant", tenant, NameKind::Object));
        found.add(valid_name("name", name, NameKind::Object));
        found.add(check_metadata(metadata));

        found.add(in_range("priority", Some(*priority), limits::PRIORITY));
        found.add(in_range("concurrency", *concurrency_limit, limits::ACTIVE_RUNS));
        found.add(duration("timeout", *timeout, limits::TIMEOUT));
        found.add(duration("queue_timeout", *queue_timeout, limits::TIMEOUT));
        found.add(check_permits(semaphores));
        found.add(duration("cleanup_timeout", *cleanup_timeout, limits::TIMEOUT));
        found.add(duration("deadline", deadline.map(|deadline| deadline.after), limits::TIMEOUT));

        let is_upload_name = upload.as_deref().is_none_or(|upload| parse_name(upload).is_some());
        found.add(ensure("upload", is_upload_name, "expected a tenant, a dot, and the digest of a manifest"));

        found.add(schedule.iter().try_for_each(check_schedule));
        found.add(after.iter().try_for_each(check_upstream_jobs));

        let is_triggered = schedule.is_some() || after.is_some();
        if *depends_on_past {
            found.add(ensure("depends_on_past", is_triggered, "requires `schedule` or `after`"));
            let reason = "cannot be combined with time windows, which are rebuilt in any order";
            found.add(ensure("depends_on_past", !self.has_windows(), reason));
        }

        if let Some(channels) = notify {
            found.add(check_channels(channels));
        }

        // The limits on parameters bound the cost of checking the tasks that use them.
        if !found.add(params::check_declarations(params)) {
            return found;
        }
        for param in params {
            found.add(params::check_default(param, is_triggered && !self.is_template()));
        }

        check_tasks(self, tasks, &mut found);

        // The remaining rules follow the references between tasks, and rely on all of the above.
        if !found.is_empty() {
            return found;
        }

        found.add(service::check(self));
        found.add(references::check(self));
        found.add(check_tenancy(self, tenancy));
        found.add(data.iter().try_for_each(check_data));
        found.add(events.iter().try_for_each(check_events));
        if found.is_empty() {
            found.add(no_error("outputs", self.data_error()));
            found.add(no_error("events", self.events_error()));
        }
        found
    }
}

/// Rejects the variables that would stay text.
fn check_plain_text(job: &JobSpec, found: &mut Violations) {
    let reject = |unexpanded: Option<UnexpandedVariable>| {
        let Some(unexpanded) = unexpanded else { return Ok(()) };
        let mut help =
            "this field takes no variables; write the value itself, or pass it in `env` or as an argument"
                .to_owned();
        // Only code, such as a script's own `${tenant}`, has a reason to contain that text.
        if matches!(unexpanded.field.as_str(), "container.entrypoint" | "python.code") {
            help += &format!("; `$${{{}}}` means that text", unexpanded.variable);
        }
        Err(Violation::new(&unexpanded.field, &unexpanded).at_variable(&unexpanded.variable).with_help(help))
    };

    found.add(reject(job.unexpanded_variable()));
    found.for_each_task(&job.tasks, |_, task, found| _ = found.add(reject(task.unexpanded_variable())));
}

/// Rejects the credentials in locations that do not come from a secret.
fn check_credentials(job: &JobSpec, found: &mut Violations) {
    let exposed = |field: &str, help: &str| {
        let message = "has a password, token or signature that everyone who can view the job could read";
        Err(Violation::new(field, message).with_help(help))
    };

    if let Some(data) = &job.data {
        let help = "leave it out, and give it as a secret to the task that needs it";
        if data.inputs.iter().any(|input| input.uri.0.exposes_credential()) {
            found.add(exposed("inputs", help));
        }
        if data.outputs.iter().any(|output| output.uri.0.exposes_credential()) {
            found.add(exposed("outputs", help));
        }
    }
    if !found.is_empty() {
        return;
    }

    found.for_each_task(&job.tasks, |_, task, found| {
        if let Some((field, help)) = task.exposed_credential() {
            found.add(exposed(field, help));
        }
    });
}

/// Checks the notification rules of a job or a tenant.
///
/// # Errors
/// Returns the first violation.
pub fn check_channels(channels: &[Notify]) -> Result<(), Violation> {
    at_most("notify", channels.len(), CHANNELS_MAX)?;
    for (index, Notify { channel, on, to }) in channels.iter().enumerate() {
        valid_name(format_args!("notify[{index}].channel"), channel, NameKind::Object)?;
        at_most(format_args!("notify[{index}].on"), on.len(), NotificationTrigger::ALL.len())?;

        let field = format!("notify[{index}].to");
        check_recipients(&field, to)?;
        let mut variables = to.iter().flat_map(Template::variables);
        let unavailable = variables.find(|used| !matches!(used, Variable::Var(_) | Variable::Tenant));
        no_error(
            field,
            unavailable.map(|used| format!("cannot use `{used}`; only `vars.NAME` and `tenant` are allowed")),
        )?;
    }

    // One channel can have several rules, as long as their recipients differ.
    let targets =
        Vec::from_iter(channels.iter().map(|rule| Notify { on: Vec::new(), ..rule.clone() }.to_string()));
    distinct("notify", &targets)
}

fn check_recipients(field: &str, to: &[Template]) -> Checked {
    at_most(field, to.len(), RECIPIENTS_MAX)?;
    at_most(field, to.iter().map(|address| address.to_string().len()).sum(), Message::RECIPIENTS_BYTES_MAX)?;
    ensure(field, !to.iter().any(Template::is_empty), "has an empty address")?;
    to.iter().try_for_each(|address| no_nul(field, address))
}

/// Rejects an output that all time windows would share. Lineage would call a window fresh that another has overwritten.
fn check_own_locations(data: &Data) -> Checked {
    let shared = data.outputs.iter().find(|output| data.size != Size::Whole && output.uri.size().is_none());
    let Some(Output { uri, .. }) = shared else { return Ok(()) };

    let message = format!("`{uri}` is the same for every {}", data.size.as_str());
    let help = "if each run replaces it, set `window: none`; if each run writes its own part, name that part with `${window}`";
    Err(Violation::new("outputs", message).with_help(help))
}

/// Checks each task of a job, and then the dependencies between them.
fn check_tasks(job: &JobSpec, tasks: &[TaskSpec], found: &mut Violations) {
    found.add(ensure("tasks", !tasks.is_empty(), "must not be empty"));
    if !found.add(at_most("tasks", tasks.len(), TASKS_MAX)) {
        return;
    }

    found.for_each_task(tasks, |_, task, found| {
        task::check(task, &job.params, found);
        found.add(check_self_deadlock(job, task));
        found.add(check_written_outputs(job, task));
    });

    if found.is_empty() {
        graph::check(tasks, found);
    }
}

fn check_metadata(Metadata { description, owner, labels }: &Metadata) -> Checked {
    at_most("description", description.len(), DESCRIPTION_BYTES_MAX)?;
    at_most("owner", owner.len(), OWNER_BYTES_MAX)?;
    at_most("labels", labels.len(), LABELS_MAX)?;

    let invalid = labels.iter().flat_map(|(key, value)| [key, value]).find(|text| !is_label(text));
    no_error(
        "labels",
        invalid.map(|text| format!("invalid key or value `{text:.64}`: expected {LABEL_RULE}")),
    )
}

fn check_permits(permits: &Permits) -> Checked {
    at_most("semaphores", permits.len(), SEMAPHORES_MAX)?;
    permits.iter().try_for_each(|(name, count)| {
        valid_name("semaphores", name, NameKind::Object)?;
        in_range(format_args!("semaphores.{name}"), Some(*count), limits::PERMITS)
    })
}

/// Rejects a task that could wait for its own run.
fn check_self_deadlock(job: &JobSpec, task: &TaskSpec) -> Checked {
    let held = task.placement.semaphores.keys().find(|name| job.semaphores.contains_key(*name));
    no_error(
        "semaphores",
        held.map(|name| format!("the run already holds `{name}`; remove it from the task or from the job")),
    )?;

    let awaits_itself =
        matches!(task.control(), Some(Control::Await(run)) if run.job == job.name && run.date.is_none());
    ensure(
        "wait_for_run.job",
        !awaits_itself,
        "a run cannot wait for itself; set `date`, or use `depends_on_past`",
    )?;
    ensure("job.name", task.child_job().is_none_or(|child| child.name != job.name), "a job cannot run itself")
}

fn check_written_outputs(job: &JobSpec, task: &TaskSpec) -> Checked {
    let declared = job.data.as_ref().map_or(0, |data| data.outputs.len());
    let written = &task.flow.outputs;
    let are_valid =
        written.is_sorted_by(|a, b| a < b) && written.iter().all(|at| usize::from(*at) < declared);
    ensure("outputs", are_valid, "must be positions in the job's outputs, in ascending order")
}

impl JobTriggers {
    /// Checks the rules that these fields have in a spec.
    ///
    /// # Errors
    /// Returns the first rule that is broken.
    pub fn validate(&self) -> Result<(), Violation> {
        valid_name("name", &self.name, NameKind::Object)?;
        self.schedule.iter().try_for_each(check_schedule)?;
        self.after.iter().try_for_each(check_upstream_jobs)
    }
}

fn check_schedule(Schedule { when, overlap: _, catch_up, jitter, count }: &Schedule) -> Checked {
    if when.patterns.is_empty() {
        let help = r#"add `every: 10m`, `cron: "0 2 * * *"` or `at: "2026-12-01T02:00:00Z"`"#;
        let violation = Violation::new("schedule", "does not specify any times");
        return Err(violation.with_code(Code::Schedule).with_help(help));
    }

    for (field, patterns) in [("schedule", &when.patterns), ("schedule.except", &when.except)] {
        if patterns.len() > PATTERNS_MAX {
            let help = "combine them with lists in a cron expression, or split the job";
            let violation = Violation::new(field, format_args!("has more than {PATTERNS_MAX} patterns"));
            return Err(violation.with_code(Code::TooLarge).with_help(help));
        }
        patterns.iter().try_for_each(|pattern| check_pattern(field, pattern))?;
    }

    if let Some(rule) = &when.business_days {
        let field = "schedule.business_days";
        rule.calendar.iter().try_for_each(|name| valid_name(field, name, NameKind::Object))?;
        no_error(field, rule.validation_error())?;
    }

    at_most("schedule.timezone", when.timezone.len(), ZONE_BYTES_MAX)?;
    in_range("schedule.not_before", when.not_before.map(|at| at.0), limits::TIME)?;
    in_range("schedule.not_after", when.not_after.map(|at| at.0), limits::TIME)?;
    in_range("schedule.count", *count, limits::SCHEDULED_TIMES)?;
    duration("schedule.jitter", *jitter, limits::JITTER)?;
    duration("schedule.catch_up.window", catch_up.window, limits::TIMEOUT)?;
    in_range("schedule.catch_up.max", catch_up.max, limits::CATCH_UP_TIMES)
}

fn check_pattern(list: &str, pattern: &Pattern) -> Checked {
    let field = format!("{list}.{}", pattern.keyword());
    match pattern {
        Pattern::Every(interval) => duration(field, *interval, limits::INTERVAL),
        Pattern::At(time) => in_range(field, Some(time.0), limits::TIME),
        Pattern::Cron(text) | Pattern::Quartz(text) | Pattern::Iso(text) => {
            at_most(field, text.len(), PATTERN_BYTES_MAX)
        }
    }
}

fn check_upstream_jobs(after: &UpstreamJobs) -> Checked {
    let UpstreamJobs { jobs, tasks, join, on, allow_gaps } = after;
    ensure("after.jobs", !jobs.is_empty(), "must not be empty")?;
    at_most("after.jobs", jobs.len(), AFTER_MAX)?;
    jobs.iter().try_for_each(|job| valid_name("after.jobs", job, NameKind::Object))?;
    distinct("after.jobs", jobs)?;

    at_most("after.jobs", after.entries().len(), AFTER_MAX)?;
    tasks.values().flatten().try_for_each(|task| valid_task_name("after.jobs", task))?;
    tasks.values().try_for_each(|tasks| distinct("after.jobs", tasks))?;

    let awaits_success = tasks.is_empty() || *on == UpstreamResult::Succeeded;
    ensure("after.on", awaits_success, "must be `succeeded` if `after` names a task")?;

    if *allow_gaps && *join != JoinPolicy::Window {
        let message = format!("cannot be used with `join: {}`", join.as_str());
        let help = "remove it, or set `join: window` and give the job a `schedule`";
        return Err(Violation::new("after.allow_gaps", message).with_help(help));
    }
    Ok(())
}

/// Checks `for_each_tenant`, which makes the job a template that each child tenant runs with its own
/// parameter values. The children's copies, called instances, are generated by the servers and cannot be
/// submitted.
fn check_tenancy(job: &JobSpec, tenancy: &Tenancy) -> Checked {
    let ForEachTenant { params, except } = match tenancy {
        Tenancy::Own => return Ok(()),
        Tenancy::Instance { .. } => {
            return Err(Violation::new("tenant", "only a server can create an instance"));
        }
        Tenancy::Template(children) => &**children,
    };

    except.iter().try_for_each(|tenant| valid_name("for_each_tenant.except", tenant, NameKind::Object))?;
    at_most("for_each_tenant.params", params.values().flatten().count(), TENANT_VALUES_MAX)?;

    let counts: Vec<&Param> = job.count_params().collect();
    for (tenant, values) in params {
        valid_name("for_each_tenant.params", tenant, NameKind::Object)?;
        let field = format!("for_each_tenant.params.{tenant}");
        ensure(&field, !except.contains(tenant), "has no effect, because the tenant is also in `except`")?;
        no_error(&field, values_error(&job.params, values))?;
        let mut sizes = counts.iter().filter(|param| values.contains_key(&param.name));
        no_error(&field, sizes.find_map(|param| param.array_size(Some(values)).err()))?;
    }
    Ok(())
}

fn check_data(data: &Data) -> Checked {
    // Minute and hour windows are always in UTC, so their time zone must be empty.
    let zone_bytes_max = if data.size.has_zone() { ZONE_BYTES_MAX } else { 0 };
    at_most("window.timezone", data.timezone.len(), zone_bytes_max)?;

    for input in &data.inputs {
        in_range("inputs.lookback", Some(input.lookback), limits::LOOKBACK)?;
    }
    Ok(())
}

fn check_events(Events { names: _, files, queue, every, quiet, max_wait, max }: &Events) -> Checked {
    if let Some(files) = files {
        no_nul("events.files", files)?;
    }
    if let Some(queue) = queue {
        no_nul("events.queue", &queue.location)?;
    }

    duration("events.every", *every, limits::EVENT_POLL)?;
    duration("events.quiet", *quiet, limits::EVENT_QUIET)?;
    duration("events.max_wait", *max_wait, limits::EVENT_WAIT)?;
    in_range("events.max", Some(*max), limits::EVENT_BATCH)
}

/// Reports a violation at `field` unless the condition holds.
fn ensure(field: impl Display, holds: bool, message: impl Display) -> Checked {
    if holds { Ok(()) } else { Err(Violation::new(field, message)) }
}

/// Reports a violation at `field` if there is an error message.
fn no_error(field: impl Display, error: Option<impl Display>) -> Checked {
    error.map_or(Ok(()), |message| Err(Violation::new(field, message)))
}

/// Checks a number, if it is set.
fn in_range(field: impl Display, value: Option<impl Into<u64>>, bounds: Bounds) -> Checked {
    no_error(field, value.and_then(|value| bounds.error_for(value.into())))
}

/// Checks a duration, if it is set.
fn duration(field: impl Display, value: impl Into<Option<Millis>>, bounds: Bounds) -> Checked {
    in_range(field, value.into().map(|value| value.0), bounds)
}

/// Checks the length of a list, or of a string in bytes.
fn at_most(field: impl Display, len: usize, max: usize) -> Checked {
    ensure(field, len <= max, format_args!("length {len} exceeds the limit of {max}"))
}

fn valid_name(field: impl Display, text: &str, kind: NameKind) -> Checked {
    let shown = &text[..text.floor_char_boundary(NAME_MAX + 1)];
    ensure(field, kind.is_valid(text), format_args!("invalid name `{shown}`: expected {}", kind.rule()))
}

/// Checks the name of a task, which may start with those of its groups.
fn valid_task_name(field: &str, text: &str) -> Checked {
    text.split('.').try_for_each(|part| valid_name(field, part, NameKind::Object))?;
    let too_long = format_args!(
        "with the names of its groups, a task's name can have at most {FULL_NAME_MAX} characters and {GROUP_DEPTH_MAX} dots"
    );
    ensure(field, is_full_name(text), too_long)
}

fn distinct<T: Ord + Copy + Display>(field: impl Display, values: impl IntoIterator<Item = T>) -> Checked {
    let mut seen = BTreeSet::new();
    let duplicate = values.into_iter().find(|value| !seen.insert(*value));
    no_error(field, duplicate.map(|value| format!("duplicate value `{value}`")))
}

fn no_nul(field: impl Display, template: &Template) -> Checked {
    ensure(field, !template.to_string().contains('\0'), "contains a NUL byte")
}
