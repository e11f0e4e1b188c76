//! Authentication: logs browsers in and out, and selects the SDK client that forwards a request. [`origins`] rejects
//! cross-origin requests, and [`sessions`] stores the browser sessions.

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
use berth_client::{Client, Repeat};
use berth_proto::v1::{EmitReply, EmitSignedRequest, ListTenantsRequest};
use prost::Message;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::auth::origins::Origin;
use crate::auth::sessions::{LIFETIME, LinkState, Rights, Secrets, Session, Sessions};
use crate::body::JsonBody;
use crate::error::ApiError;
use crate::listener::connections::Connection;
use crate::response;

/// The header with the second secret of a session.
pub(crate) const CSRF_HEADER: &str = "berth-csrf";
/// Links and sessions end by the wall clock, which goes on while a laptop sleeps. So no single timer can wait for that.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const SIGN_IN_BYTES_MAX: usize = 1 << 10;

/// The accepted ways to authenticate.
#[derive(Debug)]
pub struct LoginMethods {
    /// The one browser that follows the link gets all rights of this client.
    pub by_link: Option<Client>,
    /// Callers show tokens, and this client passes them on: see [`Client::relaying`].
    pub by_token: Option<Client>,
}

/// The body of a request to sign in.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SignIn {
    Code(String),
    Token(String),
}

/// What a request shows of its sender.
pub(crate) struct Sender {
    headers: HeaderMap,
    origin: Origin,
    address: IpAddr,
}

impl<S: Sync> FromRequestParts<S> for Sender {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Sender, ApiError> {
        let (Some(origin), Some(connection)) =
            (parts.extensions.get::<Origin>(), parts.extensions.get::<Arc<Connection>>())
        else {
            return Err(ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the request bypassed the origin check",
            ));
        };
        Ok(Sender { headers: parts.headers.clone(), origin: origin.clone(), address: connection.from })
    }
}

/// Extractor that requires a session or a bearer token.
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
        let caller = authenticator.identify(&Sender::from_request_parts(parts, authenticator).await?)?;
        // An invalid token must not make this process parse specs or follow topics.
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

    /// Makes sure that the caller is no stranger. Only a server knows whether a token is valid, so this makes a cheap read.
    async fn verify(&self) -> Result<(), ApiError> {
        if self.session.is_none() {
            let read = ListTenantsRequest { page_size: 1, stale_ok: true, ..Default::default() };
            self.client
                .call_encoded("berth.v1.Tenants/List", read.encode_to_vec().into(), Repeat::Freely)
                .await?;
        }
        Ok(())
    }

    /// Waits for the end of the caller's session. Answers that go on for long end with it.
    pub(crate) async fn signed_out(self) {
        let Some(session) = self.session else { return std::future::pending().await };
        let left = session.expires.duration_since(SystemTime::now()).unwrap_or_default();
        let _ = timeout(left, session.removed.cancelled()).await;
    }
}

/// Holds the clients. No other part of this crate gets one without a session or a token.
pub(crate) struct Authenticator {
    login_methods: LoginMethods,
    sessions: Mutex<Sessions>,
}

impl Authenticator {
    /// Also returns the code of the link, if there is one.
    pub(crate) fn new(login_methods: LoginMethods) -> (Authenticator, Option<String>) {
        let mut sessions = Sessions::default();
        let code = login_methods.by_link.is_some().then(|| sessions.make_link(SystemTime::now()));
        (Authenticator { login_methods, sessions: Mutex::new(sessions) }, code)
    }

    /// The code of a new link, once the session of the last one is over; `None` if the last one expires unused.
    pub(crate) async fn next_code(&self) -> Option<String> {
        loop {
            sleep(LOOK_EVERY).await;
            let (mut sessions, now) = (self.sessions(), SystemTime::now());
            match sessions.link_state(now) {
                LinkState::Alive => {}
                LinkState::Expired => return None,
                LinkState::SessionOver => return Some(sessions.make_link(now)),
            }
        }
    }

    fn takes_tokens(&self) -> bool {
        self.login_methods.by_token.is_some()
    }

    fn identify(&self, sender: &Sender) -> Result<Caller, ApiError> {
        if let Some(token) = sender.token() {
            return Ok(Caller {
                client: self.client(&Rights::Token(token.to_owned()), sender)?,
                session: None,
            });
        }
        let session = sender.secrets().find_map(|secrets| self.sessions().find(&secrets, SystemTime::now()));
        let session = session.ok_or_else(|| self.stranger())?;
        Ok(Caller { client: self.client(&session.rights, sender)?, session: Some(session) })
    }

    /// The server gives this request none of the client's rights.
    pub(crate) async fn emit_signed(&self, request: EmitSignedRequest) -> Result<EmitReply, ApiError> {
        let client = self.login_methods.by_token.as_ref().or(self.login_methods.by_link.as_ref());
        Ok(client.ok_or_else(|| self.stranger())?.emit_signed(request).await?)
    }

    fn client(&self, rights: &Rights, sender: &Sender) -> Result<Client, ApiError> {
        match (rights, &self.login_methods) {
            (Rights::Own, LoginMethods { by_link: Some(client), .. }) => Ok(client.clone()),
            (Rights::Token(token), LoginMethods { by_token: Some(client), .. }) => {
                Ok(client.relaying(token, sender.address)?)
            }
            _ => Err(self.stranger()),
        }
    }

    fn stranger(&self) -> ApiError {
        let message = match self.takes_tokens() {
            true => {
                "sign in, or send the header `Authorization: Bearer TOKEN`; `berth token create` makes a token"
            }
            false => {
                "this listener answers only the browser that has followed its link; `berth ui` gives a new one"
            }
        };
        ApiError::new(StatusCode::UNAUTHORIZED, message)
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sender {
    fn token(&self) -> Option<&str> {
        let (scheme, token) = self.headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    }

    /// The CSRF token with each cookie of our name. A page at another port may have set more of them.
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

/// `GET /v1/session`
pub(crate) async fn describe(State(authenticator): State<Arc<Authenticator>>) -> Response {
    response::json(&json!({ "takes_tokens": authenticator.takes_tokens() }))
}

/// `POST /v1/session`
pub(crate) async fn sign_in(
    State(authenticator): State<Arc<Authenticator>>,
    sender: Sender,
    JsonBody(credential): JsonBody<SignIn, SIGN_IN_BYTES_MAX>,
) -> Result<Response, ApiError> {
    let Secrets { cookie, csrf_token } = match credential {
        SignIn::Code(code) => {
            authenticator.sessions().use_link(&code, SystemTime::now()).ok_or_else(|| {
                let message = "this link was used before or is too old; `berth ui` gives a new one";
                ApiError::new(StatusCode::UNAUTHORIZED, message)
            })?
        }
        SignIn::Token(token) => {
            let rights = Rights::Token(token.trim().to_owned());
            let tenant = authenticator.client(&rights, &sender)?.who_am_i().await?.tenant;
            authenticator.sessions().begin(rights, tenant, SystemTime::now())
        }
    };
    Ok(with_cookie(&json!({ "csrf_token": csrf_token }), &sender.origin, &cookie, LIFETIME))
}

/// `DELETE /v1/session`
pub(crate) async fn sign_out(State(authenticator): State<Arc<Authenticator>>, sender: Sender) -> Response {
    sender.secrets().for_each(|secrets| authenticator.sessions().end(&secrets));
    with_cookie(&json!({}), &sender.origin, "", Duration::ZERO)
}

fn with_cookie(body: &Value, origin: &Origin, value: &str, lifetime: Duration) -> Response {
    let (name, seconds) = (origin.cookie_name(), lifetime.as_secs());
    let secure = if origin.secure { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}");
    let mut response = response::json(body);
    response.headers_mut().insert(SET_COOKIE, cookie.parse().expect("all parts are ASCII"));
    response
}
