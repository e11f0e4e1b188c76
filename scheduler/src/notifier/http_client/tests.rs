//! The receivers are in this process.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::*;
use crate::notifier::test_tls::{AUTHORITY, acceptor};

const OK: &str = "HTTP/1.1 204 No Content\r\n\r\n";

fn letter(url: &Uri) -> HttpRequest<'_> {
    let headers = HeaderMap::from_iter([(http::header::COOKIE, HeaderValue::from_static("a=b"))]);
    HttpRequest { url, private: true, headers, body: b"the body".to_vec() }
}

/// Reads a request with the body of [`letter`], answers, and returns the request.
async fn receive(mut stream: impl AsyncRead + AsyncWrite + Unpin, answer: &str) -> String {
    let mut request = Vec::new();
    while !request.ends_with(b"the body") {
        assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0, "the request is whole");
    }
    stream.write_all(answer.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    String::from_utf8(request).unwrap()
}

/// Sends a request to a receiver with this answer. Returns the request too.
async fn send(answer: &str) -> (Result<(), Error>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: Uri = format!("http://{}/hook?a=b", listener.local_addr().unwrap()).parse().unwrap();
    let received = async { receive(listener.accept().await.unwrap().0, answer).await };
    let post = HttpClient::default();
    tokio::join!(post.send(letter(&url)), received)
}

#[tokio::test]
async fn a_receiver_confirms_with_a_status_of_success_and_with_nothing_else() {
    let (sent, request) = send(OK).await;
    sent.unwrap();
    let (head, body) = request.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("POST /hook?a=b HTTP/1.1\r\n") && body == "the body", "{request}");
    for part in ["\r\nhost: 127.0.0.1:", "\r\ncookie: a=b", "\r\ncontent-length: 8", "\r\nuser-agent: berth/"]
    {
        assert!(head.contains(part), "{part:?} in {head}");
    }

    let busy = "HTTP/1.1 429 Too Many Requests\r\nRetry-After: 7\r\nContent-Length: 9\r\n\r\nslow\ndown";
    let error = send(busy).await.0.unwrap_err();
    assert_eq!(error.to_string(), "the receiver answered `429 Too Many Requests`: slow down");
    assert!(matches!(error, Error::Refused { retry_after, .. } if retry_after.as_secs() == 7));
    let elsewhere = "HTTP/1.1 302 Found\r\nLocation: http://169.254.169.254/\r\n\r\n";
    assert!(matches!(send(elsewhere).await.0, Err(Error::Redirect(StatusCode::FOUND))));
    assert!(matches!(send("").await.0, Err(Error::Http(_))));
}

#[tokio::test]
async fn an_address_that_is_not_public_is_reached_only_if_the_channel_allows_it() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    for host in ["127.0.0.1", "localhost", "[::1]", "[::ffff:127.0.0.1]"] {
        let url: Uri = format!("http://{host}:{port}/").parse().unwrap();
        let sent = HttpClient::default().send(HttpRequest { private: false, ..letter(&url) }).await;
        assert!(matches!(sent, Err(Error::Address(address::Error::Private(_)))), "{host}: {sent:?}");
    }
}

#[tokio::test]
async fn a_secure_receiver_gets_the_request_only_if_an_authority_vouches_for_it() {
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_slice(AUTHORITY).unwrap()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: Uri = format!("https://localhost:{}/", listener.local_addr().unwrap().port()).parse().unwrap();
    let accept = async || {
        let (stream, _) = listener.accept().await.unwrap();
        acceptor().accept(stream).await
    };
    let received = async { receive(accept().await.unwrap(), OK).await };
    let post = HttpClient::trusting(trusted);
    let (sent, request) = tokio::join!(post.send(letter(&url)), received);
    sent.unwrap();
    assert!(request.ends_with("the body"));

    let strangers = HttpClient::trusting(RootCertStore::empty());
    let (sent, accepted) = tokio::join!(strangers.send(letter(&url)), accept());
    assert!(matches!(sent, Err(Error::Tls(_))) && accepted.is_err(), "{sent:?}");
}
