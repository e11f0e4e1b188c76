//! Collects and prints the results of a benchmark.

pub(crate) mod row;
pub(crate) mod table;

use std::process::ExitCode;

use anyhow::Result;

use crate::report::row::{Kind, Row, short};

/// Collects the rows of a benchmark, and prints them for people with all that explains them.
#[derive(Debug)]
pub(crate) struct Report {
    form: Form,
    rows: Vec<Row>,
    /// The rows whose hard limits are broken.
    broken: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// Sections of figures and their limits, as soon as they are known.
    People,
    /// Only the rows, as JSON, for `berth-bench all`. Limits do not count.
    Rows,
}

impl Report {
    pub(crate) fn new(form: Form) -> Report {
        Report { form, rows: Vec::new(), broken: Vec::new() }
    }

    /// Begins a group of figures.
    pub(crate) fn section(&self, title: &str) {
        self.print(&format!("\n{title}"));
    }

    /// Tells a figure that explains others.
    pub(crate) fn tell(&self, name: &str, figure: &str) {
        self.print(&format!("  {name:<44} {figure}"));
    }

    /// Reports a row that has no limit.
    pub(crate) fn row(&mut self, row: Row) {
        self.add(row, "");
    }

    /// Reports a row whose ratio should be at least `aim`. A row that misses its aim is no failure.
    pub(crate) fn aim(&mut self, row: Row, aim: f64) {
        let word = if row.ratio >= aim { "reached" } else { "not reached" };
        self.add(row, &format!("; aim {aim} x: {word}"));
    }

    /// Reports a row whose value must not be worse than `limit`.
    pub(crate) fn limit(&mut self, row: Row, limit: f64) {
        let (side, holds) = match row.kind {
            Kind::Rate => ("at least", row.value >= limit),
            Kind::Time | Kind::Size => ("at most", row.value <= limit),
        };
        if !holds {
            self.broken.push(row.name.clone());
        }
        let word = if holds { "ok" } else { "BROKEN" };
        let shown = row.kind.show(limit);
        self.add(row, &format!("; {side} {shown}: {word}"));
    }

    /// Ends the report, and returns the exit code.
    pub(crate) fn end(self) -> Result<ExitCode> {
        if self.form == Form::Rows {
            println!("{}", serde_json::to_string(&self.rows)?);
            return Ok(ExitCode::SUCCESS);
        }
        if self.broken.is_empty() {
            println!("\nall hard limits hold");
            return Ok(ExitCode::SUCCESS);
        }
        println!("\nbroken: {}", self.broken.join(", "));
        Ok(ExitCode::FAILURE)
    }

    fn add(&mut self, row: Row, judgement: &str) {
        let figure = row.kind.show(row.value);
        self.print(&format!(
            "  {:<44} {figure:<12} {:>8} x {}{judgement}",
            row.name,
            short(row.ratio),
            row.yardstick
        ));
        self.rows.push(row);
    }

    fn print(&self, line: &str) {
        if self.form == Form::People {
            println!("{line}");
        }
    }
}

/// How much a benchmark does. The limits are made for the full size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    Full,
    /// A part of it, for `berth-bench all`.
    Short,
}

impl Size {
    /// Returns the first value at full size, and the second one in the short form.
    pub(crate) fn pick<T>(self, full: T, short: T) -> T {
        match self {
            Size::Full => full,
            Size::Short => short,
        }
    }
}
