//! `berth secret set | list | delete`

use std::fs;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

use berth_client::api::SecretView;
use berth_spec::escape;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::args::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::{terminal, units};
use crate::session::Session;
use crate::session::contexts::usual_tenant;

/// A secret is a value that tasks get and nobody is shown. In a spec: `env: { DB_PASSWORD: { secret: db/password } }`.
#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Add a secret or change its value, which is asked for, or read from the standard input
    Set {
        name: String,
        /// Read the value from this file
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
        tenant: String,
    },
    /// List the secrets, without their values
    List {
        /// Only of this tenant
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Delete a secret; tasks that need it no longer start
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::secrets))]
        name: String,
        /// Also if jobs use it
        #[arg(long)]
        force: bool,
        #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
        tenant: String,
    },
}

impl Secret {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Secret::Set { name, file, tenant } => {
                let value = match file {
                    Some(file) => fs::read_to_string(file)?,
                    None => ask("value: ")?,
                };
                client.set_secret(&tenant, &name, &value).await?;
                let text = format!("{}: set for tenant {}\n", escape(&name), escape(&tenant));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "set": true }))
            }
            Secret::List { tenant } => {
                let secrets = client.secrets(tenant.as_deref().unwrap_or_default()).await?;
                let json = || json!({ "secrets": secrets.iter().map(json::secret).collect::<Vec<Value>>() });
                session.output.data(|| table(&secrets), json)
            }
            Secret::Delete { name, force, tenant } => {
                client.delete_secret(&tenant, &name, force).await?;
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

/// A person types the value unseen. From a program the last line end is no part of it.
pub(crate) fn ask(question: &str) -> Result<String, Failure> {
    if io::stdin().is_terminal() {
        return terminal::ask_unseen(question);
    }
    let mut value = String::new();
    io::stdin().lock().read_to_string(&mut value)?;
    Ok(value.strip_suffix('\n').unwrap_or(&value).to_owned())
}

fn table(secrets: &[SecretView]) -> String {
    let mut table = Table::new(["SECRET", "TENANT", "VERSION", "CHANGED", "BY"]).right([2]);
    for secret in secrets {
        table.row([
            secret.name.clone(),
            secret.tenant.clone(),
            secret.version.to_string(),
            units::instant(secret.changed_ms),
            secret.by.clone(),
        ]);
    }
    table.render()
}
