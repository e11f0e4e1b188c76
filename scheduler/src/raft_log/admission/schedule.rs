//! Validates the schedule of a spec. Most clients have already done so with `berth-spec`, but not all.

use berth_calendar::{Mistake, Part, Plan, warnings};
use berth_proto::v1::{FieldViolation, Severity};
use berth_types::code::Code;
use berth_types::job_spec::{JobSpec, Owner, Pattern, When};
use berth_types::time::Timestamp;

use super::violation;

/// The mistakes for which the schedule is refused.
pub(super) fn errors(spec: &JobSpec) -> Vec<FieldViolation> {
    let Some(schedule) = &spec.schedule else { return Vec::new() };
    match plan(spec, &schedule.when) {
        Ok(_) => Vec::new(),
        Err(mistakes) => {
            mistakes.into_iter().map(|mistake| of(&schedule.when, mistake, Severity::Error)).collect()
        }
    }
}

/// What is legal in the schedule, and perhaps not meant.
pub(super) fn doubts(spec: &JobSpec, now: Timestamp) -> Vec<FieldViolation> {
    let Some(schedule) = &spec.schedule else { return Vec::new() };
    let Ok(plan) = plan(spec, &schedule.when) else { return Vec::new() };
    let warn = |mistake| of(&schedule.when, mistake, Severity::Warning);
    let mut doubts: Vec<FieldViolation> = warnings(&schedule.when).into_iter().map(warn).collect();
    if plan.next_after(Timestamp(0)).is_some() && plan.next_after(now).is_none() {
        let message = "all instants of the schedule are over: the job does not start by itself".to_owned();
        let help = "give a later instant";
        doubts.push(violation("schedule".into(), Code::ScheduleRange, message, help, Severity::Warning));
    }
    doubts
}

fn plan(spec: &JobSpec, when: &When) -> Result<Plan, Vec<Mistake>> {
    Plan::new(when, Owner { tenant: &spec.tenant, job: &spec.name })
}

fn of(when: &When, Mistake { part, code, message, help }: Mistake, severity: Severity) -> FieldViolation {
    violation(path(when, part), code, message, &help.unwrap_or_default(), severity)
}

/// The path of a part in the text of a spec, such as `schedule.cron[1]`.
fn path(when: &When, part: Part) -> String {
    let of_pattern = |patterns: &[Pattern], at: usize| {
        let word = patterns[at].word();
        let before = patterns[..at].iter().filter(|pattern| pattern.word() == word).count();
        format!("{word}[{before}]")
    };
    match part {
        Part::Pattern(at) => format!("schedule.{}", of_pattern(&when.patterns, at)),
        Part::Except(at) => format!("schedule.except.{}", of_pattern(&when.except, at)),
        Part::TimeZone => "schedule.timezone".to_owned(),
        Part::Whole => "schedule".to_owned(),
    }
}
