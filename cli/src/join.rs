//! Joins a new server or agent to a cluster, using a token from `berth operator join-token` or the list of servers.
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
//!
//! A server with a list instead of a token waits for the cluster to call it (`docs/design/replication.md`), and stores the same.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_agent::servers::save_servers;
use berth_client::api::Role;
use berth_client::internal::IssuedCertificate;
use berth_client::{Client, Config, Error, IdempotencyKey, JoinedServer};
use berth_daemon::datadir::DataDir;
use berth_daemon::listen;
use berth_durable::{create_private_dir, write_private_file};
use berth_proto::bearer;
use berth_raft::identity::ClusterId;
use berth_raft::node::INITIALIZED_MARKER;
use berth_scheduler::config::{FIRST_MEMBER, KEYS};
use berth_scheduler::formation::{self, Outcome};
use berth_scheduler::recovery::restore;
use berth_tls::{
    CredentialBundle, Credentials, Dialer, Fingerprint, HostKey, Identity, Keyring, SignedEpoch,
};
use berth_types::id::TokenHash;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::join_token::{JoinToken, check_role};
use crate::session::local_socket;

/// File that stores the hash of the join token that an agent last used, next to its certificate.
const JOINED_WITH: &str = "joined-with";
/// File that stores a server's cluster membership, in its data directory.
pub(crate) const MEMBER: &str = "member";
/// File that exists from the decision to found a cluster until its log has been created.
const FOUNDING: &str = "founding";
/// Staging directory for a server's credentials until they are complete.
const STAGING: &str = "unfinished";

impl JoinToken {
    /// Returns true if the token's servers are known to belong to another cluster than `keys`.
    async fn is_for_other_cluster(&self, keys: &Credentials) -> bool {
        let (_, authority) = bearer::split_token(&self.token);
        if authority.is_none_or(|ca| ca.parse().is_ok_and(|ca| keys.keyring().includes(ca))) {
            return false;
        }

        // The token may pin the servers' secret, or a CA from a rotation while the host was off. The servers'
        // certificates then still lead back to this host's CA.
        self.servers_lack(keys.fingerprint()).await
    }

    /// Returns true if the token's servers are known not to have the CA that it pins.
    async fn pins_unknown_ca(&self) -> bool {
        let Some(Ok(ca)) = bearer::split_token(&self.token).1.map(str::parse::<Fingerprint>) else {
            return false;
        };
        self.servers_lack(ca).await
    }

    /// Returns true if some server has a certificate from another CA than `ca`, and none from it. Servers that are down
    /// prove nothing.
    async fn servers_lack(&self, ca: Fingerprint) -> bool {
        let Ok(dialer) = berth_tls::dialer(ca, None) else { return false };
        let mut has_other_issuer = false;
        for server in &self.servers {
            match tokio::time::timeout(CONNECT_RETRY_TIMEOUT, dialer.connect(server)).await {
                Ok(Ok(_)) => return false,
                Ok(Err(error)) => has_other_issuer |= berth_tls::is_unknown_issuer(&error),
                Err(_) => {}
            }
        }
        has_other_issuer
    }

    /// Identifies the token regardless of what it pins.
    fn hash(&self) -> String {
        format!("{:032x}", TokenHash::of(bearer::split_token(&self.token).0).0)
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
    ) -> Result<T, Error> {
        let mut last = None;
        for server in &self.servers {
            let endpoints = vec![server.clone()];
            let config = Config { endpoints, refused_timeout: CONNECT_RETRY_TIMEOUT, ..config.clone() };
            match request(Client::connect(config)?).await {
                Err(error @ (Error::Conflict(_) | Error::Unreachable { .. } | Error::NoLeader { .. })) => {
                    last = Some(error)
                }
                response => return response,
            }
        }

        Err(last.expect("a join token lists at least one server"))
    }
}

/// How long to retry a server that refuses connections.
const CONNECT_RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts to join a cluster that has not formed yet.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause while the servers lack the token's CA. They may be about to get it, with a new secret.
const UNKNOWN_CA_RETRY_INTERVAL: Duration = Duration::from_secs(10);

fn invalid_token(text: &str) -> Failure {
    let prefix = berth_spec::truncate(text, 20);
    Failure::new(
        Exit::InvalidSpec,
        None,
        format!("invalid join token `{prefix}...`; use the output of `berth operator join-token`"),
    )
}

/// An agent's join token, with the servers to try in order.
pub(crate) struct AgentToken {
    join_token: JoinToken,
    /// Whether the token names no servers. It may then be older than the cluster, which the agent waits for.
    may_precede_cluster: bool,
}

impl AgentToken {
    /// Parses a join token, or a token alone. `servers` are the agent's, which precede the token's if they are not
    /// merely the default.
    pub(crate) fn parse(text: &str, servers: &[String], are_default: bool) -> Result<AgentToken, Failure> {
        let text = text.trim();
        let mut servers: Vec<String> =
            servers.iter().filter(|server| !server.starts_with(local_socket::SCHEME)).cloned().collect();

        let parsed = JoinToken::parse(text);
        let token = parsed.as_ref().map_or(text, |parsed| &parsed.token);
        check_role(token, Role::Node, "`agent.join` or `agent.join_file`")?;

        let Some(JoinToken { servers: own, token }) = parsed else {
            if !text.starts_with(bearer::PREFIX) {
                return Err(invalid_token(text));
            }
            if servers.is_empty() {
                return Err(
                    Failure::usage("cannot join: the token names no servers").help("set `agent.servers`")
                );
            }
            let join_token = JoinToken { servers, token: text.to_owned() };
            return Ok(AgentToken { join_token, may_precede_cluster: true });
        };

        if are_default {
            servers.clear();
        }
        for server in own {
            if !servers.contains(&server) {
                servers.push(server);
            }
        }
        Ok(AgentToken { join_token: JoinToken { servers, token }, may_precede_cluster: false })
    }
}

/// Rejects a join token from another cluster instead of silently ignoring it.
async fn check_cluster(dir: &Path, join_token: &JoinToken, keys: &Credentials) -> Result<(), Failure> {
    if join_token.is_for_other_cluster(keys).await {
        return Err(other_cluster(dir));
    }
    Ok(())
}

fn other_cluster(dir: &Path) -> Failure {
    let data_dir = dir.parent().unwrap_or(dir).display();
    Failure::new(Exit::QuotaOrConflict, None, format!("{data_dir} belongs to another cluster"))
        .help("to join this cluster, clear that directory or pass an empty one with --data-dir")
}

/// Loads an agent's credentials. Joins the cluster if the agent has none, if its certificate has expired or is
/// for another name, or if `join` is a token that it has not used yet.
///
/// Returns `None` if there are neither credentials nor a token. The agent then connects without TLS.
pub(crate) async fn agent(
    dir: &Path,
    node: &str,
    join: Option<&AgentToken>,
) -> Result<Option<Arc<Credentials>>, Failure> {
    let existing = Credentials::open(dir).map_err(credentials_error)?.map(Arc::new);
    let Some(join) = join else { return Ok(existing) };
    let Some(keys) = existing else { return join_as_node(dir, node, join, None).await };

    if keys.certificate().identity != Identity::Node(node.to_owned()) {
        check_cluster(dir, &join.join_token, &keys).await?;
        return join_as_node(dir, node, join, Some(keys)).await;
    }

    // A token that stays in a configuration file must not bring back a node that an operator has revoked.
    let is_used = match fs::read_to_string(dir.join(JOINED_WITH)) {
        Ok(hash) => hash == join.join_token.hash(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => {
            tracing::warn!(%error, "cannot read `{JOINED_WITH}`; assuming that the join token was already used");
            true
        }
    };
    if is_used && !keys.certificate().is_expired(SystemTime::now()) {
        return Ok(Some(keys));
    }
    check_cluster(dir, &join.join_token, &keys).await?;

    // A failed join must not keep the agent from starting: the current certificate may be valid, and the
    // tasks that are running on this node need their agent.
    match join_as_node(dir, node, join, Some(Arc::clone(&keys))).await {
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
/// The node also presents its `current` certificate, if that has its name. If the server finds it valid, it issues no
/// new one, and `current` is returned.
async fn join_as_node(
    dir: &Path,
    node: &str,
    join: &AgentToken,
    current: Option<Arc<Credentials>>,
) -> Result<Option<Arc<Credentials>>, Failure> {
    let join_token = &join.join_token;
    let key = HostKey::create().map_err(credentials_error)?;

    let mut config = join_token.config();
    let own =
        current.as_deref().filter(|keys| keys.certificate().identity == Identity::Node(node.to_owned()));
    if join.may_precede_cluster
        && let Some(keys) = current.as_deref()
    {
        // Such a token pins the servers' secret, which is trusted only for the first contact.
        config.dialer = Some(berth_tls::dialer(keys.fingerprint(), own)?);
    } else if let Some(keys) = own {
        config.dialer = Some(join_token.dialer(keys)?);
    }

    let waits = join.may_precede_cluster && current.is_none();
    tracing::info!(servers = join_token.servers.join(", "), "joining the cluster");
    while waits && join_token.pins_unknown_ca().await {
        tracing::warn!(
            "waiting for the cluster: the token is for another cluster, or the servers' secret was replaced; restart this \
             agent with a token from `berth operator join-token agent`"
        );
        tokio::time::sleep(UNKNOWN_CA_RETRY_INTERVAL).await;
    }

    let joined = loop {
        let request = async |client: Client| client.join_node(node, key.public_key()).await;
        match join_token.call_any(config.clone(), request).await {
            Err(error) if waits && error.is_retryable() => tracing::warn!(%error, "waiting for the cluster"),
            result => break result?,
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    };
    let issued = joined.issued.map(bundle).transpose()?;

    // The token's servers may have been down when `check_cluster` asked them.
    if let (Some(issued), Some(keys)) = (&issued, &current)
        && !issued.keyring.includes(keys.fingerprint())
    {
        return Err(other_cluster(dir));
    }

    // List the join token's servers first, since they are known to be reachable from here.
    let others = joined.servers.into_iter().filter(|server| !join_token.servers.contains(server));
    let servers: Vec<_> = join_token.servers.iter().cloned().chain(others).collect();
    save_servers(dir, &servers)?;

    let installed = issued.map(|bundle| Credentials::install(dir, &key, &bundle)).transpose();
    let installed = installed.map_err(credentials_error)?.map(Arc::new);
    write_private_file(&dir.join(JOINED_WITH), join_token.hash().as_bytes())?;
    Ok(installed.or(current))
}

/// What a server needs to wait for a cluster.
pub(crate) struct Waiting<'a> {
    pub(crate) formation: &'a formation::Config,
    pub(crate) peer_listen: SocketAddr,
    pub(crate) standby: bool,
    pub(crate) may_found: bool,
    /// Why nobody could sign in to a cluster that this server founded. It can still be invited into one.
    pub(crate) mismatch: Option<Failure>,
}

/// Loads the membership of a server that has a list of peers. If it has no state, waits until it founds a cluster or is
/// invited into one.
///
/// Returns `None` if the server has state from a restore, or from founding a cluster alone.
pub(crate) async fn listed_server(
    data_dir: &Path,
    waiting: Waiting<'_>,
) -> Result<Option<JoinedServer>, Failure> {
    let dir = &data_dir.join(KEYS);
    let saved = read_member(data_dir)?;
    restore::check_finished(data_dir)?;

    // A founder that has lost its log would otherwise start an empty one under the identity of the real cluster.
    let is_founder = saved.as_ref().is_some_and(|member| member.id == FIRST_MEMBER);
    if is_founder
        && !berth_durable::exists(data_dir.join(INITIALIZED_MARKER))?
        && !berth_durable::exists(data_dir.join(FOUNDING))?
    {
        let message = format!("cannot start the server: {} has lost its log", data_dir.display());
        return Err(Failure::other(message).help("move the directory aside, and keep it for its keys"));
    }
    if restore::has_state(data_dir)? {
        return Ok(saved);
    }

    let _lock = DataDir::open(data_dir)
        .map_err(|error| Failure::other(format!("cannot start the server: {error}")))?;
    if Credentials::open(dir).map_err(credentials_error)?.is_some() {
        // These may be the only copy of a cluster's keys, put here for a restore.
        let message = format!("cannot start the server: {} has keys, but no log", data_dir.display());
        let remedy = "restore a backup with `berth operator snapshot restore`, or move the directory aside";
        return saved.map(Some).ok_or_else(|| Failure::other(message).help(remedy));
    }

    // A membership without a log or keys is from a first start that was interrupted before the server could vote, so it
    // is safe to forget.
    let Waiting { formation, peer_listen, standby, may_found, mismatch } = waiting;
    let bound = listen::bind("members", peer_listen, formation.insecure || formation.secret.is_some()).await;
    let (listener, _) = bound.map_err(|error| Failure::other(format!("cannot start the server: {error}")))?;

    let random = || u128::from_be_bytes(IdempotencyKey::random().bytes());
    let process = u64::try_from(random() >> 64).expect("the upper half fits");
    let invitation = match formation::wait(formation, listener, process, standby, may_found).await {
        Outcome::Invited(invitation) => invitation,
        Outcome::Found => {
            if let Some(mismatch) = mismatch {
                return Err(mismatch);
            }

            tracing::info!("founding a cluster, because all listed servers are new");
            let members = vec![(FIRST_MEMBER, formation.peers[0].clone())];
            let member =
                JoinedServer { cluster_id: ClusterId(random()).to_string(), id: FIRST_MEMBER, members };
            write_private_file(&data_dir.join(FOUNDING), &[])?;
            write_member(data_dir, &member)?;
            return Ok(Some(member));
        }
    };

    tracing::info!(member = invitation.id, "joining the cluster");
    let members = invitation.members.into_iter().collect();
    let member = JoinedServer { cluster_id: invitation.cluster, id: invitation.id, members };
    write_member(data_dir, &member)?;
    if !invitation.keyring.is_empty() {
        let signed_epoch = SignedEpoch::parse(&invitation.signed_epoch);
        Credentials::install_keyring(dir, member.id, decode_keyring(&invitation.keyring)?, signed_epoch)
            .map_err(credentials_error)?;
    }
    Ok(Some(member))
}

/// Loads a server's cluster membership. On first start, joins the cluster using the `join` token. `address`
/// is the server's peer address. A server that was already a member before the cluster enabled TLS only obtains
/// credentials.
///
/// Returns `None` if the server has founded or restored its cluster alone, or is about to.
pub(crate) async fn server(
    data_dir: &Path,
    address: &str,
    standby: bool,
    join: Option<&str>,
) -> Result<Option<JoinedServer>, Failure> {
    let join_token =
        join.map(|text| JoinToken::parse(text).ok_or_else(|| invalid_token(text))).transpose()?;
    let dir = &data_dir.join(KEYS);
    let existing_keys = Credentials::open(dir).map_err(credentials_error)?;
    if let (Some(keys), Some(join_token)) = (&existing_keys, &join_token) {
        check_cluster(dir, join_token, keys).await?;
    }

    let marker = data_dir.join(INITIALIZED_MARKER);
    let was_member = berth_durable::exists(&marker).map_err(|error| {
        Failure::other(format!("cannot start the server: cannot read {}: {error}", marker.display()))
    })?;
    let saved = read_member(data_dir)?;
    if existing_keys.is_some() && (saved.is_some() || was_member) {
        return Ok(saved);
    }

    let Some(join_token) = join_token else {
        if saved.is_none() || was_member {
            return Ok(saved);
        }

        // Continuing without a token would bootstrap a separate cluster.
        let message = "this server was interrupted while joining its cluster";
        return Err(Failure::new(Exit::InvalidSpec, None, message)
            .help("restart it with a token from `berth operator join-token server`"));
    };

    // Create the data directory first, so that it gets mode 0700. The keys' own directory is created
    // only once there is a certificate, because its presence means that the server uses TLS.
    create_private_dir(data_dir).map_err(|error| Failure::cannot_write(data_dir, &error))?;

    let existing_id = saved.as_ref().map(|member| member.id).or(was_member.then_some(FIRST_MEMBER));
    let key_pair = HostKey::create().map_err(credentials_error)?;
    let (mut credentials, member) = join_token
        .call_any(join_token.config(), async |client| {
            let (issued, member) =
                client.join_server(address, existing_id, standby, key_pair.public_key()).await?;
            let signed_epoch = client.config().epoch.text().as_deref().and_then(SignedEpoch::parse);
            Ok((CredentialBundle { signed_epoch, ..bundle(issued)? }, member))
        })
        .await?;

    // Only a cluster that was restored from a backup sends a signed epoch.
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
        write_member(data_dir, &member)?;
        Credentials::install(dir, &key_pair, &credentials).map_err(credentials_error)?;
    }
    fs::remove_dir_all(&staging)?;

    if was_member {
        return Ok(saved);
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

/// Reads the membership that an earlier join has saved, if any.
fn read_member(data_dir: &Path) -> Result<Option<JoinedServer>, Failure> {
    let path = data_dir.join(MEMBER);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::other(format!("cannot read {}: {error}", path.display()))),
    };

    let member =
        parse_member(&text).ok_or_else(|| Failure::other(format!("{} is corrupt", path.display())))?;
    Ok(Some(member))
}

fn write_member(data_dir: &Path, member: &JoinedServer) -> Result<(), Failure> {
    let path = data_dir.join(MEMBER);
    write_private_file(&path, format_member(member).as_bytes())
        .map_err(|error| Failure::cannot_write(&path, &error))
}

/// Records that a server has created its log, so that it never founds a cluster with this identity again.
pub(crate) fn finish_founding(data_dir: &Path) -> Result<(), Failure> {
    let path = data_dir.join(FOUNDING);
    berth_durable::if_exists(fs::remove_file(&path)).map_err(|error| Failure::cannot_write(&path, &error))?;
    Ok(())
}

/// Deletes the saved membership of a server that has no log.
pub(crate) fn forget_member(data_dir: &Path) -> Result<(), Failure> {
    let path = data_dir.join(MEMBER);
    berth_durable::if_exists(fs::remove_file(&path)).map_err(|error| Failure::cannot_write(&path, &error))?;
    Ok(())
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

        let joined = Box::pin(server(&data_dir, "127.0.0.1:2", false, Some(&truncated))).await;

        assert!(joined.is_err());
        assert_eq!(fs::metadata(&data_dir).unwrap().permissions().mode() & 0o777, 0o700);
        assert!(!data_dir.join(KEYS).exists());
    }

    #[test]
    fn agent_tries_configured_servers_first() {
        let configured = ["balancer:1".to_owned(), "unix:/run/berth.sock".to_owned(), "b:1".to_owned()];
        let servers = |text, are_default| {
            AgentToken::parse(text, &configured, are_default)
                .ok()
                .map(|token| token.join_token.servers.join(","))
        };

        assert_eq!(servers("a:1,b:1/berth_x.0a", false).as_deref(), Some("balancer:1,b:1,a:1"));
        assert_eq!(servers("a:1/berth_x.0a", true).as_deref(), Some("a:1"));
        assert_eq!(servers("berth_x.0a\n", true).as_deref(), Some("balancer:1,b:1"));
        assert_eq!(servers("x", false), None);

        // A token that allows more than joining must not stay on an agent's host.
        assert!(servers("a:1/berth_node_x.0a", true).is_some());
        for other_role in ["berth_operator_x.0a", "a:1/berth_server_x.0a"] {
            assert_eq!(servers(other_role, true), None);
        }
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
