//! Builds a schedule from its fields.

use berth_types::job_spec::{Pattern, Recurrence};

use crate::fields::{ExceptFields, ScheduleFields};
use crate::reader::{Slot, Spanned};
use crate::shape::collection::OneOrMore;
use crate::shape::schedule::{DateTime, Expression, Interval};

/// The time pattern fields shared by `schedule` and `except`.
struct PatternFields<'a> {
    every: &'a Slot<OneOrMore<Interval>>,
    at: &'a Slot<OneOrMore<DateTime>>,
    cron: &'a Slot<OneOrMore<Expression>>,
    iso: &'a Slot<OneOrMore<Expression>>,
}

/// A schedule built from only the valid fields.
#[derive(Debug)]
pub(crate) struct PartialSchedule {
    /// The patterns, with their source spans.
    pub(crate) patterns: Vec<Spanned<Pattern>>,
    pub(crate) except: Vec<Spanned<Pattern>>,
    /// False if any pattern field is invalid.
    pub(crate) has_all_patterns: bool,
    pub(crate) when: Recurrence,
}

impl ScheduleFields {
    pub(crate) fn to_partial(&self) -> PartialSchedule {
        let ScheduleFields { every, at, cron, iso, .. } = self;
        let fields = PatternFields { every, at, cron, iso };
        let is_quartz = self.dialect.value().is_some_and(|dialect| dialect.0 == "quartz");
        let patterns = fields.patterns(is_quartz);
        let except = self.except.value().map(|except| except.patterns(is_quartz)).unwrap_or_default();

        let without_spans =
            |patterns: &[Spanned<Pattern>]| patterns.iter().map(|pattern| pattern.value.clone()).collect();
        let when = Recurrence {
            patterns: without_spans(&patterns),
            except: without_spans(&except),
            timezone: self.timezone.value().map(|zone| zone.0.clone()).unwrap_or_default(),
            dst: self.dst.value().map(|rule| rule.0).unwrap_or_default(),
            not_before: self.not_before.value().map(|at| at.0),
            not_after: self.not_after.value().map(|at| at.0),
            business_days: self.business_days.value().map(|rule| rule.0.clone().into()),
        };
        PartialSchedule { patterns, except, has_all_patterns: !fields.has_invalid_field(), when }
    }
}

impl ExceptFields {
    fn patterns(&self, is_quartz: bool) -> Vec<Spanned<Pattern>> {
        let ExceptFields { every, at, cron, iso, .. } = self;
        PatternFields { every, at, cron, iso }.patterns(is_quartz)
    }
}

impl PatternFields<'_> {
    /// Returns all patterns in field order.
    fn patterns(&self, is_quartz: bool) -> Vec<Spanned<Pattern>> {
        let cron = if is_quartz { Pattern::Quartz } else { Pattern::Cron };
        [
            to_patterns(self.every, |period| Pattern::Every(period.0)),
            to_patterns(self.at, |time| Pattern::At(time.0)),
            to_patterns(self.cron, |text| cron(text.0.clone())),
            to_patterns(self.iso, |text| Pattern::Iso(text.0.clone())),
        ]
        .concat()
    }

    fn has_invalid_field(&self) -> bool {
        let PatternFields { every, at, cron, iso } = self;
        matches!(every, Slot::Invalid)
            || matches!(at, Slot::Invalid)
            || [cron, iso].iter().any(|slot| matches!(slot, Slot::Invalid))
    }
}

fn to_patterns<T>(slot: &Slot<OneOrMore<T>>, constructor: impl Fn(&T) -> Pattern) -> Vec<Spanned<Pattern>> {
    let values = slot.value().map_or(&[][..], |values| &values.0);
    values.iter().map(|at| at.with(constructor(&at.value))).collect()
}
