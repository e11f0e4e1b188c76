//! Fixes the values that a run takes from outside (`docs/design/jobs.md#run-values`).
//!
//! The tenant's variables are copied when the run is created. The previous success is looked up when it first starts,
//! because a queued run should continue from the one that it has waited for. A retry keeps both.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::assignment::DateFormatter;
use super::assignment::context::values::run_value;
use berth_types::id::{RunHandle, SpecHandle, TenantHandle};
use berth_types::job_spec::PARAM_BYTES_MAX;
use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{References, TaskRole, Values};
use berth_types::model::{Run, RunValues, Step};
use berth_types::reason::EndReason;

use super::charges::recharge_records;
use super::{successes, tables};
use crate::State;
use crate::store::{Change, Memory};

/// Copying this many bytes costs about as much as reading one record.
const BYTES_PER_READ: u64 = 256;

impl State {
    /// Returns what a spec takes from outside its runs, if anything.
    pub fn references(&self, spec: SpecHandle) -> Option<&References> {
        self.spec_record(spec).references.as_deref()
    }

    pub fn run_values(&self, run: RunHandle) -> Option<&RunValues> {
        self.tables.run_values().get(&run).map(Arc::as_ref)
    }

    /// Returns the variables with which `run`, or else a new run, would resolve a spec's inputs and outputs.
    pub(crate) fn uri_variables(
        &self,
        tenant: TenantHandle,
        spec: SpecHandle,
        run: Option<RunHandle>,
    ) -> Values {
        let record = self.spec_record(spec);
        let Some(data) = record.references.as_ref().and(record.spec.data.as_ref()) else {
            return Values::new();
        };

        let fixed = run.and_then(|run| self.run_values(run));
        let value = |name: &String| {
            let own = fixed.and_then(|fixed| fixed.variables.get(name));
            Some((name.clone(), own.or_else(|| Some(&self.variable_for(tenant, name)?.1.value))?.clone()))
        };
        let names = BTreeSet::from_iter(data.uris().flat_map(|uri| uri.0.tenant_variables()));
        names.into_iter().filter_map(value).collect()
    }

    /// Returns the values of the parameters that a run was not given, and whose defaults use its fixed values. Omits
    /// those that are not known yet, and those beyond [`PARAM_BYTES_MAX`] in total.
    pub fn derived_params(&self, handle: RunHandle, format_date: DateFormatter) -> Values {
        let Some(fixed) = self.run_values(handle) else { return Values::new() };
        let run = self.run(handle);

        let mut room = PARAM_BYTES_MAX;
        let mut value_of = |variable: &Variable| {
            if matches!(variable, Variable::Previous(_)) && !fixed.is_previous_fixed {
                return None;
            }
            let value = run_value(self, handle, variable, format_date).ok()?;
            room = room.checked_sub(value.len())?;
            Some(value)
        };

        let mut derived = Values::new();
        for param in &self.spec(run.spec).params {
            let is_given = run.params.as_ref().is_some_and(|given| given.contains_key(&param.name));
            let Some(default) = param.default.as_ref().filter(|_| !is_given) else { continue };
            if default
                .variables()
                .any(|variable| matches!(variable, Variable::Var(_) | Variable::Previous(_)))
                && let Ok(value) = default.render(|variable| value_of(variable).ok_or(()))
            {
                derived.insert(param.name.clone(), value);
            }
        }
        derived
    }

    /// Says that a run has no value for a variable.
    pub(super) fn describe_missing_variable(&self, run: &Run, name: &str) -> String {
        self.describe_missing(self.job(run.job).tenant, "variable", name) + ", and retry the run"
    }
}

/// Copies the variables that an unfinished run's spec uses, unless the run has them already.
pub(super) fn fix_variables(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let Some(references) = cx.state.references(run.spec).filter(|it| !it.variables.is_empty()) else {
        return;
    };

    let mut variables = cx.state.variable_values(cx.state.job(run.job).tenant, &references.variables);
    update(cx, handle, |values| {
        variables.append(&mut values.variables);
        values.variables = variables;
    });
}

/// Looks up the previous success for a run that starts, unless it has started with one before.
pub(super) fn fix_previous(cx: &mut Change<'_>, handle: RunHandle) {
    let uses_previous = cx.state.references(cx.state.run(handle).spec).is_some_and(|it| it.uses_previous);
    if !uses_previous || cx.state.run_values(handle).is_some_and(|values| values.is_previous_fixed) {
        return;
    }

    let previous = successes::previous_of(cx, handle);
    update(cx, handle, |values| {
        values.is_previous_fixed = true;
        values.previous = previous;
    });
}

/// Fails the work of a run that lacks a variable, before any of it is done. Its failure handlers may not need that one.
pub(super) fn check_variables(state: &State, step: &Step) -> Result<(), EndReason> {
    let run = state.run(step.run);
    let Some(references) = state.references(run.spec) else { return Ok(()) };
    if state.task_spec(step).role != TaskRole::Main {
        return Ok(());
    }

    let none = Values::new();
    let fixed = state.run_values(step.run).map_or(&none, |values| &values.variables);
    let missing = references.variables.iter().find(|name| !fixed.contains_key(*name));
    let missing = missing.map(|name| state.describe_missing_variable(run, name));
    let error = missing.or_else(|| state.spec(run.spec).data.as_ref()?.variables_error(fixed));
    error.map_or(Ok(()), |message| Err(EndReason::StartFailed(message.into())))
}

fn update(cx: &mut Change<'_>, run: RunHandle, change: impl FnOnce(&mut RunValues)) {
    let stored = tables::run_values::remove(cx.state, &run);
    let bytes_before = stored.as_ref().map_or(0, |values| values.memory());
    let mut values = stored.unwrap_or_default();
    change(Arc::make_mut(&mut values));

    cx.spend_on_reads(usize::try_from(values.memory() / BYTES_PER_READ).unwrap_or(usize::MAX));
    recharge_records(cx, run, bytes_before, values.memory());
    tables::run_values::insert(cx.state, run, values);
}
