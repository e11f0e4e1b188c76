//! Starts the web UI listener for `berth server`, `berth dev` and `berth ui`.

use std::net::{Ipv4Addr, SocketAddr};

use berth_client::{Client, Config};
use berth_daemon::tasks::Tasks;
use berth_web::{CertificateFiles, Listener, LoginMethods};

use crate::config;
use crate::failure::Failure;
use crate::session::local_socket;

/// The port of a server's page if its configuration names none.
const USUAL_PORT: u16 = 7080;

/// A listener that only this machine reaches. Port 0 takes any free one.
pub(crate) async fn on_loopback(port: u16) -> Result<Listener, Failure> {
    let config = berth_web::Config { listen: loopback(port), url: None, certificate: None, insecure: false };
    Listener::bind(config).await.map_err(|error| cannot(&error))
}

/// The page of a server that is about to start. It passes requests on over the socket of that server.
#[derive(Debug)]
pub(crate) struct ServerPage<'a> {
    server: &'a config::Server,
    page: berth_web::Config,
    /// Another process listens at the socket. It must not get the tokens of callers.
    socket_is_taken: bool,
}

impl ServerPage<'_> {
    /// Checks the settings. Call this before the server starts.
    pub(crate) fn prepare(server: &config::Server) -> Result<ServerPage<'_>, Failure> {
        let certificate = match (server.page_certificate.clone(), server.page_key.clone()) {
            (Some(chain), Some(key)) => Some(CertificateFiles { chain, key }),
            (None, None) => None,
            _ => return Err(cannot(&"give both --page-certificate and --page-key, or neither")),
        };
        let listen = server.page_listen.unwrap_or(loopback(USUAL_PORT));
        let page = berth_web::Config {
            listen,
            url: server.page_url.clone(),
            certificate,
            insecure: server.insecure,
        };
        page.validate().map_err(|error| cannot(&error))?;
        Ok(ServerPage { server, page, socket_is_taken: local_socket::is_live(&server.socket) })
    }

    /// Serves the page. If nobody has named its address, the server may go on without it: several servers can share a machine.
    pub(crate) async fn start(self, tasks: &Tasks) -> Result<(), Failure> {
        match self.serve(tasks).await {
            Ok(url) => tracing::info!(%url, "the page is up"),
            Err(failure) if self.server.page_listen.is_some() => return Err(failure),
            Err(failure) => {
                tracing::warn!(why = failure.in_short(), "this server has no page; see --page-listen")
            }
        }
        Ok(())
    }

    async fn serve(&self, tasks: &Tasks) -> Result<String, Failure> {
        let socket = self.server.socket.canonicalize().unwrap_or_else(|_| self.server.socket.clone());
        if self.socket_is_taken || !local_socket::is_trusted(&socket) || !local_socket::is_live(&socket) {
            return Err(cannot(&format!(
                "{} is not this server's socket; name another with --socket",
                socket.display()
            )));
        }
        let client = Client::connect(Config::new([local_socket::address(&socket)]))?;
        let listener = Listener::bind(self.page.clone()).await.map_err(|error| cannot(&error))?;
        Ok(listener.serve(LoginMethods { by_link: None, by_token: Some(client) }, tasks).link(""))
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn cannot(why: &dyn std::fmt::Display) -> Failure {
    Failure::other(format!("the page cannot start: {why}"))
}
