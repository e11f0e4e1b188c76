//! Joins a new server or agent to a cluster, using a token from `berth operator join-token`.
//!
//! Both daemons call this module on every start, before they serve anything. A join token lists the servers'
//! addresses and holds a bearer token, which may include the fingerprint of the cluster's certificate
//! authority (CA). A new host creates a key pair, exchanges the token for a certificate, and stores both. On
//! later starts, the stored credentials are enough.
//!
//! A server also needs its Raft membership and the keys that the servers share, so it joins in three steps:
//!
//! 1. It presents the token, and receives a certificate and its member ID.
//! 2. It presents that certificate, and receives the shared keys.
//! 3. It stores the membership, and then the credentials. A membership without credentials therefore marks an
//!    interrupted join, which the next start repeats under the same member ID.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_agent::servers::save_servers;
use berth_client::internal::IssuedCertificate;
use berth_client::{Client, Config, Error, JoinedServer};
use berth_durable::{create_private_dir, write_private_file};
use berth_proto::bearer;
use berth_scheduler::config::KEYS;
use berth_tls::{CredentialBundle, Credentials, Dialer, HostKey, Identity, Keyring, SignedEpoch};
use berth_types::id::TokenHash;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::join_token::JoinToken;

/// File that stores the hash of the join token that an agent last used, next to its certificate.
const JOINED_WITH: &str = "joined-with";
/// File that stores a server's cluster membership, next to its certificate.
pub(crate) const MEMBER: &str = "member";
/// Staging directory for a server's credentials until they are complete.
const STAGING: &str = "unfinished";

impl JoinToken {
    /// Returns true if the token was issued by the cluster that `keys` belong to.
    async fn matches_cluster(&self, keys: &Credentials) -> bool {
        let (_, authority) = bearer::split_token(&self.token);
        if authority.is_none_or(|ca| ca.parse().is_ok_and(|ca| keys.keyring().includes(ca))) {
            return true;
        }

        // The token names a CA that this host does not know. It may be the same cluster nevertheless, if the
        // CA was rotated while the host was off. In that case, the servers' certificate chain leads back to
        // the old CA, so test whether a TLS handshake succeeds while trusting only that one.
        let Ok(dialer) = berth_tls::dialer(keys.fingerprint(), None) else { return false };
        for server in &self.servers {
            if let Ok(Ok(_)) = tokio::time::timeout(CONNECT_RETRY_TIMEOUT, dialer.connect(server)).await {
                return true;
            }
        }
        false
    }

    fn hash(&self) -> String {
        format!("{:032x}", TokenHash::of(&self.token).0)
    }

    /// Returns a client configuration that authenticates with the token.
    fn config(&self) -> Config {
        Config::new(&self.servers).token(&self.token)
    }

    /// Returns a dialer that presents `keys`. It trusts the token's CA, which may be newer than theirs.
    fn dialer(&self, keys: &Credentials) -> Result<Dialer, Failure> {
        let ca = match bearer::split_token(&self.token).1 {
            Some(fingerprint) => fingerprint.parse().map_err(|_| invalid_token(&self.text()))?,
            None => keys.fingerprint(),
        };
        Ok(berth_tls::dialer(ca, Some(keys))?)
    }

    /// Tries each server in turn, because some may not have TLS certificates yet.
    async fn call_any<T>(
        &self,
        config: Config,
        request: impl AsyncFn(Client) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        let mut last = None;
        for server in &self.servers {
            let endpoints = vec![server.clone()];
            let config = Config { endpoints, refused_timeout: CONNECT_RETRY_TIMEOUT, ..config.clone() };
            match request(Client::connect(config)?).await {
                Err(error @ (Error::Conflict(_) | Error::Unreachable { .. })) => last = Some(error),
                response => return Ok(response?),
            }
        }

        Err(last.expect("a join token lists at least one server").into())
    }
}

/// How long to retry a server that refuses connections.
const CONNECT_RETRY_TIMEOUT: Duration = Duration::from_secs(2);

fn invalid_token(text: &str) -> Failure {
    let prefix = berth_spec::truncate(text, 20);
    Failure::new(
        Exit::InvalidSpec,
        None,
        format!("invalid join token `{prefix}...`; use the output of `berth operator join-token`"),
    )
}

/// Rejects a join token from another cluster instead of silently ignoring it.
async fn check_cluster(dir: &Path, join: Option<&str>, keys: &Credentials) -> Result<(), Failure> {
    let Some(join_token) = join.and_then(JoinToken::parse) else { return Ok(()) };
    if join_token.matches_cluster(keys).await {
        return Ok(());
    }

    let data_dir = dir.parent().unwrap_or(dir).display();
    Err(Failure::new(Exit::QuotaOrConflict, None, format!("{data_dir} belongs to another cluster"))
        .help("to join this cluster, clear that directory or pass an empty one with --data-dir"))
}

/// Loads an agent's credentials. Joins the cluster if the agent has none, if its certificate has expired or is
/// for another name, or if `join` is a token that it has not used yet.
///
/// Returns `None` if there are neither credentials nor a token. The agent then connects without TLS.
pub(crate) async fn agent(
    dir: &Path,
    node: &str,
    join: Option<&str>,
) -> Result<Option<Arc<Credentials>>, Failure> {
    let existing = Credentials::open(dir).map_err(credentials_error)?.map(Arc::new);
    let Some(join) = join else { return Ok(existing) };
    let join_token = JoinToken::parse(join).ok_or_else(|| invalid_token(join))?;
    if let Some(keys) = &existing {
        check_cluster(dir, Some(join), keys).await?;
    }

    let Some(keys) = existing.filter(|keys| keys.certificate().identity == Identity::Node(node.to_owned()))
    else {
        return join_as_node(dir, node, &join_token, None).await;
    };

    // A token that stays in a configuration file must not bring back a node that an operator has revoked.
    let is_used = match fs::read_to_string(dir.join(JOINED_WITH)) {
        Ok(hash) => hash == join_token.hash(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => {
            tracing::warn!(%error, "cannot read `{JOINED_WITH}`; assuming that the join token was already used");
            true
        }
    };
    if is_used && !keys.certificate().is_expired(SystemTime::now()) {
        return Ok(Some(keys));
    }

    // A failed join must not keep the agent from starting: the current certificate may be valid, and the
    // tasks that are running on this node need their agent.
    match join_as_node(dir, node, &join_token, Some(Arc::clone(&keys))).await {
        Ok(joined) => Ok(joined),
        Err(failure) => {
            tracing::warn!(
                reason = failure.summary(),
                "cannot use the join token; keeping the current certificate"
            );
            Ok(Some(keys))
        }
    }
}

/// Requests a certificate for the node, and returns the credentials to use from now on.
///
/// The node also presents its `current` certificate, if any. If the server finds it valid, it issues no new
/// one, and `current` is returned.
async fn join_as_node(
    dir: &Path,
    node: &str,
    join_token: &JoinToken,
    current: Option<Arc<Credentials>>,
) -> Result<Option<Arc<Credentials>>, Failure> {
    let key = HostKey::create().map_err(credentials_error)?;
    let dialer = current.as_deref().map(|keys| join_token.dialer(keys)).transpose()?;
    let config = Config { dialer, ..join_token.config() };
    let joined =
        join_token.call_any(config, async |client| client.join_node(node, key.public_key()).await).await?;
    let issued = joined.issued.map(bundle).transpose()?;

    // List the join token's servers first, since they are known to be reachable from here.
    let others = joined.servers.into_iter().filter(|server| !join_token.servers.contains(server));
    let servers: Vec<_> = join_token.servers.iter().cloned().chain(others).collect();
    save_servers(dir, &servers)?;

    let installed = issued.map(|bundle| Credentials::install(dir, &key, &bundle)).transpose();
    let installed = installed.map_err(credentials_error)?.map(Arc::new);
    write_private_file(&dir.join(JOINED_WITH), join_token.hash().as_bytes())?;
    Ok(installed.or(current))
}

/// Loads a server's cluster membership. On first start, joins the cluster using the `join` token. `address`
/// is the server's peer address. A server that was already a member before the cluster enabled TLS passes
/// `existing_id`, and only obtains credentials.
///
/// Returns `None` if the server did not get its membership through a join.
pub(crate) async fn server(
    data_dir: &Path,
    address: &str,
    existing_id: Option<u64>,
    standby: bool,
    join: Option<&str>,
) -> Result<Option<JoinedServer>, Failure> {
    let dir = &data_dir.join(KEYS);
    let existing_keys = Credentials::open(dir).map_err(credentials_error)?;
    if let Some(keys) = &existing_keys {
        check_cluster(dir, join, keys).await?;
    }

    let has_keys = existing_keys.is_some();
    let saved = read_member(dir)?;
    if has_keys && (saved.is_some() || existing_id.is_some()) {
        return Ok(saved);
    }

    let Some(join_token) = join.and_then(JoinToken::parse) else {
        if saved.is_none() {
            return Ok(None);
        }

        // Continuing without a token would bootstrap a separate cluster.
        let message = "this server was interrupted while joining its cluster";
        return Err(Failure::new(Exit::InvalidSpec, None, message)
            .help("restart it with a token from `berth operator join-token server`"));
    };

    // Create the data directory first, so that it gets mode 0700. The keys' own directory is created
    // only once there is a certificate, because its presence means that the server uses TLS.
    create_private_dir(data_dir).map_err(|error| Failure::cannot_write(data_dir, &error))?;

    let existing_id = existing_id.or(saved.as_ref().map(|member| member.id));
    let key_pair = HostKey::create().map_err(credentials_error)?;
    let (mut credentials, member) = join_token
        .call_any(join_token.config(), async |client| {
            let (issued, member) =
                client.join_server(address, existing_id, standby, key_pair.public_key()).await?;
            let signed_epoch = client.config().epoch.text().as_deref().and_then(SignedEpoch::parse);
            Ok((CredentialBundle { signed_epoch, ..bundle(issued)? }, member))
        })
        .await?;

    // `was_member` identifies a server from before TLS: it has an ID, but not from an earlier join. Only a
    // cluster that was restored from a backup sends a signed epoch.
    let was_member = existing_id.is_some() && saved.is_none();
    if was_member && credentials.signed_epoch.is_some() {
        return Err(Failure::new(
            Exit::QuotaOrConflict,
            None,
            "this server's state predates the cluster's restore from backup",
        )
        .help("move its data directory aside and join again"));
    }

    // The new certificate authenticates this server as a member, which lets it fetch the servers' shared
    // keys.
    create_private_dir(dir).map_err(|error| Failure::cannot_write(dir, &error))?;
    let staging = dir.join(STAGING);
    let keys = Credentials::install(&staging, &key_pair, &credentials).map_err(credentials_error)?;
    let dialer = berth_tls::dialer(keys.fingerprint(), Some(&keys))?;
    let as_member = Config { dialer: Some(dialer), ..Config::new(&join_token.servers) };
    let keyring = join_token.call_any(as_member, async |client| client.server_keys().await).await?;
    credentials.keyring = decode_keyring(&keyring)?;

    if was_member {
        // The cluster is switching to TLS, so the other servers may not have certificates yet.
        Credentials::install_mixed(dir, &key_pair, &credentials).map_err(credentials_error)?;
    } else {
        // Write the credentials last: once they exist, the server starts without a join token.
        write_private_file(&dir.join(MEMBER), format_member(&member).as_bytes())?;
        Credentials::install(dir, &key_pair, &credentials).map_err(credentials_error)?;
    }
    fs::remove_dir_all(&staging)?;

    if was_member {
        return Ok(None);
    }
    Ok(Some(member))
}

fn bundle(issued: IssuedCertificate) -> Result<CredentialBundle, Error> {
    let certificate = issued.certificate.to_vec();
    let keyring = decode_keyring(&issued.keyring)?;
    Ok(CredentialBundle { certificate, keyring, signed_epoch: None })
}

fn decode_keyring(bytes: &[u8]) -> Result<Keyring, Error> {
    Keyring::decode(bytes).map_err(|_| Error::Malformed { what: "the keyring" })
}

/// Reads the membership that an earlier join has saved in `dir`, if any.
fn read_member(dir: &Path) -> Result<Option<JoinedServer>, Failure> {
    let path = dir.join(MEMBER);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::other(format!("cannot read {}: {error}", path.display()))),
    };

    let member =
        parse_member(&text).ok_or_else(|| Failure::other(format!("{} is corrupt", path.display())))?;
    Ok(Some(member))
}

/// Formats the `MEMBER` file: a line `MEMBER_ID CLUSTER_ID`, and then a line `ID ADDRESS` for each member.
fn format_member(member: &JoinedServer) -> String {
    let mut text = format!("{} {}\n", member.id, member.cluster_id);
    for (id, address) in &member.members {
        text.push_str(&format!("{id} {address}\n"));
    }
    text
}

fn parse_member(text: &str) -> Option<JoinedServer> {
    let mut lines = text.lines().map(|line| {
        let (id, rest) = line.split_once(' ')?;
        Some((id.parse().ok()?, rest.to_owned()))
    });

    let (id, cluster_id) = lines.next()??;
    Some(JoinedServer { id, cluster_id, members: lines.collect::<Option<_>>()? })
}

pub(crate) fn credentials_error(error: impl std::fmt::Display) -> Failure {
    Failure::other(format!("cannot use the TLS credentials: {error}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test]
    async fn joining_server_creates_a_private_directory_before_it_uses_the_token() {
        let home = tempfile::tempdir().unwrap();
        let data_dir = home.path().join("berth/server");
        let truncated = JoinToken { servers: vec!["127.0.0.1:1".into()], token: "berth_x.0a".into() }.text();

        let joined = Box::pin(server(&data_dir, "127.0.0.1:2", None, false, Some(&truncated))).await;

        assert!(joined.is_err());
        assert_eq!(fs::metadata(&data_dir).unwrap().permissions().mode() & 0o777, 0o700);
        assert!(!data_dir.join(KEYS).exists());
    }

    #[test]
    fn join_token_and_member_file_round_trip() {
        let join_token = JoinToken { servers: vec!["a:1".into(), "b:2".into()], token: "berth_x.0a".into() };
        assert!(JoinToken::parse(&join_token.text()) == Some(join_token));
        for invalid in ["", "a:1", "a/berth_x", "a:1/x", "7zq0"] {
            assert!(JoinToken::parse(invalid).is_none(), "{invalid}");
        }
        let member =
            JoinedServer { cluster_id: "7z".into(), id: 4, members: vec![(1, "10.0.0.1:7071".into())] };
        assert_eq!(parse_member(&format_member(&member)), Some(member));
        assert_eq!(parse_member("x"), None);
    }
}
