//! A local stand-in for the services that issue tokens.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::thread;

use anyhow::{Result, ensure};
use percent_encoding::percent_decode_str;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::support::PrivateCa;

/// The head and body of a request, percent-decoded and in lowercase.
pub(super) struct Request(String);

impl Request {
    pub(super) fn has(&self, parts: &[&str]) -> bool {
        parts.iter().all(|part| self.0.contains(part))
    }
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

impl Response {
    pub(super) fn ok(body: impl std::fmt::Display) -> Response {
        Response { status: 200, body: body.to_string() }
    }
}

/// Serves requests until the test process exits, with TLS if there is a `ca`. Returns the service's URL.
pub(super) fn serve(
    ca: Option<&PrivateCa>,
    mut respond: impl FnMut(&Request) -> Response + Send + 'static,
) -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("{}://{}", if ca.is_some() { "https" } else { "http" }, listener.local_addr()?);
    let tls = ca.map(server_config).transpose()?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // The client reports a failed exchange.
            let _ = match tls.clone().map(ServerConnection::new) {
                Some(Ok(connection)) => exchange(StreamOwned::new(connection, stream), &mut respond),
                _ => exchange(stream, &mut respond),
            };
        }
    });
    Ok(url)
}

fn server_config(ca: &PrivateCa) -> Result<Arc<ServerConfig>> {
    let issued = ca.issue("127.0.0.1")?;
    let chain = vec![CertificateDer::from_pem_slice(issued.certificate.as_bytes())?];
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes())?;
    #[expect(deprecated, reason = "the other crypto providers take minutes to build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_no_client_auth().with_single_cert(chain, key)?))
}

fn exchange(stream: impl Read + Write, respond: &mut impl FnMut(&Request) -> Response) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let mut text = String::new();
    while !text.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut text)? > 0, "the request is incomplete");
    }
    text.make_ascii_lowercase();
    let length = text.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.by_ref().take(length.unwrap_or(0)).read_to_string(&mut text)?;
    let Response { status, body } =
        respond(&Request(percent_decode_str(&text).decode_utf8()?.to_lowercase()));
    let response =
        format!("HTTP/1.1 {status} \r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    reader.get_mut().write_all(response.as_bytes())?;
    Ok(reader.get_mut().flush()?)
}
