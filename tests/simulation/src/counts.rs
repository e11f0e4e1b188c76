//! Coverage counters of a simulation.

use std::fmt;
use std::ops::AddAssign;

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// How often things happened.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl AddAssign for Counts {
            fn add_assign(&mut self, other: Counts) {
                $(self.$name += other.$name;)*
            }
        }

        impl fmt::Display for Counts {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                $(writeln!(f, "  {:<20} {}", stringify!($name), self.$name)?;)*
                Ok(())
            }
        }
    };
}

counts! {
    /// Entries of logs, each counted once.
    entries,
    /// Terms with a leader, after the first.
    leader_changes,
    /// Servers that stopped without warning.
    server_crashes,
    /// Crashes during a write to the disk.
    torn_writes,
    /// Snapshots written.
    snapshots_built,
    /// Snapshots fetched from another member and taken as the state.
    snapshot_installs,
    cuts,
    stalls,
    /// Periods in which the disks of all servers were slow.
    slow_disk_periods,
    /// Leaders that took office while all disks were slow.
    slow_elections,
    /// Proposals that succeeded while all disks were slow.
    slow_commits,
    /// Proposals that a leader held for its next batch.
    batched_proposals,
    /// Leaders that stepped down while they held proposals.
    batching_step_downs,
    /// Leadership transfers that were requested while the leader held proposals.
    batching_transfers,
    /// Times that a server was paused.
    pauses,
    /// Agents that stopped without warning.
    agent_crashes,
    /// Crashed agents whose machine lost power.
    agent_reboots,
    /// Crashed agents whose machine lost its directory.
    agents_wiped,
    /// Sessions that were welcomed.
    sessions,
    /// Messages of servers that an agent's fence refused.
    fenced,
    /// Reports of agents that the state machine refused because their node had registered anew.
    fenced_reports,
    /// Reports of agents that the state machine refused because an earlier one was missing.
    missing_reports,
    /// Times that the facts of a machine changed under its agent.
    facts_changes,
    /// Wall clocks of servers set wrong for a while.
    wrong_clocks,
    lost_nodes,
    /// Tasks tried again after a failure.
    retries,
    requests,
    /// Times that the client asked again.
    repeated_requests,
    runs,
    /// Runs that began again after their end.
    retried_runs,
    /// Attempts that were stopped for another tenant.
    preemptions,
    /// Due instants decided.
    fires,
    /// Attempts placed.
    attempts,
    /// Attempts that ran while an earlier attempt of the same task still ran, on a node that was given up.
    /// Tasks that may go on without contact allow this.
    overlaps,
}
