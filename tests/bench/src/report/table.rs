//! Reads and updates the Markdown table of recorded ratios in `docs/reference/benchmarks.md`.

use crate::report::row::{Row, short};

/// A row is flagged as slower if it regresses by more than this factor.
const REGRESSION_THRESHOLD: f64 = 1.25;

/// The contents of the Markdown page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Page(pub(crate) String);

impl Page {
    /// Returns the recorded ratio of a row.
    fn ratio(&self, name: &str) -> Option<f64> {
        self.rows().find(|(recorded, _)| *recorded == name).map(|(_, ratio)| ratio)
    }

    /// Returns the name and ratio of each recorded row.
    fn rows(&self) -> impl Iterator<Item = (&str, f64)> {
        self.0.lines().filter_map(parse)
    }

    pub(crate) fn is_slower(&self, row: &Row) -> bool {
        self.ratio(&row.name).is_some_and(|recorded| row.regression_factor(recorded) > REGRESSION_THRESHOLD)
    }

    /// Returns the page with `rows`, which were measured on `host`, replaced or appended. Other rows are
    /// unchanged.
    pub(crate) fn with_rows(&self, rows: &[Row], host: &str) -> Page {
        let mut lines: Vec<String> = self.0.lines().map(str::to_owned).collect();
        let mut end =
            lines.iter().rposition(|line| line.starts_with('|')).map_or(lines.len(), |last| last + 1);
        for row in rows {
            let line = format!(
                "| {} | {} | {} | {} | {} | `cargo xtask {}` | {host} |",
                row.name,
                short(row.ratio),
                row.baseline,
                row.kind.format(row.value),
                row.target.as_deref().unwrap_or("-"),
                row.command
            );
            let old = lines.iter().position(|line| parse(line).is_some_and(|(name, _)| name == row.name));
            match old {
                Some(old) => lines[old] = line,
                None => {
                    lines.insert(end, line);
                    end += 1;
                }
            }
        }
        Page(lines.join("\n") + "\n")
    }

    /// Formats a comparison of `rows` with the recorded ones, including recorded rows that were not measured.
    pub(crate) fn compare(&self, rows: &[Row]) -> String {
        let line = |name: &str, value: &str, ratio: &str, last: &str, rest: &str| {
            format!("{name:<52} {value:>10} {ratio:>8} {last:>8}  {rest}\n")
        };
        let mut table = line("", "now", "ratio", "last", "baseline");
        for row in rows {
            let last = self.ratio(&row.name).map_or_else(|| "-".to_owned(), short);
            let word = if self.is_slower(row) { ": slower" } else { "" };
            let rest = format!("{}{word}", row.baseline);
            table += &line(&row.name, &row.kind.format(row.value), &short(row.ratio), &last, &rest);
        }
        for (name, last) in self.rows().filter(|(name, _)| rows.iter().all(|row| row.name != *name)) {
            table += &line(name, "-", "-", &short(last), "not measured");
        }
        table
    }
}

/// Parses the name and ratio from a table row. Returns `None` for the header.
fn parse(line: &str) -> Option<(&str, f64)> {
    let mut cells = line.strip_prefix('|')?.split('|').map(str::trim);
    Some((cells.next()?, cells.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::baseline::Baseline;

    const TEXT: &str = "\
# Title

| figure | ratio | baseline | value | target | command | host |
|---|---|---|---|---|---|---|
| launch: jobs | 0.500 | a loop | 500 /s | - | `cargo xtask bench` | old |
| build: first | 80.0 | a fixed build | 320 s | - | `cargo xtask build` | old |

The end.
";
    const LOOP: Baseline = Baseline { name: "a loop", value: 1000.0 };

    #[test]
    fn replaces_measured_rows_and_keeps_others() {
        let jobs = Row::rate("launch: jobs", 600.0, &LOOP).with_target("ratio", "0.7", false);
        let wait = Row::time("launch: wait", 0.01, &LOOP).with_target("value", "20.0 ms", true);
        let rows = [jobs, wait].map(|row| Row { command: "bench".to_owned(), ..row });
        let page = Page(TEXT.to_owned()).with_rows(&rows, "new");

        let expected = "\
# Title

| figure | ratio | baseline | value | target | command | host |
|---|---|---|---|---|---|---|
| launch: jobs | 0.600 | a loop | 600 /s | ratio ≥ 0.7, **missed** | `cargo xtask bench` | new |
| build: first | 80.0 | a fixed build | 320 s | - | `cargo xtask build` | old |
| launch: wait | 10.0 | a loop | 10.0 ms | value ≤ 20.0 ms | `cargo xtask bench` | new |

The end.
";
        assert_eq!(page.0, expected);
        assert_eq!(page.with_rows(&rows, "new"), page);
    }

    /// Each headline figure has the value of a saved row, and that row's ratio and baseline if it names any.
    #[test]
    fn readme_repeats_saved_figures() {
        let readme = include_str!("../../../../README.md");
        let page = include_str!("../../../../docs/reference/benchmarks.md");
        let section = readme.split("\n## ").find(|section| section.starts_with("Performance")).unwrap();
        let saved = table_cells(page);

        // The first two rows are the header and its rule.
        let headlines = table_cells(section).split_off(2);
        assert!(!headlines.is_empty());

        for headline in headlines {
            let [workload, value, comparison] = headline[..] else { panic!("{headline:?}") };
            let is_saved = saved.iter().any(|row| {
                let [_, ratio, baseline, saved_value, ..] = row[..] else { return false };
                let saved_comparison = format!("{ratio} × {baseline}");
                value == saved_value && (comparison.is_empty() || comparison == saved_comparison)
            });
            assert!(is_saved, "the README's figure for `{workload}` is not in the table of benchmarks");
        }
    }

    /// Returns the cells of each table row in `markdown`, without bold markers.
    fn table_cells(markdown: &str) -> Vec<Vec<&str>> {
        let rows = markdown.lines().filter_map(|line| line.strip_prefix('|')?.strip_suffix('|'));
        rows.map(|row| row.split('|').map(|cell| cell.trim().trim_matches('*')).collect()).collect()
    }

    #[test]
    fn flags_regressions_above_25_percent() {
        let page = Page(TEXT.to_owned());
        let jobs = |rate| page.is_slower(&Row::rate("launch: jobs", rate, &LOOP));

        // The recorded rate is 500, so anything below 500 / 1.25 = 400 is a regression.
        assert_eq!([jobs(600.0), jobs(410.0), jobs(390.0)], [false, false, true]);
        assert!(!page.is_slower(&Row::rate("launch: new", 1.0, &LOOP)));
    }

    #[test]
    fn saves_tiny_ratios_precisely_enough_to_compare() {
        // The saved ratio is 0.00025, which three decimal places would round to zero. 3.5 is 40% more than
        // 2.5.
        let lookup = |seconds| Row::time("search: lookup", seconds, &LOOP);
        let page = Page(TEXT.to_owned()).with_rows(&[lookup(2.5e-7)], "new");
        assert!(!page.is_slower(&lookup(2.5e-7)));
        assert!(page.is_slower(&lookup(3.5e-7)));
    }

    #[test]
    fn lists_unmeasured_rows() {
        let shown = Page(TEXT.to_owned()).compare(&[Row::rate("launch: jobs", 100.0, &LOOP)]);
        let words: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(words[1], ["launch:", "jobs", "100", "/s", "0.100", "0.500", "a", "loop:", "slower"]);
        assert_eq!(words[2], ["build:", "first", "-", "-", "80.0", "not", "measured"]);
    }
}
