//! Per-test database servers, each with its own port and directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{free_port, require_variable};
use berth_transfer_spec::document::Document;
use mysql::prelude::Queryable as _;
use nix::sys::signal::Signal;
use nix::unistd::{Uid, User};
use tempfile::TempDir;

use crate::support::{Server, documents, wait_for};

fn ensure_success(output: &Output) -> Result<()> {
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// A PostgreSQL server, a MariaDB server, and a directory for transfer specs.
pub(crate) struct Databases {
    pub(crate) home: TempDir,
    pub(crate) postgres: Server,
    pub(crate) mariadb: Server,
    /// The path of `mysql`, if MySQL takes the place of MariaDB.
    pub(crate) mysql_client: Option<PathBuf>,
}

impl Databases {
    /// Starts PostgreSQL and MariaDB. Returns `None` if either is not installed.
    pub(crate) fn start() -> Result<Option<Databases>> {
        Databases::start_with(&[])
    }

    /// Like [`Databases::start`], with further arguments for MariaDB.
    pub(crate) fn start_with(mariadb_arguments: &[String]) -> Result<Option<Databases>> {
        let Some(program) = require_variable("BERTH_TEST_MARIADB") else { return Ok(None) };
        Databases::start_both(|home| start_mariadb(&program, home, mariadb_arguments), None)
    }

    /// Like [`Databases::start`], with MySQL in place of MariaDB.
    pub(crate) fn start_with_mysql() -> Result<Option<Databases>> {
        let Some(bin_dir) = require_variable("BERTH_TEST_MYSQL") else { return Ok(None) };
        Databases::start_both(|home| start_mysql(&bin_dir, home), Some(bin_dir.join("mysql")))
    }

    fn start_both(
        start_other: impl FnOnce(&Path) -> Result<Server>,
        mysql_client: Option<PathBuf>,
    ) -> Result<Option<Databases>> {
        let Some(postgres) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(None) };
        let home = tempfile::tempdir()?;
        // When the test runs as root, the servers run as other users and need access to this directory.
        fs::set_permissions(home.path(), Permissions::from_mode(0o755))?;
        let postgres = start_postgres(&postgres, home.path())?;
        let mariadb = start_other(home.path())?;
        let databases = Databases { home, postgres, mariadb, mysql_client };
        wait_for("PostgreSQL", || databases.pg("SELECT 1").ok())?;
        let user = "CREATE DATABASE shop; CREATE USER berth IDENTIFIED BY 'it''s \\\\ secret'; GRANT ALL ON *.* TO berth";
        databases.maria(user)?;
        Ok(Some(databases))
    }

    /// Runs SQL on PostgreSQL and returns the first value of the first row.
    pub(crate) fn pg(&self, text: &str) -> Result<String> {
        let config = format!("host=127.0.0.1 port={} user=postgres", self.postgres.port);
        let mut client = postgres::Client::connect(&config, postgres::NoTls)?;
        let output = client.simple_query(text).with_context(|| text.to_owned())?;
        let value = output.iter().find_map(|one| match one {
            postgres::SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        Ok(value.unwrap_or_default().to_owned())
    }

    /// Runs SQL on MariaDB and returns the first value of the last row.
    pub(crate) fn maria(&self, text: &str) -> Result<String> {
        let options = mysql::OptsBuilder::new().ip_or_hostname(Some("127.0.0.1")).tcp_port(self.mariadb.port);
        let mut conn = mysql::Conn::new(options.user(Some("root")).prefer_socket(false))?;
        let _ = conn.query_drop("USE shop");
        let mut results = conn.query_iter(text).with_context(|| text.to_owned())?;
        let mut value = None;
        while let Some(rows) = results.iter() {
            for row in rows {
                value = row.with_context(|| text.to_owned())?.get::<Option<String>, _>(0).flatten();
            }
        }
        Ok(value.unwrap_or_default())
    }

    /// Builds the command for a transfer spec. In the spec, the connection `crm` is PostgreSQL and `shop` is
    /// MariaDB.
    pub(crate) fn command(&self, spec: &str) -> Result<Command> {
        self.command_for(&documents::transfer(spec)?)
    }

    pub(crate) fn command_for(&self, document: &Document) -> Result<Command> {
        let dir = self.home.path().join("order");
        fs::create_dir_all(&dir)?;
        documents::write(&dir, document)?;
        let crm =
            format!("kind=pg\nendpoint=127.0.0.1:{}/postgres\naccount=postgres\n\n", self.postgres.port);
        fs::write(dir.join("crm.connection"), crm)?;
        let shop =
            format!("endpoint=127.0.0.1:{}/shop\naccount=berth\n\nit's \\ secret\n", self.mariadb.port);
        fs::write(dir.join("shop.connection"), format!("kind=mysql\n{shop}"))?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
        command.arg(dir).current_dir(self.home.path()).env_remove("BERTH_RUN_ID").env_remove("BERTH_TASK");
        Ok(command)
    }

    /// Runs a transfer spec and checks its exit code and stderr.
    pub(crate) fn copy(&self, spec: &str, code: i32, expected: &str) -> Result<()> {
        let output = self.command(spec)?.output()?;
        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(code) && text.contains(expected),
            "{spec}\n{:?}: {text}",
            output.status
        );
        Ok(())
    }
}

/// Starts PostgreSQL, as another user if necessary, because it refuses to run as root.
pub(crate) fn start_postgres(bin_dir: &Path, home: &Path) -> Result<Server> {
    let port = free_port();
    let data = home.join("postgres");
    fs::create_dir(&data)?;

    let user = if Uid::effective().is_root() { User::from_name("postgres")? } else { None };
    if let Some(user) = &user {
        chown(&data, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
    }

    let program = |name: &str| {
        let mut command = Command::new(bin_dir.join(name));
        #[expect(clippy::disallowed_methods, reason = "a test process is small, and forks fast enough")]
        if let Some(user) = &user {
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        command.current_dir(&data).arg("-D").arg(&data);
        command
    };

    ensure_success(
        &program("initdb").args(["-A", "trust", "-U", "postgres", "-E", "UTF8", "--locale=C"]).output()?,
    )?;

    let mut server = program("postgres");
    server.args(["-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories=", "-c", "fsync=off"]);
    Server::start(server.args(["-p", &port.to_string()]), port, &home.join("postgres.log"), Signal::SIGQUIT)
}

fn start_mariadb(program: &Path, home: &Path, further: &[String]) -> Result<Server> {
    let port = free_port();
    let data = home.join("mariadb");
    fs::create_dir(&data)?;
    let data_dir = data.display();
    // Servers that share a temporary directory interfere with each other's temporary tables.
    let mut arguments =
        vec!["--no-defaults".to_owned(), format!("--datadir={data_dir}"), format!("--tmpdir={data_dir}")];
    if Uid::effective().is_root()
        && let Some(user) = User::from_name("nobody")?
    {
        chown(&data, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        arguments.push("--user=nobody".to_owned());
    }
    let mut install = Command::new("mariadb-install-db");
    install.args(&arguments).args(["--auth-root-authentication-method=normal", "--skip-test-db"]);
    ensure_success(&install.current_dir(&data).output()?)?;
    let socket = format!("--socket={}", data.join("socket").display());
    let mut server = Command::new(program);
    server.args(&arguments).args(further).args(["--bind-address=127.0.0.1", "--skip-name-resolve", &socket]);
    server.args([&format!("--port={port}"), "--innodb-flush-log-at-trx-commit=0"]).current_dir(&data);
    Server::start(&mut server, port, &home.join("mariadb.log"), Signal::SIGKILL)
}

fn start_mysql(bin_dir: &Path, home: &Path) -> Result<Server> {
    let data = home.join("mysql");
    let mysqld = || {
        let mut command = Command::new(bin_dir.join("mysqld"));
        command.arg("--no-defaults").current_dir(home);
        command.args([format!("--datadir={}", data.display()), format!("--tmpdir={}", home.display())]);
        command.args(["--secure-file-priv=NULL", "--innodb-flush-log-at-trx-commit=0", "--sync-binlog=0"]);
        // Other users may be unable to read the installation.
        command.args(Uid::effective().is_root().then_some("--user=root"));
        command
    };
    ensure_success(&mysqld().arg("--initialize-insecure").output()?)?;

    let port = free_port();
    let mut server = mysqld();
    server.args([format!("--port={port}"), format!("--socket={}", data.join("socket").display())]);
    server.args(["--bind-address=127.0.0.1", "--loose-mysqlx=OFF", "--cte-max-recursion-depth=100000"]);
    Server::start(&mut server, port, &home.join("mysql.log"), Signal::SIGKILL)
}
