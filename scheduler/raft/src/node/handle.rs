//! The server's handle to its Raft node.

use std::sync::Arc;
use std::time::Duration;

use prost::bytes::Bytes;
use tokio::sync::{oneshot, watch};

use crate::driver::{
    ChangeError, ChangeRequest, ChangeResult, ProposeError, ReadError, Role, Status, TransferError,
};
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::membership::MemberId;
use crate::node::budget::Priority;
use crate::node::input_queue::{InputQueue, NodeInput};
use crate::node::purge::{PurgeError, Purger};
use crate::transport::{self, Transport};

/// Timeout for ReadIndex and other lightweight peer requests.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for forwarded requests, which may have to wait for disk writes.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time that a request waits for this member to apply an entry.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to a running member. Cheap to clone.
pub struct NodeHandle<O> {
    input_queue: InputQueue<O>,
    status: watch::Receiver<Status>,
    applied: watch::Receiver<EntryId>,
    transport: Transport,
    identity: Identity,
    purger: Arc<Purger>,
}

impl<O> Clone for NodeHandle<O> {
    fn clone(&self) -> Self {
        Self {
            input_queue: self.input_queue.clone(),
            status: self.status.clone(),
            applied: self.applied.clone(),
            transport: self.transport.clone(),
            identity: self.identity.clone(),
            purger: Arc::clone(&self.purger),
        }
    }
}

impl<O> std::fmt::Debug for NodeHandle<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeHandle").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl<O: Send + 'static> NodeHandle<O> {
    pub(super) fn new(
        input_queue: InputQueue<O>,
        status: watch::Receiver<Status>,
        applied: watch::Receiver<EntryId>,
        transport: Transport,
        identity: Identity,
        purger: Arc<Purger>,
    ) -> Self {
        Self { input_queue, status, applied, transport, identity, purger }
    }

    /// Appends `data` to the log and waits until it is applied locally. Rejected unless this member is the
    /// leader in exactly `term`.
    pub async fn propose(&self, term: u64, data: Bytes) -> Result<(EntryId, O), ProposeError> {
        self.propose_with_priority(Priority::Submission, term, data).await
    }

    /// Like [`NodeHandle::propose`], with a priority.
    pub async fn propose_with_priority(
        &self,
        priority: Priority,
        term: u64,
        data: Bytes,
    ) -> Result<(EntryId, O), ProposeError> {
        self.input_queue.propose(priority, term, data).await
    }

    /// Linearizable read barrier: waits until this member has applied everything that was committed when the
    /// call began, and returns that index. Works on any member; followers get the index from the leader.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        let (role, leader) = {
            let status = self.status.borrow();
            (status.role, status.leader)
        };
        let index = match (role, leader) {
            (Role::Leader, _) => self.input_queue.read().await?,
            (Role::Follower | Role::Candidate, None) => return Err(ReadError::NotLeader { leader: None }),
            (Role::Follower | Role::Candidate, Some(leader)) => self
                .call_leader(leader, READ_TIMEOUT, self.transport.read_index(leader))
                .await
                .map_err(|_| ReadError::NotLeader { leader: Some(leader) })?,
        };
        self.wait_applied(index).await?;
        Ok(index)
    }

    /// Waits until a quorum confirms that this member was the leader in `term` at some time after the call
    /// began. Unlike [`NodeHandle::read_index`], this never asks another leader and does not wait for entries
    /// to be applied.
    pub async fn confirm_leadership(&self, term: u64) -> Result<(), ReadError> {
        self.input_queue.read().await?;
        // The status is at least as recent as the response, so this rejects a round of a later term.
        let status = self.status.borrow();
        if status.term == term { Ok(()) } else { Err(ReadError::NotLeader { leader: status.leader }) }
    }

    /// Waits until this member has applied the entry at `index`. Times out after a few seconds, because a
    /// member that lags far behind should not serve requests.
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| applied.index >= index);
        match tokio::time::timeout(APPLY_TIMEOUT, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Timeout),
        }
    }

    /// Subscribes to the member's status. Subscribers are not notified if only a log position
    /// changes; see [`NodeHandle::applied`].
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Subscribes to the last applied entry. The [`Observer`](crate::machine::Observer) has already seen this
    /// entry or a later one.
    pub fn applied(&self) -> watch::Receiver<EntryId> {
        self.applied.clone()
    }

    /// Rewrites this member's files, so that they contain nothing of the entries up to an applied one, nor of the states
    /// before it.
    pub async fn purge(&self, through: EntryId) -> Result<(), PurgeError> {
        let term = self.status.borrow().term;
        self.purger.purge(through, term).await
    }

    /// Changes the membership, one member at a time, and waits until the change is applied.
    pub async fn change_membership(&self, change: ChangeRequest) -> Result<ChangeResult, ChangeError> {
        let (reply, response) = oneshot::channel();
        if self.input_queue.try_send(NodeInput::Change { change, reply }).is_err() {
            return Err(ChangeError::Stopped);
        }
        response.await.unwrap_or(Err(ChangeError::Stopped))
    }

    /// Starts a leadership transfer to `to`, or to the most up-to-date live voter. Proposals are rejected as
    /// busy until the transfer completes or times out.
    pub async fn transfer_leadership(&self, to: Option<MemberId>) -> Result<MemberId, TransferError> {
        let (reply, response) = oneshot::channel();
        if self.input_queue.try_send(NodeInput::Transfer { to, reply }).is_err() {
            return Err(TransferError::Stopped);
        }
        response.await.unwrap_or(Err(TransferError::Stopped))
    }

    /// Sends a request to the leader's [`transport::ForwardHandler`]. Fails if the leader changes first.
    pub async fn forward(&self, request: Bytes) -> Result<Bytes, transport::Error> {
        let leader = self.status.borrow().leader.ok_or(transport::Error::NoLeader)?;
        self.call_leader(leader, FORWARD_TIMEOUT, self.transport.forward(leader, request)).await
    }

    /// Sends a small request to the [`transport::ForwardHandler`] of any member, bypassing the forwarding
    /// queue.
    pub async fn query(&self, member: MemberId, request: Bytes) -> Result<Bytes, transport::Error> {
        self.query_within(member, request, READ_TIMEOUT).await
    }

    /// Like [`Self::query`], with another timeout.
    ///
    /// # Errors
    /// Fails if the member rejects the request or does not respond in time.
    pub async fn query_within(
        &self,
        member: MemberId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, transport::Error> {
        let response = tokio::time::timeout(timeout, self.transport.query(member, request)).await;
        response.unwrap_or(Err(transport::Error::NoResponse { member }))
    }

    /// Awaits a call to `leader`, and aborts it on timeout or when the leader changes. A suspended or
    /// partitioned leader may never respond.
    async fn call_leader<T>(
        &self,
        leader: MemberId,
        timeout: Duration,
        call: impl Future<Output = Result<T, transport::Error>>,
    ) -> Result<T, transport::Error> {
        let mut status = self.status.clone();
        tokio::select! {
            biased;
            response = call => response,
            _ = status.wait_for(|status| status.leader != Some(leader)) => {
                Err(transport::Error::NoResponse { member: leader })
            }
            () = tokio::time::sleep(timeout) => Err(transport::Error::NoResponse { member: leader }),
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }
}
