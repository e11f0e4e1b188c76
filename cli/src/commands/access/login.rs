//! `berth login` and `berth whoami`

use std::io::{self, BufRead, IsTerminal};

use berth_client::api::WhoAmIReply;
use berth_client::{Client, Config};
use berth_proto::json;
use berth_spec::escape;
use clap::Args;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::{terminal, words};
use crate::session::Session;
use crate::session::cache::is_same;
use crate::session::contexts::{Context, Contexts, SERVER_VARIABLE, USUAL};

/// Asks for a token, or reads it from the standard input, and keeps it with the servers in the current context.
#[derive(Debug, Args)]
pub(crate) struct Login {
    /// The context to keep it in [default: the current one]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

impl Login {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let mut contexts = Contexts::load()?;
        let name =
            self.name.or_else(|| session.context().map(str::to_owned)).or_else(|| contexts.current.clone());
        let name = name.unwrap_or_else(|| USUAL.to_owned());
        let servers = match contexts.all.get(&name) {
            Some(context) if !session.names_servers() => context.servers.clone(),
            _ => session.config()?.endpoints,
        };
        let token = ask()?;
        let client = Client::connect(Config::new(servers.clone()).token(&token))?;
        let who = client.who_am_i().await?;
        // One of them may be down some day.
        let mut servers = servers;
        for server in &who.servers {
            if !servers.iter().any(|known| is_same(known, server)) {
                servers.push(server.clone());
            }
        }
        let tenant = Some(who.tenant.clone()).filter(|tenant| !tenant.is_empty());
        let context = Context { servers: servers.clone(), token: Some(token), tenant };
        contexts.all.insert(name.clone(), context);
        contexts.current = Some(name.clone());
        contexts.save()?;
        if std::env::var_os(SERVER_VARIABLE).is_some_and(|servers| !servers.is_empty()) {
            session.output.say(&format!("commands use this login only after `unset {SERVER_VARIABLE}`"));
        }
        let text = format!(
            "{} at {}, kept in the context `{name}`, which is the current one now\n",
            words_for(&who),
            servers.join(", ")
        );
        session.output.data(
            || escape(text.trim_end()) + "\n",
            || {
                let mut json = json::caller(&who);
                (json["context"], json["servers"]) = (name.as_str().into(), servers.clone().into());
                json
            },
        )
    }
}

/// `berth whoami`
pub(crate) async fn who_am_i(session: &Session) -> Result<Exit, Failure> {
    let who = session.client()?.who_am_i().await?;
    session.output.data(|| format!("{}\n", escape(&words_for(&who))), || json::caller(&who))
}

fn words_for(who: &WhoAmIReply) -> String {
    let role = words::role(who.role());
    match who.tenant.as_str() {
        "" => format!("you are {}, {role} of all tenants", who.subject),
        tenant => format!("you are {}, {role} of tenant {tenant}", who.subject),
    }
}

/// Reads the token. A person types or pastes it unseen.
fn ask() -> Result<String, Failure> {
    let mut line = String::new();
    if io::stdin().is_terminal() {
        line = terminal::ask_unseen("token: ")?;
    } else {
        io::stdin().lock().read_line(&mut line)?;
    }
    match line.trim() {
        "" => Err(Failure::usage("no token was given".to_owned())
            .help("an operator makes one with `berth token create NAME --role submitter`")),
        token => Ok(token.to_owned()),
    }
}
