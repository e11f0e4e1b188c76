//! Serves exec, file and usage requests for tasks. The leader sends each on the log stream, and the agent opens a call for it.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_executors::inspect::{ExecSpec, Frame, Inspector, Place, Size, Stream, Talk};
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::visit_answer::Message as Answer;
use berth_proto::agent::visit_error::Code;
use berth_proto::agent::visit_open::Purpose;
use berth_proto::agent::{Exec, Files, InputTaken, Measure, Measured, VisitAnswer, VisitError, VisitOpen};
use berth_proto::v1::exec_input::Message as Typed;
use berth_proto::v1::exec_output::Message as Written;
use berth_proto::v1::{self, ExecBegun, ExecInput, ExecOutput, FilePart, TerminalSize, Usage};
use berth_shim::cgroup::LiveUsage;
use berth_shim::progress::Progress;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use futures_util::StreamExt;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::ServerChannel;
use crate::clock::Now;
use crate::runtime::AgentHandle;
use crate::supervisor::Located;
use crate::task_files::{self, Places};

/// The most programs of visitors at a time.
const VISITS_MAX: usize = 64;
/// The most visitors at a time who look at files, and as many more who look at what tasks use.
const LOOKS_MAX: usize = 16;
/// How long a visit may take to end its program after the visitor has left.
const LEAVING: Duration = Duration::from_secs(10);
/// How many tasks are measured at the same time.
const MEASURED_AT_ONCE: usize = 8;
/// The most messages of a visit that wait to be sent, and the most that wait for the program.
const QUEUE: usize = 16;

/// What the agent needs to receive visitors. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct InspectHandler {
    pub(crate) handle: AgentHandle,
    pub(crate) hosts: BTreeMap<ExecutorKind, Arc<dyn Inspector>>,
    /// The directory that holds the directories of runs.
    pub(crate) run_dirs: PathBuf,
    room: Arc<Semaphore>,
    room_for_files: Arc<Semaphore>,
    room_for_measures: Arc<Semaphore>,
}

type Answers = mpsc::Sender<VisitAnswer>;

impl InspectHandler {
    pub(crate) fn new(
        handle: AgentHandle,
        hosts: BTreeMap<ExecutorKind, Arc<dyn Inspector>>,
        run_dirs: PathBuf,
    ) -> InspectHandler {
        let room = |size| Arc::new(Semaphore::new(size));
        let (room, room_for_files, room_for_measures) = (room(VISITS_MAX), room(LOOKS_MAX), room(LOOKS_MAX));
        InspectHandler { handle, hosts, run_dirs, room, room_for_files, room_for_measures }
    }

    /// Receives one visitor, until one of both sides has had enough.
    pub(crate) async fn receive(self, line: ServerChannel, open: VisitOpen) {
        let (answers, queue) = mpsc::channel(QUEUE);
        // There is room for the first message.
        let _ = answers.try_send(VisitAnswer { message: Some(Answer::Visit(open.visit)) });
        let mut typed = match AgentsClient::new(line).visit(ReceiverStream::new(queue)).await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                return tracing::debug!(code = ?status.code(), reason = status.message(), "a visitor is gone");
            }
        };
        let room = match open.purpose {
            Some(Purpose::Files(_)) => &self.room_for_files,
            Some(Purpose::Measure(_)) => &self.room_for_measures,
            Some(Purpose::Exec(_)) | None => &self.room,
        };
        let refused = match Arc::clone(room).try_acquire_owned() {
            Err(_) => Err(unable("the node has as many visitors as it can receive".to_owned())),
            Ok(_room) => match open.purpose {
                Some(Purpose::Exec(exec)) => self.exec(exec, &mut typed, &answers).await,
                Some(Purpose::Files(files)) => self.show_files(files, &answers).await,
                Some(Purpose::Measure(measure)) => self.measure(measure, &answers).await,
                None => Err(unable("this agent is too old for that".to_owned())),
            },
        };
        if let Err(error) = refused {
            let _ = answers.send(VisitAnswer { message: Some(Answer::Error(error)) }).await;
        }
        // The server ends the call when it has read everything. If this side did, answers on their way would be lost.
        drop(answers);
        while let Ok(Some(_)) = typed.message().await {}
    }

    /// The place of an attempt that runs, and who receives its visitors.
    async fn running(&self, attempt: u64) -> Result<(Located, Arc<dyn Inspector>), VisitError> {
        let located = self.handle.locate(AttemptHandle(attempt)).await.filter(|located| !located.over);
        let error =
            || VisitError { code: Code::NotRunning.into(), message: "the task does not run now".to_owned() };
        let located = located.ok_or_else(error)?;
        let host = self.hosts.get(&located.kind).cloned();
        let host = host.ok_or_else(|| unable("tasks of this kind take no visitors".to_owned()))?;
        Ok((located, host))
    }

    async fn exec(
        &self,
        exec: Exec,
        typed: &mut Streaming<ExecInput>,
        answers: &Answers,
    ) -> Result<(), VisitError> {
        let (located, host) = self.running(exec.attempt).await?;
        let open = exec.open.unwrap_or_default();
        let order = ExecSpec {
            command: open.command,
            environment: open.environment.into_iter().collect(),
            terminal: open.terminal.map(size),
        };
        if order.command.first().is_none_or(String::is_empty) {
            return Err(unable("the command is empty".to_owned()));
        }
        tracing::info!(
            attempt = located.name,
            program = order.command[0],
            "a visitor runs a program beside a task"
        );
        let ((to_program, input), (output, mut from_program)) = (mpsc::channel(QUEUE), mpsc::channel(QUEUE));
        let place = Place { name: &located.name, dir: &located.dir };
        let mut program = JoinSet::new();
        program.spawn(host.exec(place, order, Talk { input, output }));
        let telling = async {
            while let Some(frame) = from_program.recv().await {
                let Some(answer) = written(frame) else { continue };
                if answers.send(VisitAnswer { message: Some(answer) }).await.is_err() {
                    return;
                }
            }
        };
        // The output ends with the program.
        tokio::select! {
            () = telling => {}
            () = give_input(typed, to_program, answers) => {}
            () = answers.closed() => {}
        }
        // If the visitor has left, the program sees it from this, and is ended.
        drop(from_program);
        let _ = timeout(LEAVING, program.join_next()).await;
        Ok(())
    }

    async fn show_files(&self, files: Files, answers: &Answers) -> Result<(), VisitError> {
        let wanted = files.wanted.unwrap_or_default();
        let located = self.handle.locate(AttemptHandle(files.attempt)).await;
        let gone = || VisitError {
            code: Code::NoFile.into(),
            message: "the node has deleted the files of this task with its logs".to_owned(),
        };
        let located = located.ok_or_else(gone)?;
        let name = PathBuf::from(&files.run_dir);
        if name.components().count() != 1 || name.file_name().is_none() {
            return Err(unable("the run's directory has no valid name".to_owned()));
        }
        let places = Places { attempt: located.dir, run: self.run_dirs.join(name) };
        let answers = answers.clone();
        // A directory on a mount that does not answer keeps one thread waiting.
        let shown = tokio::task::spawn_blocking(move || {
            task_files::show(&places, &wanted, |part| {
                let answer = Answer::File(FilePart { part: Some(part) });
                answers.blocking_send(VisitAnswer { message: Some(answer) }).is_ok()
            })
        });
        match shown.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(VisitError { code: Code::NoFile.into(), message: error.to_string() }),
            Err(_) => Err(unable("the files cannot be read".to_owned())),
        }
    }

    async fn measure(&self, measure: Measure, answers: &Answers) -> Result<(), VisitError> {
        let measured = futures_util::stream::iter(measure.attempts).map(|attempt| async move {
            let (located, host) = self.running(attempt).await.ok()?;
            let used = host.usage(Place { name: &located.name, dir: &located.dir }).await;
            // A small file that was written lately.
            let said = Progress::of_attempt(&located.dir).map(progress);
            Some(Measured { attempt, usage: used.map(usage), progress: said })
        });
        let mut measured = pin!(measured.buffer_unordered(MEASURED_AT_ONCE));
        while let Some(one) = measured.next().await {
            let Some(one) = one else { continue };
            if answers.send(VisitAnswer { message: Some(Answer::Measured(one)) }).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// Gives the program what comes from the visitor, until the visitor is gone. A visitor who only has nothing more to type says
/// so. The server sends no more than [`QUEUE`] messages that the program has not taken, so this always reads on.
async fn give_input(typed: &mut Streaming<ExecInput>, program: mpsc::Sender<Frame>, answers: &Answers) {
    let mut waiting = VecDeque::new();
    loop {
        tokio::select! {
            message = typed.message() => {
                let Ok(Some(ExecInput { message: Some(message) })) = message else { return };
                waiting.push_back(match message {
                    Typed::Stdin(bytes) => Frame::Input(bytes.to_vec()),
                    Typed::End(_) => Frame::EndOfInput,
                    Typed::Size(new) => Frame::Size(size(new)),
                    // The server has taken it.
                    Typed::Open(_) => continue,
                });
            }
            // A program that is over needs no input, but what it wrote may still be on its way.
            Ok(place) = program.reserve(), if !waiting.is_empty() => {
                if let Some(frame) = waiting.pop_front() {
                    place.send(frame);
                }
                let taken = VisitAnswer { message: Some(Answer::Taken(InputTaken {})) };
                if answers.send(taken).await.is_err() {
                    return;
                }
            }
        }
    }
}

fn written(frame: Frame) -> Option<Answer> {
    let message = match frame {
        Frame::Begun => Written::Begun(ExecBegun {}),
        Frame::Output(Stream::Stdout, bytes) => Written::Stdout(bytes.into()),
        Frame::Output(Stream::Stderr, bytes) => Written::Stderr(bytes.into()),
        Frame::Ended(code) => Written::ExitCode(code),
        Frame::Failed(message) => {
            return Some(Answer::Error(VisitError { code: Code::NotRunning.into(), message }));
        }
        Frame::Order(_) | Frame::Input(_) | Frame::EndOfInput | Frame::Size(_) => return None,
    };
    Some(Answer::Exec(ExecOutput { message: Some(message) }))
}

fn size(wire: TerminalSize) -> Size {
    let number = |value| u16::try_from(value).unwrap_or(u16::MAX);
    Size { rows: number(wire.rows), columns: number(wire.columns) }
}

fn usage(used: LiveUsage) -> Usage {
    Usage {
        time_ms: Now::read().wall.0,
        cpu_ms: used.usage.cpu_us / 1000,
        throttled_ms: used.throttled_us / 1000,
        memory_bytes: used.usage.memory,
        memory_peak_bytes: used.usage.memory_peak,
        processes: used.usage.pids,
        read_bytes: used.io.map(|(read, _)| read),
        written_bytes: used.io.map(|(_, written)| written),
    }
}

fn progress(said: Progress) -> v1::Progress {
    v1::Progress {
        done: said.done,
        total: said.total,
        unit: said.unit,
        note: said.note,
        metrics: said.metrics.into_iter().collect(),
        per_1000_s: said.per_1000_s,
        changed_ms: Some(said.changed_ms),
    }
}

fn unable(message: String) -> VisitError {
    VisitError { code: Code::Unable.into(), message }
}
