//! Connections to SSH servers. The library for them is asynchronous; nothing outside this file is.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use russh::client::{self, AuthResult, Handle, KeyboardInteractiveAuthResponse as Asked};
use russh::keys::{
    Algorithm, HashAlg, PrivateKey, PrivateKeyWithHashAlg, PublicKeyOrCertificate, decode_secret_key,
};
use russh::{ChannelMsg, Disconnect, MethodKind, Preferred, cipher};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::error::SftpError;
use crate::error::{Error, Kind};
use crate::spec::Connection;

const PORT: u16 = 22;
const CONNECT_MAX: Duration = Duration::from_secs(30);
/// How long a server may say nothing before it is asked whether it is there, and how often it is asked.
const SILENCE_MAX: Duration = Duration::from_secs(15);
const ASKED_MAX: usize = 3;
/// How many bytes of answers may be on their way.
const WINDOW: u32 = 16 << 20;
/// The longest packet that the library takes.
const PACKET_MAX: u32 = 65_535;
/// So many packets wait to be sent. Then those who send wait.
const QUEUE: usize = 16;
/// How often a server may hang up when it gets a key, before that is taken for a refusal.
const HANG_UPS_MAX: u32 = 3;
/// How often a server may ask for more than a password.
const QUESTIONS_MAX: u32 = 3;

/// Where a server is, and how to get in.
#[derive(Debug)]
pub(super) struct Ssh {
    runtime: Runtime,
    /// The name of the connection.
    name: String,
    address: String,
    user: String,
    /// Fingerprints of keys that the server may have.
    host_keys: Option<String>,
    secret: Secret,
    hang_ups: AtomicU32,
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

/// Looks at the key of the server.
struct Guard(Option<String>);

#[derive(Debug)]
enum Refusal {
    /// The server has another key than it should have: its fingerprint.
    HostKey(String),
    Other(russh::Error),
}

impl From<russh::Error> for Refusal {
    fn from(error: russh::Error) -> Refusal {
        Refusal::Other(error)
    }
}

impl client::Handler for Guard {
    type Error = Refusal;

    async fn check_server_key(&mut self, key: &PublicKeyOrCertificate) -> Result<bool, Refusal> {
        let PublicKeyOrCertificate::PublicKey { key, .. } = key else { return Ok(false) };
        let shown = key.fingerprint(HashAlg::Sha256).to_string();
        let is_known = self.0.iter().flat_map(|known| known.split_whitespace()).any(|known| known == shown);
        if is_known { Ok(true) } else { Err(Refusal::HostKey(shown)) }
    }
}

impl Ssh {
    pub(super) fn new(name: &str, connection: &Connection) -> Result<Ssh, Error> {
        let secret = match connection.key.as_str() {
            "" => return Err(Error::invalid(format!("the connection `{name}` has no password and no key"))),
            key if key.starts_with("-----BEGIN") => Secret::Key(Arc::new(private_key(name, key)?)),
            password => Secret::Password(password.to_owned()),
        };
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
        Ok(Ssh {
            runtime: runtime.map_err(|error| Error::of_disk("start threads for SSH", &error))?,
            name: name.to_owned(),
            address: address(connection.need("endpoint")?),
            user: connection.need("account")?.to_owned(),
            host_keys: connection.get("host_key").map(str::to_owned),
            secret,
            hang_ups: AtomicU32::new(0),
        })
    }

    /// For messages.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Connects to the file service. `take` gets what it says, and is dropped when the connection is lost. What is sent into the
    /// queue goes to the service.
    pub(super) fn open(
        &self,
        take: impl FnMut(&[u8]) + Send + 'static,
    ) -> Result<mpsc::Sender<Vec<u8>>, SftpError> {
        self.runtime.block_on(async {
            let opened = timeout(CONNECT_MAX, self.service(take)).await;
            opened.unwrap_or_else(|_| Err(self.lost("it does not answer")))
        })
    }

    async fn service(
        &self,
        mut take: impl FnMut(&[u8]) + Send + 'static,
    ) -> Result<mpsc::Sender<Vec<u8>>, SftpError> {
        let handle = self.log_in().await?;
        let lost = |error: russh::Error| self.lost(error);
        let channel = handle.channel_open_session().await.map_err(lost)?;
        let (mut answers, requests) = channel.split();
        requests.request_subsystem(true, "sftp").await.map_err(lost)?;
        loop {
            match answers.wait().await {
                Some(ChannelMsg::Success) => break,
                Some(ChannelMsg::Failure) => {
                    let why = format!("the server of `{}` does not offer SFTP to {}", self.name, self.user);
                    return Err(SftpError::Fatal(Error::new(Kind::Access, why)));
                }
                Some(_) => {}
                None => return Err(self.lost("it hangs up")),
            }
        }
        let (sender, mut queue) = mpsc::channel::<Vec<u8>>(QUEUE);
        let reader = self.runtime.spawn(async move {
            while let Some(message) = answers.wait().await {
                match message {
                    ChannelMsg::Data { data } => take(&data),
                    ChannelMsg::Eof | ChannelMsg::Close => break,
                    _ => {}
                }
            }
        });
        self.runtime.spawn(async move {
            let write = async {
                while let Some(packet) = queue.recv().await {
                    if requests.data_bytes(packet).await.is_err() {
                        break;
                    }
                }
            };
            // Who waits until the server can take more does not notice that it is gone.
            tokio::select! {
                _ = reader => {}
                () = write => {}
            }
            drop(queue);
            let _ = handle.disconnect(Disconnect::ByApplication, "", "").await;
        });
        Ok(sender)
    }

    async fn log_in(&self) -> Result<Handle<Guard>, SftpError> {
        let mut handle = match self.connect(Preferred::DEFAULT.key).await {
            // A server has several keys and shows that which is asked for first. The known one may be the other.
            Err(Refusal::HostKey(shown)) if self.host_keys.is_some() => {
                let rsa = [HashAlg::Sha512, HashAlg::Sha256].map(|hash| Algorithm::Rsa { hash: Some(hash) });
                self.connect(rsa.to_vec().into()).await.map_err(|_| Refusal::HostKey(shown))
            }
            connected => connected,
        }
        .map_err(|refusal| self.refused(refusal))?;
        match self.authenticate(&mut handle).await {
            Ok(true) => {
                self.hang_ups.store(0, Relaxed);
                Ok(handle)
            }
            Err(error) if self.hang_ups.fetch_add(1, Relaxed) + 1 < HANG_UPS_MAX => Err(self.lost(error)),
            refused => {
                let what = match self.secret {
                    Secret::Password(_) => "password",
                    Secret::Key(_) => "private key",
                };
                let hint = refused.err().map(|error| format!(" ({error})")).unwrap_or_default();
                let why = format!(
                    "{} does not let {} in with this {what}{hint}; `berth connection set {}` changes it",
                    self.address, self.user, self.name
                );
                Err(SftpError::Fatal(Error::new(Kind::Access, why)))
            }
        }
    }

    async fn connect(&self, keys: Cow<'static, [Algorithm]>) -> Result<Handle<Guard>, Refusal> {
        // The first one is the quickest on most machines.
        let ciphers = [
            cipher::AES_256_GCM,
            cipher::CHACHA20_POLY1305,
            cipher::AES_256_CTR,
            cipher::AES_192_CTR,
            cipher::AES_128_CTR,
        ];
        let preferred = Preferred { key: keys, cipher: ciphers.to_vec().into(), ..Preferred::DEFAULT };
        let config = client::Config {
            preferred,
            window_size: WINDOW,
            maximum_packet_size: PACKET_MAX,
            keepalive_interval: Some(SILENCE_MAX),
            keepalive_max: ASKED_MAX,
            nodelay: true,
            ..client::Config::default()
        };
        client::connect(Arc::new(config), &self.address, Guard(self.host_keys.clone())).await
    }

    fn refused(&self, refusal: Refusal) -> SftpError {
        let name = &self.name;
        let why = match refusal {
            Refusal::HostKey(shown) => {
                let what = match self.host_keys {
                    Some(_) => {
                        "which is not the known one: either it has a new key, or somebody else answers"
                    }
                    None => "and nobody has said yet that this is the right one",
                };
                format!(
                    "{} shows the key {shown}, {what}. If it is right: `berth connection set {name} --kind sftp ... --host-key {shown}`",
                    self.address
                )
            }
            Refusal::Other(error @ russh::Error::NoCommonAlgo { .. }) => {
                format!("{} speaks another dialect of SSH: {error}", self.address)
            }
            Refusal::Other(error) => return self.lost(error),
        };
        SftpError::Fatal(Error::new(Kind::Access, why))
    }

    fn lost(&self, why: impl std::fmt::Display) -> SftpError {
        SftpError::Lost(format!("{} cannot be reached: {why}", self.address))
    }

    async fn authenticate(&self, handle: &mut Handle<Guard>) -> Result<bool, russh::Error> {
        let password = match &self.secret {
            Secret::Key(key) => {
                let hash = match key.algorithm().is_rsa() {
                    true => handle.best_supported_rsa_hash().await?.unwrap_or(Some(HashAlg::Sha512)),
                    false => None,
                };
                let key = PrivateKeyWithHashAlg::new(key.clone(), hash);
                return Ok(handle.authenticate_publickey(&self.user, key).await?.success());
            }
            Secret::Password(password) => password,
        };
        match handle.authenticate_password(&self.user, password).await? {
            AuthResult::Success => return Ok(true),
            AuthResult::Failure { remaining_methods: others, .. } => {
                // Some servers take a password only as the answer to a question.
                if others.contains(&MethodKind::Password)
                    || !others.contains(&MethodKind::KeyboardInteractive)
                {
                    return Ok(false);
                }
            }
        }
        let mut asked = handle.authenticate_keyboard_interactive_start(&self.user, None).await?;
        for _ in 0..QUESTIONS_MAX {
            let Asked::InfoRequest { prompts, .. } = asked else { break };
            let answers = vec![password.clone(); prompts.len()];
            asked = handle.authenticate_keyboard_interactive_respond(answers).await?;
        }
        Ok(matches!(asked, Asked::Success))
    }
}

fn private_key(name: &str, text: &str) -> Result<PrivateKey, Error> {
    let why = match decode_secret_key(text, None) {
        Ok(key) if matches!(key.algorithm(), Algorithm::Ed25519 | Algorithm::Rsa { .. }) => return Ok(key),
        Ok(key) => format!("it is of the type {}", key.algorithm()),
        Err(error) => error.to_string(),
    };
    let text = format!(
        "the private key of the connection `{name}` cannot be used ({why}): it must be of the type ed25519 or rsa, and have no passphrase"
    );
    Err(Error::new(Kind::Access, text))
}

/// Adds the port if there is none.
fn address(endpoint: &str) -> String {
    let has_port = endpoint.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']'))
    });
    match has_port {
        true => endpoint.to_owned(),
        false if endpoint.contains(':') && !endpoint.starts_with('[') => format!("[{endpoint}]:{PORT}"),
        false => format!("{endpoint}:{PORT}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_port() {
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
    fn a_key_that_nobody_can_read_is_refused_without_a_word_of_it() {
        let connection =
            Connection::parse("endpoint=h\naccount=u\n\n-----BEGIN OPENSSH PRIVATE KEY-----\nc2VjcmV0\n");
        let fault = Ssh::new("c", &connection).unwrap_err();
        assert_eq!(fault.kind, Kind::Access);
        assert!(!fault.text.contains("c2VjcmV0"));
    }
}
