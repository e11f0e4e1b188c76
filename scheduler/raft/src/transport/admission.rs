//! Peer admission: verifies the cluster, epoch, ID and incarnation of each peer.
//!
//! A Raft member that has forgotten its votes or entries could vote twice in a term, or help elect a leader
//! that lacks committed entries. The transport therefore checks a peer's identity before it accepts the
//! peer's messages. The peer must belong to this cluster, must not have been removed, and must present:
//!
//! - The same *cluster epoch*. Restoring a cluster raises this number, which shuts out the former servers.
//! - The *incarnation* that it first presented. This is the ID of its data directory, so a wiped disk changes
//!   it.
//! - After a restart, a count of log transactions no lower than it reported before. A lower count means that
//!   its directory was replaced with an older copy.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use berth_tls::{Credentials, FIRST_EPOCH, SignedEpoch};
use tokio::sync::watch;

use crate::driver::Status;
use crate::identity::Identity;
use crate::membership::MemberId;
use crate::peer;
use crate::storage::log::LogStore;

/// The reason for rejecting a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The peer did not send a valid identity.
    #[error("the caller did not identify itself")]
    Unidentified,
    #[error("the servers belong to different clusters")]
    OtherCluster,
    #[error("one of the servers predates the cluster's last restore")]
    OtherEpoch,
    /// The peer expected a different member at this address.
    #[error("a different server was expected at this address")]
    OtherMember,
    /// The peer reconnected with a new data directory, so it has lost its record of the votes it cast.
    #[error(
        "server {member} previously had a different data directory; remove it with `berth operator \
         remove`, move its directory aside, and rejoin through `server.peers` or `berth operator join-token \
         server`"
    )]
    OtherIncarnation { member: MemberId },
    /// The peer's log was rolled back to an older copy, and has lost entries that the peer had already
    /// reported.
    #[error(
        "the log of server {member} was rolled back to an older copy. It has lost acknowledged \
         votes and entries, so it must not reuse its ID. Remove it with `berth operator remove`, \
         move its directory aside, and rejoin through `server.peers` or `berth operator join-token server`"
    )]
    RolledBack { member: MemberId },
    #[error(
        "server {member} was removed from the cluster; to add its host again, empty the data \
         directory and rejoin through `server.peers` or `berth operator join-token server`"
    )]
    Removed { member: MemberId },
    /// This member could not read its records of the peer.
    #[error("this server cannot read its peer records")]
    Unavailable,
}

/// Rejection codes, sent in gRPC metadata when the rejected member must act on the rejection.
const INCARNATION: &str = "berth-incarnation";
const ROLLED_BACK: &str = "berth-older-copy";
const REMOVED: &str = "berth-removed";
const CODE: &str = "berth-refusal";

impl Rejection {
    pub(super) fn to_status(self) -> tonic::Status {
        let mut status = tonic::Status::failed_precondition(self.to_string());
        let code = match self {
            Self::OtherIncarnation { .. } => Some(INCARNATION),
            Self::RolledBack { .. } => Some(ROLLED_BACK),
            Self::Removed { .. } => Some(REMOVED),
            Self::Unidentified | Self::OtherCluster | Self::OtherEpoch | Self::OtherMember => None,
            Self::Unavailable => return tonic::Status::unavailable(self.to_string()),
        };
        if let Some(code) = code {
            status.metadata_mut().insert(CODE, code.parse().expect("plain ASCII"));
        }
        status
    }

    /// Parses a peer's rejection of this member, whose ID is `member`. Returns `None` if no action is
    /// required.
    pub(super) fn from_status(status: &tonic::Status, member: MemberId) -> Option<Self> {
        match status.metadata().get(CODE)?.to_str().ok()? {
            INCARNATION => Some(Self::OtherIncarnation { member }),
            ROLLED_BACK => Some(Self::RolledBack { member }),
            REMOVED => Some(Self::Removed { member }),
            _ => None,
        }
    }
}

/// Verifies peer identities against the membership and the local peer records. Clones share the same data.
#[derive(Debug, Clone)]
pub struct Admission {
    own: Identity,
    keys: Option<Arc<Credentials>>,
    log: Arc<LogStore>,
    status: watch::Receiver<Status>,
    /// A cache of the incarnation that the log store has recorded for each peer.
    seen: Arc<Mutex<BTreeMap<MemberId, u64>>>,
}

impl Admission {
    pub fn new(
        own: Identity,
        keys: Option<Arc<Credentials>>,
        log: Arc<LogStore>,
        status: watch::Receiver<Status>,
    ) -> Self {
        Self { own, keys, log, status, seen: Arc::default() }
    }

    /// Verifies the caller's identity. Blocks on a disk write to record the incarnation of a new member.
    pub fn check(&self, caller: Option<&peer::Identity>) -> Result<Identity, Rejection> {
        let claim = caller.ok_or(Rejection::Unidentified)?;
        let caller = self.parse_claim(claim)?;
        let member = caller.member;

        // The first incarnation that a member presents is the one that it must keep.
        let mut seen = self.seen.lock().map_err(|_| Rejection::Unavailable)?;
        let expected = match seen.get(&member) {
            Some(expected) => *expected,
            None => {
                let expected = self
                    .log
                    .record_incarnation(member, caller.incarnation)
                    .map_err(|error| cannot_record(member, &error))?;
                seen.insert(member, expected);
                expected
            }
        };

        self.check_history(expected, caller, claim)
    }

    /// The non-blocking version of [`Admission::check`], which avoids occupying a thread for each forwarded
    /// request. Returns `None` if the member is new or its incarnation is still being written to disk.
    pub fn try_check(&self, caller: Option<&peer::Identity>) -> Option<Result<Identity, Rejection>> {
        let Some(claim) = caller else { return Some(Err(Rejection::Unidentified)) };
        let caller = match self.parse_claim(claim) {
            Ok(caller) => caller,
            Err(rejection) => return Some(Err(rejection)),
        };

        let expected = *self.seen.try_lock().ok()?.get(&caller.member)?;
        Some(self.check_history(expected, caller, claim))
    }

    /// Checks that the caller still has the same data directory (incarnation), and that its log was not
    /// rolled back.
    fn check_history(
        &self,
        expected: u64,
        caller: Identity,
        claim: &peer::Identity,
    ) -> Result<Identity, Rejection> {
        let member = caller.member;
        if caller.incarnation != expected {
            return Err(Rejection::OtherIncarnation { member });
        }
        if self.log.record_peer_start(member, claim.start, claim.written) {
            Ok(caller)
        } else {
            Err(Rejection::RolledBack { member })
        }
    }

    /// Updates the transaction count of an admitted member.
    pub fn record_progress(&self, member: MemberId, start: u64, written: u64) {
        self.log.record_peer_progress(member, start, written);
    }

    /// The number of transactions in this member's log.
    pub fn written(&self) -> u64 {
        self.log.written()
    }

    /// Invalidates this member's log after a peer has detected a rollback. Otherwise, its transaction count
    /// would grow with each restart until no peer could detect the loss.
    pub fn invalidate_log(&self, rejection: Rejection) {
        if let Err(error) = self.log.invalidate(&rejection.to_string()) {
            tracing::error!(error = &error as &dyn std::error::Error, "cannot invalidate the Raft log");
        }
    }

    /// Returns this member's signed cluster epoch, or an empty string if the cluster is still in its first
    /// epoch.
    pub fn signed_epoch(&self) -> String {
        self.keys
            .as_deref()
            .and_then(Credentials::signed_epoch)
            .map(SignedEpoch::to_string)
            .unwrap_or_default()
    }

    /// Rejects a peer from a different cluster epoch. If the peer has a validly signed later epoch, this
    /// member predates a restore and must stop serving.
    pub fn check_epoch(&self, peer: &peer::Identity) -> Result<(), Rejection> {
        let theirs =
            SignedEpoch::parse(&peer.signed_epoch).map_or(FIRST_EPOCH, |signed_epoch| signed_epoch.epoch);
        if theirs == self.keys.as_deref().map_or(FIRST_EPOCH, Credentials::epoch) {
            return Ok(());
        }

        if let Some(keys) = &self.keys {
            keys.observe_epoch(&peer.signed_epoch);
        }
        Err(Rejection::OtherEpoch)
    }

    /// Parses the caller's claimed identity and rejects one that can never be admitted.
    fn parse_claim(&self, caller: &peer::Identity) -> Result<Identity, Rejection> {
        self.check_epoch(caller)?;
        let caller = Identity::from_proto(caller).map_err(|_| Rejection::Unidentified)?;
        if caller.cluster != self.own.cluster {
            return Err(Rejection::OtherCluster);
        }
        let member = caller.member;

        // A caller with this member's ID can only be running on another data directory.
        if member == self.own.member {
            return Err(Rejection::OtherIncarnation { member });
        }
        self.check_present(member)?;

        // Even if the peer has never connected, the membership may already list its incarnation (0 if not).
        // Check against that first, to avoid persisting a wrong incarnation.
        let recorded = self.status.borrow().membership.get(member).map_or(0, |member| member.incarnation);
        if recorded == 0 || caller.incarnation == recorded {
            Ok(caller)
        } else {
            Err(Rejection::OtherIncarnation { member })
        }
    }

    /// Checks that an admitted member still belongs to the cluster.
    pub fn check_present(&self, member: MemberId) -> Result<(), Rejection> {
        if self.status.borrow().membership.was_removed(member) {
            return Err(Rejection::Removed { member });
        }
        Ok(())
    }

    /// Checks that a call was meant for this member.
    pub fn check_receiver(&self, to: MemberId) -> Result<(), Rejection> {
        if to == self.own.member { Ok(()) } else { Err(Rejection::OtherMember) }
    }
}

/// Logs a storage error, because the rejection that the peer receives does not include it.
fn cannot_record(member: MemberId, error: &(dyn std::error::Error + 'static)) -> Rejection {
    tracing::warn!(member, error, "cannot update the records of a peer");
    Rejection::Unavailable
}
