//! Matches the runs of several jobs for one logical date, as a natural join on their parameters (`docs/design/schedules.md`).
//!
//! A job with `after` runs once its upstream jobs have succeeded for the same logical date (the scheduled
//! time that a run stands for). It inherits their values for the parameters that it also declares. An
//! upstream job can have several outcomes (recorded results) for one date, one for each set of values, so the
//! downstream job gets a run for each combination that agrees on the shared parameters. If `report` runs
//! after `sales` and `costs`:
//!
//! ```text
//!   sales        costs                     report
//!   region=eu    region=eu, plan=basic     region=eu, plan=basic
//!                region=eu, plan=pro       region=eu, plan=pro
//!   region=us    (no run yet)              region=us, not ready
//! ```
//!
//! `join_by_date` starts from the upstream run that has just produced a result, the trigger, and adds one
//! upstream job at a time. `input_of` goes the other way, from a waiting run to the outcome that it needs.
//!
//! A `ParamsKey` is the hash of a run's non-default values, and a date's `main` outcome is the one that
//! stands for the date as a whole. Functions add their cost to `reads`, which bounds the work of a Raft log
//! entry.

use berth_types::id::JobHandle;
use berth_types::job_spec::{EVENTS_PARAM, JobSpec, UpstreamJobs, Values};
use berth_types::model::{Outcome, OutcomeKind, OutcomeRef, ParamsKey, Run, RunCause};
use berth_types::time::Timestamp;

use super::{has_succeeded, is_dated_variant, is_done, outcome_for, params_key, status_of};
use crate::State;
use crate::runs::admission::needs::Need;
use crate::runs::admission::provides;
use crate::runs::run::params::{inheritable, value_reads};

/// Maximum number of reads for the matches of one run. Upstream jobs with different parameters multiply them.
const JOIN_READS_MAX: usize = 100_000;
/// The cost in reads of sorting a combination, hashing it and looking up its run.
const COMBINATION_READS: usize = 16;

/// The parameter values of a run, with the job version that has the defaults for the rest.
#[derive(Clone, Copy)]
struct Arguments<'a> {
    spec: &'a JobSpec,
    given: Option<&'a Values>,
}

impl<'a> Arguments<'a> {
    fn of_run(state: &'a State, run: &'a Run) -> Arguments<'a> {
        Arguments { spec: state.spec(run.spec), given: run.params.as_deref() }
    }

    fn of_outcome(state: &'a State, job: JobHandle, outcome: &'a Outcome) -> Arguments<'a> {
        if let OutcomeKind::Run(id) = outcome.kind
            && let Some(run) = state.run_with_id(id)
        {
            return Arguments::of_run(state, state.run(run));
        }

        // The run was compacted, so the job's current spec has to stand in for its own. Values that equaled
        // the defaults at the time are dropped, because they would look like overrides if the defaults have
        // changed.
        let given = if outcome.params_key == ParamsKey::DEFAULTS { None } else { outcome.params.as_deref() };
        Arguments { spec: state.spec(state.job(job).spec), given }
    }

    /// Returns the key that the run would have if it had been given only these parameters.
    fn key_of(self, names: &[&String]) -> ParamsKey {
        let given = names.iter().filter_map(|name| self.given?.get_key_value(*name));
        let values: Values = given.map(|(name, value)| (name.clone(), value.clone())).collect();
        ParamsKey::of(self.spec, Some(&values))
    }

    /// Returns true if each of these parameters has the same value in both runs, or its default in both.
    fn agrees_with(self, other: Arguments<'_>, names: &[&String]) -> bool {
        names.iter().all(|name| {
            let Some(own) = self.spec.param(name) else { return true };
            let Some(theirs) = other.spec.param(name) else { return true };

            let are_defaults = self.given.and_then(|given| own.override_in(given)).is_none()
                && other.given.and_then(|given| theirs.override_in(given)).is_none();
            are_defaults || own.constant_value(self.given) == theirs.constant_value(other.given)
        })
    }
}

/// A run of a downstream job that belongs to one outcome of each of its upstream jobs.
#[derive(Debug, Clone)]
pub(crate) struct Joined {
    /// The values that the run inherits.
    pub(crate) values: Values,
    /// See [`berth_types::model::DownstreamRequest::partners`].
    pub(crate) partners: Vec<OutcomeRef>,
    /// Whether every upstream job has succeeded for these values.
    pub(crate) is_ready: bool,
}

/// A join that covers some of the upstream jobs.
#[derive(Clone)]
struct PartialJoin<'a> {
    joined: Joined,
    /// The upstream runs so far that share parameters with the downstream job.
    members: Vec<Arguments<'a>>,
}

impl<'a> PartialJoin<'a> {
    /// Returns a copy that also covers an outcome of `upstream`, with the values that `job` inherits from it.
    fn with_outcome(
        &self,
        state: &'a State,
        job: JobHandle,
        upstream: JobHandle,
        date: Timestamp,
        outcome: &'a Outcome,
    ) -> PartialJoin<'a> {
        let member = Arguments::of_outcome(state, upstream, outcome);

        let mut extended = self.clone();
        inherit(state, job, member.given, &mut extended.joined.values);
        extended.joined.partners.push(OutcomeRef { job: upstream, date, key: outcome.params_key });
        extended.members.push(member);
        extended
    }
}

/// Returns the runs of `job` for which `trigger` is an input, or `None` if there are too many combinations.
///
/// `dates` has the date of each upstream job, by position in `after`. If it is empty, all have that of `trigger`.
pub(crate) fn join_by_date(
    state: &State,
    job: JobHandle,
    after: &UpstreamJobs,
    trigger: &Run,
    dates: &[Timestamp],
    reads: &mut usize,
) -> Option<Vec<Joined>> {
    let record = state.job(job);
    let spec: &JobSpec = state.spec(record.spec);

    // A variant is a run with other values than the job's automatic runs, such as a rerun for one customer.
    // If `job` does not inherit all of those values, it would take the partial result for that of the whole
    // date.
    let inherited = Arguments::of_run(state, trigger).key_of(&shared_params(state, spec, trigger.job));
    if inherited != params_key(state, trigger) && is_dated_variant(state, trigger) {
        return Some(Vec::new());
    }

    let values = inherited_from(state, job, trigger.params.as_deref());
    let joined = Joined { values, partners: Vec::new(), is_ready: true };
    let mut joins = vec![PartialJoin { joined, members: vec![Arguments::of_run(state, trigger)] }];

    for (position, name) in after.jobs.iter().enumerate() {
        let Some(upstream) = state.job_named(record.tenant, name) else { return Some(Vec::new()) };
        let date = dates.get(position).copied().unwrap_or(trigger.logical_date);
        let tasks = after.tasks_of(name);
        let main = state.outcome(upstream, date);
        let has_defaults = main.is_none_or(|main| main.params_key == ParamsKey::DEFAULTS);

        // With default values, fresh data is as good as a success, even if a run for another date has
        // produced it.
        let is_ready = |outcome: Option<&Outcome>| {
            outcome.is_some_and(|outcome| has_succeeded(state, outcome, tasks))
                || (tasks.is_empty() && has_defaults && outcome == main && is_done(state, upstream, date))
        };

        let names = shared_params(state, spec, upstream);
        *reads += spec.params.len();

        // The trigger's own job, or one that shares no parameters, adds no combinations. It only has to be ready.
        if names.is_empty() || upstream == trigger.job {
            let own = if names.is_empty() {
                None
            } else {
                outcome_for(state, upstream, date, params_key(state, trigger))
            };
            if !is_ready(own.or(main)) {
                for join in &mut joins {
                    join.joined.is_ready = false;
                }
                // Without parameters, the remaining jobs cannot change which run this is.
                if spec.params.is_empty() {
                    break;
                }
            }
            continue;
        }

        // Extend each combination with every outcome of this job that agrees with it.
        for mut join in std::mem::take(&mut joins) {
            let wanted = Wanted { names: &names, given: Some(&join.joined.values), members: &join.members };
            let outcomes = matching_outcomes(state, upstream, date, &wanted, reads);
            for &outcome in &outcomes {
                let mut extended = join.with_outcome(state, job, upstream, date, outcome);
                extended.joined.is_ready &= is_ready(Some(outcome));

                *reads += 1 + extended.joined.values.len() + value_reads(Some(&extended.joined.values));
                if *reads > JOIN_READS_MAX {
                    return None;
                }
                joins.push(extended);
            }

            if *reads > JOIN_READS_MAX {
                return None;
            }
            if outcomes.is_empty() {
                join.joined.is_ready &= is_ready(None);
                joins.push(join);
            }
        }
    }

    Some(distinct_runs(joins, reads))
}

/// Returns one run for each set of values, preferring a combination that is ready.
fn distinct_runs(joins: Vec<PartialJoin<'_>>, reads: &mut usize) -> Vec<Joined> {
    // The charge for visiting a downstream job covers one combination.
    *reads += COMBINATION_READS * joins.len().saturating_sub(1);

    // Upstream runs that differ only in parameters that `job` lacks lead to the same run.
    let mut runs: Vec<Joined> = joins.into_iter().map(|join| join.joined).collect();
    runs.sort_by(|one, other| one.values.cmp(&other.values).then(other.is_ready.cmp(&one.is_ready)));
    runs.dedup_by(|one, other| one.values == other.values);
    *reads += runs.iter().map(|run| value_reads(Some(&run.values))).sum::<usize>();
    runs
}

/// Returns the key under which `join: latest` collects a success: that of its values for the parameters that `job` and
/// all of its upstream jobs declare.
pub(crate) fn latest_join_key(state: &State, job: JobHandle, after: &UpstreamJobs, run: &Run) -> ParamsKey {
    if run.params.is_none() {
        return ParamsKey::DEFAULTS;
    }

    let record = state.job(job);
    let mut names = shared_params(state, state.spec(record.spec), run.job);
    for upstream in after.jobs.iter().filter_map(|name| state.job_named(record.tenant, name)) {
        let spec = state.spec(state.job(upstream).spec);
        names.retain(|name| spec.param(name).is_some());
    }
    Arguments::of_run(state, run).key_of(&names)
}

/// Returns the outcome of an upstream job's date that a waiting run depends on.
pub(in crate::runs) fn input_of<'a>(
    state: &'a State,
    run: &Run,
    upstream: JobHandle,
    date: Timestamp,
    reads: &mut usize,
) -> Option<&'a Outcome> {
    let main = state.outcome(upstream, date);
    let has_defaults = main.is_some_and(|main| main.params_key == ParamsKey::DEFAULTS);
    if run.params.is_none() && has_defaults {
        return main;
    }

    let own = Arguments::of_run(state, run);
    let names = shared_params(state, own.spec, upstream);
    if names.is_empty() {
        return main;
    }

    let wanted = Wanted { names: &names, given: own.given, members: &[own] };
    let matching = matching_outcomes(state, upstream, date, &wanted, reads);
    // A user may run a job with other values on the result of an ordinary upstream run.
    if matching.is_empty() && has_defaults && !matches!(run.cause, RunCause::After(_)) {
        return main;
    }
    matching.first().copied()
}

/// Returns a time of an upstream job as a need, unless it has succeeded for the run of `job` that would get `values`.
pub fn unmet_input(
    state: &State,
    job: JobHandle,
    values: Option<&Values>,
    upstream: JobHandle,
    time: Timestamp,
    reads: &mut usize,
) -> Option<Need> {
    let spec: &JobSpec = state.spec(state.job(job).spec);
    let after = spec.after.as_ref()?;
    let names = if values.is_some() { shared_params(state, spec, upstream) } else { Vec::new() };
    if names.is_empty() {
        return (!provides(state, upstream, time, after)).then(|| Need::of_date(state, upstream, time));
    }

    let wanted = Wanted { names: &names, given: values, members: &[Arguments { spec, given: values }] };
    let matching = matching_outcomes(state, upstream, time, &wanted, reads);
    let tasks = after.tasks_of(&state.job(upstream).name);
    if matching.iter().any(|outcome| has_succeeded(state, outcome, tasks)) {
        return None;
    }
    Some(Need::with_values(state, upstream, time, status_of(state, matching.first().copied()), values))
}

/// Returns the values that `job` inherits from an upstream run that was given these.
pub fn inherited_from(state: &State, job: JobHandle, given: Option<&Values>) -> Values {
    let mut values = Values::new();
    inherit(state, job, given, &mut values);
    values
}

/// Adds to `values` those of an upstream run that `job` inherits and has no value for yet.
pub(in crate::runs) fn inherit(state: &State, job: JobHandle, given: Option<&Values>, values: &mut Values) {
    let Some(given) = given else { return };
    for (name, value) in inheritable(state, given, job) {
        values.entry(name.clone()).or_insert_with(|| value.clone());
    }
}

/// Returns the values that the run of an outcome was given.
pub fn values_of<'a>(state: &'a State, job: JobHandle, outcome: &'a Outcome) -> Option<&'a Values> {
    Arguments::of_outcome(state, job, outcome).given
}

/// Returns the names of the parameters that a run of `spec` inherits from `upstream`.
fn shared_params<'a>(state: &State, spec: &'a JobSpec, upstream: JobHandle) -> Vec<&'a String> {
    if spec.params.is_empty() {
        return Vec::new();
    }

    let theirs = state.spec(state.job(upstream).spec);
    let names = spec.params.iter().map(|param| &param.name);
    names.filter(|name| name.as_str() != EVENTS_PARAM && theirs.param(name).is_some()).collect()
}

/// What an outcome has to match.
struct Wanted<'a> {
    /// The parameters that are compared.
    names: &'a [&'a String],
    /// The values that `members` were given.
    given: Option<&'a Values>,
    members: &'a [Arguments<'a>],
}

/// Returns true if only its key tells an outcome's values, because no job followed it when its run finished.
fn has_lost_values(state: &State, outcome: &Outcome) -> bool {
    let is_compacted = matches!(outcome.kind, OutcomeKind::Run(id) if state.run_with_id(id).is_none());
    is_compacted && outcome.params.is_none() && outcome.params_key != ParamsKey::DEFAULTS
}

/// Returns the outcomes of a date that agree with other runs, starting with the one that stands for the date.
fn matching_outcomes<'a>(
    state: &'a State,
    job: JobHandle,
    date: Timestamp,
    wanted: &Wanted<'_>,
    reads: &mut usize,
) -> Vec<&'a Outcome> {
    let mut agrees = |outcome: &Outcome| {
        let theirs = Arguments::of_outcome(state, job, outcome);
        *reads += wanted.members.len() * (wanted.names.len() + value_reads(theirs.given));
        let is_partial = outcome.variant && theirs.key_of(wanted.names) != outcome.params_key;
        !is_partial && wanted.members.iter().all(|member| member.agrees_with(theirs, wanted.names))
    };

    // Usually every shared parameter has a value already, which makes a scan unnecessary.
    let is_determined =
        wanted.given.is_some_and(|given| wanted.names.iter().all(|name| given.contains_key(*name)));
    if is_determined {
        let key = ParamsKey::of(state.spec(state.job(job).spec), wanted.given);
        if let Some(outcome) = outcome_for(state, job, date, key)
            && (agrees(outcome) || has_lost_values(state, outcome))
        {
            return vec![outcome];
        }
    }

    let main = state.outcome(job, date);
    let keys = ((job, date), ParamsKey::DEFAULTS)..=((job, date), ParamsKey::MAX);
    let others = state.tables.other_outcomes().range(keys).map(|(_, outcome)| outcome);
    main.into_iter().chain(others).filter(|outcome| agrees(outcome)).collect()
}
