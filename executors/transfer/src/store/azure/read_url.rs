//! URLs with which another storage account can read one blob.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use http::Method;
use http_body_util::BodyExt as _;
use object_store::azure::{AzureCredential, MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::signer::Signer as _;
use object_store::{ClientOptions, RetryConfig, StaticCredentialProvider};
use percent_encoding::utf8_percent_encode;

use super::account::Account;
use super::{Azure, SCHEME};
use crate::access::Credential;
use crate::error::Error;
use crate::store::objects::{IN_PATH, ObjectClient, Protocol as _, Request};
use crate::store::{Entry, Reference};

/// A signature must be valid until the copy ends. It lasts this long, plus the time that the blob takes at
/// [`SLOWEST_COPY`] bytes per second.
const MIN_VALIDITY: Duration = Duration::from_secs(3600);
const SLOWEST_COPY: u64 = 4 << 20;
/// The limit for a user delegation SAS.
const MAX_VALIDITY: Duration = Duration::from_secs(6 * 24 * 3600);

/// Creates a read-only SAS for one blob, from the account key or from a user delegation key.
#[derive(Default)]
pub(super) struct UrlSigner {
    account_name: String,
    signer: OnceLock<Option<MicrosoftAzure>>,
    /// The service has refused a user delegation key.
    is_refused: AtomicBool,
}

impl std::fmt::Debug for UrlSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UrlSigner").field("account_name", &self.account_name).finish_non_exhaustive()
    }
}

impl UrlSigner {
    pub(super) fn new(account_name: &str) -> UrlSigner {
        UrlSigner { account_name: account_name.to_owned(), ..UrlSigner::default() }
    }
}

impl Azure {
    /// Returns the location of an entry's blob. If no SAS can be created, its URL works only within the account,
    /// or for a public blob.
    pub(super) fn reference_to(&self, entry: &Entry) -> Result<Reference, Error> {
        let account = &self.api.account;
        let path = self.blob(entry);
        let url = format!("{}/{}", account.endpoint(), utf8_percent_encode(&path, IN_PATH));
        let validity = MAX_VALIDITY.min(MIN_VALIDITY + Duration::from_secs(entry.size / SLOWEST_COPY));
        let credential = account.access().credential()?;
        let sas = match &*credential {
            Credential::Sas(token) => Some(token.clone()),
            credential => self.create_sas(credential, &self.scope.name(&entry.path), validity),
        };
        Ok(Reference {
            scheme: SCHEME,
            endpoint: account.endpoint().to_owned(),
            path,
            url: sas.map_or_else(|| url.clone(), |sas| format!("{url}?{sas}")),
            is_secret: matches!(*credential, Credential::Sas(_)),
        })
    }

    fn create_sas(&self, credential: &Credential, name: &str, validity: Duration) -> Option<String> {
        let UrlSigner { signer, is_refused, .. } = &self.url_signer;
        let signer =
            signer.get_or_init(|| self.signer(credential)).as_ref().filter(|_| !is_refused.load(Relaxed))?;
        let path = Path::parse(name).ok().filter(|path| path.as_ref() == name)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().ok()?;
        let signed = runtime.block_on(signer.signed_url(Method::GET, &path, validity));
        signed.inspect_err(|_| is_refused.store(true, Relaxed)).ok()?.query().map(str::to_owned)
    }

    fn signer(&self, credential: &Credential) -> Option<MicrosoftAzure> {
        let credential = match credential {
            Credential::AzureKey { shared_key: AzureCredential::AccessKey(key), .. } => {
                AzureCredential::AccessKey(key.clone())
            }
            // `DelegationClient` sends the current token instead.
            Credential::Bearer(_) => AzureCredential::BearerToken("unused".to_owned()),
            _ => return None,
        };
        let builder = MicrosoftAzureBuilder::new()
            .with_account(&self.url_signer.account_name)
            .with_container_name(&self.container)
            .with_endpoint(self.api.account.endpoint().to_owned())
            .with_credentials(Arc::new(StaticCredentialProvider::new(credential)))
            .with_http_connector(DelegationClient(self.api.clone()))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        builder.build().ok()
    }
}

/// Sends the library's only request, Get User Delegation Key, with the connection's TLS settings and token.
#[derive(Debug, Clone)]
struct DelegationClient(Arc<ObjectClient<Account>>);

impl HttpConnector for DelegationClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for DelegationClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let body = request.into_body().collect().await?.to_bytes();
        let request = Request::post("").query("restype", "service").query("comp", "userdelegationkey");
        // Blocking is harmless, because the runtime exists for this one signature.
        let response = self.0.send(&request.body(&body));
        let response = response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let converted = http::Response::builder().status(response.status).body(response.body.into());
        converted.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))
    }
}
