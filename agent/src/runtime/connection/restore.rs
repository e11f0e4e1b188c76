//! Supports a restored cluster: sends it the attempts in the journal, and forwards the signed epoch.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

use berth_proto::agent::TracesPart;
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::bearer::KnownEpoch;
use berth_types::encoding::stored;
use tokio::task::spawn_blocking;
use tonic::metadata::MetadataMap;

use super::{ConnectionContext, ServerChannel};
use crate::clock::Now;
use crate::disk::Files;
use crate::journal::traces;

/// The file in the data directory with the statement.
const EPOCH: &str = "epoch";
/// A part with this many bytes gets no further trace, so that it fits into one entry of the log.
const PART_BYTES: usize = 128 * 1024;
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// The statement that an earlier process has heard.
pub(crate) fn known_epoch(data_dir: &Path) -> KnownEpoch {
    KnownEpoch::new(fs::read_to_string(data_dir.join(EPOCH)).ok().as_deref())
}

/// Keeps the statement in an answer of a server. The session does not wait for the disk.
pub(crate) fn learn_epoch(seat: &ConnectionContext, answer: &MetadataMap) {
    if seat.bearer.epoch.learn(answer) {
        let (path, text) = (seat.data_dir.join(EPOCH), seat.bearer.epoch.text().unwrap_or_default());
        spawn_blocking(move || {
            if let Err(error) = berth_tls::write_private_file(&path, text.as_bytes()) {
                tracing::warn!(%error, "the statement of the cluster's epoch cannot be kept");
            }
        });
    }
}

/// Sends the traces if the servers want them. Tries until they have all.
pub(crate) async fn send_traces(line: ServerChannel, seat: &ConnectionContext) {
    while let Err(error) = try_to_send(AgentsClient::new(line.clone()), seat).await {
        tracing::warn!(%error, "the servers could not be told what this node has run");
        tokio::time::sleep(AGAIN_AFTER).await;
    }
}

async fn try_to_send(
    mut servers: AgentsClient<ServerChannel>,
    seat: &ConnectionContext,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let mut empty = TracesPart { node: seat.node.clone(), ..TracesPart::default() };
    let wanted = servers.keep_traces(empty.clone()).await?.into_inner();
    let Some(from) = wanted.from else { return Ok(()) };
    empty.epoch = wanted.epoch;
    let (disk, earlier) = (Files::new(seat.data_dir.clone()), BTreeSet::from_iter(wanted.earlier));
    let read = move || {
        traces::read(&disk, |attempt| attempt.0 >= from || earlier.contains(&attempt.0), Now::read().wall)
    };
    let (traces, volumes) = spawn_blocking(read).await??;
    let (mut part, mut bytes) = (empty.clone(), 0);
    for (place, trace) in traces.iter().enumerate() {
        let trace = stored::write(trace, wanted.feature_level);
        bytes += trace.len();
        part.traces.push(trace.into());
        if bytes >= PART_BYTES || place + 1 == traces.len() {
            servers.keep_traces(std::mem::replace(&mut part, empty.clone())).await?;
            bytes = 0;
        }
    }
    servers.keep_traces(TracesPart { last: true, volumes, ..empty }).await?;
    tracing::info!(
        attempts = traces.len(),
        "the restored cluster knows what this node has run since the backup"
    );
    Ok(())
}
