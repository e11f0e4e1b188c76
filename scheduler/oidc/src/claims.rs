//! Reads the user's name and groups from an ID token. Providers disagree on the names of these claims.

use berth_scheduler::auth::sso::User;
use serde_json::Value;

use crate::{Config, Error};

/// Returns the user of a verified token's claims.
pub(crate) fn user(claims: &Value, config: &Config) -> Result<User, Error> {
    Ok(User {
        id: name(claims, "sub")?,
        name: name(claims, &config.username_claim)?,
        groups: groups(claims, &config.groups_claim)?,
    })
}

fn name(claims: &Value, claim: &str) -> Result<String, Error> {
    // Some providers let users enter any address. Cognito sends `email_verified` as a string.
    let verified = &claims["email_verified"];
    if claim == "email" && !(verified.is_null() || *verified == true || *verified == "true") {
        return Err(Error::Claim(claim.to_owned()));
    }

    claims[claim].as_str().map(str::to_owned).ok_or_else(|| Error::Claim(claim.to_owned()))
}

fn groups(claims: &Value, claim: &str) -> Result<Vec<String>, Error> {
    match &claims[claim] {
        Value::Array(groups) => Ok(groups.iter().filter_map(Value::as_str).map(str::to_owned).collect()),
        Value::String(group) => Ok(vec![group.clone()]),
        // Zitadel maps each role to the organizations that have granted it.
        Value::Object(groups) => {
            let granted = groups.iter().filter(|(_, grant)| grant.is_object() || **grant == true);
            Ok(granted.map(|(group, _)| group.clone()).collect())
        }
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
    fn groups_are_a_list_a_map_or_one_name() {
        let claims = json!({ "a": ["x", 1, "y"], "b": "x", "c": { "x": {}, "y": false }, "_claim_names": { "d": "1" } });
        assert_eq!(groups(&claims, "a").unwrap(), ["x", "y"]);
        assert_eq!(groups(&claims, "b").unwrap(), ["x"]);
        assert_eq!(groups(&claims, "c").unwrap(), ["x"]);
        assert!(matches!(groups(&claims, "e"), Err(Error::Claim(_))));
        assert!(matches!(groups(&claims, "d"), Err(Error::TooManyGroups)));
    }

    #[test]
    fn unverified_email_address_is_not_a_name() {
        let with_mark = |mark: Value| name(&json!({ "email": "a@b", "email_verified": mark }), "email");
        for mark in [json!(false), json!("false"), json!(0)] {
            assert!(with_mark(mark).is_err());
        }
        for mark in [json!(true), json!("true")] {
            assert_eq!(with_mark(mark).unwrap(), "a@b");
        }
        assert_eq!(name(&json!({ "email": "a@b" }), "email").unwrap(), "a@b");
    }
}
