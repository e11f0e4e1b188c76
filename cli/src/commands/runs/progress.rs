//! `berth progress`: a task says how far it is.

use std::os::unix::net::UnixDatagram;

use berth_shim::progress::Said;
use clap::Args;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// Names the socket at which a task is heard.
const SOCKET: &str = "BERTH_SOCK";

#[derive(Debug, Args)]
#[command(
    after_help = "Where there is no `berth`, as in most images, a task writes a line to its output instead:\n  \
                        echo \"::berth progress 42/100 loading orders::\""
)]
pub(crate) struct Progress {
    /// How much is done, and of how much: `42/100`, `42%` or `42`
    done: String,
    /// What the task does now
    #[arg(default_value = "")]
    note: String,
    /// What is counted, such as rows; bytes are shown as sizes
    #[arg(long)]
    unit: Option<String>,
    /// A figure of the task's own, which people see beside it; repeat it for several
    #[arg(long, value_name = "NAME=VALUE", value_parser = metric)]
    metric: Vec<(String, String)>,
}

fn metric(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write it as NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Progress {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let said = Said::from_words(&format!("{} {}", self.done, self.note)).map_err(Failure::usage)?;
        let line = said.with(self.unit, self.metric).to_json();
        let told = std::env::var_os(SOCKET).is_some_and(|socket| {
            UnixDatagram::unbound().and_then(|sender| sender.send_to(line.as_bytes(), socket)).is_ok()
        });
        if !told {
            // It is found in the output of the task.
            session.output.raw(format!("::berth progress {line}::\n").as_bytes())?;
        }
        Ok(Exit::Ok)
    }
}
