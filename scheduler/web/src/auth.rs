//! Authentication: logs browsers in and out, and selects the SDK client that forwards a request. [`origins`] rejects
//! cross-origin requests, and [`sessions`] stores the browser sessions.
//!
//! The gateway decides no permissions itself. A handler takes a `Caller`, whose client passes the caller's
//! identity on to a server. A request authenticates with a bearer token, or with a session's cookie and CSRF
//! token together.
//!
//! A browser gets a session from `sign_in` in one of three ways. With the one-time link of `berth ui`, it
//! acts as the user who started this process. With a token, it acts as that token. With single sign-on, a
//! server exchanges the identity provider's code for a token.

pub(crate) mod origins;
pub(crate) mod sessions;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use axum::extract::{FromRequestParts, State};
use axum::http::header::{AUTHORIZATION, COOKIE, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use berth_client::{Client, RetryMode, SsoRedirect};
use berth_listener::{Connection, Source};
use berth_proto::bearer::{TASK_PREFIX, TENANT_HEADER};
use berth_proto::v1::{EmitReply, EmitSignedRequest, ListTenantsRequest};
use prost::Message;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::auth::origins::Origin;
use crate::auth::sessions::{Identity, LIFETIME, LinkState, Secrets, Session, Sessions};
use crate::body::JsonBody;
use crate::error::ApiError;
use crate::response;

/// The header that carries a session's CSRF token.
pub(crate) const CSRF_HEADER: &str = "berth-csrf";
/// Interval for checking whether login links and sessions have expired. Expiry is polled because it follows
/// the wall clock, which keeps advancing while a laptop sleeps. A timer set for the expiry time would fire
/// late.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Authorization codes can be a few kilobytes long.
const SIGN_IN_BYTES_MAX: usize = 8 << 10;
/// The page to which the identity provider redirects. The UI reads the query, and passes it to [`sign_in`].
const SSO_REDIRECT_PATH: &str = "/sso";

/// The enabled authentication methods.
#[derive(Debug, Default)]
pub struct LoginMethods {
    /// Enables login by one-time link. The browser that opens the link acts with this client's permissions.
    pub by_link: Option<Client>,
    /// Enables login by bearer token. This client forwards each caller's token; see [`Client::relaying`].
    pub by_token: Option<Client>,
    /// Enables single sign-on, through the server behind `by_token`.
    pub by_sso: bool,
}

/// The body of a sign-in request.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SignIn {
    Code(String),
    Token(String),
    Sso { code: String, verifier: String, tenant: String },
}

/// The headers, origin and peer address of a request.
pub(crate) struct RequestInfo {
    headers: HeaderMap,
    origin: Origin,
    address: IpAddr,
}

impl<S: Sync> FromRequestParts<S> for RequestInfo {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<RequestInfo, ApiError> {
        let (Some(origin), Some(Source::Address(address))) =
            (parts.extensions.get::<Origin>(), parts.extensions.get::<Connection>().map(Connection::source))
        else {
            return Err(ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the request bypassed the origin check",
            ));
        };
        Ok(RequestInfo { headers: parts.headers.clone(), origin: origin.clone(), address })
    }
}

/// An axum extractor that requires a browser session or a bearer token.
pub(crate) struct Caller {
    pub(crate) client: Client,
    session: Option<Session>,
}

impl FromRequestParts<Arc<Authenticator>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        authenticator: &Arc<Authenticator>,
    ) -> Result<Caller, ApiError> {
        let caller = authenticator.identify(&RequestInfo::from_request_parts(parts, authenticator).await?)?;
        // Verify the token first, so that an unauthenticated caller cannot make this process parse specs or
        // subscribe to topics.
        if parts.method != Method::GET {
            caller.verify().await?;
        }
        Ok(caller)
    }
}

impl Caller {
    pub(crate) fn is_browser(&self) -> bool {
        self.session.is_some()
    }

    /// Checks that the caller is authenticated. Only a server can validate a token, so this sends a cheap
    /// read request with it.
    async fn verify(&self) -> Result<(), ApiError> {
        if self.session.is_none() {
            let read = ListTenantsRequest { page_size: 1, stale_ok: true, ..Default::default() };
            self.client
                .call_encoded("berth.v1.Tenants/List", read.encode_to_vec().into(), RetryMode::Always)
                .await?;
        }
        Ok(())
    }

    /// Resolves when the caller's session ends. Used to terminate streaming responses.
    pub(crate) async fn wait_for_sign_out(self) {
        let Some(session) = self.session else { return std::future::pending().await };
        let remaining = session.expires.duration_since(SystemTime::now()).unwrap_or_default();
        let _ = timeout(remaining, session.removed.cancelled()).await;
    }
}

/// Owns the SDK clients. The rest of the crate can obtain one only with a session or a token.
pub(crate) struct Authenticator {
    login_methods: LoginMethods,
    sessions: Mutex<Sessions>,
}

impl Authenticator {
    /// Creates an authenticator. Also returns the login link's code, if link login is enabled.
    pub(crate) fn new(login_methods: LoginMethods) -> (Authenticator, Option<String>) {
        let mut sessions = Sessions::default();
        let code = login_methods.by_link.is_some().then(|| sessions.create_link(SystemTime::now()));
        (Authenticator { login_methods, sessions: Mutex::new(sessions) }, code)
    }

    /// Waits until the session opened with the current login link ends, then returns the code for a new link.
    /// Returns `None` if the current link expires unused.
    pub(crate) async fn next_code(&self) -> Option<String> {
        loop {
            sleep(EXPIRY_POLL_INTERVAL).await;
            let mut sessions = self.sessions();
            let now = SystemTime::now();
            match sessions.link_state(now) {
                LinkState::Active => {}
                LinkState::Expired => return None,
                LinkState::SessionEnded => return Some(sessions.create_link(now)),
            }
        }
    }

    fn accepts_tokens(&self) -> bool {
        self.login_methods.by_token.is_some()
    }

    fn identify(&self, request: &RequestInfo) -> Result<Caller, ApiError> {
        // Ignoring the header would leave the caller with rights that it has given up.
        if request.headers.contains_key(TENANT_HEADER) {
            return Err(ApiError::invalid(
                "the header `berth-tenant` works only with gRPC; use a token of that tenant",
            ));
        }

        if let Some(token) = request.token() {
            return Ok(Caller {
                client: self.client(&Identity::Token(token.to_owned()), request)?,
                session: None,
            });
        }

        let session = request.secrets().find_map(|secrets| self.sessions().find(&secrets, SystemTime::now()));
        let session = session.ok_or_else(|| self.unauthenticated())?;
        Ok(Caller { client: self.client(&session.identity, request)?, session: Some(session) })
    }

    /// Forwards a signed webhook event to a server, which authorizes it by its signature alone, never by the
    /// client's permissions.
    pub(crate) async fn emit_signed(
        &self,
        request: EmitSignedRequest,
        sender: &RequestInfo,
    ) -> Result<EmitReply, ApiError> {
        let client = match &self.login_methods.by_token {
            Some(client) => client.relaying(None, sender.address)?,
            None => self.client(&Identity::ProcessOwner, sender)?,
        };
        Ok(client.emit_signed(request).await?)
    }

    fn client(&self, identity: &Identity, request: &RequestInfo) -> Result<Client, ApiError> {
        match (identity, &self.login_methods) {
            (Identity::ProcessOwner, LoginMethods { by_link: Some(client), .. }) => Ok(client.clone()),
            (Identity::Token(token), LoginMethods { by_token: Some(client), .. }) => {
                Ok(client.relaying(Some(token), request.address)?)
            }
            _ => Err(self.unauthenticated()),
        }
    }

    /// Returns the client that forwards a browser's single sign-on requests.
    fn sso_client(&self, request: &RequestInfo) -> Result<Client, ApiError> {
        match &self.login_methods.by_token {
            Some(client) if self.login_methods.by_sso => Ok(client.relaying(None, request.address)?),
            Some(_) | None => Err(self.unauthenticated()),
        }
    }

    async fn create_session(&self, token: &str, request: &RequestInfo) -> Result<Secrets, ApiError> {
        if token.starts_with(TASK_PREFIX) {
            let message = "cannot sign in with a task's token; use one from `berth token create`";
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, message));
        }

        let identity = Identity::Token(token.to_owned());
        let caller = self.client(&identity, request)?.who_am_i().await?;
        let owner = sessions::Owner { tenant: caller.tenant, subject: caller.subject };
        Ok(self.sessions().create(identity, owner, SystemTime::now()))
    }

    fn unauthenticated(&self) -> ApiError {
        let message = if self.accepts_tokens() {
            "authentication required; sign in, or send `Authorization: Bearer TOKEN` with a \
             token from `berth token create`"
        } else {
            "authentication required; run `berth ui` to get a new login link"
        };
        ApiError::new(StatusCode::UNAUTHORIZED, message)
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RequestInfo {
    fn redirect_uri(&self) -> String {
        format!("{}{SSO_REDIRECT_PATH}", self.origin)
    }

    fn token(&self) -> Option<&str> {
        let (scheme, token) = self.headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    }

    /// Returns the request's candidate credentials: its CSRF token, paired with each cookie that has the
    /// session cookie's name. There can be several such cookies, because a page on another port of this host
    /// may have set one.
    fn secrets(&self) -> impl Iterator<Item = Secrets> {
        let prefix = format!("{}=", self.origin.cookie_name());
        let csrf_token = self.headers.get(CSRF_HEADER).and_then(|csrf_token| csrf_token.to_str().ok());
        let lines = self.headers.get_all(COOKIE).iter();
        lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).filter_map(move |pair| {
            let cookie = str::from_utf8(pair).ok()?.trim().strip_prefix(&prefix)?;
            Some(Secrets { cookie: cookie.to_owned(), csrf_token: csrf_token?.to_owned() })
        })
    }
}

/// Handles `GET /v1/session`, which reports the sign-in methods of this listener.
pub(crate) async fn describe(State(authenticator): State<Arc<Authenticator>>) -> Response {
    let accepts_tokens = authenticator.accepts_tokens();
    let accepts_sso = authenticator.login_methods.by_sso;
    response::json(&json!({ "accepts_tokens": accepts_tokens, "accepts_sso": accepts_sso }))
}

/// Handles `POST /v1/session/sso`, which starts a single sign-on. The browser keeps its state.
pub(crate) async fn begin_sso(
    State(authenticator): State<Arc<Authenticator>>,
    request: RequestInfo,
) -> Result<Response, ApiError> {
    let begun = authenticator.sso_client(&request)?.begin_sso(&request.redirect_uri()).await?;
    Ok(response::json(&berth_json::render(&begun)))
}

/// Handles `POST /v1/session`, which signs a browser in with a token, a login link's code or the result of a
/// single sign-on.
pub(crate) async fn sign_in(
    State(authenticator): State<Arc<Authenticator>>,
    request: RequestInfo,
    JsonBody(credential): JsonBody<SignIn, SIGN_IN_BYTES_MAX>,
) -> Result<Response, ApiError> {
    let Secrets { cookie, csrf_token } = match credential {
        SignIn::Code(code) => {
            authenticator.sessions().redeem_link(&code, SystemTime::now()).ok_or_else(|| {
                let message =
                    "the login link has expired or was already used; run `berth ui` to get a new one";
                ApiError::new(StatusCode::UNAUTHORIZED, message)
            })?
        }
        SignIn::Token(token) => authenticator.create_session(token.trim(), &request).await?,
        SignIn::Sso { code, verifier, tenant } => {
            let redirect = SsoRedirect { redirect_uri: request.redirect_uri(), code, verifier, tenant };
            let issued = authenticator.sso_client(&request)?.finish_sso(redirect).await?;
            authenticator.create_session(&issued.token, &request).await?
        }
    };
    Ok(with_cookie(&json!({ "csrf_token": csrf_token }), &request.origin, &cookie, LIFETIME))
}

/// Handles `DELETE /v1/session`, which ends the caller's session.
pub(crate) async fn sign_out(
    State(authenticator): State<Arc<Authenticator>>,
    request: RequestInfo,
) -> Response {
    for secrets in request.secrets() {
        authenticator.sessions().remove(&secrets);
    }

    // A cookie with a lifetime of zero makes the browser delete its copy.
    with_cookie(&json!({}), &request.origin, "", Duration::ZERO)
}

fn with_cookie(body: &Value, origin: &Origin, value: &str, lifetime: Duration) -> Response {
    let name = origin.cookie_name();
    let seconds = lifetime.as_secs();
    let secure = if origin.secure { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}");
    let mut response = response::json(body);
    response.headers_mut().insert(SET_COOKIE, cookie.parse().expect("all parts are ASCII"));
    response
}
