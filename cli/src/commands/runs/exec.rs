//! `berth exec`

use std::io::{self, IsTerminal, Read, Write};
use std::thread;

use berth_client::{Exec as Wanted, ProgramInput, ProgramOutput, TaskAt};
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::commands::runs::run::NamedRun;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::terminal::{self, Mode};
use crate::session::Session;

/// How many bytes are read from the standard input at a time.
const INPUT_BYTES: usize = 32 << 10;
/// The most pieces of input that wait to be sent.
const INPUT_QUEUED: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct Exec {
    #[command(flatten)]
    run: NamedRun,
    /// The task; may be left out if the run has only one
    task: Option<String>,
    /// The index in an array
    #[arg(long, default_value_t = 0)]
    index: u32,
    /// Do not give the program a terminal, even if this is one
    #[arg(long)]
    no_terminal: bool,
    /// The program and its arguments [default: sh]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Exec {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let interactive = !self.no_terminal && io::stdin().is_terminal() && io::stdout().is_terminal();
        let command = if self.command.is_empty() { vec!["sh".to_owned()] } else { self.command };
        let term = std::env::var("TERM").ok().filter(|_| interactive);
        let wanted = Wanted {
            command,
            terminal: interactive.then(terminal::size),
            environment: term.map(|term| ("TERM".to_owned(), term)).into_iter().collect(),
        };
        let run = self.run.find(&client).await?.id;
        let task = TaskAt { index: self.index, ..TaskAt::of(run, self.task.unwrap_or_default()) };
        let mut program = client.exec(&task, wanted).await?;
        let _raw = interactive.then(Mode::raw).transpose()?;
        let typing = type_to(program.input());
        let writing = async {
            loop {
                match program.next().await? {
                    Some(ProgramOutput::Stdout(bytes)) => session.output.raw(&bytes)?,
                    Some(ProgramOutput::Stderr(bytes)) => io::stderr().lock().write_all(&bytes)?,
                    Some(ProgramOutput::Exited(code)) => {
                        return Ok(Exit::Program(u8::try_from(code).unwrap_or(1)));
                    }
                    None => {
                        return Err(Failure::new(Exit::Unavailable, None, "the program's end is not known"));
                    }
                }
            }
        };
        tokio::select! {
            ended = writing => ended,
            failed = typing => Err(failed),
        }
    }
}

/// Passes on what the person types, and the size of the terminal. Returns only when that is not possible.
async fn type_to(program: ProgramInput) -> Failure {
    let mut resized = match signal(SignalKind::window_change()) {
        Ok(resized) => resized,
        Err(error) => return error.into(),
    };
    let (typed, mut pieces) = mpsc::channel(INPUT_QUEUED);
    // A read of the standard input cannot be given up, so it must not belong to the runtime.
    thread::spawn(move || {
        let mut input = io::stdin().lock();
        let mut bytes = vec![0; INPUT_BYTES];
        while let Ok(count @ 1..) = input.read(&mut bytes) {
            if typed.blocking_send(bytes[..count].to_vec()).is_err() {
                return;
            }
        }
    });
    let mut open = true;
    loop {
        tokio::select! {
            piece = pieces.recv(), if open => match piece {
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
