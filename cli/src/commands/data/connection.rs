//! `berth connection set | list | test | delete`: how copies reach stores. For the servers a connection is a secret, so its key is
//! encrypted, and nobody is shown it.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::process::Command;
use std::time::Duration;

use berth_client::Error;
use berth_spec::escape;
use berth_tls::write_private_file;
use berth_types::job_spec::CONNECTIONS;
use berth_types::name::Named;
use clap::{Subcommand, ValueEnum};
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::args::completion;
use crate::commands::access::secret::ask;
use crate::commands::data::one_off_job;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::session::Session;
use crate::session::contexts::usual_tenant;
use crate::transfer_program;
use crate::transfer_program::{lend_one, local_dir};

use known::Known;

mod known;

/// How long a test waits for a node that comes to it.
const ANSWERED_WITHIN: Duration = Duration::from_secs(60);

/// A connection says how a store is reached, and holds the key. In a spec: `transfer: { from: /data/, to: az://lake/raw/ }`.
#[derive(Debug, Subcommand)]
pub(crate) enum Connection {
    /// Add a connection or change it; its key is asked for, or read from the standard input. What is not given stays as it was
    #[command(
        after_help = "In place of an account's key it takes a shared access signature, a text with `sig=`."
    )]
    Set {
        #[arg(value_parser = legal)]
        name: String,
        /// Which protocol the store speaks [default: az]
        #[arg(long, value_enum)]
        kind: Option<Kind>,
        /// The storage account; for s3 the id of the access key, for databases and sftp the user
        #[arg(long)]
        account: Option<String>,
        /// Where the buckets are [default: us-east-1]
        #[arg(long)]
        region: Option<String>,
        /// The fingerprint of the server's key, for sftp, as `ssh-keygen -lf` shows it: SHA256:...
        #[arg(long, value_name = "FINGERPRINT")]
        host_key: Option<String>,
        /// Where the store is, if that does not follow from the account; for databases HOST:PORT/DATABASE, for sftp HOST:PORT
        #[arg(long, value_name = "URL")]
        endpoint: Option<String>,
        #[command(flatten)]
        owner: Owner,
    },
    /// List the connections, without their keys
    List {
        #[command(flatten)]
        owner: Owner,
    },
    /// Ask the store of a connection whether it lets us in: from a node, or with --local from this machine
    Test {
        /// With the network of the node, for a store on the same machine; as `network: host` in a spec
        #[arg(long, conflicts_with = "local")]
        host_network: bool,
        #[arg(value_parser = legal, add = ArgValueCandidates::new(completion::connections))]
        name: String,
        #[command(flatten)]
        owner: Owner,
    },
    /// Delete a connection; copies that need it no longer start
    Delete {
        #[arg(value_parser = legal, add = ArgValueCandidates::new(completion::connections))]
        name: String,
        /// Also if jobs use it
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        owner: Owner,
    },
}

/// The protocols of stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Azure Blob Storage: az://
    Az,
    /// Amazon S3: s3://
    S3,
    /// A server for files, over SSH: sftp://
    Sftp,
    /// PostgreSQL: pg://
    Pg,
    /// MySQL or MariaDB: mysql://
    Mysql,
    /// Azure Table Storage: aztable://
    Aztable,
    /// Elasticsearch or OpenSearch: es://
    Es,
}

/// Whose connection it is.
#[derive(Debug, clap::Args)]
pub(crate) struct Owner {
    #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
    tenant: String,
    /// Of this user on this machine, for `berth cp`, and not of a tenant
    #[arg(long)]
    local: bool,
}

impl Connection {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Connection::Set { name, kind, account, region, host_key, endpoint, owner } => {
                let places = known::all(session, &owner).await?;
                let known = places.into_iter().find(|place| place.name == name);
                let mut settings = known.map(|known| known.settings).unwrap_or_default();
                let kind = kind.and_then(|kind| Some(kind.to_possible_value()?.get_name().to_owned()));
                if kind.as_ref().is_some_and(|kind| settings.get("kind").is_some_and(|known| known != kind)) {
                    // What was said about another kind of store means nothing here.
                    settings.clear();
                }
                let given = [
                    ("kind", kind),
                    ("account", account),
                    ("region", region),
                    ("host_key", host_key),
                    ("endpoint", endpoint),
                ];
                settings
                    .extend(given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
                settings.entry("kind".to_owned()).or_insert_with(|| "az".to_owned());
                if !settings.contains_key("account") && !settings.contains_key("endpoint") {
                    return Err(Failure::usage("say where the store is: --account NAME, or --endpoint URL"));
                }
                let settings = settings.iter().map(|(name, value)| format!("{name}={value}\n"));
                // The key has a line of its own, so that it is hidden in logs wherever it stands.
                let text = format!("{}\n{}\n", settings.collect::<String>(), ask("key: ")?.trim());
                let whose = if owner.local {
                    let dir = local_dir()?;
                    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
                    write_private_file(&dir.join(&name), text.as_bytes())?;
                    "this user".to_owned()
                } else {
                    session
                        .client()?
                        .set_secret(&owner.tenant, &format!("{CONNECTIONS}{name}"), &text)
                        .await?;
                    format!("tenant {}", owner.tenant)
                };
                let said = format!("{}: set for {}\n", escape(&name), escape(&whose));
                session.output.data(|| said, || json!({ "name": name, "set": true }))?;
                let local = if owner.local { " --local" } else { "" };
                session.output.say(&format!("try it: berth connection test {}{local}", escape(&name)));
            }
            Connection::List { owner } => {
                let places = known::all(session, &owner).await?;
                let table = || {
                    let mut table =
                        Table::new(["CONNECTION", "KIND", "ACCOUNT", "ENDPOINT", "CHANGED", "BY"]);
                    places.iter().for_each(|place| table.row(place.row()));
                    table.render()
                };
                let json =
                    || json!({ "connections": places.iter().map(Known::to_json).collect::<Vec<Value>>() });
                session.output.data(table, json)?;
            }
            Connection::Test { name, host_network, owner } => {
                return Box::pin(test(session, &name, host_network, &owner)).await;
            }
            Connection::Delete { name, force, owner } => {
                if owner.local {
                    fs::remove_file(local_dir()?.join(&name))?;
                } else {
                    let deleted = session
                        .client()?
                        .delete_secret(&owner.tenant, &format!("{CONNECTIONS}{name}"), force)
                        .await;
                    deleted.map_err(|error| match error {
                        Error::NotFound { .. } => unknown(&name, &owner.tenant),
                        other => other.into(),
                    })?;
                }
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "name": name, "deleted": true }))?;
            }
        }
        Ok(Exit::Ok)
    }
}

fn legal(name: &str) -> Result<String, String> {
    let rule = || format!("the name of a connection has {}", Named::Ours.rule());
    Named::Ours.fits(name).then(|| name.to_owned()).ok_or_else(rule)
}

fn unknown(name: &str, tenant: &str) -> Failure {
    let text = format!("tenant {tenant} has no connection `{name}`");
    Failure::new(Exit::NotFound, None, text).help("berth connection list")
}

/// Asks a store whether it lets us in.
async fn test(session: &Session, name: &str, host_network: bool, owner: &Owner) -> Result<Exit, Failure> {
    let ended = if owner.local {
        let dir = tempfile::Builder::new().prefix("berth-test-").tempdir()?;
        lend_one(name, dir.path())?;
        write_private_file(&dir.path().join("wait"), format!("until 1\nconnection {name}\n").as_bytes())?;
        let ended = Command::new(transfer_program::needed()?).arg(dir.path()).status()?;
        if ended.success() { Exit::Ok } else { Exit::Unavailable }
    } else {
        if !known::all(session, owner).await?.iter().any(|place| place.name == name) {
            return Err(unknown(name, &owner.tenant));
        }
        let network = if host_network { "    network: host\n" } else { "" };
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: try-connection\ntasks:\n  - name: {name}\n{network}    \
             wait: {{ for: {{ connection: {name} }}, every: 1s, timeout: 1s }}\n"
        );
        let mut spec = berth_spec::parse(text.as_bytes(), "<test>").map_err(Failure::spec)?.job;
        owner.tenant.clone_into(&mut spec.tenant);
        let client = session.client()?;
        Box::pin(one_off_job::ask(session, &client, spec, |submit| submit, Some(ANSWERED_WITHIN))).await?
    };
    if ended == Exit::Ok {
        let text = format!("{}: it lets us in\n", escape(name));
        session.output.data(|| text, || json!({ "name": name, "works": true }))?;
    }
    Ok(ended)
}
