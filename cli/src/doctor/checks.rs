//! Health checks. Each is a pure function of the survey.

mod servers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use berth_client::api::{MemberRole, NodeState, NodeView, NoticeState, NoticeView, PoolView, StatusReply};
use berth_scheduler::metrics::GIVEN_UP_COUNTS_MS;

use super::Finding;
use super::survey::{Gap, Survey};
use crate::output::{units, words};

/// A member lags if it lacks more entries than this.
const LAG_ENTRIES_MAX: u64 = 10_000;
const EXPIRES_SOON_MS: u64 = 7 * 24 * 3_600_000;
/// A finding names so many things, and counts the others.
const NAMED_MAX: usize = 5;

/// All findings, the problems first.
pub(crate) fn judge(survey: &Survey) -> Vec<Finding> {
    let mut found = Vec::new();
    members(survey, &mut found);
    redundancy(survey, &mut found);
    servers::alarms(survey, &mut found);
    servers::metrics(survey, &mut found);
    releases(survey, &mut found);
    if let Some(nodes) = &survey.nodes {
        absent_nodes(nodes, &mut found);
        bars(nodes, &mut found);
        executors(nodes, &mut found);
    }
    if let Some(status) = survey.newest() {
        settings(status, &mut found);
        notices(survey, status.time_ms, &mut found);
        tokens(survey, status.time_ms, &mut found);
    }
    found.extend(survey.pools.iter().filter_map(broken_pool));
    found.extend(survey.gaps.iter().map(|(what, gap)| not_examined(what, gap)));
    found.sort_by_key(|finding| finding.severity);
    found
}

fn broken_pool(pool: &PoolView) -> Option<Finding> {
    let name =
        &pool.spec.as_ref().filter(|spec| spec.scaling.as_ref().is_some_and(|scaling| scaling.max > 0))?.name;
    let way_out = format!("mend its provider; `berth pool show {name}` lists what it has asked for");
    Some(
        Finding::problem("pool_cannot_grow", format!("pool {name} cannot grow"), way_out)
            .because(pool.trouble.as_ref()?),
    )
}

fn not_examined(what: &str, gap: &Gap) -> Finding {
    let (check, text) = ("not_examined", format!("{what} could not be examined"));
    match gap {
        Gap::Refused => Finding::note(
            check,
            format!("{text} without the token of an operator"),
            "`berth token create NAME --role operator` makes one; put it into BERTH_TOKEN",
        ),
        Gap::OutOfReach(why) => {
            Finding::note(check, text, "if that server runs, ask on a machine that reaches it").because(why)
        }
        Gap::Failed(why) => {
            Finding::problem(check, text, "ask again; if it stays so, read the log of the leader")
                .because(why)
        }
    }
}

fn members(survey: &Survey, found: &mut Vec<Finding>) {
    if !survey.is_led {
        let silent = survey.members.iter().filter(|member| !survey.has_answer_of(member.id));
        let silent = named("server", silent.map(|member| format!("{} at {}", member.id, member.address)));
        let silent = silent.map(|servers| format!("; no status came from {servers}")).unwrap_or_default();
        let way_out = "start a majority of the servers, and let them reach each other; if they are lost for good: docs/recovery.md";
        found.push(Finding::problem("no_leader", format!("the cluster has no leader{silent}"), way_out));
        return;
    }
    let last = survey.members.iter().filter_map(|member| member.match_index).max().unwrap_or(0);
    for member in &survey.members {
        let (id, lag) = (member.id, last - member.match_index.unwrap_or(last));
        // A new leader calls all members reachable at first, but knows the address only of those that answer it.
        let is_silent = member.client_address.is_empty() && !survey.has_answer_of(id);
        if member.reachable == Some(false) || is_silent {
            let text = format!("the leader cannot reach server {id} at {}", member.address);
            let way_out = format!(
                "start it; if it is lost for good, `berth operator remove {id}`, and let a new one join"
            );
            found.push(Finding::problem("server_unreachable", text, way_out));
        } else if lag > LAG_ENTRIES_MAX {
            let text = format!("server {id} is {lag} entries behind the leader");
            found.push(Finding::problem(
                "server_lags",
                text,
                "if the number does not fall, look at its disk and its network",
            ));
        }
    }
}

fn redundancy(survey: &Survey, found: &mut Vec<Finding>) {
    let text = match survey.members.iter().filter(|member| member.role() != MemberRole::Learner).count() {
        1 => "the cluster has one server, and stands still without it".to_owned(),
        even if even % 2 == 0 => format!("{even} servers survive no more failures than {}", even - 1),
        _ => return,
    };
    found.push(Finding::note("few_servers", text, "run three or five: `berth operator join-token server`"));
}

fn releases(survey: &Survey, found: &mut Vec<Finding>) {
    let Some(upgrade) = &survey.upgrade else { return };
    let all =
        upgrade.members.iter().map(|one| &one.release).chain(upgrade.nodes.iter().map(|one| &one.release));
    let versions: BTreeSet<&str> =
        all.flatten().map(|release| &*release.version).filter(|one| !one.is_empty()).collect();
    if versions.len() > 1 {
        let text = format!("several releases run side by side: {}", Vec::from_iter(versions).join(", "));
        found.push(Finding::note(
            "mixed_releases",
            text,
            "`berth operator upgrade status` shows what is left to upgrade",
        ));
    }
    if upgrade.possible_level > upgrade.feature_level {
        let text = "the upgrade is not finalized, so the new features are off";
        found.push(Finding::note(
            "upgrade_open",
            text,
            "`berth operator upgrade finalize`, once you will not go back",
        ));
    }
}

fn absent_nodes(nodes: &[NodeView], found: &mut Vec<Finding>) {
    let those = |is: fn(&NodeView) -> bool| {
        named("node", nodes.iter().filter(|node| is(node)).map(|node| &node.name))
    };
    if !nodes.iter().any(|node| is_ready(node) && node.drain.is_none() && node.trouble.is_none()) {
        let way_out = "bring a node back, or add one: `berth operator join-token agent`";
        found.push(Finding::problem("no_nodes", "no node takes work", way_out));
    }
    // A machine that was emptied may be switched off.
    if let Some(lost) = those(|node| !is_ready(node) && (node.drain.is_none() || node.attempts > 0)) {
        let way_out = "start the agent; if the machine is dead, `berth node remove --dead NODE` starts its tasks elsewhere";
        found.push(Finding::problem("node_lost", format!("no contact to {lost}"), way_out));
    }
    if let Some(drained) = those(|node| node.drain.is_some()) {
        found.push(Finding::note(
            "node_drained",
            format!("drained: {drained}"),
            "`berth node undrain NODE` ends that",
        ));
    }
    let troubles = nodes
        .iter()
        .filter(|node| is_ready(node))
        .filter_map(|node| Some((&node.trouble.as_ref()?.text, &node.name)));
    for (trouble, nodes) in grouped(troubles) {
        let way_out = "mend the cause on the machine; the node then returns by itself";
        let finding = |nodes| {
            Finding::problem("node_troubled", format!("set aside: {nodes}"), way_out).because(trouble)
        };
        found.extend(named("node", nodes).map(finding));
    }
}

fn bars(nodes: &[NodeView], found: &mut Vec<Finding>) {
    let barring = nodes.iter().filter(|node| is_ready(node) && node.barred_tenants > 0);
    if let Some(nodes) = named("node", barring.map(|node| &node.name)) {
        let way_out = "the log of the agent names the tenant, and what frees the most";
        found.push(Finding::problem(
            "tenant_barred",
            format!("a tenant may leave no more files on {nodes}"),
            way_out,
        ));
    }
}

fn executors(nodes: &[NodeView], found: &mut Vec<Finding>) {
    let ready = nodes.iter().filter(|node| is_ready(node));
    let offers = ready.flat_map(|node| {
        node.facts.iter().flat_map(|facts| &facts.executors).map(|offer| (offer, &node.name))
    });
    let flawed = offers.filter(|(offer, _)| !offer.ready || !offer.missing.is_empty());
    for ((kind, works), nodes) in
        grouped(flawed.map(|(offer, node)| ((words::executor(offer.kind()), offer.ready), node)))
    {
        let (check, flaw) = match works {
            true => ("weak_isolation", "does not keep tasks fully apart"),
            false => ("executor_off", "takes no work"),
        };
        let way_out = format!("`berth node show {}` says what is missing", nodes[0]);
        found.extend(
            named("node", nodes)
                .map(|nodes| Finding::note(check, format!("`{kind}` {flaw} on {nodes}"), way_out)),
        );
    }
}

fn settings(status: &StatusReply, found: &mut Vec<Finding>) {
    if let Some(until) = status.hold_until_ms {
        let text = format!("an outage is announced, and ends {}", units::relative(status.time_ms, until));
        found.push(Finding::note("outage_announced", text, "`berth operator hold --end`, if it is over"));
    }
    if let Some(keep) = status.keep.as_ref().filter(|keep| keep.used_bytes > keep.bytes / 10 * 9) {
        let text =
            format!("the details of past runs fill their {}, so old ones go early", units::bytes(keep.bytes));
        found.push(Finding::note(
            "history_full",
            text,
            "`berth operator keep --memory BYTES` gives them more",
        ));
    }
}

fn notices(survey: &Survey, now_ms: u64, found: &mut Vec<Finding>) {
    let is_old = |notice: &NoticeView| {
        notice.state() == NoticeState::GivenUp && now_ms.saturating_sub(notice.at_ms) > GIVEN_UP_COUNTS_MS
    };
    let failed = survey.failed_notices.iter().filter(|notice| notice.occasion.is_some() && !is_old(notice));
    for (channel, errors) in grouped(failed.map(|notice| (&notice.channel, &notice.error))) {
        let text = format!("the channel `{channel}` has not taken {} of its messages", errors.len());
        let way_out =
            format!("mend it until `berth notify test {channel}` works, then `berth notify retry --all`");
        found.push(Finding::problem("notices_fail", text, way_out).because(errors[0]));
    }
}

fn tokens(survey: &Survey, now_ms: u64, found: &mut Vec<Finding>) {
    let soon = now_ms..now_ms.saturating_add(EXPIRES_SOON_MS);
    // A token that was made for a short time surprises nobody.
    let expiring = survey.tokens.iter().filter(|token| {
        token
            .expires_ms
            .is_some_and(|at| soon.contains(&at) && at.saturating_sub(token.created_ms) > EXPIRES_SOON_MS)
    });
    if let Some(tokens) = named("token", expiring.map(words::token_name)) {
        found.push(Finding::note(
            "token_expires",
            format!("{tokens} will expire within a week"),
            "`berth token create` makes a new one",
        ));
    }
}

fn is_ready(node: &NodeView) -> bool {
    node.state() == NodeState::Ready
}

fn grouped<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    pairs.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    groups
}

/// Such as `node a` or `nodes a, b, c, d, e and 3 more`; `None` without a name.
fn named(kind: &str, names: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    match names.len() {
        0 => None,
        1 => Some(format!("{kind} {}", names[0])),
        2..=NAMED_MAX => Some(format!("{kind}s {}", names.join(", "))),
        all => Some(format!("{kind}s {} and {} more", names[..NAMED_MAX].join(", "), all - NAMED_MAX)),
    }
}
