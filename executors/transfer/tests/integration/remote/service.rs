//! Scripted HTTP services, and a proxy that loses requests and responses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;
use std::thread;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::support::stdout_of;

pub(crate) struct Request {
    pub(crate) method: String,
    /// The path and the query.
    pub(crate) target: String,
    pub(crate) headers: Vec<String>,
    pub(crate) body: String,
}

pub(crate) struct Response {
    pub(crate) status: u16,
    /// Header lines, each ending with CRLF.
    pub(crate) headers: String,
    pub(crate) body: String,
}

/// Builds a handler's result. The status 0 gives `None`, which closes the connection without a response.
pub(crate) fn respond(status: u16, body: impl ToString) -> Option<Response> {
    if status == 0 {
        return None;
    }

    Some(Response { status, headers: String::new(), body: body.to_string() })
}

/// Starts a service and returns its URL.
pub(crate) fn serve(mut handle: impl FnMut(&Request) -> Option<Response> + Send + 'static) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(exchange(stream, &mut handle)))
    });
    Ok(url)
}

/// Starts a service with a certificate from a new CA. Returns its URL and the CA's certificate as PEM.
pub(crate) fn serve_tls(
    mut handle: impl FnMut(&Request) -> Option<Response> + Send + 'static,
) -> Result<(String, String)> {
    let mut ca = rcgen::CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ca.distinguished_name.push(rcgen::DnType::CommonName, "test CA");
    let ca = rcgen::CertifiedIssuer::self_signed(ca, rcgen::KeyPair::generate()?)?;

    // The CA signs the server's certificate for the loopback address.
    let key = rcgen::KeyPair::generate()?;
    let certificate = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, &ca)?;
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    #[expect(deprecated, reason = "ring is the only crypto provider in this build")]
    let config = ServerConfig::builder().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![certificate.der().clone()], key)?);

    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("https://{}", listener.local_addr()?);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let Ok(connection) = ServerConnection::new(Arc::clone(&config)) else { return };
            let _ = exchange(StreamOwned::new(connection, stream), &mut handle);
        }
    });

    Ok((
        url,
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64.encode(ca.der())),
    ))
}

fn exchange(stream: impl Read + Write, handle: &mut impl FnMut(&Request) -> Option<Response>) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let head = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let mut headers: Vec<String> = head.collect();
    let (method, rest) = headers.first().and_then(|line| line.split_once(' ')).context("no request")?;
    let method = method.to_owned();
    let target = rest.split(' ').next().unwrap_or_default().to_owned();
    headers.remove(0);

    let length = headers.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let body = std::io::read_to_string(stream.by_ref().take(length.unwrap_or(0)))?;

    if let Some(Response { status, headers, body }) = handle(&Request { method, target, headers, body }) {
        let head = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
        stream.get_mut().write_all(format!("{head}{headers}\r\n{body}").as_bytes())?;
    }
    Ok(stream.get_mut().flush()?)
}

impl Request {
    /// Sends the request to another server.
    pub(crate) fn forward(&self, url: &str) -> Option<Response> {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "-X", &self.method, "-w", "\n%{http_code}", &format!("{url}{}", self.target)]);
        curl.args(self.headers.iter().flat_map(|header| ["-H", header]));
        if !self.body.is_empty() {
            curl.args(["--data-raw", &self.body]);
        }
        let output = stdout_of(&mut curl).ok()?;
        let (body, status) = output.rsplit_once('\n')?;
        respond(status.parse().ok()?, body)
    }
}

/// What happens to the first submission that passes a proxy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    RequestLost,
    ResponseLost,
    /// The client gets a timeout, and the request reaches the server only just before its repetition.
    Delayed,
}

impl Fault {
    pub(crate) const ALL: [Fault; 3] = [Fault::RequestLost, Fault::ResponseLost, Fault::Delayed];

    /// Starts a proxy for the server at `url`, and returns its URL.
    pub(crate) fn proxy(self, url: &str) -> Result<String> {
        let url = url.to_owned();
        let mut submissions = 0;
        serve(move |request| {
            if request.method != "POST" || request.body.is_empty() {
                return request.forward(&url);
            }
            submissions += 1;
            match (self, submissions) {
                (Fault::RequestLost, 1) => None,
                (Fault::ResponseLost, 1) => request.forward(&url).and(None),
                (Fault::Delayed, 1) => respond(504, ""),
                // The first of these stands for the delayed original. The client gets the second response.
                (Fault::Delayed, 2) => request.forward(&url).and(request.forward(&url)),
                _ => request.forward(&url),
            }
        })
    }
}
