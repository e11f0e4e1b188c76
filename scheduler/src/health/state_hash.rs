//! State hash check: members compare the hashes of their states. A member whose state differs from the
//! majority's stops, and refuses to restart from that state.
//!
//! Each member queries the others itself, so no single member, not even the leader, decides which state is
//! wrong. If no hash has a majority, all members keep running, because stopping them all would take down the
//! cluster although one state may be correct.
//!
//! All members (servers) apply the same log, so a difference means a nondeterministic state machine or
//! corrupt data. Members apply entries at different speeds, so they compare *checkpoints*: hashes that each
//! has recorded at the same log index.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_raft::membership::MemberId;

use crate::raft_log::Log;

/// Marker file in the data directory of a member whose state has diverged.
const MARKER: &str = "state-differs";
/// Number of attempts to compare the state hashes at one log index before moving on to the next recorded
/// hash.
const ROUNDS: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this server's state has diverged from the majority, so it must not serve or vote. Run `berth \
     operator remove` on a healthy server, move this data directory aside, and rejoin through `server.peers` or \
     `berth operator join-token server`"
)]
pub struct DivergedError;

/// Why a member must not start from a data directory.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error(transparent)]
    Diverged(#[from] DivergedError),
    #[error("cannot check whether {} exists", marker.display())]
    Unreadable { marker: PathBuf, source: io::Error },
}

/// Compares the state of this member with those of the others.
#[derive(Debug)]
pub struct StateHashCheck {
    log: Log,
    marker: PathBuf,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Consistent,
    Diverged,
    Undecided,
}

impl StateHashCheck {
    pub fn new(log: Log, data_dir: &Path) -> StateHashCheck {
        StateHashCheck { log, marker: data_dir.join(MARKER) }
    }

    /// Checks that a member may start from this directory.
    ///
    /// # Errors
    /// Fails if the directory is marked as diverged, or if that cannot be determined.
    pub fn check(data_dir: &Path) -> Result<(), CheckError> {
        let marker = data_dir.join(MARKER);
        match marker.try_exists() {
            Ok(false) => Ok(()),
            Ok(true) => Err(DivergedError.into()),
            Err(source) => Err(CheckError::Unreadable { marker, source }),
        }
    }

    /// Compares the hash of every checkpoint until the server stops.
    ///
    /// # Errors
    /// Fails if this member's state has diverged, after marking the directory.
    pub async fn run(self) -> Result<(), DivergedError> {
        let mut views = self.log.views();
        let mut compared = 0;
        while let Some(view) = views.changed().await {
            let Some((index, hash)) = view.checkpoint else { continue };
            if index <= compared {
                continue;
            }

            compared = index;
            drop(view);
            self.compare(index, hash).await?;
        }
        Ok(())
    }

    /// Writes the marker that keeps this member from restarting with its current state.
    fn mark_diverged(&self, index: u64) {
        if let Err(error) = berth_durable::write_private_file(&self.marker, index.to_string().as_bytes()) {
            tracing::error!(%error, "cannot mark the data directory as diverged");
        }
    }

    /// Asks the other voters for their hashes at `index`, until one hash has a majority or the rounds run out.
    async fn compare(&self, index: u64, own: u128) -> Result<(), DivergedError> {
        let me = self.log.node().identity().member;
        let mut others = BTreeMap::new();
        for _ in 0..ROUNDS {
            let membership = self.log.node().status().borrow().membership.clone();
            for voter in membership.voters().filter(|voter| *voter != me) {
                if !others.contains_key(&voter)
                    && let Some(hash) = self.log.hash_of(voter, index).await
                {
                    others.insert(voter, hash);
                }
            }

            let voters: Vec<MemberId> = membership.voters().collect();
            match verdict(me, own, &others, &voters) {
                Verdict::Consistent => return Ok(()),
                Verdict::Diverged => {
                    tracing::error!(log.index = index, "state diverged from the majority; stopping");
                    self.mark_diverged(index);
                    return Err(DivergedError);
                }
                Verdict::Undecided => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }

        if others.values().any(|hash| *hash != own) {
            tracing::error!(log.index = index, "server states have diverged, and no hash has a majority");
        }
        Ok(())
    }
}

fn verdict(me: MemberId, own: u128, others: &BTreeMap<MemberId, u128>, voters: &[MemberId]) -> Verdict {
    let majority = voters.len() / 2 + 1;
    let mut votes: BTreeMap<u128, usize> = BTreeMap::new();
    for voter in voters {
        let hash = if *voter == me { Some(&own) } else { others.get(voter) };
        if let Some(hash) = hash {
            *votes.entry(*hash).or_default() += 1;
        }
    }

    match votes.into_iter().find(|(_, count)| *count >= majority) {
        Some((hash, _)) if hash == own => Verdict::Consistent,
        Some(_) => Verdict::Diverged,
        None => Verdict::Undecided,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_three(own: u128, others: &[(MemberId, u128)]) -> Verdict {
        verdict(1, own, &others.iter().copied().collect(), &[1, 2, 3])
    }

    #[test]
    fn only_a_member_outvoted_by_majority_stops() {
        assert_eq!(of_three(7, &[(2, 7)]), Verdict::Consistent);
        assert_eq!(of_three(7, &[(2, 8), (3, 7)]), Verdict::Consistent, "server 2 has diverged");
        assert_eq!(of_three(8, &[(2, 7), (3, 7)]), Verdict::Diverged);
        assert_eq!(of_three(8, &[(2, 7)]), Verdict::Undecided, "neither hash has a majority");
        assert_eq!(of_three(8, &[(2, 7), (3, 6)]), Verdict::Undecided);
        assert_eq!(of_three(8, &[(7, 9), (8, 9)]), Verdict::Undecided, "only voters count");
    }

    #[test]
    fn learner_is_compared_with_voters() {
        let others = [(1, 7), (2, 7)].into();
        assert_eq!(verdict(4, 8, &others, &[1, 2, 3]), Verdict::Diverged);
        assert_eq!(verdict(4, 7, &others, &[1, 2, 3]), Verdict::Consistent);
        assert_eq!(verdict(1, 7, &BTreeMap::new(), &[1]), Verdict::Consistent);
    }

    #[test]
    fn refuses_to_start_from_diverged_directory() {
        let directory = tempfile::tempdir().unwrap();
        StateHashCheck::check(directory.path()).unwrap();
        std::fs::write(directory.path().join(MARKER), "10000").unwrap();
        assert!(matches!(StateHashCheck::check(directory.path()), Err(CheckError::Diverged(_))));
    }

    #[test]
    fn refuses_to_start_if_the_marker_cannot_be_read() {
        // A link to itself causes an I/O error even for root.
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(MARKER, directory.path().join(MARKER)).unwrap();

        assert!(matches!(StateHashCheck::check(directory.path()), Err(CheckError::Unreadable { .. })));
    }
}
