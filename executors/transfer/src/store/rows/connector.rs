//! A table that another process reads and writes (`docs/design/transfers.md#connectors`). `berth_connector` defines the protocol.
//!
//! A connector is a child process that talks to one kind of store, such as MongoDB or Parquet files. This
//! module translates the `Table` and `Destination` traits into requests to it:
//!
//! ```text
//! start   Hello (the reply lists the connector's capabilities)
//! read    Describe, Read (the reply is frames of rows, then their count)
//! load    Map (chooses the column types), Write, frames of rows, Commit
//! ```
//!
//! A commit can carry checkpoints: records of progress that are stored at the destination with the rows. A
//! split is a part of a table that can be read independently. The connector may be a third party's program,
//! so its replies are validated, and an inconsistent one is a protocol violation.

use std::collections::{BTreeMap, HashSet};
use std::io::Write;
use std::path::Path;

use berth_connector::{
    Capability, CheckpointUpdate, Checkpoints, Commit, Frame, Hello, Mode, Reply, Request, Selection, Since,
    Type, VERSION,
};
use berth_transfer_spec::Store;
use berth_transfer_spec::connection::TlsMode;
use tempfile::TempDir;

use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::Connection;
use crate::spec::options::{Options, RowsMode};
use crate::table::column::{Column, Field};
use crate::table::query::without_terminator;
use crate::table::rows::{self, Row, Rows};
use crate::table::split::{Splittable, unreadable_plan};
use crate::table::{Count, Destination, Export, Import, Layout, Omission, ReadBack, ReadSettings, Table};
pub(crate) use batch::Batch;
use process::{Process, Program};
pub(crate) use session::Session;

mod batch;
mod columns;
mod process;
mod session;
mod stream;

/// A frame of rows ends when it has this many rows, or this many bytes of values.
const FRAME_ROWS: usize = 2_000;
const FRAME_BYTES: usize = 1 << 20;
/// Maximum number of splits that a connector may plan. Each gets a staging table.
const MAX_PLANNED_SPLITS: usize = 1024;

/// A table behind a connector. Dropping it stops the connector, which discards an unpublished load.
pub(crate) struct Connector {
    program: Program,
    hello: Hello,
    /// Name used in messages: `mongodb://crm/orders`.
    display_name: String,
    /// Started by the first request.
    process: Option<Process>,
    capabilities: Vec<Capability>,
    /// The columns that are read and written: the result of `map`, or else of `describe`.
    columns: Option<Vec<berth_connector::Column>>,
    /// `prepare` has been called, so `columns` are those that a load writes.
    is_mapped: bool,
    /// The table is a file that a load creates.
    is_new_file: bool,
    /// The store's own types that the spec declares, by column.
    types: BTreeMap<String, String>,
    /// The columns that the spec names in `types` or `cast`.
    converted: HashSet<String>,
    /// The checkpoints that were read last.
    stored_checkpoints: Option<Checkpoints>,
    /// A load has begun, and is not committed yet.
    is_loading: bool,
    /// The rows that `describe` is limited to.
    since: Option<Since>,
    /// The split that reads are limited to.
    split: Option<String>,
    /// Number of rows that the open load has accepted.
    accepted: u64,
    /// The temporary files that the connector reads.
    files: Option<TempDir>,
}

impl Connector {
    /// Opens a table of a store for which [`Store::has_connector`] holds.
    pub(crate) fn open(
        scheme: &str,
        name: &str,
        connection: &Connection,
        table: &str,
        query: Option<&str>,
    ) -> Result<Connector, Error> {
        let store = Store::from_scheme(scheme).unwrap_or(Store::Connector);
        let program = match store {
            Store::Connector => Program::External(connection.require("program")?.to_owned()),
            _ => Program::Bundled(scheme.to_owned()),
        };

        let mut settings = connection.settings().clone();
        settings.insert("tls".to_owned(), TlsMode::of(store, &settings)?.name().to_owned());
        settings.retain(|_, value| !value.is_empty());

        let secret = connection.secret.clone();
        let client_key = connection.client_key().to_owned();
        let hello = Hello {
            connection: berth_connector::Connection { settings, secret, client_key },
            table: table.to_owned(),
            query: query.map(|query| without_terminator(query, store).to_owned()),
            ..Hello::default()
        };
        Ok(Connector::new(program, hello, format!("{scheme}://{name}/{table}")))
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(scheme: &str, name: &str, connection: &Connection) -> Result<(), Error> {
        Connector::open(scheme, name, connection, "", None)?.run("access", Request::Check)
    }

    /// Opens a local Parquet file for writing. `location` names it in messages.
    pub(crate) fn parquet_file(path: &Path, location: &str) -> Connector {
        let hello = Hello { table: path.display().to_string(), ..Hello::default() };
        let connector = Connector::new(Program::Bundled("parquet".to_owned()), hello, location.to_owned());
        Connector { is_new_file: true, ..connector }
    }

    /// Opens all Parquet files in a directory as one table. `location` names them in messages.
    pub(crate) fn parquet_files(dir: TempDir, location: &str) -> Connector {
        let connector = Connector::parquet_file(dir.path(), location);
        Connector { files: Some(dir), is_new_file: false, ..connector }
    }

    fn new(program: Program, hello: Hello, display_name: String) -> Connector {
        Connector {
            program,
            hello: Hello { version: VERSION, ..hello },
            display_name,
            process: None,
            capabilities: Vec::new(),
            columns: None,
            is_mapped: false,
            is_new_file: false,
            types: BTreeMap::new(),
            converted: HashSet::new(),
            stored_checkpoints: None,
            is_loading: false,
            since: None,
            split: None,
            accepted: 0,
            files: None,
        }
    }

    /// Runs an exchange with the connector. `verb` completes the phrase "cannot ..." in its errors.
    fn exchange<T>(
        &mut self,
        verb: &str,
        exchange: impl FnOnce(&mut Process) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.start().and_then(exchange).map_err(|error| match error.kind {
            Kind::Stopped => error,
            kind => Error::new(kind, format!("cannot {verb} {}: {error}", self.display_name)),
        })
    }

    fn start(&mut self) -> Result<&mut Process, Error> {
        if let Some(process) = self.process.take() {
            return Ok(self.process.insert(process));
        }

        let mut process = Process::start(&self.program)?;
        self.capabilities = match process.call(Request::Hello(self.hello.clone()))? {
            Reply::Hello { version: VERSION, capabilities } => capabilities,
            _ => return Err(process.violation(&format!("it does not reply with version {VERSION}"))),
        };
        Ok(self.process.insert(process))
    }

    fn supports(&mut self, capability: Capability) -> Result<bool, Error> {
        // An empty exchange starts the connector, whose first reply lists its capabilities.
        self.exchange("open", |_| Ok(()))?;
        Ok(self.capabilities.contains(&capability))
    }

    /// Fails unless the connector has a capability, which a spec knows as `feature`.
    fn require(&mut self, capability: Capability, feature: &str) -> Result<(), Error> {
        if self.supports(capability)? {
            return Ok(());
        }

        let modes =
            [(Capability::Replace, "replace"), (Capability::Merge, "merge"), (Capability::Append, "append")];
        let other_mode = modes.iter().find(|(mode, _)| self.capabilities.contains(mode));
        let lacks_mode = modes.iter().any(|(mode, _)| *mode == capability);
        let remedy = match other_mode {
            Some((_, name)) if lacks_mode => format!("use `rows.mode: {name}`"),
            _ => "change the transfer".to_owned(),
        };

        let cause = format!("{} does not support {feature}; {remedy}", self.program);
        Err(Error::invalid(format!("cannot use {}: {cause}", self.display_name)))
    }

    fn require_reading(&mut self) -> Result<(), Error> {
        self.require(Capability::Read, "reading")?;
        if self.hello.query.is_some() { self.require(Capability::Query, "`query`") } else { Ok(()) }
    }

    /// Sends a request that has no result.
    fn run(&mut self, verb: &str, request: Request) -> Result<(), Error> {
        self.exchange(verb, |process| match process.call(request)? {
            Reply::Done => Ok(()),
            _ => Err(process.unexpected()),
        })
    }

    /// Sends a request that is answered with columns.
    fn request_columns(&mut self, verb: &str, request: Request) -> Result<(), Error> {
        self.columns = self.exchange(verb, |process| match process.call(request)? {
            Reply::Columns { columns } if columns.iter().all(|all| columns::are_valid(all)) => Ok(columns),
            Reply::Columns { .. } => Err(process.violation("its columns are missing, repeated or invalid")),
            _ => Err(process.unexpected()),
        })?;
        Ok(())
    }

    /// Asks in which types the store would keep the `source` columns. Returns one column for each.
    fn map(&mut self, source: &[Column], types: BTreeMap<String, String>) -> Result<Vec<Column>, Error> {
        let columns = source.iter().map(columns::to_wire).collect();
        self.request_columns("write to", Request::Map { columns, types })?;

        let names = self.columns.iter().flatten().map(|column| &column.name);
        if !names.eq(source.iter().map(|column| &column.name)) {
            return self.exchange("write to", |process| Err(process.violation("`map` changes the names")));
        }
        Ok(self.known_columns().unwrap_or_default())
    }

    fn known_columns(&self) -> Option<Vec<Column>> {
        let field = if self.capabilities.contains(&Capability::Documents) {
            Some(Field::Present)
        } else if self.files.is_some() {
            Some(Field::Declared)
        } else {
            None
        };

        let convert = |column| Column { field, ..columns::from_wire(column) };
        self.columns.as_ref().map(|all| all.iter().map(convert).collect())
    }

    fn request_count(&mut self, request: Request) -> Result<u64, Error> {
        self.require_reading()?;
        self.exchange("read", |process| match process.call(request)? {
            Reply::Count { rows } => Ok(rows),
            _ => Err(process.unexpected()),
        })
    }

    fn begin_load(&mut self, mode: Mode) -> Result<(), Error> {
        self.accepted = 0;
        self.is_loading = true;
        self.run("write to", Request::Write { columns: self.columns.clone().unwrap_or_default(), mode })
    }

    /// Sends a frame of rows, and records those that the connector rejects.
    fn write_rows(&mut self, rows: &[Row], import: &mut Import) -> Result<(), Error> {
        let (rejected, retyped, resized) = self.exchange("write to", |process| {
            process.send(&Frame::Rows(rows.into()))?;
            match process.receive()? {
                Frame::Control(Reply::Written { rejected, retyped, resized }) => {
                    Ok((rejected, retyped, resized))
                }
                _ => Err(process.unexpected()),
            }
        })?;

        // A value from a document store has an explicit type, so it may differ from the stored one.
        let has_own_type = |column: &Column| column.is_document_field() && column.native_type.is_some();
        for Column { name, .. } in import.columns.iter().filter(|column| !has_own_type(column)) {
            let subject = format!("the type of `{name}`");
            let cause = "plain strings or numbers replace stored values of another type; declare it in `types`, or \
                         use Extended JSON";

            if retyped.contains(name) && !self.converted.contains(name) {
                let message = format!("cannot keep {subject} in {}: {cause}", self.display_name);
                return Err(Error::new(Kind::Rejected, message));
            }
            if retyped.contains(name) || resized.contains(name) {
                import.report.altered(subject, cause);
            }
        }

        let mut seen = HashSet::new();
        for rejection in &rejected {
            let is_repeated = !seen.insert(rejection.index);
            if is_repeated || rejection.index >= rows.len() {
                return self
                    .exchange("write to", |process| Err(process.violation("it rejects an unknown row")));
            }

            let reason = format!("cannot write to {}: {}", self.display_name, rejection.reason);
            import.rejected.skip(&rows[rejection.index], &reason)?;
        }

        self.accepted += (rows.len() - rejected.len()) as u64;
        Ok(())
    }
}

impl Table for Connector {
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        self.require_reading()?;
        if self.columns.is_none() {
            self.request_columns("read", Request::Describe { since: self.since.clone() })?;
        }
        Ok(self.known_columns())
    }

    fn configure(&mut self, settings: ReadSettings) -> Result<(), Error> {
        self.hello.same_kind = settings.is_same_kind;
        self.hello.interpreted = settings.interpreted;
        self.since = settings.since;
        Ok(())
    }

    fn omissions(&mut self) -> Result<Vec<Omission>, Error> {
        self.require_reading()?;
        self.exchange("read", |process| match process.call(Request::Omissions)? {
            Reply::Omissions { omissions } => Ok(omissions),
            _ => Err(process.unexpected()),
        })
    }

    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        self.require_reading()?;
        let since = options.since.map(|(column, value)| Since { column: column.into(), value: value.into() });
        if since.is_some() {
            self.require(Capability::Since, "`newer_by`")?;
        }

        self.columns()?;
        let columns = self.columns.clone().unwrap_or_default();
        let mapped = self.is_mapped;
        let header: Row = columns.iter().map(|column| Some(column.name.clone())).collect();
        write_text(&[header], to)?;

        let split = self.split.clone();
        self.exchange("read", |process| {
            let width = columns.len();
            let mut received = 0;
            process.send(&Frame::Control(Request::Read(Selection { columns, since, split, mapped })))?;
            loop {
                match process.receive()? {
                    Frame::Rows(rows) if rows.iter().all(|row| row.len() == width) => {
                        received += rows.len() as u64;
                        write_text(&rows, to)?;
                    }
                    Frame::Rows(_) => return Err(process.violation("a row has the wrong number of values")),
                    Frame::Control(Reply::Count { rows }) if rows == received => return Ok(()),
                    Frame::Control(Reply::Count { rows }) => {
                        return Err(process.violation(&format!("it sent {received} of {rows} rows")));
                    }
                    _ => return Err(process.unexpected()),
                }
            }
        })
    }

    fn as_splittable(&mut self) -> Option<&mut dyn Splittable> {
        Some(self)
    }
}

impl Count for Connector {
    fn count(&mut self) -> Result<u64, Error> {
        self.request_count(Request::Count { any: false })
    }

    fn has_rows(&mut self) -> Result<bool, Error> {
        Ok(self.request_count(Request::Count { any: true })? > 0)
    }
}

impl Destination for Connector {
    fn layout(&mut self) -> Result<Layout, Error> {
        if self.is_new_file {
            return Ok(Layout::Missing);
        }
        if !self.supports(Capability::Schema)? {
            return Ok(Layout::Schemaless(Vec::new()));
        }

        // `columns()` caches its result in `self.columns`, which may hold the columns of a load in progress.
        // Set those aside to get a fresh description, and put them back afterwards.
        let mapped = self.columns.take();
        let described = self.columns();
        self.columns = mapped;
        Ok(described?.map_or(Layout::Missing, Layout::Fixed))
    }

    /// Stores differ in how they fold names, so the nearest existing column is used.
    fn ignores_case(&self) -> bool {
        self.capabilities.contains(&Capability::Schema)
    }

    /// A store with a schema has its own type names, and the others use those of the protocol.
    fn column_of_type(&mut self, name: &str, type_name: &str) -> Result<Option<Column>, Error> {
        if !self.supports(Capability::Schema)? {
            let invalid = |cause| Error::invalid(format!("cannot apply `types` to `{name}`: {cause}"));
            let column = berth_connector::Column::new(name, type_name.parse().map_err(invalid)?);
            return Ok(Some(columns::from_wire(&column)));
        }

        let types = BTreeMap::from([(name.to_owned(), type_name.to_owned())]);
        self.types.extend(types.clone());
        Ok(self.map(&[Column::text(name)], types)?.pop())
    }

    fn require_checkpoints(&mut self) -> Result<(), Error> {
        self.require(Capability::Checkpoints, "incremental loads or `rows.mode: append`")
    }

    fn checkpoints(&mut self, _: Option<&str>) -> Result<Checkpoints, Error> {
        self.require_checkpoints()?;
        let stored = self.exchange("read", |process| match process.call(Request::Checkpoints)? {
            Reply::Checkpoints { checkpoints } => Ok(checkpoints),
            _ => Err(process.unexpected()),
        })?;
        Ok(self.stored_checkpoints.insert(stored).clone())
    }

    fn prepare(&mut self, wanted: &[Column], options: &Options) -> Result<Vec<Column>, Error> {
        let typed = options.types.iter().map(|(name, _)| name);
        self.converted = typed.chain(options.casts.iter().map(|(name, _)| name)).cloned().collect();
        self.is_mapped = true;
        self.map(wanted, self.types.clone())
    }

    fn import(&mut self, next: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
        let (mode, capability, feature) = match options.rows {
            RowsMode::Replace => (Mode::Replace, Capability::Replace, "`rows.mode: replace`"),
            RowsMode::Merge => (Mode::Merge, Capability::Merge, "`rows.mode: merge`"),
            RowsMode::Append => (Mode::Append, Capability::Append, "`rows.mode: append`"),
        };
        self.require(capability, feature)?;

        self.begin_load(mode)?;
        self.delete(&options.deletions)?;

        loop {
            let rows = rows::next_batch(next, FRAME_ROWS, FRAME_BYTES)?;
            if rows.is_empty() {
                return Ok(self.accepted);
            }
            self.write_rows(&rows, options)?;
        }
    }

    /// Makes the loaded rows readable for verification, and returns whether that was possible. It takes an
    /// early commit, which is safe only for a merge, because repeating a merge after a crash duplicates
    /// nothing.
    fn expose(&mut self, mode: RowsMode) -> Result<bool, Error> {
        if mode == RowsMode::Merge && self.is_loading {
            // A commit fails if the stored checkpoints are not the `previous` ones. An update that changes
            // nothing thus detects a concurrent transfer, without recording progress yet.
            let unchanged = |previous: Checkpoints| CheckpointUpdate { next: previous.clone(), previous };
            self.commit(self.stored_checkpoints.clone().map(unchanged))?;
        }
        Ok(mode == RowsMode::Merge)
    }

    fn read_back(&mut self) -> ReadBack<'_> {
        ReadBack::Scan(self)
    }

    fn normalize(&mut self, _: &[Column], rows: Vec<Row>, _: &Report) -> Result<Vec<Row>, Error> {
        let columns = self.columns.clone().unwrap_or_default();
        if columns.iter().all(|column| column.kind != Type::Json) || !self.supports(Capability::Normalize)? {
            return Ok(rows);
        }

        let count = rows.len();
        let width = columns.len();
        self.exchange("verify", |process| match process.call(Request::Normalize { columns, rows })? {
            Reply::Normalized { rows }
                if rows.len() == count && rows.iter().all(|row| row.len() == width) =>
            {
                Ok(rows)
            }
            _ => Err(process.unexpected()),
        })
    }

    fn commit(&mut self, checkpoints: Option<CheckpointUpdate>) -> Result<(), Error> {
        if !self.is_loading {
            if checkpoints.is_none() {
                return Ok(());
            }
            // Only checkpoints are to be stored: `expose` has committed the rows, or they come later. A
            // commit needs an open load, so begin a merge of no rows.
            self.begin_load(Mode::Merge)?;
        }

        self.is_loading = false;
        if let Some(update) = &checkpoints {
            self.stored_checkpoints = Some(update.next.clone());
        }
        self.run("write to", Request::Commit(Commit { rows: self.accepted, checkpoints }))
    }

    /// Stops the connector, which discards its load. The next request starts another.
    fn rollback(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.is_loading) {
            self.process = None;
        }
        Ok(())
    }
}

impl Splittable for Connector {
    fn plan(&mut self, count: u32) -> Result<Option<Vec<String>>, Error> {
        self.require_reading()?;
        if !self.capabilities.contains(&Capability::Splits) {
            return Ok(None);
        }

        self.exchange("split", |process| match process.call(Request::Plan { count })? {
            Reply::Splits { splits } => {
                let is_distinct = splits.iter().collect::<HashSet<_>>().len() == splits.len();
                if is_distinct && (1..=MAX_PLANNED_SPLITS).contains(&splits.len()) {
                    return Ok(Some(splits));
                }
                Err(process.violation(&format!("it does not plan 1 to {MAX_PLANNED_SPLITS} distinct splits")))
            }
            _ => Err(process.unexpected()),
        })
    }

    fn select_split(&mut self, split: Option<&str>) -> Result<(), Error> {
        self.split = split.map(str::to_owned);
        Ok(())
    }

    /// Returns the columns, because a store without a schema finds them by reading all rows.
    fn share(&mut self) -> Result<String, Error> {
        Ok(serde_json::json!(self.columns).to_string())
    }

    fn join(&mut self, shared: &str) -> Result<(), Error> {
        let stored: Option<Vec<_>> = serde_json::from_str(shared).map_err(unreadable_plan)?;
        if stored.as_ref().is_some_and(|all| !columns::are_valid(all)) {
            return Err(unreadable_plan("its columns are invalid"));
        }

        self.columns = stored;
        Ok(())
    }
}

/// Writes rows in the common row format.
fn write_text(rows: &[Row], to: &mut dyn Write) -> Result<(), Error> {
    let mut text = Vec::new();
    rows.iter().for_each(|row| rows::write(&mut text, row.iter().map(Option::as_deref)));
    to.write_all(&text).map_err(|error| Error::from_disk("pass the rows on", &error))
}
