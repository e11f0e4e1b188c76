//! `berth node list | show | cordon | drain | undrain | remove | leave | revoke | admit | bind | unbind`

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use berth_client::api::{NodeBinding, NodeFacts, NodeView, ServiceInstanceState};
use berth_client::{Client, Error, time};
use berth_spec::Code;
use berth_types::model;
use berth_types::name::pluralize;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use super::binding::BindingFlags;
use crate::args::duration::DurationArg;
use crate::args::mask;
use crate::commands::completion;
use crate::commands::daemon::leave::Leave;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{labels, units};
use crate::session::Session;
use crate::view::node as view;

/// Poll interval while waiting for a drain to finish.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a drain that has not finished looks for the reasons.
const DRAIN_EXPLAIN_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// List nodes
    List {
        /// Only list nodes in this pool
        #[arg(long, add = ArgValueCandidates::new(completion::pools))]
        pool: Option<String>,
    },
    /// Show a node's resources and running tasks
    Show {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Mark a node as unschedulable without stopping its tasks or moving its service instances
    Cordon {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Drain a node: move its service instances, let its tasks and the runs with files on it finish, and place nothing else
    Drain {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
        /// Stop tasks that are still running after this long, and reschedule them on other nodes
        #[arg(long, value_name = "DURATION")]
        deadline: Option<DurationArg>,
        /// Kill tasks without waiting for their `stop_grace`: at the deadline, or immediately if there is none
        #[arg(long)]
        force: bool,
        /// Wait until those tasks and runs have finished or been stopped
        #[arg(long)]
        wait: bool,
        /// With --wait, exit with code 8 after this long; the drain continues
        #[arg(long, requires = "wait", value_name = "DURATION")]
        timeout: Option<DurationArg>,
    },
    /// Mark a node as schedulable again
    #[command(visible_alias = "uncordon")]
    Undrain {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Remove a lost or drained node that has no tasks, and revoke its certificate
    Remove {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
        /// Declare the host dead, discard its volumes and reschedule its tasks immediately
        #[arg(long)]
        dead: bool,
    },
    /// Drain and remove this host's own node, using its certificate instead of a token
    Leave(Leave),
    /// Revoke the certificate of a compromised node at once, even if it is running tasks
    Revoke {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Allow the agent of a removed or revoked node to reconnect with its certificate
    Admit {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Set a node's pool, attributes and tenants, overriding its agent; what is not given stays as it is bound
    Bind {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
        #[command(flatten)]
        flags: BindingFlags,
        /// Remove the bound attributes
        #[arg(long, conflicts_with = "attributes")]
        no_attributes: bool,
        /// Run the tasks of all tenants
        #[arg(long, conflicts_with = "tenants")]
        all_tenants: bool,
    },
    /// Let a node's agent choose its pool and attributes, and run the tasks of all tenants
    Unbind {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
}

impl Node {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        // `leave` authenticates with the node's certificate, and so creates its own client. Handle it before
        // calling `session.client()`, because the session reports a client that never got a response as
        // unresponsive.
        if let Node::Leave(leave) = self {
            return Box::pin(leave.run(session)).await;
        }

        let client = session.client()?;
        match self {
            Node::Leave(_) => unreachable!("handled above"),
            Node::List { pool } => {
                let mut nodes = client.nodes().collect().await?;
                nodes.retain(|node| pool.as_deref().is_none_or(|pool| view::pool(node) == pool));
                let json = || json!({ "nodes": json::render_all(&nodes) });
                session.output.data(|| view::list(&nodes), json)
            }
            Node::Show { name } => {
                let node = client.node(&name).await?;
                session.output.data(|| view::show(&node, units::now_ms()), || json::render(&node))
            }
            Node::Cordon { name } => {
                client.cordon(&name).await?;
                warn_about_volumes(session, &client, &name).await;
                print_status(session, &client.node(&name).await?)
            }
            Node::Drain { name, deadline, force, wait, timeout } => {
                let deadline = deadline.map(DurationArg::get);
                if force {
                    client.force_drain(&name, deadline.unwrap_or_default()).await?;
                } else {
                    client.drain(&name, deadline).await?;
                }
                warn_about_volumes(session, &client, &name).await;

                if wait {
                    return Box::pin(wait_until_drained(session, &client, &name, timeout)).await;
                }
                print_status(session, &client.node(&name).await?)
            }
            Node::Undrain { name } => undrain(session, &client, &name).await,
            Node::Revoke { name } => revoke(session, &client, &name).await,
            Node::Bind { name, flags, no_attributes, all_tenants } => {
                let binding = flags.into_binding();

                // The server changes only the fields in this update mask. A field that is listed but empty is
                // cleared.
                let paths = mask::paths([
                    ("pool", !binding.pool.is_empty()),
                    ("attributes", no_attributes || !binding.attributes.is_empty()),
                    ("tenants", all_tenants || !binding.tenants.is_empty()),
                ]);
                bind(session, &client, &name, Some(binding), &paths).await
            }
            Node::Unbind { name } => bind(session, &client, &name, None, &[]).await,
            Node::Admit { name } => {
                client.admit_node(&name).await?;
                let text = format!("{}: admitted\n", berth_spec::escape(&name));
                session.output.data(|| text, || json!({ "name": name, "admitted": true }))
            }
            Node::Remove { name, dead } => remove(session, &client, &name, dead).await,
        }
    }
}

async fn undrain(session: &Session, client: &Client, name: &str) -> Result<Exit, Failure> {
    client.undrain(name).await?;
    let node = client.node(name).await?;
    if view::is_revoked(&node) {
        session.output.warn(&format!(
            "the node cannot connect, because its certificate is revoked; run `berth node admit {}`",
            berth_spec::escape(name)
        ));
    }
    print_status(session, &node)
}

async fn revoke(session: &Session, client: &Client, name: &str) -> Result<Exit, Failure> {
    client.revoke_node(name).await?;
    let escaped = berth_spec::escape(name);
    session.output.info(&format!(
        "once the host is off, run `berth node remove --dead {escaped}` to reschedule its tasks"
    ));

    let json = || json!({ "name": name, "revoked": true });
    session.output.data(|| format!("{escaped}: revoked\n"), json)
}

async fn remove(session: &Session, client: &Client, name: &str, dead: bool) -> Result<Exit, Failure> {
    let volumes = if dead { volumes_on(client, name).await? } else { Vec::new() };
    if !volumes.is_empty() {
        let names = volumes.join(", ");
        session.output.warn(&format!(
            "these volumes are lost with the node, and service instances get empty ones: {names}"
        ));
    }

    client.remove_node(name, dead).await?;
    let text = format!("{}: removed\n", berth_spec::escape(name));
    let json = || json!({ "name": name, "removed": true, "lost_volumes": volumes });
    session.output.data(|| text, json)
}

async fn bind(
    session: &Session,
    client: &Client,
    name: &str,
    binding: Option<NodeBinding>,
    paths: &[String],
) -> Result<Exit, Failure> {
    // The server decides whether the name can be bound: a node that has joined need not have registered yet.
    let facts_before = match client.node(name).await {
        Err(Error::NotFound { .. }) => None,
        found => found?.facts,
    };
    let outcome = if binding.is_some() { "bound" } else { "unbound" };
    client.bind_node(name, binding, paths).await?;

    let node = match client.node(name).await {
        Err(Error::NotFound { .. }) => {
            let text = format!("{}: {outcome}; it has not registered yet\n", berth_spec::escape(name));
            return session.output.data(|| text, || json!({ "name": name, "dropped_attributes": [] }));
        }
        found => found?,
    };

    let dropped = match (&facts_before, &node.binding) {
        (Some(facts), Some(binding)) => dropped_attributes(facts, binding),
        _ => Vec::new(),
    };
    if !dropped.is_empty() {
        let warning = format!(
            "{name} loses these attributes, which are not in its binding: {}; to keep them, include them in --attributes",
            dropped.join(",")
        );
        session.output.warn(&berth_spec::escape(&warning));
    }

    let status = match &node.binding {
        Some(binding) => format!("{name}: bound to {}", view::binding(binding)),
        None => format!("{name}: unbound"),
    };
    let json = || {
        let mut document = json::render(&node);
        document["dropped_attributes"] = json!(dropped);
        document
    };
    session.output.data(|| format!("{}\n", berth_spec::escape(&status)), json)
}

/// Returns the attributes that a binding removes from a node, as `NAME=VALUE`. The node's facts after the change
/// would not show this if it is disconnected, because they are then updated only when it registers again.
fn dropped_attributes(facts: &NodeFacts, binding: &NodeBinding) -> Vec<String> {
    let binding = model::NodeBinding {
        pool: binding.pool.clone(),
        attributes: binding.attributes.clone(),
        tenants: BTreeSet::new(),
    };
    let mut bound = model::NodeFacts { attributes: facts.attributes.clone(), ..model::NodeFacts::default() };
    binding.apply_to(&mut bound);

    let dropped = facts.attributes.iter().filter(|(name, _)| !bound.attributes.contains_key(*name));
    dropped.map(|(name, value)| format!("{name}={value}")).collect()
}

/// Warns about volumes on a draining node, because tasks that use them cannot run anywhere else.
async fn warn_about_volumes(session: &Session, client: &Client, node: &str) {
    let names = match volumes_on(client, node).await {
        Ok(names) => names.join(", "),
        Err(error) => {
            session.output.warn(&format!("cannot check whether the node has volumes: {error}"));
            return;
        }
    };

    if !names.is_empty() {
        session.output.warn(&format!(
            "new tasks that use these volumes will wait until the node is undrained: {names}; to move the \
             files, undrain the node and copy them with a job"
        ));
    }
}

/// Lists the volumes on a node as `TENANT/NAME`.
async fn volumes_on(client: &Client, node: &str) -> Result<Vec<String>, Error> {
    let volumes = client.volumes(None).await?;
    let volumes = volumes.iter().filter(|volume| volume.node == node);
    Ok(volumes.map(|volume| format!("{}/{}", volume.tenant, volume.name)).collect())
}

/// Prints the state of a node after a change.
fn print_status(session: &Session, node: &NodeView) -> Result<Exit, Failure> {
    session.output.data(|| format!("{}\n", status_line(node)), || json::render(node))
}

/// Formats a one-line node status, such as `n1: ready, draining, 3 tasks`.
fn status_line(node: &NodeView) -> String {
    let tasks = if node.attempts == 0 { "no tasks".to_owned() } else { pluralize(node.attempts, "task") };
    let runs =
        if node.runs == 0 { String::new() } else { format!(", files of {}", pluralize(node.runs, "run")) };

    let deadline = match node.drain.as_ref().and_then(|drain| drain.deadline.map(time::timestamp_ms)) {
        Some(at) if view::has_work(node) => format!(", deadline {}", units::relative(units::now_ms(), at)),
        Some(_) | None => String::new(),
    };
    berth_spec::escape(&format!("{}: {}, {tasks}{runs}{deadline}", node.name, labels::node(node)))
}

/// Describes the service instances that are still on a node, and the unready ones for which they may be waiting.
async fn remaining_instances(client: &Client, node: &str) -> Result<BTreeSet<String>, Error> {
    let services = client.services(None, None).collect().await?;

    let mut lines = BTreeSet::new();
    for listed in services.iter().filter(|service| !service.settled) {
        let instances = client.service(&listed.tenant, &listed.name).await?.instances;
        if !instances.iter().any(|instance| instance.node == node) {
            continue;
        }

        for instance in &instances {
            if instance.node == node || instance.state() != ServiceInstanceState::Ready {
                lines.insert(format!("{}/{}", listed.tenant, crate::view::service::instance(instance)));
            }
        }
    }
    Ok(lines)
}

/// Waits until a node is drained, the limit has passed or the user interrupts.
async fn wait_until_drained(
    session: &Session,
    client: &Client,
    name: &str,
    limit: Option<DurationArg>,
) -> Result<Exit, Failure> {
    tokio::select! {
        drained = Box::pin(follow_drain(session, client, name)) => drained,
        () = tokio::time::sleep(limit.map_or(Duration::MAX, DurationArg::get)) => {
            let message = format!("timed out waiting for node {} to drain; the drain continues", berth_spec::escape(name));
            let help = format!("run `berth node show {name}` to see the remaining tasks");
            Err(Failure::new(Exit::TimedOut, None, message).help(help))
        }
        _ = tokio::signal::ctrl_c() => {
            session.output.info("\nthe drain continues. Status: berth node show NAME   cancel: berth node undrain NAME");
            Err(Failure::silent(Exit::Interrupted))
        }
    }
}

/// Prints the number of remaining tasks whenever it changes, until the node is drained.
async fn follow_drain(session: &Session, client: &Client, name: &str) -> Result<Exit, Failure> {
    let reconnecting = client.reconnecting();
    let mut last_reported = None;
    let mut reasons = BTreeSet::new();
    let mut next_explanation = Instant::now() + DRAIN_EXPLAIN_INTERVAL;

    loop {
        match reconnecting.node(name).await {
            Ok(node) if node.drain.is_none() => {
                let message = format!("{}: the drain was cancelled", berth_spec::escape(name));
                return Err(Failure::new(Exit::QuotaOrConflict, Code::Conflict, message));
            }
            Ok(node) if !view::has_work(&node) => {
                if node.runs > 0 {
                    session.output.warn(
                        "the runs with files on this node have not finished, and wait until it is undrained",
                    );
                }
                return print_status(session, &node);
            }
            Ok(node) => {
                if last_reported != Some(node.attempts) {
                    last_reported = Some(node.attempts);
                    session.output.info(&status_line(&node));
                }

                if Instant::now() >= next_explanation {
                    // The reasons are only a help, so the wait goes on without them.
                    let current = Box::pin(remaining_instances(client, name)).await.unwrap_or_default();
                    for line in current.difference(&reasons) {
                        session.output.info(&berth_spec::escape(line));
                    }
                    reasons = current;
                    next_explanation = Instant::now() + DRAIN_EXPLAIN_INTERVAL;
                }
            }
            // The node was removed in the meantime, which is only possible once it has no tasks.
            Err(Error::NotFound { .. }) if last_reported.is_some() => {
                let text = format!("{}: removed\n", berth_spec::escape(name));
                return session.output.data(|| text, || json!({ "name": name, "removed": true }));
            }
            Err(error) => return Err(error.into()),
        }

        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use berth_client::api::{DrainView, NodeState};

    use super::*;

    #[test]
    fn status_line_shows_remaining_tasks() {
        let node = |attempts| NodeView {
            name: "n1".into(),
            state: NodeState::Ready.into(),
            attempts,
            drain: Some(DrainView::default()),
            ..NodeView::default()
        };
        assert_eq!(status_line(&node(3)), "n1: ready, draining, 3 tasks");
        assert_eq!(status_line(&node(0)), "n1: ready, drained, no tasks");
    }

    #[test]
    fn names_exactly_the_attributes_that_a_binding_removes() {
        let pair = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let reported = [
            (model::POOL_ATTRIBUTE, "edge"),
            ("arch", "x86_64"),
            ("berth.level", "1"),
            ("rack", "7"),
            ("zone", "a"),
        ];
        let facts = NodeFacts { attributes: reported.map(pair).into(), ..NodeFacts::default() };

        let mut binding = NodeBinding { pool: "core".into(), ..NodeBinding::default() };
        assert_eq!(dropped_attributes(&facts, &binding), ["rack=7", "zone=a"]);

        // An attribute that gets another value is not lost.
        binding.attributes.insert("zone".into(), "b".into());
        assert_eq!(dropped_attributes(&facts, &binding), ["rack=7"]);

        binding.attributes.insert("rack".into(), "7".into());
        assert!(dropped_attributes(&facts, &binding).is_empty());
    }
}
