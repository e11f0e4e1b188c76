//! Single sign-on. The caller sends a browser to the identity provider and receives the redirect; a server does the rest.

use std::fmt;
use std::time::Duration;

use berth_api::bearer;
use berth_api::internal::sso_client::SsoClient;
use berth_api::internal::{BeginSsoReply, BeginSsoRequest, FinishSsoRequest};
use berth_api::time;

use crate::access::generate_token;
use crate::client::{Client, call};
use crate::error::{Error, Rejection};

/// The result of the browser's visit to the identity provider.
#[derive(Debug, Clone)]
pub struct SsoRedirect {
    /// The URI that was passed to [`Client::begin_sso`].
    pub redirect_uri: String,
    /// The redirect's `code` parameter.
    pub code: String,
    /// The verifier that [`Client::begin_sso`] returned.
    pub verifier: String,
    /// The tenant to sign in to. If empty, the servers choose one.
    pub tenant: String,
}

/// A token that was issued through single sign-on.
#[derive(Clone)]
pub struct SsoToken {
    pub token: String,
    pub lifetime: Duration,
    /// All tenants that the user can sign in to. An empty name stands for the whole cluster.
    pub tenants: Vec<String>,
}

impl fmt::Debug for SsoToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SsoToken").field("lifetime", &self.lifetime).finish_non_exhaustive()
    }
}

impl Client {
    /// Starts a sign-in. Send the browser to the returned URL, and check that the redirect has the returned `state`.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if the server has no single sign-on, and [`Error::Token`] if the identity provider
    /// is unreachable, or if a server is on another host and [`crate::Config::ca_fingerprint`] is not set.
    #[doc(hidden)]
    pub async fn begin_sso(&self, redirect_uri: &str) -> Result<BeginSsoReply, Error> {
        // An impostor could relay the sign-in to the real cluster, and get a token in the user's name.
        if let Some(endpoint) = self.endpoints().configured().iter().find(|endpoint| !endpoint.is_private()) {
            let message =
                format!("cannot verify {}: the fingerprint of the cluster's CA is unknown", endpoint.name());
            return Err(Error::Token(Rejection { code: String::new(), message }));
        }

        let request = BeginSsoRequest { redirect_uri: redirect_uri.to_owned() };
        self.read(call!(SsoClient::begin, request)).await
    }

    /// Finishes a sign-in. As in [`Client::create_token`], the token's secret never leaves this process.
    ///
    /// # Errors
    /// Returns [`Error::Token`] if the provider rejects the code, or none of the user's groups has access.
    #[doc(hidden)]
    pub async fn finish_sso(&self, redirect: SsoRedirect) -> Result<SsoToken, Error> {
        let SsoRedirect { redirect_uri, code, verifier, tenant } = redirect;
        let (secret, hash) = generate_token();
        let request = FinishSsoRequest { redirect_uri, code, verifier, tenant, hash: hash.into() };
        let reply = self.send_once(call!(SsoClient::finish, request)).await?;

        Ok(SsoToken {
            token: bearer::with_fingerprint(&secret, &reply.ca_fingerprint),
            lifetime: time::to_std(reply.lifetime),
            tenants: reply.tenants,
        })
    }
}
