//! Tests of mutual TLS within a cluster, and of renewing certificates and rotating the CA.
//!
//! `Credentials::bootstrap(dir, 1)` creates a new CA and the certificate of server 1.
//! `dialer(fingerprint, credentials)` is a client that trusts the CA with that fingerprint. Certificates last
//! 90 days, and are due for renewal after 60.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_listener::{Limiter, Limits};
use futures_util::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tonic::transport::server::Connected;

use super::*;

/// Connects to a server with these credentials. Returns the peer that the server sees, or `None` if it
/// rejects the connection.
pub(crate) async fn connect(
    server: &Arc<Credentials>,
    policy: AcceptPolicy,
    dialer: &Dialer,
) -> Result<Option<PeerInfo>, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let limiter = Limiter::new("test", Limits::default());
    let mut connections = Box::pin(incoming(listener, Some(Arc::clone(server)), policy, limiter));

    let accepted = async {
        let mut accepted = timeout(Duration::from_secs(1), connections.next()).await.ok()??.unwrap();
        accepted.write_all(b"hello").await.unwrap();
        accepted.shutdown().await.unwrap();
        Some(accepted.connect_info())
    };

    let client = async {
        let mut stream = dialer.connect(&address).await.map_err(|error| error.to_string())?;
        stream.write_all(b"PRI").await.map_err(|error| error.to_string())?;
        let mut text = String::new();
        Ok::<_, String>(stream.read_to_string(&mut text).await.map(|_| text).unwrap_or_default())
    };

    let (caller, text) = tokio::join!(accepted, client);
    if caller.is_some() {
        assert_eq!(text.as_deref(), Ok("hello"));
    }
    text.map(|_| caller)
}

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Has a server's CA issue a certificate at the time `issued`.
fn issue(server: &Credentials, identity: &Identity, issued: SystemTime) -> (HostKey, CredentialBundle) {
    let key = HostKey::create().unwrap();
    let keyring = server.keyring();
    let request = CertificateRequest { identity, public_key: key.public_key(), claims: b"claims", issued };
    let certificate = keyring.signer().unwrap().sign(&request).unwrap();
    let keyring = if let Identity::Node(_) = identity { keyring.public() } else { Keyring::clone(&keyring) };
    (key, CredentialBundle { certificate, keyring, signed_epoch: None })
}

fn node_credentials(server: &Credentials, dir: &Path, name: &str) -> Credentials {
    let (key, bundle) = issue(server, &Identity::Node(name.into()), SystemTime::now());
    Credentials::install(dir, &key, &bundle).unwrap()
}

pub(crate) fn rotate_authority(server: &Credentials) {
    server.update_keyring(server.keyring().stage_authority().unwrap()).unwrap();
    server.update_keyring(server.keyring().activate_authority()).unwrap();
}

/// Returns the identity that a server sees in a client.
async fn identity_seen(server: &Arc<Credentials>, dialer: &Dialer) -> Option<Identity> {
    connect(server, AcceptPolicy::Everyone(ServerNames::default()), dialer)
        .await
        .unwrap()
        .unwrap()
        .identity()
        .cloned()
}

#[tokio::test]
async fn peers_authenticate_only_within_the_same_ca() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Credentials::bootstrap(&dir.path().join("a"), 1).unwrap());
    let node = node_credentials(&server, &dir.path().join("n"), "Rack-7.x");
    let agent = dialer(node.fingerprint(), Some(&node)).unwrap();
    let anonymous = dialer(server.fingerprint(), None).unwrap();
    let peer = dialer(server.fingerprint(), Some(&server)).unwrap();
    let everyone = AcceptPolicy::Everyone(ServerNames::default());
    let who = async |policy: &AcceptPolicy, dialer| {
        connect(&server, policy.clone(), dialer).await.unwrap().map(|caller| caller.identity().cloned())
    };

    // An open listener accepts everyone. `Some(None)` is an accepted client without an identity.
    let is_node = Some(Identity::Node("Rack-7.x".into()));
    assert_eq!(who(&everyone, &anonymous).await, Some(None));
    assert_eq!(who(&everyone, &agent).await, Some(is_node));
    assert_eq!(who(&everyone, &peer).await, Some(Some(Identity::Server(1))));
    assert_eq!(who(&everyone, &Dialer::Plain).await, Some(None), "plaintext is accepted");

    // A listener for servers. Columns: whether plaintext is enabled, the client, whether it is accepted.
    for (plain, dialer, allowed) in [
        (false, &peer, true),
        (false, &agent, false),
        (false, &anonymous, false),
        (false, &Dialer::Plain, false),
        (true, &Dialer::Plain, true),
        (true, &agent, false),
    ] {
        assert_eq!(
            who(&AcceptPolicy::Servers { plain: Arc::new(plain.into()) }, dialer).await.is_some(),
            allowed,
            "{plain} {dialer:?}"
        );
    }

    // Neither side trusts a certificate from another cluster's CA.
    let other = Arc::new(Credentials::bootstrap(&dir.path().join("b"), 1).unwrap());
    assert!(connect(&other, everyone.clone(), &anonymous).await.unwrap_err().contains("UnknownIssuer"));
    let foreign = dialer(other.fingerprint(), Some(&node)).unwrap();
    assert_eq!(identity_seen(&other, &foreign).await, None);
    // A node's certificate is signed by the CA but is not valid for a server.
    assert!(connect(&Arc::new(node), everyone, &anonymous).await.is_err());
}

#[tokio::test]
async fn new_peer_evicts_a_stalled_handshake() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Credentials::bootstrap(&dir.path().join("a"), 1).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let limiter = Limiter::new("test", Limits { unauthenticated: 4, ..Limits::default() });
    let peering = Peering { keys: Some(Arc::clone(&server)), limiter, ..Peering::default() };
    let mut connections =
        Box::pin(incoming(listener, Some(server), peering.accept_policy(), peering.limiter.clone()));

    // Take all four slots with clients that send nothing, or only the first byte of a TLS handshake.
    let mut stalled = Vec::new();
    for start in [&b""[..], b"\x16", b"", b"\x16"] {
        stalled.push(TcpStream::connect(&address).await.unwrap());
        stalled.last_mut().unwrap().write_all(start).await.unwrap();
    }
    let dialer = peering.dialer().unwrap();
    let (accepted, _client) = tokio::join!(connections.next(), dialer.connect(&address));
    assert!(accepted.unwrap().unwrap().connection().is_authenticated());
    assert_eq!(peering.limiter.dropped(), 1);
    assert!(stalled[0].read_u8().await.is_err());
}

#[test]
fn loopback_and_encrypted_connections_are_private() {
    let is_private = |address: &str, encrypted| {
        PeerInfo { address: address.parse().ok(), certificate: None, encrypted }.is_private()
    };
    assert!(!is_private("10.0.0.1:5", false) && !is_private("", false));
    assert!(is_private("10.0.0.1:5", true) && is_private("[::ffff:127.0.0.1]:5", false));
}

#[test]
fn credentials_round_trip_with_private_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("keys");
    assert!(Credentials::open(&dir).unwrap().is_none());

    let created = Credentials::bootstrap(&dir, 1).unwrap();
    let read = Credentials::open(&dir).unwrap().unwrap();
    assert_eq!(read.fingerprint(), created.fingerprint());
    assert_eq!(read.keyring(), created.keyring());
    assert_eq!(read.fingerprint().to_string().parse(), Ok(read.fingerprint()));

    assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
    for file in fs::read_dir(&dir).unwrap() {
        assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    assert_eq!(read.certificate().identity, Identity::Server(1));
    assert!(!read.renew_server().unwrap());
    assert!(Credentials::bootstrap(&dir, 1).is_err(), "it would overwrite the cluster's keys");
}

#[test]
fn mixed_marker_is_stored_before_the_credentials() {
    let dir = tempfile::tempdir().unwrap();
    // A directory in the marker's place makes its write fail.
    let marker = dir.path().join("mixed");
    fs::create_dir(&marker).unwrap();
    assert!(Credentials::bootstrap_mixed(dir.path(), 1).is_err());
    assert!(Credentials::open(dir.path()).unwrap().is_none());

    fs::remove_dir(&marker).unwrap();
    assert!(Credentials::bootstrap_mixed(dir.path(), 1).unwrap().is_mixed().unwrap());
}

#[test]
fn stale_mixed_marker_does_not_weaken_new_credentials() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("mixed"), "").unwrap();
    let keys = Credentials::bootstrap(dir.path(), 1).unwrap();
    assert!(!keys.is_mixed().unwrap());

    // A refused bootstrap must not leave a marker next to the existing credentials.
    assert!(Credentials::bootstrap_mixed(dir.path(), 1).is_err());
    assert!(!keys.is_mixed().unwrap());
}

#[test]
fn agents_get_no_private_keys() {
    let dir = tempfile::tempdir().unwrap();
    let server = Credentials::bootstrap(dir.path(), 1).unwrap();
    rotate_authority(&server);
    let keyring = server.keyring();
    let public = server.keyring().public();
    assert!(public.signer().is_none() && public.secrets_keys().next().is_none());
    assert_eq!((keyring.trusted().count(), public.trusted().count()), (2, 1));
}

#[test]
fn server_reissues_certificate_that_is_not_yet_valid_or_about_to_expire() {
    let dir = tempfile::tempdir().unwrap();
    let first = Credentials::bootstrap(dir.path(), 1).unwrap();
    let now = SystemTime::now();
    for (issued, is_due) in [(now + 365 * DAY, true), (now - 61 * DAY, true), (now - 59 * DAY, false)] {
        let (key, bundle) = issue(&first, &Identity::Server(1), issued);
        let server = Credentials::install(dir.path(), &key, &bundle).unwrap();
        assert_eq!(server.renew_server().unwrap(), is_due);
        let certificate = Credentials::open(dir.path()).unwrap().unwrap().certificate();
        assert!(!server.keyring().is_due_for_renewal(&certificate, SystemTime::now()));
    }
}

#[test]
fn node_rejects_renewal_from_a_clock_that_is_far_behind() {
    let dir = tempfile::tempdir().unwrap();
    let server = Credentials::bootstrap(&dir.path().join("s"), 1).unwrap();
    let node = node_credentials(&server, &dir.path().join("n"), "a");
    let renew = |issued| {
        let (key, bundle) = issue(&server, &Identity::Node("a".into()), issued);
        node.renew_node(&key, &bundle)
    };
    assert!(matches!(renew(SystemTime::now() - 100 * DAY), Err(Error::ExpiresSoon)));
    renew(SystemTime::now() - DAY).unwrap();
    let reopened = Credentials::open(node.dir()).unwrap().unwrap().certificate();
    assert_eq!((&reopened, &reopened.claims[..]), (&node.certificate(), &b"claims"[..]));
}

#[tokio::test]
async fn expired_server_certificate_identifies_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Credentials::bootstrap(&dir.path().join("s"), 1).unwrap());
    let (key, bundle) = issue(&server, &Identity::Server(2), SystemTime::now() - 91 * DAY);
    let peer = Credentials::install(&dir.path().join("p"), &key, &bundle).unwrap();
    assert_eq!(identity_seen(&server, &dialer(peer.fingerprint(), Some(&peer)).unwrap()).await, None);
}

#[tokio::test]
async fn rotation_keeps_pinned_clients_and_retirement_locks_out_the_old_ca() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Credentials::bootstrap(&dir.path().join("s"), 1).unwrap());
    let stolen = Arc::new(Credentials::open(server.dir()).unwrap().unwrap());
    let node = node_credentials(&server, &dir.path().join("n"), "a");
    let pinned = dialer(server.fingerprint(), None).unwrap();
    let agent = dialer(server.fingerprint(), Some(&node)).unwrap();
    let thief = dialer(server.fingerprint(), Some(&stolen)).unwrap();

    // Clients that know only the first CA keep working for the supported maximum of four rotations.
    for _ in 0..4 {
        rotate_authority(&server);
        assert_eq!(identity_seen(&server, &pinned).await, None);
        assert_eq!(identity_seen(&server, &agent).await, Some(Identity::Node("a".into())));
    }

    // The node renews its certificate, and then the old CAs are retired.
    assert!(server.keyring().is_due_for_renewal(&node.certificate(), SystemTime::now()));
    let (key, bundle) = issue(&server, &Identity::Node("a".into()), SystemTime::now());
    node.renew_node(&key, &bundle).unwrap();
    server.update_keyring(server.keyring().retire_authorities()).unwrap();

    // The stolen copy of the old keys is now useless, both as a client and as a server.
    assert_eq!(identity_seen(&server, &agent).await, Some(Identity::Node("a".into())));
    assert_eq!(identity_seen(&server, &thief).await, None);
    assert!(
        connect(&stolen, AcceptPolicy::Everyone(ServerNames::default()), &agent).await.is_err(),
        "the agent accepts an impostor"
    );
}
