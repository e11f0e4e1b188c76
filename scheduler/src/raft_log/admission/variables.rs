//! Checks the tenant's variables that a spec uses.

use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{JobSpec, PARAM_BYTES_MAX, Param, Predicate, TaskSpec, Values};

use super::violation;

/// Finds a variable that the tenant lacks, or whose value does not suit the parameter whose default it is. `given` has
/// the parameters whose defaults are not used.
pub(super) fn find_error(
    state: &State,
    owner: &str,
    spec: &JobSpec,
    given: &Values,
) -> Option<FieldViolation> {
    let tenant = state.tenant_named(owner)?;
    if let Some(name) = state.missing_variable(tenant, spec) {
        let message = format!("tenant `{owner}` has no variable `{name}`");
        let help = format!("run `berth variable set {name} VALUE --tenant {owner}` to add it");
        return Some(violation(path_of(spec, &name), Code::NotVisible, message, &help, Severity::Error));
    }

    // The instances of a template use their own tenants' values.
    if spec.is_template() {
        return None;
    }
    let mut defaulted = spec.params.iter().filter(|param| !given.contains_key(&param.name));
    defaulted.find_map(|param| invalid_default(state, tenant, param))
}

fn invalid_default(state: &State, tenant: TenantHandle, param: &Param) -> Option<FieldViolation> {
    let default = param.default.as_ref()?;
    let variable = default.tenant_variables().next()?;

    // A default that uses anything else, or is too long, is checked when a task needs it.
    let mut room = PARAM_BYTES_MAX;
    let mut value_of = |used: &Variable| {
        let Variable::Var(name) = used else { return None };
        let value = &state.variable_for(tenant, name)?.1.value;
        room = room.checked_sub(value.len())?;
        Some(value.clone())
    };
    let value = default.render(|used| value_of(used).ok_or(())).ok()?;

    let expected = param.mismatch(&value)?;
    let message =
        format!("the default `{default}` of parameter `{}` is `{value}`, but must be {expected}", param.name);
    let help = format!(
        "correct it with `berth variable set {variable} VALUE --tenant {}`",
        state.tenant(tenant).name
    );
    Some(violation(format!("params.{}", param.name), Code::IllegalValue, message, &help, Severity::Error))
}

/// Returns the path of a field that uses a variable.
fn path_of(spec: &JobSpec, name: &str) -> String {
    let uses = |template: &Template| template.tenant_variables().any(|used| used == name);
    let task_uses = |task: &TaskSpec| {
        let mut tested = task.flow.condition.iter().flat_map(Predicate::variables);
        task.templates().any(uses) || tested.any(|used| used == name)
    };

    if let Some(param) = spec.params.iter().find(|param| param.default.iter().any(uses)) {
        return format!("params.{}", param.name);
    }
    spec.tasks.iter().position(task_uses).map_or_else(|| "name".to_owned(), |index| format!("tasks[{index}]"))
}
