//! Helps a cluster recover after a restore from backup: sends the servers the attempts recorded in the
//! journal, and saves the signed cluster epoch that they issue.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use berth_proto::agent::RecoverAttemptsRequest;
use berth_proto::agent::agents_client::AgentsClient;
use berth_types::encoding::stored;
use tokio::task::spawn_blocking;
use tonic::metadata::MetadataMap;

use super::ConnectionContext;
use crate::clock::Now;
use crate::disk::FsDisk;
use crate::journal::traces;
use crate::servers::{EPOCH_FILE, ServerChannel};

/// Target size of one message of recovered attempts, in bytes. A larger attempt gets a message of its own. It
/// fits in one Raft log entry too, because its parameters take at most half of a launch spec.
const PART_BYTES: usize = 128 * 1024;
const RETRY_DELAY: Duration = Duration::from_secs(2);
const JOURNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Saves the signed cluster epoch from a server's response metadata, without making the session wait for the
/// disk.
pub(crate) fn save_signed_epoch(context: &ConnectionContext, metadata: &MetadataMap) {
    if !context.bearer.epoch.observe(metadata) {
        return;
    }

    let path = context.data_dir.join(EPOCH_FILE);
    let text = context.bearer.epoch.text().unwrap_or_default();
    spawn_blocking(move || {
        if let Err(error) = berth_durable::write_private_file(&path, text.as_bytes()) {
            tracing::warn!(%error, "cannot save the cluster's signed epoch");
        }
    });
}

/// Sends the attempts recorded in the journal if the servers request them after a restore. Retries until all
/// are delivered.
pub(crate) async fn send_recovered_attempts(channel: ServerChannel, context: &ConnectionContext) {
    while let Err(error) = try_to_send(AgentsClient::new(channel.clone()), context).await {
        tracing::warn!(%error, "cannot send this node's attempt history to the servers");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn try_to_send(
    mut servers: AgentsClient<ServerChannel>,
    context: &ConnectionContext,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    // A request without attempts asks the servers which ones they want.
    let mut template =
        RecoverAttemptsRequest { node: context.node.clone(), ..RecoverAttemptsRequest::default() };
    let wanted = servers.recover_attempts(template.clone()).await?.into_inner();
    let Some(from) = wanted.from else { return Ok(()) };
    template.epoch = wanted.epoch;

    // On a stalled disk, the journal can lack assignments and results from before the restore, whose tasks would then run
    // again. The queue does drain, because the node gets no new work until it has sent its attempts.
    while context.handle.has_pending_effects().await.ok_or("the agent is shutting down")? {
        tokio::time::sleep(JOURNAL_POLL_INTERVAL).await;
    }

    let disk = FsDisk::new(context.data_dir.clone());
    let earlier = BTreeSet::from_iter(wanted.earlier);
    let read = move || {
        traces::read(&disk, |attempt| attempt.0 >= from || earlier.contains(&attempt.0), Now::read().wall)
    };
    let (recovered, volumes) = spawn_blocking(read).await??;

    let mut part = template.clone();
    let mut bytes = 0;
    for attempt in &recovered {
        let attempt = stored::write(attempt, wanted.feature_level);
        if bytes > 0 && bytes + attempt.len() > PART_BYTES {
            let full_part = std::mem::replace(&mut part, template.clone());
            servers.recover_attempts(full_part).await?;
            bytes = 0;
        }
        bytes += attempt.len();
        part.attempts.push(attempt.into());
    }
    if bytes > 0 {
        servers.recover_attempts(part).await?;
    }

    servers.recover_attempts(RecoverAttemptsRequest { last: true, volumes, ..template }).await?;
    tracing::info!(
        attempts = recovered.len(),
        "sent the restored cluster the attempts that this node has run since the backup"
    );
    Ok(())
}
