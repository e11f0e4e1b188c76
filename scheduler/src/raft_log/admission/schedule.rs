//! Validates the schedule of a spec. The server must do this because not all clients validate specs with
//! `berth-spec`.

use berth_calendar::{CompiledSchedule, Part, ScheduleDiagnostic, warnings};
use berth_proto::v1::{FieldViolation, Severity};
use berth_types::code::Code;
use berth_types::job_spec::{JobSpec, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::Timestamp;

use super::violation;

/// Returns the errors that make the schedule invalid.
pub(super) fn errors(spec: &JobSpec) -> Vec<FieldViolation> {
    spec.schedule.as_ref().and_then(|schedule| plan(spec, &schedule.when).err()).unwrap_or_default()
}

/// Returns the errors of an invalid schedule, or warnings about a valid one that is probably unintended.
pub(super) fn lint(spec: &JobSpec, now: Timestamp) -> Vec<FieldViolation> {
    let Some(schedule) = &spec.schedule else { return Vec::new() };
    let plan = match plan(spec, &schedule.when) {
        Ok(plan) => plan,
        Err(errors) => return errors,
    };
    let warn = |diagnostic| to_violation(&schedule.when, diagnostic, Severity::Warning);
    let mut violations: Vec<FieldViolation> = warnings(&schedule.when).into_iter().map(warn).collect();
    if plan.next_after(Timestamp(0)).is_some() && plan.next_after(now).is_none() {
        let message =
            "all scheduled times are in the past, so the job will not start automatically".to_owned();
        let help = "specify a later time";
        violations.push(violation("schedule".into(), Code::ScheduleRange, message, help, Severity::Warning));
    }
    violations
}

fn plan(spec: &JobSpec, when: &Recurrence) -> Result<CompiledSchedule, Vec<FieldViolation>> {
    let error = |diagnostic| to_violation(when, diagnostic, Severity::Error);
    CompiledSchedule::new(when, ScheduleOwner { tenant: &spec.tenant, job: &spec.name })
        .map_err(|diagnostics| diagnostics.into_iter().map(error).collect())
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
