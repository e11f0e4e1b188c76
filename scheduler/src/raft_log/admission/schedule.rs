//! Validates the schedule of a spec. The server must do this because not all clients validate specs with
//! `berth-spec`.

use berth_calendar::{CompiledSchedule, Part, ScheduleDiagnostic, warnings};
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{JobSpec, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::Timestamp;

use super::violation;

const BUSINESS_DAYS: &str = "schedule.business_days";

/// Returns the errors that make the schedule, or a cron expression of a service, invalid.
pub(super) fn errors(spec: &JobSpec) -> Vec<FieldViolation> {
    // Whether a schedule is valid does not depend on its business calendar.
    let owner = ScheduleOwner { tenant: &spec.tenant, job: &spec.name, calendar: None };
    let mut errors =
        spec.schedule.as_ref().and_then(|schedule| compile(owner, &schedule.when).err()).unwrap_or_default();

    for (field, cron) in spec.service.iter().flat_map(|service| service.crons()) {
        let invalid = compile(owner, &cron.recurrence()).err().into_iter().flatten();
        errors.extend(invalid.map(|error| FieldViolation { path: field.to_owned(), ..error }));
    }
    errors
}

/// Returns the errors of an invalid schedule, or warnings about a valid one that is probably unintended.
pub(super) fn lint(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
    now: Timestamp,
) -> Vec<FieldViolation> {
    let Some(schedule) = &spec.schedule else { return errors(spec) };
    if let Err(error) = state.check_calendar(tenant, spec) {
        let help = "create it with `berth calendar set`";
        return vec![violation(
            BUSINESS_DAYS.into(),
            Code::NotVisible,
            error.to_string(),
            help,
            Severity::Error,
        )];
    }

    let owner = state.schedule_owner(tenant, &spec.name, &schedule.when);
    let plan = match compile(owner, &schedule.when) {
        Ok(plan) => plan,
        Err(errors) => return errors,
    };

    let warn = |diagnostic| to_violation(&schedule.when, diagnostic, Severity::Warning);
    let mut violations: Vec<FieldViolation> = warnings(&schedule.when).into_iter().map(warn).collect();

    if schedule.when.business_days.is_some() && plan.next_after(now).is_none() {
        let message = "no future scheduled time is on a selected business day".to_owned();
        let help = "schedule the job for every day, or set `roll` to move its runs";
        violations.push(violation(
            BUSINESS_DAYS.into(),
            Code::ScheduleRange,
            message,
            help,
            Severity::Warning,
        ));
    } else if plan.next_after(Timestamp(0)).is_some() && plan.next_after(now).is_none() {
        let message =
            "all scheduled times are in the past, so the job will not start automatically".to_owned();
        let help = "specify a later time";
        violations.push(violation("schedule".into(), Code::ScheduleRange, message, help, Severity::Warning));
    }
    violations
}

fn compile(owner: ScheduleOwner<'_>, when: &Recurrence) -> Result<CompiledSchedule, Vec<FieldViolation>> {
    let error = |diagnostic| to_violation(when, diagnostic, Severity::Error);
    CompiledSchedule::new(when, owner).map_err(|diagnostics| diagnostics.into_iter().map(error).collect())
}

fn to_violation(
    when: &Recurrence,
    ScheduleDiagnostic { part, code, message, help }: ScheduleDiagnostic,
    severity: Severity,
) -> FieldViolation {
    violation(path(when, part), code, message, &help.unwrap_or_default(), severity)
}

/// Returns the field path of one part of a schedule in the spec, such as `schedule.cron[1]`.
fn path(when: &Recurrence, part: Part) -> String {
    let of_pattern = |patterns: &[Pattern], at: usize| {
        let word = patterns[at].keyword();
        let before = patterns[..at].iter().filter(|pattern| pattern.keyword() == word).count();
        format!("{word}[{before}]")
    };

    match part {
        Part::Pattern(at) => format!("schedule.{}", of_pattern(&when.patterns, at)),
        Part::Except(at) => format!("schedule.except.{}", of_pattern(&when.except, at)),
        Part::TimeZone => "schedule.timezone".to_owned(),
        Part::Whole => "schedule".to_owned(),
    }
}
