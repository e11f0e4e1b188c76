//! Runs the rules of founding and admission with crashes, partitions, lost disks and lost messages.
//!
//! Every greeting, decision and delivery is a step of its own, so any fault can fall between two of them. Raft is
//! reduced to its guarantee: each cluster has one `Membership`, which a voter can change while it reaches a majority.
//! The simulation in `tests/simulation` covers Raft itself.
//!
//! The checks:
//!
//! - Nobody founds a cluster while a server keeps one that has served.
//! - No cluster starts to serve before every server has had its state, or while a disk still holds another that has served.
//! - No ID is stored by two servers, or twice by one.
//! - Only an operator removes a voter.
//! - After the faults, a cluster that still has its quorum regains all servers, with one command per lost disk.

use std::collections::BTreeSet;

use berth_raft::membership::{Change, MemberId, Membership, Suffrage};

use super::conversation::Greeting;
use super::rules::{self, Step};

const SEEDS: u64 = 600;
const FAULTY_STEPS: usize = 600;
const QUIET_STEPS: usize = 1_500;

/// A deliberate mistake, which the checks must notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// The founder takes a server that does not answer for one without state.
    FoundsOnSilence,
    /// The founder serves before the others have joined.
    ServesAtOnce,
    /// The leader removes what it has read as a learner, even if that has become a voter since.
    RemovesUnconditionally,
}

/// What a server's disk says: the index of its cluster, and its ID there.
type Identity = (usize, MemberId);

#[derive(Debug, Default)]
struct Server {
    disk: Option<Identity>,
    /// The ID of the running process.
    process: Option<u64>,
    /// Servers reach each other if they are on the same side.
    side: bool,
    /// The answers that this process has collected toward founding.
    answers: Vec<Option<Greeting>>,
    /// For the checks, all disks at the time of the first of those answers.
    disks_before: Vec<Identity>,
    conversation: Option<Conversation>,
}

/// The one conversation that a waiting server has with a leader.
#[derive(Debug, Clone, Copy)]
enum Conversation {
    Greeted { leader: usize, cluster: usize, step: Step },
    Invited(Identity),
}

#[derive(Debug)]
struct Cluster {
    membership: Membership,
    /// The membership as a leader has read it for its current round.
    read: Membership,
    has_served: bool,
}

#[derive(Debug, Default)]
struct Counts {
    served: usize,
    founded_again: usize,
    removed_learners: usize,
    replaced_voters: usize,
}

struct World<'a> {
    random: u64,
    bug: Option<Bug>,
    names: Vec<String>,
    servers: Vec<Server>,
    clusters: Vec<Cluster>,
    stored: BTreeSet<Identity>,
    counts: &'a mut Counts,
}

impl World<'_> {
    /// Returns the next number of a linear congruential generator with Knuth's MMIX parameters.
    fn next(&mut self) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.random
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() >> 33).unwrap() % bound
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let (from, to) = (&self.servers[from], &self.servers[to]);
        from.process.is_some() && to.process.is_some() && from.side == to.side
    }

    fn greeting(&self, from: usize, to: usize) -> Option<Greeting> {
        let server = &self.servers[to];
        if !self.reaches(from, to) || server.disk.is_some() || server.conversation.is_some() {
            return None;
        }
        Some(Greeting { process: server.process?, peers: self.names.clone(), ..Greeting::default() })
    }

    fn is_live(&self, from: usize, member: Identity) -> bool {
        (0..self.servers.len()).any(|at| self.servers[at].disk == Some(member) && self.reaches(from, at))
    }

    /// Returns the cluster that this server can lead now.
    fn led_by(&self, at: usize) -> Option<usize> {
        let (cluster, id) = self.servers[at].disk?;
        let membership = &self.clusters[cluster].membership;
        let live = membership.voters().filter(|voter| self.is_live(at, (cluster, *voter))).count();
        (membership.is_voter(id) && live > membership.voters().count() / 2).then_some(cluster)
    }

    /// Returns whether a server has had this cluster on its disk since before `founder` began to dial.
    fn was_kept(&self, founder: usize, cluster: usize) -> bool {
        let mut disks = self.servers.iter().filter_map(|server| server.disk);
        disks.any(|disk| disk.0 == cluster && self.servers[founder].disks_before.contains(&disk))
    }

    fn store(&mut self, at: usize, identity: Identity) -> Result<(), String> {
        self.servers[at].disk = Some(identity);
        self.servers[at].conversation = None;
        if self.stored.insert(identity) { Ok(()) } else { Err(format!("{identity:?} was stored twice")) }
    }

    fn inject_fault(&mut self) {
        let at = self.below(self.servers.len());
        let kind = self.below(5);
        let server = &mut self.servers[at];
        match kind {
            0 => *server = Server { disk: server.disk, side: server.side, ..Server::default() },
            1 => *server = Server { side: server.side, ..Server::default() },
            2 => server.side = true,
            3 => server.conversation = None,
            _ => self.servers.iter_mut().for_each(|server| server.side = false),
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let at = self.below(self.servers.len());
        if self.servers[at].process.is_none() {
            self.servers[at].process = Some(self.next());
            return Ok(());
        }

        match self.led_by(at) {
            Some(cluster) => self.lead(at, cluster),
            None if self.servers[at].disk.is_some() => Ok(()),
            None if self.servers[at].conversation.is_some() && self.below(2) == 0 => self.converse(at),
            None => self.try_to_found(at),
        }
    }

    /// Collects one more answer, or decides once all names have been dialed.
    fn try_to_found(&mut self, at: usize) -> Result<(), String> {
        let next = self.servers[at].answers.len();
        if next == 0 {
            self.servers[at].disks_before = self.servers.iter().filter_map(|server| server.disk).collect();
        }
        if next < self.names.len() {
            let mut answer = self.greeting(at, next);
            if self.bug == Some(Bug::FoundsOnSilence) && answer.is_none() {
                answer =
                    Some(Greeting { process: self.next(), peers: self.names.clone(), ..Greeting::default() });
            }
            self.servers[at].answers.push(answer);
            return Ok(());
        }

        let answers = std::mem::take(&mut self.servers[at].answers);
        let own = Greeting {
            process: self.servers[at].process.unwrap(),
            peers: self.names.clone(),
            ..Greeting::default()
        };
        if rules::check_founding(&own, &answers).is_err() {
            return Ok(());
        }

        if self
            .clusters
            .iter()
            .enumerate()
            .any(|(cluster, known)| known.has_served && self.was_kept(at, cluster))
        {
            return Err("a cluster was founded although a server has kept the previous one".to_owned());
        }

        let has_gate = self.bug != Some(Bug::ServesAtOnce);
        let membership =
            Membership::founded(1, self.names[0].clone(), if has_gate { self.names.len() } else { 1 });
        self.counts.founded_again += usize::from(!self.clusters.is_empty());
        self.clusters.push(Cluster { read: membership.clone(), membership, has_served: false });
        self.store(at, (self.clusters.len() - 1, 1))
    }

    fn lead(&mut self, leader: usize, cluster: usize) -> Result<(), String> {
        let other = self.below(self.servers.len());
        let membership = self.clusters[cluster].membership.clone();
        match self.below(4) {
            0 => self.clusters[cluster].read = membership,
            1 if self.greeting(leader, other).is_some() => {
                let is_live = |id| self.is_live(leader, (cluster, id));
                let step =
                    rules::decide(&self.names[other], &self.names, &self.clusters[cluster].read, is_live);
                self.servers[other].conversation = Some(Conversation::Greeted { leader, cluster, step });
            }
            2 => {
                let learners = membership.members().filter(|member| member.suffrage == Suffrage::Learner);
                let caught_up: Vec<MemberId> = learners
                    .map(|member| member.id)
                    .filter(|id| self.is_live(leader, (cluster, *id)))
                    .collect();
                if let Some(&id) = caught_up.first()
                    && caught_up.len() >= membership.still_awaited()
                {
                    self.clusters[cluster].membership.apply(&Change::Promote { id, incarnation: 1 });
                }
            }
            3 if !membership.is_forming() => return self.serve(cluster),
            _ => {}
        }
        Ok(())
    }

    fn serve(&mut self, cluster: usize) -> Result<(), String> {
        if std::mem::replace(&mut self.clusters[cluster].has_served, true) {
            return Ok(());
        }
        self.counts.served += 1;

        // An earlier cluster may be replaced only if every disk was lost, and so was every server's knowledge of it.
        let mut on_disks = self.servers.iter().filter_map(|server| server.disk).map(|(other, _)| other);
        if on_disks.any(|other| other != cluster && self.clusters[other].has_served) {
            return Err("two clusters have served".to_owned());
        }

        // That is a fault of all servers only if each of them had the cluster.
        let holders = self.stored.iter().filter(|(of, _)| *of == cluster).count();
        if holders < self.names.len() {
            return Err("a cluster has served before all servers had its state".to_owned());
        }
        Ok(())
    }

    /// Takes the next step in the conversation of the waiting server `at`.
    fn converse(&mut self, at: usize) -> Result<(), String> {
        let (leader, cluster, step) = match self.servers[at].conversation.take().unwrap() {
            Conversation::Invited(identity) => return self.store(at, identity),
            Conversation::Greeted { leader, cluster, step } => (leader, cluster, step),
        };
        if self.led_by(leader) != Some(cluster) {
            return Ok(());
        }

        let address = self.names[at].clone();
        let membership = &mut self.clusters[cluster].membership;
        match step {
            Step::Admit if membership.members().all(|member| member.address != address) => {
                let id = membership.next_id();
                membership.apply(&Change::AddLearner { id, address, standby: false });
                self.servers[at].conversation = Some(Conversation::Invited((cluster, id)));
            }
            Step::RemoveLearner(id) if membership.is_voter(id) => {
                if self.bug == Some(Bug::RemovesUnconditionally) {
                    return Err(format!("voter {id} was removed without an operator"));
                }
            }
            Step::RemoveLearner(id) => {
                self.counts.removed_learners += usize::from(membership.apply(&Change::Remove { id }));
                if self.servers.iter().any(|server| server.disk == Some((cluster, id))) {
                    return Err(format!("learner {id} was removed although it has its disk"));
                }
            }
            // The operator runs the command that the refusal names.
            Step::Refuse(id) => {
                self.counts.replaced_voters += usize::from(membership.apply(&Change::Remove { id }));
                if self.servers.iter().any(|server| server.disk == Some((cluster, id))) {
                    return Err(format!("the operator was told to remove {id}, which has its disk"));
                }
            }
            Step::Admit => {}
        }
        Ok(())
    }

    /// Returns whether all servers vote in one cluster, or lost disks have left none that can admit them.
    fn has_settled(&self) -> bool {
        if self.servers.iter().any(|server| server.process.is_none()) {
            return false;
        }

        let on_disks: BTreeSet<usize> =
            self.servers.iter().filter_map(|server| Some(server.disk?.0)).collect();
        let has_leader = (0..self.servers.len()).any(|at| self.led_by(at).is_some());
        if on_disks.len() > 1 || (on_disks.len() == 1 && !has_leader) {
            return true;
        }

        let votes = |(cluster, id): Identity| {
            self.clusters[cluster].has_served && self.clusters[cluster].membership.is_voter(id)
        };
        self.servers.iter().all(|server| server.disk.is_some_and(votes))
    }
}

fn run(seed: u64, bug: Option<Bug>, counts: &mut Counts) -> Result<(), String> {
    let size = if seed.is_multiple_of(3) { 5 } else { 3 };
    let mut world = World {
        random: seed,
        bug,
        names: (0..size).map(|at| format!("server-{at}:7071")).collect(),
        servers: (0..size).map(|_| Server::default()).collect(),
        clusters: Vec::new(),
        stored: BTreeSet::new(),
        counts,
    };

    let steps_per_fault = 8 << world.below(4);
    for _ in 0..FAULTY_STEPS {
        if world.below(steps_per_fault) == 0 {
            world.inject_fault();
        }
        world.step()?;
    }

    world.servers.iter_mut().for_each(|server| server.side = false);
    for _ in 0..QUIET_STEPS * size {
        world.step()?;
        if world.has_settled() {
            return Ok(());
        }
    }
    Err(format!("the cluster has not recovered: {:?}, {:?}", world.servers, world.clusters))
}

#[test]
fn one_cluster_serves_despite_crashes_partitions_and_lost_disks() {
    let mut counts = Counts::default();
    for seed in 0..SEEDS {
        run(seed, None, &mut counts).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }

    let Counts { served, founded_again, removed_learners, replaced_voters } = counts;
    assert!(
        [served, founded_again, removed_learners, replaced_voters].iter().all(|count| *count >= 10),
        "{counts:?}"
    );
}

#[test]
fn checks_notice_injected_bugs() {
    for bug in [Bug::FoundsOnSilence, Bug::ServesAtOnce, Bug::RemovesUnconditionally] {
        let is_noticed = (0..20 * SEEDS).any(|seed| run(seed, Some(bug), &mut Counts::default()).is_err());
        assert!(is_noticed, "{bug:?}");
    }
}
