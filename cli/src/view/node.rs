//! Renders nodes, with their resources, executors and bindings.
//!
//! A node is a host that runs tasks. Its `facts` are its capacity, attributes and executors, which are the
//! mechanisms that run tasks, such as containers. A binding is the pool, attributes and tenants that an
//! operator has set for a node. It overrides what the node's agent reports.

use berth_client::api::{CertificateView, NodeBinding, NodeFacts, NodeState, NodeView};
use berth_client::time;
use berth_types::model::{DEFAULT_POOL, POOL_ATTRIBUTE};

use crate::output::table::{Table, key_values};
use crate::output::{labels, units};

/// The attribute with which an agent reports why its proxy variables are unusable.
pub(crate) const HTTP_PROXY_ERROR_ATTRIBUTE: &str = "berth.http_proxy_error";
/// The node attribute that is `missing` if `berth-connect` is not installed.
pub(crate) const CONNECT_ATTRIBUTE: &str = "berth.connect";

pub(crate) fn pool(node: &NodeView) -> &str {
    node.facts
        .as_ref()
        .and_then(|facts| facts.attributes.get(POOL_ATTRIBUTE))
        .map_or(DEFAULT_POOL, String::as_str)
}

pub(crate) fn is_revoked(node: &NodeView) -> bool {
    node.certificate.as_ref().is_some_and(|certificate| certificate.revoked)
}

/// Renders a table of nodes. The POOL column is omitted if all nodes are in the default pool.
pub(crate) fn list(nodes: &[NodeView]) -> String {
    let has_pools = nodes.iter().any(|node| pool(node) != DEFAULT_POOL);
    let last = if has_pools { "POOL" } else { "" };
    let mut table = Table::new(["NODE", "STATE", "TASKS", "CPU", "MEMORY", "EXECUTORS", last]).right([2]);
    for node in nodes {
        let facts = node.facts.clone().unwrap_or_default();
        let state = match &node.unhealthy {
            Some(unhealthy) => units::ellipsize(format!("{}: {}", labels::node(node), unhealthy.text)),
            None => labels::node(node),
        };

        table.row([
            node.name.clone(),
            state,
            node.attempts.to_string(),
            usage(node, &facts, "cpu"),
            usage(node, &facts, "memory"),
            executors(&facts),
            if has_pools { pool(node).to_owned() } else { String::new() },
        ]);
    }
    table.render()
}

/// Returns true if a node has tasks, or runs for which its drain is waiting.
pub(crate) fn has_work(node: &NodeView) -> bool {
    node.attempts > 0 || node.drain.as_ref().is_some_and(|drain| drain.awaits_runs)
}

pub(crate) fn show(node: &NodeView, now_ms: u64) -> String {
    let host = node.facts.clone().unwrap_or_default();
    let drain = node.drain.as_ref().map(|drain| {
        let deadline = match drain.deadline.map(time::timestamp_ms) {
            Some(at) => format!("remaining tasks will be stopped {}", units::relative(now_ms, at)),
            None if drain.cordon => "cordoned, so running tasks and service instances stay".to_owned(),
            None => "running tasks are allowed to finish".to_owned(),
        };
        let since = units::relative(now_ms, time::timestamp_ms(drain.since));
        format!("requested by {} {since}; {deadline}", drain.by)
    });

    let lost = node.lost_at.map(|at| units::relative(now_ms, time::timestamp_ms(at)));
    let unhealthy = node.unhealthy.as_ref().map(|unhealthy| {
        format!("{}: {}", units::relative(now_ms, time::timestamp_ms(unhealthy.since)), unhealthy.text)
    });

    let previous = match node.previous_host_attempts {
        0 => String::new(),
        tasks => format!(
            "a lost host that had this name may still be running {tasks} of its tasks; if it is dead: \
            berth node remove --dead {}",
            node.name
        ),
    };

    let tasks = match (node.state(), node.attempts) {
        (NodeState::Lost, attempts) if attempts > 0 => format!(
            "{attempts}, possibly still running; if the host is dead: berth node remove --dead {}",
            node.name
        ),
        (_, attempts) => attempts.to_string(),
    };

    let run_dirs = match &host.shared {
        Some(shared) => format!("{} (in shared directory {shared})", host.run_dirs),
        None => format!("{} (local to this node)", host.run_dirs),
    };

    let mut text = key_values([
        ("node", node.name.clone()),
        ("state", labels::node(node)),
        ("lost", lost.unwrap_or_default()),
        ("drain", drain.unwrap_or_default()),
        ("unhealthy", unhealthy.unwrap_or_default()),
        ("previous", previous),
        ("bound to", node.binding.as_ref().map(binding).unwrap_or_default()),
        ("certificate", node.certificate.as_ref().map(|own| certificate(own, now_ms)).unwrap_or_default()),
        ("registered", format!("at log index {}", node.epoch)),
        ("tasks", tasks),
        ("runs", if node.runs == 0 { String::new() } else { format!("{} with files only here", node.runs) }),
        ("run dirs", if host.run_dirs.is_empty() { String::new() } else { run_dirs }),
    ]);

    let mut resources = Table::new(["RESOURCE", "USED", "TOTAL"]).right([1, 2]);
    for (name, &capacity) in &host.capacity {
        let used = node.used.get(name).copied().unwrap_or(0);
        resources.row([name.clone(), units::amount(name, used), units::amount(name, capacity)]);
    }

    let mut executors = Table::new(["EXECUTOR", "STATE", "DETAIL"]);
    for status in &host.executors {
        executors.row([status.kind().to_string(), labels::executor_status(status), status.detail.clone()]);
    }

    let mut attributes = Table::new(["ATTRIBUTE", "VALUE"]);
    for (name, value) in &host.attributes {
        attributes.row([name.clone(), value.clone()]);
    }

    for table in [resources, executors, attributes] {
        text.push('\n');
        text.push_str(&table.render());
    }
    text
}

/// Formats a binding, such as `pool gpu; class=pci; tenants acme, bank`.
pub(crate) fn binding(binding: &NodeBinding) -> String {
    let attributes = binding.attributes.iter().map(|(name, value)| format!("{name}={value}"));
    let tenants = match &binding.tenants[..] {
        [] => "all tenants".to_owned(),
        [only] => format!("tenant {only}"),
        several => format!("tenants {}", several.join(", ")),
    };

    let mut parts = vec![format!("pool {}", binding.pool)];
    parts.extend(attributes);
    parts.push(tenants);
    parts.join("; ")
}

fn certificate(certificate: &CertificateView, now_ms: u64) -> String {
    let when = units::relative(now_ms, time::timestamp_ms(certificate.expires_at));
    if certificate.revoked {
        "revoked".to_owned()
    } else if time::timestamp_ms(certificate.expires_at) <= now_ms {
        format!("expired {when}; restart the agent with a token from `berth operator join-token agent`")
    } else {
        format!("expires {when}")
    }
}

fn usage(node: &NodeView, facts: &NodeFacts, resource: &str) -> String {
    let capacity = facts.capacity.get(resource).copied().unwrap_or(0);
    let used = node.used.get(resource).copied().unwrap_or(0);
    format!("{} of {}", units::amount(resource, used), units::amount(resource, capacity))
}

/// Lists a node's executors and their status, such as `exec (reduced isolation), container (down)`.
fn executors(facts: &NodeFacts) -> String {
    let statuses: Vec<String> = facts
        .executors
        .iter()
        .map(|status| {
            let state = match (status.ready, status.missing.is_empty()) {
                (false, _) => " (down)",
                (true, false) => " (reduced isolation)",
                (true, true) => "",
            };
            format!("{}{state}", status.kind())
        })
        .collect();
    statuses.join(", ")
}

#[cfg(test)]
mod tests {
    use berth_client::api::{DrainView, ExecutorKind, ExecutorStatus, Isolation, UnhealthyView};

    use super::*;

    #[test]
    fn shows_resources_executors_and_drain() {
        let now = 1_785_499_439_000;
        let amounts = |cpu, memory| [("cpu".to_owned(), cpu), ("memory".to_owned(), memory)].into();
        let status = |kind: ExecutorKind, ready, detail: &str| ExecutorStatus {
            kind: kind.into(),
            ready,
            detail: detail.into(),
            missing: Vec::new(),
        };
        let facts = NodeFacts {
            over_disk_quota: [].into(),
            capacity: amounts(4000, 8 << 30),
            attributes: [("kernel.version".to_owned(), "6.8.0".to_owned())].into(),
            executors: vec![
                ExecutorStatus {
                    missing: vec![Isolation::PidNamespace.into()],
                    ..status(ExecutorKind::Exec, true, "cgroup v2, no pid namespace")
                },
                status(ExecutorKind::Container, false, "no engine at /var/run/docker.sock"),
            ],
            run_dirs: "/srv/berth/runs".into(),
            shared: None,
            unhealthy: None,
            shutting_down: false,
        };
        let drain = DrainView {
            awaits_runs: false,
            by: "ann".into(),
            since: Some(time::timestamp(now - 60_000)),
            deadline: Some(time::timestamp(now + 240_000)),
            cordon: false,
        };
        let node = NodeView {
            name: "node-1".into(),
            state: NodeState::Ready.into(),
            drain: Some(drain),
            epoch: 42,
            facts: Some(facts),
            used: amounts(1500, 3 << 29),
            attempts: 3,
            ..NodeView::default()
        };
        insta::assert_snapshot!(format!("{}\n{}", list(std::slice::from_ref(&node)), show(&node, now)), @r"
        NODE    STATE            TASKS  CPU       MEMORY        EXECUTORS
        node-1  ready, draining      3  1.5 of 4  1.5Gi of 8Gi  exec (reduced isolation), container (down)

        node        node-1
        state       ready, draining
        drain       requested by ann 1m ago; remaining tasks will be stopped in 4m
        registered  at log index 42
        tasks       3
        run dirs    /srv/berth/runs (local to this node)

        RESOURCE   USED  TOTAL
        cpu         1.5      4
        memory    1.5Gi    8Gi

        EXECUTOR   STATE                         DETAIL
        exec       ready, without pid namespace  cgroup v2, no pid namespace
        container  unavailable                   no engine at /var/run/docker.sock

        ATTRIBUTE       VALUE
        kernel.version  6.8.0
        ");
    }

    #[test]
    fn lists_pools_only_if_a_node_is_outside_default_pool() {
        let attributes = [(POOL_ATTRIBUTE.to_owned(), "web".to_owned())].into();
        let facts = Some(NodeFacts { attributes, ..NodeFacts::default() });
        let text = list(&[NodeView::default(), NodeView { facts, ..NodeView::default() }]);
        let last: Vec<&str> = text.lines().filter_map(|line| line.split(' ').next_back()).collect();
        assert_eq!(last, ["POOL", "default", "web"]);
    }

    #[test]
    fn unhealthy_node_shows_reason() {
        let now = 1_785_499_439_000;
        let unhealthy = UnhealthyView {
            text: "no space on /var/lib/berth".into(),
            since: Some(time::timestamp(now - 60_000)),
        };
        let node = NodeView {
            name: "node-1".into(),
            state: NodeState::Ready.into(),
            unhealthy: Some(unhealthy),
            previous_host_attempts: 2,
            ..NodeView::default()
        };
        assert!(list(std::slice::from_ref(&node)).contains("ready, unhealthy: no space on /var/lib/berth"));
        let shown = show(&node, now);
        assert!(shown.contains("unhealthy   1m ago: no space on /var/lib/berth"), "{shown}");
        assert!(shown.contains("may still be running 2 of its tasks"), "{shown}");
    }
}
