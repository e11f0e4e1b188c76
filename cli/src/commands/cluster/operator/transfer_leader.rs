//! `berth operator transfer-leader`

use std::time::Duration;

use berth_client::api::MemberRole;
use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// A new leader has heard of all live members within this time.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct TransferLeader {
    /// The member that shall lead; without it, the one that has the most of the log
    id: Option<u64>,
}

impl TransferLeader {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let mut fit = client.members().await?;
        if fit.iter().any(|member| member.reachable != Some(true)) {
            tokio::time::sleep(HEARD_WITHIN).await;
            fit = client.members().await?;
        }
        fit.retain(|member| member.role() == MemberRole::Voter && member.reachable == Some(true));
        let best = fit.iter().max_by_key(|member| member.match_index).map(|member| member.id);
        let to = self.id.or(best).ok_or_else(|| {
            Failure::new(Exit::QuotaOrConflict, None, "no other member has a vote and answers")
                .help("berth operator members")
        })?;
        client.transfer_leader(to).await?;
        session.output.data(|| format!("member {to} leads\n"), || json!({ "leader": to }))
    }
}
