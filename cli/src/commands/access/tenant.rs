//! `berth tenant apply | list | show | delete | erase | erasures | release | usage`

mod apply;
mod erase;
mod usage;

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
    /// combined. Write amounts as cpu=4,memory=1.5Gi, and use `none` to unset one. Concurrent updates
    /// of different settings all take effect.
    ///
    /// An admin of the tenant `shop` can change its descendants, and create those with names such as `shop--acme`.
    /// They divide the quota of `shop`, which that admin cannot change.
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
    /// Its past runs and logs are erased, and its name stays reserved.
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: String,
    },
    /// Stop a tenant's work, and delete its data from all servers and nodes
    ///
    /// Shows what will be deleted, and asks for confirmation. A host that is down deletes its files when it
    /// returns. Audit events and usage remain, and the name stays reserved.
    Erase(erase::Erase),
    /// Show deleted tenants, and the progress of their erasure
    Erasures { name: Option<String> },
    /// Allow a new tenant to take the name of a deleted one
    ///
    /// Node policies, host paths and external stores go by name, so remove the name from them first.
    Release {
        name: String,
        /// Release the name without asking for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Show the allocated resource-time per tenant and day, also for deleted tenants
    ///
    /// Each row covers a tenant's own jobs. The table is rounded to thousandths of an hour. CSV and JSON have
    /// exact core-seconds and byte-seconds. Usage is kept for 100 days.
    Usage(usage::Usage),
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
                let tenants = client.tenants().collect().await?;
                session.output.data(|| view::show(&tenant, &tenants), || json::render(&tenant))
            }
            Tenant::Delete { name } => {
                client.delete_tenant(&name).await?;

                let hint = format!("erasing its past runs and logs; see `berth tenant erasures {name}`");
                session.output.info(&hint);

                let json = || json!({ "tenant": name, "deleted": true });
                session.output.data(|| format!("{name}: deleted\n"), json)
            }
            Tenant::Erase(erase) => Box::pin(erase.run(session, &client)).await,
            Tenant::Erasures { name } => Box::pin(erase::show(session, &client, name.as_deref())).await,
            Tenant::Release { name, yes } => Box::pin(erase::release(session, &client, &name, yes)).await,
            Tenant::Usage(usage) => Box::pin(usage.run(session, &client)).await,
        }
    }
}
