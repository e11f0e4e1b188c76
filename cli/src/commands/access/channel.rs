//! `berth channel set | list | delete`

use std::path::PathBuf;

use berth_client::api::SecretView;
use berth_spec::escape;
use berth_types::job_spec::CHANNEL_PREFIX;
use clap::Subcommand;
use serde_json::json;

use super::secret::{read_secret, table};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::session::contexts::default_tenant;

const KINDS: [&str; 6] = ["slack", "mattermost", "discord", "teams", "pagerduty", "webhook"];

/// A channel is stored as a secret and never displayed. To use one in a spec: `notify: chat`.
#[derive(Debug, Subcommand)]
pub(crate) enum Channel {
    /// Create or replace a channel
    Set {
        name: String,
        /// The receiving service; prompts for its URL or routing key, or reads that from stdin
        #[arg(long, value_parser = KINDS, required_unless_present = "file", conflicts_with = "file")]
        kind: Option<String>,
        /// Read all settings from this TOML file, which has the keys of one section of a channels file
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Tenant that owns the channel
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
    /// List the channels that tenants have defined
    List {
        /// Only list this tenant's channels
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Delete a channel
    Delete {
        name: String,
        /// Delete the channel even if jobs use it
        #[arg(long)]
        force: bool,
        /// Tenant that owns the channel
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
}

impl Channel {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Channel::Set { name, kind, file, tenant } => {
                let definition = match file {
                    Some(file) => berth_text::read_file(&file).map_err(|error| {
                        Failure::other(format!("cannot read {}: {error}", file.display()))
                    })?,
                    None => prompt_definition(&kind.unwrap_or_default())?,
                };
                client.set_secret(&tenant, &format!("{CHANNEL_PREFIX}{name}"), &definition).await?;

                let text =
                    format!("{name}: set; check it with `berth notify test {name} --tenant {tenant}`\n");
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "set": true }))
            }
            Channel::List { tenant } => {
                let secrets = client.secrets(tenant.as_deref().unwrap_or_default()).await?;
                let mut channels = Vec::new();
                for secret in secrets {
                    let Some(name) = secret.name.strip_prefix(CHANNEL_PREFIX) else { continue };
                    channels.push(SecretView { name: name.to_owned(), ..secret });
                }

                let json = || json!({ "channels": json::render_all(&channels) });
                session.output.data(|| table("CHANNEL", &channels), json)
            }
            Channel::Delete { name, force, tenant } => {
                client.delete_secret(&tenant, &format!("{CHANNEL_PREFIX}{name}"), force).await?;
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

/// Asks for the one secret that a service needs, and returns the channel's definition in TOML.
fn prompt_definition(kind: &str) -> Result<String, Failure> {
    let ask = |prompt| read_secret(prompt).map(|value| toml::Value::from(value.trim()));
    Ok(match kind {
        "pagerduty" => format!("kind = 'pagerduty'\nrouting_key = {}", ask("routing key: ")?),
        "webhook" => format!("kind = 'webhook'\nurl = {}", ask("URL: ")?),
        template => format!("kind = 'webhook'\ntemplate = '{template}'\nurl = {}", ask("webhook URL: ")?),
    })
}
