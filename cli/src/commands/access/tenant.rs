//! `berth tenant apply | list | show | delete | usage`

mod apply;

use berth_types::model::DAYS_KEPT;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::args::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::view::tenant as view;

#[derive(Debug, Subcommand)]
pub(crate) enum Tenant {
    /// Add a tenant, or change what is given and leave the rest
    ///
    /// A new tenant has weight 1 and no limits. Each setting holds for the tenant together with all tenants below it.
    /// Amounts are written as cpu=4,memory=1.5Gi, and `none` takes one away. A change is made to what is read just
    /// before: of two changes of one tenant at the same time the later one may undo the other.
    Apply(Box<apply::Apply>),
    /// List the tree of tenants with their limits and what they use
    List,
    /// Show a tenant
    Show {
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: String,
    },
    /// Delete a tenant that has no children, jobs, volumes, secrets or tokens
    ///
    /// Its past runs and logs stay. A later tenant with the same name sees them.
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: String,
    },
    /// Show what tenants have used, and how long they have waited for their guarantees
    Usage {
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: Option<String>,
        /// How many days in UTC, today included
        #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=DAYS_KEPT.cast_signed()))]
        days: u32,
    },
}

impl Tenant {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Tenant::Apply(apply) => Box::pin(apply.run(session, &client)).await,
            Tenant::List => {
                let tenants = client.tenants().collect().await?;
                let json = || json!({ "tenants": tenants.iter().map(json::tenant).collect::<Vec<Value>>() });
                session.output.data(|| view::list(&tenants), json)
            }
            Tenant::Show { name } => {
                let tenant = client.tenant(&name).await?;
                session.output.data(|| view::show(&tenant), || json::tenant(&tenant))
            }
            Tenant::Delete { name } => {
                client.delete_tenant(&name).await?;
                session
                    .output
                    .data(|| format!("{name}: deleted\n"), || json!({ "tenant": name, "deleted": true }))
            }
            Tenant::Usage { name, days } => {
                let usage = client.tenant_usage(name, days).await?;
                session.output.data(|| view::usage(&usage), || json!(usage))
            }
        }
    }
}
