//! `berth secret set | list | delete`

use std::fs;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

use berth_client::api::SecretView;
use berth_client::time;
use berth_spec::escape;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::{terminal, units};
use crate::session::Session;
use crate::session::contexts::default_tenant;

/// Secrets are passed to tasks and never displayed. To use one in a spec: `env: { DB_PASSWORD:
/// "${secrets.db/password}" }`.
#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Create or update a secret; prompts for the value, or reads it from stdin
    Set {
        name: String,
        /// Read the value from this file
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Tenant that owns the secret
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
    /// List secrets, without their values
    List {
        /// Only list this tenant's secrets
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Delete a secret; tasks that use it can no longer start
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::secrets))]
        name: String,
        /// Delete the secret even if jobs use it
        #[arg(long)]
        force: bool,
        /// Tenant that owns the secret
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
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
                    None => read_secret("value: ")?,
                };
                client.set_secret(&tenant, &name, &value).await?;
                if let Some(warning) = value_warning(&value) {
                    session.output.warn(warning);
                }

                let text = format!("{}: set for tenant {}\n", escape(&name), escape(&tenant));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "set": true }))
            }
            Secret::List { tenant } => {
                let secrets = client.secrets(tenant.as_deref().unwrap_or_default()).await?;
                let json = || json!({ "secrets": json::render_all(&secrets) });
                session.output.data(|| table("SECRET", &secrets), json)
            }
            Secret::Delete { name, force, tenant } => {
                client.delete_secret(&tenant, &name, force).await?;
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

fn value_warning(value: &str) -> Option<&'static str> {
    if value.trim().is_empty() {
        return Some("the value is empty");
    }

    (!berth_mask::is_recognizable(value)).then_some("the value is too short to be masked in logs and outputs")
}

/// Prompts for a value without echo, or reads it from piped stdin and strips the trailing newline.
pub(crate) fn read_secret(prompt: &str) -> Result<String, Failure> {
    if io::stdin().is_terminal() {
        return terminal::prompt_hidden(prompt);
    }
    let mut value = String::new();
    io::stdin().lock().read_to_string(&mut value)?;
    Ok(value.strip_suffix('\n').unwrap_or(&value).to_owned())
}

pub(super) fn table(heading: &'static str, secrets: &[SecretView]) -> String {
    let mut table = Table::new([heading, "TENANT", "VERSION", "CHANGED", "BY"]).right([2]);
    for secret in secrets {
        table.row([
            secret.name.clone(),
            secret.tenant.clone(),
            secret.version.to_string(),
            units::timestamp(time::timestamp_ms(secret.changed_at)),
            secret.by.clone(),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_about_a_value_that_is_not_masked() {
        for (value, warns) in [("", true), ("123", true), ("123\n", true), ("1234", false)] {
            assert_eq!(value_warning(value).is_some(), warns, "{value:?}");
        }
    }
}
