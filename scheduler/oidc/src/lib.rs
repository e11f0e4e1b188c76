//! An OpenID Connect relying party for the authorization code flow (OpenID Connect Core 1.0, section 3.1) with PKCE
//! (RFC 7636). The `openidconnect` crate implements discovery, the authorization request, and the checks of ID tokens.
//!
//! No state is kept between the two halves of a sign-in. The client holds the PKCE verifier, and the nonce is the
//! verifier's hash (Core, section 15.5.2), so an ID token is accepted only from the client that started its sign-in.

#![forbid(unsafe_code)]

mod claims;
mod exchange;
mod http;
mod id_token;

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_daemon::tasks::with_causes;
use berth_scheduler::auth::sso::{Challenge, IdentityProvider, Proof, ProviderError, User};
use openidconnect::core::{CoreAuthenticationFlow, CoreClient, CoreProviderMetadata};
use openidconnect::{
    ClaimsVerificationError, ClientId, ClientSecret, CsrfToken, EndpointMaybeSet, EndpointNotSet,
    EndpointSet, HttpResponse, IssuerUrl, Nonce, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope,
    SyncHttpClient as _,
};
use serde_json::Value;

use crate::http::HttpClient;
use crate::id_token::{Expected, IdToken};

/// How long the provider's metadata and signing keys are cached.
const METADATA_LIFETIME: Duration = Duration::from_secs(300);
/// The lengths that RFC 7636 allows. The library panics on others.
const VERIFIER_BYTES: RangeInclusive<usize> = 43..=128;

/// A client that was configured from the provider's metadata.
type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

#[derive(Debug, Clone)]
pub struct Config {
    /// The provider's issuer URL, exactly as in its ID tokens.
    pub issuer: String,
    pub client_id: String,
    /// A file with the client secret. It is read for each sign-in, so that it can be replaced. `None` for a public
    /// client.
    pub client_secret_file: Option<PathBuf>,
    /// A PEM file with the CAs to trust instead of the host's.
    pub ca_file: Option<PathBuf>,
    /// The scopes to request in addition to `openid`.
    pub scopes: Vec<String>,
    pub username_claim: String,
    pub groups_claim: String,
}

/// Messages include their causes, because clients receive only the text.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid issuer `{0}`; use an https:// URL")]
    Issuer(String),
    #[error("cannot read {}: {cause}", path.display())]
    File { path: PathBuf, cause: io::Error },
    #[error("found no CA certificates; set `server.sso.ca_file` to a PEM file, or install `ca-certificates`")]
    NoCaCertificates,
    #[error("invalid {0}")]
    Request(&'static str),
    #[error(
        "cannot get the identity provider's metadata: {0}; check `server.sso.issuer` and `server.sso.ca_file`"
    )]
    Discovery(String),
    #[error("cannot redeem the authorization code: {0}")]
    Exchange(String),
    #[error("cannot verify the ID token: {}", with_causes(.0))]
    Verification(ClaimsVerificationError),
    #[error(
        "the ID token has no usable `{0}` claim; configure the identity provider to include it, or choose \
         another claim in `[server.sso]`"
    )]
    Claim(String),
    #[error(
        "the user has too many groups to list in an ID token; configure the identity provider to send only the \
         groups that are assigned to this application"
    )]
    TooManyGroups,
}

/// An OpenID Connect provider. It is first contacted at a sign-in, so a server can start while it is down.
#[derive(Debug)]
pub struct Provider {
    config: Config,
    issuer: IssuerUrl,
    http: HttpClient,
    metadata: Mutex<Option<(Instant, Arc<CoreProviderMetadata>)>>,
}

impl Provider {
    /// Checks the configuration and loads the CA certificates, using blocking I/O.
    ///
    /// # Errors
    /// Fails if the issuer is not an HTTPS URL or a file cannot be read.
    pub fn new(config: Config) -> Result<Provider, Error> {
        let issuer = IssuerUrl::new(config.issuer.clone()).ok().filter(|url| url.url().scheme() == "https");
        let issuer = issuer.ok_or_else(|| Error::Issuer(config.issuer.clone()))?;
        let http = HttpClient::new(config.ca_file.as_deref())?;
        let provider = Provider { config, issuer, http, metadata: Mutex::default() };
        provider.client_secret()?;
        Ok(provider)
    }

    fn client_secret(&self) -> Result<Option<ClientSecret>, Error> {
        let Some(path) = &self.config.client_secret_file else { return Ok(None) };
        let text = berth_text::read_file(path).map_err(|cause| Error::File { path: path.clone(), cause })?;
        Ok(Some(ClientSecret::new(text.trim().to_owned())))
    }

    fn client(&self, redirect_uri: &str) -> Result<Client, Error> {
        let redirect =
            RedirectUrl::new(redirect_uri.to_owned()).map_err(|_| Error::Request("redirect URI"))?;
        let metadata = self.metadata()?;
        let id = ClientId::new(self.config.client_id.clone());
        let client = CoreClient::from_provider_metadata((*metadata).clone(), id, self.client_secret()?);
        Ok(client.set_redirect_uri(redirect))
    }

    fn metadata(&self) -> Result<Arc<CoreProviderMetadata>, Error> {
        if let Some((fetched, metadata)) = &*self.cache()
            && fetched.elapsed() < METADATA_LIFETIME
        {
            return Ok(Arc::clone(metadata));
        }

        let fetch = |request| self.http.call(request).map(without_unused_metadata);
        let metadata = CoreProviderMetadata::discover(&self.issuer, &fetch);
        let metadata = Arc::new(metadata.map_err(|error| Error::Discovery(with_causes(&error)))?);
        *self.cache() = Some((Instant::now(), Arc::clone(&metadata)));
        Ok(metadata)
    }

    fn cache(&self) -> MutexGuard<'_, Option<(Instant, Arc<CoreProviderMetadata>)>> {
        self.metadata.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn redeem(&self, proof: &Proof) -> Result<IdToken, Error> {
        let provider = self.metadata()?;
        let secret = self.client_secret()?;
        let request = exchange::request(&provider, &self.config.client_id, secret.as_ref(), proof)?;
        let response = self.http.call(request).map_err(|error| Error::Exchange(with_causes(&error)))?;
        exchange::id_token(&response)
    }

    /// Verifies an ID token, and returns its user.
    fn verify(&self, id_token: &IdToken, nonce: &Nonce) -> Result<User, Error> {
        let provider = self.metadata()?;
        let expected = Expected {
            provider: &provider,
            client_id: ClientId::new(self.config.client_id.clone()),
            client_secret: self.client_secret()?,
            nonce,
        };
        claims::user(&id_token.verify(&expected).map_err(Error::Verification)?, &self.config)
    }
}

impl IdentityProvider for Provider {
    fn begin(&self, redirect_uri: &str) -> Result<Challenge, ProviderError> {
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let nonce = nonce_for(&challenge);
        let (url, state, _) = self
            .client(redirect_uri)?
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, CsrfToken::new_random, || nonce)
            .add_scopes(self.config.scopes.iter().cloned().map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        Ok(Challenge { url: url.into(), state: state.into_secret(), verifier: verifier.into_secret() })
    }

    fn finish(&self, proof: &Proof) -> Result<User, ProviderError> {
        if !VERIFIER_BYTES.contains(&proof.verifier.len()) {
            return Err(Error::Request("code verifier").into());
        }
        let verifier = PkceCodeVerifier::new(proof.verifier.clone());
        let nonce = nonce_for(&PkceCodeChallenge::from_code_verifier_sha256(&verifier));
        let id_token = self.redeem(proof)?;
        match self.verify(&id_token, &nonce) {
            // The provider may have rotated its keys since they were cached.
            Err(Error::Verification(ClaimsVerificationError::SignatureVerification(_))) => {
                *self.cache() = None;
                Ok(self.verify(&id_token, &nonce)?)
            }
            verified => Ok(verified?),
        }
    }
}

fn nonce_for(challenge: &PkceCodeChallenge) -> Nonce {
    Nonce::new(challenge.as_str().to_owned())
}

/// Keeps only those fields of a discovery document that Berth uses or the library requires, so that no other can make it
/// invalid. Other responses, such as the key set, pass unchanged.
fn without_unused_metadata(response: HttpResponse) -> HttpResponse {
    const USED: [&str; 8] = [
        "issuer",
        "authorization_endpoint",
        "token_endpoint",
        "token_endpoint_auth_methods_supported",
        "jwks_uri",
        "response_types_supported",
        "subject_types_supported",
        "id_token_signing_alg_values_supported",
    ];

    response.map(|body| match serde_json::from_slice(&body) {
        Ok(Value::Object(mut fields)) if fields.contains_key("jwks_uri") => {
            fields.retain(|name, _| USED.contains(&name.as_str()));
            Value::Object(fields).to_string().into_bytes()
        }
        _ => body,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_redirect_uris_are_safe() {
        berth_fuzz::check_parser(&["http://127.0.0.1:8400/callback?a=1", "https://berth.example/"], |text| {
            RedirectUrl::new(text.to_owned()).is_ok()
        });
    }
}
