//! `berth event emit | list`

use berth_client::api::ListEventsReply;
use berth_client::time;
use berth_spec::{escape, truncate};
use clap::Subcommand;

use super::job::JobArg;
use super::poller;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::{labels, units};
use crate::session::Session;
use crate::session::contexts::default_tenant;

/// The length at which the table truncates an event's payload.
const DATA_SHOWN: usize = 100;

#[derive(Debug, Subcommand)]
pub(crate) enum Event {
    /// Send an event to every job that lists its name in `events.names`
    Emit {
        name: String,
        /// Event ID; jobs ignore duplicate IDs, so the command is safe to retry [default: a new ID]
        #[arg(long)]
        id: Option<String>,
        /// One line of payload, passed to the run in `${params.events}` [default: the event ID]
        #[arg(long, value_name = "TEXT")]
        data: Option<String>,
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
    /// List a job's recent events and the runs that consumed them
    List(JobArg),
}

impl Event {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Event::Emit { name, id, data, tenant } => {
                let reply = client
                    .emit_event(&tenant, &name, &id.unwrap_or_default(), &data.unwrap_or_default())
                    .await?;

                let lines = |jobs: &[String], outcome: &str| -> String {
                    jobs.iter()
                        .map(|job| format!("{tenant}/{job} {outcome} event {}\n", escape(&reply.id)))
                        .collect()
                };
                let text = || lines(&reply.jobs, "accepted") + &lines(&reply.duplicates, "already received");
                session.output.data(text, || json::render(&reply))
            }
            Event::List(job) => {
                let (tenant, job) = job.parts();
                let reply = client.events(tenant, job).await?;
                let job = Box::pin(client.job(tenant, job, 0)).await?;
                let last_poll = Box::pin(poller::describe(&client, &job)).await;

                let separator = if last_poll.is_empty() { "" } else { "\n" };
                let text = || format!("{}{separator}{last_poll}", list(&reply, units::now_ms()));
                session.output.data(text, || json::render(&reply))
            }
        }
    }
}

fn list(reply: &ListEventsReply, now_ms: u64) -> String {
    let mut table = Table::new(["RECEIVED", "NAME", "ID", "RUN", "DATA"]);
    for event in &reply.events {
        table.row([
            units::relative(now_ms, time::timestamp_ms(event.time)),
            if event.name.is_empty() { "(file)".to_owned() } else { event.name.clone() },
            event.id.clone(),
            if event.run.is_empty() { "pending" } else { labels::short_id(&event.run) }.to_owned(),
            truncate(&event.data, DATA_SHOWN).to_owned(),
        ]);
    }

    match reply.waiting {
        0 => table.render(),
        waiting => format!("{}\n{waiting} waiting: {}\n", table.render(), escape(&reply.wait_reason)),
    }
}
