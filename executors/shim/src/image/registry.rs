//! The "pull" workflow of the OCI Distribution Specification, with the token authentication that the CNCF
//! Distribution project describes.
//!
//! The first request is anonymous. If the registry answers 401, its `WWW-Authenticate` challenge either names
//! a token service or asks for Basic authentication. The client obtains the authorization, repeats the
//! request with it, and keeps it for later requests.

use std::fmt;
use std::io::Read;

use http_auth::ChallengeRef;
use serde::{Deserialize, Serialize};
use ureq::http::header::WWW_AUTHENTICATE;
use ureq::http::{Method, StatusCode};
use url::Url;

use super::AddressRules;
use super::http::{HttpClient, Response, is_loopback};
use super::manifest::{self, Documents, read_document, verified};
use super::{Failure, FailureKind, Image, digest_of};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
const ANY_TYPE: &str = "*/*";
const DIGEST_HEADER: &str = "docker-content-digest";

/// An image in a registry, and how to get there.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Repository {
    /// The host of the registry's API, with an optional port.
    pub host: String,
    /// For example, `library/postgres`.
    pub name: String,
    /// A tag or a digest.
    pub version: String,
    pub credentials: Option<Credentials>,
    /// If true, the registry has no TLS.
    pub plain_http: bool,
    pub rules: AddressRules,
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Credentials {
    Password {
        username: String,
        password: String,
    },
    /// An OAuth 2.0 refresh token, such as `az acr login` stores.
    IdentityToken(String),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

#[derive(Deserialize)]
struct TokenReply {
    token: Option<String>,
    access_token: Option<String>,
}

#[derive(Deserialize)]
struct ErrorReply {
    errors: Vec<ErrorEntry>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    message: String,
}

pub(super) struct Client {
    http: HttpClient,
    repository: Repository,
    /// The answer to the registry's last challenge.
    authorization: Option<String>,
}

impl Client {
    pub(super) fn new(repository: Repository) -> Result<Client, Failure> {
        let http = HttpClient::new(&repository.host, repository.rules.clone())?;
        Ok(Client { http, repository, authorization: None })
    }

    /// Describes the image, or returns `None` if it has the `known_digest`.
    pub(super) fn describe(&mut self, known_digest: Option<&str>) -> Result<Option<Image>, Failure> {
        let version = self.repository.version.clone();

        // Docker Hub does not count HEAD requests toward its limit on pulls.
        if let Some(known) = known_digest {
            let response = self.request(&Method::HEAD, &format!("manifests/{version}"), MANIFEST_TYPES)?;
            if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                return Err(describe_rejection(response, "registry"));
            }
            let is_known = response.headers().get(DIGEST_HEADER).is_some_and(|digest| digest == known);
            if response.status().is_success() && is_known {
                return Ok(None);
            }
        }

        let mut document = self.manifest(&version)?;
        let is_digest = version.contains(':');
        if is_digest {
            document = verified(document, &version)?;
        }
        let digest = digest_of(&document);
        Ok(Some(Image { digest, ..manifest::describe(document, self)? }))
    }

    pub(super) fn open_blob(&mut self, digest: &str) -> Result<impl Read + use<>, Failure> {
        body_of(self.request(&Method::GET, &format!("blobs/{digest}"), ANY_TYPE)?, "registry")
    }

    /// Sends a request for a path within the repository, and repeats it once if the registry asks for credentials.
    fn request(&mut self, method: &Method, path: &str, accept: &str) -> Result<Response, Failure> {
        let Repository { host, name, plain_http, .. } = &self.repository;
        let scheme = if *plain_http { "http" } else { "https" };
        let url = Url::parse(&format!("{scheme}://{host}/v2/{name}/{path}")).map_err(Failure::other)?;

        let result = self.http.request(method, &url, accept, self.authorization.as_deref());

        // Like Docker, fall back to plain HTTP for a registry on the loopback interface, where the traffic
        // does not leave the host.
        let may_drop_tls = !plain_http && is_loopback(&url) && self.authorization.is_none();
        let (response, responder) = match result {
            Ok(answer) => answer,
            Err(tls_failure) if may_drop_tls => {
                self.repository.plain_http = true;
                let response = self.request(method, path, accept)?;

                // A TLS server answers plain HTTP with 400, so the original TLS error is the one to report.
                if response.status() == StatusCode::BAD_REQUEST {
                    return Err(tls_failure);
                }
                return Ok(response);
            }
            Err(failure) => return Err(failure),
        };

        // Answer only the registry's own challenge. A challenge names the token service, so the target of a
        // redirect could otherwise have the credentials sent anywhere.
        if response.status() != StatusCode::UNAUTHORIZED || responder.origin() != url.origin() {
            return Ok(response);
        }
        let Some(authorization) = self.answer_challenge(&response)? else { return Ok(response) };
        let authorization = self.authorization.insert(authorization);
        Ok(self.http.request(method, &url, accept, Some(authorization))?.0)
    }

    /// Returns the `Authorization` header that a response asks for, if it can be provided. See RFC 9110, section 11.
    fn answer_challenge(&self, response: &Response) -> Result<Option<String>, Failure> {
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter().flat_map(|header| header.to_str());
        let mut challenges = headers.flat_map(http_auth::parse_challenges).flatten();
        match challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) {
            Some(challenge) => Ok(Some(format!("Bearer {}", self.fetch_token(&challenge)?))),
            None => Ok(self.basic_authorization()),
        }
    }

    fn basic_authorization(&self) -> Option<String> {
        let Some(Credentials::Password { username, password }) = &self.repository.credentials else {
            return None;
        };
        Some(http_auth::basic::encode_credentials(username, password))
    }

    fn fetch_token(&self, challenge: &ChallengeRef<'_>) -> Result<String, Failure> {
        let parameter = |wanted: &str| {
            let found = challenge.params.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
            found.map(|(_, value)| value.to_unescaped())
        };
        let mut realm = Url::parse(&parameter("realm").unwrap_or_default()).map_err(|error| {
            Failure::other(format!("the registry names an invalid token service: {error}"))
        })?;
        if realm.scheme() != "https" && !self.repository.plain_http && !is_loopback(&realm) {
            return Err(Failure::other("the registry names a token service without TLS"));
        }

        let scope = parameter("scope").unwrap_or_else(|| format!("repository:{}:pull", self.repository.name));
        let service = parameter("service");
        let mut fields = vec![("scope", scope.as_str())];
        fields.extend(service.as_deref().map(|service| ("service", service)));

        let response = if let Some(Credentials::IdentityToken(token)) = &self.repository.credentials {
            fields.extend([
                ("grant_type", "refresh_token"),
                ("refresh_token", token),
                ("client_id", "berth"),
            ]);
            self.http.post_form(&realm, &fields)?
        } else {
            realm.query_pairs_mut().extend_pairs(fields);
            self.http.request(&Method::GET, &realm, ANY_TYPE, self.basic_authorization().as_deref())?.0
        };

        read_token(response)
    }
}

impl Documents for Client {
    fn manifest(&mut self, version: &str) -> Result<Vec<u8>, Failure> {
        let response = self.request(&Method::GET, &format!("manifests/{version}"), MANIFEST_TYPES)?;
        read_document(body_of(response, "registry")?)
    }

    fn config(&mut self, digest: &str) -> Result<Vec<u8>, Failure> {
        read_document(self.open_blob(digest)?)
    }
}

/// Reads the reply of a token service, which may use either of two fields.
fn read_token(response: Response) -> Result<String, Failure> {
    let no_token = || Failure::other("the registry's token service sent no token");
    let body = read_document(body_of(response, "token service")?)?;

    // The parser's error could quote a token.
    let Ok(reply) = serde_json::from_slice::<TokenReply>(&body) else { return Err(no_token()) };

    let mut tokens = reply.access_token.into_iter().chain(reply.token);
    tokens.find(|token| !token.is_empty()).ok_or_else(no_token)
}

fn body_of(response: Response, server: &str) -> Result<impl Read + use<>, Failure> {
    if !response.status().is_success() {
        return Err(describe_rejection(response, server));
    }
    Ok(response.into_body().into_reader())
}

fn describe_rejection(response: Response, server: &str) -> Failure {
    let status = response.status();
    let kind = match status.as_u16() {
        401 | 403 | 404 => FailureKind::Denied,
        408 | 429 | 500.. => FailureKind::Unreachable,
        _ => FailureKind::Other,
    };

    let mut message = format!("the {server} answered {status}");
    if let Ok(body) = read_document(response.into_body().into_reader())
        && let Ok(ErrorReply { errors }) = serde_json::from_slice(&body)
        && let Some(error) = errors.first()
    {
        message += &format!(" ({})", error.message);
    }
    Failure::new(kind, message)
}
