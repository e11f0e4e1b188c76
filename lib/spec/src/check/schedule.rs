//! Checks that a schedule names instants, and that its texts can be understood.

use berth_calendar::{Mistake, Part, Plan, warnings};
use berth_types::job_spec::{Missed, Overlap, Owner, PATTERNS_MAX};

use crate::build::schedule::Draft;
use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::fields::{JobFields, ScheduleFields};
use crate::reader::{At, Reader, Slot};
use crate::shape::text::Name;
use crate::syntax::source::Span;

/// Notes every mistake of a schedule, and what has no effect in it.
pub(super) fn check(job: &JobFields, schedule: &At<ScheduleFields>, reader: &mut Reader<'_>) {
    let draft = schedule.value.draft();
    if draft.patterns.is_empty() {
        if draft.has_all_patterns && !schedule.value.doubtful {
            let found = Diagnostic::new(Code::Schedule, schedule.key, "the schedule names no instants")
                .help("write `every: 10m`, `cron: \"0 2 * * *\"` or `at: \"2026-12-01T02:00:00Z\"`");
            reader.note(found.at_path(&schedule.path));
        }
        return;
    }
    if draft.patterns.len().max(draft.except.len()) > PATTERNS_MAX {
        let message = format!("the schedule has more than {PATTERNS_MAX} patterns");
        let found = Diagnostic::new(Code::TooLarge, schedule.key, message);
        reader.note(
            found.help("write lists within a cron expression, or several jobs").at_path(&schedule.path),
        );
        return;
    }
    let name = |slot: &Slot<Name>| slot.value().map(|name| name.0.clone()).unwrap_or_default();
    let (tenant, job) = (name(&job.tenant), name(&job.name));
    match Plan::new(&draft.when, Owner { tenant: &tenant, job: &job }) {
        Ok(_) => {
            for mistake in warnings(&draft.when) {
                reader.note(Diagnostic { severity: Severity::Warning, ..found(mistake, schedule, &draft) });
            }
        }
        Err(mistakes) => {
            // Without a pattern that is wrong in another way, the others may leave no instant.
            let is_certain = |mistake: &Mistake| mistake.part != Part::Whole || draft.has_all_patterns;
            mistakes
                .into_iter()
                .filter(is_certain)
                .for_each(|mistake| reader.note(found(mistake, schedule, &draft)));
        }
    }
    note_idle_fields(&schedule.value, reader);
}

/// A mistake that the calendar has found, at its place in the text.
fn found(mistake: Mistake, schedule: &At<ScheduleFields>, draft: &Draft) -> Diagnostic {
    let (span, path): (Span, &str) = match mistake.part {
        Part::Pattern(at) => (draft.patterns[at].span, &draft.patterns[at].path),
        Part::Except(at) => (draft.except[at].span, &draft.except[at].path),
        Part::TimeZone => match &schedule.value.timezone {
            Slot::Good(zone) => (zone.span, &zone.path),
            Slot::Absent | Slot::Bad => (schedule.key, &schedule.path),
        },
        Part::Whole => (schedule.key, &schedule.path),
    };
    Diagnostic::new(mistake.code, span, mistake.message).maybe_help(mistake.help).at_path(path)
}

/// Warns about limits that the policies beside them do not use.
fn note_idle_fields(fields: &ScheduleFields, reader: &mut Reader<'_>) {
    let mut warn = |span: Span, path: &str, message: &str, help: &str| {
        let found = Diagnostic::new(Code::IllegalValue, span, message).help(help).at_path(path);
        reader.note(Diagnostic { severity: Severity::Warning, ..found });
    };
    if let Slot::Good(most) = &fields.max_parallel
        && most.value.0 != 1
        && fields.overlap.value().is_some_and(|rule| rule.0 == Overlap::AllowAll)
    {
        let help = "write `overlap: buffer_all` to let further runs wait, or `overlap: skip`";
        warn(most.span, &most.path, "`max_parallel` has no effect with `overlap: allow_all`", help);
    }
    if let Slot::Good(rule) = &fields.catch_up {
        let idle = match rule.value.0.missed {
            Missed::Skip => rule.value.0.window.map(|_| "window").or(rule.value.0.max.map(|_| "max")),
            Missed::Latest => rule.value.0.max.map(|_| "max"),
            Missed::All => None,
        };
        if let Some(field) = idle {
            let message = format!("`{field}` has no effect with `policy: {}`", rule.value.0.missed.word());
            warn(rule.key, &rule.path, &message, "remove it, or write `policy: all`");
        }
    }
}
