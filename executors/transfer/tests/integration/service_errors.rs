//! Failures that the emulators never produce, from scripted services that follow the providers' documentation.
//!
//! `workspace(kind, secret, files, handler)` starts such a service. `workspace.run(spec)` runs a transfer
//! that is given as `NAME VALUE` lines. `.expect(code, text)` checks the exit code and that stderr contains
//! `text`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::{Result, ensure};

use crate::remote::service::{Request, Response, respond, serve};
use crate::support::{Azurite, ObjectStore as _, Run, Workspace, exit};

const SAS: &str = "sv=1&se=2099-01-01&sig=SECRET";
const NO_BLOBS: &str = "<EnumerationResults><Blobs/></EnumerationResults>";
const UPLOAD: &str = "from in/\nto az://lake/raw/\nverify none\nat_once 1\n";

/// Returns a workspace with `files` files in `in`, and the connection `lake` to a scripted service.
fn workspace(
    kind: &str,
    secret: &str,
    files: usize,
    handle: impl FnMut(&Request) -> Option<Response> + Send + 'static,
) -> Result<Workspace> {
    let workspace = Workspace::new()?;
    let identity = if kind == "gs" { "auth=anonymous" } else { "account=acme" };
    workspace
        .connect("lake", &format!("kind={kind}\n{identity}\nendpoint={}\n\n{secret}\n", serve(handle)?))?;
    for number in 0..files {
        workspace.write(format!("in/{number}"), "SECRET")?;
    }
    Ok(workspace)
}

/// Returns an error in the format of a kind of store.
fn refuse(kind: &str, status: u16, code: &str) -> Option<Response> {
    let xml = format!("<Error><Code>{code}</Code><Message>No.</Message></Error>");
    let json = serde_json::json!({ "error": { "message": "No.", "errors": [{ "reason": code }] } });
    let (headers, body) = match kind {
        "az" => (format!("x-ms-request-id: r-1\r\nx-ms-error-code: {code}\r\n"), xml),
        "s3" => ("x-amz-request-id: r-1\r\nx-amz-bucket-region: eu-west-1\r\n".to_owned(), xml),
        _ => ("x-guploader-uploadid: r-1\r\n".to_owned(), json.to_string()),
    };
    Some(Response { status, headers, body })
}

#[test]
fn code_decides_the_remedy() -> Result<()> {
    for (kind, status, code, exit, remedy) in [
        ("az", 403, "AuthorizationFailure", exit::ACCESS_DENIED, "network rules"),
        ("az", 403, "AuthorizationPermissionMismatch", exit::ACCESS_DENIED, "permission is missing"),
        ("az", 403, "KeyBasedAuthenticationNotPermitted", exit::ACCESS_DENIED, "forbids keys"),
        ("s3", 301, "PermanentRedirect", exit::INVALID, "--region eu-west-1"),
        ("s3", 403, "AccessDenied", exit::ACCESS_DENIED, "permission is missing"),
        ("s3", 400, "ExpiredToken", exit::ACCESS_DENIED, "has expired"),
        ("gs", 403, "accountDisabled", exit::ACCESS_DENIED, "billing"),
    ] {
        let workspace = workspace(kind, SAS, 1, move |_| refuse(kind, status, code))?;
        let run = workspace.run(&format!("from in/\nto {kind}://lake/raw/\n"))?;

        let run = run.expect(exit, remedy)?.expect(exit, "\"No.\" (request ID r-1)")?;
        let may_be_write_only = remedy == "permission is missing";
        ensure!(run.stderr.contains("--no-verify") == may_be_write_only, "{run:?}");
        ensure!(!run.stderr.contains("SECRET"), "{run:?}");
    }
    Ok(())
}

#[test]
fn expired_sas_stops_the_transfer_but_a_missing_permission_does_not() -> Result<()> {
    const FILES: usize = 10;
    const ACCEPTED: usize = 3;

    // The service accepts three uploads and refuses the rest. `year` is when the SAS expires, and `tried` is
    // the number of uploads that the transfer should attempt.
    let expired = ["stopped after copying 3 of the files", "the SAS expired at 2020-01-01T00:00:00Z"];
    let forbidden = ["cannot copy 7 files", "all others were copied"];
    for (year, code, tried, exit, texts) in [
        ("2020", "AuthenticationFailed", ACCEPTED + 1, exit::ACCESS_DENIED, expired),
        ("2099", "AuthorizationPermissionMismatch", FILES, exit::REJECTED, forbidden),
    ] {
        let uploads = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&uploads);
        let workspace = workspace("az", &SAS.replace("2099", year), FILES, move |request| {
            if request.method == "GET" {
                return respond(200, NO_BLOBS);
            }
            if counter.fetch_add(1, Relaxed) < ACCEPTED { respond(201, "") } else { refuse("az", 403, code) }
        })?;

        workspace.run(UPLOAD)?.expect(exit, texts[0])?.expect(exit, texts[1])?;
        ensure!(uploads.load(Relaxed) == tried, "{code}: {uploads:?}");
    }
    Ok(())
}

#[test]
fn data_lake_storage_gets_a_blob_without_its_tags() -> Result<()> {
    const LISTING: &str = "<EnumerationResults><Blobs><Blob><Name>x</Name><Properties><Etag>1</Etag>\
        <Content-Length>0</Content-Length><TagCount>1</TagCount></Properties></Blob></Blobs></EnumerationResults>";
    const TAGS: &str = "<Tags><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tags>";

    let workspace = workspace("az", SAS, 0, |request| match request.method.as_str() {
        "GET" if request.target.contains("comp=tags") => respond(200, TAGS),
        "GET" if request.target.starts_with("/tagged") => respond(200, LISTING),
        "GET" => respond(200, NO_BLOBS),
        _ if request.headers.iter().any(|header| header.starts_with("x-ms-tags")) => {
            refuse("az", 400, "FeatureNotYetSupportedForHierarchicalNamespaceAccounts")
        }
        _ => respond(201, ""),
    })?;

    let run = workspace.run("from az://lake/tagged/\nto az://lake/raw/\nverify none\nserver_side never\n")?;
    run.expect(exit::OK, "tags (the destination refuses them)")?.expect_output("copied", 1).map(drop)
}

#[test]
fn log_shows_requests_and_retries_but_no_secret() -> Result<()> {
    let mut is_busy = true;
    let workspace = workspace("az", SAS, 1, move |request| {
        if request.method == "GET" {
            return respond(200, NO_BLOBS);
        }
        if std::mem::take(&mut is_busy) { refuse("az", 503, "ServerBusy") } else { respond(201, "") }
    })?;
    let upload = |filter: &str| Run::of(workspace.command(UPLOAD)?.env("BERTH_LOG_FILTER", filter));

    let log = upload("trace")?.expect(exit::OK, "complete")?.stderr;
    for text in ["provider=\"key\"", "method=PUT", "/raw/0?***", "status=503", "duration=", "r-1", "retry=1"]
    {
        ensure!(log.contains(text), "{text}: {log}");
    }
    ensure!(!log.contains("SECRET"), "{log}");

    ensure!(!upload("")?.expect(exit::OK, "complete")?.stderr.contains("method="));
    upload("loud")?.expect(exit::INVALID, "not a level").map(drop)
}

#[test]
fn log_shows_the_phases_of_a_load_but_no_row() -> Result<()> {
    let Some(azurite) = Azurite::start_tables()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    workspace.connect("lake", &azurite.account().connection())?;
    workspace.write("in.csv", "PartitionKey,RowKey,item\nSECRET,SECRET,SECRET\n")?;

    let mut load = workspace.command("from in.csv\nto aztable://lake/orders\n")?;
    let run = Run::of(load.env("BERTH_LOG_FILTER", "trace"))?
        .expect(exit::OK, "importing rows")?
        .expect(exit::OK, "committing")?;
    ensure!(!run.stderr.contains("SECRET") && !run.stderr.contains("SharedKey"), "{run:?}");
    Ok(())
}
