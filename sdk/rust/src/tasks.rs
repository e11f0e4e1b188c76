//! Inspects a task on its node: reads its resource usage and files, and executes commands in its sandbox.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use berth_api::v1::exec_input::Message as InputMessage;
use berth_api::v1::exec_output::Message as OutputMessage;
use berth_api::v1::file_part::Part;
use berth_api::v1::tasks_client::TasksClient;
use berth_api::v1::{
    EndOfInput, ExecInput, ExecOpen, ExecOutput, FileEntry, FilePart, ReadFilesRequest, TaskRef,
    TerminalSize, UsageReply, UsageRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::client::status::stream_error;
use crate::client::{Client, call};
use crate::error::Error;
use crate::runs::RunRef;

/// Maximum number of queued input messages for a process.
const INPUT_QUEUE_MAX: usize = 16;

/// Identifies one attempt of a task.
///
/// ```
/// use berth_client::AttemptRef;
///
/// let third = AttemptRef { index: 2, ..AttemptRef::new("3kd9", "count") };
/// assert_eq!(third.attempt, None);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptRef {
    pub run: RunRef,
    /// The task name. May be empty if the run has only one task.
    pub task: String,
    /// The task's index in its array.
    pub index: u32,
    /// The 1-based attempt number, or `None` for the latest.
    pub attempt: Option<u32>,
}

/// A command to execute in a running task's sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exec {
    /// The executable and its arguments.
    pub command: Vec<String>,
    /// Terminal size as (rows, columns), or `None` to run without a terminal.
    pub terminal: Option<(u16, u16)>,
    /// Environment variables to set in addition to the task's own.
    pub environment: Vec<(String, String)>,
}

/// A process started by [`Client::exec`]. Dropping this handle terminates it.
pub struct Process {
    output: Streaming<ExecOutput>,
    input: mpsc::Sender<ExecInput>,
}

/// Output from a [`Process`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessOutput {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    /// The process exited with this code. This is the last item.
    Exited(i32),
}

/// The input side of a [`Process`]. Use it concurrently with reading the output, because the process may not
/// accept input until its output is read.
#[derive(Debug, Clone)]
pub struct ProcessInput(mpsc::Sender<ExecInput>);

impl AttemptRef {
    /// Selects the latest attempt at index 0.
    pub fn new(run: impl Into<RunRef>, task: impl Into<String>) -> AttemptRef {
        AttemptRef { run: run.into(), task: task.into(), index: 0, attempt: None }
    }

    pub(crate) fn wire(&self) -> TaskRef {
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
    /// Executes a command in a running task's sandbox, with the task's user, files, network and resource
    /// limits.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), berth_client::Error> {
    /// use berth_client::{Exec, ProcessOutput, AttemptRef};
    ///
    /// let exec = Exec { command: vec!["ps".into(), "aux".into()], ..Exec::default() };
    /// let mut program = client.exec(&AttemptRef::new("3kd9", "load"), exec).await?;
    /// while let Some(output) = program.next().await? {
    ///     if let ProcessOutput::Stdout(bytes) = output {
    ///         print!("{}", String::from_utf8_lossy(&bytes));
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an error if the task is not running, or its node is unreachable.
    pub async fn exec(&self, task: &AttemptRef, exec: Exec) -> Result<Process, Error> {
        let open = ExecOpen {
            task: Some(task.wire()),
            command: exec.command,
            terminal: exec.terminal.map(|(rows, columns)| size(rows, columns)),
            environment: exec.environment.into_iter().collect(),
        };

        // Each connection attempt needs a new input stream, so keep the sender of the latest one.
        let latest = Mutex::new(None);
        let connect = |channel| {
            let (input, queue) = mpsc::channel(INPUT_QUEUE_MAX);
            // The new channel always has capacity for the first message.
            let _ = input.try_send(ExecInput { message: Some(InputMessage::Open(open.clone())) });
            *latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(input);
            async move { TasksClient::new(channel).exec(ReceiverStream::new(queue)).await }
        };

        let output = self.send_once(connect).await?;
        let input = latest.into_inner().unwrap_or_else(PoisonError::into_inner);
        Ok(Process { output, input: input.expect("at least one attempt was made") })
    }

    /// Lists or reads the files that a task and its run wrote on the node. Paths start with `work`, `tmp` or
    /// `run`. An empty path lists these roots.
    ///
    /// # Errors
    /// Returns an error if the task does not exist, or its node is unreachable.
    pub async fn files(&self, task: &AttemptRef, path: &str, options: FileOptions) -> Result<Files, Error> {
        let request = ReadFilesRequest {
            task: Some(task.wire()),
            path: path.to_owned(),
            recursive: options.recursive,
            data: options.data,
        };
        Ok(Files(self.read(call!(TasksClient::read_files, request)).await?))
    }

    /// Returns the current resource usage of a run's running tasks, or of all visible runs.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the run does not exist.
    pub async fn usage(&self, run: Option<&RunRef>) -> Result<UsageReply, Error> {
        let request = UsageRequest {
            run: run.map(|run| run.run.clone()).unwrap_or_default(),
            tenant: run.map(|run| run.tenant.clone()).unwrap_or_default(),
            ..UsageRequest::default()
        };
        self.read(call!(TasksClient::usage, request)).await
    }
}

impl Process {
    /// Returns the next output, or `None` once the process has exited.
    ///
    /// # Errors
    /// Returns an error if the connection to the task's node was lost.
    pub async fn next(&mut self) -> Result<Option<ProcessOutput>, Error> {
        loop {
            let output = self.output.message().await.map_err(|status| stream_error(&status))?;
            match output.and_then(|output| output.message) {
                Some(OutputMessage::Started(_)) => {}
                Some(OutputMessage::Stdout(bytes)) => return Ok(Some(ProcessOutput::Stdout(bytes.to_vec()))),
                Some(OutputMessage::Stderr(bytes)) => return Ok(Some(ProcessOutput::Stderr(bytes.to_vec()))),
                Some(OutputMessage::ExitCode(code)) => return Ok(Some(ProcessOutput::Exited(code))),
                None => return Ok(None),
            }
        }
    }

    pub fn input(&self) -> ProcessInput {
        ProcessInput(self.input.clone())
    }
}

impl ProcessInput {
    /// Writes at most 64 KiB to standard input. Returns false if the process has exited.
    pub async fn write(&self, bytes: Vec<u8>) -> bool {
        self.send(InputMessage::Stdin(bytes.into())).await
    }

    /// Closes standard input.
    pub async fn end(&self) -> bool {
        self.send(InputMessage::End(EndOfInput {})).await
    }

    /// Resizes the process's terminal.
    pub async fn resize(&self, rows: u16, columns: u16) -> bool {
        self.send(InputMessage::Size(size(rows, columns))).await
    }

    async fn send(&self, message: InputMessage) -> bool {
        self.0.send(ExecInput { message: Some(message) }).await.is_ok()
    }
}

fn size(rows: u16, columns: u16) -> TerminalSize {
    TerminalSize { rows: rows.into(), columns: columns.into() }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Process")
    }
}

/// The streamed result of [`crate::Client::files`].
pub struct Files(pub(super) Streaming<FilePart>);

/// A directory entry, or a chunk of the contents of the file named by the preceding entry.
#[derive(Debug, Clone, PartialEq)]
pub enum FileItem {
    Entry(FileEntry),
    Data(Vec<u8>),
}

/// Options for [`crate::Client::files`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileOptions {
    /// Includes subdirectories recursively.
    pub recursive: bool,
    /// Includes file contents.
    pub data: bool,
}

impl Files {
    /// Returns the next item, or `None` at the end.
    ///
    /// # Errors
    /// Returns an error if the file does not exist, or the connection to its node was lost.
    pub async fn next(&mut self) -> Result<Option<FileItem>, Error> {
        let part = self.0.message().await.map_err(|status| stream_error(&status))?;
        Ok(part.and_then(|part| part.part).map(|part| match part {
            Part::Entry(entry) => FileItem::Entry(entry),
            Part::Data(bytes) => FileItem::Data(bytes.to_vec()),
        }))
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Files")
    }
}
