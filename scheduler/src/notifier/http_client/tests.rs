//! Tests against in-process receivers.

use http::HeaderValue;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::*;
use crate::notifier::test_tls::{CA_CERTIFICATE, acceptor};

const OK: &str = "HTTP/1.1 204 No Content\r\n\r\n";

fn test_request(url: &Uri) -> HttpRequest<'_> {
    let headers = HeaderMap::from_iter([(http::header::COOKIE, HeaderValue::from_static("a=b"))]);
    HttpRequest { url, private: true, headers, body: b"the body".to_vec() }
}

/// Reads a request up to the end of the [`test_request`] body, replies with `response`, and returns the
/// request.
async fn receive(mut stream: impl AsyncRead + AsyncWrite + Unpin, response: &str) -> String {
    let mut request = Vec::new();
    while !request.ends_with(b"the body") {
        assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0, "the request is complete");
    }

    // The client may leave before it has read everything.
    let _ = stream.write_all(response.as_bytes()).await;
    let _ = stream.shutdown().await;
    String::from_utf8(request).unwrap()
}

/// Sends a request to a receiver that replies with `response`. Also returns the received request.
async fn send(response: &str) -> (Result<(), Error>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: Uri = format!("http://{}/hook?a=b", listener.local_addr().unwrap()).parse().unwrap();
    let received = async { receive(listener.accept().await.unwrap().0, response).await };
    let client = HttpClient::default();
    tokio::join!(client.send(test_request(&url)), received)
}

#[tokio::test]
async fn only_success_status_confirms_delivery() {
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
    assert_eq!(error.to_string(), "the receiver returned `429 Too Many Requests`: slow down");
    assert!(matches!(error, Error::Status { retry_after, .. } if retry_after.as_secs() == 7));
    let redirect = "HTTP/1.1 302 Found\r\nLocation: http://169.254.169.254/\r\n\r\n";
    assert!(matches!(send(redirect).await.0, Err(Error::Redirect(StatusCode::FOUND))));
    assert!(matches!(send("").await.0, Err(Error::Request(_))));
}

#[tokio::test]
async fn private_address_requires_opt_in() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    for host in ["127.0.0.1", "localhost", "[::1]", "[::ffff:127.0.0.1]"] {
        let url: Uri = format!("http://{host}:{port}/").parse().unwrap();
        let sent = HttpClient::default().send(HttpRequest { private: false, ..test_request(&url) }).await;
        assert!(matches!(sent, Err(Error::Address(address::Error::Private(_)))), "{host}: {sent:?}");
    }
}

#[tokio::test]
async fn https_requires_trusted_certificate() {
    let trusting = |roots: &[CertificateDer<'_>]| HttpClient { tls: berth_egress::tls_config(roots).into() };

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: Uri = format!("https://localhost:{}/", listener.local_addr().unwrap().port()).parse().unwrap();
    let accept = async || {
        let (stream, _) = listener.accept().await.unwrap();
        acceptor().accept(stream).await
    };

    let received = async { receive(accept().await.unwrap(), OK).await };
    let client = trusting(&[CertificateDer::from_pem_slice(CA_CERTIFICATE).unwrap()]);
    let (sent, request) = tokio::join!(client.send(test_request(&url)), received);
    sent.unwrap();
    assert!(request.ends_with("the body"));

    let untrusting = trusting(&[]);
    let (sent, accepted) = tokio::join!(untrusting.send(test_request(&url)), accept());
    assert!(format!("{sent:?}").contains("UnknownIssuer") && accepted.is_err(), "{sent:?}");
}

#[tokio::test]
async fn proxy_with_tls_is_verified_with_the_given_roots() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://localhost:{}", listener.local_addr().unwrap().port());
    let proxies = Proxies::from_variables(|name| (name == "http_proxy").then(|| url.clone()));
    let proxies = proxies.with_roots(vec![CertificateDer::from_pem_slice(CA_CERTIFICATE).unwrap()]);

    let config = Agent::config_builder().tls_config(berth_egress::tls_config(&[]));
    let agent = berth_egress::agent(config, proxies, None);
    let sent =
        tokio::task::spawn_blocking(move || agent.post("http://a.invalid/").send("the body").map(drop));

    let (stream, _) = listener.accept().await.unwrap();
    let request = receive(acceptor().accept(stream).await.unwrap(), OK).await;
    assert!(request.starts_with("POST http://a.invalid/ "), "{request}");
    sent.await.unwrap().unwrap();
}

#[tokio::test]
async fn giving_up_closes_the_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: Uri = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
    let client = HttpClient::default();
    let (mut stream, _) = tokio::select! {
        sent = client.send(test_request(&url)) => panic!("{sent:?}"),
        accepted = listener.accept() => accepted.unwrap(),
    };

    // This returns only once the client has closed or reset the connection.
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

#[test]
fn hostile_responses_of_receivers_are_safe() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let busy = "HTTP/1.1 429 Too Many Requests\r\nContent-Length: 4\r\nRetry-After: 7\r\n\r\nslow";
    berth_fuzz::check_parser(&[busy, OK], |response| {
        matches!(runtime.block_on(send(response)).0, Ok(()) | Err(Error::Status { .. }))
    });
}
