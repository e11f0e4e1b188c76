//! Inspects a task on its node: resource usage, files, and exec.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use berth_proto::v1::exec_input::Message as Typed;
use berth_proto::v1::exec_output::Message as Written;
use berth_proto::v1::file_part::Part;
use berth_proto::v1::visits_client::VisitsClient;
use berth_proto::v1::{
    EndOfInput, ExecInput, ExecOpen, ExecOutput, FileEntry, FilePart, ReadFilesRequest, TaskRef,
    TerminalSize, UsageReply, UsageRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::client::status::broken;
use crate::client::{Client, call};
use crate::error::Error;
use crate::runs::RunRef;

/// The most messages that wait to be sent to a program.
const TYPED_MAX: usize = 16;

/// One attempt of a task.
///
/// ```
/// use berth_client::TaskAt;
///
/// let third = TaskAt { index: 2, ..TaskAt::of("3kd9", "count") };
/// assert_eq!(third.attempt, None);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskAt {
    pub run: RunRef,
    /// The name of the task; may be empty if the run has only one task.
    pub task: String,
    /// The task's index in its array.
    pub index: u32,
    /// The number of the attempt, counted from 1; `None` for the latest.
    pub attempt: Option<u32>,
}

/// A program to run beside a task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The rows and columns of its terminal; `None` for a program without one.
    pub terminal: Option<(u16, u16)>,
    /// Variables beside those of the task.
    pub environment: Vec<(String, String)>,
}

/// A program that runs beside a task. It ends when this value is dropped.
pub struct Program {
    output: Streaming<ExecOutput>,
    typed: mpsc::Sender<ExecInput>,
}

/// What a program says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramOutput {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    /// It is over, with this exit code. Nothing follows.
    Exited(i32),
}

/// The input of a [`Program`]. It is for another task than the one that reads the output, because a program may take no
/// input before its output was read.
#[derive(Debug, Clone)]
pub struct ProgramInput(mpsc::Sender<ExecInput>);

impl TaskAt {
    /// The latest attempt of a task's first index.
    pub fn of(run: impl Into<RunRef>, task: impl Into<String>) -> TaskAt {
        TaskAt { run: run.into(), task: task.into(), index: 0, attempt: None }
    }

    fn wire(&self) -> TaskRef {
        TaskRef {
            run: self.run.run.clone(),
            tenant: self.run.tenant.clone(),
            task: self.task.clone(),
            index: self.index,
            attempt: self.attempt.unwrap_or(0),
        }
    }
}

impl Client {
    /// Runs a program beside a task: as its user, with its files and network, and within its limits.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), berth_client::Error> {
    /// use berth_client::{Exec, ProgramOutput, TaskAt};
    ///
    /// let exec = Exec { command: vec!["ps".into(), "aux".into()], ..Exec::default() };
    /// let mut program = client.exec(&TaskAt::of("3kd9", "load"), exec).await?;
    /// while let Some(output) = program.next().await? {
    ///     if let ProgramOutput::Stdout(bytes) = output {
    ///         print!("{}", String::from_utf8_lossy(&bytes));
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The task does not run, or its node cannot be reached.
    pub async fn exec(&self, task: &TaskAt, exec: Exec) -> Result<Program, Error> {
        let open = ExecOpen {
            task: Some(task.wire()),
            command: exec.command,
            terminal: exec.terminal.map(size),
            environment: exec.environment.into_iter().collect(),
        };
        // Each server that is asked gets a new stream.
        let latest = Mutex::new(None);
        let ask = |channel| {
            let (typed, queue) = mpsc::channel(TYPED_MAX);
            // There is room for the first message.
            let _ = typed.try_send(ExecInput { message: Some(Typed::Open(open.clone())) });
            *latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(typed);
            async move { VisitsClient::new(channel).exec(ReceiverStream::new(queue)).await }
        };
        let output = self.once(ask).await?;
        let typed = latest.into_inner().unwrap_or_else(PoisonError::into_inner);
        Ok(Program { output, typed: typed.expect("a server was asked") })
    }

    /// Lists or reads what a task and its run have written on the task's node. A path begins with `work`, `tmp` or `run`;
    /// the empty path lists these.
    ///
    /// # Errors
    /// There is no such task, or its node cannot be reached.
    pub async fn files(&self, task: &TaskAt, path: &str, depth: FileDepth) -> Result<Files, Error> {
        let request = ReadFilesRequest {
            task: Some(task.wire()),
            path: path.to_owned(),
            recursive: depth.recursive,
            data: depth.data,
        };
        Ok(Files(self.read(call!(VisitsClient::read_files, request)).await?))
    }

    /// What the running tasks of a run use now, or those of all runs that the caller sees.
    ///
    /// # Errors
    /// There is no such run, or no server answers.
    pub async fn usage(&self, run: Option<&RunRef>) -> Result<UsageReply, Error> {
        let request = UsageRequest {
            run: run.map(|run| run.run.clone()).unwrap_or_default(),
            tenant: run.map(|run| run.tenant.clone()).unwrap_or_default(),
            ..UsageRequest::default()
        };
        self.read(call!(VisitsClient::usage, request)).await
    }
}

impl Program {
    /// The next output; `None` when the program is over.
    ///
    /// # Errors
    /// The connection to the task's node broke.
    pub async fn next(&mut self) -> Result<Option<ProgramOutput>, Error> {
        loop {
            let output = self.output.message().await.map_err(|status| broken(&status))?;
            return Ok(match output.and_then(|output| output.message) {
                Some(Written::Begun(_)) => continue,
                Some(Written::Stdout(bytes)) => Some(ProgramOutput::Stdout(bytes.to_vec())),
                Some(Written::Stderr(bytes)) => Some(ProgramOutput::Stderr(bytes.to_vec())),
                Some(Written::ExitCode(code)) => Some(ProgramOutput::Exited(code)),
                None => None,
            });
        }
    }

    pub fn input(&self) -> ProgramInput {
        ProgramInput(self.typed.clone())
    }
}

impl ProgramInput {
    /// Gives the program bytes on its standard input, at most 64 KiB. Returns false when the program is over.
    pub async fn write(&self, bytes: Vec<u8>) -> bool {
        self.tell(Typed::Stdin(bytes.into())).await
    }

    /// Ends the program's standard input.
    pub async fn end(&self) -> bool {
        self.tell(Typed::End(EndOfInput {})).await
    }

    /// Tells the program that its terminal has this many rows and columns now.
    pub async fn resize(&self, rows: u16, columns: u16) -> bool {
        self.tell(Typed::Size(size((rows, columns)))).await
    }

    async fn tell(&self, message: Typed) -> bool {
        self.0.send(ExecInput { message: Some(message) }).await.is_ok()
    }
}

fn size((rows, columns): (u16, u16)) -> TerminalSize {
    TerminalSize { rows: rows.into(), columns: columns.into() }
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Program")
    }
}

/// What [`crate::Client::files`] returns, part by part.
pub struct Files(pub(super) Streaming<FilePart>);

/// An entry, or bytes of the file whose entry came last.
#[derive(Debug, Clone, PartialEq)]
pub enum FilePiece {
    Entry(FileEntry),
    Data(Vec<u8>),
}

/// How much [`crate::Client::files`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileDepth {
    /// Also what is below the directory.
    pub recursive: bool,
    /// Also what is in the files.
    pub data: bool,
}

impl Files {
    /// The next part; `None` at the end.
    ///
    /// # Errors
    /// There is no such file, or the connection to its node broke.
    pub async fn next(&mut self) -> Result<Option<FilePiece>, Error> {
        let part = self.0.message().await.map_err(|status| broken(&status))?;
        Ok(part.and_then(|part| part.part).map(|part| match part {
            Part::Entry(entry) => FilePiece::Entry(entry),
            Part::Data(bytes) => FilePiece::Data(bytes.to_vec()),
        }))
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Files")
    }
}
