//! `berth context add | use | list | delete`

use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::session::Session;
use crate::session::contexts::{self, Context, Contexts};

/// A context stores a cluster's addresses and your token for it. Commands use the current context unless
/// --server, BERTH_SERVER or --context overrides it.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Add a context for the servers given with --server; use `berth login` to add a token
    Add { name: String },
    /// Switch to a context
    Use {
        #[arg(add = ArgValueCandidates::new(contexts::names))]
        name: String,
    },
    /// List contexts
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
                if !session.has_explicit_servers() {
                    return Err(Failure::usage("--server is required to add a context".to_owned())
                        .help(format!("berth context add {name} --server HOST:7070")));
                }

                let servers = session.config()?.endpoints;
                let existing = contexts.all.get(&name);
                if existing.is_some_and(|existing| existing.token.is_some() && existing.servers != servers) {
                    // Refuse to change the addresses: the new servers may belong to someone else, and must
                    // not receive the existing token.
                    let message = format!("context `{name}` already exists and has a token");
                    let help = format!("run `berth context delete {name}` first, or choose another name");
                    return Err(Failure::new(Exit::QuotaOrConflict, None, message).help(help));
                }

                let before = contexts.all.remove(&name).unwrap_or_default();
                let saved_ca_file = if before.servers == servers { before.ca_file } else { None };
                let ca_file = session.ca_file()?.or(saved_ca_file);
                contexts.all.insert(name.clone(), Context { servers, ca_file, ..before });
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
                if contexts.current.as_ref() == Some(&name) {
                    contexts.current = None;
                }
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
    let to_json = |(name, context): (&String, &Context)| {
        json!({
            "name": name,
            "servers": context.servers,
            "has_token": context.token.is_some(),
            "current": contexts.current.as_ref() == Some(name),
        })
    };
    contexts.all.iter().map(to_json).collect()
}
