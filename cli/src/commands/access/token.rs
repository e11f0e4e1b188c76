//! `berth token create | list | revoke`

use berth_client::api::TokenView;
use berth_client::{Access, Role};
use berth_spec::escape;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::args::completion;
use crate::args::duration::Span;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::{units, words};
use crate::session::Session;

/// A token is what a person or a program shows to the servers. Whoever has it has its access.
#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Make a token, and print it this one time
    Create {
        /// Who will have it, such as ann for all tenants, or acme/ann for one
        name: String,
        /// viewer reads; submitter also starts and stops work; admin also gives access to the tenant; operator may do
        /// everything; node is for agents
        #[arg(long)]
        role: Role,
        /// When it ends, such as 90d [default: never]
        #[arg(long, value_name = "TIME")]
        expires: Option<Span>,
    },
    /// List the tokens, without their secrets
    List {
        /// Only of this tenant
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Revoke a token at once
    Revoke {
        /// As in `berth token list`
        #[arg(add = ArgValueCandidates::new(completion::tokens))]
        name: String,
    },
}

impl Token {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Token::Create { name, role, expires } => {
                let (tenant, short) = parts(&name);
                let access = Access {
                    tenant: tenant.to_owned(),
                    name: short.to_owned(),
                    role,
                    lifetime: expires.map(Span::get),
                };
                let token = client.create_token(access).await?;
                session.output.say(&format!(
                    "{} is {role}. Its token is shown only now; `berth login` keeps it for whoever has it:",
                    escape(&name)
                ));
                let json = json!({ "name": name, "role": role.as_str(), "token": token });
                session.output.data(|| format!("{token}\n"), || json)
            }
            Token::List { tenant } => {
                let tokens = client.tokens(tenant.as_deref().unwrap_or_default()).await?;
                let json = || json!({ "tokens": tokens.iter().map(json::token).collect::<Vec<Value>>() });
                session.output.data(|| table(&tokens), json)
            }
            Token::Revoke { name } => {
                let (tenant, short) = parts(&name);
                client.revoke_token(tenant, short).await?;
                let text = format!("{}: revoked\n", escape(&name));
                session.output.data(|| text, || json!({ "name": name, "revoked": true }))
            }
        }
    }
}

/// The tenant, empty for none, and the name within it.
fn parts(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or(("", name))
}

fn table(tokens: &[TokenView]) -> String {
    let mut table = Table::new(["TOKEN", "ROLE", "CREATED", "BY", "EXPIRES"]);
    for token in tokens {
        table.row([
            words::token_name(token),
            words::role(token.role()).to_owned(),
            units::instant(token.created_ms),
            token.by.clone(),
            token.expires_ms.map_or_else(|| "never".to_owned(), units::instant),
        ]);
    }
    table.render()
}
