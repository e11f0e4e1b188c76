//! `berth context add | use | list | delete`

use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::session::Session;
use crate::session::contexts::{self, Context, Contexts};

/// A context is a cluster, and who you are there. Commands use the current one, unless --server, BERTH_SERVER or --context says
/// something else.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Add a cluster, with the servers of --server; `berth login` adds a token
    Add { name: String },
    /// Make a context the current one
    Use {
        #[arg(add = ArgValueCandidates::new(contexts::names))]
        name: String,
    },
    /// List the contexts
    List,
    /// Delete a context and its token
    Delete {
        #[arg(add = ArgValueCandidates::new(contexts::names))]
        name: String,
    },
}

impl ContextCommand {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let mut contexts = Contexts::load()?;
        let (name, done) = match self {
            ContextCommand::List => {
                let json = || json!({ "contexts": list(&contexts) });
                return session.output.data(|| table(&contexts), json);
            }
            ContextCommand::Add { name } => {
                if !session.names_servers() {
                    return Err(Failure::usage("--server says where the cluster is".to_owned())
                        .help(format!("berth context add {name} --server HOST:7070")));
                }
                let servers = session.config()?.endpoints;
                if contexts
                    .all
                    .get(&name)
                    .is_some_and(|known| known.token.is_some() && known.servers != servers)
                {
                    // Other servers may belong to somebody else, so the token cannot stay.
                    return Err(Failure::new(
                        Exit::QuotaOrConflict,
                        None,
                        format!("there is a context `{name}`, with a token"),
                    )
                    .help(format!("berth context delete {name}, or choose another name")));
                }
                let before = contexts.all.remove(&name).unwrap_or_default();
                contexts.all.insert(name.clone(), Context { servers, ..before });
                contexts.current.get_or_insert_with(|| name.clone());
                (name, "added")
            }
            ContextCommand::Use { name } => {
                contexts.find(Some(&name))?;
                contexts.current = Some(name.clone());
                (name, "current")
            }
            ContextCommand::Delete { name } => {
                contexts.find(Some(&name))?;
                contexts.all.remove(&name);
                contexts.current = contexts.current.filter(|current| *current != name);
                (name, "deleted")
            }
        };
        contexts.save()?;
        let is_current = contexts.current.as_ref() == Some(&name);
        let text = format!("{}: {done}\n", berth_spec::escape(&name));
        session.output.data(|| text, || json!({ "context": name, "current": is_current }))
    }
}

fn table(contexts: &Contexts) -> String {
    let mut table = Table::new(["", "CONTEXT", "SERVERS", "TOKEN"]);
    for (name, context) in &contexts.all {
        let mark = if contexts.current.as_ref() == Some(name) { "*" } else { "" };
        let token = if context.token.is_some() { "yes" } else { "no" };
        table.row([mark.to_owned(), name.clone(), context.servers.join(","), token.to_owned()]);
    }
    table.render()
}

fn list(contexts: &Contexts) -> Vec<Value> {
    let one = |(name, context): (&String, &Context)| {
        json!({
            "name": name,
            "servers": context.servers,
            "has_token": context.token.is_some(),
            "current": contexts.current.as_ref() == Some(name),
        })
    };
    contexts.all.iter().map(one).collect()
}
