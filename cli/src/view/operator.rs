//! Renders cluster members and server status.
//!
//! A member is a server that stores the Raft log. A standby is a member at a second site that does not vote.
//! It replicates both the log and the blobs (uploaded files and large outputs), so it has a lag for each.

use berth_client::Error;
use berth_client::api::{MemberView, StandbysReply, StatusReply};
use berth_client::time;
use berth_spec::escape;
use berth_types::time::Millis;

use crate::output::table::Table;
use crate::output::units;

pub(crate) fn members(members: &[MemberView]) -> String {
    let mut table =
        Table::new(["ID", "ROLE", "PEER ADDRESS", "CLIENT ADDRESS", "LOG", "HEALTH"]).right([0, 4]);
    for member in members {
        let client = if member.client_address.is_empty() { "-" } else { &member.client_address };
        // Only the leader reports these two fields. A stalled member responds, but its log is behind and is
        // not advancing.
        let health = match (member.reachable, member.healthy) {
            (None, _) => "-",
            (Some(false), _) => "unreachable",
            (Some(true), Some(false)) => "stalled",
            (Some(true), Some(true) | None) => "healthy",
        };
        table.row([
            member.id.to_string(),
            member.role().to_string(),
            member.address.clone(),
            client.to_owned(),
            member.match_index.map_or_else(|| "-".to_owned(), |index| index.to_string()),
            health.to_owned(),
        ]);
    }
    table.render()
}

pub(crate) fn standbys(site: &StandbysReply) -> String {
    if site.standbys.is_empty() {
        return "the cluster has no standbys; add one with `berth server --standby --join TOKEN`\n"
            .to_owned();
    }

    let mut table = Table::new(["ID", "PEER ADDRESS", "ENTRIES BEHIND", "LOG LAG", "BLOB LAG", "STATUS"])
        .right([0, 2, 3, 4]);
    let unknown = || "unknown".to_owned();
    for standby in &site.standbys {
        table.row([
            standby.id.to_string(),
            standby.address.clone(),
            standby.lag_entries.map_or_else(unknown, |entries| entries.to_string()),
            standby.lag.map(time::duration_ms).map_or_else(unknown, units::duration),
            standby.blob_lag.map(time::duration_ms).map_or_else(unknown, units::duration),
            if standby.reachable { "reachable" } else { "unreachable" }.to_owned(),
        ]);
    }

    let mut text = table.render();
    if let Some(duration) = site.fence_after.map(time::duration_ms).map(units::duration) {
        text.push_str(&format!("\nthe cluster stops serving if no standby responds for {duration}\n"));
    }
    if site.switching_over {
        text.push_str(&format!("\na switchover to {} is in progress\n", member_ids(&site.active)));
    }
    text
}

/// Formats member IDs as `--to` accepts them.
pub(crate) fn member_ids(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

/// The status of each server, or the error if it did not respond.
pub(crate) fn status(responses: &[(String, Result<StatusReply, Error>)]) -> String {
    let mut table = Table::new(["SERVER", "ID", "ROLE", "TERM", "COMMITTED", "APPLIED", "UP", "STATE"])
        .right([1, 3, 4, 5]);
    let mut totals = None;
    let mut alarms = String::new();

    for (endpoint, response) in responses {
        match response {
            Ok(status) => {
                table.row([
                    endpoint.clone(),
                    status.member_id.to_string(),
                    status.role().to_string(),
                    status.term.to_string(),
                    status.commit_index.to_string(),
                    status.applied_index.to_string(),
                    units::duration(time::duration_ms(status.uptime)),
                    state(status),
                ]);
                for alarm in &status.alarms {
                    alarms.push_str(&format!("{endpoint}: {}\n", escape(alarm)));
                }

                // Take the cluster's totals from the server that has applied the most entries.
                totals = totals.max(Some((status.applied_index, cluster_summary(status))));
            }
            Err(error) => {
                let reason = match error {
                    Error::Unreachable { tried } => {
                        tried.first().map_or_else(String::new, |failure| failure.reason.clone())
                    }
                    other => other.to_string(),
                };
                let none = || "-".to_owned();
                table.row([endpoint.clone(), none(), none(), none(), none(), none(), none(), reason]);
            }
        }
    }

    let totals = totals.map(|(_, text)| format!("\n{text}\n")).unwrap_or_default();
    let space = if alarms.is_empty() { "" } else { "\n" };
    format!("{}{totals}{space}{alarms}", table.render())
}

fn state(status: &StatusReply) -> String {
    if status.leader_id == 0 {
        return "no leader".to_owned();
    }

    let health = if status.alarms.is_empty() { "healthy" } else { "alarm" };
    if status.leader_id == status.member_id {
        return health.to_owned();
    }
    format!("{health}, leader is {}", status.leader_id)
}

fn cluster_summary(status: &StatusReply) -> String {
    let mut lines = vec![format!(
        "cluster {}: nodes ready {}, runs active {}, tasks running {}, waiting {}",
        status.cluster_id, status.nodes_ready, status.active_runs, status.tasks_running, status.tasks_waiting,
    )];

    let stop_after = Millis(time::duration_ms(status.stop_after));
    lines.push(format!("by default, tasks keep running for {stop_after} on a disconnected node"));

    if let Some(retention) = &status.retention {
        lines.push(format!(
            "run details are retained for {}, or {} for failed runs, up to {} ({} used)",
            Millis(time::duration_ms(retention.succeeded)),
            Millis(time::duration_ms(retention.failed)),
            units::bytes(retention.bytes),
            units::bytes(retention.used_bytes),
        ));
    }

    if status.state_memory_bytes > 0 {
        let limit = units::bytes(status.state_memory_bytes);
        let used = units::bytes(status.state_memory_used_bytes);
        lines.push(format!("jobs and unfinished runs may use {limit} on each server ({used} used)"));
    }

    if let Some(ids) = &status.user_ids {
        let last = u64::from(ids.first) + u64::from(ids.count).saturating_sub(1);
        lines.push(format!("new runs are assigned user IDs from {} to {last}", ids.first));
    }

    if let Some(until) = status.maintenance_until {
        let left = units::relative(time::timestamp_ms(status.time), time::timestamp_ms(until));
        lines.push(format!(
            "a maintenance window is active and ends {left}; to end it now: berth operator maintenance --end"
        ));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use berth_client::ServerFailure;
    use berth_client::api::MemberRole;

    use super::*;

    #[test]
    fn status_lists_each_server_or_its_error() {
        let healthy = StatusReply {
            cluster_id: "7zq0".into(),
            member_id: 1,
            role: MemberRole::Leader.into(),
            term: 3,
            leader_id: 1,
            commit_index: 120,
            applied_index: 120,
            uptime: Some(time::duration(65_000)),
            nodes_ready: 2,
            active_runs: 1,
            tasks_running: 8,
            tasks_waiting: 4,
            stop_after: Some(time::duration(600_000)),
            time: Some(time::timestamp(1_000_000)),
            maintenance_until: Some(time::timestamp(4_600_000)),
            ..StatusReply::default()
        };
        let full = StatusReply {
            member_id: 2,
            role: MemberRole::Voter.into(),
            alarms: vec!["the disk is almost full".into()],
            ..healthy.clone()
        };
        let tried =
            vec![ServerFailure { endpoint: "server-c:7070".into(), reason: "connection refused".into() }];
        let responses = [
            ("server-a:7070".to_owned(), Ok(healthy)),
            ("server-b:7070".to_owned(), Ok(full)),
            ("server-c:7070".to_owned(), Err(Error::Unreachable { tried })),
        ];
        insta::assert_snapshot!(status(&responses), @r"
        SERVER         ID  ROLE    TERM  COMMITTED  APPLIED  UP     STATE
        server-a:7070   1  leader     3        120      120  1m05s  healthy
        server-b:7070   2  voter      3        120      120  1m05s  alarm, leader is 1
        server-c:7070   -  -          -          -        -  -      connection refused

        cluster 7zq0: nodes ready 2, runs active 1, tasks running 8, waiting 4
        by default, tasks keep running for 10m on a disconnected node
        a maintenance window is active and ends in 1h; to end it now: berth operator maintenance --end

        server-b:7070: the disk is almost full
        ");
    }

    #[test]
    fn members_show_role_and_log_index() {
        let member = |id, role: MemberRole, match_index, reachable| MemberView {
            id,
            role: role.into(),
            address: format!("10.0.0.{id}:7071"),
            client_address: format!("10.0.0.{id}:7070"),
            match_index,
            reachable,
            healthy: reachable,
        };
        let leader = member(1, MemberRole::Leader, Some(120), Some(true));
        let learner = member(4, MemberRole::Learner, None, Some(false));

        insta::assert_snapshot!(members(&[leader, learner]), @r"
        ID  ROLE     PEER ADDRESS   CLIENT ADDRESS  LOG  HEALTH
         1  leader   10.0.0.1:7071  10.0.0.1:7070   120  healthy
         4  learner  10.0.0.4:7071  10.0.0.4:7070     -  unreachable
        ");
    }
}
