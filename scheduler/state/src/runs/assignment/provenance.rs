//! Tells a task whose data it handles: that of which cluster, of a trial, or of a run with parameters of its own.
//! Backups rely on this to expire only generations of the same data (`docs/design/transfers.md#series`).
//!
//! Only the leader renders these variables, so they are no part of the rules of `apply`.

use berth_types::assignment::provenance;
use berth_types::encoding::hash;
use berth_types::id::{RunHandle, RunId};
use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{
    EVENTS_PARAM, JobSpec, Metadata, OptionValue, Param, ProgramSpec, TaskSpec, Transfer, Values,
};
use berth_types::model::{BackupSeries, Run};
use berth_types::time::Timestamp;
use berth_types::time::date_math::DateExpression;

use super::context::LaunchContext;

/// The number of a job's newest runs in which a backup looks for its generations.
const EARLIER_RUNS_MAX: usize = 200;

impl LaunchContext<'_> {
    /// Returns the variables of [`provenance`], except for those that the task sets itself.
    pub(super) fn provenance_env(&self) -> impl Iterator<Item = (String, String)> {
        let job = self.state.spec(self.run.spec);
        let identity = self.state.identity_for_tasks();
        let backup = backup_of(self.spec);

        // A plan or a verification runs as a copy of the job too.
        let is_inspection = backup.is_some_and(|backup| backup.only.is_some());
        let original = job.metadata.labels.get(Metadata::COPY_OF);

        let has_dated_source = backup.is_some_and(|backup| self.has_dated_source(backup));
        let variables = [
            (provenance::CLUSTER, Some(identity.map(|it| format!("{:x}", it.id)).unwrap_or_default())),
            (provenance::TRIAL_OF, original.filter(|_| !is_inspection).cloned()),
            (provenance::VARIANT, variant(job, self.spec, self.run)),
            (provenance::VARYING_ENV, self.varying_env()),
            (provenance::FIXED_ENV, backup.is_some_and(is_command).then(|| self.fixed_env(job))),
            (provenance::GENERATIONS, backup.and_then(|_| self.own_generations(original))),
            (provenance::DATA_DATE, has_dated_source.then(|| self.run.logical_date.rfc3339())),
        ];

        let is_free = |name: &str| self.spec.env.iter().all(|(own, _)| own != name);
        variables
            .into_iter()
            .filter(move |(name, _)| is_free(name))
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
    }

    fn varying_env(&self) -> Option<String> {
        let varies = |variable: &Variable| {
            variable.identifies_run()
                || variable.delivered_secret().is_some()
                || variable.param() == Some(EVENTS_PARAM)
                || matches!(variable, Variable::Output { .. } | Variable::NodeName)
        };
        let is_varying =
            |template: &Template| template.variables().any(|it| varies(it) || self.depends_on(it, varies));

        let varying = self.spec.env.iter().filter(|(_, template)| is_varying(template));
        let names: Vec<&str> = varying.map(|(name, _)| name.as_str()).collect();
        (!names.is_empty()).then(|| names.join(" "))
    }

    /// Returns the names of the parameters and of the task's `env` that have one value in all runs of a variant.
    fn fixed_env(&self, job: &JobSpec) -> String {
        // A task that sets the variant itself says which parameters count.
        let sets_variant = self.spec.env.iter().any(|(name, _)| name == provenance::VARIANT);
        let is_fixed_param = |name: &str| {
            !sets_variant
                && name != EVENTS_PARAM
                && can_choose_data(self.spec, name)
                && !self.depends_on(&Variable::Param(name.to_owned()), |_| true)
        };
        let is_fixed = |variable: &Variable| match variable.param() {
            Some(name) => is_fixed_param(name),
            None => matches!(variable, Variable::Tenant | Variable::TaskName),
        };

        let params = job.params.iter().filter(|it| is_fixed_param(&it.name)).map(Param::env_name);
        let env = self.spec.env.iter().filter(|(_, template)| template.variables().all(is_fixed));
        let names: Vec<String> = params.chain(env.map(|(name, _)| name.clone())).collect();
        names.join(" ")
    }

    /// Returns `true` if a backup selects its files by the run's date, so that a late run reads the same ones.
    fn has_dated_source(&self, backup: &Transfer) -> bool {
        let names_date = |template: &Template| template.variables().any(|it| self.depends_on(it, names_day));

        let mut included = patterns(backup, "include").peekable();
        names_date(&backup.from) || (included.peek().is_some() && included.all(names_date))
    }

    /// Returns the generations that this task has named in its outputs. A run's ID would prove nothing, because
    /// clusters with the same schedule derive the same IDs.
    fn own_generations(&self, original: Option<&String>) -> Option<String> {
        // A trial restore has the records of the real cluster's runs.
        if self.state.identity_for_tasks().is_some_and(BackupSeries::is_trial) {
            return Some(String::new());
        }

        let job = match original {
            Some(name) => self.state.job_named(self.state.job(self.run.job).tenant, name)?,
            None => self.run.job,
        };
        let all = (job, Timestamp(0), RunHandle(0))..=(job, Timestamp(u64::MAX), RunHandle(u64::MAX));
        let newest = self.state.index.runs_of_job().range(all).rev().take(EARLIER_RUNS_MAX);
        let names: Vec<&str> =
            newest.filter_map(|(_, _, run)| self.generation_of(self.state.run(*run))).collect();

        // The outputs of a compacted run are gone.
        let summaries = self.state.index.summaries_of_job();
        let first_summary = summaries.range((job, Timestamp(0), RunId(0))..).next();
        let has_forgotten = first_summary.is_some_and(|(of, ..)| *of == job);
        (!names.is_empty() || !has_forgotten).then(|| names.join(" "))
    }

    /// Returns the generation that this task has written in a run with the same variant.
    fn generation_of(&self, run: &Run) -> Option<&str> {
        let mut steps = run.step_handles().map(|step| self.state.step(step));
        let step = steps.find(|step| self.state.task_spec(step).name == self.spec.name)?;
        let task = self.state.task_spec(step);
        backup_of(task)?;

        let own = variant(self.state.spec(self.run.spec), self.spec, self.run);
        if self.index >= step.size || variant(self.state.spec(run.spec), task, run) != own {
            return None;
        }

        let outputs = self.state.tables().outputs().get(&step.task(self.index))?;
        Some(outputs.inline.get("generation")?.last()?)
    }
}

/// Returns `true` if a variable tells a run's day from the days next to it. The directory of a month or a year has other
/// files on each day.
fn names_day(variable: &Variable) -> bool {
    const DAY_MS: u64 = 86_400_000;

    // Of any three days in a row, two are in the same week, month and year.
    let changes_daily = |expression: &DateExpression| {
        let [first, second, third] = [1, 2, 3].map(|day| expression.render_utc(Timestamp(day * DAY_MS)));
        first != second && second != third
    };

    match variable {
        Variable::Date(expression) => changes_daily(expression),
        Variable::Window(format) => DateExpression::parse(&format!("run.date:{format}"))
            .and_then(Result::ok)
            .is_some_and(|it| changes_daily(&it)),
        other => other.is_window_variable() || matches!(other, Variable::RunLogicalDate | Variable::RunDate),
    }
}

fn backup_of(task: &TaskSpec) -> Option<&Transfer> {
    let ProgramSpec::Transfer(transfer) = &task.program else { return None };
    transfer.options.get("backup")?.get("generations").map(|_| transfer)
}

fn is_command(backup: &Transfer) -> bool {
    backup.from.to_string().starts_with("pipe:")
}

fn patterns<'a>(transfer: &'a Transfer, option: &str) -> impl Iterator<Item = &'a Template> + use<'a> {
    let list = transfer.options.get(option).and_then(OptionValue::as_list).unwrap_or_default();
    list.iter().filter_map(OptionValue::as_text)
}

/// Identifies the parameters of a run that differ from their defaults and can choose the data of a task. A trigger's
/// events differ in every run, so they do not count.
fn variant(job: &JobSpec, task: &TaskSpec, run: &Run) -> Option<String> {
    let given = run.params.as_ref()?;
    let params = job.params.iter().filter(|it| it.name != EVENTS_PARAM && can_choose_data(task, &it.name));
    let own: Values =
        params.filter_map(|param| Some((param.name.clone(), param.override_in(given)?.clone()))).collect();
    (!own.is_empty()).then(|| format!("{:016x}", hash::fingerprint(&own) >> 64))
}

/// Any command can read a parameter from its environment, and an upstream task may have written the source. A parameter
/// of the destination does not count, because each of its values has a location of its own.
fn can_choose_data(task: &TaskSpec, param: &str) -> bool {
    let Some(backup) = backup_of(task) else { return true };
    if backup.to.variables().any(|it| it.param() == Some(param)) {
        return false;
    }

    let selection =
        [&backup.from].into_iter().chain(patterns(backup, "include")).chain(patterns(backup, "exclude"));
    let mut variables = selection.flat_map(Template::variables);
    is_command(backup)
        || !task.after.is_empty()
        || variables.any(|it| it.param() == Some(param) || it.is_task_value())
}
