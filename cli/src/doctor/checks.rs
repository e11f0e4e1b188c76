//! The checks of `berth operator doctor`.
//!
//! Each is a pure function of the `Survey`, the status that was collected from the cluster beforehand. A
//! check yields `Finding`s, each with a name, a description and a remedy. A *problem* makes the command fail,
//! whereas a *note* is only advice. Objects with the same cause share one finding, which keeps the output
//! short.

mod certificates;
mod servers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use berth_client::api::{
    ExecutorKind, ExecutorStatus, InstanceState, Isolation, JobHealth, JobView, MemberRole, NodeState,
    NodeView, NotificationState, NotificationView, PoolView, RunView, ServiceInstanceState, ServiceView,
    StatusReply,
};
use berth_client::time;
use berth_types::assignment::Discovery;
use berth_types::model::Occupant;

use super::Finding;
use super::survey::{CollectError, Survey};
use crate::output::{labels, units};
use crate::view;
use crate::view::node::{CONNECT_ATTRIBUTE, HTTP_PROXY_ERROR_ATTRIBUTE, has_work, is_revoked};

/// How long a notification is still reported after its delivery was abandoned, or reached only some recipients.
const ABANDONED_WINDOW_MS: u64 = 24 * 3_600_000;
/// A member counts as lagging if it is more than this many entries behind.
const LAG_ENTRIES_MAX: u64 = 10_000;
const EXPIRES_SOON_MS: u64 = 7 * 24 * 3_600_000;
/// An erasure counts as stuck if it is incomplete for longer than this.
const ERASURE_STUCK_MS: u64 = 15 * 60_000;
/// Maximum number of names listed in a finding; the rest are counted.
const MAX_NAMES: usize = 5;

/// Runs all checks. Problems are sorted before notes.
pub(crate) fn run_checks(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    members(survey, &mut findings);
    servers::listed_names(survey, &mut findings);
    servers::misplaced_tokens(survey, &mut findings);
    redundancy(survey, &mut findings);
    servers::alarms(survey, &mut findings);
    servers::metrics(survey, &mut findings);
    servers::connections(survey, &mut findings);
    releases(survey, &mut findings);

    if let Some(nodes) = &survey.nodes {
        absent_nodes(nodes, &survey.pools, &mut findings);
        unhealthy_nodes(nodes, &mut findings);
        disk_quotas(nodes, &mut findings);
        proxies(nodes, &mut findings);
        firewalls(nodes, &mut findings);
        http_proxies(nodes, &mut findings);
        executors(nodes, &mut findings);
        findings.extend(missing_connectors(nodes));
        findings.extend(nodes_for_nobody(nodes));
        findings.extend(work_without_executor(survey, nodes));
    }

    if let Some(status) = survey.newest() {
        let now_ms = time::timestamp_ms(status.time);
        settings(status, &mut findings);
        notifications(survey, now_ms, &mut findings);
        tokens(survey, now_ms, &mut findings);
        stuck_erasures(survey, now_ms, &mut findings);
        certificates::check(survey, now_ms, &mut findings);
    }

    findings.extend(survey.pools.iter().filter_map(broken_pool));
    findings.extend(survey.pools.iter().filter_map(failed_termination));
    findings.extend(survey.leader_services.iter().filter_map(leaderless_service));
    unhealthy_jobs(&survey.unhealthy_jobs, &mut findings);
    findings.extend(survey.preempted_runs.iter().map(|(run, loss)| repeated_preemption(run, loss)));
    findings.extend(survey.errors.iter().map(|(what, gap)| not_examined(what, gap)));

    findings.sort_by_key(|finding| finding.severity);
    findings
}

/// Reports the jobs that have stopped running, with one finding for those that share a cause.
fn unhealthy_jobs(jobs: &[JobView], findings: &mut Vec<Finding>) {
    let by_health = jobs.iter().filter_map(|job| {
        let health = job.health.as_ref()?;
        Some(((health.status(), health.text.as_str()), format!("{}/{}", job.tenant, job.name)))
    });

    for ((status, cause), names) in group_by_key(by_health) {
        let Some(names) = format_names("job", names) else { continue };
        let text = format!("{status}: {names}");
        let finding = if status == JobHealth::Stalled {
            Finding::problem("job_stalled", text, "follow docs/alerts/BerthJobStalled.md")
        } else {
            Finding::note("job_blocked", text, "fix the upstream jobs, or pause the jobs after them")
        };
        findings.push(finding.with_cause(cause));
    }
}

fn repeated_preemption(run: &RunView, loss: &str) -> Finding {
    let RunView { id, tenant, job, .. } = run;
    let text = format!("run {id} of job {tenant}/{job} keeps losing its work to preemption");
    let remedy =
        format!("make it fit within the guarantee of tenant {tenant}, or let it resume from checkpoints");
    Finding::problem("repeated_preemption", text, remedy).with_cause(loss)
}

/// Reports the erasures that take too long, with one finding for those that wait for the same thing.
fn stuck_erasures(survey: &Survey, now_ms: u64, findings: &mut Vec<Finding>) {
    let stuck = survey.erasures.iter().filter_map(|erasure| {
        let age_ms = now_ms.saturating_sub(time::timestamp_ms(erasure.requested_at));
        if age_ms <= ERASURE_STUCK_MS {
            return None;
        }

        let remedy = view::erasure::remedy(erasure)?;
        Some(((view::erasure::progress(erasure), remedy), &erasure.name))
    });

    for ((cause, remedy), names) in group_by_key(stuck) {
        let Some(names) = format_names("tenant", names) else { continue };
        let text = format!("the erasure of {names} has not finished");
        findings.push(Finding::problem("erasure_stuck", text, remedy).with_cause(&cause));
    }
}

fn leaderless_service(service: &ServiceView) -> Option<Finding> {
    let name = format!("{}/{}", service.tenant, service.name);
    let cause = match service.instances.iter().find(|instance| instance.leader) {
        Some(leader) if leader.state() == ServiceInstanceState::Ready => return None,
        Some(leader) => format!("{} is {}", leader.name, leader.state()),
        None => "no instance holds its lock".to_owned(),
    };

    let text = format!("service {name} has no ready leader: {cause}");
    let remedy = format!("run `berth service show {name}`, and check the logs of its instances");
    Some(Finding::problem("service_without_leader", text, remedy))
}

fn max_size(pool: &PoolView) -> u32 {
    pool.spec.as_ref().and_then(|spec| spec.scaling.as_ref()).map_or(0, |scaling| scaling.max.unwrap_or(0))
}

fn broken_pool(pool: &PoolView) -> Option<Finding> {
    if max_size(pool) == 0 {
        return None;
    }

    let name = &pool.spec.as_ref()?.name;
    let retry = format!("then run `berth pool apply {name}` to retry at once");
    if let Some(error) = &pool.error {
        let remedy =
            format!("fix its provider, join token or instances (see `berth pool show {name}`), {retry}");
        let text = format!("pool {name} cannot scale up");
        return Some(Finding::problem("pool_cannot_grow", text, remedy).with_cause(error));
    }
    if pool.missing.is_empty() {
        return None;
    }

    let text = format!("the latest instance of pool {name} lacks {}", pool.missing.join(", "));
    Some(Finding::note("pool_below_shape", text, format!("fix the instances or the shape, {retry}")))
}

fn failed_termination(pool: &PoolView) -> Option<Finding> {
    let name = &pool.spec.as_ref()?.name;
    let mut terminating =
        pool.instances.iter().filter(|instance| instance.state() == InstanceState::Terminating);
    let error = terminating.find_map(|instance| instance.error.as_deref())?;

    let text = format!("pool {name} cannot terminate an instance, which may still be running");
    let remedy = format!("fix its provider (see `berth pool show {name}`)");
    Some(Finding::problem("pool_cannot_shrink", text, remedy).with_cause(error))
}

fn not_examined(what: &str, gap: &CollectError) -> Finding {
    let check = "not_examined";
    let text = format!("cannot check {what}");
    match gap {
        CollectError::Denied => Finding::note(
            check,
            format!("{text} without an operator token"),
            "create one with `berth token create NAME --role operator`, and set BERTH_TOKEN",
        ),
        CollectError::Unreachable(reason) => {
            Finding::note(check, text, "if that server is running, rerun this from a host that can reach it")
                .with_cause(reason)
        }
        CollectError::Truncated => {
            Finding::note(check, text, "fix the other findings first, and then run this again")
                .with_cause(gap.reason())
        }
        CollectError::Failed(reason) => {
            Finding::problem(check, text, "try again; if the error persists, check the leader's log")
                .with_cause(reason)
        }
    }
}

fn remedy_without_leader(survey: &Survey) -> &'static str {
    let voters = survey
        .members
        .iter()
        .filter(|member| !matches!(member.role(), MemberRole::Learner | MemberRole::Standby));
    let (running, silent): (Vec<_>, Vec<_>) = voters.partition(|member| survey.has_responded(member.id));
    if running.len() > silent.len() {
        return "a majority of the servers is running, so check the load on their hosts, and that they can reach each \
                other's peer ports; see docs/alerts/BerthNoLeader.md";
    }

    "start a majority of the servers, and make sure they are not overloaded and can reach each other; if \
     their addresses have changed, restart them with the new ones in `server.peers`; \
     if they are permanently lost, see docs/guides/disaster-recovery.md"
}

fn members(survey: &Survey, findings: &mut Vec<Finding>) {
    if !survey.has_leader {
        let unresponsive = survey.members.iter().filter(|member| !survey.has_responded(member.id));
        let names = unresponsive.map(|member| format!("{} at {}", member.id, member.address));
        let text = match format_names("server", names) {
            Some(servers) => format!("the cluster has no leader; no response from {servers}"),
            None => "the cluster has no leader".to_owned(),
        };

        findings.push(Finding::problem("no_leader", text, remedy_without_leader(survey)));
        return;
    }

    // `match_index` is the last Raft log entry that a member is known to have. Measure lag against the
    // highest.
    let last = survey.members.iter().filter_map(|member| member.match_index).max().unwrap_or(0);
    for member in &survey.members {
        let id = member.id;
        let lag = last - member.match_index.unwrap_or(last);
        // A new leader initially reports all members as reachable, but only knows the client addresses of
        // those that have responded.
        let is_unresponsive = member.client_address.is_empty() && !survey.has_responded(id);

        if member.reachable == Some(false) || is_unresponsive {
            let text = format!("the leader cannot reach server {id} at {}", member.address);
            let remedy = format!(
                "start it; if it is permanently lost, run `berth operator remove {id}` and join a \
                 replacement"
            );
            findings.push(Finding::problem("server_unreachable", text, remedy));
        } else if member.healthy == Some(false) {
            let text = format!("server {id} responds, but its log does not advance");
            let remedy =
                "check its disk, its network and its log, and follow docs/alerts/BerthMemberUnhealthy.md";
            findings.push(Finding::problem("server_stalled", text, remedy));
        } else if lag > LAG_ENTRIES_MAX {
            let text = format!("server {id} is {lag} entries behind the leader");
            let remedy = "if the lag does not shrink, check its disk and network";
            findings.push(Finding::problem("server_lags", text, remedy));
        }
    }
}

fn redundancy(survey: &Survey, findings: &mut Vec<Finding>) {
    let roles = survey.members.iter().map(berth_client::api::MemberView::role);
    let voters = roles.filter(|role| !matches!(role, MemberRole::Learner | MemberRole::Standby)).count();
    let text = match voters {
        1 => "the cluster has only one server, which is a single point of failure".to_owned(),
        even if even % 2 == 0 => format!("{even} servers are no more fault-tolerant than {}", even - 1),
        _ => return,
    };

    let remedy =
        "run three or five servers; add one to `server.peers`, or with `berth operator join-token server`";
    findings.push(Finding::note("few_servers", text, remedy));
}

fn releases(survey: &Survey, findings: &mut Vec<Finding>) {
    let Some(upgrade) = &survey.upgrade else { return };

    let of_servers = upgrade.members.iter().map(|member| &member.release);
    let of_nodes = upgrade.nodes.iter().map(|node| &node.release);
    let releases = of_servers.chain(of_nodes).flatten();

    // Builds with one version number can support different levels.
    let versions: BTreeSet<String> = releases
        .filter(|release| !release.version.is_empty())
        .map(|release| format!("{} (feature level {})", release.version, release.feature_level))
        .collect();

    if versions.len() > 1 {
        let text = format!("the cluster is running mixed versions: {}", Vec::from_iter(versions).join(", "));
        let remedy = "run `berth operator upgrade status` to see what remains to be upgraded";
        findings.push(Finding::note("mixed_releases", text, remedy));
    }

    if upgrade.possible_level > upgrade.feature_level {
        let text = "the upgrade is not finalized, so new features are disabled";
        let remedy = "run `berth operator upgrade finalize` once you no longer need to roll back";
        findings.push(Finding::note("upgrade_not_finalized", text, remedy));
    }
}

/// Reports the nodes that take no new tasks because they are lost, revoked, draining or drained.
fn absent_nodes(nodes: &[NodeView], pools: &[PoolView], findings: &mut Vec<Finding>) {
    let nodes_where = |predicate: &dyn Fn(&NodeView) -> bool| {
        format_names("node", nodes.iter().filter(|node| predicate(node)).map(|node| &node.name))
    };

    // A cluster that has scaled to zero gets nodes when it has tasks.
    let can_grow = pools.iter().any(|pool| pool.error.is_none() && pool.up < max_size(pool));
    let is_schedulable = |node: &NodeView| is_ready(node) && node.drain.is_none() && node.unhealthy.is_none();
    if !can_grow && !nodes.iter().any(is_schedulable) {
        let remedy = "restore a node, or add one with `berth operator join-token agent`";
        findings.push(Finding::problem("no_nodes", "no schedulable nodes", remedy));
    }

    // A fully drained node may have been shut down on purpose.
    let is_lost = |node: &NodeView| !is_ready(node) && (node.drain.is_none() || has_work(node));
    if let Some(lost) = nodes_where(&|node| is_lost(node) && !is_revoked(node)) {
        let remedy = "start the agent; if the host is dead, run `berth node remove --dead NODE` to reschedule \
         its tasks";
        findings.push(Finding::problem("node_lost", format!("lost contact with {lost}"), remedy));
    }

    if let Some(revoked) = nodes_where(&is_revoked) {
        let remedy = "if the host is off, run `berth node remove --dead NODE`; to trust it again, run `berth node \
            admit NODE` or `berth operator join-token agent --node NODE`, and then `berth node undrain NODE`";
        findings.push(Finding::problem("node_revoked", format!("revoked: {revoked}"), remedy));
    }

    let is_draining = |node: &NodeView| {
        is_ready(node) && has_work(node) && node.drain.as_ref().is_some_and(|drain| !drain.cordon)
    };
    if let Some(draining) = nodes_where(&is_draining) {
        let remedy = "do not shut the host down yet; `berth node drain NODE --wait` shows what remains, and `--deadline` stops it";
        findings.push(Finding::note("node_draining", format!("still draining: {draining}"), remedy));
    }

    let strands_runs = |node: &NodeView| node.runs > 0 && node.drain.is_some() && !has_work(node);
    if let Some(closed) = nodes_where(&strands_runs) {
        let text = format!("unfinished runs have their files on a drained or cordoned node: {closed}");
        let remedy = "run `berth node undrain NODE`, drain it without a deadline to let only them finish, or cancel them";
        findings.push(Finding::problem("runs_stranded", text, remedy));
    }

    let is_drained = |node: &NodeView| node.drain.is_some() && !is_draining(node) && !is_revoked(node);
    if let Some(drained) = nodes_where(&is_drained) {
        let remedy = "run `berth node undrain NODE` to make a node schedulable again";
        findings.push(Finding::note("node_drained", format!("drained: {drained}"), remedy));
    }
}

/// Reports the connected nodes that are unhealthy, with one finding for those that share a reason.
fn unhealthy_nodes(nodes: &[NodeView], findings: &mut Vec<Finding>) {
    let unhealthy = nodes.iter().filter(|node| is_ready(node)).filter_map(|node| {
        let shutting_down = node.facts.as_ref().is_some_and(|facts| facts.shutting_down);
        Some(((&node.unhealthy.as_ref()?.text, shutting_down), &node.name))
    });

    for ((reason, shutting_down), nodes) in group_by_key(unhealthy) {
        let Some(names) = format_names("node", nodes) else { continue };
        let text = format!("unhealthy: {names}");
        let remedy = if shutting_down {
            "wait for the host to restart; the node then recovers automatically"
        } else {
            "fix the cause on the host; the node then recovers automatically"
        };
        findings.push(Finding::problem("node_unhealthy", text, remedy).with_cause(reason));
    }
}

fn disk_quotas(nodes: &[NodeView], findings: &mut Vec<Finding>) {
    let over_quota = nodes.iter().filter(|node| is_ready(node) && node.over_quota_tenants > 0);
    if let Some(nodes) = format_names("node", over_quota.map(|node| &node.name)) {
        let text = format!("a tenant is over its disk quota on {nodes}");
        let remedy = "check the agent's log to identify the tenant and what uses the most space";
        findings.push(Finding::problem("tenant_over_disk_quota", text, remedy));
    }
}

/// Reports the nodes that service proxies cannot reach, and the published ports that are overloaded or taken.
///
/// Each node lists what its own proxy has found in node attributes. `reported` inverts such a list, to map
/// each peer or port to the nodes that complain about it.
fn proxies(nodes: &[NodeView], findings: &mut Vec<Finding>) {
    let ready = || nodes.iter().filter(|node| is_ready(node));
    let reported = |attribute: &'static str| {
        let facts = ready().filter_map(|node| Some((node.facts.as_ref()?, &node.name)));
        group_by_key(facts.flat_map(move |(facts, reporter)| {
            Discovery::listed(&facts.attributes, attribute).map(move |item| (item, reporter))
        }))
    };

    for (peer, reporters) in reported(Discovery::UNREACHABLE_ATTRIBUTE) {
        // A node that is lost has a finding of its own.
        let Some(facts) = ready().find(|node| node.name == peer).and_then(|node| node.facts.as_ref()) else {
            continue;
        };
        let address = facts.attributes.get(Discovery::PROXY_ATTRIBUTE).map_or("its proxy", String::as_str);

        let Some(reporters) = format_names("node", reporters) else { continue };
        let text = format!("{reporters} cannot reach the services on node {peer}");
        let remedy =
            format!("allow TCP connections to {address}, or correct `agent.proxy_advertise` on {peer}");
        findings.push(Finding::problem("proxy_unreachable", text, remedy));
    }

    for (port, reporters) in reported(Discovery::SATURATED_ATTRIBUTE) {
        let Some(reporters) = format_names("node", reporters) else { continue };
        let text = format!("{reporters} refused connections to the published port {port} in the last minute");
        let remedy = "block the client that the agent's log names, or raise `agent.proxy_connections` and \
                      `agent.reserved_memory`";
        findings.push(Finding::problem("port_saturated", text, remedy));
    }

    for (port, reporters) in reported(Discovery::OCCUPIED_ATTRIBUTE) {
        let Some(reporters) = format_names("node", reporters) else { continue };
        let text = format!("{reporters} cannot listen on the published port {port}");
        let remedy = "stop the program that has the port, or grant it to only one tenant in \
                      `policy.publish_ports` if several publish it";
        findings.push(Finding::problem("port_occupied", text, remedy));
    }
}

/// Reports the nodes whose host's firewall blocks their tasks, with one finding for those that share a remedy.
fn firewalls(nodes: &[NodeView], findings: &mut Vec<Finding>) {
    let blocked = nodes.iter().filter(|node| is_ready(node)).filter_map(|node| {
        Some((node.facts.as_ref()?.attributes.get(Discovery::FIREWALL_ATTRIBUTE)?, &node.name))
    });

    for (report, nodes) in group_by_key(blocked) {
        let Some(names) = format_names("node", nodes) else { continue };
        let text = format!("the host blocks network traffic of the tasks on {names}");
        findings.push(Finding::problem("firewall_blocks_tasks", text, report.as_str()));
    }
}

/// Reports the nodes whose proxy variables are unusable, with one finding for those that share an error.
fn http_proxies(nodes: &[NodeView], findings: &mut Vec<Finding>) {
    let broken = nodes.iter().filter(|node| is_ready(node)).filter_map(|node| {
        Some((node.facts.as_ref()?.attributes.get(HTTP_PROXY_ERROR_ATTRIBUTE)?, &node.name))
    });

    for (error, nodes) in group_by_key(broken) {
        let Some(names) = format_names("node", nodes) else { continue };
        let text = format!("{names} cannot fetch images, files or packages through the configured proxy");
        let remedy = "correct the agent's HTTPS_PROXY, HTTP_PROXY or ALL_PROXY, and restart it";
        findings.push(Finding::problem("http_proxy_invalid", text, remedy).with_cause(error));
    }
}

/// Reports the nodes without `berth-connect`. Like a missing `berth-transfer`, that is only a note.
fn missing_connectors(nodes: &[NodeView]) -> Option<Finding> {
    let lacks_program = |node: &&NodeView| {
        node.facts.as_ref().is_some_and(|facts| facts.attributes.contains_key(CONNECT_ATTRIBUTE))
    };
    let lacking = nodes.iter().filter(|node| is_ready(node)).filter(lacks_program);
    let names = format_names("node", lacking.map(|node| &node.name))?;

    let text = format!(
        "berth-connect is missing on {names}, so `duckdb` tasks and transfers that need a connector or Parquet fail there"
    );
    Some(Finding::note(
        "connectors_missing",
        text,
        "install it next to the berth binary, and restart the agent",
    ))
}

/// Returns true if the node has reported executors, and none of them accepts work.
fn can_run_nothing(node: &NodeView) -> bool {
    let Some(facts) = &node.facts else { return false };
    !facts.executors.is_empty() && facts.executors.iter().all(|status| !status.ready)
}

/// Reports each node without a working executor as a problem. On other nodes, a degraded executor is only a note, because
/// no job may need it.
fn executors(nodes: &[NodeView], findings: &mut Vec<Finding>) {
    let ready = nodes.iter().filter(|node| is_ready(node));
    let (useless, usable): (Vec<_>, Vec<_>) = ready.partition(|node| can_run_nothing(node));

    let by_cause = useless.iter().filter_map(|node| {
        let status = node.facts.as_ref()?.executors.first()?;
        Some((format!("`{}` is unavailable: {}", status.kind(), status.detail), &node.name))
    });
    for (cause, nodes) in group_by_key(by_cause) {
        let remedy =
            format!("fix an executor and restart the agent; `berth node show {}` lists them all", nodes[0]);
        let Some(names) = format_names("node", nodes) else { continue };
        let text = format!("no executor works on {names}, so no task can run there");
        findings.push(Finding::problem("node_without_executor", text, remedy).with_cause(&cause));
    }

    let statuses = usable.into_iter().flat_map(|node| {
        node.facts.iter().flat_map(|facts| &facts.executors).map(|status| (status, &node.name))
    });
    let degraded = statuses.filter(|(status, _)| !status.ready || !status.missing.is_empty());
    let by_problem = degraded.map(|(status, node)| {
        ((status.kind().to_string(), executor_problem(status)), (node, &status.detail))
    });

    for ((kind, (check, problem)), nodes) in group_by_key(by_problem) {
        let (first, detail) = nodes[0];
        let remedy = format!("see `berth node show {first}`, which reports: {detail}");
        let Some(names) = format_names("node", nodes.into_iter().map(|(node, _)| node)) else { continue };
        findings.push(Finding::note(check, format!("`{kind}` {problem} on {names}"), remedy));
    }
}

/// Reports the nodes that cannot isolate tenants, and already have the files of several.
fn nodes_for_nobody(nodes: &[NodeView]) -> Option<Finding> {
    let closed = nodes.iter().filter(|node| {
        let occupant = node.facts.as_ref().and_then(|facts| facts.attributes.get(Occupant::ATTRIBUTE));
        occupant.is_some_and(|text| Occupant::parse(text) == Occupant::Several)
    });
    let names = format_names("node", closed.map(|node| &node.name))?;

    let text = format!(
        "no task runs on {names}, because there is no sandbox to protect the files of several tenants"
    );
    let remedy = "enable user namespaces or run the agent as root; or empty its data directory to serve one tenant; or \
                  set `policy.no_sandbox` if the tenants trust each other";
    Some(Finding::problem("tenants_not_isolated", text, remedy))
}

/// Reports tasks that wait while `exec`, which most tasks need, is unavailable on every node that offers it.
fn work_without_executor(survey: &Survey, nodes: &[NodeView]) -> Option<Finding> {
    let waiting = survey.newest()?.tasks_waiting;
    let offers = nodes.iter().filter(|node| is_ready(node)).filter_map(|node| {
        let status =
            node.facts.as_ref()?.executors.iter().find(|status| status.kind() == ExecutorKind::Exec)?;
        Some((node, status))
    });
    let offers: Vec<_> = offers.collect();
    if waiting == 0 || offers.iter().any(|(_, status)| status.ready) {
        return None;
    }

    // The other nodes are reported as having no executor at all.
    let (node, status) = offers.into_iter().find(|(node, _)| !can_run_nothing(node))?;
    let text = "tasks are waiting, and `exec` is unavailable on every node";
    let remedy = format!("fix the cause on a node; `berth node show {}` lists its executors", node.name);
    Some(Finding::problem("work_without_executor", text, remedy).with_cause(&status.detail))
}

/// Returns the name of the check that a degraded executor fails, and a description of the problem.
fn executor_problem(status: &ExecutorStatus) -> (&'static str, &'static str) {
    if !status.ready {
        return ("executor_off", "is unavailable");
    }
    if status.kind() == ExecutorKind::Container
        && status.missing().any(|feature| feature == Isolation::Sandbox)
    {
        return (
            "restricted_engine",
            "falls back to the restricted engine, where images that start as root can fail,",
        );
    }
    ("weak_isolation", "has reduced isolation")
}

fn settings(status: &StatusReply, findings: &mut Vec<Finding>) {
    if let Some(until) = status.maintenance_until.map(time::timestamp_ms) {
        let ends = units::relative(time::timestamp_ms(status.time), until);
        let text = format!("a maintenance window is active and ends {ends}");
        let remedy = "if the maintenance is done, run `berth operator maintenance --end`";
        findings.push(Finding::note("maintenance_window", text, remedy));
    }

    if let Some(retention) = &status.retention
        && retention.used_bytes > retention.bytes / 10 * 9
    {
        let text = format!(
            "run history is close to its {} limit, so old runs are reduced to summaries early",
            units::bytes(retention.bytes)
        );
        let remedy = "raise the limit with `berth operator retention --memory BYTES`";
        findings.push(Finding::note("history_full", text, remedy));
    }
}

fn notifications(survey: &Survey, now_ms: u64, findings: &mut Vec<Finding>) {
    let is_old = |notification: &NotificationView| {
        notification.state() != NotificationState::Waiting
            && now_ms.saturating_sub(time::timestamp_ms(notification.time)) > ABANDONED_WINDOW_MS
    };
    // A message that is no longer retried is reported as a failure of its task.
    let is_reported = |notification: &NotificationView| {
        let is_waiting_message =
            !notification.task.is_empty() && notification.state() == NotificationState::Waiting;
        notification.trigger.is_some() || is_waiting_message
    };
    let failed = survey
        .failed_notifications
        .iter()
        .filter(|notification| is_reported(notification) && !is_old(notification));
    let (partly_delivered, failed): (Vec<_>, Vec<_>) =
        failed.partition(|notification| notification.state() == NotificationState::Delivered);

    let by_channel = partly_delivered.iter().map(|notification| (&notification.channel, &notification.error));
    for (channel, errors) in group_by_key(by_channel) {
        let count = errors.len();
        let text =
            format!("channel `{channel}` delivered {count} of its notifications to only some recipients");
        let remedy = format!(
            "correct `to`, and check it with `berth notify test {channel}`; this is reported for a day"
        );
        findings.push(Finding::problem("recipients_rejected", text, remedy).with_cause(errors[0]));
    }

    let by_channel = failed.iter().map(|notification| (&notification.channel, &notification.error));
    for (channel, errors) in group_by_key(by_channel) {
        let text = format!("channel `{channel}` failed to deliver {} of its notifications", errors.len());
        let remedy = format!(
            "fix the channel, check it with `berth notify test {channel}`, then run `berth notify \
             retry --all`"
        );
        findings.push(Finding::problem("notifications_failing", text, remedy).with_cause(errors[0]));
    }
}

fn tokens(survey: &Survey, now_ms: u64, findings: &mut Vec<Finding>) {
    let soon = now_ms..now_ms.saturating_add(EXPIRES_SOON_MS);
    // Ignore short-lived tokens, which are meant to expire soon.
    let expiring = survey.tokens.iter().filter(|token| {
        let Some(expires_ms) = token.expires_at.map(time::timestamp_ms) else { return false };
        let lifetime_ms = expires_ms.saturating_sub(time::timestamp_ms(token.created_at));
        soon.contains(&expires_ms) && lifetime_ms > EXPIRES_SOON_MS
    });

    if let Some(tokens) = format_names("token", expiring.map(labels::token_name)) {
        let text = format!("{tokens} will expire within a week");
        let remedy = "create a replacement with `berth token create`";
        findings.push(Finding::note("token_expires", text, remedy));
    }
}

fn is_ready(node: &NodeView) -> bool {
    node.state() == NodeState::Ready
}

fn group_by_key<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}

/// Formats a list of names, such as `node a` or `nodes a, b, c, d, e and 3 more`. Returns `None` if there are
/// no names.
fn format_names(kind: &str, names: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    match names.len() {
        0 => None,
        1 => Some(format!("{kind} {}", names[0])),
        2..=MAX_NAMES => Some(format!("{kind}s {}", names.join(", "))),
        all => Some(format!("{kind}s {} and {} more", names[..MAX_NAMES].join(", "), all - MAX_NAMES)),
    }
}
