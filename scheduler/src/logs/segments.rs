//! Serves this server's log segments to other servers and to backups.

use berth_logstore::catalog::{Catalog, Pack};
use berth_logstore::pack::PackName;
use berth_proto::v1::{ListPacksReply, ListPacksRequest, ReadPackReply, ReadPackRequest};
use tokio::sync::watch;
use tonic::Status;

const LISTED_MAX: usize = 5_000;
/// An answer has about so many bytes. Messages of the replicated log share its connection.
const READ_BYTES: u32 = 512 << 10;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct SegmentSource {
    catalog: watch::Receiver<Catalog>,
    /// Each cursor of this process begins with it.
    prefix: String,
}

impl SegmentSource {
    pub fn new(catalog: watch::Receiver<Catalog>, random: u128) -> SegmentSource {
        SegmentSource { catalog, prefix: format!("{random:x}-") }
    }

    pub fn catalog(&self) -> Catalog {
        self.catalog.borrow().clone()
    }

    pub(crate) fn list(&self, request: &ListPacksRequest) -> ListPacksReply {
        let known: u64 =
            request.cursor.strip_prefix(&self.prefix).and_then(|change| change.parse().ok()).unwrap_or(0);
        let catalog = self.catalog();
        let mut grown: Vec<&Pack> = catalog.packs().filter(|pack| pack.change > known).collect();
        grown.sort_by_key(|pack| pack.change);
        let more = grown.len() > LISTED_MAX;
        grown.truncate(LISTED_MAX);
        ListPacksReply {
            lengths: grown.iter().map(|pack| (pack.name.to_string(), pack.last.end)).collect(),
            cursor: format!("{}{}", self.prefix, grown.last().map_or(known, |pack| pack.change)),
            more,
        }
    }

    pub(crate) async fn read(&self, request: ReadPackRequest) -> Result<ReadPackReply, Status> {
        let catalog = self.catalog();
        let read = move || match PackName::parse(&request.name).and_then(|name| catalog.pack(name.id)) {
            Some(pack) => catalog.sealed(pack, request.offset, READ_BYTES),
            None => Ok(Vec::new()),
        };
        let chunks = match tokio::task::spawn_blocking(read).await.map_err(std::io::Error::from)? {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            chunks => chunks
                .inspect_err(|error| tracing::warn!(%error, "a pack of logs cannot be read for a copy"))?,
        };
        Ok(ReadPackReply { chunks: chunks.into_iter().map(Into::into).collect() })
    }
}
