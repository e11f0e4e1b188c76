//! Selects the mode that a transfer spec asks for, and runs it. A plain file transfer is [`crate::copy`]; each other
//! mode is a submodule.

pub mod archive;
pub mod search_index;
pub(crate) mod backup;
pub(crate) mod compression;
pub(crate) mod pipe;
pub(crate) mod table_copy;

use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, Thread};

use crate::copy::{self, Plan, Proof, Summary, Transfer};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::{Archive, Mode, Options, RowsMode, Verify};
use crate::store::Entry;
use crate::task::progress::Counts;
use crate::task::{self, progress};

/// What has come of an order.
#[derive(Debug)]
pub enum Outcome {
    Copied(Summary),
    /// Nothing was copied.
    Planned(Plan),
    /// So many rows would come.
    PlannedRows(u64),
    /// The destination was read, and is as it should be.
    Verified(Proof),
    /// What the source has.
    Listed(Vec<Entry>),
    /// So many rows are there; the flag says whether their values were compared, too.
    VerifiedRows(u64, bool),
}

/// Does what an order says.
pub fn run(spec: &TransferSpec) -> Result<Outcome, Error> {
    let options = &spec.options;
    if let Some(until) = &options.restore {
        let from = backup::restored(spec, until)?;
        progress::note(&format!("from {from}"));
        let mut spec = TransferSpec { from, ..spec.clone() };
        spec.options.restore = None;
        return run(&spec);
    }
    let command = pipe::command(&spec.from).or(pipe::command(&spec.to));
    let is_of_files = !search_index::is_meant(spec) && !table_copy::is_meant(spec) && command.is_none();
    let is_plain = is_of_files && options.archive.is_none();
    let has_rows = table_copy::is_meant(spec) && command.is_none();
    let changes_rows = !options.changes.is_empty() || options.query.is_some() || options.newer_by.is_some();
    if (changes_rows || options.bad_rows > 0 || options.rows != RowsMode::Replace)
        && !table_copy::is_meant(spec)
    {
        return Err(Error::invalid(
            "`rows`, `query`, `newer_by`, `bad_rows`, `lookup`, `mask`, `drop`, `rename` and `add` are for tables, and none of the places is one: nothing was copied",
        ));
    }
    if task::mount_of(&spec.to).as_deref() == Some("/tmp") {
        let why = "is the task's own, and goes with it: write to ${run.dir}, to a volume, or where the policy of the node lets tasks write";
        return Err(Error::invalid(format!("{} {why}", spec.to)));
    }
    match options.mode {
        Mode::Copy => {}
        Mode::List => return list(spec).map(Outcome::Listed),
        Mode::Plan if has_rows => return table_copy::plan(spec).map(Outcome::PlannedRows),
        Mode::Verify if has_rows => {
            return table_copy::verify(spec).map(|(rows, by_value)| Outcome::VerifiedRows(rows, by_value));
        }
        _ if !is_plain => {
            let what = "archives, commands and search indexes";
            return Err(Error::invalid(format!("{what} cannot be planned or verified: nothing was done")));
        }
        Mode::Plan => {
            let ends = location::open(&of_generation(spec)?)?;
            return Transfer::new(&ends, options, &Counts::default())?.plan().map(Outcome::Planned);
        }
        Mode::Verify => return verify(&of_generation(spec)?).map(Outcome::Verified),
    }
    if options.verify == Verify::ReadBack && !is_plain && !table_copy::is_meant(spec) {
        return Err(Error::invalid(
            "archives, commands and search indexes cannot be read back: leave out `verify`",
        ));
    }
    if let Some(share) = options.share {
        let is_divided =
            is_of_files && options.archive != Some(Archive::Pack) && options.generations.is_none();
        if !is_divided && share.index > 0 {
            return Ok(Outcome::Copied(Summary::default()));
        }
        if !is_divided {
            // The others have nothing to do.
            let options = Options { share: None, ..options.clone() };
            return run(&TransferSpec { options, ..spec.clone() });
        }
    }
    let counts = Counts::default();
    let summary = if let Some(command) = pipe::command(&spec.from) {
        return pipe::from(spec, command, run);
    } else if let Some(command) = pipe::command(&spec.to) {
        pipe::to(spec, command)?
    } else if search_index::is_meant(spec) {
        search_index::copy(spec)?
    } else if table_copy::is_meant(spec) {
        table_copy::copy(spec)?
    } else {
        telling(&counts, || match options.generations {
            Some(keep) => backup::keep(spec, keep, |spec| files(spec, &counts)),
            None => files(spec, &counts),
        })?
    };
    Ok(Outcome::Copied(summary))
}

/// The files of the source.
fn list(spec: &TransferSpec) -> Result<Vec<Entry>, Error> {
    if location::is_table(&spec.from) || pipe::command(&spec.from).is_some() {
        return Err(Error::invalid(format!("{} has no files that could be listed", spec.from)));
    }
    Filter::new(&spec.options)?.of(&*location::source(spec)?).collect()
}

/// The order with the folder of its generation, if it makes some.
fn of_generation(spec: &TransferSpec) -> Result<TransferSpec, Error> {
    let to = if spec.options.generations.is_some() { backup::made(spec)? } else { spec.to.clone() };
    Ok(TransferSpec { to, ..spec.clone() })
}

fn files(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    match spec.options.archive {
        Some(Archive::Unpack) => return archive::unpack(spec, counts),
        Some(Archive::Pack) => return archive::pack(spec, counts),
        None => {}
    }
    let mut summary = copy::files(spec, counts)?;
    if spec.options.verify == Verify::ReadBack {
        (summary.is_proved, summary.seal) = (true, verify(spec)?.seal());
    }
    Ok(summary)
}

/// Reads the destination. With a seal of an earlier copy the source is not needed.
fn verify(spec: &TransferSpec) -> Result<Proof, Error> {
    let ends = location::open(spec)?;
    let seal = spec.options.seal.as_ref();
    let counts = Counts::default();
    let proof =
        Transfer::new(&ends, &spec.options, &counts)?.prove(&*location::back(spec)?, seal.is_none())?;
    if seal.is_some() && seal != proof.seal().as_ref() {
        let why = "at least one file was changed, renamed, added or deleted";
        let text = format!("{} is not as it was after the copy: {why}", spec.to);
        return Err(Error::new(Kind::Refused, text));
    }
    Ok(proof)
}

/// Does something, and tells meanwhile how far it is.
fn telling<T>(counts: &Counts, what: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    thread::scope(|scope| {
        let teller = scope.spawn(|| counts.tell());
        // Whatever happens, it ends.
        let _over = Over(counts, teller.thread().clone());
        what()
    })
}

/// Ends the telling when it goes.
struct Over<'a>(&'a Counts, Thread);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Relaxed);
        self.1.unpark();
    }
}
