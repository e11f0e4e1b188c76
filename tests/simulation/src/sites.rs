//! The operator of a cluster with a standby site, who alternates between switchovers and promotions.
//!
//! A standby replicates the log but does not vote. A switchover is the planned exchange of the two sites'
//! roles. A promotion makes a standby take over without contact to the active site. That site must fence
//! itself (stop serving) after `fence_after`, and the standby waits longer than that before it resumes. This
//! module checks that the old site has stopped by then, and that no scheduled time runs at both sites.
//!
//! A promotion here works on a copy of the standby's state and has no agents. That is the worst case, because
//! no node reports what the other site has run. The copy is then discarded, and the fenced site must recover.
//! [`crate::restore`] covers the promotion after which the agents continue.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_raft::driver::{ChangeRequest, Status, fence_wait};
use berth_state::forecast::simulate;
use berth_state::{State, invariants};
use berth_types::command::Command;
use berth_types::model::RunCause;
use berth_types::time::{Millis, Timestamp};

use crate::options::Options;
use crate::runtime::events::Event;
use crate::runtime::network::Partition;
use crate::runtime::random::Random;
use crate::server::{Running, peer_address};
use crate::simulation::{EPOCH, Simulation};

const TICK_MS: u64 = 250;
const FENCE_AFTER_MS: u32 = 5_000;
/// How long the partition lasts after the promoted standby has resumed.
const OBSERVATION_MS: u64 = 3_000;

#[derive(Debug)]
pub(crate) struct Sites {
    random: Random,
    phase: Phase,
    /// The members that voted after the last completed switchover.
    voters: BTreeSet<u64>,
}

#[derive(Debug)]
enum Phase {
    /// Adds the standbys and sets `fence_after` if necessary, then requests a switchover.
    Connected,
    /// The switchover may still be in progress when the sites are partitioned.
    Switching {
        partition_at: u64,
    },
    Partitioned {
        partition: u64,
        promoted: Box<State>,
        resume_at: u64,
    },
}

impl Sites {
    pub(crate) fn new(options: &Options) -> Sites {
        Sites { random: Random::new(options.seed, "sites"), phase: Phase::Connected, voters: BTreeSet::new() }
    }
}

impl Simulation {
    pub(crate) fn on_sites_tick(&mut self) {
        self.events.schedule(self.now + TICK_MS, Event::Sites);
        self.count_switchover();

        self.sites.phase = match std::mem::replace(&mut self.sites.phase, Phase::Connected) {
            Phase::Connected => self.request_next_change(),
            Phase::Switching { .. } | Phase::Partitioned { .. } if self.quiet => Phase::Connected,
            phase @ Phase::Switching { partition_at } if self.now >= partition_at => {
                self.promote().unwrap_or(phase)
            }
            Phase::Partitioned { partition, promoted, resume_at }
                if self.now >= resume_at + OBSERVATION_MS =>
            {
                if let Err(message) = self.check_promotion(*promoted, resume_at) {
                    self.fail(message);
                }
                self.network.heal(partition);
                Phase::Connected
            }
            phase @ Phase::Partitioned { resume_at, .. } if self.now >= resume_at => {
                if let Some((id, _)) = self.serving_leader() {
                    self.fail(format!("server {id} is still serving after a promoted standby has resumed"));
                }
                phase
            }
            phase @ (Phase::Switching { .. } | Phase::Partitioned { .. }) => phase,
        };
    }

    pub(crate) fn are_sites_settled(&self) -> bool {
        self.awake_servers().all(|(_, running)| !running.member.status().membership.is_switching_over())
    }

    fn awake_servers(&self) -> impl Iterator<Item = (u64, &Running)> {
        let awake = self.servers.iter().filter(|server| server.paused_until < self.now);
        awake.filter_map(|server| Some((server.id, server.up.as_ref()?)))
    }

    /// Returns the unpaused server that acts as the leader. If several do, returns the one with the highest
    /// term.
    pub(crate) fn serving_leader(&self) -> Option<(u64, Status)> {
        let leaders = self.awake_servers().filter(|(_, running)| running.leader.is_some());
        leaders
            .map(|(id, running)| (id, running.member.status().clone()))
            .max_by_key(|(_, status)| status.term)
    }

    fn count_switchover(&mut self) {
        let Some((_, Status { membership, .. })) = self.serving_leader() else { return };
        if membership.is_switching_over() {
            return;
        }

        // A switchover replaces every voter.
        let before = std::mem::replace(&mut self.sites.voters, membership.voters().collect());
        if !before.is_empty() && before.is_disjoint(&self.sites.voters) {
            self.counts.switchovers += 1;
        }
    }

    fn request_next_change(&mut self) -> Phase {
        let Some((leader, Status { membership, .. })) = self.serving_leader() else {
            return Phase::Connected;
        };

        let change = if membership.next_id() <= self.options.servers() {
            ChangeRequest::AddStandby { address: peer_address(membership.next_id()) }
        } else if self.quiet {
            return Phase::Connected;
        } else if membership.fence_after().is_none() {
            ChangeRequest::SetFenceAfter { millis: Some(FENCE_AFTER_MS) }
        } else if membership.is_switching_over() {
            return Phase::Switching { partition_at: self.now + self.sites.random.below(15_000) };
        } else {
            ChangeRequest::SwitchOver { to: membership.standbys().collect() }
        };

        self.request_change(leader, change);
        Phase::Connected
    }

    /// Partitions the sites and promotes a standby. Returns `None` if there is no leader or no eligible
    /// standby.
    ///
    /// Promoting at the very start of the partition is the hardest case, because the active site then has the
    /// most time left before it must stop serving.
    fn promote(&mut self) -> Option<Phase> {
        let (leader, Status { membership, .. }) = self.serving_leader()?;
        let candidates = self.awake_servers().filter(|(id, running)| {
            membership.other_site(leader).any(|other| other == *id)
                && running.member.status().membership.may_take_over(*id)
        });
        let (id, standby) = candidates.max_by_key(|(_, running)| running.member.status().last)?;

        let fence_after: Duration = standby.member.status().membership.fence_after()?;
        let promoted = Box::new(standby.views.latest().state.clone().promoted(2, Some(fence_after.into())));
        self.history.lock().log_event(|| format!("the sites are partitioned, and server {id} is promoted"));

        let resume_at = self.now + Millis::from(fence_wait(fence_after)).0;
        Some(Phase::Partitioned { partition: self.network.partition(Partition::Sites), promoted, resume_at })
    }

    /// Resumes the promoted state, fires its schedules until now, and compares its runs with the other site's.
    fn check_promotion(&mut self, mut state: State, resume_at: u64) -> Result<(), String> {
        let before = state.clone();
        let resumed = Timestamp(EPOCH + resume_at);
        simulate(&mut state, Command::Resume { force: true, catch_up: false }, resumed);
        let mut calendar = ScheduleCache::default();
        while let Some(command) =
            berth_planner::resume::adoption(&state, berth_calendar::format_date, &mut calendar)
        {
            simulate(&mut state, command, resumed);
        }

        for now in (resume_at..=self.now).step_by(1_000).map(|at| Timestamp(EPOCH + at)) {
            let fires = due::fires(&state, &mut calendar, now, usize::MAX);
            simulate(&mut state, Command::Fire(fires), now);
        }
        invariants::check(&state).map_err(|violation| format!("after a promotion: {violation}"))?;

        let history = self.history.lock();
        let elsewhere = &history.fires.runs;
        for (handle, run) in state.tables().runs().iter() {
            let has_fired = matches!(run.cause, RunCause::Schedule { .. })
                && before.tables().runs().get(handle).is_none();
            if has_fired && elsewhere.contains(&(run.job, run.logical_date)) {
                return Err(format!("{:?} ran for {:?} at both sites", run.job, run.logical_date));
            }
        }

        self.counts.promotions += 1;
        self.counts.unreplicated_fires +=
            elsewhere.iter().filter(|(_, at)| *at > before.time()).count() as u64;
        Ok(())
    }
}
