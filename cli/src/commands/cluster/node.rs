//! `berth node list | show | cordon | drain | undrain | remove | admit`

use std::pin::pin;
use std::time::Duration;

use berth_client::api::NodeView;
use berth_client::{Client, Error};
use berth_spec::Code;
use berth_types::name::counted;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::args::completion;
use crate::args::duration::Span;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{units, words};
use crate::session::Session;
use crate::view::node as view;

/// How often to check a drain while waiting for its end.
const DRAINED_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// List the nodes
    List {
        /// Only those of this pool
        #[arg(long, add = ArgValueCandidates::new(completion::pools))]
        pool: Option<String>,
    },
    /// Show a node: what it offers, what runs there
    Show {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Let a node take no new work, and stop nothing: a drain without a deadline
    Cordon {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Empty a node: it takes no new work, and what runs there may end
    Drain {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
        /// Stop what still runs after this time; it is placed elsewhere
        #[arg(long, value_name = "TIME")]
        deadline: Option<Span>,
        /// Wait until nothing runs there any more
        #[arg(long)]
        wait: bool,
        /// With --wait: exit 8 after this time; the drain goes on
        #[arg(long, requires = "wait", value_name = "TIME")]
        wait_timeout: Option<Span>,
    },
    /// Let a node take work again
    #[command(visible_alias = "uncordon")]
    Undrain {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
    /// Forget a node that is lost or drained and runs nothing; its agent stays out until it is admitted
    Remove {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
        /// Its machine is dead: start what it ran elsewhere at once
        #[arg(long)]
        dead: bool,
    },
    /// Let the agent of a removed node come back
    Admit {
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        name: String,
    },
}

impl Node {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Node::List { pool } => {
                let mut nodes = client.nodes().collect().await?;
                nodes.retain(|node| pool.as_deref().is_none_or(|pool| view::pool(node) == pool));
                let json = || json!({ "nodes": nodes.iter().map(json::node).collect::<Vec<Value>>() });
                session.output.data(|| view::list(&nodes), json)
            }
            Node::Show { name } => {
                let node = client.node(&name).await?;
                session.output.data(|| view::show(&node, units::now_ms()), || json::node(&node))
            }
            Node::Cordon { name } => {
                // A drain that has begun keeps its deadline.
                if client.node(&name).await?.drain.is_none() {
                    client.drain(&name, None).await?;
                }
                warn_of_volumes(session, &client, &name).await;
                tell(session, &client.node(&name).await?)
            }
            Node::Drain { name, deadline, wait, wait_timeout } => {
                client.drain(&name, deadline.map(Span::get)).await?;
                warn_of_volumes(session, &client, &name).await;
                if wait {
                    return Box::pin(until_drained(session, &client, &name, wait_timeout)).await;
                }
                tell(session, &client.node(&name).await?)
            }
            Node::Undrain { name } => {
                client.undrain(&name).await?;
                tell(session, &client.node(&name).await?)
            }
            Node::Admit { name } => {
                client.admit_node(&name).await?;
                let text = format!("{}: admitted\n", berth_spec::escape(&name));
                session.output.data(|| text, || json!({ "name": name, "admitted": true }))
            }
            Node::Remove { name, dead } => {
                client.remove_node(&name, dead).await?;
                let text = format!("{}: removed\n", berth_spec::escape(&name));
                session.output.data(|| text, || json!({ "name": name, "removed": true }))
            }
        }
    }
}

/// Names the volumes of a node that is drained, because only there tasks find their files.
async fn warn_of_volumes(session: &Session, client: &Client, node: &str) {
    let mut volumes = client.volumes(None).await.unwrap_or_default();
    volumes.retain(|volume| volume.node == node);
    if !volumes.is_empty() {
        let names: Vec<String> =
            volumes.iter().map(|volume| format!("{}/{}", volume.tenant, volume.name)).collect();
        session.output.warn(&format!(
            "tasks with these volumes wait until the node is back: {}; to move files, undrain it and copy them with a job",
            names.join(", ")
        ));
    }
}

/// Prints the state of a node after a change.
fn tell(session: &Session, node: &NodeView) -> Result<Exit, Failure> {
    session.output.data(|| format!("{}\n", standing(node)), || json::node(node))
}

/// Such as `n1: ready, draining, 3 tasks`.
fn standing(node: &NodeView) -> String {
    let tasks = if node.attempts == 0 { "no tasks".to_owned() } else { counted(node.attempts, "task") };
    let deadline = node.drain.as_ref().and_then(|drain| drain.deadline_ms).filter(|_| node.attempts > 0);
    let deadline =
        deadline.map(|at| format!(", deadline {}", units::relative(units::now_ms(), at))).unwrap_or_default();
    berth_spec::escape(&format!("{}: {}, {tasks}{deadline}", node.name, words::node(node)))
}

/// Waits until no task runs on a node. Prints the number of remaining tasks whenever it changes.
async fn until_drained(
    session: &Session,
    client: &Client,
    name: &str,
    limit: Option<Span>,
) -> Result<Exit, Failure> {
    let mut deadline = pin!(tokio::time::sleep(limit.map_or(Duration::MAX, Span::get)));
    let mut told = None;
    loop {
        match client.node(name).await {
            Ok(node) if node.attempts == 0 => return tell(session, &node),
            Ok(node) if node.drain.is_none() => {
                let message = format!("{}: the drain was taken back", berth_spec::escape(name));
                return Err(Failure::new(Exit::QuotaOrConflict, Code::Conflict, message));
            }
            Ok(node) => {
                if told.replace(node.attempts) != Some(node.attempts) {
                    session.output.say(&standing(&node));
                }
            }
            Err(error) if error.is_safe_to_repeat() => {
                session.output.warn(&Failure::from(error).in_short());
            }
            // The node was removed meanwhile. This is only possible if no task ran there.
            Err(Error::NotFound { .. }) if told.is_some() => {
                let text = format!("{}: removed\n", berth_spec::escape(name));
                return session.output.data(|| text, || json!({ "name": name, "removed": true }));
            }
            Err(error) => return Err(error.into()),
        }
        tokio::select! {
            () = tokio::time::sleep(DRAINED_EVERY) => {}
            () = &mut deadline => {
                let message = format!("node {} still runs tasks; the drain goes on", berth_spec::escape(name));
                return Err(Failure::new(Exit::TimedOut, None, message).help(format!("look with `berth node show {name}`")));
            }
            _ = tokio::signal::ctrl_c() => {
                session.output.say("\nthe drain goes on. Look: berth node show NAME   take it back: berth node undrain NAME");
                return Err(Failure::silent(Exit::Interrupted));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_client::api::DrainView;

    use super::*;

    #[test]
    fn a_node_that_is_drained_says_what_is_left() {
        let node = |attempts| NodeView {
            name: "n1".into(),
            state: 1,
            attempts,
            drain: Some(DrainView::default()),
            ..NodeView::default()
        };
        assert_eq!(standing(&node(3)), "n1: ready, draining, 3 tasks");
        assert_eq!(standing(&node(0)), "n1: ready, drained, no tasks");
    }
}
