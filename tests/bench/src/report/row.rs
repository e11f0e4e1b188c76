//! One result of a benchmark, and latency distributions.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::baseline::Baseline;

/// A figure of a benchmark, beside its yardstick.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// In the unit of its kind.
    pub(crate) value: f64,
    pub(crate) yardstick: String,
    /// The value as a multiple of the yardstick. It depends on the machine much less than the value.
    pub(crate) ratio: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// How often a second. More is better.
    Rate,
    /// In seconds. Less is better.
    Time,
    /// In bytes. Less is better.
    Size,
}

impl Row {
    pub(crate) fn rate(name: &str, a_second: f64, yardstick: &Baseline) -> Row {
        Row::new(name, Kind::Rate, a_second, yardstick, a_second / yardstick.value)
    }

    /// The ratio says how often the yardstick's work would be done in the same time.
    pub(crate) fn time(name: &str, seconds: f64, yardstick: &Baseline) -> Row {
        Row::new(name, Kind::Time, seconds, yardstick, seconds * yardstick.value)
    }

    pub(crate) fn size(name: &str, bytes: f64, yardstick: &Baseline) -> Row {
        Row::new(name, Kind::Size, bytes, yardstick, bytes / yardstick.value)
    }

    fn new(name: &str, kind: Kind, value: f64, yardstick: &Baseline, ratio: f64) -> Row {
        Row { name: name.to_owned(), kind, value, yardstick: yardstick.name.to_owned(), ratio }
    }

    /// How much worse this row is than one with the ratio `other`: 2 when it is half as good.
    pub(crate) fn worse_than(&self, other: f64) -> f64 {
        match self.kind {
            Kind::Rate => other / self.ratio,
            Kind::Time | Kind::Size => self.ratio / other,
        }
    }
}

impl Kind {
    /// Writes a value of this kind with a unit that suits it.
    pub(crate) fn show(self, value: f64) -> String {
        const MIB: f64 = 1024.0 * 1024.0;
        match self {
            Kind::Rate => format!("{} /s", short(value)),
            Kind::Time if value < 1.0 => format!("{} ms", short(value * 1000.0)),
            Kind::Time => format!("{} s", short(value)),
            Kind::Size if value < MIB => format!("{} B", short(value)),
            Kind::Size => format!("{} MiB", short(value / MIB)),
        }
    }
}

/// Formats a number with three digits or more.
pub(crate) fn short(value: f64) -> String {
    match value.abs() {
        large if large >= 100.0 => format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        small if small >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// A set of measured durations.
#[derive(Debug, Default)]
pub(crate) struct Distribution {
    sorted: Vec<Duration>,
}

impl Distribution {
    pub(crate) fn of(mut spans: Vec<Duration>) -> Distribution {
        spans.sort_unstable();
        Distribution { sorted: spans }
    }

    /// The duration that `share` thousandths of all durations do not exceed; zero when there are none.
    pub(crate) fn per_mille(&self, share: usize) -> Duration {
        let at = (self.sorted.len() * share / 1000).min(self.sorted.len().saturating_sub(1));
        self.sorted.get(at).copied().unwrap_or_default()
    }

    pub(crate) fn len(&self) -> usize {
        self.sorted.len()
    }

    pub(crate) fn max(&self) -> Duration {
        self.sorted.last().copied().unwrap_or_default()
    }
}

impl std::fmt::Display for Distribution {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [half, most, nearly] = [500, 990, 999].map(|share| millis(self.per_mille(share)));
        write!(f, "p50 {half:.3}, p99 {most:.3}, p99.9 {nearly:.3}, max {:.3} ms", millis(self.max()))
    }
}

pub(crate) fn millis(span: Duration) -> f64 {
    span.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const TENTH: Baseline = Baseline { name: "ten a second", value: 10.0 };

    #[test]
    fn a_ratio_compares_with_the_yardstick_of_the_same_run() {
        assert_eq!(Row::rate("rate", 5.0, &TENTH).ratio, 0.5);
        assert_eq!(Row::time("time", 0.2, &TENTH).ratio, 2.0);
        assert_eq!(Row::size("size", 2_097_152.0, &Baseline::MIB).ratio, 2.0);
    }

    #[test]
    fn a_lower_rate_is_worse_and_a_shorter_time_is_better() {
        assert_eq!(Row::rate("rate", 5.0, &TENTH).worse_than(1.0), 2.0);
        assert_eq!(Row::time("time", 0.2, &TENTH).worse_than(4.0), 0.5);
    }

    #[test]
    fn values_have_units_that_suit_them() {
        assert_eq!(Kind::Rate.show(312.4), "312 /s");
        assert_eq!(Kind::Time.show(0.0123), "12.3 ms");
        assert_eq!(Kind::Time.show(312.0), "312 s");
        assert_eq!(Kind::Size.show(256.0), "256 B");
        assert_eq!(Kind::Size.show(45.0 * 1024.0 * 1024.0), "45.0 MiB");
    }
}
