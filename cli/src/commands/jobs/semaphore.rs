//! `berth semaphore set | list | delete`

use berth_client::api::{SemaphoreHolder, SemaphoreView};
use berth_spec::escape;
use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::labels;
use crate::output::table::Table;
use crate::session::Session;
use crate::session::contexts::default_tenant;

/// Maximum number of holders in a row of the table.
const HOLDERS_SHOWN: usize = 3;

/// A semaphore limits how many tasks or runs use something at the same time, across jobs and nodes. To use one in a
/// spec: `semaphores: [db]`.
#[derive(Debug, Subcommand)]
pub(crate) enum Semaphore {
    /// Create a semaphore, or change its permits; current holders are not stopped
    Set {
        name: String,
        /// Number of permits: 1 makes it a mutex, and 0 blocks all new holders
        permits: u32,
        /// Purpose of the semaphore
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// Tenant that owns the semaphore
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
    /// List semaphores and their holders
    List {
        /// Only list this tenant's semaphores
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Delete a semaphore that no job uses
    Delete {
        name: String,
        /// Tenant that owns the semaphore
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
}

impl Semaphore {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Semaphore::Set { name, permits, description, tenant } => {
                client.set_semaphore(&tenant, &name, permits, description.as_deref()).await?;
                let text = format!("{}: set to {permits} for tenant {}\n", escape(&name), escape(&tenant));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "permits": permits }))
            }
            Semaphore::List { tenant } => {
                let semaphores = client.semaphores(tenant.as_deref().unwrap_or_default()).collect().await?;
                session
                    .output
                    .data(|| table(&semaphores), || json!({ "semaphores": json::render_all(&semaphores) }))
            }
            Semaphore::Delete { name, tenant } => {
                client.delete_semaphore(&tenant, &name).await?;
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

fn table(semaphores: &[SemaphoreView]) -> String {
    let mut table =
        Table::new(["SEMAPHORE", "TENANT", "PERMITS", "HELD", "WAITING", "HOLDERS", "DESCRIPTION"])
            .right([2, 3, 4]);
    for semaphore in semaphores {
        let mut holders: Vec<String> = semaphore.holders.iter().take(HOLDERS_SHOWN).map(holder).collect();
        if semaphore.holders.len() > HOLDERS_SHOWN {
            holders.push("...".to_owned());
        }

        table.row([
            semaphore.name.clone(),
            semaphore.tenant.clone(),
            semaphore.permits.to_string(),
            semaphore.held.to_string(),
            semaphore.waiting.to_string(),
            holders.join(", "),
            semaphore.description.clone(),
        ]);
    }
    table.render()
}

fn holder(holder: &SemaphoreHolder) -> String {
    format!("{} {} {}", holder.job, labels::short_id(&holder.run), holder.task).trim_end().to_owned()
}
