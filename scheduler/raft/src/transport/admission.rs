//! Checks the identities of peers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use berth_tls::{FIRST_EPOCH, Keys, Statement};
use tokio::sync::watch;

use crate::driver::Status;
use crate::identity::Identity;
use crate::membership::MemberId;
use crate::peer;
use crate::storage::log::LogStore;

/// Why a peer is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The peer did not give its identity.
    #[error("the caller does not say who it is")]
    Unnamed,
    #[error("the members belong to different clusters")]
    OtherCluster,
    #[error("one of the members is from before the cluster was restored")]
    OtherEpoch,
    /// The peer expects another member at this address.
    #[error("another member was looked for here")]
    OtherMember,
    /// The peer has come back with an empty data directory, and has forgotten its votes.
    #[error(
        "member {member} was seen before with another data directory; remove it with `berth operator remove`, \
         empty its directory, and let it join anew: `berth operator join-token server`"
    )]
    OtherIncarnation { member: MemberId },
    /// The peer's log is an older copy: it has lost entries that the peer had reported.
    #[error(
        "the log of member {member} is an older copy of itself: it has forgotten votes and entries that it had \
         confirmed, so it must not act under its id again. Remove it with `berth operator remove`, empty its \
         directory, and let it join anew: `berth operator join-token server`"
    )]
    OlderCopy { member: MemberId },
    #[error(
        "member {member} was removed from the cluster; to bring its machine back, empty the data directory and let it join anew: \
         `berth operator join-token server`"
    )]
    Removed { member: MemberId },
    /// This member could not read what it has stored about the peer.
    #[error("this member could not look up what it remembers of its peers")]
    Unavailable,
}

/// Codes for the refusals to which the refused member itself must react.
const INCARNATION: &str = "berth-incarnation";
const OLDER_COPY: &str = "berth-older-copy";
const REMOVED: &str = "berth-removed";
const CODE: &str = "berth-refusal";

impl Refusal {
    pub(super) fn to_status(self) -> tonic::Status {
        let mut status = tonic::Status::failed_precondition(self.to_string());
        let code = match self {
            Self::OtherIncarnation { .. } => Some(INCARNATION),
            Self::OlderCopy { .. } => Some(OLDER_COPY),
            Self::Removed { .. } => Some(REMOVED),
            Self::Unnamed | Self::OtherCluster | Self::OtherEpoch | Self::OtherMember => None,
            Self::Unavailable => return tonic::Status::unavailable(self.to_string()),
        };
        if let Some(code) = code {
            status.metadata_mut().insert(CODE, code.parse().expect("plain ASCII"));
        }
        status
    }

    /// Reads a peer's refusal of this member. `member` is the id of this member; `None` if the member need
    /// not react.
    pub(super) fn of_self(status: &tonic::Status, member: MemberId) -> Option<Self> {
        match status.metadata().get(CODE)?.to_str().ok()? {
            INCARNATION => Some(Self::OtherIncarnation { member }),
            OLDER_COPY => Some(Self::OlderCopy { member }),
            REMOVED => Some(Self::Removed { member }),
            _ => None,
        }
    }
}

/// Checks identities against the membership, and against what this member has stored about its peers. Clones
/// share the same data.
#[derive(Debug, Clone)]
pub struct Admission {
    own: Identity,
    keys: Option<Arc<Keys>>,
    log: Arc<LogStore>,
    status: watch::Receiver<Status>,
    seen: Arc<Mutex<BTreeMap<MemberId, u64>>>,
}

impl Admission {
    pub fn new(
        own: Identity,
        keys: Option<Arc<Keys>>,
        log: Arc<LogStore>,
        status: watch::Receiver<Status>,
    ) -> Self {
        Self { own, keys, log, status, seen: Arc::default() }
    }

    /// Checks whether the caller may talk to this member. Stores the incarnation of a new member, which
    /// blocks on the disk.
    pub fn check(&self, caller: Option<&peer::Identity>) -> Result<Identity, Refusal> {
        let said = caller.ok_or(Refusal::Unnamed)?;
        let caller = self.claimed(said)?;
        let member = caller.member;
        let mut seen = self.seen.lock().map_err(|_| Refusal::Unavailable)?;
        let known = match seen.get(&member) {
            Some(known) => *known,
            None => {
                let known = self
                    .log
                    .remember_incarnation(member, caller.incarnation)
                    .map_err(|_| Refusal::Unavailable)?;
                seen.insert(member, known);
                known
            }
        };
        self.same(known, caller, said)
    }

    /// Like [`Admission::check`], but never blocks. Returns `None` if it would have to: the member is new, or
    /// is being stored. This saves a thread for each of the many forwarded requests.
    pub fn check_at_once(&self, caller: Option<&peer::Identity>) -> Option<Result<Identity, Refusal>> {
        let Some(said) = caller else { return Some(Err(Refusal::Unnamed)) };
        let caller = match self.claimed(said) {
            Ok(caller) => caller,
            Err(refusal) => return Some(Err(refusal)),
        };
        let known = *self.seen.try_lock().ok()?.get(&caller.member)?;
        Some(self.same(known, caller, said))
    }

    /// Checks that the caller has its known incarnation, and that its log has lost nothing.
    fn same(&self, known: u64, caller: Identity, said: &peer::Identity) -> Result<Identity, Refusal> {
        let member = caller.member;
        if caller.incarnation != known {
            return Err(Refusal::OtherIncarnation { member });
        }
        match self.log.peer_begins(member, said.start, said.written) {
            true => Ok(caller),
            false => Err(Refusal::OlderCopy { member }),
        }
    }

    /// Updates how many transactions the log of an admitted member holds.
    pub fn goes_on(&self, member: MemberId, start: u64, written: u64) {
        self.log.peer_goes_on(member, start, written);
    }

    /// The number of transactions in this member's log.
    pub fn written(&self) -> u64 {
        self.log.written()
    }

    /// Marks this member's log as unusable, after a peer has found that it is an older copy. Otherwise the
    /// log would grow with every start, until no peer could detect the loss.
    pub fn give_up(&self, refusal: Refusal) {
        if let Err(error) = self.log.give_up(&refusal.to_string()) {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "the log could not be marked as given up"
            );
        }
    }

    /// The statement of this member's epoch; empty in the first epoch.
    pub fn statement(&self) -> String {
        self.keys.as_deref().and_then(Keys::statement).map(Statement::to_string).unwrap_or_default()
    }

    /// Refuses a peer of another epoch. If it shows that its epoch is the later one, this member is replaced.
    pub fn check_epoch(&self, peer: &peer::Identity) -> Result<(), Refusal> {
        let theirs = Statement::parse(&peer.statement).map_or(FIRST_EPOCH, |statement| statement.epoch);
        if theirs == self.keys.as_deref().map_or(FIRST_EPOCH, Keys::epoch) {
            return Ok(());
        }
        self.keys.iter().for_each(|keys| keys.hear(&peer.statement));
        Err(Refusal::OtherEpoch)
    }

    /// Reads the identity that the caller claims. Refuses one that can never be admitted.
    fn claimed(&self, caller: &peer::Identity) -> Result<Identity, Refusal> {
        self.check_epoch(caller)?;
        let caller = Identity::from_proto(caller).map_err(|_| Refusal::Unnamed)?;
        if caller.cluster != self.own.cluster {
            return Err(Refusal::OtherCluster);
        }
        let member = caller.member;
        if member == self.own.member {
            return Err(Refusal::OtherIncarnation { member });
        }
        self.check_present(member)?;
        // The log may know a member that this one has never met. A wrong one must not be remembered in its place.
        let of_log = self.status.borrow().membership.get(member).map_or(0, |member| member.incarnation);
        match of_log == 0 || caller.incarnation == of_log {
            true => Ok(caller),
            false => Err(Refusal::OtherIncarnation { member }),
        }
    }

    /// Notes that a peer and this member have admitted each other. Blocks on the disk the first time.
    pub fn met(&self, member: MemberId) -> Result<(), Refusal> {
        self.log.met(member).map_err(|_| Refusal::Unavailable)
    }

    /// Checks that an admitted member still belongs to the cluster.
    pub fn check_present(&self, member: MemberId) -> Result<(), Refusal> {
        if self.status.borrow().membership.was_removed(member) {
            return Err(Refusal::Removed { member });
        }
        Ok(())
    }

    /// Checks that a call was meant for this member.
    pub fn check_receiver(&self, to: MemberId) -> Result<(), Refusal> {
        if to == self.own.member { Ok(()) } else { Err(Refusal::OtherMember) }
    }
}
