//! Azurite over HTTPS. It checks a token's issuer, audience and lifetime, but not its signature.
//!
//! `cloud.connect(settings, secret)` redefines the connection. `cloud.upload(file, variables)` uploads
//! through it with these environment variables, and `ensure_upload` also checks that the file arrives.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64_URL;
use jiff::Timestamp;
use serde_json::json;

use super::Cloud;
use super::token_service::{Request, Response, serve};
use crate::support::{
    AzureAccount, Azurite, AzuriteOptions, ObjectStore as _, PrivateCa, Workspace, exit, random_bytes,
};

const PRINCIPAL: &str = "auth=client-secret tenant_id=contoso client_id=app";

fn start(ca: &PrivateCa, options: &AzuriteOptions<'_>) -> Result<Option<Azurite>> {
    let dir = tempfile::tempdir()?;
    let files = ca.write_server_files(dir.path())?;
    let certificate = files.certificate.to_string_lossy();
    let key = files.key.to_string_lossy();
    let arguments = ["--oauth", "basic", "--cert", &certificate, "--key", &key];
    Azurite::start_with(&AzuriteOptions { arguments: &arguments, ..*options })
}

fn cloud<'a>(kind: &'static str, account: &'a AzureAccount, ca: &PrivateCa) -> Result<Cloud<'a>> {
    let location = format!("account={} endpoint={} {}", account.name, account.endpoint, ca.setting());
    Ok(Cloud { workspace: Workspace::new()?, store: account, kind, location })
}

fn access_token() -> String {
    let claims = json!({
        "aud": "https://storage.azure.com", "iss": "https://sts.windows.net/contoso/",
        "iat": 1, "nbf": 1, "exp": Timestamp::now().as_second() + 3600,
    });
    [json!({ "alg": "RS256", "typ": "JWT" }), claims, json!("signature")]
        .map(|part| BASE64_URL.encode(part.to_string()))
        .join(".")
}

/// Answers like Microsoft Entra ID and the instance metadata service.
fn issue_token(request: &Request) -> Response {
    let grant =
        ["post /contoso/oauth2/v2.0/token", "client_id=app", "scope=https://storage.azure.com/.default"];
    let has_proof = request.has(&["client_secret=right"]) || request.has(&["client_assertion=federated"]);
    if request.has(&grant) && has_proof {
        Response::ok(json!({ "access_token": access_token(), "expires_in": 3600 }))
    } else if request.has(&["get /identity?", "metadata: true", "client_id=assigned"]) {
        let expires_on = (Timestamp::now().as_second() + 3600).to_string();
        Response::ok(json!({ "access_token": access_token(), "expires_on": expires_on }))
    } else {
        let body = json!({ "error": "invalid_client", "error_description": "AADSTS7000215: not `hunter2`" });
        Response { status: 401, body: body.to_string() }
    }
}

#[test]
fn blobs_work_with_every_kind_of_credential() -> Result<()> {
    let ca = PrivateCa::new()?;
    let Some(azurite) = start(&ca, &AzuriteOptions::default())? else { return Ok(()) };
    let account = azurite.account();
    let cloud = cloud("az", azurite.account(), &ca)?;
    account.create("raw")?;
    server_is_verified(&cloud, account)?;
    providers_issue_tokens(&cloud, &serve(Some(&ca), issue_token)?)?;
    tokens_are_renewed_during_a_transfer(&cloud)?;
    sas_needs_only_the_documented_permissions(&cloud, account)?;
    anonymous_access_reads_public_containers(&cloud, account)
}

fn server_is_verified(cloud: &Cloud<'_>, account: &AzureAccount) -> Result<()> {
    let other_ca = PrivateCa::new()?.setting();
    let other_name = format!("endpoint={}", account.endpoint.replace("127.0.0.1", "localhost"));
    for settings in ["ca=", &other_ca, &other_name] {
        cloud.connect(settings, &account.key())?;
        cloud.upload("untrusted", &[])?.expect(exit::ACCESS_DENIED, "cannot establish TLS")?;
    }
    cloud.connect("ca= tls=require", &account.key())?;
    cloud.ensure_upload("unverified", &[])?;
    cloud.connect("", &account.key())?;
    cloud.ensure_upload("shared-key", &[])
}

fn providers_issue_tokens(cloud: &Cloud<'_>, authority: &str) -> Result<()> {
    let principal = format!("{PRINCIPAL} authority={authority}");
    cloud.connect(&principal, "right")?;
    cloud.ensure_upload("service-principal", &[])?;
    cloud.workspace.test_connection("cloud")?.expect(exit::OK, "")?;
    cloud.connect(&principal, "hunter2")?;
    let denied = cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "invalid_client AADSTS7000215")?;
    ensure!(!denied.stderr.contains("hunter2"), "{denied:?}");

    let token_file = cloud.workspace.write("federated-token", "federated")?;
    let variables = [
        ("AZURE_TENANT_ID", "contoso"),
        ("AZURE_CLIENT_ID", "app"),
        ("AZURE_FEDERATED_TOKEN_FILE", &token_file.to_string_lossy()),
        ("AZURE_AUTHORITY_HOST", authority),
    ];
    cloud.connect("auth=workload-identity", "")?;
    cloud.ensure_upload("workload-identity", &variables)?;
    cloud.upload("denied", &[])?.expect(exit::INVALID, "AZURE_TENANT_ID")?;

    let managed = format!("auth=managed-identity authority={}/identity", serve(None, issue_token)?);
    cloud.connect(&format!("{managed} client_id=assigned"), "")?;
    cloud.ensure_upload("managed-identity", &[])?;
    // No other provider takes over, although the environment offers one.
    cloud.connect(&format!("{managed} client_id=unknown"), "")?;
    cloud.upload("denied", &variables)?.expect(exit::ACCESS_DENIED, "auth=managed-identity")?;
    cloud.ensure_lent_only_by_the_agent(&format!("{managed} client_id=assigned"))
}

fn tokens_are_renewed_during_a_transfer(cloud: &Cloud<'_>) -> Result<()> {
    let requests = Arc::new(AtomicU32::new(0));
    let counter = requests.clone();

    // After one outage, the service issues tokens that last 2 s. The transfer of 4,000 bytes at 1,000 per
    // second outlasts the first of them.
    let authority = serve(None, move |_| match counter.fetch_add(1, Relaxed) {
        0 => Response { status: 503, body: String::new() },
        _ => Response::ok(json!({ "access_token": access_token(), "expires_in": 2 })),
    })?;
    cloud.connect(&format!("{PRINCIPAL} authority={authority}"), "right")?;
    for number in 0..4 {
        cloud.workspace.write(format!("slow/{number}"), random_bytes(1000))?;
    }
    let spec = "from $DIR/slow/\nto az://cloud/raw/slow/\nmax_rate 1000\n";
    cloud.workspace.run(spec)?.expect(exit::OK, "complete: 4 files")?;
    ensure!(cloud.store.get("raw/slow/3")?.body == random_bytes(1000));
    ensure!(requests.load(Relaxed) >= 3, "one outage and at least two tokens");
    Ok(())
}

/// The permissions of a shared access signature are `r`ead, `c`reate, `w`rite, `d`elete and `l`ist.
fn sas_needs_only_the_documented_permissions(cloud: &Cloud<'_>, account: &AzureAccount) -> Result<()> {
    let workspace = &cloud.workspace;
    cloud.connect("", &account.container_sas("raw", "rl"))?;
    let denied = cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "403")?;
    ensure!(!denied.stderr.contains("sig="), "{denied:?}");

    workspace.write("tree/a", "1")?;
    account.put("raw/tree/surplus", &[], b"2")?;
    for (permissions, spec) in [
        ("rcwl", "from $DIR/tree/\nto az://cloud/raw/tree/\nverify read_back\n"),
        ("rcwdl", "from $DIR/tree/\nto az://cloud/raw/tree/\nmirror 100\n"),
        ("rl", "from az://cloud/raw/tree/\nto $DIR/back/\n"),
    ] {
        cloud.connect("", &account.container_sas("raw", permissions))?;
        workspace.run(spec)?.expect(exit::OK, "complete: 1 file")?;
    }
    ensure!(workspace.read("back/a")? == b"1");
    Ok(())
}

fn anonymous_access_reads_public_containers(cloud: &Cloud<'_>, account: &AzureAccount) -> Result<()> {
    let public = ["x-ms-blob-public-access: container"];
    account.request("PUT", "public?restype=container", &public, &[])?.ensure_success()?;
    account.put("public/a", &[], b"open")?;
    cloud.connect("auth=anonymous", "")?;
    cloud
        .workspace
        .run("from az://cloud/public/\nto $DIR/public/\n")?
        .expect(exit::OK, "complete: 1 file")?;
    ensure!(cloud.workspace.read("public/a")? == b"open");
    cloud.upload("denied", &[])?.expect(exit::ACCESS_DENIED, "").map(drop)
}

#[test]
fn tables_work_with_a_token_and_with_a_table_sas() -> Result<()> {
    let ca = PrivateCa::new()?;
    let options = AzuriteOptions { tables: true, ..AzuriteOptions::default() };
    let Some(azurite) = start(&ca, &options)? else { return Ok(()) };
    let account = azurite.account();
    let cloud = cloud("aztable", azurite.account(), &ca)?;
    let workspace = &cloud.workspace;

    cloud.connect(&format!("{PRINCIPAL} authority={}", serve(None, issue_token)?), "right")?;
    workspace.write("in.csv", "PartitionKey,RowKey,item\np,1,tea\n")?;
    workspace.run("from $DIR/in.csv\nto aztable://cloud/orders\n")?.expect(exit::OK, "complete")?;

    let accept = ["Accept: application/json;odata=nometadata"];
    ensure!(account.request("GET", "orders()", &accept, &[])?.text().contains("tea"));

    let sas = account.table_sas("orders", "r");
    cloud.connect("", &sas)?;
    workspace.test_connection("cloud")?.expect(exit::OK, "")?;
    workspace.run("from aztable://cloud/orders\nto $DIR/out.csv\n")?.expect(exit::OK, "complete")?;
    ensure!(String::from_utf8(workspace.read("out.csv")?)?.contains("tea"));

    // Changing the expiry invalidates the signature.
    cloud.connect("", &sas.replace("se=2099", "se=2098"))?;
    workspace.test_connection("cloud")?.expect(exit::ACCESS_DENIED, "403").map(drop)
}
