//! `berth tenant apply | list | show | delete | usage`

mod apply;

use berth_types::model::USAGE_RETENTION_DAYS;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::view::tenant as view;

#[derive(Debug, Subcommand)]
pub(crate) enum Tenant {
    /// Create a tenant, or update only the given settings
    ///
    /// A new tenant has weight 1 and no limits. Each setting applies to the tenant and all its descendants
    /// combined. Write amounts as cpu=4,memory=1.5Gi, and use `none` to unset one. Updates are
    /// read-modify-write, so concurrent updates of the same tenant can overwrite each other.
    Apply(Box<apply::Apply>),
    /// List the tenant tree with quotas and current usage
    List,
    /// Show a tenant
    Show {
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: String,
    },
    /// Delete a tenant that has no children, jobs, volumes, secrets or tokens
    ///
    /// Its past runs and logs are retained, and are visible to any later tenant with the same name.
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: String,
    },
    /// Show resource usage per tenant, and time spent waiting for guaranteed resources
    Usage {
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: Option<String>,
        /// Number of days (UTC) to report, including today
        #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=USAGE_RETENTION_DAYS.cast_signed()))]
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
                let json = || json!({ "tenants": json::render_all(&tenants) });
                session.output.data(|| view::list(&tenants), json)
            }
            Tenant::Show { name } => {
                let tenant = client.tenant(&name).await?;
                session.output.data(|| view::show(&tenant), || json::render(&tenant))
            }
            Tenant::Delete { name } => {
                client.delete_tenant(&name).await?;
                session
                    .output
                    .data(|| format!("{name}: deleted\n"), || json!({ "tenant": name, "deleted": true }))
            }
            Tenant::Usage { name, days } => {
                let usage = client.tenant_usage(name, days).await?;
                session.output.data(|| view::usage(&usage), || json::render(&usage))
            }
        }
    }
}
