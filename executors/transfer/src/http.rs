//! Requests to stores over HTTP. What fails for a moment is tried again, as slowly as the service asks for.

pub(crate) mod limiter;

use std::io::{self, Read};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::crypto::ring;
use ureq::http::{HeaderMap, Method, Request};
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};
use ureq::{Agent, Body};

use crate::error::{Error, Kind};
use crate::http::limiter::AdaptiveLimiter;
use crate::spec::options::Options;

const CONNECT_MAX: Duration = Duration::from_secs(30);
/// How long a service may say nothing.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long the body of one request may take. It has a few MiB.
const SEND_MAX: Duration = Duration::from_secs(600);
/// The most bytes that are read of an answer that is no file.
const TEXT_MAX: u64 = 64 << 20;

/// One service, and how busy it is.
#[derive(Debug)]
pub(crate) struct Service {
    agent: Agent,
    gate: AdaptiveLimiter,
    /// For messages.
    pub(crate) name: String,
}

pub(crate) type Headers = Vec<(&'static str, String)>;

/// A request, ready to be sent.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    pub(crate) method: Method,
    pub(crate) url: String,
    pub(crate) headers: Headers,
    pub(crate) body: &'a [u8],
}

/// The answer of a service, with all of its body unless that was asked for as a file.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) text: Vec<u8>,
}

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn is_good(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

impl Service {
    /// A service that gets so many requests at a time, and may be away for so long, as these options say.
    pub(crate) fn new(name: &str, options: &Options) -> Service {
        let Options { at_once, patience, .. } = *options;
        Service {
            agent: agent(at_once),
            gate: AdaptiveLimiter::new(at_once, patience),
            name: name.to_owned(),
        }
    }

    /// Asks until there is an answer that means something. `make` makes the request anew each time, because it may have the
    /// time in it.
    ///
    /// # Errors
    /// The service is away for too long, or the copy is to stop.
    pub(crate) fn ask<'a>(&self, make: impl Fn() -> Call<'a>) -> Result<Answer, Error> {
        self.send(make, |_| None)
    }

    /// As [`Service::ask`], and reads the body of a good answer into `buffer`, which it fills.
    pub(crate) fn read<'a>(&self, make: impl Fn() -> Call<'a>, buffer: &mut [u8]) -> Result<Answer, Error> {
        self.send(make, |body| Some(body.as_reader().read_exact(buffer)))
    }

    fn send<'a>(
        &self,
        make: impl Fn() -> Call<'a>,
        mut take: impl FnMut(&mut Body) -> Option<io::Result<()>>,
    ) -> Result<Answer, Error> {
        loop {
            let pass = self.gate.enter()?;
            let answer = self.try_once(make(), &mut take);
            drop(pass);
            let (again_after, why) = match answer {
                Ok(answer) if !is_passing(answer.status) => {
                    self.gate.went_well();
                    return Ok(answer);
                }
                Ok(answer) => {
                    let pause = answer.header("retry-after").and_then(|text| text.trim().parse().ok());
                    (pause.map(Duration::from_secs), format!("answers {}", answer.status))
                }
                Err(error) => (None, format!("cannot be reached: {error}")),
            };
            self.gate.went_badly(again_after, &format!("{} {why}", self.name))?;
        }
    }

    fn try_once(
        &self,
        call: Call<'_>,
        take: &mut impl FnMut(&mut Body) -> Option<io::Result<()>>,
    ) -> Result<Answer, ureq::Error> {
        let mut request = Request::builder().method(call.method).uri(call.url);
        for (name, value) in call.headers {
            request = request.header(name, value);
        }
        let answer = self.agent.run(request.body(call.body)?)?;
        let (head, mut body) = answer.into_parts();
        let status = head.status.as_u16();
        let taken = if head.status.is_success() { take(&mut body) } else { None };
        let text = match taken {
            Some(taken) => taken.map(|()| Vec::new())?,
            None => body.with_config().limit(TEXT_MAX).read_to_vec()?,
        };
        Ok(Answer { status, headers: head.headers, text })
    }
}

/// For requests that are sent once.
static SINGLE: LazyLock<Agent> = LazyLock::new(|| agent(1));

/// The status with which an address answers, asked once.
pub(crate) fn status(url: &str) -> Result<u16, ureq::Error> {
    Ok(SINGLE.get(url).call()?.status().as_u16())
}

/// Sends a request once. The error says why there is no answer; it may have arrived nevertheless.
pub(crate) fn once(
    (method, url): (&Method, &str),
    headers: &[(String, String)],
    body: &str,
) -> Result<Answer, String> {
    let mut request = Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(name, value);
    }
    let request = request.body(body).map_err(|error| error.to_string())?;
    let answer = SINGLE.run(request).map_err(|error| error.to_string())?;
    let (head, mut body) = answer.into_parts();
    let text = body.with_config().limit(TEXT_MAX).read_to_vec().map_err(|error| error.to_string())?;
    Ok(Answer { status: head.status.as_u16(), headers: head.headers, text })
}

/// Whether another try can help.
pub(crate) fn is_passing(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502 | 503 | 504)
}

fn agent(at_once: usize) -> Agent {
    let known = rustls_native_certs::load_native_certs().certs;
    let known: Vec<_> = known.iter().map(|one| Certificate::from_der(one).to_owned()).collect();
    #[expect(deprecated, reason = "other providers have a newer key exchange and take minutes to build")]
    let provider = ring::default_provider();
    let tls = TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .root_certs(RootCerts::Specific(Arc::new(known)))
        .build();
    let config = Agent::config_builder()
        .tls_config(tls)
        .http_status_as_error(false)
        .max_idle_connections(at_once)
        .max_idle_connections_per_host(at_once)
        .timeout_connect(Some(CONNECT_MAX))
        .timeout_send_body(Some(SEND_MAX))
        .timeout_recv_response(Some(SILENCE_MAX))
        .timeout_per_read(Some(SILENCE_MAX));
    config.build().into()
}

/// What an answer that is no success means, if it is none of those that the caller knows.
pub(crate) fn refusal(service: &str, what: &str, answer: &Answer, code: &str) -> Error {
    let kind = match answer.status {
        401 | 403 => Kind::Access,
        404 => Kind::Absent,
        409 | 412 => Kind::Conflict,
        _ => Kind::Invalid,
    };
    let code = if code.is_empty() { String::new() } else { format!(" ({code})") };
    let help = match kind {
        Kind::Access => "; `berth connection set` changes the key",
        Kind::Absent => "; is the name right?",
        _ => "",
    };
    Error::new(kind, format!("{service} does not let us {what}: it answers {}{code}{help}", answer.status))
}
