//! Benchmark result rows and latency distributions.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::baseline::Baseline;

/// A measurement and its ratio to a baseline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// The measured value. Its unit depends on `kind`.
    pub(crate) value: f64,
    pub(crate) baseline: String,
    /// The value relative to the baseline, which depends much less on the host than the value does.
    pub(crate) ratio: f64,
    /// The target or limit, as the saved table shows it.
    pub(crate) target: Option<String>,
    /// The arguments of `cargo xtask` that repeat the measurement. Only `berth-bench all` sets them.
    pub(crate) command: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Operations per second. Higher is better.
    Rate,
    /// Seconds. Lower is better.
    Time,
    /// Bytes. Lower is better.
    Size,
    /// A number of things. Lower is better.
    Count,
}

impl Row {
    pub(crate) fn rate(name: &str, per_second: f64, baseline: &Baseline) -> Row {
        Row::new(name, Kind::Rate, per_second, baseline, per_second / baseline.value)
    }

    /// Creates a row for a duration. Its ratio is the number of baseline operations that would take the same
    /// time.
    pub(crate) fn time(name: &str, seconds: f64, baseline: &Baseline) -> Row {
        Row::new(name, Kind::Time, seconds, baseline, seconds * baseline.value)
    }

    pub(crate) fn size(name: &str, bytes: f64, baseline: &Baseline) -> Row {
        Row::new(name, Kind::Size, bytes, baseline, bytes / baseline.value)
    }

    pub(crate) fn count(name: &str, count: f64, baseline: &Baseline) -> Row {
        Row::new(name, Kind::Count, count, baseline, count / baseline.value)
    }

    fn new(name: &str, kind: Kind, value: f64, baseline: &Baseline, ratio: f64) -> Row {
        Row {
            name: name.to_owned(),
            kind,
            value,
            baseline: baseline.name.to_owned(),
            ratio,
            target: None,
            command: String::new(),
        }
    }

    /// Records that the row's `measure`, which is its value or its ratio, should be `bound` or better.
    pub(crate) fn with_target(self, measure: &str, bound: &str, is_met: bool) -> Row {
        let sign = match self.kind {
            Kind::Rate => '≥',
            Kind::Time | Kind::Size | Kind::Count => '≤',
        };
        let verdict = if is_met { "" } else { ", **missed**" };
        Row { target: Some(format!("{measure} {sign} {bound}{verdict}")), ..self }
    }

    /// Returns the regression factor relative to the ratio `other`: 2 means twice as bad.
    pub(crate) fn regression_factor(&self, other: f64) -> f64 {
        match self.kind {
            Kind::Rate => other / self.ratio,
            Kind::Time | Kind::Size | Kind::Count => self.ratio / other,
        }
    }
}

impl Kind {
    /// Formats a value with a suitable unit.
    pub(crate) fn format(self, value: f64) -> String {
        const MIB: f64 = 1024.0 * 1024.0;
        match self {
            Kind::Rate => format!("{} /s", short(value)),
            Kind::Time if value < 1.0 => format!("{} ms", short(value * 1000.0)),
            Kind::Time => format!("{} s", short(value)),
            Kind::Size if value < MIB => format!("{} B", short(value)),
            Kind::Size => format!("{} MiB", short(value / MIB)),
            Kind::Count => format!("{value:.0}"),
        }
    }
}

/// Formats a number with at least three digits, using fewer decimal places for larger values.
pub(crate) fn short(value: f64) -> String {
    match value.abs() {
        large if large >= 100.0 => format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        small if small >= 1.0 => format!("{value:.2}"),
        // A saved ratio that is rounded to zero would make every later result a regression.
        tiny if tiny > 0.0 && tiny < 0.01 => format!("{value:.2e}"),
        _ => format!("{value:.3}"),
    }
}

/// A set of measured durations.
#[derive(Debug, Default)]
pub(crate) struct Distribution {
    sorted: Vec<Duration>,
}

impl Distribution {
    pub(crate) fn new(mut durations: Vec<Duration>) -> Distribution {
        durations.sort_unstable();
        Distribution { sorted: durations }
    }

    /// Returns a quantile given in thousandths, or zero if the distribution is empty.
    pub(crate) fn per_mille(&self, quantile: usize) -> Duration {
        let at = (self.sorted.len() * quantile / 1000).min(self.sorted.len().saturating_sub(1));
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
        let [p50, p99, p999] = [500, 990, 999].map(|quantile| millis(self.per_mille(quantile)));
        write!(f, "p50 {p50:.3}, p99 {p99:.3}, p99.9 {p999:.3}, max {:.3} ms", millis(self.max()))
    }
}

pub(crate) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const TENTH: Baseline = Baseline { name: "ten a second", value: 10.0 };

    /// Against ten operations a second, five a second is half the rate, and 0.2 s is the time of two
    /// operations.
    #[test]
    fn ratio_is_relative_to_baseline() {
        assert_eq!(Row::rate("rate", 5.0, &TENTH).ratio, 0.5);
        assert_eq!(Row::time("time", 0.2, &TENTH).ratio, 2.0);
        assert_eq!(Row::size("size", 2_097_152.0, &Baseline::MIB).ratio, 2.0);
    }

    /// Both ratios have halved, from 1 to 0.5 and from 4 to 2. That is worse for a rate, and better for a
    /// time.
    #[test]
    fn regression_direction_depends_on_kind() {
        assert_eq!(Row::rate("rate", 5.0, &TENTH).regression_factor(1.0), 2.0);
        assert_eq!(Row::time("time", 0.2, &TENTH).regression_factor(4.0), 0.5);
    }

    #[test]
    fn formats_values_with_units() {
        assert_eq!(Kind::Rate.format(312.4), "312 /s");
        assert_eq!(Kind::Time.format(0.0123), "12.3 ms");
        assert_eq!(Kind::Time.format(312.0), "312 s");
        assert_eq!(Kind::Size.format(256.0), "256 B");
        assert_eq!(Kind::Size.format(45.0 * 1024.0 * 1024.0), "45.0 MiB");
    }
}
