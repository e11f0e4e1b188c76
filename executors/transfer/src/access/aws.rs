//! The AWS providers that `object_store` lacks: STS `AssumeRole`, and the shared credentials file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{env, fs};

use berth_transfer_spec::connection::Auth;
use http::Request;
use http::header::CONTENT_TYPE;
use object_store::aws::AwsAuthorizer;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{SHA256, digest};

use super::credential::{TokenSecret, access_key};
use super::token_client::{TokenClient, field};
use crate::error::{Error, Kind};
use crate::spec::Connection;

/// The name under which role sessions appear in CloudTrail.
pub(super) const SESSION_NAME: &str = "berth";

pub(super) fn region(connection: &Connection) -> &str {
    connection.get("region").unwrap_or("us-east-1")
}

/// Returns the URL of an AWS service in a region. The regions in China have a domain of their own.
pub(crate) fn endpoint(service: &str, region: &str) -> String {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    format!("https://{service}.{region}.{domain}")
}

/// Exchanges the connection's access key for the temporary credentials of its `role`.
pub(super) fn assume_role(connection: &Connection, client: &TokenClient) -> Result<TokenSecret, Error> {
    let key = access_key(Auth::AssumeRole, connection)?;
    let region = region(connection);
    let mut form = format!("Action=AssumeRole&Version=2011-06-15&RoleSessionName={SESSION_NAME}");
    for (parameter, setting) in [("RoleArn", "role"), ("ExternalId", "external_id")] {
        if let Some(value) = connection.get(setting) {
            form += &format!("&{parameter}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
        }
    }

    let default_url = endpoint("sts", region);
    let mut request = Request::post(connection.get("authority").unwrap_or(&default_url))
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(form.as_bytes())
        .map_err(|error| client.error(Kind::Invalid, error))?;

    let checksum = digest(&SHA256, form.as_bytes());
    let authorizer = AwsAuthorizer::new(&key, "sts", region);
    super::sign(&mut request, |head| authorizer.try_authorize(head, Some(checksum.as_ref())))?;

    let body = client.send(request)?;
    let part = |name| field(&body, name).ok_or_else(|| client.invalid_response());
    Ok(TokenSecret::Aws {
        access_key_id: part("AccessKeyId")?,
        secret_access_key: part("SecretAccessKey")?,
        session_token: Some(part("SessionToken")?),
    })
}

/// Reads the keys of the connection's profile from the shared credentials file.
pub(super) fn read_profile(connection: &Connection) -> Result<TokenSecret, Error> {
    let name = connection.get("profile").map(str::to_owned).or_else(|| env::var("AWS_PROFILE").ok());
    let name = name.unwrap_or_else(|| "default".to_owned());
    let path = env::var_os("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
    let path = path.unwrap_or_else(|| env::home_dir().unwrap_or_default().join(".aws/credentials"));

    let unusable = |cause: &dyn std::fmt::Display| {
        let message = format!("cannot use the AWS profile `{name}` in {}: {cause}", path.display());
        Error::new(Kind::AccessDenied, message)
    };

    let text = fs::read_to_string(&path).map_err(|error| unusable(&error))?;
    let profile = section(&text, &name);
    if profile.contains_key("role_arn") {
        return Err(unusable(&"it names a role; use `--auth assume-role`"));
    }

    let value = |key| profile.get(key).map(|value| (*value).to_owned());
    let missing = || unusable(&"it has no access key; add one with `aws configure`");
    Ok(TokenSecret::Aws {
        access_key_id: value("aws_access_key_id").ok_or_else(missing)?,
        secret_access_key: value("aws_secret_access_key").ok_or_else(missing)?,
        session_token: value("aws_session_token"),
    })
}

/// Returns the entries of one section of an INI file.
fn section<'a>(text: &'a str, name: &str) -> BTreeMap<&'a str, &'a str> {
    let is_heading =
        |line: &str| line.strip_prefix('[').and_then(|rest| rest.split(']').next()) == Some(name);
    let lines = text.lines().map(str::trim).skip_while(|line| !is_heading(line)).skip(1);
    let entries = lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
    entries.map(|(key, value)| (key.trim(), value.trim())).collect()
}
