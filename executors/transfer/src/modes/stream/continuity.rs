//! Checks that a stream's next batch continues the rows that the destination has
//! (`docs/design/row-transfers.md#streams`).
//!
//! Earlier records are never read again. So if their rows are lost, or were written with other settings, no later
//! transfer can repair them, and the stream must not continue.

use std::collections::{BTreeMap, BTreeSet};

use berth_transfer_spec::Store;

use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::modes::rows::transform;
use crate::spec::TransferSpec;
use crate::spec::options::{NewColumns, RowsMode};
use crate::store::rows::connector::Batch;
use crate::table::checkpoint::{self, Checkpoint, Position};
use crate::table::column::Column;
use crate::table::rows::Row;
use crate::table::{Destination, Layout, Table, column};

/// A stored position may have a loss that starts like this, in place of the names of its ignored columns.
const UNNAMED_IGNORED_COLUMNS: &str = "`new_columns: ignore`";

/// Fails if the files up to a position were written with other settings.
pub(super) fn check_files(spec: &TransferSpec, stored: &Position) -> Result<(), Error> {
    let Some(change) = changed_setting(spec, stored)? else { return Ok(()) };
    let cause = format!("were written {change}; restore that setting, or write to a new directory");
    Err(refusal(spec, &format!("the earlier rows of {} {cause}", spec.to)))
}

/// Fails if a table or index has lost the rows up to a position, or has rows that were written with other settings.
/// `deletions` is the number of keys that the next batch deletes.
pub(super) fn check_table(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    stored: &Position,
    deletions: u64,
) -> Result<(), Error> {
    let to = &spec.to;
    let change = match changed_setting(spec, stored)?.or_else(|| changed_key(spec, stored)) {
        Some(change) => Some(change),
        None => restored_column(spec, destination, stored)?,
    };

    let needs_rows = !spec.options.allow_empty;
    if (needs_rows || change.is_some()) && if_readable(destination.has_rows())? == Some(false) {
        let cause = "is empty, but has a stored position; drop it to start over, or set `allow_empty` to load only \
                     the new records";
        return if needs_rows { Err(refusal(spec, &format!("{to} {cause}"))) } else { Ok(()) };
    }

    if let Some(change) = change {
        let remedy = "restore that setting, drop the destination to start over, or delete its rows and set \
                      `allow_empty` to load only the new records";
        return Err(refusal(spec, &format!("the earlier rows of {to} were written {change}; {remedy}")));
    }
    check_truncation(spec, destination, stored, deletions)
}

/// Fails if an SQL table that may have been truncated lacks rows that it had at a position.
fn check_truncation(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    stored: &Position,
    deletions: u64,
) -> Result<(), Error> {
    let TransferSpec { from, to, options, report, .. } = spec;
    let is_rewritten = stored.incarnation != checkpoint::incarnation(destination)?;

    // In MySQL, `TRUNCATE` may keep the incarnation. It cannot be told from the deletions of another stream.
    let may_hide_truncation = Store::of(to) == Some(Store::Mysql)
        && (options.rows != RowsMode::Merge
            || Checkpoint::read(destination, None)?.all::<Position>()?.len() == 1);

    if (is_rewritten || may_hide_truncation) && !options.allow_empty {
        let remedy =
            "drop it to start over, or load a batch with `allow_empty` if rows were deleted on purpose";
        let has_last_row = match has_row(destination, &stored.last_key) {
            // The key's type may have changed.
            Err(Error { kind: Kind::Rejected, .. }) => None,
            found => if_readable(found)?.flatten(),
        };
        let lacks_last_row = has_last_row == Some(false);

        // Pruning lowers the count too, but spares the newest row.
        if (is_rewritten || lacks_last_row)
            && let Some(expected) = stored.rows
            && let Some(found) = if_readable(destination.count())?
        {
            // A foreign key's cascade may have deleted the batch's keys already.
            let explained = if is_rewritten { 0 } else { deletions };
            if found + explained < expected {
                return Err(refusal(
                    spec,
                    &format!("{to} had {expected} rows, but has only {found}; {remedy}"),
                ));
            }
        }

        // The table may have been refilled with as many other rows.
        if lacks_last_row && (is_rewritten || deletions == 0) {
            return Err(refusal(spec, &format!("{to} lacks the row that was loaded last; {remedy}")));
        }
    }

    if !is_rewritten {
        return Ok(());
    }
    report.notice_unless_exact(format_args!(
        "{to} was rewritten or created again, and {from} continues at its stored position; if it has kept its rows, \
         as after `ALTER TABLE`, load a batch without `exact`"
    ))
}

/// Returns whether the destination has a row with this primary key, or `None` if it has another key or none.
fn has_row(destination: &mut dyn Destination, key: &BTreeMap<String, String>) -> Result<Option<bool>, Error> {
    if key.is_empty() {
        return Ok(None);
    }

    let columns = key_columns(destination)?;
    let values: Row = columns.iter().map(|column| key.get(&column.name).cloned()).collect();
    if values.len() != key.len() || values.contains(&None) {
        return Ok(None);
    }

    let Some(table) = destination.as_key_lookup() else { return Ok(None) };
    let found = table.find_by_key(&columns, &[values], &columns[0])?;
    Ok(Some(!found.is_empty()))
}

fn key_columns(destination: &mut dyn Destination) -> Result<Vec<Column>, Error> {
    let layout = destination.layout()?;
    Ok(layout.columns().iter().filter(|column| column.key_position.is_some()).cloned().collect())
}

/// Describes a setting that would have made the rows up to a position different, as in ``without `mask mail` ``.
fn changed_setting(spec: &TransferSpec, stored: &Position) -> Result<Option<String>, Error> {
    let earlier = &stored.settings;
    let had_column = |name: &str| stored.source_columns.is_empty() || stored.source_columns.contains(name);
    let effective = transform::settings_for(spec, had_column)?;
    if let Some(added) = effective.transforms.difference(&earlier.transforms).next() {
        return Ok(Some(format!("without {added}")));
    }

    let current = transform::settings(spec)?;
    let casts = transform::narrower_casts(spec);
    let adds_columns = spec.options.new_columns == NewColumns::Add;
    let still_applies =
        |loss: &str| casts.contains(loss) || (loss.starts_with(UNNAMED_IGNORED_COLUMNS) && !adds_columns);
    let losses = earlier.losses.difference(&current.losses).filter(|loss| !still_applies(loss));

    let mut removed = earlier.transforms.difference(&current.transforms).chain(losses);
    Ok(removed.next().map(|setting| format!("with {setting}")))
}

/// Describes a value of `add` that would give a record another key than the earlier ones of its key have.
///
/// Other values may change, because they often describe the transfer that loads a row, as with `add day=$(date +%F)`.
fn changed_key(spec: &TransferSpec, stored: &Position) -> Option<String> {
    spec.options.transforms.add.iter().find_map(|(name, value)| {
        let earlier = stored.added_key.get(name).filter(|earlier| *earlier != value)?;
        Some(format!("with `add {name}={earlier}` in their key"))
    })
}

/// Returns the values that `add` gives to the columns by which a merge finds its rows.
pub(super) fn added_key(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
) -> Result<BTreeMap<String, String>, Error> {
    let options = &spec.options;
    if options.rows != RowsMode::Merge || options.transforms.add.is_empty() {
        return Ok(BTreeMap::new());
    }

    let layout = destination.layout()?;
    let is_key = |name: &str| {
        let existing = column::find(layout.columns(), name, destination.ignores_case());
        let is_in_id = options.id.as_deref().is_some_and(|id| id.split(',').any(|part| part.trim() == name));
        is_in_id || existing.is_some_and(|existing| existing.key_position.is_some())
    };
    Ok(options.transforms.add.iter().filter(|(name, _)| is_key(name)).cloned().collect())
}

/// Returns the columns that the source has had, up to the end of a batch.
pub(super) fn source_columns(earlier: Option<&BTreeSet<String>>, batch: &Batch) -> BTreeSet<String> {
    let mut columns = earlier.cloned().unwrap_or_default();
    columns.extend(batch.column_names().map(str::to_owned));
    columns
}

/// Describes a column that the rows up to a position lack, and that the next rows would have.
fn restored_column(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    stored: &Position,
) -> Result<Option<String>, Error> {
    if stored.ignored.is_empty() {
        return Ok(None);
    }

    let layout = destination.layout()?;
    let is_written = |name: &&String| {
        let has_column = column::find(layout.columns(), name, destination.ignores_case()).is_some();
        let is_dropped = spec.options.transforms.drop.contains(name);
        !is_dropped && (has_column || spec.options.new_columns == NewColumns::Add)
    };
    Ok(stored.ignored.iter().find(is_written).map(|name| format!("without the column `{name}`")))
}

/// Returns the columns that `new_columns: ignore` has left out, up to the end of a batch.
pub(super) fn ignored_columns(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    stored: Option<Position>,
    batch: &Batch,
) -> Result<BTreeSet<String>, Error> {
    let mut ignored = stored.map(|stored| stored.ignored).unwrap_or_default();
    let ignores_columns = spec.options.new_columns == NewColumns::Ignore;
    if !ignores_columns && ignored.is_empty() {
        return Ok(ignored);
    }

    if ignores_columns {
        let names = batch.column_names().filter_map(|name| spec.options.transforms.name_after(name));
        ignored.extend(names.map(str::to_owned));
    }

    let Layout::Fixed(columns) = destination.layout()? else { return Ok(BTreeSet::new()) };
    ignored.retain(|name| column::find(&columns, name, destination.ignores_case()).is_none());
    Ok(ignored)
}

/// Returns the number of rows that the destination has before a batch, if [`count_rows`] needs it.
///
/// # Errors
/// Returns an error if it has rows, but the source whose changes it is to follow has none.
pub(super) fn rows_before(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    stored: Option<&Position>,
    batch: &Batch,
) -> Result<Option<u64>, Error> {
    let is_sql = destination.read_back().table().and_then(Table::as_sql).is_some();
    let is_initial = is_initial_copy(spec, batch);
    if !is_sql && !is_initial {
        return Ok(None);
    }

    if let Some(stored) = stored
        && stored.rows.is_some()
        && stored.incarnation == checkpoint::incarnation(destination)?
    {
        // In PostgreSQL, a denied read would abort the transaction in which `count_rows` looks for the last row.
        return Ok(if_readable(destination.has_rows())?.and(stored.rows));
    }

    let counted = if destination.layout()? == Layout::Missing { Ok(0) } else { destination.count() };
    let rows = match counted {
        Err(Error { kind: Kind::NotFound, .. }) => Some(0),
        counted => if_readable(counted)?,
    };

    let has_rows = rows.is_some_and(|rows| rows > 0);
    if is_initial
        && has_rows
        && !batch.is_needed()
        && !is_shared(&Checkpoint::read(destination, None)?, batch)?
    {
        return Err(leftover_rows(spec));
    }
    Ok(rows.filter(|_| is_sql || has_rows))
}

/// Records in the position how many rows the destination has after the spec's batch, if it has one, and
/// which is the newest. `last_row` has the values of the batch's last row, by the destination's column.
///
/// # Errors
/// Returns an error if the initial copy of a source leaves rows that the source lacks.
pub(in crate::modes) fn count_rows(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    checkpoint: &mut Checkpoint,
    summary: &Summary,
    mut last_row: BTreeMap<String, String>,
) -> Result<(), Error> {
    let Some(batch) = &spec.batch else { return Ok(()) };
    let Some(before) = batch.rows_before else { return Ok(()) };
    let written = summary.rows.unwrap_or_default();
    let may_leave_rows = is_initial_copy(spec, batch) && before > 0;

    // Only a count shows how many of a merge's rows were new. It reads the whole table, so a transfer makes do with
    // a lower bound until its last batch.
    let after = if spec.options.rows != RowsMode::Merge {
        before + written
    } else if may_leave_rows || (batch.is_last() && before > 0) {
        destination.expose(RowsMode::Merge)?;
        destination.count()?
    } else {
        before.saturating_sub(batch.deleted_count()).max(written)
    };

    // Rows of which the source has none belong to the other stream, if there is one.
    let source_rows = written + summary.rejected_rows + batch.rejected().len() as u64;
    let has_only_added = after >= before + written;
    if may_leave_rows && after > source_rows && !(has_only_added && is_shared(checkpoint, batch)?) {
        return Err(leftover_rows(spec));
    }

    let Some(mut position) = checkpoint.get::<Position>(&batch.id)? else { return Ok(()) };
    if position.incarnation.is_none() {
        return Ok(());
    }

    if written > 0 {
        // A rejected row may have a key that the database cannot even look up.
        let key = if summary.rejected_rows == 0 { key_columns(destination)? } else { Vec::new() };
        last_row.retain(|name, _| key.iter().any(|column| column.name == *name));
        position.last_key = last_row;
    }

    // The batch may have deleted that row, or a trigger may have changed its key.
    if has_row(destination, &position.last_key)? != Some(true) {
        position.last_key.clear();
    }

    position.rows = Some(after);
    checkpoint.put(&batch.id, &position);
    Ok(())
}

/// Returns `true` if a batch has the rows that a source has before its changes are followed.
fn is_initial_copy(spec: &TransferSpec, batch: &Batch) -> bool {
    spec.options.changes && spec.options.rows == RowsMode::Merge && batch.start.is_none()
}

/// Returns `true` if another stream feeds the destination too.
fn is_shared(checkpoint: &Checkpoint, batch: &Batch) -> Result<bool, Error> {
    Ok(checkpoint.all::<Position>()?.iter().any(|(id, _)| *id != batch.id))
}

/// Returns `None` if the account may only write to the destination.
fn if_readable<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error { kind: Kind::AccessDenied | Kind::Invalid, .. }) => Ok(None),
        result => result.map(Some),
    }
}

fn leftover_rows(spec: &TransferSpec) -> Error {
    let cause =
        "already has rows that the source lacks, which no change would delete; drop it, or delete them";
    Error::new(Kind::Rejected, format!("cannot follow {}: {} {cause}", spec.from, spec.to))
}

fn refusal(spec: &TransferSpec, cause: &str) -> Error {
    Error::new(Kind::Rejected, format!("cannot continue {}: {cause}", spec.from))
}
