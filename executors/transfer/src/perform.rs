//! Finds out what kind of copy an order asks for, and makes it.

use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, Thread};

use crate::archive;
use crate::copy::{self, Plan, Proof, Summary, Transfer};
use crate::fault::{Fault, Kind};
use crate::options::{Archive, Mode, Options, RowsMode, Verify};
use crate::order::Order;
use crate::progress::Counts;
use crate::select::Select;
use crate::store::Entry;
use crate::{generation, index, pipe, place, progress, sandbox, table_copy};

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
pub fn perform(order: &Order) -> Result<Outcome, Fault> {
    let options = &order.options;
    if let Some(until) = &options.restore {
        let from = generation::restored(order, until)?;
        progress::note(&format!("from {from}"));
        let mut order = Order { from, ..order.clone() };
        order.options.restore = None;
        return perform(&order);
    }
    let command = pipe::command(&order.from).or(pipe::command(&order.to));
    let is_of_files = !index::is_meant(order) && !table_copy::is_meant(order) && command.is_none();
    let is_plain = is_of_files && options.archive.is_none();
    let has_rows = table_copy::is_meant(order) && command.is_none();
    let changes_rows = !options.changes.is_empty() || options.query.is_some() || options.newer_by.is_some();
    if (changes_rows || options.bad_rows > 0 || options.rows != RowsMode::Replace)
        && !table_copy::is_meant(order)
    {
        return Err(Fault::order(
            "`rows`, `query`, `newer_by`, `bad_rows`, `lookup`, `mask`, `drop`, `rename` and `add` are for tables, and none of the places is one: nothing was copied",
        ));
    }
    if sandbox::mount_of(&order.to).as_deref() == Some("/tmp") {
        let why = "is the task's own, and goes with it: write to ${run.dir}, to a volume, or where the policy of the node lets tasks write";
        return Err(Fault::order(format!("{} {why}", order.to)));
    }
    match options.mode {
        Mode::Copy => {}
        Mode::List => return list(order).map(Outcome::Listed),
        Mode::Plan if has_rows => return table_copy::plan(order).map(Outcome::PlannedRows),
        Mode::Verify if has_rows => {
            return table_copy::verify(order).map(|(rows, by_value)| Outcome::VerifiedRows(rows, by_value));
        }
        _ if !is_plain => {
            let what = "archives, commands and search indexes";
            return Err(Fault::order(format!("{what} cannot be planned or verified: nothing was done")));
        }
        Mode::Plan => {
            let ends = place::open(&of_generation(order)?)?;
            return Transfer::new(&ends, options, &Counts::default())?.plan().map(Outcome::Planned);
        }
        Mode::Verify => return verify(&of_generation(order)?).map(Outcome::Verified),
    }
    if options.verify == Verify::ReadBack && !is_plain && !table_copy::is_meant(order) {
        return Err(Fault::order(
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
            return perform(&Order { options, ..order.clone() });
        }
    }
    let counts = Counts::default();
    let summary = if let Some(command) = pipe::command(&order.from) {
        return pipe::from(order, command, perform);
    } else if let Some(command) = pipe::command(&order.to) {
        pipe::to(order, command)?
    } else if index::is_meant(order) {
        index::copy(order)?
    } else if table_copy::is_meant(order) {
        table_copy::copy(order)?
    } else {
        telling(&counts, || match options.generations {
            Some(keep) => generation::keep(order, keep, |order| files(order, &counts)),
            None => files(order, &counts),
        })?
    };
    Ok(Outcome::Copied(summary))
}

/// The files of the source.
fn list(order: &Order) -> Result<Vec<Entry>, Fault> {
    if place::is_table(&order.from) || pipe::command(&order.from).is_some() {
        return Err(Fault::order(format!("{} has no files that could be listed", order.from)));
    }
    Select::new(&order.options)?.of(&*place::source(order)?).collect()
}

/// The order with the folder of its generation, if it makes some.
fn of_generation(order: &Order) -> Result<Order, Fault> {
    let to = if order.options.generations.is_some() { generation::made(order)? } else { order.to.clone() };
    Ok(Order { to, ..order.clone() })
}

fn files(order: &Order, counts: &Counts) -> Result<Summary, Fault> {
    match order.options.archive {
        Some(Archive::Unpack) => return archive::unpack(order, counts),
        Some(Archive::Pack) => return archive::pack(order, counts),
        None => {}
    }
    let mut summary = copy::files(order, counts)?;
    if order.options.verify == Verify::ReadBack {
        (summary.is_proved, summary.seal) = (true, verify(order)?.seal());
    }
    Ok(summary)
}

/// Reads the destination. With a seal of an earlier copy the source is not needed.
fn verify(order: &Order) -> Result<Proof, Fault> {
    let ends = place::open(order)?;
    let seal = order.options.seal.as_ref();
    let counts = Counts::default();
    let proof =
        Transfer::new(&ends, &order.options, &counts)?.prove(&*place::back(order)?, seal.is_none())?;
    if seal.is_some() && seal != proof.seal().as_ref() {
        let why = "at least one file was changed, renamed, added or deleted";
        let text = format!("{} is not as it was after the copy: {why}", order.to);
        return Err(Fault::new(Kind::Refused, text));
    }
    Ok(proof)
}

/// Does something, and tells meanwhile how far it is.
fn telling<T>(counts: &Counts, what: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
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
