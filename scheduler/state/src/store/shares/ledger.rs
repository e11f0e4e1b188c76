//! What each tenant holds, as part of the index. Most charges are declared with their tables.

use berth_types::id::{DatasetHandle, NotificationHandle, RequestId, RunHandle, RunId};
use berth_types::model::NotificationState;
use berth_types::time::Timestamp;

use super::cache::FairCache;
use super::tally::Tally;
use crate::store::quota_tree::QuotaTree;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ledger {
    pub(crate) memory: Tally,
    pub(crate) classes: Tally,
    pub(crate) secrets: Tally,
    pub(crate) blobs: Tally,
    /// Excludes cluster-wide tokens.
    pub(crate) tokens: Tally,
    pub(crate) volumes: Tally,
    pub(crate) service_names: Tally,
    pub(crate) descendants: Tally,
    /// The weight of the work items that create records.
    pub(crate) queued_requests: Tally,
    /// The size of all node records, in bytes.
    pub(crate) node_bytes: u64,

    /// Finished runs that have not been compacted, in bytes. The key is `(failed, end time, run)`.
    pub(crate) finished: FairCache<(bool, Timestamp, RunHandle)>,
    pub(crate) summaries: FairCache<(Timestamp, RunId)>,
    /// Cached replies.
    pub(crate) replies: FairCache<(Timestamp, RequestId)>,
    /// Audit records by log index, in bytes, for each audit log.
    pub(crate) admin_audit: FairCache<u64>,
    pub(crate) job_audit: FairCache<u64>,
    pub(crate) run_audit: FairCache<u64>,
    pub(crate) rejection_audit: FairCache<u64>,
    pub(crate) notifications: FairCache<(NotificationState, NotificationHandle)>,
    /// Pages of materialization records, in bytes.
    pub(crate) pages: FairCache<(DatasetHandle, u32)>,
}

impl Ledger {
    /// Adds up the subtrees again, after tenants have moved in the tree.
    pub(crate) fn regroup(&mut self, quotas: &QuotaTree) {
        for tally in [
            &mut self.memory,
            &mut self.classes,
            &mut self.secrets,
            &mut self.blobs,
            &mut self.tokens,
            &mut self.volumes,
            &mut self.service_names,
            &mut self.descendants,
            &mut self.queued_requests,
        ] {
            tally.regroup(quotas);
        }

        self.finished.regroup(quotas);
        self.summaries.regroup(quotas);
        self.replies.regroup(quotas);
        for audit in
            [&mut self.admin_audit, &mut self.job_audit, &mut self.run_audit, &mut self.rejection_audit]
        {
            audit.regroup(quotas);
        }
        self.notifications.regroup(quotas);
        self.pages.regroup(quotas);
    }
}
