//! Reads the body of one version of a URL, across as many connections as it takes.
//!
//! After an interruption or a jump, the request has `Range` and `If-Range` (RFC 9110, section 13.1.5) if the
//! server offers ranges. Otherwise the body is requested again, and its start is discarded.
//!
//! Bytes from two responses may be joined only if both are of the same version. The proof is a strong
//! validator: an `ETag` or `Last-Modified` header that changes whenever the content does. A download without
//! one cannot be resumed.

use std::fmt;
use std::io::{self, Read};
use std::time::Duration;

use jiff::fmt::rfc2822;
use jiff::{SignedDuration, Timestamp};
use ureq::http::Method;
use ureq::{Body, BodyReader};

use super::url::{Address, masked};
use crate::canonical::Canonical as _;
use crate::error::{Error, Kind};
use crate::http::{Class, ErrorResponse, Headers, PreparedRequest, Response, Service};
use crate::spec::TransferSpec;
use crate::store::checksum::Checksum;
use crate::task::shutdown;

/// Maximum number of consecutive interruptions without progress.
const MAX_INTERRUPTIONS: u32 = 5;
/// The pause after the first interruption. It doubles with each further one.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Age from which `Last-Modified` is a strong validator: a file can change twice within a second, and clocks
/// differ (RFC 9110, section 8.8.2.2).
const STRONG_AGE: SignedDuration = SignedDuration::from_secs(60);

/// Sends the requests for one URL.
pub(super) struct Client {
    service: Service,
    address: Address,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Client {
    pub(super) fn new(url: &str, spec: &TransferSpec) -> Result<Client, Error> {
        let address = Address::parse(url, &spec.dir)?;
        Ok(Client { address, service: Service::new(&masked(url), &spec.options) })
    }

    /// Returns the URL without its secrets.
    pub(super) fn name(&self) -> &str {
        &self.service.name
    }

    /// Returns the version of a file. A validator identifies a version only together with its URL.
    pub(super) fn version(&self, head: &Head) -> Option<String> {
        let identity =
            format!("{} {} {}", self.address.identity, head.location.canonical(), head.validator.as_ref()?);
        Some(blake3::hash(identity.as_bytes()).to_string())
    }

    fn get(&self, mut headers: Headers) -> Result<(Response, Body), Error> {
        headers.push(("accept-encoding", "identity".to_owned()));
        headers.extend(self.address.authorization.clone().map(|value| ("authorization", value)));
        let url = &self.address.url;
        self.service.stream(|| PreparedRequest {
            method: Method::GET,
            url: url.clone(),
            headers: headers.clone(),
            body: &[],
        })
    }

    fn status_error(&self, response: &Response) -> Error {
        let mut failure = ErrorResponse::of(response);
        // The usual remedies refer to a connection, which a URL does not have.
        if let Class::Object(Kind::AccessDenied) | Class::Account(Kind::AccessDenied) = failure.class {
            "check the credentials in the URL, and whether it has expired".clone_into(&mut failure.remedy);
        }
        failure.to_error("read", self.name())
    }

    /// Counts an interruption and pauses.
    ///
    /// # Errors
    /// Returns an error if there have been too many, or shutdown was requested.
    pub(super) fn back_off(&self, interruptions: &mut u32, cause: impl fmt::Display) -> Result<(), Error> {
        *interruptions += 1;
        if *interruptions < MAX_INTERRUPTIONS {
            return shutdown::sleep(INITIAL_BACKOFF * (1 << (*interruptions - 1)));
        }

        let message =
            format!("cannot read {}: the body was truncated {interruptions} times: {cause}", self.name());
        Err(Error::new(Kind::Unavailable, message))
    }
}

/// What the headers of a response say about its body.
#[derive(Debug, Clone)]
pub(super) struct Head {
    pub(super) length: Option<u64>,
    /// False if only the end of the connection marks the end of the body.
    pub(super) is_delimited: bool,
    /// A strong ETag, or else a `Last-Modified` that is old enough.
    pub(super) validator: Option<String>,
    /// The resource that the URL has led to, if it is another one.
    location: Option<String>,
    pub(super) modified: Option<Timestamp>,
    pub(super) checksum: Option<Checksum>,
    pub(super) content_type: Option<String>,
    pub(super) content_encoding: Option<String>,
    accepts_ranges: bool,
}

impl Head {
    fn of(response: &Response, body: &Body) -> Head {
        let text = |name| response.header(name).map(str::to_owned);
        let time = |name| Some(rfc2822::parse(response.header(name)?).ok()?.timestamp());

        let modified = time("last-modified");
        let now = time("date").unwrap_or_else(Timestamp::now);
        let is_old = modified.is_some_and(|modified| now.duration_since(modified) >= STRONG_AGE);
        let validator = match text("etag") {
            Some(weak) if weak.starts_with("W/") => None,
            Some(etag) => Some(etag),
            None if is_old => text("last-modified"),
            None => None,
        };

        let is_chunked =
            text("transfer-encoding").is_some_and(|text| text.to_ascii_lowercase().contains("chunked"));
        Head {
            length: body.content_length(),
            is_delimited: body.content_length().is_some() || is_chunked,
            validator,
            location: text("content-location"),
            modified,
            checksum: Checksum::from_header(response),
            content_type: text("content-type"),
            content_encoding: text("content-encoding").filter(|text| !text.eq_ignore_ascii_case("identity")),
            accepts_ranges: response.header("accept-ranges") == Some("bytes"),
        }
    }
}

/// The body of one version of a URL.
pub(super) struct Download {
    pub(super) head: Head,
    /// The open response, if any.
    body: Option<BodyReader<'static>>,
    /// The offset of the next byte of `body`.
    position: u64,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download")
            .field("head", &self.head)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

impl Download {
    pub(super) fn start(client: &Client) -> Result<Download, Error> {
        let (response, body) = client.get(Vec::new())?;
        if !is_whole(&response) {
            return Err(client.status_error(&response));
        }
        if let Some(coding) = response.header("transfer-encoding")
            && !coding.eq_ignore_ascii_case("chunked")
        {
            let cause = format!("the transfer encoding `{coding}` is not supported");
            return Err(Error::new(Kind::Rejected, format!("cannot read {}: {cause}", client.name())));
        }

        Ok(Download { head: Head::of(&response, &body), body: Some(body.into_reader()), position: 0 })
    }

    /// Reads from `offset` until `buffer` is full or the body ends, and returns the number of bytes. Returns
    /// `None` if a new request was necessary and may have been answered with another version.
    pub(super) fn read(
        &mut self,
        client: &Client,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<Option<usize>, Error> {
        // Going back always takes a new request. Going forward takes one if the server offers ranges, and
        // otherwise the bytes in between are read and discarded.
        if offset < self.position || (offset > self.position && self.head.accepts_ranges) {
            self.body = None;
        }

        let mut filled = 0;
        let mut interruptions = 0;
        while filled < buffer.len() {
            let wanted = offset + filled as u64;
            if self.body.is_none() && !self.reopen(client, wanted)? {
                return Ok(None);
            }

            // Bytes before the wanted offset are read into the same space, and then overwritten.
            let free = &mut buffer[filled..];
            let unwanted = wanted - self.position;
            let limit = match usize::try_from(unwanted) {
                Ok(bytes) if bytes > 0 => bytes.min(free.len()),
                _ => free.len(),
            };
            match self.receive(&mut free[..limit]) {
                Ok(0) => break,
                Ok(_) if unwanted > 0 => {}
                Ok(count) => {
                    filled += count;
                    interruptions = 0;
                }
                Err(error) => {
                    self.body = None;
                    client.back_off(&mut interruptions, error)?;
                }
            }
            shutdown::check()?;
        }
        Ok(Some(filled))
    }

    fn receive(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.body.as_mut().map_or(Ok(0), |body| body.read(into))?;
        self.position += count as u64;

        // A server may send a shorter range than it was asked for.
        if count == 0 && self.head.length.is_some_and(|length| self.position < length) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(count)
    }

    /// Requests the body from `offset`, or from its start. Returns `false` unless it is the same version.
    fn reopen(&mut self, client: &Client, offset: u64) -> Result<bool, Error> {
        let Some(validator) = self.head.validator.clone() else { return Ok(false) };

        // The length of the file, if a range of it is requested.
        let range =
            self.head.length.filter(|length| self.head.accepts_ranges && (1..*length).contains(&offset));
        let headers = if range.is_some() {
            vec![("range", format!("bytes={offset}-")), ("if-range", validator.clone())]
        } else {
            Vec::new()
        };
        let (response, body) = client.get(headers)?;

        let found = Head::of(&response, &body);
        if response.is_success() && found.location != self.head.location {
            return Ok(false);
        }

        let is_same = found.validator.as_ref() == Some(&validator);
        match (response.status, range) {
            _ if is_whole(&response) => {
                if !is_same || found.length != self.head.length {
                    return Ok(false);
                }
                self.position = 0;
            }
            // With `If-Range`, the server sends a range only if the validator matches, so the response is
            // accepted even if it does not repeat the validator.
            (206, Some(length))
                if is_range(&response, offset, length) && (is_same || found.validator.is_none()) =>
            {
                self.position = offset;
            }
            // The server advertised ranges, but did not send this one. Ask for the whole body instead. That
            // request has no range, so this recurses only once.
            (_, Some(_)) => {
                self.head.accepts_ranges = false;
                drop(body);
                return self.reopen(client, offset);
            }
            (_, None) => return Err(client.status_error(&response)),
        }

        self.body = Some(body.into_reader());
        Ok(true)
    }
}

/// Returns `true` if a response has the whole file. Others that indicate success, such as 202, do not.
fn is_whole(response: &Response) -> bool {
    matches!(response.status, 200 | 203)
}

/// Returns `true` if a partial response starts at `offset` in a file of `length` bytes.
fn is_range(response: &Response, offset: u64, length: u64) -> bool {
    let range = response.header("content-range").unwrap_or_default();
    range.starts_with(&format!("bytes {offset}-")) && range.ends_with(&format!("/{length}"))
}
