//! `berth volume list | delete`

use berth_client::api::VolumeView;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{parts, usual_tenant};

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// List the volumes with their nodes
    List {
        /// Only of this tenant
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Delete a volume that no task uses, with all its files
    Delete {
        /// Its name, or TENANT/NAME
        name: String,
        /// The tenant of a volume given without one
        #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
        tenant: String,
    },
}

impl Volume {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Volume::List { tenant } => {
                let volumes = client.volumes(tenant.as_deref()).await?;
                let json = || json!({ "volumes": volumes.iter().map(json::volume).collect::<Vec<Value>>() });
                session.output.data(|| table(&volumes), json)
            }
            Volume::Delete { name, tenant } => {
                let (tenant, name) = parts(&name, &tenant);
                client.delete_volume(tenant, name).await?;
                let text = format!("{}: deleted; its node deletes the files\n", berth_spec::escape(name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

fn table(volumes: &[VolumeView]) -> String {
    let mut table = Table::new(["VOLUME", "NODE", "CREATED"]);
    for volume in volumes {
        let node = if volume.node.is_empty() { "removed" } else { &volume.node };
        table.row([
            format!("{}/{}", volume.tenant, volume.name),
            node.to_owned(),
            units::instant(volume.created_ms),
        ]);
    }
    table.render()
}
