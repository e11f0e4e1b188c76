//! SeaweedFS, whose own token service issues the temporary credentials that the local endpoints hand out. It
//! checks signatures and session tokens.
//!
//! `cloud.connect(settings, secret)` redefines the connection. `cloud.upload(file, variables)` uploads
//! through it with these environment variables, and `ensure_upload` also checks that the file arrives.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::free_port;
use serde_json::json;

use super::Cloud;
use super::token_service::{Request, Response, serve};
use crate::support::{PrivateCa, SeaweedFs, Workspace, exit, stdout_of};

const ROLE: &str = "arn:aws:iam::role/loader";

/// Temporary credentials for [`ROLE`].
#[derive(Clone)]
struct Session {
    /// The response of the token service.
    xml: String,
    key_id: String,
    secret_key: String,
    token: String,
    expiration: String,
}

impl Session {
    fn new(s3: &SeaweedFs) -> Result<Session> {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--aws-sigv4", "aws:amz:us-east-1:sts", &s3.endpoint]);
        curl.args(["-u", &format!("{}:{}", SeaweedFs::ACCESS_KEY, SeaweedFs::SECRET_KEY)]);
        curl.args([
            "-d",
            &format!("Action=AssumeRole&Version=2011-06-15&RoleSessionName=test&RoleArn={ROLE}"),
        ]);
        let xml = stdout_of(&mut curl)?;
        let field = |name: &str| {
            let rest = xml.split_once(&format!("<{name}>")).with_context(|| xml.clone())?.1;
            anyhow::Ok(rest.split('<').next().unwrap_or_default().to_owned())
        };
        let key_id = field("AccessKeyId")?;
        let secret_key = field("SecretAccessKey")?;
        Ok(Session {
            key_id,
            secret_key,
            token: field("SessionToken")?,
            expiration: field("Expiration")?,
            xml,
        })
    }

    /// Answers like AWS STS, the instance metadata service (version 2) and the container endpoint.
    fn respond(&self, request: &Request) -> Response {
        let credentials = json!({
            "AccessKeyId": self.key_id, "SecretAccessKey": self.secret_key,
            "Token": self.token, "Expiration": self.expiration,
        });
        let roles = "/iam/security-credentials/";
        let has_ticket = request.has(&["metadata-token: ticket"]);
        if request.has(&["action=assumerolewithwebidentity", ROLE, "webidentitytoken=federated"]) {
            Response::ok(self.xml.replace("AssumeRoleRes", "AssumeRoleWithWebIdentityRes"))
        } else if request.has(&["put /latest/api/token"]) {
            Response::ok("ticket")
        } else if has_ticket && request.has(&[&format!("{roles} ")]) {
            Response::ok("loader")
        } else if has_ticket && request.has(&[&format!("{roles}loader ")])
            || request.has(&["get /pod ", "authorization: federated"])
            || request.has(&["get /task "])
        {
            Response::ok(credentials)
        } else {
            Response { status: 403, body: "<Error><Code>AccessDenied</Code></Error>".to_owned() }
        }
    }
}

fn iam_config() -> String {
    let policy = |statement| json!({ "Version": "2012-10-17", "Statement": [statement] });
    let trust = policy(json!({ "Effect": "Allow", "Principal": "*", "Action": ["sts:AssumeRole"] }));
    let all = policy(json!({ "Effect": "Allow", "Action": ["s3:*"], "Resource": ["*"] }));
    let config = json!({
        "sts": { "tokenDuration": "1h", "maxSessionLength": "12h", "issuer": "sts", "signingKey": "A".repeat(44) },
        "policy": { "defaultEffect": "Deny" },
        "roles": [{ "roleName": "loader", "roleArn": ROLE, "attachedPolicies": ["all"], "trustPolicy": trust }],
        "policies": [{ "name": "all", "document": all }],
    });
    config.to_string()
}

#[test]
fn s3_works_with_every_kind_of_credential() -> Result<()> {
    let workspace = Workspace::new()?;
    let ca = PrivateCa::new()?;
    let https_port = free_port();

    let files = ca.write_server_files(workspace.dir())?;
    let arguments = [
        format!("-s3.iam.config={}", workspace.write("iam.json", iam_config())?.display()),
        format!("-s3.port.https={https_port}"),
        format!("-s3.cert.file={}", files.certificate.display()),
        format!("-s3.key.file={}", files.key.display()),
        format!("-s3.cacert.file={}", files.ca.display()),
        "-s3.tlsVerifyClientCert".to_owned(),
    ];

    let anonymous = json!({ "name": "anonymous", "actions": ["Read:raw", "List:raw"] });
    let Some(s3) = SeaweedFs::start_with(&[anonymous], &arguments.each_ref().map(String::as_str))? else {
        return Ok(());
    };

    let cloud = Cloud { workspace, store: &s3, kind: "s3", location: format!("endpoint={}", s3.endpoint) };
    let session = Session::new(&s3)?;
    stored_keys_give_sessions(&cloud, &s3, &session)?;
    providers_issue_credentials(&cloud, &serve(None, move |request| session.respond(request))?)?;
    both_sides_are_verified(&cloud, &ca, https_port)?;

    // Anonymous users may read the files that were uploaded above, but may not write.
    cloud.connect("auth=anonymous", "")?;
    cloud.workspace.run("from s3://cloud/raw/\nto $DIR/public/\n")?.expect(exit::OK, "complete")?;
    ensure!(cloud.workspace.read("public/session")? == b"session");
    cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "403").map(drop)
}

fn stored_keys_give_sessions(cloud: &Cloud<'_>, s3: &SeaweedFs, session: &Session) -> Result<()> {
    let Session { key_id, secret_key, token, .. } = session;
    cloud.connect(&format!("auth=session account={key_id}"), &format!("{secret_key} {token}"))?;
    cloud.ensure_upload("session", &[])?;

    // Temporary keys are invalid without their session token.
    cloud.connect(&format!("account={key_id}"), secret_key)?;
    cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "403")?;

    let role =
        format!("auth=assume-role account={} role={ROLE} authority={}", SeaweedFs::ACCESS_KEY, s3.endpoint);
    cloud.connect(&role, SeaweedFs::SECRET_KEY)?;
    cloud.ensure_upload("assume-role", &[])?;
    cloud.connect(&role, "wrong")?;
    cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "auth=assume-role")?;

    let profiles = format!(
        "[default]\naws_access_key_id = other\n[etl]\naws_access_key_id = {key_id}\n\
         aws_secret_access_key = {secret_key}\naws_session_token = {token}\n"
    );
    let path = cloud.workspace.write("profiles", profiles)?;
    cloud.connect("auth=profile profile=etl", "")?;
    cloud.ensure_upload("profile", &[("AWS_SHARED_CREDENTIALS_FILE", &path.to_string_lossy())])
}

fn providers_issue_credentials(cloud: &Cloud<'_>, authority: &str) -> Result<()> {
    let token_file = cloud.workspace.write("federated-token", "federated")?;
    let token_file = &*token_file.to_string_lossy();
    cloud.connect(&format!("auth=web-identity authority={authority}"), "")?;
    cloud.ensure_upload(
        "web-identity",
        &[("AWS_ROLE_ARN", ROLE), ("AWS_WEB_IDENTITY_TOKEN_FILE", token_file)],
    )?;

    let url = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
    let [task, pod] = ["task", "pod"].map(|path| format!("{authority}/{path}"));
    cloud.connect("auth=container", "")?;
    cloud.ensure_upload("task-role", &[(url, &task)])?;
    cloud.ensure_upload(
        "pod-identity",
        &[(url, &pod), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token_file)],
    )?;
    // No other provider takes over, although the environment offers one.
    let keys =
        [("AWS_ACCESS_KEY_ID", SeaweedFs::ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SeaweedFs::SECRET_KEY)];
    cloud
        .upload("denied", &[(url, &pod), keys[0], keys[1]])?
        .expect(exit::ACCESS_DENIED, "auth=container")?;

    let instance = format!("auth=instance authority={authority}");
    cloud.connect(&instance, "")?;
    cloud.ensure_upload("instance", &[])?;
    cloud.workspace.test_connection("cloud")?.expect(exit::OK, "")?;
    cloud.ensure_lent_only_by_the_agent(&instance)
}

fn both_sides_are_verified(cloud: &Cloud<'_>, ca: &PrivateCa, port: u16) -> Result<()> {
    let client = ca.issue("loader")?;
    let https = format!("account={} endpoint=https://127.0.0.1:{port}", SeaweedFs::ACCESS_KEY);
    let with_key = |key: &str| format!("{}\n{key}", SeaweedFs::SECRET_KEY);

    // Mutual TLS fails without the CA, without a client certificate, and with the wrong private key.
    cloud.connect(&format!("{https} {}", client.setting()), &with_key(&client.key))?;
    cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "--ca")?;
    cloud.connect(&format!("{https} {}", ca.setting()), SeaweedFs::SECRET_KEY)?;
    cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "--client-cert")?;
    let mutual = format!("{https} {}{}", ca.setting(), client.setting());
    cloud.connect(&mutual, &with_key(&ca.issue("other")?.key))?;
    cloud.upload("denied", &[])?.expect(exit::INVALID, "belongs to another certificate")?;
    cloud.connect(&mutual, &with_key(&client.key))?;
    cloud.ensure_upload("mutual-tls", &[])
}
