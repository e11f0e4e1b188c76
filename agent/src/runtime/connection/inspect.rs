//! Serves exec, file, usage and metrics requests for tasks. The leader sends each request on the log stream, and the
//! agent opens a dedicated RPC for it.
//!
//! Servers never dial agents, which is why the agent has to call back. The roles on that RPC are therefore
//! reversed: the agent sends the answers, and receives an exec session's input. Its first frame carries the
//! request's ID, by which the server finds the waiting client.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_executors::inspect::{AttemptRef, ExecChannels, ExecSpec, Frame, Inspector, Resize, Stream};
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::inspection_error::Code;
use berth_proto::agent::inspection_frame::Message as Answer;
use berth_proto::agent::inspection_open::Purpose;
use berth_proto::agent::{
    Exec, Files, InputAck, InspectionError, InspectionFrame, InspectionOpen, Measure, Measurement,
};
use berth_proto::time;
use berth_proto::v1::exec_input::Message as Typed;
use berth_proto::v1::exec_output::Message as Written;
use berth_proto::v1::{self, ExecInput, ExecOutput, ExecStarted, FilePart, TerminalSize, Usage};
use berth_shim::cgroup::LiveUsage;
use berth_shim::progress::Progress;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::clock::Now;
use crate::disk::task_files::{self, Roots};
use crate::servers::ServerChannel;
use crate::services::Monitors;
use crate::supervisor::AttemptLocation;
use crate::supervisor::handle::AgentHandle;
use slots::Slots;

mod slots;

/// Maximum number of concurrent exec sessions. A tenant gets at most half of this and of the next limit.
const MAX_EXECS: usize = 128;
/// Maximum number of concurrent file requests. Usage requests and scrapes have separate limits of the same size.
const MAX_READS: usize = 32;
/// Time allowed for terminating the process after the client disconnects.
const EXEC_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of tasks whose usage is read concurrently.
const USAGE_CONCURRENCY: usize = 8;
/// Replaces the progress note of a task that is frozen although its node can be asked about it.
const FROZEN_NOTE: &str =
    "frozen, because its node has not recorded contact with the servers; see `berth node list`";
/// Capacity of a request's send queue and of its process's input queue.
const QUEUE_CAPACITY: usize = 16;

/// Handles requests to inspect a task: exec sessions, file reads and resource usage. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct InspectHandler {
    pub(crate) handle: AgentHandle,
    pub(crate) inspectors: BTreeMap<ExecutorKind, Arc<dyn Inspector>>,
    /// The parent of all run directories.
    pub(crate) run_dirs: PathBuf,
    execs: Slots,
    file_reads: Slots,
    usage_reads: Slots,
    scrapes: Slots,
    monitors: Monitors,
}

type ResponseSender = mpsc::Sender<InspectionFrame>;

impl InspectHandler {
    pub(crate) fn new(
        handle: AgentHandle,
        inspectors: BTreeMap<ExecutorKind, Arc<dyn Inspector>>,
        run_dirs: PathBuf,
        monitors: Monitors,
    ) -> InspectHandler {
        let [execs, file_reads, usage_reads, scrapes] =
            [MAX_EXECS, MAX_READS, MAX_READS, MAX_READS].map(Slots::new);
        InspectHandler { handle, inspectors, run_dirs, execs, file_reads, usage_reads, scrapes, monitors }
    }

    /// Serves one request until either side closes it.
    pub(crate) async fn serve(self, server: ServerChannel, open: InspectionOpen) {
        let (responses, queue) = mpsc::channel(QUEUE_CAPACITY);
        // The queue is empty, so this cannot fail.
        let _ = responses.try_send(InspectionFrame { message: Some(Answer::Inspection(open.inspection)) });
        let mut inputs = match AgentsClient::new(server).inspect(ReceiverStream::new(queue)).await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                return tracing::debug!(code = ?status.code(), reason = status.message(), "the inspection client disconnected");
            }
        };

        let (slots, tenant) = match &open.purpose {
            Some(Purpose::Exec(exec)) => (&self.execs, self.tenant_of(exec.attempt).await),
            Some(Purpose::Files(files)) => (&self.file_reads, self.tenant_of(files.attempt).await),
            Some(Purpose::Scrape(scrape)) => (&self.scrapes, self.tenant_of(scrape.attempt).await),
            // Usage requests are short, and can cover several tenants.
            Some(Purpose::Measure(_)) | None => (&self.usage_reads, String::new()),
        };

        let result = match slots.take(tenant) {
            None => Err(unavailable(
                "too many concurrent exec, file, usage or metrics requests on the node".to_owned(),
            )),
            Some(_slot) => match open.purpose {
                Some(Purpose::Exec(exec)) => self.exec(exec, &mut inputs, &responses).await,
                Some(Purpose::Files(files)) => self.read_files(files, &responses).await,
                Some(Purpose::Measure(measure)) => self.measure(measure, &responses).await,
                Some(Purpose::Scrape(scrape)) => self.scrape(scrape.attempt, &responses).await,
                None => Err(unavailable("the node's agent is too old for this request".to_owned())),
            },
        };
        if let Err(error) = result {
            let _ = responses.send(InspectionFrame { message: Some(Answer::Error(error)) }).await;
        }

        // Wait for the server to close the RPC once it has read everything. Closing it here would lose
        // responses in flight.
        drop(responses);
        while let Ok(Some(_)) = inputs.message().await {}
    }

    /// Returns the tenant of an attempt, or an empty name if the attempt is unknown.
    async fn tenant_of(&self, attempt: u64) -> String {
        self.handle.locate(AttemptHandle(attempt)).await.map(|location| location.tenant).unwrap_or_default()
    }

    /// Returns the location and the inspector of a running attempt.
    async fn find_running(
        &self,
        attempt: u64,
    ) -> Result<(AttemptLocation, Arc<dyn Inspector>), InspectionError> {
        let location = self.handle.locate(AttemptHandle(attempt)).await;
        let Some(location) = location.filter(|location| !location.finished) else {
            return Err(not_running("the task is not running".to_owned()));
        };

        let Some(inspector) = self.inspectors.get(&location.kind).cloned() else {
            return Err(unavailable("this task's executor does not support inspection".to_owned()));
        };
        Ok((location, inspector))
    }

    async fn exec(
        &self,
        exec: Exec,
        inputs: &mut Streaming<ExecInput>,
        responses: &ResponseSender,
    ) -> Result<(), InspectionError> {
        let (location, inspector) = self.find_running(exec.attempt).await?;
        let open = exec.open.unwrap_or_default();
        let spec = ExecSpec {
            command: open.command,
            environment: open.environment.into_iter().collect(),
            terminal: open.terminal.map(size),
        };
        if spec.command.first().is_none_or(String::is_empty) {
            return Err(unavailable("the command is empty".to_owned()));
        }

        tracing::info!(attempt = location.name, program = spec.command[0], "executing a command in a task");
        let (to_process, input) = mpsc::channel(QUEUE_CAPACITY);
        let (output, mut from_process) = mpsc::channel(QUEUE_CAPACITY);
        let target = AttemptRef { name: &location.name, dir: &location.dir };
        let mut process = JoinSet::new();
        process.spawn(inspector.exec(target, spec, ExecChannels { input, output }));

        let forward_output = async {
            while let Some(frame) = from_process.recv().await {
                let Some(response) = to_response(frame) else { continue };
                if responses.send(InspectionFrame { message: Some(response) }).await.is_err() {
                    return;
                }
            }
        };
        // The output stream ends when the process exits.
        tokio::select! {
            () = forward_output => {}
            () = forward_input(inputs, to_process, responses) => {}
            () = responses.closed() => {}
        }

        // If the client has disconnected, dropping the receiver terminates the process.
        drop(from_process);
        let _ = timeout(EXEC_EXIT_TIMEOUT, process.join_next()).await;
        Ok(())
    }

    async fn read_files(&self, files: Files, responses: &ResponseSender) -> Result<(), InspectionError> {
        let wanted = files.request.unwrap_or_default();
        let location = self.handle.locate(AttemptHandle(files.attempt)).await;
        let deleted = || InspectionError {
            code: Code::NoFile.into(),
            message: "the node has already deleted this task's files and logs".to_owned(),
        };
        let location = location.ok_or_else(deleted)?;

        // Anything but a single name could lead out of the run directories.
        let name = PathBuf::from(&files.run_dir);
        if name.components().count() != 1 || name.file_name().is_none() {
            return Err(unavailable("invalid run directory name".to_owned()));
        }

        let roots = Roots { attempt: location.dir, run: self.run_dirs.join(name) };
        let responses = responses.clone();
        // Read on the blocking pool, so that a hung mount only ties up one thread.
        let sent = tokio::task::spawn_blocking(move || {
            task_files::serve(&roots, &wanted, |part| {
                let response = Answer::File(FilePart { part: Some(part) });
                responses.blocking_send(InspectionFrame { message: Some(response) }).is_ok()
            })
        });

        match sent.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(InspectionError { code: Code::NoFile.into(), message: error.to_string() }),
            Err(_) => Err(unavailable("cannot read the files".to_owned())),
        }
    }

    async fn scrape(&self, attempt: u64, responses: &ResponseSender) -> Result<(), InspectionError> {
        let Some(text) = self.monitors.scrape(AttemptHandle(attempt)).await else {
            return Err(not_running("the task is not a running service".to_owned()));
        };

        // This fails only if the client has left.
        let _ = responses.send(InspectionFrame { message: Some(Answer::Metrics(text)) }).await;
        Ok(())
    }

    async fn measure(&self, measure: Measure, responses: &ResponseSender) -> Result<(), InspectionError> {
        let measured = futures_util::stream::iter(measure.attempts).map(|attempt| async move {
            let (location, inspector) = self.find_running(attempt).await.ok()?;
            let running = || AttemptRef { name: &location.name, dir: &location.dir };
            let used = inspector.usage(running()).await;

            // Blocking is acceptable here: the files are small, and are in memory or were written recently.
            let mut reported = match Progress::load(&location.dir) {
                Ok(reported) => reported.map(progress),
                Err(error) => Some(progress(Progress { note: error.to_string(), ..Progress::default() })),
            };
            if matches!(inspector.is_frozen(running()), Ok(true)) {
                FROZEN_NOTE.clone_into(&mut reported.get_or_insert_default().note);
            }
            Some(Measurement { attempt, usage: used.map(usage), progress: reported })
        });

        let mut measured = pin!(measured.buffer_unordered(USAGE_CONCURRENCY));
        while let Some(one) = measured.next().await {
            let Some(one) = one else { continue };
            if responses.send(InspectionFrame { message: Some(Answer::Measurement(one)) }).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// Forwards client input to the process until the client disconnects. The end of input is signaled by an
/// explicit message. The server keeps at most [`QUEUE_CAPACITY`] unacknowledged messages in flight, so this
/// function never has to stop reading.
async fn forward_input(
    inputs: &mut Streaming<ExecInput>,
    process: mpsc::Sender<Frame>,
    responses: &ResponseSender,
) {
    let mut waiting = VecDeque::new();
    loop {
        tokio::select! {
            message = inputs.message() => {
                let Ok(Some(ExecInput { message: Some(message) })) = message else { return };
                waiting.push_back(match message {
                    Typed::Stdin(bytes) => Frame::Input(bytes.to_vec()),
                    Typed::End(_) => Frame::EndOfInput,
                    Typed::Size(new) => Frame::Resize(size(new)),
                    // The server has already handled the `Open` message.
                    Typed::Open(_) => continue,
                });
            }
            // Keep going even if the process has exited, because its output may still be in flight.
            Ok(permit) = process.reserve(), if !waiting.is_empty() => {
                if let Some(frame) = waiting.pop_front() {
                    permit.send(frame);
                }
                let ack = InspectionFrame { message: Some(Answer::InputAck(InputAck {})) };
                if responses.send(ack).await.is_err() {
                    return;
                }
            }
        }
    }
}

fn to_response(frame: Frame) -> Option<Answer> {
    let message = match frame {
        Frame::Started => Written::Started(ExecStarted {}),
        Frame::Output(Stream::Stdout, bytes) => Written::Stdout(bytes.into()),
        Frame::Output(Stream::Stderr, bytes) => Written::Stderr(bytes.into()),
        Frame::Exited(code) => Written::ExitCode(code),
        Frame::Failed(message) => {
            return Some(Answer::Error(not_running(message)));
        }
        Frame::Spec(_) | Frame::Input(_) | Frame::EndOfInput | Frame::Resize(_) => return None,
    };
    Some(Answer::Exec(ExecOutput { message: Some(message) }))
}

fn size(wire: TerminalSize) -> Resize {
    let number = |value| u16::try_from(value).unwrap_or(u16::MAX);
    Resize { rows: number(wire.rows), columns: number(wire.columns) }
}

fn usage(used: LiveUsage) -> Usage {
    Usage {
        time: Some(time::timestamp(Now::read().wall.0)),
        cpu: Some(time::duration(used.usage.cpu_us / 1000)),
        throttled: Some(time::duration(used.throttled_us / 1000)),
        memory_bytes: used.usage.memory,
        memory_peak_bytes: used.usage.memory_peak,
        processes: used.usage.pids,
        read_bytes: used.io.map(|(read, _)| read),
        written_bytes: used.io.map(|(_, written)| written),
    }
}

fn progress(reported: Progress) -> v1::Progress {
    v1::Progress {
        done: reported.done,
        total: reported.total,
        unit: reported.unit,
        note: reported.note,
        metrics: reported.metrics.into_iter().collect(),
        per_1000_s: reported.per_1000_s,
        changed_at: Some(time::timestamp(reported.changed_ms)),
    }
}

fn unavailable(message: String) -> InspectionError {
    InspectionError { code: Code::Unable.into(), message }
}

fn not_running(message: String) -> InspectionError {
    InspectionError { code: Code::NotRunning.into(), message }
}
