//! Reads the user's name and groups from an ID token. Providers disagree on the names of these claims.

use berth_scheduler::auth::sso::User;
use openidconnect::core::{
    CoreGenderClaim, CoreIdToken, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm,
};
use openidconnect::{AdditionalClaims, IdTokenClaims};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Config, Error};

/// All claims that the standard does not define.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OtherClaims {
    #[serde(flatten)]
    claims: Map<String, Value>,
}

impl AdditionalClaims for OtherClaims {}

pub(crate) type IdToken = openidconnect::IdToken<
    OtherClaims,
    CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm,
    CoreJwsSigningAlgorithm,
>;

/// Parses a token again, keeping the claims that the library's default type discards.
pub(crate) fn reparse(id_token: &CoreIdToken) -> Result<IdToken, Error> {
    id_token.to_string().parse().map_err(|error| Error::Exchange(format!("invalid ID token: {error}")))
}

pub(crate) fn user(
    verified: &IdTokenClaims<OtherClaims, CoreGenderClaim>,
    config: &Config,
) -> Result<User, Error> {
    let claims = serde_json::to_value(verified).unwrap_or_default();
    let name = name(&claims, &config.username_claim)?;
    Ok(User { id: verified.subject().to_string(), name, groups: groups(&claims, &config.groups_claim)? })
}

fn name(claims: &Value, claim: &str) -> Result<String, Error> {
    // Some providers let users enter any address, and only mark it as unverified.
    let is_unverified = claim == "email" && claims["email_verified"] == false;
    match claims[claim].as_str() {
        Some(name) if !is_unverified => Ok(name.to_owned()),
        _ => Err(Error::Claim(claim.to_owned())),
    }
}

fn groups(claims: &Value, claim: &str) -> Result<Vec<String>, Error> {
    match &claims[claim] {
        Value::Array(groups) => Ok(groups.iter().filter_map(Value::as_str).map(str::to_owned).collect()),
        Value::String(group) => Ok(vec![group.clone()]),
        // Entra ID replaces more than 200 groups with a reference (OpenID Connect Core 1.0, section 5.6.2).
        _ if !claims["_claim_names"][claim].is_null() => Err(Error::TooManyGroups),
        _ => Err(Error::Claim(claim.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_are_a_list_or_one_name() {
        let claims = json!({ "a": ["x", 1, "y"], "b": "x", "c": {}, "_claim_names": { "d": "src1" } });
        assert_eq!(groups(&claims, "a").unwrap(), ["x", "y"]);
        assert_eq!(groups(&claims, "b").unwrap(), ["x"]);
        assert!(matches!(groups(&claims, "c"), Err(Error::Claim(_))));
        assert!(matches!(groups(&claims, "d"), Err(Error::TooManyGroups)));
    }

    #[test]
    fn unverified_email_address_is_not_a_name() {
        assert!(name(&json!({ "email": "a@b", "email_verified": false }), "email").is_err());
        assert_eq!(name(&json!({ "email": "a@b" }), "email").unwrap(), "a@b");
    }
}
