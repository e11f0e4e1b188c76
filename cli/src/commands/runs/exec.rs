//! `berth exec`: runs a command inside a running task, relays its input and output, and exits with its code.

use std::io::{self, IsTerminal, Read, Write};
use std::thread;

use berth_client::{AttemptRef, Exec as ExecOptions, ProcessInput, ProcessOutput};
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::task_name;
use crate::commands::runs::run::{Named, RunArg};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::terminal::{self, ModeGuard};
use crate::session::Session;

/// Size of each read from stdin.
const INPUT_CHUNK_BYTES: usize = 32 << 10;
/// Capacity of the queue of stdin chunks waiting to be sent.
const INPUT_QUEUE_LEN: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct Exec {
    #[command(flatten)]
    run: RunArg,
    /// Task name; optional if the run has only one task
    task: Option<String>,
    /// Index of the task in its array [default: 0]
    #[arg(long)]
    index: Option<u32>,
    /// Do not allocate a pseudo-terminal, even if stdin is a terminal
    #[arg(long)]
    no_terminal: bool,
    /// Command and arguments [default: sh]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Exec {
    pub(crate) async fn run(mut self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let interactive = !self.no_terminal && io::stdin().is_terminal() && io::stdout().is_terminal();
        let command = if self.command.is_empty() { vec!["sh".to_owned()] } else { self.command };

        let mut environment = Vec::new();
        if interactive && let Ok(term) = std::env::var("TERM") {
            environment.push(("TERM".to_owned(), term));
        }
        let request = ExecOptions { command, terminal: interactive.then(terminal::size), environment };

        // For a service, `--index` selects an instance instead of a task of an array.
        let mut named = self.run.resolve(&client).await?;
        if let Named::Service(selection) = &mut named
            && selection.index.is_none()
        {
            selection.index = self.index.take();
            if interactive {
                session.output.info(&format!("using instance {}", selection.choose()?.name));
            }
        }

        let run = named.into_run(&client).await?.id;
        let (task, index) = task_name::resolve(&client, &run, self.task.as_deref(), self.index).await?;
        let task = AttemptRef { index: index.unwrap_or(0), ..AttemptRef::new(run, task.unwrap_or_default()) };

        let mut program = client.exec(&task, request).await?;

        // In raw mode, keys such as Ctrl-C go to the remote terminal. Dropping the guard restores the local
        // one.
        let _raw = interactive.then(ModeGuard::raw).transpose()?;

        let input_loop = forward_input(program.input());
        let output_loop = async {
            loop {
                match program.next().await? {
                    Some(ProcessOutput::Stdout(bytes)) => session.output.raw(&bytes)?,
                    Some(ProcessOutput::Stderr(bytes)) => io::stderr().lock().write_all(&bytes)?,
                    Some(ProcessOutput::Exited(code)) => {
                        return Ok(Exit::Program(u8::try_from(code).unwrap_or(1)));
                    }
                    None => {
                        return Err(Failure::new(
                            Exit::Unavailable,
                            None,
                            "the stream closed before the command reported its exit status",
                        ));
                    }
                }
            }
        };

        tokio::select! {
            ended = output_loop => ended,
            failed = input_loop => Err(failed),
        }
    }
}

/// Forwards stdin and terminal size changes to the command. Returns only on failure.
async fn forward_input(program: ProcessInput) -> Failure {
    let mut resized = match signal(SignalKind::window_change()) {
        Ok(resized) => resized,
        Err(error) => return error.into(),
    };

    let (sender, mut chunks) = mpsc::channel(INPUT_QUEUE_LEN);
    // A blocking read from stdin cannot be cancelled, so it runs on its own thread, outside the runtime.
    thread::spawn(move || {
        let mut input = io::stdin().lock();
        let mut bytes = vec![0; INPUT_CHUNK_BYTES];
        while let Ok(count @ 1..) = input.read(&mut bytes) {
            if sender.blocking_send(bytes[..count].to_vec()).is_err() {
                return;
            }
        }
    });

    let mut open = true;
    loop {
        tokio::select! {
            chunk = chunks.recv(), if open => match chunk {
                Some(bytes) => drop(program.write(bytes).await),
                None => {
                    open = false;
                    program.end().await;
                }
            },
            _ = resized.recv() => {
                let (rows, columns) = terminal::size();
                program.resize(rows, columns).await;
            }
        }
    }
}
