//! The state of a split load, which is kept in the destination's database.
//!
//! A table has at most one plan. It is made, joined, published and discarded under the table's lock, which a load
//! that is not split holds throughout. Each task holds a lock of its own from then on, which shows that the plan is
//! in use, and one for the split that it reads. All locks belong to the connection that writes, so a task that has
//! lost its locks has lost its transaction too.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::report::Totals;
use crate::table::split::STAGING_PREFIX;
use crate::table::{CHECKPOINTS_TABLE, SqlTable};
use crate::task::{progress, shutdown};

/// Retry interval while another task or transfer holds a lock.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The name of the table's lock.
const TABLE_LOCK: &str = "";
/// The names of the records of the current load, and their common prefix.
const LOAD: &str = "load/";
const PLAN: &str = "load/plan";
const MARKER: &str = "load/split/";
const END: &str = "load/end";
/// The prefix of the receipts, which outlive their loads.
const RECEIPT: &str = "result/";
/// Number of hexadecimal digits that identify the destination in the name of a staging table.
const STAGING_HASH_DIGITS: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    /// A digest of the run and its spec.
    #[serde(rename = "owner")]
    pub(super) owner: String,
    /// A digest of the columns on both sides.
    #[serde(rename = "layout")]
    pub(super) layout: String,
    /// When the plan was made.
    #[serde(rename = "time")]
    pub(super) time: String,
    #[serde(rename = "tasks")]
    pub(super) tasks: u32,
    /// `None` stands for all rows of a source that cannot be split.
    #[serde(rename = "splits")]
    pub(super) splits: Vec<Option<String>>,
    /// The number of rows when the plan was made, if the source has no snapshots.
    #[serde(rename = "rows", default)]
    pub(super) rows: Option<u64>,
    /// The result of [`crate::table::split::Splittable::share`].
    #[serde(rename = "shared")]
    pub(super) shared: String,
    #[serde(rename = "has_created_table")]
    pub(super) has_created_table: bool,
    /// The fields that no document has, but whose columns are written.
    #[serde(rename = "absent_fields")]
    pub(super) absent_fields: Vec<String>,
    /// What the source does not represent, and what else was reported before the first row.
    #[serde(rename = "report")]
    pub(super) report: Totals,
}

impl Plan {
    pub(super) fn task_lock(&self, index: u32) -> String {
        format!(" {} task {index}", self.owner)
    }

    pub(super) fn split_lock(&self, number: usize) -> String {
        format!(" {} split {number}", self.owner)
    }
}

/// The completion marker of a split, which is committed with its rows.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Marker {
    #[serde(rename = "rows")]
    pub(super) rows: u64,
    #[serde(rename = "bytes")]
    pub(super) bytes: u64,
    /// The snapshot that the rows are from, and their checksum in it.
    #[serde(rename = "snapshot")]
    pub(super) snapshot: Option<String>,
    #[serde(rename = "checksum")]
    pub(super) checksum: Option<String>,
    /// What casts and lookups have counted.
    #[serde(rename = "counters")]
    pub(super) counters: Vec<u64>,
}

/// Why a plan must not be continued.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum End {
    #[serde(rename = "published")]
    Published,
    /// Its staging tables are being dropped, or no longer fit the columns.
    #[serde(rename = "obsolete")]
    Obsolete,
    /// A task has failed with this message, and another attempt would fail too.
    #[serde(rename = "failed")]
    Failed(String),
}

/// The result of a run's load, which is committed with the rows of the table.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Receipt {
    #[serde(rename = "rows")]
    pub(super) rows: u64,
    #[serde(rename = "bytes")]
    pub(super) bytes: u64,
    #[serde(rename = "data_version")]
    pub(super) data_version: Option<String>,
    #[serde(rename = "report")]
    pub(super) report: Totals,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) plan: Plan,
    /// By the number of the split.
    pub(super) markers: BTreeMap<usize, Marker>,
    pub(super) end: Option<End>,
}

/// The locks and records of a destination table.
pub(super) struct PlanStore<'t> {
    pub(super) table: &'t mut dyn SqlTable,
    /// The table's name, which stays the same while the connection writes to a staging table.
    pub(super) name: String,
}

impl<'t> PlanStore<'t> {
    pub(super) fn new(table: &'t mut dyn SqlTable) -> PlanStore<'t> {
        PlanStore { name: table.table_name().to_owned(), table }
    }

    /// Calls `attempt` under the table's lock until it returns something, and then keeps the lock.
    pub(super) fn lock_when<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        loop {
            if self.try_lock()? {
                if let Some(result) = attempt(self)? {
                    return Ok(result);
                }
                self.unlock()?;
            }
            progress::note(&format!("waiting for another transfer that is writing to `{}`", self.name));
            shutdown::sleep(RETRY_INTERVAL)?;
        }
    }

    pub(super) fn try_lock(&mut self) -> Result<bool, Error> {
        self.table.try_lock(TABLE_LOCK)
    }

    pub(super) fn unlock(&mut self) -> Result<(), Error> {
        self.table.unlock(TABLE_LOCK)
    }

    /// Reads the records of the current load, if there is one.
    pub(super) fn state(&mut self) -> Result<Option<State>, Error> {
        let records = self.table.records(&self.name, LOAD)?;
        let Some(plan) = records.get(PLAN) else { return Ok(None) };
        let plan = self.parse(plan)?;

        let mut markers = BTreeMap::new();
        for (name, value) in &records {
            if let Some(number) = name.strip_prefix(MARKER) {
                markers.insert(self.parse::<usize>(number)?, self.parse::<Marker>(value)?);
            }
        }

        let end = records.get(END).map(|end| self.parse(end)).transpose()?;
        Ok(Some(State { plan, markers, end }))
    }

    pub(super) fn receipt(&mut self, run: Option<&str>) -> Result<Option<Receipt>, Error> {
        let Some(run) = run else { return Ok(None) };
        let records = self.table.records(&self.name, &format!("{RECEIPT}{run}"))?;
        records.values().next().map(|receipt| self.parse(receipt)).transpose()
    }

    pub(super) fn put_plan(&mut self, plan: &Plan) -> Result<(), Error> {
        self.put(PLAN, plan)
    }

    pub(super) fn put_marker(&mut self, number: usize, marker: &Marker) -> Result<(), Error> {
        self.put(&format!("{MARKER}{number}"), marker)
    }

    pub(super) fn put_end(&mut self, end: &End) -> Result<(), Error> {
        self.put(END, end)
    }

    pub(super) fn put_receipt(&mut self, run: &str, receipt: &Receipt) -> Result<(), Error> {
        self.put(&format!("{RECEIPT}{run}"), receipt)
    }

    pub(super) fn staging_table(&self, number: usize) -> String {
        let hash = blake3::hash(self.name.as_bytes()).to_hex();
        format!("{STAGING_PREFIX}{}_{number}", &hash[..STAGING_HASH_DIGITS])
    }

    /// Discards the current load unless a task is working on it. Returns `false` if one is. Requires the table's lock.
    pub(super) fn clear(&mut self) -> Result<bool, Error> {
        let Some(State { plan, end, .. }) = self.state()? else { return Ok(true) };

        // A task holds its lock for as long as it works on the plan.
        for lock in (0..plan.tasks).map(|index| plan.task_lock(index)) {
            if !self.table.try_lock(&lock)? {
                return Ok(false);
            }
            self.table.unlock(&lock)?;
        }

        // The end is recorded first, so that no task continues a plan that has lost some of its staging tables.
        if end.is_none() {
            self.put_end(&End::Obsolete)?;
        }
        self.discard(&plan)?;
        Ok(true)
    }

    /// Drops the staging tables and the records of a load that has ended. Requires the table's lock.
    pub(super) fn discard(&mut self, plan: &Plan) -> Result<(), Error> {
        for number in 0..plan.splits.len() {
            self.table.drop_staging(&self.staging_table(number))?;
        }
        self.table.delete_records(&self.name, LOAD)
    }

    fn put(&mut self, name: &str, value: &impl Serialize) -> Result<(), Error> {
        self.table.put_record(&self.name, name, &serde_json::json!(value).to_string())
    }

    fn parse<T: DeserializeOwned>(&self, text: &str) -> Result<T, Error> {
        serde_json::from_str(text).map_err(|error| {
            let remedy = format!("delete its rows with the destination `{}`", self.name);
            Error::invalid(format!("cannot read a record of {CHECKPOINTS_TABLE}: {error}; {remedy}"))
        })
    }
}
