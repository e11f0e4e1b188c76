//! `berth run output`

use std::io::{self, IsTerminal};

use berth_client::api::TaskView;
use berth_client::{Client, TaskFilter};
use berth_types::model::Outputs;
use clap::Args;
use serde_json::json;

use super::RunArg;
use crate::commands::runs::task_name;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct Output {
    #[command(flatten)]
    run: RunArg,
    /// Task name
    #[arg(long)]
    task: String,
    /// Index of the task in its array [default: all]
    #[arg(long)]
    index: Option<u32>,
    /// The output's key
    #[arg(long)]
    key: String,
    /// Print the contents of the file at this zero-based position among the values
    #[arg(long, value_name = "POSITION", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    file: Option<usize>,
}

impl Output {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        if self.file.is_some() && session.output.is_json() {
            return Err(Failure::usage("--file prints raw bytes, and cannot be combined with JSON output"));
        }

        let not_found = |message: String| Failure::new(Exit::NotFound, None, message);
        let run = self.run.find(client).await?;
        let (task, index) = task_name::resolve(client, &run.id, Some(self.task.as_str()), self.index).await?;
        let filter = TaskFilter { task, index, with_outputs: true, ..TaskFilter::default() };
        let tasks = client.tasks(&run.id, filter).collect().await?;

        let mut lists = Vec::new();
        for task in &tasks {
            if let Some(values) = client.output(&run.tenant, task, &self.key).await? {
                lists.push((task, values));
            }
        }
        if lists.is_empty() {
            let Output { task, key, .. } = &self;
            return Err(not_found(format!(
                "task `{task}` has no output `{key}`; outputs appear once a task succeeds"
            )));
        }

        let mut values =
            lists.iter().flat_map(|(task, values)| values.iter().map(move |value| (*task, value)));
        let Some(position) = self.file else {
            let values: Vec<&String> = values.map(|(_, value)| value).collect();
            return print_values(session, &values);
        };

        let digest = values.nth(position).and_then(|(task, value)| file_of(task, value));
        let digest = digest
            .ok_or_else(|| not_found(format!("output `{}` has no file at position {position}", self.key)))?;
        session.output.raw(&client.read_blob(&run.tenant, digest).await?)?;
        Ok(Exit::Ok)
    }
}

/// Prints one value per line. They are escaped only on a terminal, so that scripts get them unchanged.
fn print_values(session: &Session, values: &[&String]) -> Result<Exit, Failure> {
    let is_terminal = io::stdout().is_terminal();
    let line = |value: &str| {
        if is_terminal { format!("{}\n", berth_spec::escape(value)) } else { format!("{value}\n") }
    };

    let lines = || values.iter().map(|value| line(value)).collect();
    session.output.data(lines, || json!({ "values": values }))
}

/// Returns the digest in `value`, if it refers to one of the task's output files.
fn file_of<'a>(task: &'a TaskView, value: &str) -> Option<&'a str> {
    let digest = value.strip_prefix(Outputs::FILE_PREFIX)?;
    task.output_files.iter().find(|file| *file == digest).map(String::as_str)
}
