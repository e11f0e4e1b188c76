use berth_client::api::{
    AlarmKind, DrainView, ExecutorOffer, KeepView, MemberView, NodeFacts, NodeRelease, PoolSpec, Release,
    Scaling, TokenView, TroubleView, UpgradeStatusReply,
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

/// Judges three servers and a node that were well before the change.
fn after(change: impl FnOnce(&mut Survey)) -> Vec<Finding> {
    let status = |member_id| StatusReply { member_id, time_ms: NOW, ..StatusReply::default() };
    let member =
        |id| MemberView { id, match_index: Some(50_000), reachable: Some(true), ..MemberView::default() };
    let mut survey = Survey {
        servers: (1..=3).map(|id| Server { status: status(id), ..Server::default() }).collect(),
        members: (1..=3).map(member).collect(),
        is_led: true,
        nodes: Some(vec![node("a")]),
        ..Survey::default()
    };
    change(&mut survey);
    judge(&survey)
}

fn checks(change: impl FnOnce(&mut Survey)) -> String {
    after(change).iter().map(|finding| finding.check).collect::<Vec<_>>().join(" ")
}

#[test]
fn servers_must_be_led_reachable_and_up_to_date() {
    assert_eq!(checks(|survey| survey.members[1].match_index = Some(49_000)), "");
    assert_eq!(checks(|survey| survey.members[1].match_index = Some(7)), "server_lags");
    assert_eq!(checks(|survey| survey.members[1].reachable = Some(false)), "server_unreachable");
    assert_eq!(checks(|survey| survey.members[1].set_role(MemberRole::Learner)), "few_servers");
    assert_eq!(checks(|survey| survey.servers.truncate(2)), "server_unreachable");
    assert_eq!(checks(|survey| survey.is_led = false), "no_leader");
}

#[test]
fn an_alarm_of_several_servers_is_one_finding() {
    for (kinds, check) in
        [(vec![AlarmKind::ClockDoubted.into()], "clock_doubted"), (vec![99], "alarm"), (vec![], "alarm")]
    {
        let raise = |one: &mut Server| {
            (one.status.alarms, one.status.alarm_kinds) = (vec!["news".into()], kinds.clone())
        };
        assert_eq!(checks(|survey| survey.servers.iter_mut().for_each(raise)), check);
    }
}

#[test]
fn the_metrics_of_each_server_are_judged() {
    for (metrics, check) in [
        ("berth_logs_failing 0\nberth_logs_unindexed_bytes 9000", ""),
        ("# TYPE berth_logs_failing gauge\nberth_logs_failing 1", "logs_not_stored"),
        ("berth_logs_unindexed_bytes 90000000", "search_behind"),
        ("berth_scheduler_timer_lag_seconds 90", ""),
        ("berth_scheduler_timer_lag_seconds 90\nberth_scheduler_leading_servers 1", "schedules_late"),
        ("berth_raft_unreadable_snapshots_total 1", "snapshot_unreadable"),
    ] {
        assert_eq!(checks(|survey| survey.servers[1].metrics = Some(metrics.into())), check);
    }
}

#[test]
fn a_node_may_be_away_only_when_it_was_emptied() {
    let with = |other| checks(|survey| survey.nodes = Some(vec![node("a"), other]));
    let emptied = NodeView { drain: Some(DrainView::default()), ..lost("b") };
    assert_eq!(with(emptied.clone()), "node_drained");
    assert_eq!(with(NodeView { attempts: 1, ..emptied }), "node_lost node_drained");
    assert_eq!(with(NodeView { trouble: Some(TroubleView::default()), ..node("b") }), "node_troubled");
    assert_eq!(with(NodeView { barred_tenants: 1, ..node("b") }), "tenant_barred");
    let weak = ExecutorOffer { ready: true, missing: vec![1], ..ExecutorOffer::default() };
    let facts = NodeFacts { executors: vec![ExecutorOffer::default(), weak], ..NodeFacts::default() };
    assert_eq!(with(NodeView { facts: Some(facts), ..node("b") }), "executor_off weak_isolation");
}

#[test]
fn a_thousand_lost_nodes_take_one_line() {
    let found = after(|survey| survey.nodes = Some((0..1000).map(|n| lost(&format!("n{n}"))).collect()));
    let texts: Vec<&str> = found.iter().map(|finding| &*finding.text).collect();
    assert_eq!(texts, ["no node takes work", "no contact to nodes n0, n1, n2, n3, n4 and 995 more"]);
}

#[test]
fn a_list_that_could_not_be_read_is_a_problem_unless_the_caller_lacks_the_right() {
    for (gap, severity) in [(Gap::Failed("busy".into()), Severity::Problem), (Gap::Refused, Severity::Note)] {
        let found = after(|survey| (survey.nodes, survey.gaps) = (None, [("the nodes".into(), gap)].into()));
        assert_eq!(
            Vec::from_iter(found.iter().map(|one| (one.check, one.severity))),
            [("not_examined", severity)]
        );
    }
}

#[test]
fn tests_of_channels_and_old_failures_do_not_count() {
    let with = |occasion, at_ms| {
        let notice =
            NoticeView { occasion, at_ms, state: NoticeState::GivenUp.into(), ..NoticeView::default() };
        checks(|survey| survey.failed_notices.push(notice))
    };
    assert_eq!([with(Some(1), NOW), with(None, NOW), with(Some(1), NOW - 2 * DAY)], ["notices_fail", "", ""]);
}

#[test]
fn only_a_token_of_long_life_is_named_before_its_end() {
    let with = |created_ms, days| {
        let token = TokenView { created_ms, expires_ms: Some(NOW + days * DAY), ..TokenView::default() };
        checks(|survey| survey.tokens.push(token))
    };
    assert_eq!([with(0, 1), with(0, 8), with(NOW, 1)], ["token_expires", "", ""]);
}

#[test]
fn what_an_operator_may_have_forgotten_comes_after_the_problems() {
    let release = |version: &str| NodeRelease {
        name: String::new(),
        release: Some(Release { feature_level: 1, version: version.into() }),
    };
    let found = checks(|survey| {
        let nodes = vec![release("1"), release("2")];
        survey.upgrade =
            Some(UpgradeStatusReply { nodes, possible_level: 2, ..UpgradeStatusReply::default() });
        survey.servers[2].status.hold_until_ms = Some(NOW + DAY);
        survey.servers[2].status.keep = Some(KeepView { bytes: 100, used_bytes: 95, ..KeepView::default() });
        survey.nodes = Some(Vec::new());
    });
    assert_eq!(found, "no_nodes mixed_releases upgrade_open outage_announced history_full");
}

#[test]
fn a_pool_that_may_grow_needs_a_provider_that_works() {
    for (max, trouble, check) in [(1, Some("typo"), "pool_cannot_grow"), (0, Some("typo"), ""), (1, None, "")]
    {
        let spec =
            Some(PoolSpec { scaling: Some(Scaling { max, ..Scaling::default() }), ..PoolSpec::default() });
        let pool = PoolView { spec, trouble: trouble.map(str::to_owned), ..PoolView::default() };
        assert_eq!(checks(|survey| survey.pools.push(pool)), check);
    }
}
