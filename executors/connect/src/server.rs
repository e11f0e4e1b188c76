//! The connector's side of the protocol: decodes requests, calls a [`Connector`], and sends the replies.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Read, Write};
use std::mem;
use std::time::Instant;

use berth_connector::{
    Batch, Capability, Checkpoints, Column, Commit, Error, ErrorKind, Executed, Frame, Hello, Mode, Omission,
    Range, Rejection, Reply, Request, Row, Selection, Since, Statement, VERSION,
};

/// A frame of rows is sent once it takes about this many bytes.
const FRAME_BYTES: usize = 256 << 10;
/// The quotes and the comma around a value.
const VALUE_OVERHEAD: usize = 3;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Receives the rows of a read.
pub(crate) type Emit<'a> = dyn FnMut(Row) -> Result<()> + 'a;

/// Emits the rows of a batch, the same ones on every call.
pub(crate) type Replay = Box<dyn FnMut(&mut Emit<'_>) -> Result<()>>;

/// One table of a store. The methods are the requests of the protocol.
pub(crate) trait Connector {
    fn capabilities(&self) -> Vec<Capability>;

    fn check(&self) -> Result<()>;

    /// Returns `None` if the table does not exist.
    fn describe(&self, since: Option<&Since>) -> Result<Option<Vec<Column>>>;

    /// Returns what the columns of the last `describe` or `batch`, and their rows, do not represent. A missing table
    /// or a missing privilege is not an error.
    fn omissions(&self) -> Result<Vec<Omission>>;

    fn count(&self) -> Result<u64>;

    fn has_rows(&self) -> Result<bool> {
        Ok(self.count()? > 0)
    }

    /// Only for [`Capability::Splits`].
    fn plan(&self, _count: u32) -> Result<Vec<String>> {
        Err(unsupported("plan"))
    }

    /// Only for [`Capability::Execute`].
    fn begin(&self, _receipt: &str) -> Result<Option<String>> {
        Err(unsupported("begin"))
    }

    /// Only for [`Capability::Execute`].
    fn execute(&self, _statement: &Statement) -> Result<Executed> {
        Err(unsupported("execute"))
    }

    /// Only for [`Capability::Execute`].
    fn end(&self, _receipt: &str, _outputs: &str) -> Result<()> {
        Err(unsupported("end"))
    }

    /// Only for [`Capability::Stream`].
    fn position(&self) -> Result<String> {
        Err(unsupported("position"))
    }

    /// Returns `None` if nothing but its location identifies the stream.
    fn stream_id(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// Only for [`Capability::Stream`].
    fn batch(&self, _range: &Range) -> Result<(Batch, Replay)> {
        Err(unsupported("batch"))
    }

    fn read(&self, selection: &Selection, emit: &mut Emit<'_>) -> Result<()>;

    /// Returns the columns as the store would keep them. `types` is empty without [`Capability::Schema`].
    fn map(&self, columns: Vec<Column>, types: &BTreeMap<String, String>) -> Result<Vec<Column>>;

    /// Only for [`Capability::Normalize`]. Leaves the values that the store cannot hold as they are.
    fn normalize(&self, _columns: &[Column], _rows: &mut [Row]) -> Result<()> {
        Err(unsupported("normalize"))
    }

    /// Only for [`Capability::Checkpoints`].
    fn checkpoints(&self) -> Result<Checkpoints> {
        Err(unsupported("checkpoints"))
    }

    fn write(&self, columns: Vec<Column>, mode: Mode) -> Result<Box<dyn Load>>;
}

/// A load that readers cannot see yet. Dropping it discards its rows.
pub(crate) trait Load {
    /// Adds the rows that the store can hold exactly, and returns the others.
    fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>>;

    /// Returns the columns in which the rows so far replace stored values with a plainer type. A schema prevents that.
    fn retyped(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the columns in which they only change the type of a stored number.
    fn resized(&self) -> Vec<String> {
        Vec::new()
    }

    /// Only for [`Capability::Delete`].
    fn delete(&mut self, _keys: &[Row]) -> Result<()> {
        Err(unsupported("delete"))
    }

    fn commit(self: Box<Self>, commit: &Commit) -> Result<()>;
}

/// Returns the error for a request that needs a capability that the connector has not listed.
pub(crate) fn unsupported(request: &str) -> Error {
    Error::invalid(format!("`{request}` is not supported; install the same release of both binaries"))
}

/// Returns the error for data that no longer fits the result of `describe`. Another attempt describes it again.
pub(crate) fn column_changed(name: &str) -> Error {
    let message =
        format!("`{name}` was added, removed or changed its type during the transfer; run it again");
    Error::new(ErrorKind::Unavailable, message)
}

/// Returns the error for a load that another one has overtaken.
pub(crate) fn conflict() -> Error {
    Error::new(ErrorKind::Conflict, "another transfer has written to it; run them one after the other")
}

pub(crate) fn disk_failure(error: impl Display) -> Error {
    let remedy = "set TMPDIR to a directory with free space";
    Error::new(ErrorKind::Disk, format!("cannot use a temporary file: {error}; {remedy}"))
}

/// Treats a part of the catalog that the user may not read as empty.
pub(crate) fn empty_if_denied<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.kind == ErrorKind::AccessDenied => Ok(T::default()),
        result => result,
    }
}

/// Fails unless a load has as many rows as the transfer expects.
pub(crate) fn ensure_complete(stored: u64, expected: u64) -> Result<()> {
    if stored == expected {
        return Ok(());
    }
    let message = format!("{stored} of {expected} rows were stored; nothing was changed, so run it again");
    Err(Error::new(ErrorKind::Conflict, message))
}

/// Answers requests until the input ends.
pub(crate) fn serve(
    open: impl FnOnce(&Hello) -> Result<Box<dyn Connector>>,
    input: &mut impl Read,
    output: &mut impl Write,
) -> io::Result<()> {
    let opened = match Frame::read(input)? {
        None => return Ok(()),
        Some(Frame::Control(Request::Hello(hello))) if hello.version == VERSION => open(&hello),
        Some(_) => {
            Err(Error::invalid("berth-connect has another protocol version; install the same release"))
        }
    };
    let mut session = match opened {
        Ok(connector) => Session { connector, batch: None, load: None },
        Err(error) => return respond(Err(error), output),
    };
    respond(Ok(Reply::Hello { version: VERSION, capabilities: session.connector.capabilities() }), output)?;

    while let Some(frame) = Frame::read(input)? {
        let request = name_of(&frame);
        tracing::debug!(request, "received a request");
        let started = Instant::now();
        let result = session.handle(frame, output);

        tracing::debug!(request, succeeded = result.is_ok(), duration = ?started.elapsed(), "handled a request");
        respond(result, output)?;
    }
    Ok(())
}

/// Names a frame for the log, which must not show its credentials or rows.
fn name_of(frame: &Frame<'_, Request>) -> &'static str {
    match frame {
        Frame::Control(Request::Hello(_)) => "hello",
        Frame::Control(Request::Check) => "check",
        Frame::Control(Request::Describe { .. }) => "describe",
        Frame::Control(Request::Omissions) => "omissions",
        Frame::Control(Request::Count { .. }) => "count",
        Frame::Control(Request::Plan { .. }) => "plan",
        Frame::Control(Request::Position) => "position",
        Frame::Control(Request::Batch(_)) => "batch",
        Frame::Control(Request::Read(_)) => "read",
        Frame::Control(Request::Map { .. }) => "map",
        Frame::Control(Request::Normalize { .. }) => "normalize",
        Frame::Control(Request::Checkpoints) => "checkpoints",
        Frame::Control(Request::Write { .. }) => "write",
        Frame::Control(Request::Delete { .. }) => "delete",
        Frame::Control(Request::Commit(_)) => "commit",
        Frame::Control(Request::Begin { .. }) => "begin",
        Frame::Control(Request::Execute(_)) => "execute",
        Frame::Control(Request::End { .. }) => "end",
        Frame::Rows(_) => "rows",
        Frame::Error(_) => "error",
    }
}

fn respond(result: Result<Reply>, output: &mut impl Write) -> io::Result<()> {
    let frame = match result {
        Ok(reply) => Frame::Control(reply),
        Err(error) => Frame::Error(error),
    };
    frame.write(output)
}

struct Session {
    connector: Box<dyn Connector>,
    /// The last batch of a stream. While it is set, reads return its rows.
    batch: Option<Replay>,
    /// The load between a `write` request and its `commit`.
    load: Option<Box<dyn Load>>,
}

impl Session {
    fn handle(&mut self, frame: Frame<'_, Request>, output: &mut impl Write) -> Result<Reply> {
        let Session { connector, batch, load } = self;
        let misplaced =
            || Error::invalid("a frame is out of order; install the same release of both binaries");

        Ok(match frame {
            Frame::Control(Request::Check) => {
                connector.check()?;
                Reply::Done
            }
            Frame::Control(Request::Describe { since }) => {
                Reply::Columns { columns: connector.describe(since.as_ref())? }
            }
            Frame::Control(Request::Omissions) => Reply::Omissions { omissions: connector.omissions()? },
            Frame::Control(Request::Count { any: false }) => Reply::Count { rows: connector.count()? },
            Frame::Control(Request::Count { any: true }) => {
                Reply::Count { rows: connector.has_rows()?.into() }
            }
            Frame::Control(Request::Position) => {
                Reply::Position { position: connector.position()?, stream_id: connector.stream_id()? }
            }
            Frame::Control(Request::Batch(range)) => {
                *batch = None;
                let (reply, replay) = connector.batch(&range)?;
                *batch = Some(replay);
                Reply::Batch(reply)
            }
            Frame::Control(Request::Read(selection)) => {
                let mut sender = RowSender { output, rows: Vec::new(), bytes: 0, total: 0 };
                match batch {
                    Some(replay) => replay(&mut |row| sender.push(row))?,
                    None => connector.read(&selection, &mut |row| sender.push(row))?,
                }
                sender.flush()?;
                Reply::Count { rows: sender.total }
            }
            Frame::Control(Request::Plan { count }) => Reply::Splits { splits: connector.plan(count)? },
            Frame::Control(Request::Map { columns, types }) => {
                Reply::Columns { columns: Some(connector.map(columns, &types)?) }
            }
            Frame::Control(Request::Normalize { columns, mut rows }) => {
                connector.normalize(&columns, &mut rows)?;
                Reply::Normalized { rows }
            }
            Frame::Control(Request::Checkpoints) => {
                Reply::Checkpoints { checkpoints: connector.checkpoints()? }
            }
            Frame::Control(Request::Write { columns, mode }) => {
                *load = Some(connector.write(columns, mode)?);
                Reply::Done
            }
            Frame::Rows(rows) => {
                let load = load.as_mut().ok_or_else(misplaced)?;
                Reply::Written {
                    rejected: load.add(&rows)?,
                    retyped: load.retyped(),
                    resized: load.resized(),
                }
            }
            Frame::Control(Request::Delete { keys }) => {
                load.as_mut().ok_or_else(misplaced)?.delete(&keys)?;
                Reply::Done
            }
            Frame::Control(Request::Commit(commit)) => {
                load.take().ok_or_else(misplaced)?.commit(&commit)?;
                Reply::Done
            }
            Frame::Control(Request::Begin { receipt }) => {
                Reply::Receipt { outputs: connector.begin(&receipt)? }
            }
            Frame::Control(Request::Execute(statement)) => Reply::Executed(connector.execute(&statement)?),
            Frame::Control(Request::End { receipt, outputs }) => {
                connector.end(&receipt, &outputs)?;
                Reply::Done
            }
            Frame::Control(Request::Hello(_)) | Frame::Error(_) => return Err(misplaced()),
        })
    }
}

/// Groups rows into frames.
struct RowSender<'a, W> {
    output: &'a mut W,
    rows: Vec<Row>,
    bytes: usize,
    total: u64,
}

impl<W: Write> RowSender<'_, W> {
    fn push(&mut self, row: Row) -> Result<()> {
        self.bytes += row.len() * VALUE_OVERHEAD + row.iter().flatten().map(String::len).sum::<usize>();
        self.total += 1;
        self.rows.push(row);

        if self.bytes >= FRAME_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        self.bytes = 0;
        let frame = Frame::<Reply>::Rows(mem::take(&mut self.rows).into());

        frame.write(self.output).map_err(|error| {
            Error::new(
                ErrorKind::Rejected,
                format!("row {}: {error}; leave out its largest values", self.total),
            )
        })
    }
}
