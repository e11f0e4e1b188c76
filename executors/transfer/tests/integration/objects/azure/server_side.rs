//! Server-side copies. The proxy stands in for what Azure does and Azurite does not.
//!
//! Azure is asked to copy each block of 8 MiB itself, and `LARGE` bytes take two blocks. If it refuses, the
//! transfer logs `FALLBACK` and passes the data through its own node. `proxy.count("blockid=")` counts the
//! requests for blocks, and `proxy.large_requests()` those that carried data from the node.
//!
//! `fixture.run(from, to, options)` runs a transfer, in which `$RAW` is the container or bucket `raw`.
//! `fixture.copy` also requires it to succeed with nothing skipped or altered. `fixture.store` reaches the
//! store without Berth, as in `put(path, headers, body)`. `.expect(code, text)` checks the exit code and that
//! stderr contains `text`.

use std::process::Stdio;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use serde_json::json;

use crate::objects::{Case, FALLBACK, Fixture, LARGE, cases, ensure_headers, ensure_no_fallback};
use crate::support::{Run, exit, random_bytes, wait_for};

pub(super) const WITH_FAULTS: &[(&str, Case)] = cases![
    killed_copy_keeps_old_content_and_resumes,
    unfinished_source_fails,
    interrupted_append_blob_is_no_source,
    refusal_is_explained_once,
    any_block_is_retried,
    only_forbidden_tags_are_tried_again,
    backup_keeps_object_that_it_cannot_read,
    listing_skips_unfinished_copy,
    blob_is_not_deleted_before_its_replacement_exists,
    append_blob_is_emptied_only_once_the_account_has_its_new_content,
    passes_token_of_source,
    uses_api_version_with_cold_tier,
];

const COPY_SOURCE: &str = "x-ms-copy-source: ";
const SECOND_BLOCK: &str = "x-ms-source-range: bytes=8388608-";

fn success(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn failure(status: u16, code: &str) -> String {
    format!("HTTP/1.1 {status} Error\r\nx-ms-error-code: {code}\r\ncontent-length: 0\r\n\r\n")
}

/// Returns a response to List Blobs with one blob.
fn listing(name: &str, size: u64, copy_status: &str) -> String {
    success(&format!(
        "<EnumerationResults><Blobs><Blob><Name>{name}</Name><Properties><Etag>0x8D</Etag>\
         <Content-Length>{size}</Content-Length><CopyStatus>{copy_status}</CopyStatus></Properties></Blob>\
         </Blobs></EnumerationResults>"
    ))
}

/// Runs a spec while the proxy gives the responses that `answer` returns.
fn run_with(
    fixture: &Fixture<'_>,
    spec: &str,
    answer: impl FnMut(&str) -> Option<String> + Send + 'static,
) -> Result<Run> {
    fixture.proxy.reset();
    fixture.proxy.intercept(answer);
    fixture.workspace.run(spec)
}

fn put_append_blob(fixture: &Fixture<'_>, path: &str, body: &[u8]) -> Result<()> {
    fixture.store.request("PUT", path, &["x-ms-blob-type: AppendBlob"], &[])?.ensure_success()?;
    fixture.store.request("PUT", &format!("{path}?comp=appendblock"), &[], body)?.ensure_success().map(drop)
}

pub(super) fn copies_any_name(fixture: &Fixture<'_>) -> Result<()> {
    let name = "a%20b%2B%C3%BC%26%3F%23";
    fixture.store.put(&format!("raw/escaped/{name}"), &[], b"1")?;
    ensure_no_fallback(&fixture.copy("$RAW/escaped/", "$RAW/escaped-2/", "")?)?;
    ensure!(fixture.store.get(&format!("raw/escaped-2/{name}"))?.text() == "1");
    Ok(())
}

pub(super) fn replaces_append_blob_through_the_node(fixture: &Fixture<'_>) -> Result<()> {
    for (content, is_new) in [("first", true), ("second", false)] {
        put_append_blob(fixture, "raw/journal", content.as_bytes())?;
        let run = fixture.copy("$RAW/journal", "$RAW/journal-2", "exact true")?;
        ensure!(run.stderr.contains(FALLBACK) != is_new, "{run:#?}");

        let copy = fixture.store.get("raw/journal-2")?;
        ensure!(
            copy.text() == content && (copy.header("x-ms-copy-status") == "success") == is_new,
            "{copy:?}"
        );
    }
    Ok(())
}

pub(super) fn copy_does_not_record_the_sas_of_its_source(fixture: &Fixture<'_>) -> Result<()> {
    put_append_blob(fixture, "raw/audit", b"line")?;
    fixture.copy("az://rl/raw/audit", "$RAW/audit-2", "")?.expect(exit::OK, FALLBACK)?;

    let copy = fixture.store.get("raw/audit-2")?;
    ensure!(copy.text() == "line" && copy.header("x-ms-copy-source").is_empty(), "{copy:?}");
    Ok(())
}

/// Starts a copy of `raw/moved` over other content, and kills it while it waits for its second block.
fn kill_during_copy(fixture: &Fixture<'_>, name: &str) -> Result<()> {
    let path = format!("raw/{name}");
    fixture.store.put(&path, &[], b"good")?;
    fixture.proxy.reset();

    // An empty response leaves the transfer waiting.
    fixture.proxy.intercept(|head| head.contains(SECOND_BLOCK).then(String::new));

    let spec = fixture.spec("$RAW/moved", &format!("$RAW/{name}"), "");
    let mut child = fixture.workspace.command(&spec)?.stderr(Stdio::null()).spawn()?;
    let reached = wait_for("the second block", || {
        (fixture.proxy.count("blockid=") == 2 || !matches!(child.try_wait(), Ok(None))).then_some(())
    });
    child.kill()?;
    child.wait()?;

    ensure!(fixture.store.get(&path)?.body == b"good");
    reached
}

fn killed_copy_keeps_old_content_and_resumes(fixture: &Fixture<'_>) -> Result<()> {
    let content = random_bytes(LARGE);
    fixture.store.put("raw/moved", &[], &content)?;
    kill_during_copy(fixture, "resumed")?;

    // After three errors, a new copy would fall back to the node, but a resumed one keeps trying. All four
    // requests are for the second block: three failures and a success.
    let spec = fixture.spec("$RAW/moved", "$RAW/resumed", "");
    run_with(fixture, &spec, time_out(SECOND_BLOCK, 3))?.expect(exit::OK, "complete")?;
    ensure!(fixture.proxy.count("blockid=") == 4 && fixture.proxy.large_requests() == 0);
    ensure!(fixture.store.get("raw/resumed")?.body == content);

    // The node does not adopt a block whose hash it does not know.
    kill_during_copy(fixture, "uploaded")?;
    fixture.copy("$RAW/moved", "$RAW/uploaded", "server_side never")?;
    let digest = format!("x-ms-meta-berth_blake3: {}", blake3::hash(&content));
    ensure_headers(&fixture.store.request("HEAD", "raw/uploaded", &[], &[])?, &[&digest])?;

    // A block of another version is not reused.
    kill_during_copy(fixture, "restarted")?;
    let changed = vec![7; LARGE];
    fixture.store.put("raw/moved", &[], &changed)?;
    fixture.copy("$RAW/moved", "$RAW/restarted", "")?;
    ensure!(fixture.store.get("raw/restarted")?.body == changed);
    Ok(())
}

fn unfinished_source_fails(fixture: &Fixture<'_>) -> Result<()> {
    fixture.store.put("raw/intact/x", &[], b"good")?;
    let spec = fixture.spec("$RAW/broken/", "$RAW/intact/", "mirror 100");
    let run = |status: &'static str| {
        run_with(fixture, &spec, move |head| {
            head.contains("prefix=broken").then(|| listing("broken/x", 0, status))
        })
    };
    for status in ["pending", "aborted", "failed"] {
        run(status)?.expect(exit::REJECTED, "cannot read x: a copy to it")?;
        ensure!(fixture.store.get("raw/intact/x")?.text() == "good", "{status}");
    }

    run("success")?.expect(exit::OK, "complete")?;
    ensure!(fixture.store.get("raw/intact/x")?.body.is_empty());
    Ok(())
}

fn interrupted_append_blob_is_no_source(fixture: &Fixture<'_>) -> Result<()> {
    put_append_blob(fixture, "raw/hop-1", b"line")?;
    let spec = fixture.spec("$RAW/hop-1", "$RAW/hop-2", "server_side never");
    let refuse = |head: &str| head.contains("comp=appendblock").then(|| failure(412, "LeaseIdMissing"));
    run_with(fixture, &spec, refuse)?.expect(exit::REJECTED, "LeaseIdMissing")?;
    fixture.run("$RAW/hop-2", "$RAW/hop-3", "")?.expect(exit::REJECTED, "never finished")?;

    fixture.copy("$RAW/hop-1", "$RAW/hop-2", "")?;
    fixture.copy("$RAW/hop-2", "$RAW/hop-3", "")?;
    ensure!(fixture.store.get("raw/hop-3")?.text() == "line");
    Ok(())
}

fn refusal_is_explained_once(fixture: &Fixture<'_>) -> Result<()> {
    for name in ["a", "b"] {
        fixture.store.put(&format!("raw/walled/{name}"), &[], name.as_bytes())?;
    }

    // 501 concerns all blobs, so only the first is tried. With 403, each of the two is tried once, and with
    // 500 three times.
    for (status, attempts) in [(501, 1), (403, 2), (500, 6)] {
        let spec = fixture.spec("$RAW/walled/", &format!("$RAW/walled-{status}/"), "exact true\nat_once 1");
        let refuse =
            move |head: &str| head.contains(COPY_SOURCE).then(|| failure(status, "CannotVerifyCopySource"));
        let run = run_with(fixture, &spec, refuse)?.expect(exit::OK, "CannotVerifyCopySource")?;

        ensure!(run.stderr.matches(FALLBACK).count() == 1 && !run.stderr.contains("sig="), "{run:#?}");
        ensure!(run.stderr.contains("network rules") == (status == 403), "{run:#?}");
        ensure!(fixture.proxy.count("blockid=") == attempts, "{:#?}", fixture.proxy.requests());
        ensure!(fixture.store.get(&format!("raw/walled-{status}/b"))?.text() == "b");
    }
    Ok(())
}

/// Answers the first `count` requests that contain `text` with an internal error.
fn time_out(text: &'static str, count: usize) -> impl FnMut(&str) -> Option<String> + Send + 'static {
    let mut errors = vec![failure(500, "OperationTimedOut"); count];
    move |head: &str| if head.contains(text) { errors.pop() } else { None }
}

fn any_block_is_retried(fixture: &Fixture<'_>) -> Result<()> {
    fixture.store.put("raw/retried", &[], &random_bytes(LARGE))?;

    // Two blocks and one retry make three requests.
    for (to, block) in [("$RAW/retried-1", COPY_SOURCE), ("$RAW/retried-2", SECOND_BLOCK)] {
        run_with(fixture, &fixture.spec("$RAW/retried", to, ""), time_out(block, 1))?
            .expect(exit::OK, "complete")?;
        ensure!(fixture.proxy.count("blockid=") == 3 && fixture.proxy.large_requests() == 0);
    }
    Ok(())
}

fn only_forbidden_tags_are_tried_again(fixture: &Fixture<'_>) -> Result<()> {
    fixture.store.put("raw/labeled/x", &["x-ms-tags: team=etl"], b"1")?;

    // `copies` has the files copied by a first and a second run. A missing permission may have been granted
    // in between, so only that refusal makes the second run try again.
    for (status, code, copies) in [
        (400, "FeatureNotYetSupportedForHierarchicalNamespaceAccounts", [1, 0]),
        (403, "AuthorizationPermissionMismatch", [1, 1]),
    ] {
        let spec = fixture.spec("$RAW/labeled/", &format!("$RAW/labeled-{status}/"), "");
        let refuse = move |head: &str| head.contains("x-ms-tags: ").then(|| failure(status, code));
        for copied in copies {
            let run = run_with(fixture, &spec, refuse)?;
            run.expect(exit::OK, "tags (the destination refuses them)")?.expect_output("copied", copied)?;
        }
    }

    // Once the service has tags, only the old copy lacks them.
    fixture.store.put("raw/labeled/y", &["x-ms-tags: team=etl"], b"2")?;
    for copied in [1, 0] {
        let run =
            fixture.run("$RAW/labeled/", "$RAW/labeled-400/", "at_once 1")?.expect(exit::OK, "altered x")?;
        run.expect_output("copied", copied)?.expect_output("altered", 1)?;
        ensure!(fixture.store.get("raw/labeled-400/y?comp=tags")?.text().contains("etl"));
    }
    Ok(())
}

fn passes_token_of_source(fixture: &Fixture<'_>) -> Result<()> {
    let connection = fixture.store.connection();
    let (settings, _key) = connection.split_once("\n\n").unwrap_or_default();
    fixture.connect("entra", &format!("{settings}\nauth=node\nidentity=reader\ntls=disable\n\n"))?;
    let token = json!({ "bearer": "t0ken", "expires_at_ms": Timestamp::now().as_millisecond() + 3_600_000 });
    fixture.workspace.write("spec/entra.token", token.to_string())?;

    // Azurite ignores this header, so the source and its copy exist only in the proxy's answers.
    let answer = |head: &str| {
        if head.contains("prefix=private") {
            return Some(listing("private/x", 1, "success"));
        }
        let is_authorized = head.contains("x-ms-copy-source-authorization: Bearer t0ken\r\n");
        (is_authorized || head.contains("comp=blocklist")).then(|| success(""))
    };
    let spec = fixture.spec("az://entra/raw/private/", "$RAW/shared/", "verify none");
    ensure_no_fallback(&run_with(fixture, &spec, answer)?.expect(exit::OK, "1 copied")?)
}

fn uses_api_version_with_cold_tier(fixture: &Fixture<'_>) -> Result<()> {
    const COLD: &str = "x-ms-access-tier: Cold";
    fixture.store.put("raw/chilled", &[COLD], b"1")?;
    let refuse = |head: &str| {
        let version = head.lines().find_map(|line| line.strip_prefix("x-ms-version: "));
        (head.contains(COLD) && version < Some("2021-12-02")).then(|| failure(400, "InvalidHeaderValue"))
    };
    run_with(fixture, &fixture.spec("$RAW/chilled", "$RAW/chilled-2", "exact true"), refuse)?
        .expect(exit::OK, "complete")?;
    ensure_headers(&fixture.store.request("HEAD", "raw/chilled-2", &[], &[])?, &[COLD])
}

fn backup_keeps_object_that_it_cannot_read(fixture: &Fixture<'_>) -> Result<()> {
    fixture.workspace.write("vault/x", "1")?;
    let spec = fixture.spec("vault/", "$RAW/vault/", "generations 2\nverify read_back");

    // The listing does not show that the object is archived.
    let refuse = |head: &str| {
        let is_read = head.starts_with("GET ") && head.contains("/raw/vault/objects/");
        is_read.then(|| failure(409, "BlobArchived"))
    };
    run_with(fixture, &spec, refuse)?.expect(exit::REJECTED, "BlobArchived")?;

    let requests = fixture.proxy.requests();
    let deletes_object = |line: &String| line.starts_with("DELETE ") && line.contains("/objects/");
    ensure!(!requests.iter().any(deletes_object), "{requests:#?}");
    Ok(())
}

fn listing_skips_unfinished_copy(fixture: &Fixture<'_>) -> Result<()> {
    let spec = fixture.spec("$RAW/arriving/", "unused/", "only list");
    for (status, is_listed) in [("pending", false), ("aborted", false), ("success", true)] {
        let answer =
            move |head: &str| head.contains("prefix=arriving").then(|| listing("arriving/x", 0, status));
        let run = run_with(fixture, &spec, answer)?.expect(exit::OK, "")?;
        ensure!(run.stdout.contains(r#""path":"x""#) == is_listed, "{run:#?}");
        ensure!(run.stderr.contains("skipped x") != is_listed, "{run:#?}");
    }
    Ok(())
}

/// Azure replaces none of these blobs in one step, so each must keep its four bytes.
fn blob_is_not_deleted_before_its_replacement_exists(fixture: &Fixture<'_>) -> Result<()> {
    fixture.store.put("raw/newer", &[], &random_bytes(LARGE))?;
    fixture.store.put("raw/old-archived", &["x-ms-access-tier: Archive"], b"good")?;
    put_append_blob(fixture, "raw/old-append", b"good")?;
    fixture.store.put("raw/old-taken", &[], b"good")?;
    fixture.store.request("PUT", "raw/old-taken?comp=block&blockid=QUFB", &[], b"x")?.ensure_success()?;

    for mode in ["auto", "never"] {
        for name in ["old-archived", "old-append", "old-taken"] {
            let options = format!("take_over true\nserver_side {mode}");
            let spec = fixture.spec("$RAW/newer", &format!("$RAW/{name}"), &options);
            let expire = |head: &str| head.contains("blockid=").then(|| failure(403, "AuthenticationFailed"));
            run_with(fixture, &spec, expire)?.expect(exit::REJECTED, "delete it")?;

            let copy = fixture.store.request("HEAD", &format!("raw/{name}"), &[], &[])?;
            ensure_headers(&copy, &["Content-Length: 4"])?;
        }
    }

    // No error recommends `take_over` where it cannot help.
    fixture.run("$RAW/newer", "$RAW/old-taken", "")?.expect(exit::REJECTED, "delete it")?;

    // The remedy works.
    for name in ["old-archived", "old-append", "old-taken"] {
        fixture.store.request("DELETE", &format!("raw/{name}"), &[], &[])?.ensure_success()?;
        fixture.copy("$RAW/newer", &format!("$RAW/{name}"), "take_over true")?;
    }
    Ok(())
}

fn append_blob_is_emptied_only_once_the_account_has_its_new_content(fixture: &Fixture<'_>) -> Result<()> {
    put_append_blob(fixture, "raw/diary", b"new!")?;
    put_append_blob(fixture, "raw/diaries/diary", b"old")?;
    let spec = fixture.spec("$RAW/diary", "$RAW/diaries/", "");
    let contents = || fixture.store.rclone(&["cat", "store:raw/diaries/"]);

    // The credentials expire at the first block of the spare blob, and then at that of the blob itself.
    for (request, expected) in [("?comp=appendblock", "old"), ("/diary?comp=appendblock", "new!")] {
        let expire = move |head: &str| head.contains(request).then(|| failure(403, "AuthenticationFailed"));
        run_with(fixture, &spec, expire)?.expect(exit::ACCESS_DENIED, "")?;
        ensure!(contents()? == expected, "{request}");

        // A spare blob stays only if it is complete.
        let names = fixture.store.rclone(&["lsf", "store:raw/diaries/"])?;
        ensure!(names.contains(".berth-part") == (expected == "new!"), "{request}: {names}");
    }

    // The spare blob that is left is neither copied nor surplus.
    fixture
        .run("$RAW/diaries/", "diaries/", "exclude diary\nallow_empty true")?
        .expect(exit::OK, "partial")?;
    fixture
        .run("diaries/", "$RAW/diaries/", "exclude diary\nallow_empty true\nmirror 100")?
        .expect_output("deleted", 0)?;

    fixture.copy("$RAW/diary", "$RAW/diaries/", "")?;
    ensure!(fixture.store.rclone(&["lsf", "store:raw/diaries/"])? == "diary\n" && contents()? == "new!");
    Ok(())
}
