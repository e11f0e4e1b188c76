//! The interface between the server and its member.

use std::time::Duration;

use prost::bytes::Bytes;
use tokio::sync::{oneshot, watch};

use crate::driver::{
    ChangeDone, ChangeError, ChangeRequest, ProposeError, ReadError, Role, Status, TransferError,
};
use crate::entry::EntryId;
use crate::identity::Identity;
use crate::membership::MemberId;
use crate::node::budget::Class;
use crate::node::inbox::{Inbox, NodeInput};
use crate::transport::{self, Transport};

/// A leader that has not confirmed a read within this time counts as gone.
const READ_WITHIN: Duration = Duration::from_secs(2);
/// Like [`READ_WITHIN`], for a request that may have to wait for disks.
const FORWARD_WITHIN: Duration = Duration::from_secs(3);
/// How long a request waits for this member to apply an entry.
const APPLIED_WITHIN: Duration = Duration::from_secs(5);

/// A handle to a running member. Cheap to clone.
pub struct NodeHandle<O> {
    inbox: Inbox<O>,
    status: watch::Receiver<Status>,
    applied: watch::Receiver<EntryId>,
    transport: Transport,
    identity: Identity,
}

impl<O> Clone for NodeHandle<O> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            status: self.status.clone(),
            applied: self.applied.clone(),
            transport: self.transport.clone(),
            identity: self.identity.clone(),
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
        inbox: Inbox<O>,
        status: watch::Receiver<Status>,
        applied: watch::Receiver<EntryId>,
        transport: Transport,
        identity: Identity,
    ) -> Self {
        Self { inbox, status, applied, transport, identity }
    }

    /// Puts data made for `term` into the log, and waits until it is applied here. Refused unless this member
    /// leads in exactly that term.
    pub async fn propose(&self, term: u64, data: Bytes) -> Result<(EntryId, O), ProposeError> {
        self.propose_as(Class::Submission, term, data).await
    }

    /// Like [`NodeHandle::propose`], with a priority.
    pub async fn propose_as(
        &self,
        class: Class,
        term: u64,
        data: Bytes,
    ) -> Result<(EntryId, O), ProposeError> {
        self.inbox.propose(class, term, data).await
    }

    /// Waits until this member has applied everything that was committed anywhere when the call began.
    /// Returns the index of the last such entry. Works on any member; a follower asks the leader.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        let (role, leader) = {
            let status = self.status.borrow();
            (status.role, status.leader)
        };
        let index = match (role, leader) {
            (Role::Leader, _) => self.inbox.read().await?,
            (Role::Follower | Role::Candidate, None) => return Err(ReadError::NotLeader { leader: None }),
            (Role::Follower | Role::Candidate, Some(leader)) => self
                .while_it_leads(leader, READ_WITHIN, self.transport.read_index(leader))
                .await
                .map_err(|_| ReadError::NotLeader { leader: Some(leader) })?,
        };
        self.wait_applied(index).await?;
        Ok(index)
    }

    /// Waits until this member has applied the entry at `index`. Gives up after a few seconds, because a
    /// member that lags far behind should not answer requests.
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| applied.index >= index);
        match tokio::time::timeout(APPLIED_WITHIN, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Timeout),
        }
    }

    /// The member's status, and a way to wait for its changes. A change of only the applied or the committed
    /// index wakes nobody; see [`NodeHandle::applied`].
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// The last applied entry. The observer has already published this entry or a later one.
    pub fn applied(&self) -> watch::Receiver<EntryId> {
        self.applied.clone()
    }

    /// Changes the membership, one member at a time, and waits until the change is applied.
    pub async fn change_membership(&self, change: ChangeRequest) -> Result<ChangeDone, ChangeError> {
        let (reply, answer) = oneshot::channel();
        if self.inbox.offer(NodeInput::Change { change, reply }).is_err() {
            return Err(ChangeError::Stopped);
        }
        answer.await.unwrap_or(Err(ChangeError::Stopped))
    }

    /// Begins to hand leadership to `to`, or to the live voter with the most of the log. Until the transfer
    /// ends or times out, proposals are refused as busy.
    pub async fn transfer_leadership(&self, to: Option<MemberId>) -> Result<MemberId, TransferError> {
        let (reply, answer) = oneshot::channel();
        if self.inbox.offer(NodeInput::Transfer { to, reply }).is_err() {
            return Err(TransferError::Stopped);
        }
        answer.await.unwrap_or(Err(TransferError::Stopped))
    }

    /// Sends a request to the leader's [`transport::ForwardHandler`]. Gives up when another member leads.
    pub async fn forward(&self, request: Bytes) -> Result<Bytes, transport::Error> {
        let leader = self.status.borrow().leader.ok_or(transport::Error::NoLeader)?;
        self.while_it_leads(leader, FORWARD_WITHIN, self.transport.forward(leader, request)).await
    }

    /// Sends a small request to the [`transport::ForwardHandler`] of any member, ahead of the requests that
    /// wait.
    pub async fn ask(&self, member: MemberId, question: Bytes) -> Result<Bytes, transport::Error> {
        let answer = tokio::time::timeout(READ_WITHIN, self.transport.ask(member, question)).await;
        answer.unwrap_or(Err(transport::Error::Unanswered { member }))
    }

    /// Waits for the answer of `leader`, but no longer than that member leads. A leader that is paused or cut
    /// off may never answer, while another member already leads.
    async fn while_it_leads<T>(
        &self,
        leader: MemberId,
        within: Duration,
        call: impl Future<Output = Result<T, transport::Error>>,
    ) -> Result<T, transport::Error> {
        let mut status = self.status.clone();
        tokio::select! {
            biased;
            answer = call => answer,
            _ = status.wait_for(|status| status.leader != Some(leader)) => {
                Err(transport::Error::Unanswered { member: leader })
            }
            () = tokio::time::sleep(within) => Err(transport::Error::Unanswered { member: leader }),
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }
}
