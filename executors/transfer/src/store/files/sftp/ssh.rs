//! SSH connections: host key verification, login, and the channel of the SFTP subsystem.
//!
//! The SFTP store calls `Ssh::open` whenever it needs a connection. The store is synchronous and `russh` is
//! not, so `Ssh` owns a small Tokio runtime to block on. A failure is `SftpError::Lost` if connecting again
//! may help, and `SftpError::Fatal` if the user must change something.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use russh::client::{self, AuthResult, Handle, KeyboardInteractiveAuthResponse as Challenge};
use russh::keys::{
    Algorithm, HashAlg, PrivateKey, PrivateKeyWithHashAlg, PublicKeyOrCertificate, decode_secret_key,
};
use russh::{ChannelMsg, ChannelStream, MethodKind, Preferred, cipher};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::error::SftpError;
use crate::error::{Error, Kind};
use crate::spec::Connection;

const DEFAULT_PORT: u16 = 22;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between SSH keepalives. The connection is closed after `KEEPALIVE_MAX` of them go unanswered.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_MAX: usize = 3;
/// SSH channel window size in bytes.
const WINDOW: u32 = 16 << 20;
/// The largest packet that the library accepts.
const MAX_PACKET_SIZE: u32 = 65_535;
/// After this many disconnects during authentication, the login is treated as rejected.
const MAX_AUTH_DISCONNECTS: u32 = 3;
/// Maximum rounds of keyboard-interactive authentication.
const MAX_PROMPT_ROUNDS: u32 = 3;

/// The address and credentials of a server.
#[derive(Debug)]
pub(super) struct Ssh {
    runtime: Runtime,
    /// The connection's name.
    name: String,
    address: String,
    user: String,
    /// Accepted host key fingerprints.
    host_keys: Option<String>,
    secret: Secret,
    /// Number of logins that broke off during authentication since the last successful one.
    auth_disconnects: AtomicU32,
}

enum Secret {
    Password(String),
    Key(Arc<PrivateKey>),
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// An open SSH connection. It closes once it and its channel are dropped.
pub(super) struct Link {
    handle: Handle<HostKeyVerifier>,
    pub(super) runtime: tokio::runtime::Handle,
}

impl Link {
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.handle.is_closed()
    }

    /// Returns whether the server still answers a request, even if only to decline it.
    pub(super) fn responds(&self) -> bool {
        let answer =
            self.block_on(async { timeout(CONNECT_TIMEOUT, self.handle.channel_open_session()).await });
        matches!(answer, Ok(Ok(_) | Err(russh::Error::ChannelOpenFailure(_))))
    }
}

/// Verifies the server's host key against SHA-256 fingerprints, separated by white space. With `None`, every
/// key is rejected.
struct HostKeyVerifier(Option<String>);

#[derive(Debug)]
enum ConnectError {
    /// The server's host key does not match any accepted key. Contains the fingerprint of the presented key.
    HostKey(String),
    Other(russh::Error),
}

impl From<russh::Error> for ConnectError {
    fn from(error: russh::Error) -> ConnectError {
        ConnectError::Other(error)
    }
}

impl client::Handler for HostKeyVerifier {
    type Error = ConnectError;

    async fn check_server_key(&mut self, key: &PublicKeyOrCertificate) -> Result<bool, ConnectError> {
        let PublicKeyOrCertificate::PublicKey { key, .. } = key else { return Ok(false) };
        let fingerprint = key.fingerprint(HashAlg::Sha256).to_string();
        let is_known =
            self.0.iter().flat_map(|known| known.split_whitespace()).any(|known| known == fingerprint);
        if is_known { Ok(true) } else { Err(ConnectError::HostKey(fingerprint)) }
    }
}

impl Ssh {
    pub(super) fn new(name: &str, connection: &Connection) -> Result<Ssh, Error> {
        let secret = match connection.secret.as_str() {
            "" => return Err(Error::invalid(format!("connection `{name}` has no password or private key"))),
            key if key.starts_with("-----BEGIN") => Secret::Key(Arc::new(private_key(name, key)?)),
            password => Secret::Password(password.to_owned()),
        };

        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
        Ok(Ssh {
            runtime: runtime.map_err(|error| Error::from_disk("start the SSH runtime", &error))?,
            name: name.to_owned(),
            address: address(connection.require("endpoint")?),
            user: connection.require("account")?.to_owned(),
            host_keys: connection.get("host_key").map(str::to_owned),
            secret,
            auth_disconnects: AtomicU32::new(0),
        })
    }

    /// Returns the server's address, for use in messages.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Returns `user@host:port`, which determines what a path refers to.
    pub(super) fn login(&self) -> String {
        format!("{}@{}", self.user, self.address)
    }

    /// Logs in and starts the SFTP subsystem. Returns the connection and the subsystem's input and output.
    pub(super) fn open(&self) -> Result<(Link, ChannelStream<client::Msg>), SftpError> {
        self.runtime.block_on(async {
            let opened = timeout(CONNECT_TIMEOUT, self.start_subsystem()).await;
            opened.unwrap_or_else(|_| Err(self.lost("connection timed out")))
        })
    }

    async fn start_subsystem(&self) -> Result<(Link, ChannelStream<client::Msg>), SftpError> {
        let handle = self.log_in().await?;
        let lost = |error: russh::Error| self.lost(error);
        let mut channel = handle.channel_open_session().await.map_err(lost)?;
        channel.request_subsystem(true, "sftp").await.map_err(lost)?;

        loop {
            match channel.wait().await {
                Some(ChannelMsg::Success) => break,
                Some(ChannelMsg::Failure) => {
                    let why = format!(
                        "the SSH server of connection `{}` does not allow SFTP for user {}",
                        self.name, self.user
                    );
                    return Err(SftpError::Fatal(Error::new(Kind::AccessDenied, why)));
                }
                Some(_) => {}
                None => return Err(self.lost("the server closed the connection")),
            }
        }

        Ok((Link { handle, runtime: self.runtime.handle().clone() }, channel.into_stream()))
    }

    async fn log_in(&self) -> Result<Handle<HostKeyVerifier>, SftpError> {
        let mut handle = match self.connect(Preferred::DEFAULT.key).await {
            // A server with several host keys presents only the type that the client prefers. The configured
            // fingerprint may belong to its RSA key, so try that type too.
            Err(ConnectError::HostKey(fingerprint)) if self.host_keys.is_some() => {
                let rsa = [HashAlg::Sha512, HashAlg::Sha256].map(|hash| Algorithm::Rsa { hash: Some(hash) });
                self.connect(rsa.to_vec().into()).await.map_err(|_| ConnectError::HostKey(fingerprint))
            }
            connected => connected,
        }
        .map_err(|error| self.connect_error(error))?;

        match self.authenticate(&mut handle).await {
            Ok(true) => {
                self.auth_disconnects.store(0, Relaxed);
                Ok(handle)
            }
            // A disconnect here may be a network failure or the server's way of refusing the login. Assume
            // the former at first, and the latter if it keeps happening.
            Err(error) if self.auth_disconnects.fetch_add(1, Relaxed) + 1 < MAX_AUTH_DISCONNECTS => {
                Err(self.lost(error))
            }
            rejected => {
                let what = match self.secret {
                    Secret::Password(_) => "password",
                    Secret::Key(_) => "private key",
                };
                let hint = rejected.err().map(|error| format!(" ({error})")).unwrap_or_default();
                let why = format!(
                    "{} rejected user {} with this {what}{hint}; update it with `berth connection \
                     set {}`",
                    self.address, self.user, self.name
                );
                Err(SftpError::Fatal(Error::new(Kind::AccessDenied, why)))
            }
        }
    }

    async fn connect(
        &self,
        keys: Cow<'static, [Algorithm]>,
    ) -> Result<Handle<HostKeyVerifier>, ConnectError> {
        // Ciphers in order of preference. The first is the fastest on most hosts.
        let ciphers = [
            cipher::AES_256_GCM,
            cipher::CHACHA20_POLY1305,
            cipher::AES_256_CTR,
            cipher::AES_192_CTR,
            cipher::AES_128_CTR,
        ];
        let preferred = Preferred { key: keys, cipher: ciphers.to_vec().into(), ..Preferred::DEFAULT };
        let mut config = client::Config::default();
        config.preferred = preferred;
        config.window_size = WINDOW;
        config.maximum_packet_size = MAX_PACKET_SIZE;
        config.keepalive_interval = Some(KEEPALIVE_INTERVAL);
        config.keepalive_max = KEEPALIVE_MAX;
        config.nodelay = true;

        client::connect(Arc::new(config), &self.address, HostKeyVerifier(self.host_keys.clone())).await
    }

    fn connect_error(&self, error: ConnectError) -> SftpError {
        let name = &self.name;
        let why = match error {
            ConnectError::HostKey(fingerprint) => {
                let what = match self.host_keys {
                    Some(_) => {
                        "which does not match the configured key: either the key has changed, or \
                         this is another host"
                    }
                    None => "and the connection has no host key configured",
                };
                format!(
                    "{} presented host key {fingerprint}, {what}. If it is correct, run `berth connection \
                     set {name} --kind sftp ... --host-key {fingerprint}`",
                    self.address
                )
            }
            ConnectError::Other(error @ russh::Error::NoCommonAlgo { .. }) => {
                format!("{} has no SSH algorithms in common with this client: {error}", self.address)
            }
            ConnectError::Other(error) => return self.lost(error),
        };
        SftpError::Fatal(Error::new(Kind::AccessDenied, why))
    }

    fn lost(&self, why: impl std::fmt::Display) -> SftpError {
        SftpError::Lost(format!("cannot reach {}: {why}", self.address))
    }

    async fn authenticate(&self, handle: &mut Handle<HostKeyVerifier>) -> Result<bool, russh::Error> {
        let password = match &self.secret {
            Secret::Key(key) => {
                let hash = if key.algorithm().is_rsa() {
                    handle.best_supported_rsa_hash().await?.unwrap_or(Some(HashAlg::Sha512))
                } else {
                    None
                };
                let key = PrivateKeyWithHashAlg::new(key.clone(), hash);
                return Ok(handle.authenticate_publickey(&self.user, key).await?.success());
            }
            Secret::Password(password) => password,
        };

        match handle.authenticate_password(&self.user, password).await? {
            AuthResult::Success => return Ok(true),
            AuthResult::Failure { remaining_methods: others, .. } => {
                // Some servers accept a password only through keyboard-interactive authentication.
                let needs_prompt = others.contains(&MethodKind::KeyboardInteractive)
                    && !others.contains(&MethodKind::Password);
                if !needs_prompt {
                    return Ok(false);
                }
            }
        }

        let mut challenge = handle.authenticate_keyboard_interactive_start(&self.user, None).await?;
        for _ in 0..MAX_PROMPT_ROUNDS {
            let Challenge::InfoRequest { prompts, .. } = challenge else { break };
            let responses = vec![password.clone(); prompts.len()];
            challenge = handle.authenticate_keyboard_interactive_respond(responses).await?;
        }
        Ok(matches!(challenge, Challenge::Success))
    }
}

fn private_key(name: &str, text: &str) -> Result<PrivateKey, Error> {
    let why = match decode_secret_key(text, None) {
        Ok(key) if matches!(key.algorithm(), Algorithm::Ed25519 | Algorithm::Rsa { .. }) => return Ok(key),
        Ok(key) => format!("its type is {}", key.algorithm()),
        Err(error) => error.to_string(),
    };

    let text = format!(
        "the private key of connection `{name}` is unusable ({why}); use an ed25519 or rsa key \
         without a passphrase"
    );
    Err(Error::new(Kind::AccessDenied, text))
}

/// Returns the endpoint as `host:port`, adding the default SSH port if it has none.
fn address(endpoint: &str) -> String {
    let has_port = endpoint.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']'))
    });

    if has_port {
        return endpoint.to_owned();
    }

    let is_bare_ipv6 = endpoint.contains(':') && !endpoint.starts_with('[');
    if is_bare_ipv6 { format!("[{endpoint}]:{DEFAULT_PORT}") } else { format!("{endpoint}:{DEFAULT_PORT}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_default_port() {
        let cases = [
            ("h", "h:22"),
            ("h:2", "h:2"),
            ("::1", "[::1]:22"),
            ("[::1]", "[::1]:22"),
            ("[::1]:2", "[::1]:2"),
        ];
        cases.into_iter().for_each(|(endpoint, whole)| assert_eq!(address(endpoint), whole));
    }

    #[test]
    fn rejects_invalid_key_without_leaking_it() {
        let connection =
            Connection::parse("endpoint=h\naccount=u\n\n-----BEGIN OPENSSH PRIVATE KEY-----\nc2VjcmV0\n");
        let error = Ssh::new("c", &connection).unwrap_err();
        assert_eq!(error.kind, Kind::AccessDenied);
        assert!(!error.message.contains("c2VjcmV0"));
    }
}
