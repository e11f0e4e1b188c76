//! `berth volume list | delete`

use berth_client::api::VolumeView;
use berth_client::time;
use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// List volumes and their nodes
    List {
        /// Only list this tenant's volumes
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Delete an unused volume and all its files
    Delete {
        /// Volume (NAME or TENANT/NAME)
        name: String,
        /// Tenant of an unqualified volume name
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
}

impl Volume {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Volume::List { tenant } => {
                let volumes = client.volumes(tenant.as_deref()).await?;
                let json = || json!({ "volumes": json::render_all(&volumes) });
                session.output.data(|| table(&volumes), json)
            }
            Volume::Delete { name, tenant } => {
                let (tenant, name) = split_qualified(&name, &tenant);
                client.delete_volume(tenant, name).await?;
                let text = format!("{}: deleted; its node will remove the files\n", berth_spec::escape(name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

fn table(volumes: &[VolumeView]) -> String {
    let mut table = Table::new(["VOLUME", "NODE", "CREATED", "OWNER"]);
    for volume in volumes {
        let node = if volume.node.is_empty() { "removed" } else { &volume.node };
        table.row([
            format!("{}/{}", volume.tenant, volume.name),
            node.to_owned(),
            units::timestamp(time::timestamp_ms(volume.created_at)),
            volume.owner.clone(),
        ]);
    }
    table.render()
}
