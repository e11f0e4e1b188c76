use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::transport::server::Connected;

use super::*;

/// Connects to a server with these keys. Returns who the server takes the client for; `None` if it does not let it in.
async fn greet(server: &Arc<Keys>, admits: Admits, dialer: &Dialer) -> Result<Option<Newcomer>, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut door = Box::pin(incoming(listener, Some(Arc::clone(server)), admits));
    let visitor = async {
        let mut visitor = timeout(Duration::from_secs(1), door.next()).await.ok()??.unwrap();
        visitor.write_all(b"hello").await.unwrap();
        visitor.shutdown().await.unwrap();
        Some(visitor.connect_info())
    };
    let client = async {
        let mut stream = dialer.connect(&address).await.map_err(|error| error.to_string())?;
        stream.write_all(b"PRI").await.map_err(|error| error.to_string())?;
        let mut text = String::new();
        Ok::<_, String>(stream.read_to_string(&mut text).await.map(|_| text).unwrap_or_default())
    };
    let (caller, text) = tokio::join!(visitor, client);
    if caller.is_some() {
        assert_eq!(text.as_deref(), Ok("hello"));
    }
    text.map(|_| caller)
}

fn node_of(server: &Keys, dir: &Path, name: &str) -> Keys {
    let (own, authority) = (OwnKey::create().unwrap(), server.signs().unwrap());
    let certificate = authority.sign(&Who::Node(name.into()), own.public(), SystemTime::now()).unwrap();
    let letter = Letter {
        authority: authority.certificate().to_vec(),
        certificate: certificate.to_vec(),
        secrets: None,
        statement: None,
    };
    Keys::keep(dir, &own, &letter).unwrap()
}

#[tokio::test]
async fn both_ends_know_each_other_and_only_those_of_the_same_authority() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Keys::found(&dir.path().join("a"), 1).unwrap());
    let node = node_of(&server, &dir.path().join("n"), "Rack-7.x");
    let agent = Dialer::trusting(node.fingerprint(), Some(&node)).unwrap();
    let stranger = Dialer::trusting(server.fingerprint(), None).unwrap();
    let peer = Dialer::trusting(server.fingerprint(), Some(&server)).unwrap();
    let everyone = Admits::Everyone;
    let who = async |admits: &Admits, dialer| {
        greet(&server, admits.clone(), dialer).await.unwrap().map(|caller| caller.who)
    };
    let is_node = Some(Who::Node("Rack-7.x".into()));
    assert_eq!(who(&everyone, &stranger).await, Some(None));
    assert_eq!(who(&everyone, &agent).await, Some(is_node.clone()));
    assert_eq!(who(&everyone, &peer).await, Some(Some(Who::Server(1))));
    assert_eq!(who(&everyone, &Dialer::Plain).await, Some(None), "it is the same machine");
    server.renew_server().unwrap();
    assert_eq!(who(&everyone, &agent).await, Some(is_node));
    for (plain, dialer, let_in) in [
        (false, &peer, true),
        (false, &agent, false),
        (false, &stranger, false),
        (false, &Dialer::Plain, false),
        (true, &Dialer::Plain, true),
        (true, &agent, false),
    ] {
        assert_eq!(
            who(&Admits::Servers { plain: Arc::new(plain.into()) }, dialer).await.is_some(),
            let_in,
            "{plain} {dialer:?}"
        );
    }

    let other = Arc::new(Keys::found(&dir.path().join("b"), 1).unwrap());
    assert!(greet(&other, everyone.clone(), &stranger).await.unwrap_err().contains("UnknownIssuer"));
    assert_eq!(
        greet(&other, everyone.clone(), &Dialer::trusting(other.fingerprint(), Some(&node)).unwrap()).await,
        Ok(None)
    );
    // A node has a certificate of the authority and is no server all the same.
    assert!(greet(&Arc::new(node), everyone, &stranger).await.is_err());
}

#[test]
fn what_crosses_no_wire_is_private_and_so_is_what_is_encrypted() {
    let is_private = |address: &str, encrypted| {
        Newcomer { address: address.parse().ok(), who: None, encrypted }.is_private()
    };
    assert!(!is_private("10.0.0.1:5", false) && !is_private("", false));
    assert!(is_private("10.0.0.1:5", true) && is_private("[::ffff:127.0.0.1]:5", false));
}

#[test]
fn keys_read_back_and_nobody_else_can_read_them() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("keys");
    assert!(Keys::open(&dir).unwrap().is_none());
    let made = Keys::found(&dir, 1).unwrap();
    let read = Keys::open(&dir).unwrap().unwrap();
    assert_eq!(read.fingerprint(), made.fingerprint());
    assert_eq!(read.for_secrets(), made.for_secrets());
    assert_eq!(read.fingerprint().to_string().parse(), Ok(read.fingerprint()));
    assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
    for file in fs::read_dir(&dir).unwrap() {
        assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert!(!read.is_old() && !read.has_ended() && read.who() == Some(Who::Server(1)));
    // Without its own certificate it is not taken for a new cluster, whose keys would replace the old ones.
    fs::remove_file(dir.join("own")).unwrap();
    assert!(Keys::open(&dir).unwrap().is_none());
    assert!(Keys::found(&dir, 1).is_err());
}

#[test]
fn a_certificate_says_when_it_ends_and_no_earlier_one_takes_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let server = Keys::found(&dir.path().join("s"), 1).unwrap();
    let node = node_of(&server, &dir.path().join("n"), "a");
    let own = OwnKey::create().unwrap();
    let sign = |now| server.signs().unwrap().sign(&Who::Node("a".into()), own.public(), now).unwrap();
    let day = Duration::from_secs(24 * 3600);
    assert!(node.renew(&own, &sign(SystemTime::now() - day)).is_err());
    node.renew(&own, &sign(SystemTime::now() + day)).unwrap();
    let again = Keys::open(&dir.path().join("n")).unwrap().unwrap();
    assert!(again.who() == Some(Who::Node("a".into())) && !again.is_old());
    let late = sign(SystemTime::now() - 100 * day);
    assert!(Who::end_of(&late).unwrap() < SystemTime::now());
}
