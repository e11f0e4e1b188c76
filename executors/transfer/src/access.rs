//! Access to a store: its TLS settings, and the authorization of each HTTP request.
//!
//! AWS Signature Version 4 and the token providers come from `object_store`. Only Azure's Shared Key is computed here.
//!
//! A store builds unsigned requests and sends them through `http::Service::with_access`, which
//! authorizes every attempt with a current credential.

pub(crate) mod aws;
mod credential;
mod guard;
mod providers;
mod renewal;
pub mod sdks;
pub mod secret_stores;
mod shared_key;
pub(crate) mod tls;
mod token_client;

use std::sync::Arc;

use berth_transfer_spec::Store;
use berth_transfer_spec::connection::{self, Auth};
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::{HeaderValue, Request};
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpRequest, HttpRequestBody};
use object_store::signer::Url;

use crate::error::{Error, Kind, Origin};
use crate::spec::Connection;
pub(crate) use credential::Credential;
use renewal::Renewing;
pub(crate) use shared_key::AccountKey;
use tls::Tls;

/// The TLS settings and credentials of a connection. Clones share their tokens.
#[derive(Debug, Clone)]
pub(crate) struct Access {
    store: Store,
    /// The Azure storage account.
    account: String,
    /// The AWS region.
    region: String,
    credentials: Credentials,
    pub(crate) tls: Tls,
}

#[derive(Debug, Clone)]
enum Credentials {
    Fixed(Arc<Credential>),
    Renewing(Arc<Renewing>),
}

impl Access {
    /// Prepares access to a store with an HTTP API. No token is requested before the first request.
    ///
    /// # Errors
    /// Returns an error if the secret or a certificate is malformed, or a task uses the node's own identity.
    pub(crate) fn new(store: Store, connection: &Connection) -> Result<Access, Error> {
        let auth = Auth::of(store, connection.settings()).map_err(Error::invalid)?;
        tracing::debug!(?store, provider = auth.name(), "selected the credential provider");

        check_not_ambient(auth, is_task())?;

        let credentials = if auth.is_renewable() || auth == Auth::Node {
            let connection = connection.clone();
            Credentials::Renewing(Arc::new(Renewing::new(move || providers::fetch(auth, &connection))))
        } else {
            Credentials::Fixed(Arc::new(Credential::from_secret(store, auth, connection)?))
        };

        Ok(Access {
            store,
            account: connection.get("account").unwrap_or_default().to_owned(),
            region: aws::region(connection).to_owned(),
            credentials,
            tls: Tls::new(store, connection)?,
        })
    }

    /// Returns a valid credential, renewing it if it is about to expire.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if it is worth trying again.
    pub(crate) fn credential(&self) -> Result<Arc<Credential>, Error> {
        match &self.credentials {
            Credentials::Fixed(credential) => Ok(credential.clone()),
            Credentials::Renewing(renewing) => renewing.current().map_err(|error| {
                if error.kind == Kind::Unavailable { error } else { error.with_origin(Origin::Account) }
            }),
        }
    }

    /// Returns a message for the user if the credential is an Azure shared access signature (SAS) that has
    /// expired.
    pub(crate) fn explain_expiry(&self) -> Option<String> {
        let Credentials::Fixed(credential) = &self.credentials else { return None };
        let text = credential.sas_field("se")?;

        // The expiry may be just a date.
        let expiry: jiff::Timestamp = text.parse().or_else(|_| format!("{text}T00:00Z").parse()).ok()?;
        if expiry > jiff::Timestamp::now() {
            return None;
        }

        Some(format!("the SAS expired at {expiry}; use a new one"))
    }

    /// Adds the current credential, or a signature made with it, to a complete request.
    pub(crate) fn authorize(&self, request: &mut Request<&[u8]>) -> Result<(), Error> {
        match &*self.credential()? {
            Credential::Anonymous => Ok(()),
            Credential::Header(value) => set_header(request, AUTHORIZATION.as_str(), value),
            Credential::Bearer(token) => {
                if self.store != Store::Gcs {
                    set_header(request, "x-ms-date", &http_date())?;
                }
                set_header(request, AUTHORIZATION.as_str(), &format!("Bearer {token}"))
            }
            Credential::Sas(token) => {
                let separator = if request.uri().query().is_some() { '&' } else { '?' };
                let url = format!("{}{separator}{token}", request.uri());
                *request.uri_mut() = url.parse().map_err(|_| cannot_sign("the SAS token is malformed"))?;
                Ok(())
            }
            Credential::AzureKey(key) => shared_key::sign(request, self.store, &self.account, key),
            Credential::Aws(credential) => {
                // A payload needs no signature, because it carries its own checksum.
                let authorizer = AwsAuthorizer::new(credential, "s3", &self.region).with_sign_payload(false);
                sign(request, |head| authorizer.try_authorize(head, None))
            }
        }
    }
}

/// Obtains a temporary credential for a node identity, given as the text of a connection. Returns the line of
/// JSON that the agent passes to tasks with `auth=node`.
///
/// # Errors
/// Returns an error if the settings are invalid, or the provider issues no credential.
pub fn fetch_token(text: &str) -> Result<String, Error> {
    let connection = Connection::parse(text);
    let kind = connection.require("kind")?;
    connection::check_identity(kind, connection.settings()).map_err(Error::invalid)?;

    let store = Store::from_kind(kind).ok_or_else(|| Error::invalid(format!("unknown kind `{kind}`")))?;
    let auth = Auth::of(store, connection.settings()).map_err(Error::invalid)?;
    let token = providers::fetch(auth, &connection)?;
    serde_json::to_string(&token).map_err(Error::invalid)
}

/// Keeps a tenant from using a provider that takes its credentials from the host rather than from the connection.
fn check_not_ambient(auth: Auth, is_for_tenant: bool) -> Result<(), Error> {
    if !(auth.is_ambient() && is_for_tenant) {
        return Ok(());
    }

    let message = format!(
        "cannot use `auth={}` in a task: a node's identity belongs to no tenant; have it listed in the node's policy, \
         and set `--auth node --identity NAME` on the connection",
        auth.name()
    );
    Err(Error::new(Kind::AccessDenied, message))
}

fn is_task() -> bool {
    std::env::var_os("BERTH_TASK").is_some()
}

/// Lets the library's authorizer add its headers. It sees the request without the body, which would
/// have to be copied.
fn sign(
    request: &mut Request<&[u8]>,
    authorize: impl FnOnce(&mut HttpRequest) -> object_store::Result<()>,
) -> Result<(), Error> {
    // The library panics on a URL that this parser rejects.
    let url = Url::parse(&request.uri().to_string()).map_err(cannot_sign)?;

    // The library would sign the normalized path, which names another object.
    if url.path() != request.uri().path() {
        let message =
            format!("cannot access {}: the name has a `.` or `..` segment; exclude it", request.uri().path());
        return Err(Error::new(Kind::Rejected, message));
    }

    let mut head = HttpRequest::new(HttpRequestBody::empty());
    *head.method_mut() = request.method().clone();
    *head.uri_mut() = request.uri().clone();
    *head.headers_mut() = std::mem::take(request.headers_mut());
    if !request.body().is_empty() {
        head.headers_mut().insert(CONTENT_LENGTH, request.body().len().into());
    }

    authorize(&mut head).map_err(cannot_sign)?;
    *request.headers_mut() = head.into_parts().0.headers;
    Ok(())
}

fn set_header(request: &mut Request<&[u8]>, name: &'static str, value: &str) -> Result<(), Error> {
    let value = HeaderValue::from_bytes(value.as_bytes())
        .map_err(|_| cannot_sign("the secret contains a line break"))?;
    request.headers_mut().insert(name, value);
    Ok(())
}

fn cannot_sign(cause: impl std::fmt::Display) -> Error {
    Error::invalid(format!("cannot authorize the request: {cause}"))
}

/// Formats the current time as an HTTP date: `Tue, 22 Dec 2026 03:12:40 GMT`.
fn http_date() -> String {
    jiff::Timestamp::now().strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authorize(store: Store, connection: &str, request: http::request::Builder) -> Result<String, Error> {
        let mut request = request.body(&[][..]).unwrap();
        Access::new(store, &Connection::parse(connection))?.authorize(&mut request)?;
        Ok(request.uri().to_string())
    }

    #[test]
    fn appends_sas_token_and_hides_it_in_debug() {
        let connection = "endpoint=https://h/\n\n?sv=1&sig=a%3D\n";
        let url = authorize(Store::Azure, connection, Request::get("https://h/box/a%20b?comp=x"));
        assert_eq!(url.unwrap(), "https://h/box/a%20b?comp=x&sv=1&sig=a%3D");
        let access = Access::new(Store::Azure, &Connection::parse(connection)).unwrap();
        assert!(!format!("{access:?}").contains("sig="));
    }

    #[test]
    fn input_that_the_library_cannot_sign_is_an_error() {
        let with_metadata = Request::put("https://h/box/a").header("x-ms-meta-city", "Zürich".as_bytes());
        assert!(authorize(Store::Azure, "account=a\n\nQQ==", with_metadata).is_err());
        assert!(authorize(Store::Azure, "account=a\n\nno key", Request::get("https://h/")).is_err());
        assert!(authorize(Store::S3, "account=a\n\ns", Request::get("https://1.2.3.4.5/")).is_err());
        let dotted = authorize(Store::S3, "account=a\n\ns", Request::get("https://h/b/x/../y"));
        assert_eq!(dotted.unwrap_err().kind, Kind::Rejected);
        assert!(authorize(Store::S3, "account=a\u{7}\n\ns", Request::get("https://h/")).is_err());
    }
}
