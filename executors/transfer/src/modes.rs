//! Selects and runs the mode that a transfer spec requests. A plain file transfer is [`crate::copy`]; each
//! other mode is a submodule.

pub mod archive;
pub mod backup;
pub mod search_index;
pub(crate) mod compression;
mod documents;
pub(crate) mod pipe;
pub mod stream;
pub(crate) mod table_copy;

use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, Thread};

use berth_transfer_spec::rules;

use crate::copy::{self, Plan, Summary, Transfer, Verification};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::{Archive, Mode, Options};
use crate::store::Entries;
use crate::task;
use crate::task::progress::Counts;

/// The result of running a transfer spec.
#[expect(missing_debug_implementations, reason = "a listing is read lazily")]
pub enum Outcome {
    Copied(Summary),
    /// A dry run of a file transfer.
    Planned(Plan),
    /// A dry run of a table transfer, with the number of rows.
    PlannedRows(u64),
    /// The destination was read back and verified.
    Verified(Verification),
    /// A listing of the source's files.
    Listed(Entries<'static>),
    /// The generations of a backup, from the oldest to the newest.
    Generations(Vec<backup::Generation>),
    /// The destination has the values of this many rows of the source.
    VerifiedRows(u64),
}

/// Checks and runs a transfer spec.
pub fn run(spec: &TransferSpec) -> Result<Outcome, Error> {
    rules::check(&spec.from, &spec.to, &spec.options)?;
    let outcome = dispatch(spec)?;
    spec.report.ensure_exact()?;
    if spec.options.rerun > 0 && spec.receipt().is_some() && !stream::applies_to(spec) {
        spec.report.warn(
            "this is a rerun, so rows that the task appended before are duplicated unless they were deleted",
        );
    }
    Ok(outcome)
}

/// Selects the mode. A mode that stages its data on disk comes back here with a rewritten spec.
fn dispatch(spec: &TransferSpec) -> Result<Outcome, Error> {
    let options = &spec.options;
    if let Some(selector) = &options.restore {
        return restore(spec, selector);
    }
    let command = pipe::command(&spec.from).or(pipe::command(&spec.to));
    let is_file_transfer = !search_index::applies_to(spec)
        && !table_copy::applies_to(spec)
        && !documents::applies_to(spec)
        && command.is_none();
    let has_rows = table_copy::applies_to(spec) && command.is_none();
    if task::mount_of(&spec.to).as_deref() == Some("/tmp") {
        let why = "is in the task's private /tmp, which is deleted when the task ends; write to ${run.dir}, a \
            volume, or a writable path in the node's policy";
        return Err(Error::invalid(format!("{} {why}", spec.to)));
    }
    match options.mode {
        Mode::Copy => {}
        Mode::List => return list(spec).map(Outcome::Listed),
        Mode::Plan if has_rows => return table_copy::plan(spec).map(Outcome::PlannedRows),
        Mode::Verify if has_rows => return table_copy::verify(spec).map(Outcome::VerifiedRows),
        Mode::Generations => return backup::generations(spec).map(Outcome::Generations),
        Mode::Plan => {
            let plan =
                options.generations.map_or_else(|| copy::plan(spec), |retain| backup::plan(spec, retain));
            return plan.map(Outcome::Planned);
        }
        Mode::Verify if options.generations.is_some() => return backup::verify(spec).map(Outcome::Verified),
        Mode::Verify => return verify(spec).map(Outcome::Verified),
    }
    if let Some(shard) = options.shard {
        let is_sharded = rules::can_split(&spec.from, &spec.to, options)
            || is_file_transfer && options.archive != Some(Archive::Pack) && options.generations.is_none();
        if !is_sharded && shard.index > 0 {
            return Ok(Outcome::Copied(Summary::default()));
        }
        if !is_sharded {
            spec.report.warn(
                "`count` has no effect: this transfer cannot be split, so the first task does all of it",
            );
            let options = Options { shard: None, ..options.clone() };
            return dispatch(&TransferSpec { options, ..spec.clone() });
        }
    }
    let counts = Counts::default();
    let summary = if let Some(command) = pipe::command(&spec.from) {
        return pipe::from(spec, command, dispatch);
    } else if documents::applies_to(spec) {
        return documents::stage(spec, dispatch);
    } else if let Some(command) = pipe::command(&spec.to) {
        pipe::to(spec, command)?
    } else if stream::applies_to(spec) {
        stream::copy(spec)?
    } else if search_index::applies_to(spec) {
        search_index::copy(spec)?
    } else if table_copy::applies_to(spec) {
        table_copy::copy(spec)?
    } else {
        with_progress(&counts, || match options.generations {
            Some(retain) => backup::run(spec, retain, &counts),
            None => files(spec, &counts),
        })?
    };
    Ok(Outcome::Copied(summary))
}

/// Lists the files of the source.
fn list(spec: &TransferSpec) -> Result<Entries<'static>, Error> {
    if location::is_table(&spec.from) || pipe::command(&spec.from).is_some() {
        return Err(Error::invalid(format!("cannot list {}: it has no files", spec.from)));
    }
    Ok(Filter::new(&spec.options)?.list(&*location::source(spec)?, &spec.report))
}

/// Runs the transfer with a backup generation as its source.
fn restore(spec: &TransferSpec, selector: &str) -> Result<Outcome, Error> {
    let snapshot = backup::Snapshot::open(spec, selector)?;
    let spec = snapshot.as_source_of(spec);
    let mut outcome = dispatch(&spec)?;
    if let Outcome::Copied(summary) = &mut outcome {
        snapshot.report_lost_attributes(&spec)?;
        summary.generation = Some(snapshot.name().to_owned());
    }
    Ok(outcome)
}

fn files(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    match spec.options.archive {
        Some(Archive::Unpack) => archive::unpack(spec, counts),
        Some(Archive::Pack) => archive::pack(spec, counts),
        None => copy::files(spec, counts),
    }
}

/// Verifies the destination by reading it back. If the spec has the data version (content digest) from an
/// earlier transfer, the destination is compared with that instead of with the source.
fn verify(spec: &TransferSpec) -> Result<Verification, Error> {
    let ends = location::open(spec)?;
    let data_version = spec.options.data_version.as_ref();
    let counts = Counts::default();
    let verification = Transfer::new(&ends, spec, &counts)?
        .verify(&*location::open_destination(spec)?, data_version.is_none())?;
    if data_version.is_some() && data_version != verification.data_version().as_ref() {
        let why = "at least one file was changed, renamed, added or deleted";
        let text = format!("{} has changed since the transfer: {why}", spec.to);
        return Err(Error::new(Kind::Rejected, text));
    }
    Ok(verification)
}

/// Runs `operation` while another thread reports its progress.
fn with_progress<T>(counts: &Counts, operation: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    thread::scope(|scope| {
        let reporter = scope.spawn(|| counts.report());
        // The guard stops the progress reporter even if `operation` panics.
        let _guard = ReporterGuard(counts, reporter.thread().clone());
        operation()
    })
}

/// Stops the progress reporter on drop.
struct ReporterGuard<'a>(&'a Counts, Thread);

impl Drop for ReporterGuard<'_> {
    fn drop(&mut self) {
        self.0.is_finished.store(true, Relaxed);
        self.1.unpark();
    }
}
