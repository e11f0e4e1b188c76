//! `berth login` and `berth whoami`

mod sso;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_client::api::WhoAmIReply;
use berth_client::{Client, Config};
use berth_json as json;
use berth_proto::bearer;
use berth_spec::escape;
use berth_tls::Fingerprint;
use clap::Args;

use super::secret::read_secret;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::cache::is_same_server;
use crate::session::contexts::{Context, Contexts, DEFAULT_CONTEXT, SERVER_VARIABLE};

/// Prompts for a token, or reads it from stdin, and saves it in the current context along with the server
/// addresses. With --sso, gets a short-lived token by signing in to your organization's identity provider.
#[derive(Debug, Args)]
pub(crate) struct Login {
    /// Context to save the token in [default: the current context]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    sso: sso::Options,
}

impl Login {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let mut contexts = Contexts::load()?;
        let name =
            self.name.or_else(|| session.context().map(str::to_owned)).or_else(|| contexts.current.clone());
        let name = name.unwrap_or_else(|| DEFAULT_CONTEXT.to_owned());
        let mut servers = match contexts.all.get(&name) {
            Some(context) if !session.has_explicit_servers() => context.servers.clone(),
            _ => session.config()?.endpoints,
        };

        let previous = contexts.all.get(&name);
        let saved_ca_file = match previous {
            Some(context) if context.servers == servers => context.ca_file.clone(),
            _ => None,
        };
        let ca_file = session.ca_file()?.or(saved_ca_file);
        let config = Config { ca_file: ca_file.clone(), ..Config::new(servers.clone()) };
        let config = session.with_request_timeout(config);

        let token = if self.sso.enabled {
            self.sso.sign_in(session, config.clone(), previous).await?
        } else {
            read_token()?
        };
        let client = Client::connect(config.token(&token))?;
        let caller = client.who_am_i().await?;

        // Save every server's address, so that the context still works when one is down.
        if !client.config().uses_ingress() {
            for server in &caller.servers {
                if !servers.iter().any(|known| is_same_server(known, server)) {
                    servers.push(server.clone());
                }
            }
        }

        let token = pin_cluster_ca(token, &caller.ca_certificate);
        let tenant = if caller.tenant.is_empty() { None } else { Some(caller.tenant.clone()) };
        let context = Context { servers: servers.clone(), token: Some(token), tenant, ca_file };
        contexts.all.insert(name.clone(), context);
        contexts.current = Some(name.clone());
        contexts.save()?;

        if std::env::var_os(SERVER_VARIABLE).is_some_and(|servers| !servers.is_empty()) {
            session.output.info(&format!(
                "{SERVER_VARIABLE} overrides this login; run `unset {SERVER_VARIABLE}` for the login to take \
            effect"
            ));
        }
        let text = format!(
            "{} at {}; saved as the current context `{name}`\n",
            describe_caller(&caller),
            servers.join(", ")
        );
        session.output.data(
            || escape(text.trim_end()) + "\n",
            || {
                let mut json = json::render(&caller);
                json["context"] = name.as_str().into();
                json["servers"] = servers.clone().into();
                json
            },
        )
    }
}

/// Replaces a token's pin with the cluster's CA. A token that was generated in advance pins the servers' secret, which
/// should be trusted only for the first contact.
fn pin_cluster_ca(token: String, ca_pem: &str) -> String {
    let (secret, pin) = bearer::split_token(&token);
    let encoded: String = ca_pem.lines().filter(|line| !line.starts_with("-----")).collect();
    match STANDARD.decode(encoded) {
        Ok(der) if pin.is_some() && !der.is_empty() => {
            bearer::with_fingerprint(secret, &Fingerprint::of(&der).to_string())
        }
        Ok(_) | Err(_) => token,
    }
}

/// Runs `berth whoami`, which prints the caller's identity and role.
pub(crate) async fn who_am_i(session: &Session) -> Result<Exit, Failure> {
    let caller = session.client()?.who_am_i().await?;
    session.output.data(|| format!("{}\n", escape(&describe_caller(&caller))), || json::render(&caller))
}

fn describe_caller(caller: &WhoAmIReply) -> String {
    let role = caller.role();
    match caller.tenant.as_str() {
        "" => format!("you are {}, {role} of all tenants", caller.subject),
        tenant => format!("you are {}, {role} of tenant {tenant}", caller.subject),
    }
}

/// Reads the token from the first line of stdin, without echo if it is a terminal.
fn read_token() -> Result<String, Failure> {
    let text = read_secret("token: ")?;
    match text.lines().next().unwrap_or_default().trim() {
        "" => Err(Failure::usage("no token provided".to_owned())
            .help("ask an operator to run `berth token create NAME --role submitter`")),
        token => Ok(token.to_owned()),
    }
}
