//! Hands leadership over to another member.

use super::{Answer, Driver, MemberId, TransferError};

impl<O> Driver<O> {
    pub(super) fn on_transfer(&mut self, request: u64, to: Option<MemberId>) {
        let result = self.transfer(to);
        self.out.answers.push(Answer::Transfer { request, result });
    }

    fn transfer(&mut self, to: Option<MemberId>) -> Result<MemberId, TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader { leader: self.leader() });
        }
        let successor = self
            .membership
            .voters()
            .filter(|id| *id != self.member && self.is_live(*id) && to.is_none_or(|to| to == *id))
            .max_by_key(|id| self.raw.raft.prs().get(*id).map_or(0, |progress| progress.matched))
            .ok_or(TransferError::NoSuccessor)?;
        // Proposals taken before the transfer go into the log first. From now on proposals are refused.
        self.flush_proposals();
        self.with_raw(|raw| raw.transfer_leader(successor));
        Ok(successor)
    }

    /// Hands leadership over when the leader's disk stalls. Such a leader would go on leading, because its
    /// followers commit without it, but nothing that it applies would be durable on its own disk.
    pub(super) fn watch_disk(&mut self) {
        if self.is_disk_stalled() && self.raw.raft.lead_transferee.is_none() {
            tracing::warn!(member = self.member, "the disk has stalled; handing leadership over");
            // Without a successor this member stays the leader, and the next tick tries again.
            let _ = self.transfer(None);
        }
    }
}
