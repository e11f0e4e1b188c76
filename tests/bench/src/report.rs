//! Collects and prints the results of a benchmark.

pub(crate) mod row;
pub(crate) mod table;

use std::process::ExitCode;

use anyhow::Result;

use crate::report::row::{Kind, Row, short};

/// Collects a benchmark's rows and prints them.
#[derive(Debug)]
pub(crate) struct Report {
    format: Format,
    rows: Vec<Row>,
    /// Names of the rows that violate their hard limit.
    violations: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// Human-readable results and limits, printed as they become available.
    Text,
    /// Only the rows as JSON, for `berth-bench all`. Limits are not enforced.
    Json,
}

impl Report {
    pub(crate) fn new(format: Format) -> Report {
        Report { format, rows: Vec::new(), violations: Vec::new() }
    }

    /// Starts a section.
    pub(crate) fn section(&self, title: &str) {
        self.print(&format!("\n{title}"));
    }

    /// Prints a supporting figure that is not recorded as a row.
    pub(crate) fn note(&self, name: &str, figure: &str) {
        self.print(&format!("  {name:<44} {figure}"));
    }

    /// Reports a row that has no limit.
    pub(crate) fn row(&mut self, row: Row) {
        self.add(row, "");
    }

    /// Reports a row with a target ratio. Missing the target is not a failure.
    pub(crate) fn target(&mut self, row: Row, target: f64) {
        let is_met = row.regression_factor(target) <= 1.0;
        let status = if is_met { "reached" } else { "not reached" };
        let row = row.with_target("ratio", &target.to_string(), is_met);
        self.add(row, &format!("; target {target} x: {status}"));
    }

    /// Reports a row with a hard limit on its value.
    pub(crate) fn limit(&mut self, row: Row, limit: f64) {
        let (side, is_met) = match row.kind {
            Kind::Rate => ("at least", row.value >= limit),
            Kind::Time | Kind::Size | Kind::Count => ("at most", row.value <= limit),
        };
        if !is_met {
            self.violations.push(row.name.clone());
        }
        let status = if is_met { "ok" } else { "FAILED" };
        let shown = row.kind.format(limit);
        let row = row.with_target("value", &shown, is_met);
        self.add(row, &format!("; {side} {shown}: {status}"));
    }

    /// Prints the summary and returns the exit code.
    pub(crate) fn finish(self) -> Result<ExitCode> {
        if self.format == Format::Json {
            println!("{}", serde_json::to_string(&self.rows)?);
            return Ok(ExitCode::SUCCESS);
        }
        if self.violations.is_empty() {
            println!("\nall hard limits were met");
            return Ok(ExitCode::SUCCESS);
        }
        println!("\nlimits violated: {}", self.violations.join(", "));
        Ok(ExitCode::FAILURE)
    }

    fn add(&mut self, row: Row, verdict: &str) {
        let figure = row.kind.format(row.value);
        self.print(&format!(
            "  {:<44} {figure:<12} {:>8} x {}{verdict}",
            row.name,
            short(row.ratio),
            row.baseline
        ));
        self.rows.push(row);
    }

    fn print(&self, line: &str) {
        if self.format == Format::Text {
            println!("{line}");
        }
    }
}

/// The size of a benchmark run. Limits are calibrated for the full size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    Full,
    /// A reduced size, for `berth-bench all`.
    Short,
}

impl Size {
    /// Selects the value for this size.
    pub(crate) fn pick<T>(self, full: T, short: T) -> T {
        match self {
            Size::Full => full,
            Size::Short => short,
        }
    }
}
