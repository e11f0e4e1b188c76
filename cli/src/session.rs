//! The context of one invocation: its output format, and the client for the selected servers and credentials.

pub(crate) mod cache;
pub(crate) mod contexts;
pub(crate) mod global;
pub(crate) mod local_socket;
pub(crate) mod rights;

use std::path::{self, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use berth_client::{Client, Config, Error};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::args::duration::DurationArg;
use crate::failure::Failure;
use crate::output::{Output, warn};
use crate::session::contexts::{Context, Contexts};
use crate::session::global::{DEFAULT_SERVER, Global};

/// Delay before reporting that no server has responded.
const SLOW_RESPONSE_DELAY: Duration = Duration::from_secs(1);
/// How long to retry while all servers refuse connections. Long enough for a server to restart.
const CONNECT_RETRY_TIMEOUT: Duration = Duration::from_millis(1_900);
/// Default request timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// The output format and cluster connection of one command.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) output: Output,
    global: Global,
    /// Shared by all of a command's requests, so that they reuse connections.
    client: OnceLock<Client>,
    client_created: Notify,
}

impl Session {
    pub(crate) fn new(global: &Global) -> Session {
        Session {
            output: global.output(),
            global: global.clone(),
            client: OnceLock::new(),
            client_created: Notify::new(),
        }
    }

    pub(crate) fn client(&self) -> Result<Client, Failure> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }

        let client = Client::connect(self.config()?)?;
        self.client_created.notify_one();
        Ok(self.client.get_or_init(|| client).clone())
    }

    /// Returns true if `--server` or `BERTH_SERVER` is set.
    pub(crate) fn has_explicit_servers(&self) -> bool {
        self.global.servers().is_some()
    }

    /// The context selected by `--context` or `BERTH_CONTEXT`.
    pub(crate) fn context(&self) -> Option<&str> {
        self.global.context.as_deref()
    }

    /// Resolves the servers and token to use. Defaults to the local server.
    pub(crate) fn config(&self) -> Result<Config, Failure> {
        let Context { servers, token: saved_token, ca_file: saved_ca_file, .. } = self.selected_context()?;

        let timeout = self.global.request_timeout.map(DurationArg::get);
        let deadline = timeout.unwrap_or(DEFAULT_TIMEOUT);
        let config = Config::new(cache::last_server_first(servers)).deadline(deadline);

        let token = self.global.token()?.or(saved_token);
        let epoch = cache::load_epoch(token.as_deref());

        // With JSON output, stderr holds nothing but the error document.
        let on_outage: Option<fn(&Error)> = if self.output.is_json() { None } else { Some(report_outage) };
        Ok(Config {
            token,
            ca_file: self.ca_file()?.or(saved_ca_file),
            epoch,
            refused_timeout: timeout.unwrap_or(CONNECT_RETRY_TIMEOUT),
            on_outage,
            ..config
        })
    }

    /// Applies `--request-timeout` to settings that do not come from [`Session::config`].
    pub(crate) fn with_request_timeout(&self, config: Config) -> Config {
        match self.global.request_timeout.map(DurationArg::get) {
            Some(timeout) => Config { refused_timeout: timeout, ..config.deadline(timeout) },
            None => config,
        }
    }

    /// The absolute path from `--ca-file` or `BERTH_CA_FILE`.
    pub(crate) fn ca_file(&self) -> Result<Option<PathBuf>, Failure> {
        Ok(self.global.ca_file().map(path::absolute).transpose()?)
    }

    /// Selects the servers. A saved token and CA file apply only to the servers that they were saved for.
    fn selected_context(&self) -> Result<Context, Failure> {
        let unsaved = |servers| Context { servers, ..Context::default() };
        let explicit = match self.global.servers() {
            Some(servers) if self.context().is_none() => return Ok(unsaved(servers)),
            servers => servers,
        };

        let contexts = Contexts::load()?;
        let Some(context) = contexts.find(self.context())? else {
            let local = match local_socket::server() {
                Some(socket) => local_socket::address(&socket),
                None => DEFAULT_SERVER.to_owned(),
            };
            return Ok(unsaved(vec![local]));
        };

        match explicit {
            Some(servers) if servers != context.servers => Ok(unsaved(servers)),
            Some(_) | None => Ok(context.clone()),
        }
    }

    /// After a short delay, reports which servers the command is waiting for, unless one has responded.
    pub(crate) async fn report_slow_response(&self) {
        // A command can block for seconds before its first request, for example to import a Python file. This
        // resumes only when the command yields, so that time does not count.
        self.client_created.notified().await;
        sleep(SLOW_RESPONSE_DELAY).await;

        let Some(client) = self.client.get().filter(|client| !client.has_responded()) else { return };
        let servers = client.config().endpoints.join(", ");
        self.output.info(&format!("no response from {servers} yet; retrying"));
    }

    /// Caches the cluster epoch and the address of the server that responded. The next command tries that
    /// server first.
    pub(crate) fn save_hints(&self) {
        let Some(client) = self.client.get().filter(|client| client.has_responded()) else { return };
        cache::remember_epoch(client.config());
        if client.config().endpoints.len() > 1 {
            cache::remember_server(&client.preferred());
        }
    }

    /// A client whose requests time out after at most `timeout`, for best-effort lookups.
    pub(crate) fn client_with_timeout(&self, timeout: Duration) -> Result<Client, Failure> {
        let config = self.config()?;
        let deadline = config.deadline.min(timeout);
        Ok(Client::connect(config.deadline(deadline))?)
    }
}

/// Tells the user why a wait or stream makes no progress.
fn report_outage(error: &Error) {
    let cause = berth_spec::escape(&error.to_string());
    warn(&format!("lost contact with the cluster; still waiting: {cause}"));
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::process::Command;
    use std::time::Duration;
    use std::{env, fs};

    use clap::{CommandFactory, Parser};
    use tokio::time::timeout;

    use super::{Global, SLOW_RESPONSE_DELAY, Session};
    use crate::commands::cli::Cli;

    const VECTORS: &str = include_str!("../../sdk/tests/vectors/config.toml");
    /// Names the case that a child process of the test checks.
    const CASE_VARIABLE: &str = "CONFIG_CASE";

    /// Each case needs its own environment, so the test runs itself once for each.
    #[test]
    fn resolves_the_settings_of_the_shared_vectors() {
        let cases: toml::Table = toml::from_str(VECTORS).unwrap();
        if let Ok(name) = env::var(CASE_VARIABLE) {
            check_case(&cases[name.as_str()]);
            return;
        }

        for (name, case) in &cases {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path().join(".config/berth");
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("contexts.toml"), case["file"].as_str().unwrap()).unwrap();

            let mut child = Command::new(env::current_exe().unwrap());
            child.arg("resolves_the_settings_of_the_shared_vectors");
            child.env_clear().env("HOME", home.path()).env(CASE_VARIABLE, name);
            for (variable, value) in case.get("env").and_then(toml::Value::as_table).into_iter().flatten() {
                child.env(variable, value.as_str().unwrap());
            }

            let report = String::from_utf8(child.output().unwrap().stdout).unwrap();
            assert!(report.contains("1 passed; 0 failed"), "{name}: {report}");
        }
    }

    fn check_case(case: &toml::Value) {
        let config = Session::new(&Global::from_env().unwrap()).config();
        if let Some(expected) = case.get("error") {
            let message = config.unwrap_err().render(false);
            assert!(message.contains(expected.as_str().unwrap()), "{message}");
            return;
        }

        let config = config.unwrap();
        assert_eq!(toml::Value::from(config.endpoints), case["servers"]);
        assert_eq!(config.token.as_deref(), case.get("token").and_then(toml::Value::as_str));
    }

    #[tokio::test]
    async fn time_before_the_first_request_is_not_a_slow_response() {
        let cli = Cli::parse_from(["berth", "--server", "127.0.0.1:1", "node", "list"]);
        let session = Session::new(&cli.global);
        let mut report = pin!(session.report_slow_response());
        timeout(2 * SLOW_RESPONSE_DELAY, &mut report).await.unwrap_err();

        // The whole delay is still ahead.
        session.client().unwrap();
        timeout(Duration::ZERO, &mut report).await.unwrap_err();
        report.await;
    }

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn server_flag_is_global_and_repeatable() {
        let cli = Cli::parse_from(["berth", "--server", "a:1,b:2", "node", "list", "-o", "json"]);
        assert_eq!(cli.global.server, ["a:1", "b:2"]);
        assert!(cli.global.output().is_json());
        let cli = Cli::parse_from(["berth", "node", "list", "--server", "a:1", "--server", "b:2"]);
        assert_eq!(cli.global.server, ["a:1", "b:2"]);
    }

    #[test]
    fn timeout_limits_a_wait_and_not_each_request() {
        let parse = |line: &str| Cli::try_parse_from(format!("berth {line} 20s").split(' '));
        for command in ["run wait nightly", "batch wait 3", "service wait web", "node drain a --wait"] {
            assert!(parse(&format!("{command} --timeout")).unwrap().global.request_timeout.is_none());
            assert!(parse(&format!("{command} --request-timeout")).unwrap().global.request_timeout.is_some());
        }
        assert!(parse("node list --timeout").is_err());
    }
}
