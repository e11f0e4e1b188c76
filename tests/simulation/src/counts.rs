//! Coverage counters, with which tests check that the simulation has exercised each fault and feature.

use std::fmt;
use std::ops::AddAssign;

/// Defines [`Counts`] from a list of counters, so that its sum and its display cannot omit one.
macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counts how often each notable event occurred.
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
                $(writeln!(f, "  {:<22} {}", stringify!($name), self.$name)?;)*
                Ok(())
            }
        }
    };
}

counts! {
    /// Distinct log entries.
    entries,
    /// Terms with a leader, excluding the first.
    leader_changes,
    server_crashes,
    /// Crashes during a disk write.
    torn_writes,
    snapshots_built,
    /// Snapshots fetched from another member and installed.
    snapshot_installs,
    /// Network partitions.
    partitions,
    /// Stalls of one server's disk.
    stalls,
    /// Periods in which the disks of all servers were slow.
    slow_disk_periods,
    /// Leaders elected while all disks were slow.
    slow_elections,
    /// Proposals that succeeded while all disks were slow.
    slow_commits,
    /// Proposals that a leader held for its next batch.
    batched_proposals,
    /// Leaders that stepped down while they held proposals.
    batching_step_downs,
    /// Leadership transfers that were requested while the leader held proposals.
    batching_transfers,
    /// Process pauses.
    pauses,
    /// ReadIndex rounds with which a leader checked its quorum after a stall.
    quorum_checks,
    /// Servers that stopped because their disk was full or an fsync failed.
    disk_failures,
    /// Members that joined with empty disks, after a removal or a restore.
    replaced_members,
    /// Attempts that were placed after a backup, and that the restored cluster has adopted.
    adopted_attempts,
    /// Periods in which all servers were down for longer than the disconnect timeout.
    outages,
    /// Periods in which all nodes were cut off from the servers for longer than the disconnect timeout.
    blackouts,
    /// Frozen attempts that continued.
    thaws,
    /// Orderly shutdowns of hosts.
    shutdowns,
    agent_crashes,
    /// Agent crashes in which the host lost power.
    agent_reboots,
    /// Agent crashes in which the host lost its data directory.
    agents_wiped,
    /// Agent sessions that were established.
    sessions,
    /// Server messages that an agent rejected because they carried an outdated epoch or term.
    fenced,
    /// Agent reports rejected because their node had registered again.
    fenced_reports,
    /// Agent reports rejected because of a gap in their sequence numbers.
    missing_reports,
    /// Changes to a host's reported properties (facts) while its agent was running.
    facts_changes,
    /// Periods in which a server's wall clock was wrong.
    wrong_clocks,
    lost_nodes,
    /// Completed switchovers to the standby site.
    switchovers,
    /// Promotions of a standby.
    promotions,
    /// Scheduled times that ran at the active site without reaching the promoted standby.
    unreplicated_fires,
    /// Task retries after a failure.
    retries,
    requests,
    /// Client retries.
    repeated_requests,
    runs,
    child_runs,
    /// Attempts that held a permit of a semaphore.
    permits,
    /// Manually retried runs.
    retried_runs,
    /// Attempts preempted for another tenant.
    preemptions,
    /// Scheduled times that were run or skipped.
    fires,
    /// Attempts placed.
    attempts,
    /// Attempts that overlapped with an abandoned attempt of the same task, which some disconnect policies
    /// allow.
    overlaps,
    /// Ready instances of services that got a successor.
    replacements,
    /// Ready instances that were stopped before their successor started.
    replacements_in_place,
    /// Attempts of service tasks, excluding each task's first.
    service_restarts,
    /// Calls to sessions and keys that a leader has served.
    lock_calls,
    /// Holders of a leader lock that were killed because they had not renewed their session.
    fenced_leaders,
    /// Processes of services that their nodes started after a crash.
    restarts_in_place,
}
