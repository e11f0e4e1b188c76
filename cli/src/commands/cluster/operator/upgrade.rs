//! `berth operator upgrade status | finalize`

use berth_client::Client;
use berth_client::api::{Release, UpgradeStatusReply};
use berth_spec::escape;
use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum Upgrade {
    /// Show the cluster's feature level and the level that each server and agent supports
    Status,
    /// Enable the new release's features; servers cannot be downgraded afterward
    Finalize,
}

impl Upgrade {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        match self {
            Upgrade::Status => {
                let status = client.upgrade_status().await?;
                session.output.data(|| render(&status), || json::render(&status))
            }
            Upgrade::Finalize => {
                let level = client.finalize_upgrade().await?;
                let text = || format!("cluster feature level: {level}\n");
                session.output.data(text, || json!({ "feature_level": level }))
            }
        }
    }
}

fn render(status: &UpgradeStatusReply) -> String {
    let mut table = Table::new(["NAME", "RELEASE", "LEVEL"]).right([2]);
    let servers = status.members.iter().map(|member| (format!("server {}", member.id), &member.release));
    let nodes = status.nodes.iter().map(|node| (format!("node {}", node.name), &node.release));
    for (who, release) in servers.chain(nodes) {
        table.row(match release {
            Some(Release { feature_level, version }) => [who, version.clone(), feature_level.to_string()],
            None => [who, "unreachable".to_owned(), "-".to_owned()],
        });
    }
    let level = status.feature_level;
    let next = match status.possible_level {
        0 => format!("cannot finalize yet: {}", escape(&status.blocked_reason)),
        possible if possible > level => {
            format!("run `berth operator upgrade finalize` to raise it to {possible}")
        }
        _ => "this is the highest level that the servers support".to_owned(),
    };
    format!("{}\ncluster feature level: {level}\n{next}\n", table.render())
}

#[cfg(test)]
mod tests {
    use berth_client::api::{MemberRelease, NodeRelease};

    use super::*;

    #[test]
    fn status_suggests_next_step() {
        let release =
            |feature_level| Some(Release { feature_level, version: format!("0.{feature_level}.0") });
        let status = UpgradeStatusReply {
            feature_level: 1,
            members: vec![MemberRelease { id: 1, release: release(2) }],
            nodes: vec![NodeRelease { name: "n1".into(), release: release(1) }],
            possible_level: 2,
            ..UpgradeStatusReply::default()
        };
        insta::assert_snapshot!(render(&status), @r"
        NAME      RELEASE  LEVEL
        server 1  0.2.0        2
        node n1   0.1.0        1

        cluster feature level: 1
        run `berth operator upgrade finalize` to raise it to 2
        ");
    }
}
