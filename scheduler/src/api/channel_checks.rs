//! Checks the channels and recipients that a job or a tenant names. Channels are encrypted or in a file, so API handlers
//! call these functions, which may block on file I/O.

use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::command::TenantInTree;
use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{Control, JobSpec, Notify};

use crate::notifier::{Obstacle, Preflight, RecipientError, Sender};
use crate::raft_log::admission::{missing_object_error, violation};

/// A rule of `notify`, or a `notify` task.
struct Destination<'a> {
    path: String,
    channel: &'a str,
    to: &'a [Template],
    is_task: bool,
}

/// Returns the errors and warnings for the channels and recipients of a spec.
pub(super) fn violations(preflight: &mut Preflight<'_>, spec: &JobSpec) -> Vec<FieldViolation> {
    let of_tasks = spec.tasks.iter().enumerate().filter_map(|(index, task)| {
        let Control::Message(message) = task.control()? else { return None };
        let path = format!("tasks[{index}].notify");
        Some(Destination { path, channel: &message.channel, to: &message.to, is_task: true })
    });
    let destinations = rules(spec.notify.as_deref().unwrap_or_default()).chain(of_tasks);

    let tenants = tenants_that_run(preflight.state, spec);
    let mut violations = Vec::new();
    for destination in destinations {
        let check = |tenant: &&str| check(preflight, Sender { tenant, future_parent: None }, &destination);
        let found: Vec<FieldViolation> = tenants.iter().filter_map(check).collect();

        // One child's settings must not keep a template from the others.
        let errors = found.iter().filter(|found| found.severity() == Severity::Error).count();
        let severity = if errors == tenants.len() { Severity::Error } else { Severity::Warning };
        let first = found.into_iter().next();
        violations.extend(first.map(|first| FieldViolation { severity: severity.into(), ..first }));
    }
    violations
}

/// Rejects a spec with a message or with recipients that its channel cannot take.
pub(super) fn check_spec(preflight: &mut Preflight<'_>, spec: &JobSpec) -> Option<ErrorDetail> {
    let mut found = violations(preflight, spec).into_iter();
    found.find(|found| found.severity() == Severity::Error).map(missing_object_error)
}

/// Rejects a tenant whose default rules have recipients that their channel cannot take.
pub(super) fn check_tenant(preflight: &mut Preflight<'_>, tenant: &TenantInTree) -> Option<ErrorDetail> {
    let name = &tenant.spec.name;
    let exists = |name: &str| preflight.state.tenant_named(name).is_some();
    let future_parent = (!exists(name) && !tenant.parent.is_empty()).then_some(tenant.parent.as_str());

    // The channels that it inherits are unknown until its parent has been created.
    if future_parent.is_some_and(|parent| !exists(parent)) {
        return None;
    }

    let sender = Sender { tenant: name, future_parent };
    let mut found = rules(&tenant.spec.notify).filter_map(|rule| check(preflight, sender, &rule));
    let error = found.find(|found| found.severity() == Severity::Error)?;
    Some(detail(ErrorCode::Invalid, format!("`notify` of tenant `{name}`: {}", error.message)))
}

/// Warns about the variables that the default rules of these tenants use and that they lack. That is not an error,
/// because a tenant can get variables only once it exists.
pub(super) fn tenant_warnings(state: &State, names: &[String]) -> Vec<String> {
    let warning = |name: &String| {
        let tenant = state.tenant_named(name)?;
        let recipients = state.tenant(tenant).notify.iter().flat_map(|rule| &rule.to);
        let missing = recipients.flat_map(Template::variables).find_map(|used| {
            let Variable::Var(variable) = used else { return None };
            state.variable_for(tenant, variable).is_none().then(|| variable.clone())
        })?;
        Some(format!(
            "notifications of `{name}` will not be delivered: {}",
            RecipientError::MissingVariable(missing)
        ))
    };
    names.iter().filter_map(warning).collect()
}

fn rules(rules: &[Notify]) -> impl Iterator<Item = Destination<'_>> {
    rules.iter().enumerate().map(|(index, rule)| Destination {
        path: format!("notify[{index}]"),
        channel: &rule.channel,
        to: &rule.to,
        is_task: false,
    })
}

/// Returns the spec's tenant or, for a template, the children that run it with their own channels and variables.
fn tenants_that_run<'a>(state: &'a State, spec: &'a JobSpec) -> Vec<&'a str> {
    let Some(tenant) = state.tenant_named(&spec.tenant) else { return Vec::new() };
    let Some(each) = spec.for_each_tenant() else { return vec![spec.tenant.as_str()] };

    let children = state.index().quotas.children(tenant).map(|child| &state.tenant(child).name);
    children.filter(|child| !each.except.contains(*child)).map(String::as_str).collect()
}

fn check(
    preflight: &mut Preflight<'_>,
    sender: Sender<'_>,
    destination: &Destination<'_>,
) -> Option<FieldViolation> {
    let Destination { path, channel, to, is_task } = destination;

    // An entry that needs a run's values, or a missing variable, counts as empty. Delivery checks it.
    let to: Vec<Option<String>> =
        to.iter().map(|entry| render(preflight.state, sender.tenant, entry)).collect();
    let is_complete = to.iter().all(Option::is_some);
    let to: Vec<String> = to.into_iter().map(Option::unwrap_or_default).collect();

    let channel_path = format!("{path}.channel");
    let test_help = format!("then check it with `berth notify test {channel}`");
    Some(match preflight.check(sender, channel, &to).err()? {
        Obstacle::Recipients(RecipientError::Empty) if !is_complete => return None,
        Obstacle::Recipients(error) => {
            let path = if to.is_empty() { channel_path } else { format!("{path}.to") };
            violation(path, Code::IllegalValue, error.describe(channel), "", Severity::Error)
        }
        Obstacle::Channel(cause) if *is_task => {
            violation(channel_path, Code::NotVisible, cause, &test_help, Severity::Error)
        }
        // The job's work does not depend on its alerts.
        Obstacle::Channel(cause) => {
            let message = format!("notifications will not be delivered: {cause}");
            violation(channel_path, Code::NotVisible, message, &test_help, Severity::Warning)
        }
    })
}

/// Substitutes what is known before a run. Returns `None` if the entry needs more.
fn render(state: &State, tenant: &str, entry: &Template) -> Option<String> {
    let value = |variable: &Variable| match variable {
        Variable::Tenant => Some(tenant.to_owned()),
        Variable::Var(name) => Some(state.variable_for(state.tenant_named(tenant)?, name)?.1.value.clone()),
        _ => None,
    };
    entry.render(|variable| value(variable).ok_or(())).ok()
}
