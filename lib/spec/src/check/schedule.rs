//! Checks that a schedule's expressions are valid and that it fires at least once.
//!
//! The calendar crate does the checking, and this module maps its findings to lines of the spec. It works on
//! a `PartialSchedule`: the patterns that could be read, each with its location. One malformed pattern thus
//! does not hide the errors in the others.

use berth_calendar::{CompiledSchedule, Part, ScheduleDiagnostic, warnings};
use berth_types::job_spec::{Missed, Overlap, PATTERNS_MAX, ScheduleOwner};

use crate::build::data;
use crate::build::schedule::PartialSchedule;
use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::fields::{JobFields, ScheduleFields};
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::schedule::ScheduleShape;
use crate::shape::text::Name;
use crate::syntax::source::Span;

/// Reports schedule errors, and warns about settings that have no effect.
pub(super) fn check(job: &JobFields, schedule: &Spanned<ScheduleShape>, reader: &mut Reader<'_>) {
    let partial = schedule.value.0.to_partial();

    // The job's rules reject a schedule with no patterns or too many.
    if partial.patterns.is_empty() || partial.patterns.len().max(partial.except.len()) > PATTERNS_MAX {
        return;
    }

    let name = |slot: &Slot<Name>| slot.value().map(|name| name.0.clone()).unwrap_or_default();
    let tenant = name(&job.tenant);
    let job = name(&job.name);

    match CompiledSchedule::new(&partial.when, ScheduleOwner { tenant: &tenant, job: &job, calendar: None }) {
        Ok(_) => {
            for error in warnings(&partial.when) {
                reader.report(Diagnostic {
                    severity: Severity::Warning,
                    ..to_diagnostic(error, schedule, &partial)
                });
            }
        }
        Err(errors) => {
            // If an invalid pattern was dropped, errors about the schedule as a whole, such as "never fires",
            // may be spurious.
            for error in errors {
                if error.part != Part::Whole || partial.has_all_patterns {
                    reader.report(to_diagnostic(error, schedule, &partial));
                }
            }
        }
    }

    warn_ignored_fields(&schedule.value.0, reader);
}

/// Converts a calendar error to a diagnostic with the matching source span.
fn to_diagnostic(
    error: ScheduleDiagnostic,
    schedule: &Spanned<ScheduleShape>,
    partial: &PartialSchedule,
) -> Diagnostic {
    let (span, path): (Span, &str) = match error.part {
        Part::Pattern(at) => (partial.patterns[at].span, &partial.patterns[at].path),
        Part::Except(at) => (partial.except[at].span, &partial.except[at].path),
        Part::TimeZone => match &schedule.value.0.timezone {
            Slot::Valid(zone) => (zone.span, &zone.path),
            Slot::Absent | Slot::Invalid => (schedule.key, &schedule.path),
        },
        Part::Whole => (schedule.key, &schedule.path),
    };
    Diagnostic::new(error.code, span, error.message).maybe_help(error.help).at_path(path)
}

/// Rejects the parts of `concurrency` that cannot apply, and warns if it discards what `catch_up: all` asks for.
pub(super) fn check_concurrency(job: &JobFields, reader: &mut Reader<'_>) {
    let Some(at) = job.concurrency.valid() else { return };
    let has_schedule = !matches!(job.schedule, Slot::Absent);

    // A job that declares datasets and has no other trigger gets a run for each time window whose inputs are
    // ready.
    let is_input_triggered = !has_schedule
        && matches!((&job.after, &job.events), (Slot::Absent, Slot::Absent))
        && data::declared(job).is_some();
    let catch_up = job.schedule.value().and_then(|schedule| schedule.0.catch_up.value());
    let error = |message: &str, help: &str| at.diagnostic(Code::IllegalValue, message).help(help);

    let diagnostic = match at.value.overlap {
        Some(_) if !has_schedule => {
            error("`overlap` applies only to a schedule", "remove it; other runs always wait for their turn")
        }
        Some(_) if at.value.is_unlimited() => error("`overlap` needs a limit", "remove it, or set a number"),
        Some(overlap @ (Overlap::Skip | Overlap::CancelOther))
            if catch_up.is_some_and(|rule| rule.0.missed == Missed::All) =>
        {
            let message = format!(
                "with `overlap: {}`, `catch_up: all` may run only one of the missed times, because they are all \
                 due at once",
                overlap.as_str()
            );
            let help = "set `overlap: buffer_all` to run them in order, or set `catch_up: latest`";
            Diagnostic { severity: Severity::Warning, ..error(&message, help) }
        }
        None if at.value.is_unlimited() && is_input_triggered => error(
            "a job that its inputs start needs a limit, because any number of windows can be ready",
            "set a number",
        ),
        Some(_) | None => return,
    };
    reader.report(diagnostic);
}

/// Warns about fields that have no effect under the selected catch-up policy.
fn warn_ignored_fields(fields: &ScheduleFields, reader: &mut Reader<'_>) {
    if let Slot::Valid(rule) = &fields.catch_up
        && rule.value.0.max.is_some()
        && rule.value.0.missed != Missed::All
    {
        let message = format!("`max` has no effect with `policy: {}`", rule.value.0.missed.as_str());
        let diagnostic = Diagnostic::new(Code::IllegalValue, rule.key, message)
            .help("remove it, or set `policy: all`")
            .at_path(&rule.path);
        reader.report(Diagnostic { severity: Severity::Warning, ..diagnostic });
    }
}
