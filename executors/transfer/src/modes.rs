//! Selects and runs the mode that a transfer spec requests. A plain file transfer is [`crate::copy`]; each
//! other mode is a submodule.
//!
//! Two values decide what runs. `Work` is the kind of transfer, which follows from the two locations and the
//! options: files, rows, a backup and so on. `Mode` is what to do with it: copy, make a dry run, verify or
//! list.
//!
//! Before that, the source may be replaced. A restore reads from a generation of a backup, and the output of
//! a command or the documents of a search index are first *staged* in a temporary file.

pub mod archive;
pub mod backup;

mod documents;
pub(crate) mod pipe;
pub mod stream;
pub(crate) mod rows;

use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, Thread};

use berth_transfer_spec::plan::{self, Staging, Work};
use berth_transfer_spec::rules;

use crate::copy::{self, Plan, Summary, Transfer, Verification};
use crate::error::{Error, Kind};
use crate::privacy;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::{Archive, Mode};
use crate::store::Entries;
use crate::task;
use crate::task::progress::Counts;
use rows::{load, schema, split};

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
    let plan = rules::resolve(&spec.from, &spec.to, &spec.options)?;

    // With `count`, several tasks (an array) each get a shard of the transfer. If the work cannot be divided,
    // the first task drops its shard and does everything, and the others succeed at once.
    let mut part = spec.clone();
    if let Some(reason) = indivisible_reason(spec, plan)
        && let Some(shard) = part.options.shard.take()
    {
        if shard.index > 0 {
            return Ok(Outcome::Copied(Summary::default()));
        }

        let text = format!("`count` has no effect: {reason}, so the first task does all of it");
        if spec.options.restore.is_some() {
            spec.report.notice(text);
        } else {
            spec.report.notice_unless_exact(text)?;
        }
    }

    let outcome = match &spec.options.restore {
        _ if spec.options.mode == Mode::Check => execute(&part, plan.work)?,
        Some(selector) => restore(&part, plan, selector)?,
        None => start(&part, plan)?,
    };

    spec.report.ensure_exact()?;
    // A receipt at the destination keeps retries from appending the same rows twice. A deliberate rerun has a
    // new receipt, so it does append them again.
    if spec.options.rerun > 0 && spec.receipt().is_some() && plan.work != Work::Stream {
        spec.report.notice(
            "this is a rerun, so rows that the task appended before are duplicated unless they were deleted",
        );
    }
    Ok(outcome)
}

/// Returns why the tasks of an array cannot share the transfer, or `None` if they can.
fn indivisible_reason(spec: &TransferSpec, plan: plan::Plan) -> Option<&'static str> {
    if !plan.is_divisible() {
        return Some("this transfer cannot be split");
    }

    // The tasks start at different times, so a selector such as `latest` could give each a different
    // generation.
    let selector = spec.options.restore.as_deref()?;
    if backup::is_generation_name(selector) {
        return None;
    }
    Some("a restore is split only if it names its generation")
}

/// Stages the source if the plan calls for it, and does this task's part of the work.
fn start(spec: &TransferSpec, plan: plan::Plan) -> Result<Outcome, Error> {
    if task::mount_of(&spec.to)?.as_deref() == Some("/tmp") {
        let why = "is in the task's private /tmp, which is deleted when the task ends; write to ${run.dir}, a \
            volume, or a writable path in the node's policy";
        return Err(Error::invalid(format!("{} {why}", spec.to)));
    }

    let next = |staged: &TransferSpec| execute(staged, plan.work);
    if matches!(spec.options.mode, Mode::List | Mode::Generations) {
        return next(spec);
    }

    // A dump can take hours, which a wrong key would waste.
    if plan.staging.is_some() && matches!(plan.work, Work::Backup(_)) {
        backup::check_key(spec)?;
    }

    match plan.staging {
        Some(Staging::Command) => pipe::from(spec, plan.work, next),
        Some(Staging::Documents) => documents::stage(spec, plan.work, next),
        None => next(spec),
    }
}

fn execute(spec: &TransferSpec, work: Work) -> Result<Outcome, Error> {
    if work == Work::Files && matches!(spec.options.mode, Mode::Copy | Mode::Plan) {
        rows::refuse_unconverted(spec)?;
    }

    Ok(match (spec.options.mode, work) {
        (Mode::Copy, _) => Outcome::Copied(transfer(spec, work)?),
        (Mode::List, _) => Outcome::Listed(list(spec)?),
        (Mode::Generations, _) => Outcome::Generations(backup::generations(spec)?),
        (Mode::Check, _) => Outcome::Verified(backup::check(spec)?),
        (Mode::Plan, Work::Backup(retain)) => Outcome::Planned(backup::plan(spec, retain)?),
        (Mode::Plan, Work::Stream) => Outcome::PlannedRows(stream::plan(spec)?),
        (Mode::Plan, Work::Schema) => Outcome::PlannedRows(schema::sum(spec, rows::plan)?),
        (Mode::Plan, _) if work.has_rows() => Outcome::PlannedRows(rows::plan(spec)?),
        (Mode::Plan, _) => Outcome::Planned(copy::plan(spec)?),
        (Mode::Verify, Work::Backup(_)) => Outcome::Verified(backup::verify(spec)?),
        (Mode::Verify, Work::Schema) => Outcome::VerifiedRows(schema::sum(spec, rows::verify)?),
        (Mode::Verify, _) if work.has_rows() => Outcome::VerifiedRows(rows::verify(spec)?),
        (Mode::Verify, _) => Outcome::Verified(verify(spec)?),
    })
}

fn transfer(spec: &TransferSpec, work: Work) -> Result<Summary, Error> {
    let counts = &Counts::default();
    match work {
        Work::Files => {
            if spec.is_staged || spec.staged_from.is_some() {
                privacy::protect_replacement(spec)?;
            }
            with_progress(counts, || copy::files(spec, counts))
        }
        Work::Archive(Archive::Pack) => with_progress(counts, || archive::pack(spec, counts)),
        Work::Archive(Archive::Unpack) => with_progress(counts, || archive::unpack(spec, counts)),
        Work::Backup(retain) => with_progress(counts, || backup::run(spec, retain, counts)),
        Work::Command => pipe::to(spec),
        Work::Export => rows::export(spec, |exported| {
            privacy::protect_output(spec, exported.from.as_ref())?;
            privacy::protect_replacement(exported)?;
            copy::files(exported, counts)
        }),
        Work::Load => load::run(spec, &mut *rows::open_destination(spec)?),
        Work::Splits => split::run(spec),
        Work::Schema => schema::copy(spec),
        Work::Stream => stream::copy(spec),
    }
}

/// Lists the files of the source.
fn list(spec: &TransferSpec) -> Result<Entries<'static>, Error> {
    if location::is_table(&spec.from) || pipe::command(&spec.from).is_some() {
        return Err(Error::invalid(format!("cannot list {}: it has no files", spec.from)));
    }
    if spec.snapshot.is_some() {
        return backup::files_of_generation(spec);
    }
    Ok(Filter::new(&spec.options)?.list_finished(&*location::source(spec)?, &spec.report))
}

/// Runs the transfer with a backup generation as its source.
fn restore(spec: &TransferSpec, plan: plan::Plan, selector: &str) -> Result<Outcome, Error> {
    let snapshot = backup::Snapshot::open(spec, selector, plan.work)?;
    let spec = snapshot.as_source_of(spec);

    let mut outcome = snapshot.restore(&spec, || start(&spec, plan))?;
    if let Outcome::Copied(summary) = &mut outcome {
        snapshot.report_lost_attributes(&spec)?;
        summary.generation = Some(snapshot.name().to_owned());
    }
    Ok(outcome)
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
        let _guard = ReporterGuard { counts, reporter: reporter.thread().clone() };
        operation()
    })
}

/// Stops the progress reporter on drop.
struct ReporterGuard<'a> {
    counts: &'a Counts,
    reporter: Thread,
}

impl Drop for ReporterGuard<'_> {
    fn drop(&mut self) {
        self.counts.is_finished.store(true, Relaxed);
        self.reporter.unpark();
    }
}
