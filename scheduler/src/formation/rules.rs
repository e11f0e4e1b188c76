//! Who may found a cluster, and whom its leader admits. These functions do no I/O, so that `simulation` can run them.

use std::collections::BTreeSet;

use berth_raft::membership::{MemberId, Membership, Suffrage};

use super::conversation::Greeting;

/// Why a server may not found a cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("only the server at {0} founds a cluster")]
    NotFirst(String),
    #[error("a cluster is founded only when all listed servers are new, and {0} has not confirmed that")]
    NoGreeting(String),
    #[error("the server at {0} has a different `server.peers`; use the same list, in the same order")]
    OtherList(String),
    #[error("{0} leads to the same server as another name in `server.peers`")]
    SameServer(String),
    #[error("a standby cannot found a cluster; list another server first")]
    Standby,
}

/// Checks whether the server that greets with `own` may found a cluster. `answers` has one entry per name in its list.
pub(super) fn check_founding(own: &Greeting, answers: &[Option<Greeting>]) -> Result<(), Obstacle> {
    assert_eq!(own.peers.len(), answers.len());

    let mut processes = BTreeSet::new();
    for (name, answer) in own.peers.iter().zip(answers) {
        let Some(greeting) = answer else { return Err(Obstacle::NoGreeting(name.clone())) };
        if greeting.peers != own.peers {
            return Err(Obstacle::OtherList(name.clone()));
        }
        if processes.is_empty() && greeting.process != own.process {
            return Err(Obstacle::NotFirst(name.clone()));
        }
        if !processes.insert(greeting.process) {
            return Err(Obstacle::SameServer(name.clone()));
        }
    }

    if own.standby { Err(Obstacle::Standby) } else { Ok(()) }
}

/// What the leader does about a listed name at which a server waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Admit,
    /// The name's learner has lost its invitation or its disk. It has never had a vote.
    RemoveLearner(MemberId),
    /// The server may be this member without its disk, and only an operator may replace that.
    Refuse(MemberId),
}

/// Decides about the server that waits at `name`. The membership must have been read before it greeted, so that a
/// learner at that name cannot be the result of a later conversation.
pub(super) fn decide(
    name: &str,
    peers: &[String],
    membership: &Membership,
    is_live: impl Fn(MemberId) -> bool,
) -> Step {
    if let Some(member) = membership.members().find(|member| member.address == name) {
        return match member.suffrage {
            Suffrage::Learner => Step::RemoveLearner(member.id),
            Suffrage::Voter | Suffrage::Nonvoter => Step::Refuse(member.id),
        };
    }

    // A voter may be recorded under another spelling, such as an IP address. Admitting its host beside it would raise
    // the quorum without adding a server.
    let mut voters = membership.members().filter(|member| member.suffrage == Suffrage::Voter);
    match voters.find(|voter| !peers.contains(&voter.address) && !is_live(voter.id)) {
        Some(silent) => Step::Refuse(silent.id),
        None => Step::Admit,
    }
}

#[cfg(test)]
mod tests {
    use berth_raft::membership::Change;

    use super::*;

    fn greeting(process: u64) -> Greeting {
        Greeting { process, peers: vec!["a:1".into(), "b:1".into(), "c:1".into()], ..Greeting::default() }
    }

    #[test]
    fn only_the_first_founds_and_only_with_all_others() {
        let all = [1, 2, 3].map(|process| Some(greeting(process)));
        let with_last = |last| check_founding(&greeting(1), &[Some(greeting(1)), Some(greeting(2)), last]);
        let mut reordered = greeting(3);
        reordered.peers.swap(1, 2);

        assert_eq!(check_founding(&greeting(1), &all), Ok(()));
        assert_eq!(check_founding(&greeting(2), &all), Err(Obstacle::NotFirst("a:1".into())));
        assert_eq!(check_founding(&Greeting { standby: true, ..greeting(1) }, &all), Err(Obstacle::Standby));
        assert_eq!(with_last(None), Err(Obstacle::NoGreeting("c:1".into())));
        assert_eq!(with_last(Some(reordered)), Err(Obstacle::OtherList("c:1".into())));
        assert_eq!(with_last(Some(greeting(2))), Err(Obstacle::SameServer("c:1".into())));
    }

    #[test]
    fn a_voter_is_never_replaced_without_an_operator() {
        let peers = greeting(0).peers;
        let mut membership = Membership::initial([(1, "a:1".into()), (2, "10.0.0.2:1".into())]);
        assert!(membership.apply(&Change::AddLearner { id: 3, address: "c:1".into(), standby: false }));

        assert_eq!(decide("a:1", &peers, &membership, |_| true), Step::Refuse(1));
        assert_eq!(decide("b:1", &peers, &membership, |id| id != 2), Step::Refuse(2));
        assert_eq!(decide("b:1", &peers, &membership, |id| id != 1), Step::Admit);
        assert_eq!(decide("c:1", &peers, &membership, |_| false), Step::RemoveLearner(3));
    }
}
