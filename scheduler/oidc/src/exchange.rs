//! Redeems an authorization code at the token endpoint (RFC 6749, section 4.1.3).
//!
//! The library's own request is not used, because it fails on response fields that Berth does not need, such as an
//! `expires_in` that is a string, and because it parses the ID token strictly.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_scheduler::auth::sso::Proof;
use openidconnect::core::{CoreClientAuthMethod, CoreProviderMetadata};
use openidconnect::http::Request;
use openidconnect::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use openidconnect::url::form_urlencoded::{Serializer, byte_serialize};
use openidconnect::{ClientSecret, HttpRequest, HttpResponse};
use serde_json::Value;

use crate::Error;
use crate::id_token::IdToken;

pub(crate) fn request(
    provider: &CoreProviderMetadata,
    client_id: &str,
    client_secret: Option<&ClientSecret>,
    proof: &Proof,
) -> Result<HttpRequest, Error> {
    let endpoint = provider.token_endpoint();
    let endpoint =
        endpoint.ok_or_else(|| Error::Exchange("the provider has no token endpoint".to_owned()))?;
    let mut request = Request::post(endpoint.as_str())
        .header(ACCEPT, "application/json")
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded");

    let mut form = Serializer::new(String::new());
    form.append_pair("grant_type", "authorization_code")
        .append_pair("code", &proof.code)
        .append_pair("code_verifier", &proof.verifier)
        .append_pair("redirect_uri", &proof.redirect_uri);

    // HTTP Basic authentication is the default (OpenID Connect Discovery 1.0, section 3).
    let methods = provider.token_endpoint_auth_methods_supported();
    let has_basic = methods.is_none_or(|methods| methods.contains(&CoreClientAuthMethod::ClientSecretBasic));
    match client_secret {
        Some(secret) if has_basic => {
            let encode = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
            let credentials = BASE64.encode(format!("{}:{}", encode(client_id), encode(secret.secret())));
            request = request.header(AUTHORIZATION, format!("Basic {credentials}"));
        }
        Some(secret) => {
            form.append_pair("client_id", client_id).append_pair("client_secret", secret.secret());
        }
        None => {
            form.append_pair("client_id", client_id);
        }
    }

    request.body(form.finish().into_bytes()).map_err(|error| Error::Exchange(error.to_string()))
}

pub(crate) fn id_token(response: &HttpResponse) -> Result<IdToken, Error> {
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if let Some(code) = body["error"].as_str() {
        let description = body["error_description"].as_str().unwrap_or("the provider gave no reason");
        return Err(Error::Exchange(format!("{code}: {description}")));
    }
    if !response.status().is_success() {
        return Err(Error::Exchange(format!("the provider returned `{}`", response.status())));
    }

    let text = body["id_token"].as_str();
    IdToken::parse(text.ok_or_else(|| Error::Exchange("the response has no ID token".to_owned()))?)
}
