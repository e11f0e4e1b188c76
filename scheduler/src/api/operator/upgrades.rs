//! The `Upgrades` service: reports releases and raises the feature level.

use berth_proto::v1::upgrades_server::Upgrades;
use berth_proto::v1::{self, ErrorCode, MemberRelease};
use berth_raft::membership::MemberId;
use berth_types::command::Command;
use berth_types::encoding::level;
use berth_types::model::Node;
use tonic::{Request, Response, Status};

use crate::api::{Api, error_status, pagination};
use crate::auth::Resource;

/// The reason why the feature level cannot be raised.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum UpgradeBlocker {
    #[error("server {0} is not responding; start it, or remove it with `berth operator remove {0}`")]
    Unreachable(MemberId),
    #[error(
        "server {id} supports only feature level {supported} (another server supports level \
            {highest}); upgrade it first"
    )]
    Outdated { id: MemberId, supported: u32, highest: u32 },
}

#[tonic::async_trait]
impl Upgrades for Api {
    async fn status(
        &self,
        request: Request<v1::UpgradeStatusRequest>,
    ) -> Result<Response<v1::UpgradeStatusReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(false).await?;
        let members = admitted.server.log.releases().await;

        let (possible_level, blocked_reason) = match common_level(&members) {
            Ok(level) => (level, String::new()),
            Err(blocked_reason) => (0, blocked_reason.to_string()),
        };

        let tables = view.state.tables();
        let first = pagination::parse_name(&request.page_token)?;
        let (nodes, next_page_token) = pagination::paginate(
            view.state.index().nodes().range(first..),
            pagination::size(request.page_size),
            |(_, handle)| release_of(view.state.node(**handle)),
            |(name, _)| pagination::name_token(name),
        );

        let feature_level = tables.header.feature_level;
        Ok(Response::new(v1::UpgradeStatusReply {
            feature_level,
            members,
            nodes,
            next_page_token,
            possible_level,
            blocked_reason,
        }))
    }

    async fn finalize(
        &self,
        request: Request<v1::FinalizeRequest>,
    ) -> Result<Response<v1::FinalizeReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let before = admitted.read(false).await?.state.tables().header.feature_level;
        let members = admitted.server.log.releases().await;
        let level = common_level(&members)
            .map_err(|blocked_reason| error_status(ErrorCode::Membership, blocked_reason.to_string()))?;

        if level > before {
            admitted.write(None, Command::RaiseLevel(level)).await?;
        }
        Ok(Response::new(v1::FinalizeReply { feature_level: level.max(before) }))
    }
}

/// Returns the members' feature level, if all of them respond and support the same one.
fn common_level(members: &[MemberRelease]) -> Result<u32, UpgradeBlocker> {
    let level_of = |member: &MemberRelease| Some(member.release.as_ref()?.feature_level);
    let highest = members.iter().filter_map(level_of).max().unwrap_or(level::BASE);

    for member in members {
        let supported = level_of(member).ok_or(UpgradeBlocker::Unreachable(member.id))?;
        if supported < highest {
            return Err(UpgradeBlocker::Outdated { id: member.id, supported, highest });
        }
    }
    Ok(highest)
}

fn release_of(node: &Node) -> v1::NodeRelease {
    let version = node.facts.attributes.get(level::VERSION_ATTRIBUTE).cloned().unwrap_or_default();
    let release = v1::Release { feature_level: node.facts.level(), version };
    v1::NodeRelease { name: node.name.clone(), release: Some(release) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(levels: [Option<u32>; 3]) -> Result<u32, UpgradeBlocker> {
        let release = |feature_level| v1::Release { feature_level, version: String::new() };
        let members = (1..).zip(levels).map(|(id, level)| MemberRelease { id, release: level.map(release) });
        common_level(&members.collect::<Vec<_>>())
    }

    #[test]
    fn level_rises_only_when_all_members_support_it() {
        assert_eq!(of([Some(3), Some(3), Some(3)]), Ok(3));
        assert_eq!(of([Some(3), None, Some(3)]), Err(UpgradeBlocker::Unreachable(2)));
        assert_eq!(
            of([Some(2), Some(2), Some(3)]),
            Err(UpgradeBlocker::Outdated { id: 1, supported: 2, highest: 3 })
        );
    }
}
