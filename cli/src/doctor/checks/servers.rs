//! Checks based on the servers' own alarms and metrics.

use std::collections::BTreeSet;

use berth_client::api::AlarmKind;

use super::{format_names, group_by_key};
use crate::doctor::Finding;
use crate::doctor::survey::{Server, Survey};

/// A check on a server's metrics, with the same threshold as the corresponding alert.
struct MetricCheck {
    check: &'static str,
    is_failing: fn(&Server) -> bool,
    text: &'static str,
    alert: &'static str,
}

const METRIC_CHECKS: &[MetricCheck] = &[
    MetricCheck {
        check: "disk_slow",
        is_failing: |server| server.metric("berth_raft_recent_fsync_milliseconds") > 250,
        text: "writes to the Raft log take more than 250 ms",
        alert: "BerthServerDiskSlow",
    },
    MetricCheck {
        check: "elections_failing",
        is_failing: |server| server.metric("berth_raft_election_backoff_level") > 2,
        text: "elections keep failing, so the election timeout has been raised",
        alert: "BerthElectionsFailing",
    },
    MetricCheck {
        check: "logs_not_stored",
        is_failing: |server| server.metric("berth_logs_failing") > 0,
        text: "cannot store task logs",
        alert: "BerthLogsNotStored",
    },
    MetricCheck {
        check: "search_index_lag",
        is_failing: |server| server.metric("berth_logs_unindexed_bytes") > 50_000_000,
        text: "the search index is more than 50 MB behind",
        alert: "BerthSearchIndexLag",
    },
    MetricCheck {
        check: "standby_lag",
        is_failing: |server| server.metric("berth_scheduler_standby_lag_seconds") > 60,
        text: "a standby lacks entries or blobs from more than a minute ago; see `berth operator standby`",
        alert: "BerthStandbyLagging",
    },
    MetricCheck {
        check: "schedules_late",
        is_failing: |server| {
            server.metric("berth_scheduler_timer_lag_seconds") > 60
                && server.metric("berth_scheduler_leading_servers") == 1
                && server.metric("berth_scheduler_pending_resumes") == 0
        },
        text: "schedules and timeouts are more than a minute late",
        alert: "BerthSchedulesLate",
    },
    MetricCheck {
        check: "tenant_near_share",
        is_failing: |server| {
            server.metric("berth_scheduler_nearly_full_tenants") > 0
                && server.metric("berth_scheduler_leading_servers") == 1
        },
        text: "a tenant holds at least 80% of its share of the state memory",
        alert: "BerthTenantNearShare",
    },
    MetricCheck {
        check: "snapshot_unreadable",
        is_failing: |server| server.metric("berth_raft_unreadable_snapshots_total") > 0,
        text: "a snapshot has failed verification since the server started",
        alert: "BerthSnapshotUnreadable",
    },
];

pub(super) fn metrics(survey: &Survey, findings: &mut Vec<Finding>) {
    for MetricCheck { check, is_failing, text, alert } in METRIC_CHECKS {
        let failing = survey.servers.iter().filter(|server| is_failing(server));
        if let Some(servers) = format_names("server", failing.map(|server| server.status.member_id)) {
            let remedy = format!("check the server's log, and follow docs/alerts/{alert}.md");
            findings.push(Finding::problem(check, format!("{servers}: {text}"), remedy));
        }
    }
}

/// Reports servers that cannot connect to a server which the leader does reach. Such a pair cannot form a quorum.
pub(super) fn connections(survey: &Survey, findings: &mut Vec<Finding>) {
    let down = survey.members.iter().filter(|member| member.reachable == Some(false)).count() as u64;
    let cut_off = survey.servers.iter().filter(|server| server.metric("berth_raft_unreachable_peers") > down);
    if let Some(servers) = format_names("server", cut_off.map(|server| server.status.member_id)) {
        let text = format!("{servers}: cannot connect to another server");
        let remedy = "find the cause in the server's log, and follow docs/alerts/BerthPeerUnreachable.md";
        findings.push(Finding::problem("peer_unreachable", text, remedy));
    }
}

/// Reports the names in `server.peers` at which the cluster has no member.
pub(super) fn listed_names(survey: &Survey, findings: &mut Vec<Finding>) {
    let mut names = names_in(survey, "berth_scheduler_listed_servers");
    names.retain(|name| survey.members.iter().all(|member| member.address != *name));

    if let Some(servers) = format_names("server", names) {
        let text = format!("listed in `server.peers`, but not a member: {servers}");
        let remedy = "start it with an empty data directory and the same `server.peers` and `server.secret_file`, and \
                      see the leader's log if it is not admitted; or correct the list on all servers";
        findings.push(Finding::problem("server_not_member", text, remedy));
    }
}

/// Reports tokens that have another role in the cluster than their place suggests, as after two files were swapped.
pub(super) fn misplaced_tokens(survey: &Survey, findings: &mut Vec<Finding>) {
    if let Some(tokens) = format_names("token", names_in(survey, "berth_scheduler_misplaced_tokens")) {
        let text = format!("in the wrong role, in a server's token file or on an agent's host: {tokens}");
        let remedy = "through a server's socket, create successors and run `berth token revoke` for each; see \
                      docs/guides/certificates.md#rotate-the-first-secrets";
        findings.push(Finding::problem("token_in_wrong_role", text, remedy));
    }
}

fn names_in<'a>(survey: &'a Survey, metric: &'static str) -> BTreeSet<&'a str> {
    survey.servers.iter().flat_map(|server| server.names_in(metric)).collect()
}

pub(super) fn alarms(survey: &Survey, findings: &mut Vec<Finding>) {
    let all = survey.servers.iter().flat_map(|Server { status, .. }| {
        // A newer server may send alarm kinds that this version does not know.
        let kind = |at: usize| AlarmKind::try_from(*status.alarm_kinds.get(at)?).ok();
        status.alarms.iter().enumerate().map(move |(at, text)| ((kind(at), text), status.member_id))
    });

    for ((kind, text), servers) in group_by_key(all) {
        let Some(servers) = format_names("server", servers) else { continue };
        let (check, remedy) = check_and_remedy(kind.unwrap_or_default());
        findings.push(Finding::problem(check, format!("{servers}: {text}"), remedy));
    }
}

fn check_and_remedy(kind: AlarmKind) -> (&'static str, &'static str) {
    match kind {
        AlarmKind::AwaitingResume => {
            ("awaiting_resume", "review the output of `berth operator resume --dry-run`, then resume")
        }
        AlarmKind::Fenced => {
            ("fenced", "restore the connection to the standby site, or follow docs/guides/standby.md")
        }
        AlarmKind::BackupFailing => ("backup_failing", "follow docs/alerts/BerthBackupTooOld.md"),
        AlarmKind::DiskLow => ("disk_low", "free up or add disk space, but do not delete any Raft log files"),
        AlarmKind::ClockSkew => {
            ("clock_skew", "synchronize the clock with NTP, and follow docs/alerts/BerthClockSkew.md")
        }
        AlarmKind::TimeAhead => {
            ("time_ahead", "check that the servers' clocks are right, then run `berth operator reset-clock`")
        }
        AlarmKind::AuthDisabled => (
            "auth_disabled",
            "issue tokens to users and agents, then require authentication; see \
             docs/guides/access-control.md",
        ),
        AlarmKind::ChannelUnusable => {
            ("channel_unusable", "fix that server's channels file, then run `berth notify test CHANNEL`")
        }
        AlarmKind::Unspecified => ("alarm", "check the server's log, and fix the cause on its host"),
    }
}
