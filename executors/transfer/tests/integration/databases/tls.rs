//! TLS to PostgreSQL and MariaDB. The servers report whether a session is encrypted.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use anyhow::{Result, ensure};

use super::servers::Databases;
use crate::support::{PrivateCa, Run, ServerFiles, Workspace, exit, wait_for};

/// Reaches the loopback interface on Linux, but gets the defaults of a remote host.
const REMOTE_HOST: &str = "0.0.0.0";

/// One of the two servers, as the connection `db`.
struct Database<'a> {
    workspace: &'a Workspace,
    kind: &'static str,
    /// The port and the database name.
    path: String,
    /// Returns one row, with `yes` if the session is encrypted.
    query: &'static str,
}

impl Database<'_> {
    fn both<'a>(servers: &Databases, workspace: &'a Workspace) -> Result<[Database<'a>; 2]> {
        servers.pg("CREATE USER anyone; CREATE USER holder")?;
        servers.maria("CREATE USER anyone; GRANT SELECT ON shop.* TO anyone")?;
        let postgres = Database {
            workspace,
            kind: "pg",
            path: format!("{}/postgres", servers.postgres.port),
            query: "SELECT CASE WHEN ssl THEN 'yes' ELSE 'no' END AS tls FROM pg_stat_ssl WHERE pid = pg_backend_pid()",
        };
        let mariadb = Database {
            workspace,
            kind: "mysql",
            path: format!("{}/shop", servers.mariadb.port),
            query: "SELECT IF(variable_value = '', 'no', 'yes') AS tls FROM information_schema.session_status \
                    WHERE variable_name = 'Ssl_version'",
        };
        Ok([postgres, mariadb])
    }

    /// Runs the query. `rest` is the remainder of the connection's text.
    fn run(&self, host: &str, rest: &str) -> Result<Run> {
        let Database { workspace, kind, path, query } = self;
        workspace.connect("db", &format!("kind={kind}\nendpoint={host}:{path}\naccount=anyone\n{rest}"))?;
        let _ = fs::remove_file(workspace.path("tls.csv"));
        workspace.run(&format!("from {kind}://db/\nquery {query}\nto $DIR/tls.csv\n"))
    }

    fn is_encrypted(&self, host: &str, rest: &str) -> Result<bool> {
        self.run(host, rest)?.expect(exit::OK, "complete")?;
        Ok(String::from_utf8(self.workspace.read("tls.csv")?)?.contains("yes"))
    }
}

#[test]
fn plaintext_is_used_only_if_allowed_or_on_loopback() -> Result<()> {
    let Some(servers) = Databases::start()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    let ca = PrivateCa::new()?.setting();
    for database in Database::both(&servers, &workspace)? {
        database.run(REMOTE_HOST, "")?.expect(exit::ACCESS_DENIED, "--tls disable")?;
        for settings in ["tls=verify\n", "tls=require\n", &ca] {
            database.run("127.0.0.1", settings)?.expect(exit::ACCESS_DENIED, "does not offer it")?;
        }
        for (host, settings) in
            [(REMOTE_HOST, "tls=disable\n"), (REMOTE_HOST, "tls=prefer\n"), ("127.0.0.1", "")]
        {
            ensure!(!database.is_encrypted(host, settings)?);
        }
    }
    Ok(())
}

#[test]
fn servers_and_clients_are_verified_against_a_private_ca() -> Result<()> {
    let workspace = Workspace::new()?;
    let ca = PrivateCa::new()?;
    let files = ca.write_server_files(workspace.dir())?;
    let arguments = [("ca", &files.ca), ("cert", &files.certificate), ("key", &files.key)]
        .map(|(name, path)| format!("--ssl-{name}={}", path.display()));

    let Some(servers) = Databases::start_with(&arguments)? else { return Ok(()) };
    let databases = Database::both(&servers, &workspace)?;
    servers.maria("CREATE USER holder REQUIRE X509; GRANT SELECT ON shop.* TO holder")?;
    enable_postgres_tls(&servers, &files)?;

    let trusted = ca.setting();
    let client = ca.issue("holder")?;
    for database in databases {
        for settings in [&trusted, "tls=require\n", "tls=prefer\n", ""] {
            ensure!(database.is_encrypted("127.0.0.1", settings)?, "{settings}");
        }
        ensure!(!database.is_encrypted("127.0.0.1", "tls=disable\n")?);

        // Verification fails with the system's roots, with another CA, and for a host that the certificate
        // does not name.
        database.run("127.0.0.1", "tls=verify\n")?.expect(exit::ACCESS_DENIED, "--ca")?;
        database.run("127.0.0.1", &PrivateCa::new()?.setting())?.expect(exit::ACCESS_DENIED, "--ca")?;
        database.run(REMOTE_HOST, &trusted)?.expect(exit::ACCESS_DENIED, "host name")?;

        // The user `holder` can log in only with a client certificate.
        let holder = format!("{trusted}account=holder\n");
        database.run("127.0.0.1", &holder)?.expect(exit::ACCESS_DENIED, "")?;
        ensure!(
            database.is_encrypted("127.0.0.1", &format!("{holder}{}\n{}", client.setting(), client.key))?
        );
    }
    Ok(())
}

/// Turns on TLS, and requires a client certificate from the user `holder`.
fn enable_postgres_tls(servers: &Databases, files: &ServerFiles) -> Result<()> {
    let data = std::path::PathBuf::from(servers.pg("SHOW data_directory")?);
    // PostgreSQL insists on a private key that only it can read.
    let key = data.join("server.key");
    fs::copy(&files.key, &key)?;
    fs::set_permissions(&key, Permissions::from_mode(0o600))?;
    chown(&key, Some(fs::metadata(&data)?.uid()), None)?;
    fs::write(data.join("pg_hba.conf"), "hostssl all holder all cert\nhost all all all trust\n")?;
    for (name, path) in [("ssl_cert_file", &files.certificate), ("ssl_ca_file", &files.ca)] {
        servers.pg(&format!("ALTER SYSTEM SET {name} = '{}'", path.display()))?;
    }
    servers.pg("ALTER SYSTEM SET ssl = on")?;
    servers.pg("SELECT pg_reload_conf()")?;
    wait_for("TLS", || servers.pg("SHOW ssl").ok().filter(|value| value == "on")).map(drop)
}
