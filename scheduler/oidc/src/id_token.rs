//! Verifies an ID token (OpenID Connect Core 1.0, section 3.1.3.7).
//!
//! The library rejects a token if any standard claim has an unexpected type, and many providers deviate from the
//! standard in some claim. It therefore checks a copy with only the [`CHECKED_CLAIMS`], and the signature is verified
//! separately, over the original bytes.

use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::general_purpose::NO_PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose};
use openidconnect::core::{CoreIdToken, CoreIdTokenVerifier, CoreJsonWebKey, CoreProviderMetadata};
use openidconnect::{
    ClaimsVerificationError, ClientId, ClientSecret, JsonWebKey as _, JwsSigningAlgorithm as _, Nonce,
    SignatureVerificationError,
};
use serde_json::{Map, Value};

use crate::Error;

/// Tolerates encodings that are not canonical, which cannot defeat a signature over the original text.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    NO_PAD.with_decode_allow_trailing_bits(true).with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
const CHECKED_CLAIMS: [&str; 7] = ["iss", "sub", "aud", "azp", "exp", "iat", "nonce"];

/// An ID token that has not been verified.
pub(crate) struct IdToken {
    /// The encoded header and payload, as they were signed.
    signing_input: String,
    signature: Vec<u8>,
    claims: Map<String, Value>,
    /// The same header with only the [`CHECKED_CLAIMS`].
    reduced: CoreIdToken,
}

/// What an ID token must match.
pub(crate) struct Expected<'a> {
    pub(crate) provider: &'a CoreProviderMetadata,
    pub(crate) client_id: ClientId,
    pub(crate) client_secret: Option<ClientSecret>,
    pub(crate) nonce: &'a Nonce,
}

impl IdToken {
    /// Parses the compact serialization of a JSON Web Signature (RFC 7515, section 7.1).
    pub(crate) fn parse(text: &str) -> Result<IdToken, Error> {
        let invalid = |cause: &dyn std::fmt::Display| Error::Exchange(format!("invalid ID token: {cause}"));
        let [header, payload, signature] = text.split('.').collect::<Vec<_>>()[..] else {
            return Err(invalid(&"it is not a signed JWT; disable the encryption of ID tokens"));
        };

        let decode = |part: &str| BASE64.decode(part).map_err(|error| invalid(&error));
        let claims: Map<String, Value> =
            serde_json::from_slice(&decode(payload)?).map_err(|error| invalid(&error))?;

        let mut checked = claims.clone();
        checked.retain(|name, _| CHECKED_CLAIMS.contains(&name.as_str()));
        let reduced = format!("{header}.{}.", BASE64.encode(Value::Object(checked).to_string()));

        Ok(IdToken {
            signing_input: format!("{header}.{payload}"),
            signature: decode(signature)?,
            claims,
            reduced: reduced.parse().map_err(|error: serde_json::Error| invalid(&error))?,
        })
    }

    /// Checks the signature, issuer, audience, expiry and nonce, and returns all claims.
    pub(crate) fn verify(&self, expected: &Expected<'_>) -> Result<Value, ClaimsVerificationError> {
        let Expected { provider, client_id, nonce, .. } = expected;
        let verifier = CoreIdTokenVerifier::new_public_client(
            client_id.clone(),
            provider.issuer().clone(),
            provider.jwks().clone(),
        );
        self.verify_signature(&verifier, expected).map_err(ClaimsVerificationError::SignatureVerification)?;

        // Providers such as Zitadel list further audiences, and name the client that got the token in `azp`.
        let authorized_party = self.claims.get("azp").and_then(Value::as_str);
        if let Some(other) = authorized_party
            && other != client_id.as_str()
        {
            let reason = format!("the token was issued to the client `{other}`");
            return Err(ClaimsVerificationError::InvalidAudience(reason));
        }

        let names_this_client = authorized_party.is_some();
        let verifier = verifier
            .insecure_disable_signature_check()
            .set_other_audience_verifier_fn(move |_| names_this_client);
        self.reduced.claims(&verifier, *nonce)?;
        Ok(Value::Object(self.claims.clone()))
    }

    fn verify_signature(
        &self,
        verifier: &CoreIdTokenVerifier<'_>,
        expected: &Expected<'_>,
    ) -> Result<(), SignatureVerificationError> {
        let disallowed = |reason: &str| SignatureVerificationError::DisallowedAlg(reason.to_owned());
        let algorithm = self.reduced.signing_alg()?;
        if !expected.provider.id_token_signing_alg_values_supported().contains(algorithm) {
            return Err(disallowed("the provider's metadata does not list the token's algorithm"));
        }

        let key = if algorithm.uses_shared_secret() {
            let secret = expected.client_secret.as_ref();
            let secret =
                secret.ok_or_else(|| disallowed("a public client cannot verify a symmetric signature"))?;
            CoreJsonWebKey::new_symmetric(secret.secret().clone().into_bytes())
        } else {
            self.reduced.signing_key(verifier)?.clone()
        };
        key.verify_signature(algorithm, self.signing_input.as_bytes(), &self.signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_payloads_are_safe() {
        let header = BASE64.encode(r#"{"alg":"RS256"}"#);
        let payload = r#"{"iss":"https://a","sub":"b","aud":["c"],"exp":2,"iat":1,"updated_at":"today"}"#;
        berth_fuzz::check_parser(&[payload], |text| {
            IdToken::parse(&format!("{header}.{}.", BASE64.encode(text))).is_ok()
        });
    }
}
