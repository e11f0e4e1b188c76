//! Which backups belong together, and what each of them has selected (ADR 254).
//!
//! A *series* is a name that all generations of a location share, so that two unrelated backups never expire
//! each other's generations. A generation's [`Scope`] describes the files that its backup selected. It may
//! change within a series, and retention then treats the last generation of the earlier scope specially.

use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_transfer_spec::selection::Selection;
use berth_transfer_spec::{Store, document, secrets};
use jiff::Timestamp;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use super::generation::Generation;
use super::short_hash;
use crate::error::{Error, Kind};
use crate::spec::filter::Filter;
use crate::spec::options::{Limits, Mode};
use crate::spec::{TransferSpec, location};
use crate::store::Source;
use crate::task;

const SECONDS_PER_DAY: i64 = 86_400;
/// Stands for the path of the run's directory, which differs between runs.
const RUN_DIR: &str = "${run.dir}";
/// The shape of the dates that [`replace_dates`] finds.
const DATE_SHAPE: &[u8] = b"0000-00-00";

/// Returns the series of a backup: the one that the user has named, or else one that is derived from who backs
/// up what. A derived name is safe to show, and can be pasted into a spec or a shell.
pub(super) fn name(spec: &TransferSpec) -> Result<String, Error> {
    if let Some(name) = &spec.options.series {
        if name.trim().is_empty() {
            return Err(Error::invalid(
                "cannot back up: `series` is empty; name the series, or remove the option",
            ));
        }
        return Ok(name.clone());
    }

    // A job may run on any node, and its source may have the date of the run in it.
    if task::run_key().is_some() {
        let planned_job =
            env::var(document::PLANNED_JOB_VARIABLE).ok().filter(|_| spec.options.mode == Mode::Plan);
        let job = planned_job.unwrap_or_else(|| variable("BERTH_JOB"));
        let source = short_hash(&replace_dates(&written_source(spec), |_| "DATE".to_owned()));
        return Ok(format!("{}/{job}/{}/{source}", variable("BERTH_TENANT"), variable("BERTH_TASK")));
    }

    let source = short_hash(&resolved_source(spec));
    Ok(match shell_place(spec)? {
        Some(place) => format!("{place}/{source}"),
        None => source,
    })
}

/// Fails if a location has a generation of another series than `own`.
pub(super) fn ensure_owns(own: &str, generations: &[Generation], location: &str) -> Result<(), Error> {
    let Some(foreign) = find_foreign(own, generations) else { return Ok(()) };
    let other = &foreign.trailer.series;

    let cause = if find_foreign(other, generations).is_some() {
        format!(
            "it has generations of several series, because their first backups overlapped; give each a \
             location of its own, and delete the manifests of the others here, such as generations/{} of \
             series `{other}`",
            foreign.file.path
        )
    } else {
        format!(
            "it belongs to series `{other}`, not to `{own}`; use another location. A job or `berth cp` that \
             replaces the earlier backup can continue its series, and expire its generations, with \
             `backup: {{ series: \"{other}\" }}` or `--series '{other}'`"
        )
    };
    Err(Error::new(Kind::Invalid, format!("cannot back up to {location}: {cause}")))
}

/// Returns the newest generation that is known to be of another series than `own`.
pub(super) fn find_foreign<'a>(own: &str, generations: &'a [Generation]) -> Option<&'a Generation> {
    generations.iter().rfind(|it| !it.is_damaged && it.trailer.series != own)
}

/// The files that a backup selects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Scope {
    /// A hash of the resolved source. The versions of files are comparable only within one source.
    pub(super) source: String,
    /// The same, but with each date in the source replaced by its distance from `day`.
    pub(super) moving_source: String,
    /// The generation's date, in days since the Unix epoch.
    pub(super) day: i64,
    pub(super) include: Vec<String>,
    pub(super) exclude: Vec<String>,
    pub(super) min_size: u64,
    pub(super) max_size: Option<u64>,
    pub(super) newer_than_ms: Option<u64>,
    pub(super) older_than_ms: Option<u64>,
}

impl Scope {
    /// Describes the backup of `source` that is dated `time`.
    pub(super) fn new(spec: &TransferSpec, source: &dyn Source, time: Timestamp) -> Result<Scope, Error> {
        let day = time.as_second().div_euclid(SECONDS_PER_DAY);
        let resolved = resolved_source(spec);
        let context = context(spec, source)?;

        let Limits { min_size, max_size, newer_than, older_than } = spec.options.limits;
        let milliseconds = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Ok(Scope {
            source: short_hash(&format!("{context}\n{resolved}")),
            moving_source: short_hash(&format!("{context}\n{}", relative_to(day, &resolved))),
            day,
            include: spec.options.include.clone(),
            exclude: spec.options.exclude.clone(),
            min_size,
            max_size,
            newer_than_ms: newer_than.map(milliseconds),
            older_than_ms: older_than.map(milliseconds),
        })
    }

    /// Returns `true` if this scope certainly selects all that `earlier` does. An age limit, or a date that
    /// moves with the backups, counts as the same selection although it selects other files each time.
    pub(super) fn covers(&self, earlier: &Scope) -> bool {
        let has_source = self.source == earlier.source || self.moving_source == earlier.moving_source;

        // No `include` pattern at all selects everything.
        let includes_all = self.include.is_empty()
            || (!earlier.include.is_empty()
                && is_subset(&earlier.include, earlier.day, &self.include, self.day));
        let excludes_no_more = is_subset(&self.exclude, self.day, &earlier.exclude, earlier.day);

        let upper = |limit: Option<u64>| limit.map_or(u128::MAX, u128::from);
        let has_wider_limits = self.min_size <= earlier.min_size
            && upper(self.max_size) >= upper(earlier.max_size)
            && upper(self.newer_than_ms) >= upper(earlier.newer_than_ms)
            && self.older_than_ms <= earlier.older_than_ms;

        has_source && includes_all && excludes_no_more && has_wider_limits
    }

    /// Returns the filter of a backup with this scope that started at `started`.
    pub(super) fn filter(&self, started: Timestamp) -> Result<Filter, Error> {
        let limits = Limits {
            min_size: self.min_size,
            max_size: self.max_size,
            newer_than: self.newer_than_ms.map(Duration::from_millis),
            older_than: self.older_than_ms.map(Duration::from_millis),
        };
        Ok(Filter::as_of(Selection::new(&self.include, &self.exclude)?, limits, started))
    }
}

/// Returns `true` if each of `patterns` is among `others`, as it is written or with its dates moved along.
fn is_subset(patterns: &[String], day: i64, others: &[String], other_day: i64) -> bool {
    let moving: Vec<String> = others.iter().map(|other| relative_to(other_day, other)).collect();
    patterns.iter().all(|pattern| others.contains(pattern) || moving.contains(&relative_to(day, pattern)))
}

/// Returns the source as the user wrote it, without the parts that differ between runs: credentials, and the
/// path of the run's directory.
fn written_source(spec: &TransferSpec) -> String {
    let from = spec.staged_from.as_ref().unwrap_or(&spec.from);
    let from = secrets::redact(from.trim_end_matches('/'));
    match run_dir() {
        Some(dir) => from.replace(&dir, RUN_DIR),
        None => from,
    }
}

/// Returns the source in a form that does not depend on the working directory, symlinks or the name of a
/// connection.
fn resolved_source(spec: &TransferSpec) -> String {
    // The working directory of a task is new for each attempt.
    let is_in_task_dir = task::run_key().is_some() && local_path(spec).is_some_and(Path::is_relative);
    if spec.staged_from.is_some() || is_in_task_dir {
        return written_source(spec);
    }

    if let Some(path) = path_in_run_dir(spec) {
        return format!("{RUN_DIR}/{}", path.display());
    }
    location::canonical_source(spec).unwrap_or_else(|| written_source(spec))
}

/// Returns whatever else decides which data the resolved source stands for.
fn context(spec: &TransferSpec, source: &dyn Source) -> Result<String, Error> {
    if task::run_key().is_some() {
        // The output of a command, such as a database dump, is the same on whichever node it runs.
        let host = if spec.staged_from.is_none() { source.host()? } else { None };
        return Ok(format!("{}\n{}", variable("BERTH_TENANT"), host.unwrap_or_default()));
    }

    let mut context = shell_place(spec)?.unwrap_or_default();
    if spec.staged_from.is_some() {
        let dir =
            env::current_dir().map_err(|error| Error::from_disk("find the working directory", &error))?;
        context.push_str(&format!("\n{}", dir.display()));
    }
    Ok(context)
}

/// Returns where a source that is given to `berth cp` is, if it would mean other data elsewhere: on this host, or
/// in the run's directory of the task that calls `berth cp`.
fn shell_place(spec: &TransferSpec) -> Result<Option<String>, Error> {
    if path_in_run_dir(spec).is_some() {
        return Ok(Some(["BERTH_TENANT", "BERTH_JOB", "BERTH_TASK"].map(variable).join("/")));
    }

    let store = Store::of(spec.staged_from.as_ref().unwrap_or(&spec.from));
    if !matches!(store, Some(Store::Disk | Store::Pipe)) {
        return Ok(None);
    }
    task::host_name().map_err(|error| Error::from_disk("find the name of this host", &error))
}

fn local_path(spec: &TransferSpec) -> Option<&Path> {
    let is_local = spec.staged_from.is_none() && Store::of(&spec.from) == Some(Store::Disk);
    is_local.then(|| Path::new(spec.from.strip_prefix("file://").unwrap_or(&spec.from)))
}

/// Returns the source's path within the run's directory, if it is there. The servers stage their backups in such a
/// directory too.
fn path_in_run_dir(spec: &TransferSpec) -> Option<PathBuf> {
    let dir = Path::new(&run_dir()?).canonicalize().ok()?;
    let path = local_path(spec)?.canonicalize().ok()?;
    Some(path.strip_prefix(dir).ok()?.to_owned())
}

fn run_dir() -> Option<String> {
    env::var("BERTH_RUN_DIR").ok().filter(|dir| !dir.is_empty())
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Replaces each date in `text` by its distance from `day`.
fn relative_to(day: i64, text: &str) -> String {
    let number = |date: Date| date.duration_since(Date::constant(1970, 1, 1)).as_secs() / SECONDS_PER_DAY;
    replace_dates(text, |date| format!("\0{}\0", number(date).saturating_sub(day)))
}

/// Replaces each date such as `2026-01-31` in `text`.
fn replace_dates(text: &str, replacement: impl Fn(Date) -> String) -> String {
    let has_shape = |word: &&str| {
        word.bytes()
            .zip(DATE_SHAPE)
            .all(|(byte, shape)| byte == *shape || (*shape == b'0' && byte.is_ascii_digit()))
    };

    let mut replaced = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        if let Some(date) = rest.get(..DATE_SHAPE.len()).filter(has_shape).and_then(|word| word.parse().ok())
        {
            replaced.push_str(&replacement(date));
            rest = &rest[DATE_SHAPE.len()..];
        } else {
            replaced.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    replaced
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;
    use crate::store::Entry;

    fn scope() -> impl Strategy<Value = Scope> {
        let patterns =
            || subsequence(["db/", "*.log", "/db/a"].map(String::from).to_vec(), 0..3).prop_shuffle();
        let limit = || proptest::option::weighted(0.2, 1..3_u64);
        (patterns(), patterns(), limit(), limit(), limit(), limit()).prop_map(
            |(include, exclude, min_size, max_size, newer_than_ms, older_than_ms)| Scope {
                include,
                exclude,
                min_size: min_size.unwrap_or(0),
                max_size,
                newer_than_ms,
                older_than_ms,
                ..Scope::default()
            },
        )
    }

    /// Returns for each of a set of files whether a scope selects it.
    fn selected(scope: &Scope) -> Vec<bool> {
        let filter = scope.filter(Timestamp::UNIX_EPOCH).unwrap();
        let mut selected = Vec::new();
        for path in ["a", "a.log", "db/a", "db/b", "db/b.log"] {
            for number in 0..16_u8 {
                let modified = Timestamp::from_millisecond(-i64::from(number / 4)).ok();
                let file = Entry { size: u64::from(number % 4), modified, ..Entry::at(path.into()) };
                selected.push(filter.matches(&file).unwrap());
            }
        }
        selected
    }

    proptest! {
        #[test]
        fn scope_that_covers_another_selects_all_its_files(earlier in scope(), other in scope()) {
            // Change one part at a time, because two unrelated scopes hardly ever cover each other.
            for later in [
                Scope { include: other.include, ..earlier.clone() },
                Scope { exclude: other.exclude, ..earlier.clone() },
                Scope { min_size: other.min_size, max_size: other.max_size, ..earlier.clone() },
                Scope { newer_than_ms: other.newer_than_ms, older_than_ms: other.older_than_ms, ..earlier.clone() },
            ] {
                let loses_file = selected(&earlier).into_iter().zip(selected(&later)).any(|(was, is)| was && !is);
                prop_assert!(!(loses_file && later.covers(&earlier)), "{later:?}");
            }

            let mut reordered = earlier.clone();
            reordered.include.reverse();
            reordered.exclude.reverse();
            prop_assert!(reordered.covers(&earlier) && Scope::default().covers(&earlier));
        }
    }

    #[test]
    fn date_in_a_pattern_may_stay_or_move_along() {
        let on = |day, pattern: &str| Scope { day, include: vec![pattern.to_owned()], ..Scope::default() };
        let earlier = on(1, "\u{e9}2026-01-31*");
        assert!(on(3, "\u{e9}2026-01-31*").covers(&earlier));
        assert!(on(3, "\u{e9}2026-02-02*").covers(&earlier));
        assert!(!on(3, "\u{e9}2026-02-01*").covers(&earlier));
    }
}
