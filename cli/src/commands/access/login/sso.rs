//! `berth login --sso`: signs in with a browser, and receives the redirect on the loopback interface (RFC 8252).
//!
//! 1. The CLI listens on a local port, and asks a Berth server for the identity provider's sign-in URL.
//! 2. The user signs in, and the provider redirects the browser to that port with an authorization code. The
//!    `state` parameter ties the redirect to this sign-in.
//! 3. The CLI sends the code and the PKCE verifier to a server, which redeems them and issues a Berth token.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use berth_client::{Client, Config, SsoRedirect};
use berth_listener::{Limiter, Limits};
use berth_proto::bearer;
use berth_spec::escape;
use clap::Args;
use futures_util::StreamExt as _;
use futures_util::future::select_all;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::args::duration::DurationArg;
use crate::commands::cluster::ui;
use crate::failure::Failure;
use crate::session::Session;
use crate::session::cache::is_same_server;
use crate::session::contexts::Context;

const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(600);
/// Time limit for one request to a server, which in turn waits for the identity provider.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// The query parameters of the provider's redirect.
type Query = BTreeMap<String, String>;

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Sign in with a browser instead of entering a token
    #[arg(id = "sso", long = "sso")]
    pub(super) enabled: bool,
    /// Fingerprint of the cluster's CA, which verifies the servers [default: that of the previous login]
    #[arg(long, requires = "sso", value_name = "FINGERPRINT")]
    ca_fingerprint: Option<String>,
    /// Tenant to sign in to, if your groups have access to several
    #[arg(id = "sso_tenant", long = "tenant", requires = "sso", value_name = "TENANT")]
    tenant: Option<String>,
    /// Port on which to receive the browser's redirect at localhost [default: any free port]
    #[arg(long, requires = "sso", value_name = "PORT")]
    port: Option<u16>,
    /// Print the link without opening a browser
    #[arg(long, requires = "sso")]
    no_open: bool,
}

impl Options {
    /// Signs the user in, and returns the new token. `previous` is the context that the login will replace.
    pub(super) async fn sign_in(
        self,
        session: &Session,
        config: Config,
        previous: Option<&Context>,
    ) -> Result<String, Failure> {
        let ca_fingerprint = self.ca_fingerprint.or_else(|| saved_fingerprint(previous?, &config.endpoints));
        let config = Config { ca_fingerprint, attempt_timeout: ATTEMPT_TIMEOUT, ..config };
        let client = Client::connect(config)?;

        let listeners = listen_on_localhost(self.port).await.map_err(|error| {
            Failure::other(format!(
                "cannot listen for the redirect: {error}; choose another port with --port"
            ))
        })?;
        // Entra ID allows an arbitrary port in a redirect URI only with `localhost`, not with `127.0.0.1`.
        let redirect_uri = format!("http://localhost:{}/sso", listeners[0].local_addr()?.port());

        let begun =
            client.begin_sso(&redirect_uri).await.map_err(|error| match client.config().ca_fingerprint {
                None if !client.has_responded() && !client.config().uses_ingress() => Failure::from(error)
                    .note("the first login to another host needs --ca-fingerprint; ask an operator"),
                _ => error.into(),
            })?;
        if !is_safe_to_open(&begun.url) {
            return Err(Failure::other(
                "cannot sign in: the identity provider's sign-in page is not an HTTPS URL",
            ));
        }

        session.output.info(&format!("Sign in with a browser on this host:\n{}", begun.url));
        // The browser is opened on a temporary HTML file that forwards to the URL, hence the escaping.
        // `_opened` keeps that file from being deleted. A failure is ignored, because the user also has the
        // printed link.
        let _opened = (!self.no_open).then(|| ui::open(&begun.url.replace('&', "&amp;")));

        let redirects = listeners.iter().map(|listener| Box::pin(receive_redirect(listener, &begun.state)));
        let query = timeout(SIGN_IN_TIMEOUT, select_all(redirects)).await;
        let (query, ..) =
            query.map_err(|_| Failure::other("cannot sign in: the browser did not return within 10m"))?;
        let code = authorization_code(query)?;

        let tenant = self.tenant.unwrap_or_default();
        let issued =
            client.finish_sso(SsoRedirect { redirect_uri, code, verifier: begun.verifier, tenant }).await?;

        session.output.info(&format!("This login is valid for {}.", DurationArg::from(issued.lifetime)));
        if issued.tenants.len() > 1 {
            let tenants = escape(issued.tenants.join(" ").trim());
            session.output.info(&format!("With --tenant, you can sign in to: {tenants}"));
        }
        Ok(issued.token)
    }
}

/// Listens on both addresses that `localhost` may stand for. Another local user who listened on one of them could receive
/// the redirect, and send the browser on to a sign-in of their own.
async fn listen_on_localhost(port: Option<u16>) -> io::Result<Vec<TcpListener>> {
    let ipv4 = TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(0))).await?;
    match TcpListener::bind((Ipv6Addr::LOCALHOST, ipv4.local_addr()?.port())).await {
        Ok(ipv6) => Ok(vec![ipv4, ipv6]),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        // The host has no IPv6.
        Err(_) => Ok(vec![ipv4]),
    }
}

/// Returns the fingerprint in a context's token, if the context is for the same cluster.
fn saved_fingerprint(context: &Context, servers: &[String]) -> Option<String> {
    let is_known = |server: &String| context.servers.iter().any(|known| is_same_server(known, server));
    if !servers.iter().any(is_known) {
        return None;
    }

    let (_, fingerprint) = bearer::split_token(context.token.as_deref()?);
    fingerprint.map(str::to_owned)
}

/// Returns true if a URL from the server is HTTPS, and cannot inject anything into a terminal or an HTML
/// file.
fn is_safe_to_open(url: &str) -> bool {
    url.starts_with("https://") && url.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>".contains(&byte))
}

fn authorization_code(mut query: Query) -> Result<String, Failure> {
    query.remove("code").ok_or_else(|| {
        let reason =
            query.get("error_description").or(query.get("error")).map_or("no reason given", String::as_str);
        Failure::other(format!("cannot sign in: the identity provider refused: {}", escape(reason)))
    })
}

/// Waits for a request with the expected `state`. Connections are served concurrently, because browsers open some
/// that they never use.
async fn receive_redirect(listener: &TcpListener, state: &str) -> Query {
    let limiter = Limiter::new("sign-in redirect", Limits { unauthenticated: 64, ..Limits::default() });
    let mut requests = FuturesUnordered::new();
    loop {
        tokio::select! {
            (stream, connection) = limiter.accept(listener) => requests.push(serve(connection.guard(stream), state)),
            Some(served) = requests.next() => {
                if let Ok(Some(query)) = served {
                    return query;
                }
            }
        }
    }
}

/// Serves one HTTP request. Returns its query if it is the redirect.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, state: &str) -> io::Result<Option<Query>> {
    let mut lines = BufReader::new(stream).lines();
    let request_line = lines.next_line().await?.unwrap_or_default();

    // Skip the headers, which end with an empty line.
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}

    let query = request_line.split(' ').nth(1).and_then(|target| target.strip_prefix("/sso?"));
    let query: Query = form_urlencoded::parse(query.unwrap_or_default().as_bytes()).into_owned().collect();
    let is_redirect = query.get("state").is_some_and(|received| received == state);

    let (status, text) = if is_redirect {
        ("200 OK", "You can close this page and return to the terminal.")
    } else {
        ("404 Not Found", "This is not the sign-in that `berth login` is waiting for.")
    };
    let head = format!("HTTP/1.1 {status}\r\ncontent-type: text/plain\r\nconnection: close\r\n");
    let response = format!("{head}content-length: {}\r\n\r\n{text}", text.len());
    lines.get_mut().write_all(response.as_bytes()).await?;

    Ok(is_redirect.then_some(query))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn does_not_share_localhost_with_another_listener() {
        let Ok(other) = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await else {
            return berth_test_support::skip("this host has no IPv6");
        };
        assert!(listen_on_localhost(Some(other.local_addr().unwrap().port())).await.is_err());
    }

    #[tokio::test]
    async fn ignores_idle_connections_and_foreign_redirects() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let browser = async {
            let _idle = TcpStream::connect(address).await.unwrap();
            for (target, status) in [("/sso?code=a&state=x", "404"), ("/sso?code=b%2F&state=s", "200")] {
                let mut stream = TcpStream::connect(address).await.unwrap();
                let request = format!("GET {target} HTTP/1.1\r\nhost: a\r\n\r\n");
                stream.write_all(request.as_bytes()).await.unwrap();

                let mut response = String::new();
                stream.read_to_string(&mut response).await.unwrap();
                assert!(response.contains(status), "{response}");
            }
        };
        let (query, ()) = tokio::join!(receive_redirect(&listener, "s"), browser);
        assert_eq!(authorization_code(query).unwrap(), "b/");
    }
}
