//! The code, message and request ID with which a service explains a failure.
//!
//! S3, Azure and Google Cloud Storage put these in headers, XML or JSON. `ErrorResponse::of` reads all of
//! those forms, and assigns a `Class`, which says whether to retry, to give up on one object, or to give up
//! on the whole account. Services may echo parts of the request, so `quote` masks anything that looks like a
//! credential.

use std::fmt;

use berth_transfer_spec::secrets;
use http::HeaderMap;
use serde_json::Value;

use super::Response;
use super::error_codes::{Class, classify};
use crate::error::{Error, Kind, Origin};

/// A larger body is not searched for an explanation.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Maximum number of characters that are quoted from one field.
const MAX_QUOTED_CHARS: usize = 400;
/// A Base64 or hexadecimal string of this length is taken for a signature or a token.
const MIN_SECRET_CHARS: usize = 40;

/// An unexpected response. Its texts are safe to show, and empty if the service sent none.
#[derive(Debug)]
pub(crate) struct ErrorResponse {
    status: u16,
    pub(crate) code: String,
    pub(crate) message: String,
    request_id: String,
    pub(crate) class: Class,
    pub(crate) remedy: String,
}

impl ErrorResponse {
    pub(crate) fn of(response: &Response) -> ErrorResponse {
        let status = response.status;
        let body = ErrorBody::parse(response).unwrap_or_default();
        let code = body.code.or_else(|| response.header("x-ms-error-code").map(quote)).unwrap_or_default();
        let (mut class, remedy) = classify(status, &code);
        let mut remedy = remedy.to_owned();

        // Detect a request to the wrong S3 region. The region's header alone does not show that, because S3
        // also sends it if the region was right. A response to HEAD has no error code, so its status 301 must
        // suffice.
        let is_misdirected = status == 301 || class == Class::Account(Kind::Invalid);
        let region = response.header("x-amz-bucket-region").map(quote).or(body.region);
        if is_misdirected && let Some(region) = region {
            class = Class::Account(Kind::Invalid);
            remedy =
                format!("the bucket is in {region}; set `--region {region}` with `berth connection set`");
        }

        let request_id =
            request_id(&response.headers).map(str::to_owned).or(body.request_id).unwrap_or_default();
        ErrorResponse { status, code, message: body.message, request_id, class, remedy }
    }

    /// Converts the response to an error. `operation` completes the phrase "cannot ... NAME".
    pub(crate) fn to_error(&self, operation: &str, name: &str) -> Error {
        let http = Origin::Http { status: self.status };
        let (kind, origin) = match self.class {
            Class::Transient => (Kind::Unavailable, http),
            Class::Unsupported => (Kind::Invalid, http),
            Class::Object(kind) => (kind, http),
            Class::Account(kind) => (kind, Origin::Account),
        };
        Error::new(kind, format!("cannot {operation} {name}: {self}")).with_origin(origin)
    }
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HTTP {}", self.status)?;
        if !self.code.is_empty() {
            write!(f, " ({})", self.code)?;
        }
        // The remedy comes early, because a task's status has room for only the start of a message.
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        if !self.message.is_empty() {
            write!(f, "; the service says \"{}\"", self.message)?;
        }
        if !self.request_id.is_empty() {
            write!(f, " (request ID {})", self.request_id)?;
        }
        Ok(())
    }
}

/// Returns the ID by which the provider's support finds a request.
pub(super) fn request_id(headers: &HeaderMap) -> Option<&str> {
    let names = ["x-ms-request-id", "x-amz-request-id", "x-guploader-uploadid"];
    let id = names.into_iter().find_map(|name| headers.get(name))?.to_str().ok()?;
    id.get(..id.len().min(MAX_QUOTED_CHARS))
}

#[derive(Default)]
struct ErrorBody {
    code: Option<String>,
    message: String,
    request_id: Option<String>,
    region: Option<String>,
}

impl ErrorBody {
    fn parse(response: &Response) -> Option<ErrorBody> {
        if response.body.len() > MAX_BODY_BYTES {
            return None;
        }

        let text = str::from_utf8(&response.body).ok()?.trim_start_matches('\u{feff}').trim_start();
        // S3 sends the status 200 before a slow operation has ended, and then possibly an error.
        if text.starts_with('<') && text.contains("<Error") {
            return ErrorBody::from_xml(text);
        }
        if response.is_success() { None } else { ErrorBody::from_json(text) }
    }

    /// Parses an error of S3, or of Azure's blobs and queues.
    fn from_xml(text: &str) -> Option<ErrorBody> {
        let document = roxmltree::Document::parse(text).ok()?;
        let root = document.root_element();
        let field =
            |name: &str| root.children().find(|child| child.tag_name().name() == name)?.text().map(quote);

        let details = ["Message", "AuthenticationErrorDetail", "HeaderName", "QueryParameterName"];
        let message = details.into_iter().filter_map(field).collect::<Vec<_>>().join(" ");
        Some(ErrorBody {
            code: field("Code"),
            message,
            request_id: field("RequestId"),
            region: field("Region"),
        })
    }

    /// Parses an error of Google Cloud Storage or of Azure's tables, which may be inside a multipart body.
    fn from_json(text: &str) -> Option<ErrorBody> {
        let json = &text[text.find('{')?..];
        let body = serde_json::Deserializer::from_str(json).into_iter::<Value>().next()?.ok()?;
        let field =
            |places: [&str; 2]| places.into_iter().find_map(|place| body.pointer(place)?.as_str().map(quote));

        Some(ErrorBody {
            code: field(["/error/errors/0/reason", "/odata.error/code"]),
            message: field(["/error/message", "/odata.error/message/value"]).unwrap_or_default(),
            ..ErrorBody::default()
        })
    }
}

/// Returns the start of a service's text without the secrets that it may repeat from the request. Only the first
/// line is kept, because Azure continues with the signed headers.
fn quote(text: &str) -> String {
    let line = secrets::redact(text.trim().lines().next().unwrap_or_default());
    // Error codes can be as long as a signature, but have only letters.
    let is_secret = |run: &str| run.len() >= MIN_SECRET_CHARS && !run.chars().all(char::is_alphabetic);
    let is_delimiter = |c: char| !c.is_ascii_alphanumeric() && !"+/=%".contains(c);

    let mut words = Vec::new();
    let mut previous = "";
    for word in line.split_whitespace() {
        let has_query = word.contains('?') && word.contains('=');
        let is_hidden = has_query || previous.ends_with("Bearer") || word.split(is_delimiter).any(is_secret);
        words.push(if is_hidden { "***" } else { word });
        previous = word;
    }
    words.join(" ").chars().filter(|c| !c.is_control()).take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(status: u16, body: &str) -> ErrorResponse {
        ErrorResponse::of(&Response { status, headers: HeaderMap::new(), body: body.into() })
    }

    #[test]
    fn code_overrides_status_in_every_format() {
        for (status, code, class) in [
            (400, "RequestTimeout", Class::Transient),
            (403, "rateLimitExceeded", Class::Transient),
            (400, "ExpiredToken", Class::Account(Kind::AccessDenied)),
            (403, "retentionPolicyNotMet", Class::Object(Kind::Rejected)),
            (400, "FeatureNotYetSupportedForHierarchicalNamespaceAccounts", Class::Unsupported),
            (403, "Unknown", Class::Object(Kind::AccessDenied)),
            (503, "Unknown", Class::Transient),
        ] {
            for body in [
                "\u{feff}<Error><Code>CODE</Code><Message>Why.\nTime:1</Message></Error>",
                r#"{"error": {"message": "Why.", "errors": [{"reason": "CODE"}]}}"#,
                r#"--part {"odata.error": {"code": "CODE", "message": {"value": "Why."}}} --part--"#,
            ] {
                let parsed = parse(status, &body.replace("CODE", code));
                assert_eq!((parsed.class, parsed.message.as_str()), (class, "Why."), "{code} in {body}");
            }
        }
    }

    #[test]
    fn finds_an_error_after_a_successful_status() {
        assert_eq!(parse(200, "  <Error><Code>InternalError</Code></Error>").class, Class::Transient);
        assert_ne!(parse(200, "<Result><Key>InternalError</Key></Result>").class, Class::Transient);
    }

    #[test]
    fn quotes_no_secret() {
        let signature = "A".repeat(43);
        assert_eq!(
            quote(&format!("The signature '{signature}=' differs\nSECRET")),
            "The signature *** differs"
        );
        assert_eq!(
            quote("https://h/a?token=SECRET or sig=ab or Bearer SECRET"),
            "*** or sig=** or Bearer ***"
        );
    }
}
