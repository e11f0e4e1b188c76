//! `berth channel set | list | delete`

use std::path::PathBuf;

use berth_client::api::SecretView;
use berth_client::{ChannelOptions, time};
use berth_spec::escape;

use clap::Subcommand;
use serde_json::json;

use super::secret::read_secret;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::units;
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
        /// Let jobs name email recipients in these domains (repeatable or comma-separated)
        #[arg(long, value_name = "DOMAIN", value_delimiter = ',', conflicts_with = "kind")]
        domains: Vec<String>,
        /// Let the tenant's descendants send through the channel, without being able to read it; --shared=false ends that
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        shared: Option<bool>,
        /// Stop sharing the channel even if jobs of descendants use it
        #[arg(long, requires = "shared")]
        force: bool,
        /// Tenant that owns the channel
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
    /// List the channels that tenants have defined
    List {
        /// Only list the channels that this tenant has or inherits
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
            Channel::Set { name, kind, file, domains, shared, force, tenant } => {
                let mut definition = match file {
                    Some(file) => berth_text::read_file(&file).map_err(|error| {
                        Failure::other(format!("cannot read {}: {error}", file.display()))
                    })?,
                    None => prompt_definition(&kind.unwrap_or_default())?,
                };
                if !domains.is_empty() {
                    definition = format!("domains = {}\n{definition}", toml::Value::from(domains));
                }
                let shared = match shared {
                    Some(shared) => shared,
                    None => client.channels(&tenant).await?.iter().any(|it| {
                        it.name == name && it.tenant == tenant && it.shared && it.inherited_from.is_empty()
                    }),
                };
                client.set_channel(&tenant, &name, &definition, ChannelOptions { shared, force }).await?;

                let text =
                    format!("{name}: set; check it with `berth notify test {name} --tenant {tenant}`\n");
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "set": true }))
            }
            Channel::List { tenant } => {
                let channels = client.channels(tenant.as_deref().unwrap_or_default()).await?;
                let json = || json!({ "channels": json::render_all(&channels) });
                session.output.data(|| table(&channels), json)
            }
            Channel::Delete { name, force, tenant } => {
                client.delete_channel(&tenant, &name, force).await?;
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

fn table(channels: &[SecretView]) -> String {
    let mut table =
        Table::new(["CHANNEL", "TENANT", "KIND", "DOMAINS", "SHARED", "VERSION", "CHANGED", "BY"]).right([5]);
    for channel in channels {
        let setting = |name: &str| channel.settings.get(name).map_or("-", String::as_str).to_owned();
        let shared = if channel.inherited_from.is_empty() {
            if channel.shared { "yes" } else { "no" }.to_owned()
        } else {
            format!("from {}", channel.inherited_from)
        };
        table.row([
            channel.name.clone(),
            channel.tenant.clone(),
            setting("kind"),
            setting("domains"),
            shared,
            channel.version.to_string(),
            units::timestamp(time::timestamp_ms(channel.changed_at)),
            channel.by.clone(),
        ]);
    }
    table.render()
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
