//! How far running tasks are, as people see it.

use std::collections::BTreeMap;

use berth_client::api::{Progress, TaskUsage};

use crate::output::table::Table;
use crate::output::{units, words};

/// The most tasks whose progress is drawn.
pub(crate) const SAID_MAX: usize = 8;
/// The width of a bar, without its brackets.
pub(crate) const BAR_COLUMNS: usize = 20;
/// Sizes are counted in this unit.
const BYTES: &str = "bytes";

/// One line for each task that says how far it is: `copy  [#####---------------] 25%  1Gi of 4Gi, 200Mi/s, 15s left`.
pub(crate) fn lines(tasks: &[TaskUsage], rows: usize) -> Vec<String> {
    let said = tasks
        .iter()
        .filter_map(|task| Some((words::task(&task.task, task.index, task.array), task.progress.as_ref()?)));
    let mut table = Table::without_header();
    said.take(rows).for_each(|(name, said)| table.row([name, line(said)]));
    table.render().lines().map(str::to_owned).collect()
}

/// A task's progress in one line, for output that is not redrawn.
pub(crate) fn line(said: &Progress) -> String {
    match total(said) {
        Some(total) => {
            let filled = "#".repeat(scale(said.done, total, BAR_COLUMNS));
            format!("[{filled:-<BAR_COLUMNS$}] {}", details(said))
        }
        None => details(said),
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
pub(crate) fn details(said: &Progress) -> String {
    let amount = |n: u64| if said.unit == BYTES { units::bytes(n) } else { n.to_string() };
    let unit =
        if said.unit.is_empty() || said.unit == BYTES { String::new() } else { format!(" {}", said.unit) };
    let mut text = String::new();
    let mut facts = Vec::new();
    match total(said) {
        Some(total) => {
            text = format!("{}%  ", scale(said.done, total, 100));
            facts.push(format!("{} of {}{unit}", amount(said.done), amount(total)));
        }
        None if said.done > 0 => facts.push(format!("{}{unit}", amount(said.done))),
        None => {}
    }
    if let Some(rate) = said.per_1000_s.filter(|rate| *rate > 0) {
        facts.push(match rate {
            0..950 => format!("{} an hour", amount(rate * 36 / 10)),
            950..9_950 if said.unit != BYTES => {
                format!("{}.{}/s", (rate + 50) / 1000, (rate + 50) % 1000 / 100)
            }
            rate => format!("{}/s", amount((rate + 500) / 1000)),
        });
        let left = said.total.unwrap_or(0).saturating_sub(said.done);
        if left > 0 {
            let seconds = (u128::from(left) * 1_000).div_ceil(u128::from(rate));
            facts.push(match u64::try_from(seconds).unwrap_or(u64::MAX) {
                seconds @ 0..60 => format!("{seconds}s left"),
                seconds => format!("{} left", units::span(seconds.saturating_mul(1_000))),
            });
        }
    }
    facts.extend(said.metrics.iter().map(|(name, value)| format!("{name} {value}")));
    facts.extend(Some(said.note.clone()).filter(|note| !note.is_empty()));
    text + &facts.join(", ")
}

/// The progress of a task is told again after this time, in milliseconds, or with the next tenth.
const SAY_EVERY_MS: u64 = 60_000;

/// Tells the progress of tasks in lines that stay.
#[derive(Debug, Default)]
pub(crate) struct Milestones {
    /// What each task said when its progress was told last: the tenth that it had reached, and when.
    said: BTreeMap<(String, u32), (Option<u64>, u64)>,
}

impl Milestones {
    /// A line for each task that has come so much further that people want to know.
    pub(crate) fn lines(&mut self, tasks: &[TaskUsage], now_ms: u64) -> Vec<String> {
        let mut told = Vec::new();
        for task in tasks {
            let Some(said) = &task.progress else { continue };
            let tenth =
                said.total.filter(|total| *total > 0).map(|total| said.done.saturating_mul(10) / total);
            let key = (task.task.clone(), task.index);
            let is_news = self
                .said
                .get(&key)
                .is_none_or(|(before, at)| *before != tenth || now_ms >= at + SAY_EVERY_MS);
            if is_news {
                self.said.insert(key, (tenth, now_ms));
                told.push(task.clone());
            }
        }
        let time = units::time_of_day(now_ms);
        lines(&told, SAID_MAX).iter().map(|line| format!("{time} {line}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_says_how_much_how_fast_and_how_long() {
        let said = Progress {
            done: 1 << 30,
            total: Some(4 << 30),
            unit: BYTES.into(),
            per_1000_s: Some((200 << 20) * 1000),
            ..Progress::default()
        };
        assert_eq!(line(&said), "[#####---------------] 25%  1Gi of 4Gi, 200Mi/s, 16s left");
        let rows = Progress { done: 7, unit: "rows".into(), note: "cleaning".into(), ..Progress::default() };
        assert_eq!(line(&rows), "7 rows, cleaning");
        let slow = |rate| line(&Progress { per_1000_s: Some(rate), ..rows.clone() });
        assert_eq!(slow(997), "7 rows, 1.0/s, cleaning");
        assert_eq!(slow(100), "7 rows, 360 an hour, cleaning");
        let over = Progress { done: 12, total: Some(10), ..Progress::default() };
        assert_eq!(line(&over), "[####################] 100%  12 of 10");
        assert_eq!(line(&Progress { note: "begins".into(), ..Progress::default() }), "begins");
    }
}
