//! Tests of the checks of `berth doctor`. Each one alters a `Survey`, the data collected from a cluster.

use berth_client::api::{
    AlarmKind, CertificateView, DrainView, ErasureState, ErasureView, ExecutorStatus, InstanceView,
    JobHealthView, MemberView, NodeBinding, NodeFacts, NodeRelease, PoolSpec, Release, RetentionView,
    Scaling, ServiceInstanceView, TokenView, UnhealthyView, UpgradeStatusReply,
};

use super::*;
use crate::doctor::Severity;
use crate::doctor::survey::Server;

const DAY: u64 = 24 * 3_600_000;
const NOW: u64 = 100 * DAY;

fn node(name: &str) -> NodeView {
    NodeView { name: name.into(), state: NodeState::Ready.into(), ..NodeView::default() }
}

fn lost(name: &str) -> NodeView {
    NodeView { state: NodeState::Lost.into(), ..node(name) }
}

/// Applies `change` to a healthy cluster of three servers and one node, and runs the checks.
fn findings_after(change: impl FnOnce(&mut Survey)) -> Vec<Finding> {
    let status =
        |member_id| StatusReply { member_id, time: Some(time::timestamp(NOW)), ..StatusReply::default() };
    let member =
        |id| MemberView { id, match_index: Some(50_000), reachable: Some(true), ..MemberView::default() };
    let mut survey = Survey {
        servers: (1..=3).map(|id| Server { status: status(id), ..Server::default() }).collect(),
        members: (1..=3).map(member).collect(),
        has_leader: true,
        nodes: Some(vec![node("a")]),
        ..Survey::default()
    };
    change(&mut survey);
    run_checks(&survey)
}

/// Returns the names of the checks that report something, separated by spaces. Empty means healthy.
fn checks(change: impl FnOnce(&mut Survey)) -> String {
    findings_after(change).iter().map(|finding| finding.check).collect::<Vec<_>>().join(" ")
}

#[test]
fn detects_missing_leader_and_unreachable_or_lagging_servers() {
    // The others are at entry 50,000, and a server lags if it is more than 10,000 entries behind.
    assert_eq!(checks(|survey| survey.members[1].match_index = Some(49_000)), "");
    assert_eq!(checks(|survey| survey.members[1].match_index = Some(7)), "server_lags");
    assert_eq!(checks(|survey| survey.members[1].reachable = Some(false)), "server_unreachable");
    assert_eq!(checks(|survey| survey.members[1].healthy = Some(false)), "server_stalled");
    assert_eq!(checks(|survey| survey.members[1].set_role(MemberRole::Learner)), "few_servers");
    assert_eq!(checks(|survey| survey.servers.truncate(2)), "server_unreachable");
    assert_eq!(checks(|survey| survey.has_leader = false), "no_leader");
}

#[test]
fn unavailable_exec_is_a_problem_while_work_waits() {
    let status =
        |kind: ExecutorKind, ready| ExecutorStatus { kind: kind.into(), ready, ..Default::default() };
    let with_exec = |name, ready| {
        let executors = vec![status(ExecutorKind::Exec, ready), status(ExecutorKind::Container, true)];
        NodeView { facts: Some(NodeFacts { executors, ..NodeFacts::default() }), ..node(name) }
    };
    let with = |nodes, waiting| {
        checks(|survey| {
            survey.nodes = Some(nodes);
            survey.servers.iter_mut().for_each(|server| server.status.tasks_waiting = waiting);
        })
    };

    assert_eq!(with(vec![with_exec("a", false)], 1), "work_without_executor executor_off");
    assert_eq!(with(vec![with_exec("a", false)], 0), "executor_off");
    assert_eq!(with(vec![with_exec("a", false), with_exec("b", true)], 1), "executor_off");
}

#[test]
fn running_servers_without_a_leader_may_be_overloaded() {
    for (running, advice) in [(2, "check the load"), (1, "start a majority")] {
        let findings = findings_after(|survey| {
            survey.has_leader = false;
            survey.servers.truncate(running);
        });
        assert!(findings[0].remedy.contains(advice), "{}", findings[0].remedy);
    }
}

#[test]
fn groups_identical_alarms_into_one_finding() {
    for (kinds, check) in [
        (vec![AlarmKind::ClockSkew.into()], "clock_skew"),
        (vec![AlarmKind::TimeAhead.into()], "time_ahead"),
        // An alarm of an unknown kind, or of none, gets the generic name.
        (vec![99], "alarm"),
        (vec![], "alarm"),
    ] {
        let raise = |one: &mut Server| {
            (one.status.alarms, one.status.alarm_kinds) = (vec!["alarm text".into()], kinds.clone())
        };
        assert_eq!(checks(|survey| survey.servers.iter_mut().for_each(raise)), check);
    }
}

#[test]
fn a_run_that_keeps_being_preempted_is_a_problem() {
    let runs = vec![(RunView::default(), "cause".to_owned())];
    assert_eq!(checks(|survey| survey.preempted_runs = runs), "repeated_preemption");
}

#[test]
fn jobs_that_have_stopped_running_are_grouped_by_cause() {
    let job = |status: JobHealth| JobView {
        health: Some(JobHealthView { status: status.into(), text: "cause".into() }),
        ..JobView::default()
    };
    let jobs = vec![job(JobHealth::Blocked), job(JobHealth::Stalled), job(JobHealth::Blocked)];
    assert_eq!(checks(|survey| survey.unhealthy_jobs = jobs), "job_stalled job_blocked");
}

#[test]
fn checks_metrics_of_each_server() {
    for (metrics, check) in [
        ("berth_logs_failing 0\nberth_logs_unindexed_bytes 9000", ""),
        ("# TYPE berth_logs_failing gauge\nberth_logs_failing 1", "logs_not_stored"),
        ("berth_logs_unindexed_bytes 90000000", "search_index_lag"),
        // Late timers matter only on the leader.
        ("berth_scheduler_timer_lag_seconds 90", ""),
        ("berth_scheduler_timer_lag_seconds 90\nberth_scheduler_leading_servers 1", "schedules_late"),
        ("berth_scheduler_standby_lag_seconds 60", ""),
        ("berth_scheduler_standby_lag_seconds 61", "standby_lag"),
        ("berth_raft_recent_fsync_milliseconds 600", "disk_slow"),
        ("berth_scheduler_nearly_full_tenants 1\nberth_scheduler_leading_servers 1", "tenant_near_share"),
        ("berth_raft_election_backoff_level 3", "elections_failing"),
        ("berth_scheduler_misplaced_tokens{name=\"first-operator\"} 1", "token_in_wrong_role"),
        ("berth_raft_unreachable_peers 1", "peer_unreachable"),
        ("berth_raft_unreadable_snapshots_total 1", "snapshot_unreadable"),
    ] {
        assert_eq!(checks(|survey| survey.servers[1].metrics = Some(metrics.into())), check);
    }
}

#[test]
fn reports_listed_names_that_are_not_members() {
    let listed = |name: &str| format!("berth_scheduler_listed_servers{{name=\"{name}\"}} 1\n");
    let found = findings_after(|survey| {
        survey.members[0].address = "a:7071".into();
        survey.servers[0].metrics = Some(listed("a:7071") + &listed("b:7071"));
        survey.servers[1].metrics = Some(listed("b:7071") + &listed("[::1]:7071"));
    });

    let texts: Vec<&str> = found.iter().map(|finding| &*finding.text).collect();
    assert_eq!(texts, ["listed in `server.peers`, but not a member: servers [::1]:7071, b:7071"]);
}

#[test]
fn lost_node_is_a_problem_unless_drained() {
    let with = |other| checks(|survey| survey.nodes = Some(vec![node("a"), other]));

    let drained = NodeView { drain: Some(DrainView::default()), ..lost("b") };
    assert_eq!(with(drained.clone()), "node_drained");
    assert_eq!(with(NodeView { runs: 1, ..drained.clone() }), "runs_stranded node_drained");
    let drain = Some(DrainView { awaits_runs: true, ..DrainView::default() });
    assert_eq!(with(NodeView { runs: 1, drain, ..node("b") }), "node_draining");
    assert_eq!(
        with(NodeView { attempts: 1, state: NodeState::Ready.into(), ..drained.clone() }),
        "node_draining"
    );

    let certificate = Some(CertificateView { revoked: true, ..CertificateView::default() });
    assert_eq!(with(NodeView { attempts: 1, certificate, ..drained.clone() }), "node_revoked");
    assert_eq!(with(NodeView { attempts: 1, ..drained }), "node_lost node_drained");

    assert_eq!(with(NodeView { unhealthy: Some(UnhealthyView::default()), ..node("b") }), "node_unhealthy");
    assert_eq!(with(NodeView { over_quota_tenants: 1, ..node("b") }), "tenant_over_disk_quota");

    let reporting = |name: &str, value: &str| {
        let facts = NodeFacts { attributes: [(name.into(), value.into())].into(), ..NodeFacts::default() };
        NodeView { facts: Some(facts), ..node("b") }
    };
    assert_eq!(with(reporting("berth.unreachable_nodes", "gone,b")), "proxy_unreachable");
    assert_eq!(with(reporting("berth.occupant", "several")), "tenants_not_isolated");
    assert_eq!(with(reporting("berth.occupant", "nobody")), "");
    assert_eq!(with(reporting("berth.occupied_ports", "443")), "port_occupied");
    assert_eq!(with(reporting("berth.saturated_ports", "443")), "port_saturated");
    assert_eq!(with(reporting("berth.firewall", "run `nft ...`")), "firewall_blocks_tasks");
    assert_eq!(with(reporting("berth.connect", "missing")), "connectors_missing");

    let facts = NodeFacts { executors: vec![ExecutorStatus::default(); 3], ..NodeFacts::default() };
    assert_eq!(with(NodeView { facts: Some(facts), ..node("b") }), "node_without_executor");

    let weak = ExecutorStatus { ready: true, missing: vec![1], ..ExecutorStatus::default() };
    let facts = NodeFacts { executors: vec![ExecutorStatus::default(), weak], ..NodeFacts::default() };
    assert_eq!(with(NodeView { facts: Some(facts), ..node("b") }), "executor_off weak_isolation");

    let missing = vec![Isolation::Sandbox.into()];
    let engine = ExecutorStatus {
        kind: ExecutorKind::Container.into(),
        ready: true,
        missing,
        ..ExecutorStatus::default()
    };
    let facts = NodeFacts { executors: vec![engine], ..NodeFacts::default() };
    assert_eq!(with(NodeView { facts: Some(facts), ..node("b") }), "restricted_engine");
}

/// The cluster's own certificates are reported 21 days ahead, and the operator's gRPC certificate 7 days.
#[test]
fn reports_certificates_before_and_after_they_expire() {
    for (expires_ms, check) in
        [(NOW + 29 * DAY, ""), (NOW + 20 * DAY, "certificate_expiring"), (NOW - DAY, "certificate_expired")]
    {
        let certificate = Some(CertificateView {
            expires_at: Some(time::timestamp(expires_ms)),
            ..CertificateView::default()
        });
        assert_eq!(checks(|survey| survey.nodes = Some(vec![NodeView { certificate, ..node("a") }])), check);
    }
    let expiry = |ms: u64| format!("berth_scheduler_certificate_expiry_timestamp_seconds {}", ms / 1000);
    let grpc_expiry =
        |ms: u64| format!("berth_scheduler_grpc_certificate_expiry_timestamp_seconds {}", ms / 1000);
    for (metrics, check) in [
        (expiry(NOW + 29 * DAY), ""),
        (expiry(NOW + 20 * DAY), "certificate_expiring"),
        (grpc_expiry(NOW + 8 * DAY), ""),
        (grpc_expiry(NOW + 6 * DAY), "grpc_certificate_expiring"),
        (grpc_expiry(NOW - DAY), "grpc_certificate_expiring"),
        ("berth_scheduler_trusted_authorities 2".to_owned(), "ca_not_retired"),
    ] {
        assert_eq!(checks(|survey| survey.servers[1].metrics = Some(metrics)), check);
    }
}

#[test]
fn notes_unbound_nodes_next_to_bound_ones() {
    let bound = NodeView { binding: Some(NodeBinding::default()), ..node("b") };
    assert_eq!(checks(|survey| survey.nodes = Some(vec![node("a"), bound])), "node_unbound");
}

#[test]
fn summarizes_many_lost_nodes_in_one_line() {
    let found =
        findings_after(|survey| survey.nodes = Some((0..1000).map(|n| lost(&format!("n{n}"))).collect()));
    let texts: Vec<&str> = found.iter().map(|finding| &*finding.text).collect();
    assert_eq!(texts, ["no schedulable nodes", "lost contact with nodes n0, n1, n2, n3, n4 and 995 more"]);
}

#[test]
fn unreadable_list_is_a_problem_unless_permission_denied() {
    for (gap, severity) in [
        (CollectError::Failed("busy".into()), Severity::Problem),
        (CollectError::Denied, Severity::Note),
        (CollectError::Truncated, Severity::Note),
    ] {
        let found = findings_after(|survey| {
            (survey.nodes, survey.errors) = (None, [("the nodes".into(), gap)].into())
        });
        assert_eq!(
            Vec::from_iter(found.iter().map(|one| (one.check, one.severity))),
            [("not_examined", severity)]
        );
    }
}

/// A notification without a trigger is a test. Any other abandoned one is reported for a day.
#[test]
fn ignores_test_notifications_and_old_failures() {
    let with = |occasion, at_ms| {
        let notification = NotificationView {
            trigger: occasion,
            time: Some(time::timestamp(at_ms)),
            state: NotificationState::Abandoned.into(),
            ..NotificationView::default()
        };
        checks(|survey| survey.failed_notifications.push(notification))
    };
    assert_eq!(
        [with(Some(1), NOW), with(None, NOW), with(Some(1), NOW - 2 * DAY)],
        ["notifications_failing", "", ""]
    );
}

/// Sending it again would change nothing.
#[test]
fn partly_delivered_email_is_reported_apart() {
    let notification = NotificationView {
        trigger: Some(1),
        time: Some(time::timestamp(NOW)),
        state: NotificationState::Delivered.into(),
        ..NotificationView::default()
    };
    assert_eq!(checks(|survey| survey.failed_notifications.push(notification)), "recipients_rejected");
}

/// A token is reported in its last 7 days, unless its whole lifetime is no longer than that.
#[test]
fn warns_about_expiry_of_long_lived_tokens_only() {
    let with = |created_ms, days| {
        let token = TokenView {
            created_at: Some(time::timestamp(created_ms)),
            expires_at: Some(time::timestamp(NOW + days * DAY)),
            ..TokenView::default()
        };
        checks(|survey| survey.tokens.push(token))
    };
    assert_eq!([with(0, 1), with(0, 8), with(NOW, 1)], ["token_expires", "", ""]);
}

#[test]
fn builds_of_one_version_with_different_levels_are_mixed_releases() {
    let node = |feature_level| NodeRelease {
        name: String::new(),
        release: Some(Release { feature_level, version: "0.1.0".into() }),
    };
    let found = checks(|survey| {
        survey.upgrade =
            Some(UpgradeStatusReply { nodes: vec![node(1), node(2)], ..UpgradeStatusReply::default() });
    });
    assert_eq!(found, "mixed_releases");
}

#[test]
fn notes_come_after_problems() {
    let release = |version: &str| NodeRelease {
        name: String::new(),
        release: Some(Release { feature_level: 1, version: version.into() }),
    };
    let found = checks(|survey| {
        let nodes = vec![release("1"), release("2")];
        survey.upgrade =
            Some(UpgradeStatusReply { nodes, possible_level: 2, ..UpgradeStatusReply::default() });
        survey.servers[2].status.maintenance_until = Some(time::timestamp(NOW + DAY));
        survey.servers[2].status.retention =
            Some(RetentionView { bytes: 100, used_bytes: 95, ..RetentionView::default() });
        survey.nodes = Some(Vec::new());
    });
    assert_eq!(found, "no_nodes mixed_releases upgrade_not_finalized maintenance_window history_full");
}

#[test]
fn reports_an_instance_that_cannot_be_terminated() {
    for (error, check) in [(Some("token expired"), "pool_cannot_shrink"), (None, "")] {
        let state = InstanceState::Terminating.into();
        let instances =
            vec![InstanceView { state, error: error.map(str::to_owned), ..InstanceView::default() }];
        let pool = PoolView { spec: Some(PoolSpec::default()), instances, ..PoolView::default() };
        assert_eq!(checks(|survey| survey.pools.push(pool)), check);
    }
}

#[test]
fn autoscaled_pool_needs_working_provider() {
    for (max, error, check) in [(1, Some("typo"), "pool_cannot_grow"), (0, Some("typo"), ""), (1, None, "")] {
        let spec = Some(PoolSpec {
            scaling: Some(Scaling { max: Some(max), ..Scaling::default() }),
            ..PoolSpec::default()
        });
        let pool = PoolView { spec, error: error.map(str::to_owned), ..PoolView::default() };
        assert_eq!(checks(|survey| survey.pools.push(pool)), check);
    }
}

#[test]
fn reports_a_service_without_a_ready_leader() {
    for (leader, state, check) in [
        (true, ServiceInstanceState::Ready, ""),
        (true, ServiceInstanceState::Unready, "service_without_leader"),
        (false, ServiceInstanceState::Ready, "service_without_leader"),
    ] {
        let instance = ServiceInstanceView { leader, state: state.into(), ..ServiceInstanceView::default() };
        let service = ServiceView { instances: vec![instance], ..ServiceView::default() };
        assert_eq!(checks(|survey| survey.leader_services.push(service)), check);
    }
}

#[test]
fn reports_abandoned_notifications_as_long_as_the_metric_counts_them() {
    assert_eq!(ABANDONED_WINDOW_MS, berth_scheduler::metrics::ABANDONED_WINDOW_MS);
}

#[test]
fn a_cluster_without_nodes_is_healthy_only_if_a_pool_can_grow() {
    for (max, error, is_reported) in [(1, None, false), (0, None, true), (1, Some("no agent"), true)] {
        let spec = Some(PoolSpec {
            scaling: Some(Scaling { max: Some(max), ..Scaling::default() }),
            ..PoolSpec::default()
        });
        let pool = PoolView { spec, error: error.map(str::to_owned), ..PoolView::default() };
        let found = checks(|survey| {
            survey.nodes = Some(Vec::new());
            survey.pools.push(pool);
        });
        assert_eq!(found.contains("no_nodes"), is_reported, "{found}");
    }
}

/// The erasure of a deleted tenant's data counts as stuck after 15 minutes.
#[test]
fn reports_only_old_incomplete_erasures() {
    for (state, requested_ms, expected) in [
        (ErasureState::DeletingRecords, NOW - DAY, "erasure_stuck"),
        (ErasureState::DeletingFiles, NOW - DAY, "erasure_stuck"),
        (ErasureState::DeletingFiles, NOW - 1_000, ""),
        (ErasureState::Complete, NOW - DAY, ""),
    ] {
        let erasures = ["acme", "globex"].map(|name| ErasureView {
            name: name.into(),
            state: state.into(),
            requested_at: Some(time::timestamp(requested_ms)),
            ..ErasureView::default()
        });
        assert_eq!(checks(|survey| survey.erasures = erasures.into()), expected);
    }
}
