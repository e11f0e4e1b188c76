//! The members of the cluster and their status.

use berth_client::Error;
use berth_client::api::{MemberView, StatusReply};
use berth_spec::escape;
use berth_types::time::Millis;

use crate::output::table::Table;
use crate::output::{units, words};

pub(crate) fn members(members: &[MemberView]) -> String {
    let mut table = Table::new(["ID", "ROLE", "PEERS AT", "CLIENTS AT", "LOG", "REACHABLE"]).right([0, 4]);
    for member in members {
        let client = if member.client_address.is_empty() { "-" } else { &member.client_address };
        let reachable = member.reachable.map_or("-", |reachable| if reachable { "yes" } else { "no" });
        table.row([
            member.id.to_string(),
            words::member_role(member.role()).to_owned(),
            member.address.clone(),
            client.to_owned(),
            member.match_index.map_or_else(|| "-".to_owned(), |index| index.to_string()),
            reachable.to_owned(),
        ]);
    }
    table.render()
}

/// The status of each server, or the reason why it did not answer.
pub(crate) fn status(answers: &[(String, Result<StatusReply, Error>)]) -> String {
    let mut table = Table::new(["SERVER", "MEMBER", "ROLE", "TERM", "COMMITTED", "APPLIED", "UP", "STATE"])
        .right([1, 3, 4, 5]);
    let mut totals = None;
    let mut remarks = String::new();
    for (endpoint, answer) in answers {
        match answer {
            Ok(status) => {
                table.row([
                    endpoint.clone(),
                    status.member_id.to_string(),
                    words::member_role(status.role()).to_owned(),
                    status.term.to_string(),
                    status.commit_index.to_string(),
                    status.applied_index.to_string(),
                    units::span(status.uptime_ms),
                    state(status),
                ]);
                for alarm in &status.alarms {
                    remarks.push_str(&format!("{endpoint}: {}\n", escape(alarm)));
                }
                totals = totals.max(Some((status.applied_index, totals_of(status))));
            }
            Err(error) => {
                let why = match error {
                    Error::Unreachable { tried } => {
                        tried.first().map_or_else(String::new, |t| t.answer.clone())
                    }
                    other => other.to_string(),
                };
                let none = || "-".to_owned();
                table.row([endpoint.clone(), none(), none(), none(), none(), none(), none(), why]);
            }
        }
    }
    let totals = totals.map(|(_, text)| format!("\n{text}\n")).unwrap_or_default();
    let space = if remarks.is_empty() { "" } else { "\n" };
    format!("{}{totals}{space}{remarks}", table.render())
}

fn state(status: &StatusReply) -> String {
    let led = || format!(", led by {}", status.leader_id);
    if status.leader_id == 0 {
        "no leader".to_owned()
    } else {
        let well = if status.alarms.is_empty() { "well" } else { "alarm" };
        let by = if status.leader_id == status.member_id { String::new() } else { led() };
        format!("{well}{by}")
    }
}

fn totals_of(status: &StatusReply) -> String {
    let hold = status.hold_until_ms.map(|until| {
        let left = units::relative(status.time_ms, until);
        format!("\nan outage is announced; it is over {left}: berth operator hold --end")
    });
    let stop_after = Millis::from_secs(status.stop_after_s.into());
    let keep = status.keep.as_ref().map(|keep| {
        format!(
            "\nruns that are over keep their details for {}, or {} if they failed, within {} ({} used)",
            Millis(keep.succeeded_ms),
            Millis(keep.failed_ms),
            units::bytes(keep.bytes),
            units::bytes(keep.used_bytes),
        )
    });
    let user_ids = status.user_ids.as_ref().map(|ids| {
        let last = u64::from(ids.first) + u64::from(ids.count).saturating_sub(1);
        format!("\nnew runs get user ids from {} to {last}", ids.first)
    });
    format!(
        "cluster {}: nodes ready {}, runs active {}, tasks running {}, waiting {}\n\
         without contact tasks go on for {stop_after}, if their specs do not say{}{}{}",
        status.cluster_id,
        status.nodes_ready,
        status.active_runs,
        status.tasks_running,
        status.tasks_waiting,
        keep.unwrap_or_default(),
        user_ids.unwrap_or_default(),
        hold.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use berth_client::Tried;

    use super::*;

    #[test]
    fn status_shows_each_server_and_the_silent_ones_with_their_reason() {
        let well = StatusReply {
            cluster_id: "7zq0".into(),
            member_id: 1,
            role: 1,
            term: 3,
            leader_id: 1,
            commit_index: 120,
            applied_index: 120,
            uptime_ms: 65_000,
            nodes_ready: 2,
            active_runs: 1,
            tasks_running: 8,
            tasks_waiting: 4,
            stop_after_s: 600,
            time_ms: 1_000_000,
            hold_until_ms: Some(4_600_000),
            ..StatusReply::default()
        };
        let full = StatusReply {
            member_id: 2,
            role: 2,
            alarms: vec!["the disk is almost full".into()],
            ..well.clone()
        };
        let tried = vec![Tried { endpoint: "http://c:7070".into(), answer: "connection refused".into() }];
        let answers = [
            ("http://a:7070".to_owned(), Ok(well)),
            ("http://b:7070".to_owned(), Ok(full)),
            ("http://c:7070".to_owned(), Err(Error::Unreachable { tried })),
        ];
        insta::assert_snapshot!(status(&answers), @r"
        SERVER         MEMBER  ROLE    TERM  COMMITTED  APPLIED  UP     STATE
        http://a:7070       1  leader     3        120      120  1m05s  well
        http://b:7070       2  voter      3        120      120  1m05s  alarm, led by 1
        http://c:7070       -  -          -          -        -  -      connection refused

        cluster 7zq0: nodes ready 2, runs active 1, tasks running 8, waiting 4
        without contact tasks go on for 10m, if their specs do not say
        an outage is announced; it is over in 1h: berth operator hold --end

        http://b:7070: the disk is almost full
        ");
    }

    #[test]
    fn members_show_their_role_and_how_far_their_log_is() {
        let member = |id, role, match_index, reachable| MemberView {
            id,
            role,
            address: format!("10.0.0.{id}:7071"),
            client_address: format!("10.0.0.{id}:7070"),
            match_index,
            reachable,
        };
        insta::assert_snapshot!(members(&[member(1, 1, Some(120), Some(true)), member(4, 3, None, Some(false))]), @r"
        ID  ROLE     PEERS AT       CLIENTS AT     LOG  REACHABLE
         1  leader   10.0.0.1:7071  10.0.0.1:7070  120  yes
         4  learner  10.0.0.4:7071  10.0.0.4:7070    -  no
        ");
    }
}
