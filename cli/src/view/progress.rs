//! Renders the progress that running tasks report.

use std::collections::BTreeMap;

use berth_client::api::{Progress, TaskUsage};

use crate::output::table::Table;
use crate::output::{labels, units};

/// Maximum number of tasks whose progress is drawn.
pub(crate) const MAX_BARS: usize = 8;
/// The width of a bar, without its brackets.
pub(crate) const BAR_COLUMNS: usize = 20;
/// The unit whose amounts are formatted as sizes.
const BYTES: &str = "bytes";

/// Renders one line per task that reports progress, such as `copy  [#####---------------] 25%  1Gi of 4Gi,
/// 200Mi/s, 15s left`.
pub(crate) fn lines(tasks: &[TaskUsage], rows: usize) -> Vec<String> {
    let progress = tasks.iter().filter_map(|task| {
        Some((labels::task(&task.task, task.index, &task.value, task.array), task.progress.as_ref()?))
    });

    let mut table = Table::without_header();
    for (name, progress) in progress.take(rows) {
        table.row([name, line(progress)]);
    }
    table.render().lines().map(str::to_owned).collect()
}

/// A task's progress in one line, for output that is not redrawn.
pub(crate) fn line(progress: &Progress) -> String {
    match total(progress) {
        Some(total) => {
            let filled = "#".repeat(scale(progress.done, total, BAR_COLUMNS));
            format!("[{filled:-<BAR_COLUMNS$}] {}", details(progress))
        }
        None => details(progress),
    }
}

/// The total, if it is known and not zero.
pub(crate) fn total(progress: &Progress) -> Option<u64> {
    progress.total.filter(|total| *total > 0)
}

/// `done / total` on a scale from 0 to `max`, rounded down.
fn scale(done: u64, total: u64, max: usize) -> usize {
    usize::try_from(u128::from(done.min(total)) * max as u128 / u128::from(total)).unwrap_or(max)
}

/// The text after a bar: percentage, amounts, rate, remaining time, metrics and note.
pub(crate) fn details(progress: &Progress) -> String {
    let amount = |n: u64| if progress.unit == BYTES { units::bytes(n) } else { n.to_string() };
    let unit = if progress.unit.is_empty() || progress.unit == BYTES {
        String::new()
    } else {
        format!(" {}", progress.unit)
    };

    let mut text = String::new();
    let mut parts = Vec::new();
    match total(progress) {
        Some(total) => {
            text = format!("{}%  ", scale(progress.done, total, 100));
            parts.push(format!("{} of {}{unit}", amount(progress.done), amount(total)));
        }
        None if progress.done > 0 => parts.push(format!("{}{unit}", amount(progress.done))),
        None => {}
    }

    if let Some(rate) = progress.per_1000_s.filter(|rate| *rate > 0) {
        // `rate` is in units per 1,000 seconds, so 500 is shown as `1800/h`, 2,540 as `2.5/s`, and 12,600 as
        // `13/s`. Adding 50 or 500 rounds to the nearest shown digit. The thresholds are the lowest rates
        // that round to 1.0 and to 10.0 per second.
        parts.push(match rate {
            0..950 => format!("{}/h", amount(rate * 36 / 10)),
            950..9_950 if progress.unit != BYTES => {
                format!("{}.{}/s", (rate + 50) / 1000, (rate + 50) % 1000 / 100)
            }
            rate => format!("{}/s", amount((rate + 500) / 1000)),
        });

        let left = progress.total.unwrap_or(0).saturating_sub(progress.done);
        if left > 0 {
            let seconds = (u128::from(left) * 1_000).div_ceil(u128::from(rate));
            parts.push(match u64::try_from(seconds).unwrap_or(u64::MAX) {
                seconds @ 0..60 => format!("{seconds}s left"),
                seconds => format!("{} left", units::duration(seconds.saturating_mul(1_000))),
            });
        }
    }

    parts.extend(progress.metrics.iter().map(|(name, value)| format!("{name} {value}")));
    if !progress.note.is_empty() {
        parts.push(progress.note.clone());
    }
    text + &parts.join(", ")
}

/// Interval after which a task's progress is printed again, even if it has not reached the next multiple of
/// 10%.
const REPORT_INTERVAL_MS: u64 = 60_000;

/// Reports task progress as append-only lines.
#[derive(Debug, Default)]
pub(crate) struct Milestones {
    /// For each task name and index, the last reported progress in tenths of the total (`None` if the total
    /// was unknown), and the time of that report in milliseconds.
    last_reported: BTreeMap<(String, u32), (Option<u64>, u64)>,
}

impl Milestones {
    /// Returns a line for each task that is due for a report.
    pub(crate) fn lines(&mut self, tasks: &[TaskUsage], now_ms: u64) -> Vec<String> {
        let mut changed = Vec::new();
        for task in tasks {
            let Some(progress) = &task.progress else { continue };
            let tenth = total(progress).map(|total| progress.done.saturating_mul(10) / total);

            let key = (task.task.clone(), task.index);
            let is_due = self
                .last_reported
                .get(&key)
                .is_none_or(|(before, at)| *before != tenth || now_ms >= at + REPORT_INTERVAL_MS);
            if is_due {
                self.last_reported.insert(key, (tenth, now_ms));
                changed.push(task.clone());
            }
        }

        let time = units::time_of_day(now_ms);
        lines(&changed, MAX_BARS).iter().map(|line| format!("{time} {line}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_shows_amount_rate_and_remaining_time() {
        let progress = Progress {
            done: 1 << 30,
            total: Some(4 << 30),
            unit: BYTES.into(),
            per_1000_s: Some((200 << 20) * 1000),
            ..Progress::default()
        };
        assert_eq!(line(&progress), "[#####---------------] 25%  1Gi of 4Gi, 200Mi/s, 16s left");
        let rows = Progress { done: 7, unit: "rows".into(), note: "cleaning".into(), ..Progress::default() };
        assert_eq!(line(&rows), "7 rows, cleaning");
        let slow = |rate| line(&Progress { per_1000_s: Some(rate), ..rows.clone() });
        assert_eq!(slow(997), "7 rows, 1.0/s, cleaning");
        assert_eq!(slow(100), "7 rows, 360/h, cleaning");
        let past_total = Progress { done: 12, total: Some(10), ..Progress::default() };
        assert_eq!(line(&past_total), "[####################] 100%  12 of 10");
        assert_eq!(line(&Progress { note: "begins".into(), ..Progress::default() }), "begins");
    }
}
