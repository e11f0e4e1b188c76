//! How far a task says that it is.
//!
//! A task tells it at the socket that `BERTH_SOCK` names, in datagrams of JSON lines or of `sd_notify`, or in a line of its
//! output: `::berth progress 42/100 cleaning::`. What it said last is in [`PROGRESS_FILE`], for the agent and whoever looks.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::clock;
use crate::launch::secrets::Values;
use crate::record::{Error, Fields, Record};

pub use marks::Marks;

mod marks;
pub(crate) mod socket;
#[cfg(test)]
mod tests;

/// The record of the progress, in the attempt's directory.
pub const PROGRESS_FILE: &str = "progress.rec";
/// The longest name of a unit, in bytes.
pub const UNIT_MAX: usize = 24;
/// The longest note, in bytes.
pub const NOTE_MAX: usize = 300;
/// The most metrics of a task. Further ones are not kept.
const METRICS_MAX: usize = 20;
/// The shortest time between two writes of the record, in milliseconds.
const SAVE_EVERY_MS: u64 = 1_000;
/// The rate is that of the last minute.
const RATE_OVER_MS: u64 = 60_000;
/// The time between two points by which the rate is measured.
const POINT_EVERY_MS: u64 = 2_000;

/// How far a task is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    pub done: u64,
    /// `None` if nobody knows how much there is.
    pub total: Option<u64>,
    /// What is counted, such as `rows`. People see `bytes` as sizes.
    pub unit: String,
    /// What it does now, in words.
    pub note: String,
    /// The last value of each of its own figures.
    pub metrics: Vec<(String, String)>,
    /// How many it did in 1,000 seconds of late. `None` if that is not known yet.
    pub per_1000_s: Option<u64>,
    /// When it said something last, by the wall clock.
    pub changed_ms: u64,
}

impl Record for Progress {
    const KIND: &'static str = "progress";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("done", self.done);
        fields.put_some("total", self.total);
        fields.put("unit", &self.unit);
        fields.put("note", &self.note);
        for (name, value) in &self.metrics {
            fields.put("metric", format_args!("{name}={value}"));
        }
        fields.put_some("per_1000_s", self.per_1000_s);
        fields.put("changed", self.changed_ms);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let metrics = fields.all("metric").filter_map(|line| line.split_once('='));
        Ok(Progress {
            done: fields.need("done")?,
            total: fields.get("total")?,
            unit: fields.get("unit")?.unwrap_or_default(),
            note: fields.get("note")?.unwrap_or_default(),
            metrics: metrics.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            per_1000_s: fields.get("per_1000_s")?,
            changed_ms: fields.need("changed")?,
        })
    }
}

impl Progress {
    /// What the attempt in this directory said last; `None` if it has said nothing.
    pub fn of_attempt(dir: &Path) -> Option<Progress> {
        Progress::read(&dir.join(PROGRESS_FILE)).ok().flatten()
    }
}

/// What a task said at one time. What it left out stays as it was.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Said {
    done: Option<u64>,
    total: Option<u64>,
    unit: Option<String>,
    note: Option<String>,
    metrics: Vec<(String, String)>,
}

impl Said {
    /// So many bytes of so many are done.
    pub fn of_bytes(done: u64, total: u64, note: String) -> Said {
        let (done, total, unit) =
            (Some(done), Some(total).filter(|total| *total > 0), Some("bytes".to_owned()));
        Said { done, total, unit, note: Some(note), metrics: Vec::new() }
    }

    /// Reads a datagram: JSON lines, or the lines of `sd_notify`, of which the status counts.
    ///
    /// # Errors
    /// In words for the author of the task.
    pub fn parse(datagram: &str) -> Result<Vec<Said>, String> {
        let lines = datagram.lines().filter(|line| !line.trim().is_empty());
        if datagram.trim_start().starts_with('{') {
            return lines.map(Said::from_json).collect();
        }
        let status = lines.filter_map(|line| line.strip_prefix("STATUS="));
        Ok(status.map(|text| Said { note: Some(text.to_owned()), ..Said::default() }).collect())
    }

    fn from_json(line: &str) -> Result<Said, String> {
        let json: Value = serde_json::from_str(line).map_err(|error| format!("this is no JSON: {error}"))?;
        let number = |name: &str| match json.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => whole(value).map(Some).ok_or(format!("`{name}` is a number from 0 on")),
        };
        let text = |name: &str| match json.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.clone())),
            Some(_) => Err(format!("`{name}` is a text")),
        };
        let said = Said {
            done: number("done")?,
            total: number("total")?,
            unit: text("unit")?,
            note: text("note")?,
            metrics: match json.get("metrics") {
                None | Some(Value::Null) => Vec::new(),
                Some(Value::Object(metrics)) => {
                    metrics.iter().map(|(name, value)| (name.clone(), plain(value))).collect()
                }
                Some(_) => return Err("`metrics` is an object such as {\"rejected\": 3}".to_owned()),
            },
        };
        match said == Said::default() {
            true => Err("this says nothing: write `done`, `total`, `unit`, `note` or `metrics`".to_owned()),
            false => Ok(said),
        }
    }

    /// Reads what people write: `42/100 cleaning`, `42%`, `42`, or a JSON object.
    ///
    /// # Errors
    /// In words for the author of the task.
    pub fn from_words(text: &str) -> Result<Said, String> {
        let text = text.trim();
        if text.starts_with('{') {
            return Said::from_json(text);
        }
        let (figures, note) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let (done, total) = match (figures.split_once('/'), figures.strip_suffix('%')) {
            (Some((done, total)), _) => (done, Some(total)),
            (None, Some(percent)) => (percent, Some("100")),
            (None, None) => (figures, None),
        };
        let number = |text: &str| {
            text.parse().map_err(|_| format!("`{text}` is no number: write `42/100`, `42%` or `42`"))
        };
        Ok(Said {
            done: Some(number(done)?),
            total: total.map(number).transpose()?,
            note: Some(note.trim().to_owned()).filter(|note| !note.is_empty()),
            ..Said::default()
        })
    }

    /// Adds a unit and metrics.
    #[must_use]
    pub fn with(mut self, unit: Option<String>, metrics: Vec<(String, String)>) -> Said {
        self.unit = unit.or(self.unit);
        self.metrics.extend(metrics);
        self
    }

    /// The JSON line that says the same.
    pub fn to_json(&self) -> String {
        let metrics = self.metrics.iter().map(|(name, value)| (name.clone(), Value::from(value.as_str())));
        let fields = [
            ("done", self.done.map(Value::from)),
            ("total", self.total.map(Value::from)),
            ("unit", self.unit.as_deref().map(Value::from)),
            ("note", self.note.as_deref().map(Value::from)),
            ("metrics", (!self.metrics.is_empty()).then(|| Value::Object(metrics.collect()))),
        ];
        let fields = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        Value::Object(fields.collect()).to_string()
    }
}

/// A number from 0 on, without its fraction.
fn whole(value: &Value) -> Option<u64> {
    let float = value.as_f64().filter(|number| (0.0..1e18).contains(number));
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is in this range")]
    value.as_u64().or(float.map(|number| number as u64))
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        value => value.to_string(),
    }
}

/// Shortens a text to at most so many bytes, and keeps it in one line.
fn short(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].replace(['\n', '\r'], " ")
}

/// Takes what a task says, and keeps the record of it.
#[derive(Debug, Default)]
pub struct Tracker {
    now: Progress,
    /// How much was done when, by the boot clock; oldest first.
    points: VecDeque<(u64, u64)>,
    /// What changed since the record was written.
    unsaved: bool,
    /// When the record was written, by the boot clock.
    saved_at: u64,
    /// What nobody is to be shown.
    secrets: Values,
}

impl Tracker {
    /// Goes on with the record that an earlier tracker has left.
    pub fn resume(dir: &Path) -> Tracker {
        Tracker { now: Progress::of_attempt(dir).unwrap_or_default(), ..Tracker::default() }
    }

    /// Hides these secrets in what is said from now on.
    pub fn hide(&mut self, secrets: Values) {
        self.secrets = secrets;
    }

    pub fn now(&self) -> &Progress {
        &self.now
    }

    /// Takes what the task says now.
    pub fn take(&mut self, said: Said) {
        self.take_at(said, clock::boot_ms());
        self.now.changed_ms = clock::wall_ms();
    }

    fn take_at(&mut self, said: Said, boot_ms: u64) {
        let now = &mut self.now;
        if let Some(done) = said.done {
            if done < now.done {
                // It counts something else now.
                self.points.clear();
                (now.total, now.per_1000_s) = (None, None);
            }
            now.done = done;
            self.measure(boot_ms);
        }
        let now = &mut self.now;
        now.total = said.total.or(now.total);
        if let Some(unit) = said.unit {
            now.unit = short(&unit, UNIT_MAX);
        }
        if let Some(note) = said.note {
            now.note = short(&self.secrets.hide(&note), NOTE_MAX);
        }
        for (name, value) in said.metrics {
            let (name, value) = (short(&name, UNIT_MAX).replace('=', "_"), short(&value, UNIT_MAX));
            match now.metrics.iter().position(|(known, _)| *known == name) {
                Some(at) => now.metrics[at].1 = value,
                None if now.metrics.len() < METRICS_MAX => now.metrics.push((name, value)),
                None => {}
            }
        }
        self.unsaved = true;
    }

    fn measure(&mut self, boot_ms: u64) {
        let done = self.now.done;
        if self.points.back().is_none_or(|(at, _)| boot_ms >= at + POINT_EVERY_MS) {
            self.points.push_back((boot_ms, done));
            while self.points.len() > 2 && self.points[1].0 + RATE_OVER_MS <= boot_ms {
                self.points.pop_front();
            }
        }
        let Some((since, before)) = self.points.front().filter(|(at, _)| boot_ms >= at + SAVE_EVERY_MS)
        else {
            return;
        };
        let rate = u128::from(done - before) * 1_000_000 / u128::from(boot_ms - since);
        self.now.per_1000_s = Some(u64::try_from(rate).unwrap_or(u64::MAX));
    }

    /// How long the record can wait until it is written, in milliseconds. `None` if there is nothing to write.
    pub fn due_in_ms(&self) -> Option<u64> {
        self.unsaved.then(|| (self.saved_at + SAVE_EVERY_MS).saturating_sub(clock::boot_ms()))
    }

    /// Writes the record if something has changed and the last write is a second ago, or if this is the `last` time. A crash
    /// of the machine may lose it.
    pub fn save(&mut self, dir: &Path, last: bool) {
        if !self.unsaved || (!last && self.due_in_ms() != Some(0)) {
            return;
        }
        (self.unsaved, self.saved_at) = (false, clock::boot_ms());
        let draft = dir.join("progress.tmp");
        // Without it, people only see less.
        let _ =
            fs::write(&draft, self.now.encode()).and_then(|()| fs::rename(draft, dir.join(PROGRESS_FILE)));
    }
}
