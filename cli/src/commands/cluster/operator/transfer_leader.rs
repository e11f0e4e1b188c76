//! `berth operator transfer-leader`

use std::time::Duration;

use berth_client::api::MemberRole;
use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// How long a new leader needs to hear from all live members.
const LEADER_CONTACT_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct TransferLeader {
    /// ID of the new leader [default: the most up-to-date voter]
    id: Option<u64>,
}

impl TransferLeader {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let mut candidates = client.members().await?;
        if candidates.iter().any(|member| member.reachable != Some(true)) {
            tokio::time::sleep(LEADER_CONTACT_DELAY).await;
            candidates = client.members().await?;
        }

        candidates.retain(|member| member.role() == MemberRole::Voter && member.reachable == Some(true));
        let most_up_to_date =
            candidates.iter().max_by_key(|member| member.match_index).map(|member| member.id);
        let to = self.id.or(most_up_to_date).ok_or_else(|| {
            Failure::new(Exit::QuotaOrConflict, None, "no other voter is reachable")
                .help("berth operator members")
        })?;

        client.transfer_leader(to).await?;
        session.output.data(|| format!("server {to} is now the leader\n"), || json!({ "leader": to }))
    }
}
