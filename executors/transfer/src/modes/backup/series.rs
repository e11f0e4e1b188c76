//! Which backups belong together, and what each of them has selected (`docs/design/transfers.md#series`).
//!
//! A *series* has a name that all generations of a location share, so that two unrelated backups never expire
//! each other's generations. [`super::ownership`] tells apart those with the same name. A generation's [`Scope`] describes the files that its backup selected. It may
//! change within a series, and retention then treats the last generation of the earlier scope specially.
//!
//! Nothing is guessed from the look of a path. The servers say which parts of a job's source and patterns differ
//! between runs, and otherwise the earlier generations show it.

use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_transfer_spec::document::BackupTask;
use berth_transfer_spec::selection::Selection;
use berth_transfer_spec::{Store, provenance, secrets};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::generation::Generation;
use super::manifest::Trailer;
use super::short_hash;
use super::variables::Variables;
use crate::error::{Error, Kind};
use crate::modes::pipe;
use crate::spec::filter::Filter;
use crate::spec::options::Limits;
use crate::spec::{TransferSpec, location};
use crate::store::Source;
use crate::task;

/// Stands for the path of the run's directory, which differs between runs.
const RUN_DIR: &str = "${run.dir}";
/// The number of backups in a row that must each have a new source, or new patterns, for these to count as moving.
const CHANGES_TO_MOVE: u8 = 3;

/// Returns the series of a backup: the one that the user has named, or else one that is derived from who backs
/// up what. A derived name is safe to show, and can be pasted into a spec or a shell.
pub(super) fn name(spec: &TransferSpec) -> Result<String, Error> {
    let task = spec.options.backup_task.as_ref();
    if task.is_some_and(|task| task.shares_destination) {
        return Err(Error::invalid(format!(
            "cannot back up to {}: the tasks of this array would expire each other's generations; put \
             `${{task.index}}` or `${{task.value}}` in `to`",
            location::masked(&spec.to)
        )));
    }

    if let Some(name) = &spec.options.series {
        if name.trim().is_empty() {
            return Err(Error::invalid(
                "cannot back up: `series` is empty; name the series, or remove the option",
            ));
        }
        return Ok(name.clone());
    }

    // A job may run on any node.
    if task::run_key().is_some() {
        let job = task.map_or_else(job_name, |task| task.job.clone());
        let source = short_hash(&task.map_or_else(|| written_source(spec), |task| normalize(&task.from)));
        return Ok(format!("{}/{job}/{}/{source}", variable("BERTH_TENANT"), variable("BERTH_TASK")));
    }

    let source = short_hash(&resolved_source(spec));
    Ok(match shell_place(spec)? {
        Some(place) => format!("{place}/{source}"),
        None => source,
    })
}

/// Returns the name of the job, which for a trial is that of the deployed one.
fn job_name() -> String {
    env::var(provenance::TRIAL_OF).unwrap_or_else(|_| variable("BERTH_JOB"))
}

pub(super) fn is_trial(spec: &TransferSpec) -> bool {
    spec.options.backup_task.as_ref().is_some_and(|task| task.is_trial)
        || env::var_os(provenance::TRIAL_OF).is_some()
}

/// Returns the digest of the variables that choose a command's data. Naming the series says that they do not.
pub(super) fn variables(spec: &TransferSpec) -> Option<String> {
    let command = pipe::command(spec.staged_from.as_ref()?)?;
    spec.options.series.is_none().then(|| Variables::of(command).digest())
}

/// Like [`variables`], for all that a job sets. Most edits of those leave the data alone, so they refuse no backup.
pub(super) fn job_variables(spec: &TransferSpec) -> Option<String> {
    variables(spec)?;
    Some(Variables::of_job()?.digest())
}

/// Returns the tenant whose task makes this backup, if a task does.
pub(super) fn tenant() -> Option<String> {
    env::var("BERTH_TENANT").ok()
}

/// Fails if a location has a generation of another tenant or series than `own`.
pub(super) fn ensure_owns(own: &Trailer, generations: &[Generation], location: &str) -> Result<(), Error> {
    // The instances of a job template all have the same name for their series.
    for Generation { trailer, .. } in generations.iter().filter(|it| claims_location(it)) {
        let Some((ours, theirs)) = own.tenant.as_ref().zip(trailer.tenant.as_ref()) else { continue };
        if ours != theirs {
            return Err(Error::invalid(format!(
                "cannot back up to {location}: it belongs to series `{}` of tenant `{theirs}`; give each tenant a \
                 location of its own, as with `${{tenant}}` in `to`",
                trailer.series
            )));
        }
    }

    let Some(foreign) = find_foreign(&own.series, generations) else {
        return ensure_same_variables(own, generations, location);
    };
    let own = &own.series;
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

/// Fails if a command's variables differ from those of its last backup with the same cluster and parameters.
fn ensure_same_variables(own: &Trailer, generations: &[Generation], location: &str) -> Result<(), Error> {
    let last = generations.iter().rfind(|it| claims_location(it) && own.has_owner_of(&it.trailer));
    let digests = own.variables.as_ref().zip(last.and_then(|last| last.trailer.variables.as_ref()));
    if own.trial || digests.is_none_or(|(ours, theirs)| ours == theirs) {
        return Ok(());
    }

    let series = &own.series;
    Err(Error::invalid(format!(
        "cannot back up to {location}: the environment variables that the command uses, such as those that it names \
         or PGDATABASE, differ from those of the last backup, so it may print other data; use another location. If \
         it is the same data, continue the series with `backup: {{ series: \"{series}\" }}` or `--series '{series}'`"
    )))
}

/// Returns the newest generation that is known to be of another series than `own`.
fn find_foreign<'a>(own: &str, generations: &'a [Generation]) -> Option<&'a Generation> {
    generations.iter().rfind(|it| claims_location(it) && it.trailer.series != own)
}

fn claims_location(generation: &Generation) -> bool {
    !generation.is_damaged && !generation.trailer.trial && generation.trailer.origin.is_none()
}

/// The files that a backup selects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Scope {
    /// A hash of the resolved source. The versions of files are comparable only within one source.
    #[serde(rename = "source")]
    pub(super) source: String,
    /// The same, but of the source's template if that has variables that differ between runs.
    #[serde(rename = "source_template")]
    pub(super) source_template: String,
    #[serde(rename = "include")]
    pub(super) include: Vec<String>,
    #[serde(rename = "exclude")]
    pub(super) exclude: Vec<String>,
    /// The template of each pattern, if a job has made the backup.
    #[serde(rename = "include_templates")]
    pub(super) include_templates: Vec<String>,
    #[serde(rename = "exclude_templates")]
    pub(super) exclude_templates: Vec<String>,
    #[serde(rename = "changes")]
    pub(super) changes: Changes,
    #[serde(rename = "min_size")]
    pub(super) min_size: u64,
    #[serde(rename = "max_size")]
    pub(super) max_size: Option<u64>,
    #[serde(rename = "newer_than_ms")]
    pub(super) newer_than_ms: Option<u64>,
    #[serde(rename = "older_than_ms")]
    pub(super) older_than_ms: Option<u64>,
}

/// How many backups in a row, up to this one, have replaced each part of the scope with a new one.
///
/// A part that is new every time, such as the path of a snapshot or the name of a container, *moves*: it is one
/// selection. Otherwise, every generation would be the last of its scope.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Changes {
    #[serde(rename = "source")]
    source: u8,
    #[serde(rename = "include")]
    include: u8,
    #[serde(rename = "exclude")]
    exclude: u8,
}

impl Scope {
    /// Describes the backup of `source` that follows the sorted generations `earlier`.
    pub(super) fn new(
        spec: &TransferSpec,
        source: &dyn Source,
        earlier: &[Generation],
    ) -> Result<Scope, Error> {
        let resolved = resolved_source(spec);
        let context = context(spec, source)?;

        let task = spec.options.backup_task.as_ref();
        let from = spec.staged_from.as_ref().unwrap_or(&spec.from);
        let template = task.filter(|task| task.from != *from).map(|task| normalize(&task.from));
        let BackupTask { include, exclude, .. } = task.cloned().unwrap_or_default();

        let Limits { min_size, max_size, newer_than, older_than } = spec.options.limits;
        let milliseconds = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let scope = Scope {
            source: short_hash(&format!("{context}\n{resolved}")),
            source_template: short_hash(&format!("{context}\n{}", template.unwrap_or(resolved))),
            include: spec.options.include.clone(),
            exclude: spec.options.exclude.clone(),
            include_templates: include,
            exclude_templates: exclude,
            changes: Changes::default(),
            min_size,
            max_size,
            newer_than_ms: newer_than.map(milliseconds),
            older_than_ms: older_than.map(milliseconds),
        };

        let earlier: Vec<&Scope> =
            earlier.iter().filter(|it| claims_location(it)).map(|it| &it.trailer.scope).collect();
        Ok(Scope { changes: scope.changes_after(&earlier), ..scope })
    }

    fn changes_after(&self, earlier: &[&Scope]) -> Changes {
        let Some(last) = earlier.last() else { return Changes::default() };
        let count = |before: u8, is_new: bool| if is_new { before.saturating_add(1) } else { 0 };

        // Adding or removing a pattern is an edit, however often it happens.
        let is_replaced = |patterns: fn(&Scope) -> Patterns<'_>| {
            let own = patterns(self);
            own.len() == patterns(last).len() && !earlier.iter().any(|it| own.equals(patterns(it)))
        };
        Changes {
            source: count(last.changes.source, !earlier.iter().any(|it| self.has_source_of(it))),
            include: count(last.changes.include, is_replaced(Scope::included)),
            exclude: count(last.changes.exclude, is_replaced(Scope::excluded)),
        }
    }

    fn has_source_of(&self, other: &Scope) -> bool {
        self.source == other.source || self.source_template == other.source_template
    }

    fn included(&self) -> Patterns<'_> {
        Patterns { texts: &self.include, templates: &self.include_templates }
    }

    fn excluded(&self) -> Patterns<'_> {
        Patterns { texts: &self.exclude, templates: &self.exclude_templates }
    }

    /// Returns `true` if this scope selects all that `earlier` does. An age limit, a template, or a part that
    /// [moves](Changes) counts as the same selection although it selects other files each time.
    pub(super) fn covers(&self, earlier: &Scope) -> bool {
        let moves = |changes: u8| changes >= CHANGES_TO_MOVE;
        let has_source = self.has_source_of(earlier) || moves(earlier.changes.source);

        // No `include` pattern at all selects everything.
        let includes_all = self.include.is_empty()
            || (!earlier.include.is_empty() && earlier.included().are_among(self.included()))
            || (moves(earlier.changes.include) && self.include.len() >= earlier.include.len());
        let excludes_no_more = self.excluded().are_among(earlier.excluded())
            || (moves(earlier.changes.exclude) && self.exclude.len() <= earlier.exclude.len());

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

/// The `include` or the `exclude` patterns of a scope.
#[derive(Debug, Clone, Copy)]
struct Patterns<'a> {
    texts: &'a [String],
    templates: &'a [String],
}

impl Patterns<'_> {
    fn len(self) -> usize {
        self.texts.len()
    }

    /// Returns `true` if `others` has each of these patterns, or one with the same template.
    fn are_among(self, others: Patterns<'_>) -> bool {
        let has_template =
            |index| self.templates.get(index).is_some_and(|it: &String| others.templates.contains(it));
        self.texts.iter().enumerate().all(|(index, text)| others.texts.contains(text) || has_template(index))
    }

    fn equals(self, others: Patterns<'_>) -> bool {
        self.are_among(others) && others.are_among(self)
    }
}

fn normalize(source: &str) -> String {
    secrets::redact(source.trim_end_matches('/'))
}

/// Returns the source as the user wrote it, without the parts that differ between runs: credentials, and the
/// path of the run's directory.
fn written_source(spec: &TransferSpec) -> String {
    let from = normalize(spec.staged_from.as_ref().unwrap_or(&spec.from));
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
    if is_in_task() {
        if local_path(spec).is_some() && path_in_run_dir(spec).is_none() {
            context.push_str(&format!("\n{}", host_name()?.unwrap_or_default()));
        }
    } else if spec.staged_from.is_some() {
        let dir =
            env::current_dir().map_err(|error| Error::from_disk("find the working directory", &error))?;
        context.push_str(&format!("\n{}", dir.display()));
    }
    Ok(context)
}

/// Returns where a source that is given to `berth cp` is, if it would mean other data elsewhere: in the task that
/// calls `berth cp`, which may run on any node, or else on this host.
fn shell_place(spec: &TransferSpec) -> Result<Option<String>, Error> {
    let store = Store::of(spec.staged_from.as_ref().unwrap_or(&spec.from));
    if !matches!(store, Some(Store::Disk | Store::Pipe)) {
        return Ok(None);
    }

    if is_in_task() || path_in_run_dir(spec).is_some() {
        return Ok(Some([variable("BERTH_TENANT"), job_name(), variable("BERTH_TASK")].join("/")));
    }
    host_name()
}

fn is_in_task() -> bool {
    env::var_os("BERTH_TASK").is_some()
}

fn host_name() -> Result<Option<String>, Error> {
    task::host_name().map_err(|error| Error::from_disk("find the name of this host", &error))
}

fn local_path(spec: &TransferSpec) -> Option<&Path> {
    let is_local = spec.staged_from.is_none() && Store::of(&spec.from) == Some(Store::Disk);
    is_local.then(|| super::local_path(&spec.from))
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

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(String::from).collect()
    }

    /// Returns the positions of the scopes that the next one does not cover.
    fn uncovered(history: impl IntoIterator<Item = Scope>) -> Vec<usize> {
        let mut scopes: Vec<Scope> = Vec::new();
        for scope in history {
            let changes = scope.changes_after(&scopes.iter().collect::<Vec<_>>());
            scopes.push(Scope { changes, ..scope });
        }
        (0..scopes.len() - 1).filter(|at| !scopes[at + 1].covers(&scopes[*at])).collect()
    }

    #[test]
    fn only_a_part_that_is_replaced_every_time_moves() {
        let from =
            |name: &str| Scope { source: name.into(), source_template: name.into(), ..Scope::default() };
        let include = |patterns: &str| Scope { include: words(patterns), ..Scope::default() };
        let exclude = |patterns: &str| Scope { exclude: words(patterns), ..Scope::default() };

        let parts: [&dyn Fn(&str) -> Scope; 3] = [&from, &include, &exclude];
        for part in parts {
            assert_eq!(uncovered(["1", "2", "3", "4", "5", "6"].map(part)), [0, 1, 2]);
            assert_eq!(uncovered(["1", "2", "1", "2", "1", "2"].map(part)), [0, 1, 2, 3, 4]);
            assert_eq!(uncovered(["1", "2", "3", "4", "4", "5"].map(part)), [0, 1, 2, 4]);
        }
        assert_eq!(uncovered(["1", "1 2", "1 2 3", "1 2 3 4", "1 2 3 4 5"].map(exclude)), [0, 1, 2, 3]);
        assert_eq!(uncovered(["a 1", "a 2", "a 3", "a 4", "a 5", "6"].map(include)), [0, 1, 2, 4]);

        let narrowed = Scope { max_size: Some(1), ..from("6") };
        assert_eq!(
            uncovered(["1", "2", "3", "4", "5"].map(from).into_iter().chain([narrowed])),
            [0, 1, 2, 4]
        );
    }
}
