//! `berth connection set | list | test | delete`: endpoints and credentials of data stores. The servers store
//! each connection as a secret, so its credential is encrypted and never displayed.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use berth_client::{Error, SecretOptions};
use berth_durable::write_private_file;
use berth_spec::escape;
use berth_transfer_spec::connection;
use berth_transfer_spec::document::{Document, Subject, Wait};
use berth_types::job_spec::CONNECTION_PREFIX;
use berth_types::name::NameKind;
use clap::{Subcommand, ValueEnum};
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::commands::completion;
use crate::commands::data::one_off_job;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::session::Session;
use crate::session::contexts::default_tenant;
use crate::transfer_program;
use crate::transfer_program::{link_connection, local_dir};

use info::ConnectionInfo;
use settings::SettingFlags;

mod info;
mod settings;

/// How long `connection test` waits for a node to run the check.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection holds the endpoint and credentials of a data store. To use one in a spec: `transfer: { from:
/// /data/, to: az://lake/raw/ }`.
#[derive(Debug, Subcommand)]
pub(crate) enum Connection {
    /// Create a connection, or update only the given settings; prompts for the key or password, or reads it
    /// from stdin
    #[command(
        after_help = "For Azure, enter a connection string or a SAS URL. With --account, you can also enter the \
         account key or a SAS token."
    )]
    Set {
        #[arg(value_parser = parse_name)]
        name: String,
        /// Type of store [default: az]
        #[arg(long, value_enum)]
        kind: Option<Kind>,
        #[command(flatten)]
        settings: SettingFlags,
        /// Private key of the client certificate, as PEM
        #[arg(long, value_name = "FILE")]
        client_key: Option<PathBuf>,
        /// Have nodes read the key or password from another store: vault://CONNECTION/PATH#FIELD or
        /// keyvault://CONNECTION/NAME; an empty value ends that
        #[arg(long, value_name = "REFERENCE", conflicts_with = "local")]
        from: Option<String>,
        /// Let the tenant's descendants use the connection in transfers, SQL and waits, without being able to read it;
        /// --shared=false ends that
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", conflicts_with = "local")]
        shared: Option<bool>,
        /// Stop sharing the connection even if jobs of descendants use it
        #[arg(long, requires = "shared")]
        force: bool,
        #[command(flatten)]
        owner: Owner,
    },
    /// List connections, without their credentials
    List {
        #[command(flatten)]
        owner: Owner,
    },
    /// Test connectivity and credentials from a node, or from this host with --local
    Test {
        /// Use the node's network (like `network: host` in a spec), for a store on the same host
        #[arg(long, conflicts_with = "local")]
        host_network: bool,
        #[arg(value_parser = parse_name, add = ArgValueCandidates::new(completion::connections))]
        name: String,
        #[command(flatten)]
        owner: Owner,
    },
    /// Delete a connection; transfers that use it can no longer start
    Delete {
        #[arg(value_parser = parse_name, add = ArgValueCandidates::new(completion::connections))]
        name: String,
        /// Delete the connection even if jobs use it
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        owner: Owner,
    },
}

/// Supported store types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Azure Blob Storage: az://
    Az,
    /// Amazon S3: s3://
    S3,
    /// Google Cloud Storage: gs://
    Gs,
    /// SFTP: sftp://
    Sftp,
    /// HDFS, through WebHDFS: hdfs://
    Hdfs,
    /// PostgreSQL: pg://
    Pg,
    /// MySQL or MariaDB: mysql://
    Mysql,
    /// SQL Server or Azure SQL (preview, never run against a real server): mssql://
    Mssql,
    /// Oracle (preview, never run against a real server): oracle://
    Oracle,
    /// Azure Table Storage: aztable://
    Aztable,
    /// Azure Queue Storage: azqueue://
    Azqueue,
    /// Elasticsearch or OpenSearch: es://
    Es,
    /// Apache Solr: solr://
    Solr,
    /// MongoDB: mongodb://
    Mongodb,
    /// Apache Cassandra: cassandra://
    Cassandra,
    /// Apache Kafka or Azure Event Hubs: kafka://
    Kafka,
    /// A custom connector: connector://
    Connector,
    /// Vault, for secrets that are references: vault://
    Vault,
    /// Azure Key Vault (preview, never run against the real service), for secrets that are references: keyvault://
    Keyvault,
}

/// The owner of a connection: a tenant or the local user.
#[derive(Debug, clap::Args)]
pub(crate) struct Owner {
    /// Tenant that owns the connection
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
    /// Use your local connections (for `berth cp`) instead of the tenant's
    #[arg(long)]
    local: bool,
}

impl Connection {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Connection::Set { name, kind, settings: flags, client_key, from, shared, force, owner } => {
                let connections = info::list(session, &owner).await?;
                let existing =
                    connections.into_iter().find(|it| it.name == name && it.inherited_from.is_none());
                let existing = existing.unwrap_or_default();
                let kind = kind.and_then(|kind| Some(kind.to_possible_value()?.get_name().to_owned()));
                let settings = flags.apply(existing.settings, kind)?;

                // Like a setting, a reference stays unless it is cleared or the new provider takes no secret.
                let kept = existing.source.filter(|_| connection::needs_secret(&settings));
                let source = from.or(kept).filter(|source| !source.is_empty());
                let text = settings::connection_text(&settings, client_key.as_deref(), source.is_some())?;
                let options = SecretOptions { source, shared: shared.unwrap_or(existing.shared), force };

                // The connector warns too, but on a cluster that only reaches the task's log.
                if let Some(kind @ ("mssql" | "oracle")) = settings.get("kind").map(String::as_str) {
                    session.output.warn(&format!(
                        "the {kind} connector is a preview that has never run against a real server; \
                         check its results with the database's own client"
                    ));
                }

                if settings.get("kind").is_some_and(|kind| kind == "keyvault") {
                    session.output.warn("Key Vault is a preview that has never run against the real service");
                }

                store(session, &name, &text, &options, &owner).await?;

                let owner_name =
                    if owner.local { "this user".to_owned() } else { format!("tenant {}", owner.tenant) };
                let message = format!("{}: set for {}\n", escape(&name), escape(&owner_name));
                session.output.data(|| message, || json!({ "name": name, "set": true }))?;
                let local = if owner.local { " --local" } else { "" };
                let hint = format!("to test it, run: berth connection test {}{local}", escape(&name));
                session.output.info(&hint);
            }
            Connection::List { owner } => return list(session, &owner).await,
            Connection::Test { name, host_network, owner } => {
                return Box::pin(test(session, &name, host_network, &owner)).await;
            }
            Connection::Delete { name, force, owner } => return delete(session, &name, force, &owner).await,
        }
        Ok(Exit::Ok)
    }
}

/// Saves a connection in a private file of the local user, or as a secret of its tenant.
async fn store(
    session: &Session,
    name: &str,
    text: &str,
    options: &SecretOptions,
    owner: &Owner,
) -> Result<(), Failure> {
    if owner.local {
        let dir = local_dir()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        write_private_file(&dir.join(name), text.as_bytes())?;
    } else {
        let secret_name = format!("{CONNECTION_PREFIX}{name}");
        session.client()?.set_secret_with(&owner.tenant, &secret_name, text, options).await?;
    }
    Ok(())
}

async fn list(session: &Session, owner: &Owner) -> Result<Exit, Failure> {
    let connections = info::list(session, owner).await?;
    let table = || {
        let mut table =
            Table::new(["CONNECTION", "KIND", "ACCOUNT", "ENDPOINT", "CHANGED", "BY", "SHARED", "SOURCE"]);
        for connection in &connections {
            table.row(connection.row());
        }
        table.render()
    };
    let json = || {
        let rendered: Vec<Value> = connections.iter().map(ConnectionInfo::to_json).collect();
        json!({ "connections": rendered })
    };
    session.output.data(table, json)
}

async fn delete(session: &Session, name: &str, force: bool, owner: &Owner) -> Result<Exit, Failure> {
    if owner.local {
        fs::remove_file(local_dir()?.join(name))?;
    } else {
        let secret_name = format!("{CONNECTION_PREFIX}{name}");
        let deleted = session.client()?.delete_secret(&owner.tenant, &secret_name, force).await;
        deleted.map_err(|error| match error {
            Error::NotFound { .. } => not_found(name, &owner.tenant),
            other => other.into(),
        })?;
    }

    let text = format!("{}: deleted\n", escape(name));
    session.output.data(|| text, || json!({ "name": name, "deleted": true }))
}

fn parse_name(name: &str) -> Result<String, String> {
    if !NameKind::Object.is_valid(name) {
        return Err(format!("a connection name must have {}", NameKind::Object.rule()));
    }
    Ok(name.to_owned())
}

fn not_found(name: &str, tenant: &str) -> Failure {
    let text = format!("connection `{name}` not found in tenant {tenant}");
    Failure::new(Exit::NotFound, None, text).help("berth connection list")
}

/// Checks that the store is reachable and accepts the credentials.
///
/// The check is a `wait` for the connection, which `berth-transfer` performs. With `--local`, that program
/// runs on this host. Otherwise the CLI cannot read the credentials, so it submits a one-task job to the
/// cluster.
async fn test(session: &Session, name: &str, host_network: bool, owner: &Owner) -> Result<Exit, Failure> {
    let result = if owner.local {
        let dir = tempfile::Builder::new().prefix("berth-test-").tempdir()?;
        link_connection(name, None, dir.path())?;
        let document = Document::Wait(Wait::once(Subject::Connection(name.to_owned())));
        write_private_file(&dir.path().join(Document::FILE), document.to_json().as_bytes())?;

        let result = Command::new(transfer_program::require()?).arg(dir.path()).status()?;
        if result.success() { Exit::Ok } else { Exit::Unavailable }
    } else {
        let connections = info::list(session, owner).await?;
        if !connections.iter().any(|connection| connection.name == name) {
            return Err(not_found(name, &owner.tenant));
        }

        let network = if host_network { "    network: host\n" } else { "" };
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: try-connection\ntasks:\n  - name: {name}\n{network}    \
             wait: {{ for: {{ connection: {name} }}, every: 1s, timeout: 1s }}\n"
        );
        let mut spec = berth_spec::parse(text.as_bytes(), "<test>").map_err(Failure::spec)?.job;
        owner.tenant.clone_into(&mut spec.tenant);

        let client = session.client()?;
        Box::pin(one_off_job::run_once(session, &client, spec, |submit| submit, Some(TEST_TIMEOUT))).await?
    };

    if result == Exit::Ok {
        let text = format!("{}: connection OK\n", escape(name));
        session.output.data(|| text, || json!({ "name": name, "ok": true }))?;
    }
    Ok(result)
}
