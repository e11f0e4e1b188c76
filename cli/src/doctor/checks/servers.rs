//! What servers say about themselves: their alarms and their metrics.

use berth_client::api::AlarmKind;

use super::{grouped, named};
use crate::doctor::Finding;
use crate::doctor::survey::{Server, Survey};

/// A problem that the metrics of a server show. The limits are those of the alert.
struct Symptom {
    check: &'static str,
    is_shown: fn(&Server) -> bool,
    text: &'static str,
    alert: &'static str,
}

const SYMPTOMS: [Symptom; 4] = [
    Symptom {
        check: "logs_not_stored",
        is_shown: |server| server.metric("berth_logs_failing") > 0,
        text: "the logs of tasks cannot be stored",
        alert: "BerthLogsNotStored",
    },
    Symptom {
        check: "search_behind",
        is_shown: |server| server.metric("berth_logs_unindexed_bytes") > 50_000_000,
        text: "the search index lacks more than 50 MB of logs",
        alert: "BerthSearchBehind",
    },
    Symptom {
        check: "schedules_late",
        is_shown: |server| {
            server.metric("berth_scheduler_timer_lag_seconds") > 60
                && server.metric("berth_scheduler_leading_servers") == 1
                && server.metric("berth_scheduler_awaited_resumes") == 0
        },
        text: "schedules and timeouts are more than a minute late",
        alert: "BerthSchedulesLate",
    },
    Symptom {
        check: "snapshot_unreadable",
        is_shown: |server| server.metric("berth_raft_unreadable_snapshots_total") > 0,
        text: "a snapshot could not be read back since the server started",
        alert: "BerthSnapshotUnreadable",
    },
];

pub(super) fn metrics(survey: &Survey, found: &mut Vec<Finding>) {
    for Symptom { check, is_shown, text, alert } in SYMPTOMS {
        let ill = survey.servers.iter().filter(|server| is_shown(server));
        if let Some(servers) = named("server", ill.map(|server| server.status.member_id)) {
            let way_out = format!("read the log of the server, and follow docs/alerts/{alert}.md");
            found.push(Finding::problem(check, format!("{servers}: {text}"), way_out));
        }
    }
}

pub(super) fn alarms(survey: &Survey, found: &mut Vec<Finding>) {
    let all = survey.servers.iter().flat_map(|Server { status, .. }| {
        // A newer server may send unknown kinds.
        let kind = |at: usize| AlarmKind::try_from(*status.alarm_kinds.get(at)?).ok();
        status.alarms.iter().enumerate().map(move |(at, text)| ((kind(at), text), status.member_id))
    });
    for ((kind, text), servers) in grouped(all) {
        let (check, way_out) = check_and_way_out(kind.unwrap_or_default());
        found.extend(
            named("server", servers)
                .map(|servers| Finding::problem(check, format!("{servers}: {text}"), way_out)),
        );
    }
}

fn check_and_way_out(kind: AlarmKind) -> (&'static str, &'static str) {
    match kind {
        AlarmKind::WaitsForResume => {
            ("waits_for_resume", "read `berth operator resume --dry-run`, and then resume")
        }
        AlarmKind::DiskShort => {
            ("disk_short", "free space on that disk, or enlarge it; delete nothing of the log")
        }
        AlarmKind::ClockDoubted => (
            "clock_doubted",
            "let NTP set the clock; `berth operator transfer-leader ID` lets another server lead",
        ),
        AlarmKind::OpenToAll => {
            ("open_to_all", "give tokens to people and agents before you close it: docs/access.md")
        }
        AlarmKind::ChannelUnusable => {
            ("channel_unusable", "mend the file of channels there, and try `berth notify test CHANNEL`")
        }
        AlarmKind::Unspecified => ("alarm", "mend that on the machine of the server; its log says more"),
    }
}
