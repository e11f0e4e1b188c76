//! Starts the web UI listener of `berth server`.

use std::net::{Ipv4Addr, SocketAddr};

use berth_client::{Client, Config};
use berth_daemon::tasks::Tasks;
use berth_web::{CertificateFiles, Listener, LoginMethods};

use crate::config;
use crate::failure::Failure;
use crate::session::local_socket;

const DEFAULT_PORT: u16 = 7080;

/// The web UI of a server that is about to start. It proxies requests over that server's Unix socket.
#[derive(Debug)]
pub(crate) struct ServerUi<'a> {
    server: &'a config::Server,
    config: berth_web::Config,
    /// True if another process is already listening on the server's socket. The UI must not forward users'
    /// tokens to that process.
    socket_is_taken: bool,
}

impl ServerUi<'_> {
    /// Validates the settings. Must be called before the server starts.
    pub(crate) fn prepare(server: &config::Server) -> Result<ServerUi<'_>, Failure> {
        let certificate = match (server.ui_certificate.clone(), server.ui_key.clone()) {
            (Some(chain), Some(key)) => Some(CertificateFiles { chain, key }),
            (None, None) => None,
            _ => return Err(startup_error(&"--ui-certificate and --ui-key must be used together")),
        };
        let listen = server.ui_listen.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT)));
        let config = berth_web::Config {
            listen,
            url: server.ui_url.clone(),
            certificate,
            insecure: server.insecure,
            behind_proxy: server.ui_behind_proxy,
        };
        config.validate().map_err(|error| startup_error(&error))?;
        Ok(ServerUi { server, config, socket_is_taken: local_socket::is_live(&server.socket) })
    }

    /// Serves the web UI. A failure is fatal only if the address was set explicitly, because several servers
    /// may share a host.
    pub(crate) async fn start(self, tasks: &Tasks) -> Result<(), Failure> {
        match self.serve(tasks).await {
            Ok(url) => tracing::info!(%url, "web UI started"),
            Err(failure) if self.server.ui_listen.is_some() => return Err(failure),
            Err(failure) => {
                tracing::warn!(reason = failure.summary(), "running without a web UI; see --ui-listen")
            }
        }
        Ok(())
    }

    async fn serve(&self, tasks: &Tasks) -> Result<String, Failure> {
        let socket = self.server.socket.canonicalize().unwrap_or_else(|_| self.server.socket.clone());
        if self.socket_is_taken || !local_socket::is_trusted(&socket) || !local_socket::is_live(&socket) {
            return Err(startup_error(&format!(
                "{} is not this server's socket; choose another with --socket",
                socket.display()
            )));
        }
        let client = Client::connect(Config::new([local_socket::address(&socket)]))?;
        let listener = Listener::bind(self.config.clone()).await.map_err(|error| startup_error(&error))?;
        let by_sso = self.server.sso.issuer.is_some();
        Ok(listener.serve(LoginMethods { by_link: None, by_token: Some(client), by_sso }, tasks).link(""))
    }
}

fn startup_error(reason: &dyn std::fmt::Display) -> Failure {
    Failure::other(format!("cannot start the web UI: {reason}"))
}
