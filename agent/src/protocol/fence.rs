//! Fencing. This is the only place that decides whether the agent accepts a server's message.

use crate::protocol::{Fence, HighestFence};

/// The reason for rejecting a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the message is from another cluster")]
    Cluster,
    /// The message predates a restore from backup.
    #[error("stale cluster epoch {received}; this agent has seen {highest}")]
    ClusterEpoch { highest: u64, received: u64 },
    /// The message is from a deposed leader.
    #[error("stale term {received}; this agent has seen {highest}")]
    Term { highest: u64, received: u64 },
    /// The message is for another registration of this node.
    #[error("the message is for node registration {received}, but this agent's registration is {highest}")]
    Epoch { highest: u64, received: u64 },
}

/// Which node registrations [`check`] accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistrationKind {
    /// Accept only the current registration.
    Same,
    /// Accept the current registration or a later one.
    Renewed,
}

/// Validates a message's fencing token and returns the updated highest token.
///
/// # Errors
/// Returns an error if the token is stale, or belongs to another cluster or node registration.
pub fn check(
    highest: &HighestFence,
    fence: &Fence,
    registration: RegistrationKind,
) -> Result<HighestFence, Error> {
    if highest.cluster.is_some_and(|cluster| cluster != fence.cluster) {
        return Err(Error::Cluster);
    }
    if fence.cluster_epoch < highest.cluster_epoch {
        return Err(Error::ClusterEpoch { highest: highest.cluster_epoch, received: fence.cluster_epoch });
    }

    // Terms and registration epochs start over after a restore from backup. Only a `Welcome` message may
    // announce a restore.
    let restored = fence.cluster_epoch > highest.cluster_epoch && registration == RegistrationKind::Renewed;
    if fence.term < highest.term && !restored {
        return Err(Error::Term { highest: highest.term, received: fence.term });
    }

    let is_accepted_epoch = match registration {
        RegistrationKind::Same => fence.epoch == highest.epoch,
        RegistrationKind::Renewed => restored || fence.epoch >= highest.epoch,
    };
    if !is_accepted_epoch {
        return Err(Error::Epoch { highest: highest.epoch.0, received: fence.epoch.0 });
    }

    Ok(HighestFence {
        cluster: Some(fence.cluster),
        cluster_epoch: fence.cluster_epoch,
        term: fence.term,
        epoch: fence.epoch,
    })
}

#[cfg(test)]
mod tests {
    use berth_types::id::{ClusterId, NodeEpoch};

    use super::*;

    const HIGHEST: HighestFence =
        HighestFence { cluster: Some(ClusterId(1)), cluster_epoch: 2, term: 3, epoch: NodeEpoch(4) };
    const FENCE: Fence = Fence { cluster: ClusterId(1), cluster_epoch: 2, term: 3, epoch: NodeEpoch(4) };

    #[test]
    fn accepts_current_fence_and_records_higher_term() {
        assert_eq!(check(&HIGHEST, &FENCE, RegistrationKind::Same), Ok(HIGHEST));
        let later = Fence { term: 9, ..FENCE };
        assert_eq!(check(&HIGHEST, &later, RegistrationKind::Same).map(|highest| highest.term), Ok(9));
    }

    #[test]
    fn rejects_other_cluster_stale_term_and_other_registration() {
        let cases = [
            (Fence { cluster: ClusterId(7), ..FENCE }, Error::Cluster),
            (Fence { cluster_epoch: 1, ..FENCE }, Error::ClusterEpoch { highest: 2, received: 1 }),
            (Fence { term: 2, ..FENCE }, Error::Term { highest: 3, received: 2 }),
            (Fence { epoch: NodeEpoch(3), ..FENCE }, Error::Epoch { highest: 4, received: 3 }),
        ];
        for (fence, error) in cases {
            assert_eq!(check(&HIGHEST, &fence, RegistrationKind::Same), Err(error));
            assert_eq!(check(&HIGHEST, &fence, RegistrationKind::Renewed), Err(error));
        }
        let newer = Fence { epoch: NodeEpoch(5), ..FENCE };
        assert!(check(&HIGHEST, &newer, RegistrationKind::Same).is_err());
        assert!(check(&HIGHEST, &newer, RegistrationKind::Renewed).is_ok());
    }

    #[test]
    fn restored_cluster_may_reset_counters_only_in_welcome() {
        let restored = Fence { cluster_epoch: 3, term: 1, epoch: NodeEpoch(1), ..FENCE };
        assert!(check(&HIGHEST, &restored, RegistrationKind::Renewed).is_ok());
        assert!(check(&HIGHEST, &restored, RegistrationKind::Same).is_err());
    }
}
