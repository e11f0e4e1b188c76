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
    /// Show the feature level of the cluster, and the one that each server and agent knows
    Status,
    /// Let the cluster use what the new release adds; afterwards no server can go back to the old one
    Finalize,
}

impl Upgrade {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        match self {
            Upgrade::Status => {
                let status = client.upgrade_status().await?;
                session.output.data(|| text(&status), || json::upgrade(&status))
            }
            Upgrade::Finalize => {
                let level = client.finalize_upgrade().await?;
                let text = || format!("the cluster has feature level {level}\n");
                session.output.data(text, || json!({ "feature_level": level }))
            }
        }
    }
}

fn text(status: &UpgradeStatusReply) -> String {
    let mut table = Table::new(["WHO", "RELEASE", "LEVEL"]).right([2]);
    let servers = status.members.iter().map(|member| (format!("server {}", member.id), &member.release));
    let nodes = status.nodes.iter().map(|node| (format!("node {}", node.name), &node.release));
    for (who, release) in servers.chain(nodes) {
        table.row(match release {
            Some(Release { feature_level, version }) => [who, version.clone(), feature_level.to_string()],
            None => [who, "no answer".to_owned(), "-".to_owned()],
        });
    }
    let level = status.feature_level;
    let next = match status.possible_level {
        0 => format!("it cannot rise now: {}", escape(&status.obstacle)),
        possible if possible > level => format!("`berth operator upgrade finalize` raises it to {possible}"),
        _ => "its servers know no higher one".to_owned(),
    };
    format!("{}\nthe cluster has feature level {level}\n{next}\n", table.render())
}

#[cfg(test)]
mod tests {
    use berth_client::api::{MemberRelease, NodeRelease};

    use super::*;

    #[test]
    fn the_status_names_the_next_step() {
        let release =
            |feature_level| Some(Release { feature_level, version: format!("0.{feature_level}.0") });
        let status = UpgradeStatusReply {
            feature_level: 1,
            members: vec![MemberRelease { id: 1, release: release(2) }],
            nodes: vec![NodeRelease { name: "n1".into(), release: release(1) }],
            possible_level: 2,
            obstacle: String::new(),
        };
        insta::assert_snapshot!(text(&status), @r"
        WHO       RELEASE  LEVEL
        server 1  0.2.0        2
        node n1   0.1.0        1

        the cluster has feature level 1
        `berth operator upgrade finalize` raises it to 2
        ");
    }
}
