//! Loads a table in splits, which the tasks of an array read in parallel and a later attempt does not read again
//! (`docs/design/row-transfers.md#splits`).
//!
//! ```text
//!         ┌─> split 0 ──> staging table, marker ─┐
//! plan ───┼─> split 1 ──> staging table, marker ─┼─> reconcile ──> publish, receipt
//!         └─> ...                                ┘
//! ```
//! A *split* is a part of the source's rows, and an *array* is a set of tasks with the same spec. The tasks
//! have no leader, and coordinate only through records and locks in the destination's database:
//!
//! 1. The first task to arrive stores the *plan*, which lists the splits. The others join it.
//! 2. Each task locks an unfinished split, and copies it into a staging table. It commits those rows with a
//!    *marker*, which records that the split is finished.
//! 3. Once all splits have markers, any one task *reconciles* them: it reads again those that were read from
//!    another snapshot of the source and have changed since.
//! 4. That task *publishes*: in one transaction, it moves the staged rows into the table, and stores a
//!    *receipt*, from which the other tasks and any retries learn the result.
//!
//! No task succeeds before the rows are visible.

mod store;

use jiff::Timestamp;

use super::load::{self, Draft, Load};
use super::source::{self, Input, RowSource};
use super::{columns_of, destination_table, incremental, sql};
use crate::canonical::Canonical;
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::options::{MAX_SPLITS, Options, Shard, Verify};
use crate::table::checkpoint::Checkpoint;
use crate::table::{Layout, SqlTable};
use crate::task::{self, progress, shutdown};
use store::{End, Marker, Plan, PlanStore, Receipt, State};

/// The default number of splits for each task. Several even out the tasks' speeds, and limit what a kill loses.
const SPLITS_PER_TASK: u32 = 8;

/// Locks a table for a load that is not split, after waiting for other loads. Also discards any abandoned
/// split load, which could otherwise be resumed later and publish older rows over the new ones.
pub(crate) fn lock(table: &mut dyn SqlTable) -> Result<(), Error> {
    PlanStore::new(table).lock_when(|store| Ok(store.clear()?.then_some(())))
}

/// Works on the load until it is published. The first task of an array returns the result of all.
pub(crate) fn run(spec: &TransferSpec) -> Result<Summary, Error> {
    let mut destination = destination_table(spec)?;
    let table = sql(&mut *destination)?;
    table.create_records()?;

    // Collect warnings in a separate report. Whichever task publishes stores them in the receipt, from which
    // the first task copies them into the real report.
    let options = Options { rate: spec.options.shard_rate(), ..spec.options.clone() };
    let own = TransferSpec { report: Report::new(options.exact), options, ..spec.clone() };
    let identity = Identity::new(&own)?;

    let mut store = PlanStore::new(table);
    replace_earlier_attempts(&identity, store.table)?;
    let joined = store.lock_when(|store| join(&own, &identity, store))?;
    store.unlock()?;

    let (receipt, splits_read) = match joined {
        Joined::Published(receipt) => (receipt, 0),
        Joined::Open(load, plan) => {
            let mut worker = Worker::new(*load, plan, &identity, store)?;
            (worker.run()?, worker.splits_read)
        }
    };

    let summary = Summary { rows: Some(0), splits_read: Some(splits_read), ..Summary::default() };
    if identity.shard.index > 0 {
        return Ok(summary);
    }

    let Receipt { rows, bytes, data_version, report } = receipt;
    spec.report.include("", &report);
    let copied = u64::from(rows > 0);
    let is_verified = data_version.is_some();
    Ok(Summary { files: 1, bytes, copied, rows: Some(rows), is_verified, data_version, ..summary })
}

/// Which load a process belongs to.
struct Identity {
    /// A digest of the run, under which the receipt is stored. `None` outside a job: repeating the command
    /// then resumes an unfinished load, or starts a new one if the last was published.
    run: Option<String>,
    /// A digest of the run and its settings. A task joins only a plan with the same [`Plan::owner`].
    owner: String,
    shard: Shard,
}

impl Identity {
    fn new(spec: &TransferSpec) -> Result<Identity, Error> {
        let Options { shard, rows, verify, exact, splits, transforms, rerun, .. } = &spec.options;
        let run = if shard.is_some() { task::array_key() } else { task::run_key() };
        let run = run.map(|key| digest(&(key, rerun)));
        let shard = shard.unwrap_or(Shard { index: 0, count: 1 });
        let settings = (incremental::load_id(spec)?, rows, verify, exact, splits, transforms);
        Ok(Identity { owner: digest(&(&run, shard.count, settings)), run, shard })
    }
}

fn digest(value: &impl Canonical) -> String {
    blake3::hash(value.canonical().as_bytes()).to_hex()[..32].to_owned()
}

/// Disconnects the earlier attempts of this task, which would keep their locks forever if their node is frozen. Each
/// attempt holds a lock with its number, so an earlier one never disconnects a later one.
fn replace_earlier_attempts(identity: &Identity, table: &mut dyn SqlTable) -> Result<(), Error> {
    let Some(attempt) = task::attempt() else { return Ok(()) };
    let lock = |attempt| format!(" {} task {} attempt {attempt}", identity.owner, identity.shard.index);
    table.try_lock(&lock(attempt))?;

    for earlier in 1..attempt {
        // A failure is not fatal. Either that connection has just closed, or this attempt will wait for its
        // locks.
        if let Err(error) = table.disconnect_holder(&lock(earlier)) {
            progress::note(&format!("cannot disconnect attempt {earlier}: {error}"));
        }
    }
    Ok(())
}

enum Joined<'a> {
    /// The run's load has already been published, by another task or an earlier attempt.
    Published(Receipt),
    /// The load is in progress. This task now holds its task lock, which keeps other loads from discarding
    /// the plan.
    Open(Box<Load<'a>>, Plan),
}

/// Finds the run's plan or makes it. Returns `None` if another load or another attempt of this task is in the way.
///
/// The caller holds the table's lock, and tries again after `None`.
fn join<'a>(
    spec: &'a TransferSpec,
    identity: &Identity,
    store: &mut PlanStore<'_>,
) -> Result<Option<Joined<'a>>, Error> {
    let state = store.state()?;
    if let Some(receipt) = store.receipt(identity.run.as_deref())? {
        if state.is_some_and(|state| state.end.is_some()) {
            store.clear()?;
        }
        return Ok(Some(Joined::Published(receipt)));
    }

    // Continue this load's plan if it is still open. Any other plan must be discarded first, which `clear`
    // refuses while a task is working on it.
    let (plan, load) = match state.filter(|state| state.plan.owner == identity.owner && state.end.is_none()) {
        Some(State { plan, .. }) => (plan, None),
        None if store.clear()? => {
            let (load, plan) = start(spec, identity, store)?;
            (plan, Some(load))
        }
        None => return Ok(None),
    };

    let lock = plan.task_lock(identity.shard.index);
    if !store.table.try_lock(&lock)? {
        return Ok(None);
    }

    let load = match load {
        Some(load) => Some(load),
        None => resume(spec, &plan, store)?,
    };
    let Some(load) = load else {
        store.table.unlock(&lock)?;
        return Ok(None);
    };
    Ok(Some(Joined::Open(Box::new(load), plan)))
}

/// Prepares the destination, and stores a new plan.
fn start<'a>(
    spec: &'a TransferSpec,
    identity: &Identity,
    store: &mut PlanStore<'_>,
) -> Result<(Load<'a>, Plan), Error> {
    let mut checkpoint = None;
    let draft = Draft::open(spec, None, store.table, &mut checkpoint, None)?;
    let has_created_table = draft.layout == Layout::Missing;
    let absent_fields = draft.source.transformer.absent_fields();

    // The report so far moves into the plan, so that whichever task publishes the rows can include it.
    let report = spec.report.totals();
    spec.report.ensure_exact()?;
    spec.report.clear();

    let make_plan = || {
        let mut load = draft.prepare(store.table)?;
        if let Some(fields) = checkpoint {
            store.table.commit(Some(fields.into_update()))?;
        }

        let layout = layout(&load.source, store.table)?;
        let tasks = identity.shard.count;
        let count = spec.options.splits.unwrap_or(tasks.saturating_mul(SPLITS_PER_TASK).min(MAX_SPLITS));
        // Without a snapshot, concurrent writes explain any number of rows between this count and the last one.
        let rows = if load.source.has_checksums() { None } else { load.source.expected_rows()? };
        let table = load.source.splittable()?;
        let splits = table.plan(count)?.map_or(vec![None], |splits| splits.into_iter().map(Some).collect());

        let owner = identity.owner.clone();
        let time = format!("{:.0}", Timestamp::now());
        let plan = Plan {
            owner,
            layout,
            time,
            tasks,
            splits,
            rows,
            shared: table.share()?,
            has_created_table,
            absent_fields,
            report,
        };
        store.put_plan(&plan).map(|()| (load, plan))
    };
    make_plan().inspect_err(|_| {
        if has_created_table && let Err(error) = load::drop_if_empty(store.table) {
            tracing::debug!(kind = ?error.kind, "cannot drop the table that the failed load created");
        }
    })
}

/// Opens the source for an existing plan. Ends the plan and returns `None` if the columns have changed.
fn resume<'a>(
    spec: &'a TransferSpec,
    plan: &Plan,
    store: &mut PlanStore<'_>,
) -> Result<Option<Load<'a>>, Error> {
    let mut table = source::require_table(spec, source::read_settings(spec))?;
    if let Some(splittable) = table.as_splittable() {
        splittable.join(&plan.shared)?;
    }

    let source = RowSource::new(spec, Input::table(spec, table, None)?, &plan.absent_fields)?;
    if layout(&source, store.table)? != plan.layout {
        store.put_end(&End::Obsolete)?;
        return Ok(None);
    }

    let stored = columns_of(store.table, &spec.to)?;
    Load::new(spec, source, store.table, &stored).map(Some)
}

/// Returns a digest of the columns on both sides. If it changes, the staged rows no longer fit.
fn layout(source: &RowSource<'_>, destination: &mut dyn SqlTable) -> Result<String, Error> {
    Ok(digest(&(source.input.columns(), source.columns(), destination.columns()?)))
}

/// A task that has joined a plan.
struct Worker<'a, 't> {
    load: Load<'a>,
    plan: Plan,
    identity: &'a Identity,
    store: PlanStore<'t>,
    /// The snapshot from which this task reads all its splits.
    snapshot: Option<String>,
    /// Some splits were finished when this task joined.
    has_resumed: bool,
    splits_read: u64,
}

impl<'a, 't> Worker<'a, 't> {
    fn new(
        mut load: Load<'a>,
        plan: Plan,
        identity: &'a Identity,
        mut store: PlanStore<'t>,
    ) -> Result<Worker<'a, 't>, Error> {
        let snapshot = load.source.splittable()?.snapshot_id()?;
        let has_resumed = store.state()?.is_some_and(|state| !state.markers.is_empty());
        Ok(Worker { load, plan, identity, store, snapshot, has_resumed, splits_read: 0 })
    }

    fn run(&mut self) -> Result<Receipt, Error> {
        let result = self.work();

        // If the cleanup fails too, the next transfer to the table does it.
        if let Err(error) = &result
            && let Err(cleanup) = self.give_up(error)
        {
            tracing::debug!(kind = ?cleanup.kind, "cannot end the plan of the failed load");
        }
        result
    }

    fn work(&mut self) -> Result<Receipt, Error> {
        let spec = self.load.spec;
        if self.plan.splits == [None] {
            let cause = "it has no index on a suitable column, or its connector cannot split it";
            spec.report.notice_unless_exact(format_args!("one task reads all of {}: {cause}", spec.from))?;
        }

        loop {
            let markers = match self.state()? {
                Some(State { markers, end: None, .. }) => markers,
                state => return self.outcome(state.and_then(|state| state.end)),
            };

            let unfinished: Vec<usize> =
                (0..self.plan.splits.len()).filter(|number| !markers.contains_key(number)).collect();
            if self.stage_any(&unfinished)? {
                continue;
            }
            if unfinished.is_empty()
                && let Some(receipt) = self.try_publish()?
            {
                return Ok(receipt);
            }

            progress::note("waiting for the other tasks");
            shutdown::sleep(store::RETRY_INTERVAL)?;
        }
    }

    /// Reads the state of this task's plan. Once that is published, another load may have taken its place.
    fn state(&mut self) -> Result<Option<State>, Error> {
        Ok(self.store.state()?.filter(|state| state.plan == self.plan))
    }

    /// Returns the result of a load that another task has ended.
    fn outcome(&mut self, end: Option<End>) -> Result<Receipt, Error> {
        if let Some(End::Failed(message)) = end {
            return Err(Error::new(Kind::Rejected, format!("another task has failed: {message}")));
        }
        self.store.receipt(self.identity.run.as_deref())?.ok_or_else(|| {
            let cause = "its plan was discarded, for example because columns have changed; run it again";
            Error::new(Kind::Unavailable, format!("cannot finish loading {}: {cause}", self.load.spec.to))
        })
    }

    /// Claims one of these splits, and stages it unless another task has just done so. Returns `false` if other tasks
    /// are reading all of them.
    fn stage_any(&mut self, numbers: &[usize]) -> Result<bool, Error> {
        for &number in numbers {
            let lock = self.plan.split_lock(number);
            if !self.store.table.try_lock(&lock)? {
                continue;
            }

            // Check again under the lock, because another task may have finished the split or ended the plan
            // meanwhile.
            if self.state()?.is_some_and(|state| state.end.is_none() && !state.markers.contains_key(&number))
            {
                self.stage(number)?;
            }
            self.store.table.unlock(&lock)?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Replaces the rows of a split's staging table, and commits them with its marker.
    fn stage(&mut self, number: usize) -> Result<Marker, Error> {
        progress::note(&format!("reading split {} of {}", number + 1, self.plan.splits.len()));
        let checksum = self.select(number)?;
        self.splits_read += 1;

        let Worker { load, store, snapshot, .. } = self;
        let staging = store.staging_table(number);
        store.table.create_staging(&staging, &load.mapping.written_columns())?;
        store.table.switch_to(&staging)?;
        let Summary { rows, bytes, .. } = load
            .write_split(store.table)
            .map_err(|error| Error::new(error.kind, error.message.replace(&staging, &store.name)))?;

        let counters = load.counters().map(|count| *count).collect();
        let marker =
            Marker { rows: rows.unwrap_or(0), bytes, snapshot: snapshot.clone(), checksum, counters };
        store.put_marker(number, &marker)?;
        store.table.commit_transaction()?;
        store.table.switch_to(&store.name)?;
        Ok(marker)
    }

    /// Limits the source to a split, and returns its checksum in this task's snapshot.
    fn select(&mut self, number: usize) -> Result<Option<String>, Error> {
        let source = &mut self.load.source;
        let columns = source.input.columns();
        let table = source.splittable()?;
        table.select_split(self.plan.splits[number].as_deref())?;
        if is_checked(&self.load.spec.options) { table.checksum(&columns) } else { Ok(None) }
    }

    /// Publishes the staged rows, unless another task is doing so or has done so.
    fn try_publish(&mut self) -> Result<Option<Receipt>, Error> {
        if !self.store.try_lock()? {
            return Ok(None);
        }
        let Some(State { markers, end: None, .. }) = self.state()? else {
            self.store.unlock()?;
            return Ok(None);
        };

        let markers = (0..self.plan.splits.len()).zip(markers.into_values());
        let markers = markers.map(|(number, marker)| self.reconcile(number, marker));
        let markers = markers.collect::<Result<Vec<_>, _>>()?;

        let receipt = self.publish(&markers)?;
        if let Err(error) = self.store.discard(&self.plan) {
            progress::note(&format!("the next transfer will drop the staging tables: {error}"));
        }
        Ok(Some(receipt))
    }

    /// Makes a staged split consistent with this task's snapshot: reads it again if it came from another
    /// snapshot and its checksum has changed.
    ///
    /// Otherwise, the copy could have half of a transaction, and a row whose key has changed twice or not at all.
    fn reconcile(&mut self, number: usize, marker: Marker) -> Result<Marker, Error> {
        if marker.snapshot == self.snapshot || self.select(number)? == marker.checksum {
            return Ok(marker);
        }
        self.stage(number)
    }

    fn publish(&mut self, markers: &[Marker]) -> Result<Receipt, Error> {
        progress::note("publishing the rows");
        let rows = markers.iter().map(|marker| marker.rows).fold(0, u64::saturating_add);
        self.load.source.splittable()?.select_split(None)?;
        self.check_source(rows)?;

        let Worker { load, store, identity, .. } = self;
        for (index, count) in load.counters().enumerate() {
            *count = markers.iter().filter_map(|marker| marker.counters.get(index)).sum();
        }

        let staged: Vec<String> = (0..markers.len()).map(|number| store.staging_table(number)).collect();
        let mut checkpoint = None;
        let announcement = load.announce(store.table, &mut checkpoint)?;
        let mut summary = load.write_staged(store.table, &staged, rows)?;
        load.spec.report.include("", &self.plan.report);
        load.report()?;
        load.read_back(store.table, &mut summary)?;
        load.settle(store.table, checkpoint.as_mut(), announcement, &summary)?;

        let bytes = markers.iter().map(|marker| marker.bytes).fold(0, u64::saturating_add);
        let receipt =
            Receipt { rows, bytes, data_version: summary.data_version, report: load.spec.report.totals() };
        if let Some(run) = &identity.run {
            store.put_receipt(run, &receipt)?;
        }
        store.put_end(&End::Published)?;
        store.table.commit(checkpoint.map(Checkpoint::into_update))?;
        Ok(receipt)
    }

    /// Fails unless the number of staged rows is that of the source, and reports if they may be old.
    fn check_source(&mut self, rows: u64) -> Result<(), Error> {
        let TransferSpec { options, report, .. } = self.load.spec;
        let source = &mut self.load.source;
        let expected = match self.plan.rows {
            Some(planned) => Some(planned),
            None => source.expected_rows()?,
        };
        source.check_rows(expected, rows)?;

        // Outside a job, the user may resume a load much later, whereas a run's retries follow closely.
        let is_current = is_checked(options) && self.snapshot.is_some();
        if self.identity.run.is_none() && self.has_resumed && !is_current {
            let time = &self.plan.time;
            report.notice_unless_exact(format_args!(
                "this continues a load of {time}, whose finished splits are not read again"
            ))?;
        }
        Ok(())
    }

    /// Handles a failure of this task. After a temporary error, the plan stays for the next attempt to
    /// resume. If a retry would fail too, the plan is marked as ended, and the last task to leave discards
    /// it.
    fn give_up(&mut self, error: &Error) -> Result<(), Error> {
        let end = match error.kind {
            Kind::Rejected | Kind::Invalid | Kind::NotFound => End::Failed(error.message.clone()),
            // For a source without a fixed schema, the plan fixes the columns that were found at first. If
            // they have changed, a retry needs a new plan.
            Kind::Unavailable if self.has_other_columns()? => End::Obsolete,
            _ => return Ok(()),
        };

        let Worker { store, plan, identity, .. } = self;
        store.table.rollback()?;
        store.table.switch_to(&store.name)?;
        store.lock_when(|_| Ok(Some(())))?;

        let Some(state) = store.state()?.filter(|state| state.plan == *plan) else { return Ok(()) };
        match state.end {
            None => store.put_end(&end)?,
            Some(End::Published) => return Ok(()),
            Some(End::Obsolete | End::Failed(_)) => {}
        }

        store.table.unlock(&plan.task_lock(identity.shard.index))?;
        if store.clear()? && plan.has_created_table { load::drop_if_empty(store.table) } else { Ok(()) }
    }

    fn has_other_columns(&mut self) -> Result<bool, Error> {
        let spec = self.load.spec;
        let columns = source::require_table(spec, source::read_settings(spec))?.columns()?;
        Ok(columns != Some(self.load.source.input.columns()))
    }
}

/// Returns `true` if the published rows must equal one snapshot of the source.
fn is_checked(options: &Options) -> bool {
    options.verify != Verify::None || options.exact
}
