//! Builds a schedule from its fields.

use berth_types::job_spec::{Pattern, When};

use crate::fields::{ExceptFields, ScheduleFields};
use crate::reader::{At, Slot};
use crate::shape::collection::OneOrMore;
use crate::shape::schedule::{Expression, Instant, Period};

/// The fields that name instants. `schedule` and `except` both have them.
struct PatternFields<'a> {
    every: &'a Slot<OneOrMore<Period>>,
    at: &'a Slot<OneOrMore<Instant>>,
    cron: &'a Slot<OneOrMore<Expression>>,
    iso: &'a Slot<OneOrMore<Expression>>,
    calendar: &'a Slot<OneOrMore<Expression>>,
}

/// A schedule as far as its fields are right.
#[derive(Debug)]
pub(crate) struct Draft {
    /// Each pattern with its place in the text.
    pub(crate) patterns: Vec<At<Pattern>>,
    pub(crate) except: Vec<At<Pattern>>,
    /// False if a field with patterns is wrong.
    pub(crate) has_all_patterns: bool,
    pub(crate) when: When,
}

impl ScheduleFields {
    pub(crate) fn draft(&self) -> Draft {
        let ScheduleFields { every, at, cron, iso, calendar, .. } = self;
        let fields = PatternFields { every, at, cron, iso, calendar };
        let is_quartz = self.dialect.value().is_some_and(|dialect| dialect.0 == "quartz");
        let patterns = fields.patterns(is_quartz);
        let except = self.except.value().map(|except| except.patterns(is_quartz)).unwrap_or_default();
        let plain = |patterns: &[At<Pattern>]| patterns.iter().map(|pattern| pattern.value.clone()).collect();
        let when = When {
            patterns: plain(&patterns),
            except: plain(&except),
            timezone: self.timezone.value().map(|zone| zone.0.clone()).unwrap_or_default(),
            dst: self.dst.value().map(|rule| rule.0).unwrap_or_default(),
            not_before: self.not_before.value().map(|at| at.0),
            not_after: self.not_after.value().map(|at| at.0),
        };
        Draft { patterns, except, has_all_patterns: !fields.is_wrong(), when }
    }
}

impl ExceptFields {
    fn patterns(&self, is_quartz: bool) -> Vec<At<Pattern>> {
        let ExceptFields { every, at, cron, iso, calendar, .. } = self;
        PatternFields { every, at, cron, iso, calendar }.patterns(is_quartz)
    }
}

impl PatternFields<'_> {
    /// All patterns, in the order of the fields.
    fn patterns(&self, is_quartz: bool) -> Vec<At<Pattern>> {
        let cron = if is_quartz { Pattern::Quartz } else { Pattern::Cron };
        let text = |make: fn(String) -> Pattern| move |text: &Expression| make(text.0.clone());
        [
            each(self.every, |period| Pattern::Every(period.0)),
            each(self.at, |instant| Pattern::At(instant.0)),
            each(self.cron, text(cron)),
            each(self.iso, text(Pattern::Iso)),
            each(self.calendar, text(Pattern::Calendar)),
        ]
        .concat()
    }

    fn is_wrong(&self) -> bool {
        let PatternFields { every, at, cron, iso, calendar } = self;
        matches!(every, Slot::Bad)
            || matches!(at, Slot::Bad)
            || [cron, iso, calendar].iter().any(|slot| matches!(slot, Slot::Bad))
    }
}

fn each<T>(slot: &Slot<OneOrMore<T>>, make: impl Fn(&T) -> Pattern) -> Vec<At<Pattern>> {
    let values = slot.value().map_or(&[][..], |values| &values.0);
    values.iter().map(|at| at.with(make(&at.value))).collect()
}
