//! Progress reporting by tasks.
//!
//! A task reports progress either on the socket named by `BERTH_SOCK`, as JSON lines or sd_notify(3)
//! datagrams, or by printing a marker line: `::berth progress 42/100 cleaning::`. The latest state is stored
//! in [`PROGRESS_FILE`].
//!
//! Each report is parsed into an `Update`. The process that supervises the task merges these in a `Tracker`,
//! which masks secrets, bounds all lengths, computes the rate over about the last minute, and saves the
//! result once a second. The agent reads it with `Progress::load`.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use berth_mask::Matcher;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::clock;
use crate::record::Record;

pub use marks::MarkerScanner;
pub use notify::Notified;

mod marks;
mod notify;
pub(crate) mod socket;
#[cfg(test)]
mod tests;

/// The progress record, relative to the attempt directory.
pub const PROGRESS_FILE: &str = "progress.rec";
/// Maximum length in bytes of a progress unit name, such as `rows`.
pub const UNIT_MAX: usize = 24;
/// Maximum length in bytes of a progress note, which describes the task's current activity.
pub const NOTE_MAX: usize = 300;
/// Maximum length in bytes of the keyword for a remote job's state.
const KEYWORD_MAX: usize = 16;
/// Maximum number of metrics per task. Additional ones are dropped.
const METRICS_MAX: usize = 20;
/// An extra metric that counts the dropped values, so that the loss shows wherever the others do.
const DROPPED_METRIC: &str = "berth_dropped_metric_values_total";
/// Maximum length in bytes of a metric's name.
const METRIC_NAME_MAX: usize = 64;
/// Minimum interval between writes of the progress file.
const SAVE_INTERVAL_MS: u64 = 1_000;
/// Time window over which the progress rate is averaged.
const RATE_WINDOW_MS: u64 = 60_000;
/// Interval between rate samples.
const SAMPLE_INTERVAL_MS: u64 = 2_000;

/// The current progress of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    #[serde(rename = "done")]
    pub done: u64,
    /// The total amount of work, or `None` if it is unknown.
    #[serde(rename = "total")]
    pub total: Option<u64>,
    /// The unit of `done` and `total`, such as `rows`. If it is `bytes`, the values are displayed as sizes.
    #[serde(rename = "unit")]
    pub unit: String,
    /// A description of the current activity.
    #[serde(rename = "note")]
    pub note: String,
    /// The keyword for the state of a `remote` task's job, which the agent interprets.
    #[serde(rename = "remote_job")]
    pub remote_job: Option<String>,
    /// The latest value of each custom metric.
    #[serde(rename = "metrics")]
    pub metrics: Vec<(String, String)>,
    /// Recent rate in units per 1,000 seconds; `None` until it is known.
    #[serde(rename = "per_1000_s")]
    pub per_1000_s: Option<u64>,
    /// Wall-clock time of the last update.
    #[serde(rename = "changed_ms")]
    pub changed_ms: u64,
}

impl Record for Progress {
    const KIND: &'static str = "progress";
}

impl Progress {
    /// Reads the latest progress of the attempt in `dir`, or returns `None` if it has reported none.
    ///
    /// # Errors
    /// See [`Record::find`].
    pub fn load(dir: &Path) -> io::Result<Option<Progress>> {
        Progress::find(&dir.join(PROGRESS_FILE))
    }

    fn count_dropped_value(&mut self) {
        match self.metrics.iter_mut().find(|(name, _)| name == DROPPED_METRIC) {
            Some((_, count)) => *count = count.parse::<u64>().unwrap_or(0).saturating_add(1).to_string(),
            None => self.metrics.push((DROPPED_METRIC.to_owned(), "1".to_owned())),
        }
    }
}

/// One progress update. Omitted fields keep their previous values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Update {
    done: Option<u64>,
    total: Option<u64>,
    unit: Option<String>,
    note: Option<String>,
    remote_job: Option<String>,
    metrics: Vec<(String, String)>,
}

impl Update {
    /// Creates an update reporting that `done` out of `total` bytes have been processed.
    pub fn bytes(done: u64, total: u64, note: String) -> Update {
        let done = Some(done);
        let total = Some(total).filter(|total| *total > 0);
        let unit = Some("bytes".to_owned());
        Update { done, total, unit, note: Some(note), ..Update::default() }
    }

    /// Creates an update that only describes the current activity.
    pub fn note(note: String) -> Update {
        Update { note: Some(note), ..Update::default() }
    }

    /// Parses a datagram that contains either JSON lines or sd_notify(3) assignments. All assignments except
    /// `STATUS` are ignored.
    ///
    /// # Errors
    /// Returns an error if the datagram is invalid. The error message is intended for the task's author.
    pub fn parse(datagram: &str) -> Result<Vec<Update>, String> {
        let lines = datagram.lines().filter(|line| !line.trim().is_empty());
        if datagram.trim_start().starts_with('{') {
            return lines.map(Update::from_json).collect();
        }

        let status = lines.filter_map(|line| line.strip_prefix("STATUS="));
        Ok(status.map(|text| Update::note(text.to_owned())).collect())
    }

    fn from_json(line: &str) -> Result<Update, String> {
        let json: Value = serde_json::from_str(line).map_err(|error| format!("invalid JSON: {error}"))?;
        let number = |name: &str| match json.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => as_count(value).map(Some).ok_or(format!("`{name}` must be a non-negative number")),
        };
        let text = |name: &str| match json.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.clone())),
            Some(_) => Err(format!("`{name}` must be a string")),
        };

        let update = Update {
            done: number("done")?,
            total: number("total")?,
            unit: text("unit")?,
            note: text("note")?,
            remote_job: text("remote_job")?,
            metrics: match json.get("metrics") {
                None | Some(Value::Null) => Vec::new(),
                Some(Value::Object(metrics)) => {
                    metrics.iter().map(|(name, value)| (name.clone(), to_plain_string(value))).collect()
                }
                Some(_) => return Err("`metrics` must be an object such as {\"rejected\": 3}".to_owned()),
            },
        };
        if update == Update::default() {
            return Err("empty progress update: set `done`, `total`, `unit`, `note` or `metrics`".to_owned());
        }

        Ok(update)
    }

    /// Parses a progress update in short form (`42/100 cleaning`, `42%` or `42`) or as a JSON object.
    ///
    /// # Errors
    /// Returns an error if the text is invalid. The error message is intended for the task's author.
    pub fn from_text(text: &str) -> Result<Update, String> {
        let text = text.trim();
        if text.starts_with('{') {
            return Update::from_json(text);
        }

        let (counts, note) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let (done, total) = match (counts.split_once('/'), counts.strip_suffix('%')) {
            (Some((done, total)), _) => (done, Some(total)),
            (None, Some(percent)) => (percent, Some("100")),
            (None, None) => (counts, None),
        };

        let number = |text: &str| {
            text.parse().map_err(|_| format!("`{text}` is not a number: use `42/100`, `42%` or `42`"))
        };
        Ok(Update {
            done: Some(number(done)?),
            total: total.map(number).transpose()?,
            note: Some(note.trim().to_owned()).filter(|note| !note.is_empty()),
            ..Update::default()
        })
    }

    /// Sets the unit and the custom metrics of this update.
    #[must_use]
    pub fn with(mut self, unit: Option<String>, metrics: Vec<(String, String)>) -> Update {
        self.unit = unit.or(self.unit);
        self.metrics.extend(metrics);
        self
    }

    /// Serializes the update as a JSON line.
    pub fn to_json(&self) -> String {
        let metrics = self.metrics.iter().map(|(name, value)| (name.clone(), Value::from(value.as_str())));
        let fields = [
            ("done", self.done.map(Value::from)),
            ("total", self.total.map(Value::from)),
            ("unit", self.unit.as_deref().map(Value::from)),
            ("note", self.note.as_deref().map(Value::from)),
            ("remote_job", self.remote_job.as_deref().map(Value::from)),
            ("metrics", (!self.metrics.is_empty()).then(|| Value::Object(metrics.collect()))),
        ];

        let fields = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        Value::Object(fields.collect()).to_string()
    }
}

/// Converts a non-negative JSON number, discarding any fraction.
fn as_count(value: &Value) -> Option<u64> {
    let float = value.as_f64().filter(|number| (0.0..1e18).contains(number));
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked above")]
    value.as_u64().or(float.map(|number| number as u64))
}

fn to_plain_string(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        value => value.to_string(),
    }
}

/// Truncates text to `max` bytes and replaces line breaks with spaces.
fn truncate_line(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].replace(['\n', '\r'], " ")
}

/// Accumulates a task's progress updates and persists the result.
#[derive(Debug, Default)]
pub struct Tracker {
    current: Progress,
    /// Recent samples for computing the progress rate, as `(boot clock time in ms, done)` pairs, oldest
    /// first.
    samples: VecDeque<(u64, u64)>,
    /// True if there are changes since the last write.
    dirty: bool,
    /// What the task has reported about its health with `READY=1` and `WATCHDOG=1`.
    notified: Notified,
    /// The value of `notified` at the last write.
    notified_saved: Notified,
    /// Time of the last write, on the boot clock.
    saved_at: u64,
    /// Secret values to mask in progress updates.
    secrets: Arc<Matcher>,
}

impl Tracker {
    /// Creates a tracker that starts from the progress saved in `dir`. The task's next report replaces what cannot be
    /// read.
    pub fn resume(dir: &Path) -> Tracker {
        let current = Progress::load(dir).unwrap_or_default().unwrap_or_default();
        let notified = Notified::load(dir).unwrap_or_default();
        Tracker { current, notified, notified_saved: notified, ..Tracker::default() }
    }

    /// Masks these secrets in future updates.
    pub fn mask_secrets(&mut self, secrets: Arc<Matcher>) {
        self.secrets = secrets;
    }

    pub fn current(&self) -> &Progress {
        &self.current
    }

    /// Applies a datagram from the task, unless it is invalid.
    fn receive(&mut self, datagram: &str) {
        self.notified.apply(datagram, clock::boot_ms());

        let Ok(updates) = Update::parse(datagram) else { return };
        for update in updates {
            self.apply(update);
        }
    }

    pub fn apply(&mut self, update: Update) {
        self.apply_at(update, clock::boot_ms());
        self.current.changed_ms = clock::wall_ms();
    }

    fn apply_at(&mut self, update: Update, boot_ms: u64) {
        let current = &mut self.current;
        if let Some(done) = update.done {
            if done < current.done {
                // The count went down, so the task has started counting something else.
                self.samples.clear();
                current.total = None;
                current.per_1000_s = None;
            }
            current.done = done;
            self.update_rate(boot_ms);
        }

        let current = &mut self.current;
        // Mask first, because a truncated secret would no longer be recognized.
        let clean = |text: &str, max| truncate_line(&self.secrets.mask_text(text), max);
        current.total = update.total.or(current.total);
        if let Some(unit) = update.unit {
            current.unit = clean(&unit, UNIT_MAX);
        }
        if let Some(note) = update.note {
            current.note = clean(&note, NOTE_MAX);
        }
        if let Some(state) = update.remote_job {
            // The keyword is never displayed, and masking could make it unrecognizable.
            current.remote_job = Some(truncate_line(&state, KEYWORD_MAX));
        }

        for (name, value) in update.metrics {
            let name = clean(&name, METRIC_NAME_MAX).replace('=', "_");
            let value = clean(&value, UNIT_MAX);
            match current.metrics.iter().position(|(key, _)| *key == name) {
                Some(at) => current.metrics[at].1 = value,
                None if current.metrics.len() < METRICS_MAX => current.metrics.push((name, value)),
                None => current.count_dropped_value(),
            }
        }

        self.dirty = true;
    }

    fn update_rate(&mut self, boot_ms: u64) {
        let done = self.current.done;
        if self.samples.back().is_none_or(|(at, _)| boot_ms >= at + SAMPLE_INTERVAL_MS) {
            self.samples.push_back((boot_ms, done));

            // Drop the oldest sample as long as the others still cover the window.
            while self.samples.len() > 2 && self.samples[1].0 + RATE_WINDOW_MS <= boot_ms {
                self.samples.pop_front();
            }
        }

        // A rate over a very short time would be misleading.
        let Some(&(since, before)) = self.samples.front() else { return };
        if boot_ms < since + SAVE_INTERVAL_MS {
            return;
        }

        let rate = u128::from(done - before) * 1_000_000 / u128::from(boot_ms - since);
        self.current.per_1000_s = Some(u64::try_from(rate).unwrap_or(u64::MAX));
    }

    /// Returns the milliseconds until the progress file is next due to be written, or `None` if nothing has
    /// changed.
    pub fn due_in_ms(&self) -> Option<u64> {
        if !self.dirty && self.notified == self.notified_saved {
            return None;
        }

        let due_at = self.saved_at + SAVE_INTERVAL_MS;
        Some(due_at.saturating_sub(clock::boot_ms()))
    }

    /// Saves the progress if it has changed and the save interval has passed. If `last` is set, the interval
    /// is ignored. The write is not fsynced.
    pub fn save(&mut self, dir: &Path, last: bool) {
        let Some(due_in_ms) = self.due_in_ms() else { return };
        if due_in_ms > 0 && !last {
            return;
        }

        self.saved_at = clock::boot_ms();
        if std::mem::take(&mut self.dirty) {
            // Progress is informational, so errors are ignored.
            let _ = replace(dir, PROGRESS_FILE, &self.current);
        }

        if self.notified != self.notified_saved && replace(dir, notify::NOTIFY_FILE, &self.notified).is_ok() {
            self.notified_saved = self.notified;
        }
    }
}

fn replace(dir: &Path, name: &str, record: &impl Record) -> io::Result<()> {
    let temp = dir.join("progress.tmp");
    fs::write(&temp, record.encode())?;
    fs::rename(temp, dir.join(name))
}
