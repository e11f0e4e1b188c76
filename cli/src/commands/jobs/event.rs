//! `berth event emit | list`

use berth_client::api::ListEventsReply;
use berth_spec::{escape, truncate};
use clap::Subcommand;
use serde_json::json;

use super::job::Named;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::output::{units, words};
use crate::session::Session;
use crate::session::contexts::usual_tenant;

#[derive(Debug, Subcommand)]
pub(crate) enum Event {
    /// Give an event to each job that has its name in `events.names`
    Emit {
        name: String,
        /// A job takes only one event with this id, so the command is safe to repeat [default: a new one]
        #[arg(long)]
        id: Option<String>,
        /// The line that the run finds in `${params.events}` [default: the id]
        #[arg(long, value_name = "TEXT")]
        data: Option<String>,
        #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
        tenant: String,
    },
    /// List the newest events of a job, with the runs that have taken them
    List(Named),
}

impl Event {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Event::Emit { name, id, data, tenant } => {
                let reply = client
                    .emit_event(&tenant, &name, &id.unwrap_or_default(), &data.unwrap_or_default())
                    .await?;
                let lines = |jobs: &[String], what: &str| -> String {
                    jobs.iter()
                        .map(|job| format!("{tenant}/{job} {what} event {}\n", escape(&reply.id)))
                        .collect()
                };
                let text = || lines(&reply.jobs, "has taken") + &lines(&reply.repeated, "has had");
                session.output.data(text, || json!(reply))
            }
            Event::List(job) => {
                let (tenant, job) = job.parts();
                let reply = client.events(tenant, job).await?;
                session.output.data(|| list(&reply, units::now_ms()), || json!(reply))
            }
        }
    }
}

fn list(reply: &ListEventsReply, now_ms: u64) -> String {
    let mut table = Table::new(["CAME", "NAME", "ID", "RUN", "DATA"]);
    for event in &reply.events {
        table.row([
            units::relative(now_ms, event.at_ms),
            if event.name.is_empty() { "(file)".to_owned() } else { event.name.clone() },
            event.id.clone(),
            if event.run.is_empty() { "waits" } else { words::short(&event.run) }.to_owned(),
            truncate(&event.data, 100).to_owned(),
        ]);
    }
    match reply.waiting {
        0 => table.render(),
        waiting => format!("{}\n{waiting} waiting: {}\n", table.render(), escape(&reply.why)),
    }
}
