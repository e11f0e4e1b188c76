//! Serves this server's log segments to other servers and to backups.

use berth_logstore::catalog::{Catalog, LogSegment};
use berth_logstore::segment::SegmentName;
use berth_proto::internal::{ListSegmentsReply, ListSegmentsRequest, ReadSegmentReply, ReadSegmentRequest};
use tokio::sync::watch;
use tonic::Status;

const LISTED_MAX: usize = 5_000;
/// Approximate size of a response. It is kept small because Raft requests share the connection.
const READ_BYTES: u32 = 512 << 10;

/// Provides read access to this server's log segments. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SegmentSource {
    catalog: watch::Receiver<Catalog>,
    /// The prefix of all cursors issued by this process.
    prefix: String,
}

impl SegmentSource {
    pub fn new(catalog: watch::Receiver<Catalog>, random: u128) -> SegmentSource {
        SegmentSource { catalog, prefix: format!("{random:x}-") }
    }

    pub fn catalog(&self) -> Catalog {
        self.catalog.borrow().clone()
    }

    pub(crate) fn list(&self, request: &ListSegmentsRequest) -> ListSegmentsReply {
        // Another process's cursor means nothing here, so the listing then starts from the beginning.
        let known: u64 =
            request.cursor.strip_prefix(&self.prefix).and_then(|change| change.parse().ok()).unwrap_or(0);

        let catalog = self.catalog();
        let mut grown: Vec<&LogSegment> =
            catalog.segments().filter(|segment| segment.change > known).collect();
        grown.sort_by_key(|segment| segment.change);

        let more = grown.len() > LISTED_MAX;
        grown.truncate(LISTED_MAX);
        ListSegmentsReply {
            lengths: grown.iter().map(|segment| (segment.name.to_string(), segment.last.end)).collect(),
            cursor: format!("{}{}", self.prefix, grown.last().map_or(known, |segment| segment.change)),
            more,
        }
    }

    pub(crate) async fn read(&self, request: ReadSegmentRequest) -> Result<ReadSegmentReply, Status> {
        let catalog = self.catalog();
        let read = move || match SegmentName::parse(&request.name).and_then(|name| catalog.segment(name.id)) {
            Some(segment) => catalog.raw_chunks(segment, request.offset, READ_BYTES),
            None => Ok(Vec::new()),
        };

        let chunks = match tokio::task::spawn_blocking(read).await.map_err(std::io::Error::from)? {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(%error, "cannot read a log segment for replication");
                return Err(error.into());
            }
            Ok(chunks) => chunks,
        };
        Ok(ReadSegmentReply { chunks: chunks.into_iter().map(Into::into).collect() })
    }
}
