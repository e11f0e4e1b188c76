//! `berth token create | list | revoke`

use berth_client::api::{self, TokenView};
use berth_client::{Client, CreatedTokens, TokenOptions, time};
use berth_proto::convert::ProtoEnum;
use berth_spec::escape;
use berth_types::model::Role;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::args::duration::DurationArg;
use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::{labels, units};
use crate::session::Session;

/// Tokens authenticate users and programs. They are bearer tokens: anyone who holds one has its permissions.
#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Create a token and print it; it cannot be shown again
    Create {
        /// Token name: NAME for a cluster-wide token, or TENANT/NAME for one tenant
        name: String,
        /// Role: viewer (read-only), submitter (also starts and stops jobs), admin (also manages the tenant's
        /// access) or operator (full access); for agents, see `berth operator join-token`
        #[arg(long)]
        role: Role,
        /// Token lifetime (e.g. 90d) [default: expires with your own token, if that does]
        #[arg(long, value_name = "DURATION")]
        expires: Option<DurationArg>,
    },
    /// List tokens, without their secret values
    List {
        /// Only list this tenant's tokens
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Revoke a token immediately, with all tokens that were created with it
    Revoke {
        /// Token name, as shown by `berth token list`
        #[arg(add = ArgValueCandidates::new(completion::tokens))]
        name: String,
        /// Keep the tokens that were created with it
        #[arg(long)]
        keep_created: bool,
    },
}

impl Token {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Token::Create { name, role, expires } => {
                let (tenant, short) = split_name(&name);
                let access = TokenOptions {
                    tenant: tenant.to_owned(),
                    name: short.to_owned(),
                    role: api::Role::try_from(role.to_proto()).unwrap_or_default(),
                    lifetime: expires.map(DurationArg::get),
                };
                let token = client.create_token(access).await?;

                if expires.is_none() {
                    report_inherited_expiry(session, &client, tenant, short).await;
                }
                session.output.info(&format!(
                    "created token {} with role {role}. It is shown only once; save it with `berth \
                     login`:",
                    escape(&name)
                ));
                let json = json!({ "name": name, "role": role.as_str(), "token": token });
                session.output.data(|| format!("{token}\n"), || json)
            }
            Token::List { tenant } => {
                let tokens = client.tokens(tenant.as_deref().unwrap_or_default()).await?;
                let json = || json!({ "tokens": json::render_all(&tokens) });
                session.output.data(|| table(&tokens), json)
            }
            Token::Revoke { name, keep_created } => {
                let (tenant, short) = split_name(&name);
                let created = if keep_created { CreatedTokens::Keep } else { CreatedTokens::Revoke };
                let others = client.revoke_token(tenant, short, created).await?;

                let lines = [&name].into_iter().chain(&others).map(|name| escape(name) + ": revoked\n");
                let json = || json!({ "name": name, "revoked": true, "also_revoked": others });
                session.output.data(|| lines.collect(), json)
            }
        }
    }
}

/// Tells the user if a token that was created without `--expires` expires with their own. The token exists either
/// way, so a failed lookup is not an error.
async fn report_inherited_expiry(session: &Session, client: &Client, tenant: &str, name: &str) {
    let tokens = client.tokens(tenant).await.unwrap_or_default();
    let created = tokens.iter().find(|token| token.tenant == tenant && token.name == name);
    if let Some(at) = created.and_then(|token| token.expires_at.map(time::timestamp_ms)) {
        session.output.warn(&format!("the token expires with your own, at {}", units::timestamp(at)));
    }
}

/// Splits `TENANT/NAME`. The tenant is empty for a cluster-wide token.
fn split_name(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or(("", name))
}

fn table(tokens: &[TokenView]) -> String {
    let mut table = Table::new(["TOKEN", "ROLE", "CREATED", "BY", "EXPIRES", "LAST USED"]);
    for token in tokens {
        table.row([
            labels::token_name(token),
            token.role().to_string(),
            units::timestamp(time::timestamp_ms(token.created_at)),
            token.by.clone(),
            token.expires_at.map(time::timestamp_ms).map_or_else(|| "never".to_owned(), units::timestamp),
            token.last_used_at.map(time::timestamp_ms).map_or_else(|| "never".to_owned(), units::timestamp),
        ]);
    }
    table.render()
}
