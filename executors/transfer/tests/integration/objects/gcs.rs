//! Google Cloud Storage, against fake-gcs-server. Results are checked with `curl`.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `$DIR` is the test's directory.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`. `exact true` fails a transfer
//! that would skip or alter anything.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::proxy::Proxy;
use crate::support::{Azurite, FakeGcs, ObjectStore, Workspace, exit, random_bytes, stdout_of, wait_for};

const PART_SIZE: usize = 8 << 20;
const LARGE: usize = PART_SIZE + 1000;
const UPLOAD: &str = "from $DIR/in/\nto gs://g/raw/d/\n";
const DOWNLOAD: &str = "from gs://g/raw/d/\nto $DIR/out/\n";
const WITHIN: &str = "from gs://g/raw/d/\nto gs://g/raw/copy/\n";

fn start() -> Result<Option<(FakeGcs, Workspace)>> {
    let Some(gcs) = FakeGcs::start()? else { return Ok(None) };
    let workspace = Workspace::new()?;
    workspace.connect("g", &gcs.connection())?;
    Ok(Some((gcs, workspace)))
}

fn content(gcs: &FakeGcs, name: &str) -> Result<Vec<u8>> {
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    Ok(gcs.get(&format!("download/storage/v1/b/raw/o/{name}"))?.body)
}

fn names(gcs: &FakeGcs, prefix: &str) -> Result<Vec<String>> {
    Ok(gcs.objects(prefix)?.iter().filter_map(|object| object["name"].as_str()).map(str::to_owned).collect())
}

fn described(name: &str) -> Value {
    json!({
        "name": name,
        "contentType": "text/x-orders",
        "contentEncoding": "gzip",
        "contentDisposition": "attachment",
        "contentLanguage": "de",
        "cacheControl": "max-age=60",
        "metadata": { "owner": "etl" },
    })
}

#[test]
fn files_with_awkward_names_make_a_round_trip() -> Result<()> {
    let Some((gcs, workspace)) = start()? else { return Ok(()) };
    let files = [("empty", 0), ("a b+c%2F?#&.txt", 1), ("ü/\\/acl", 300), ("x/large", LARGE)];
    for (name, size) in files {
        workspace.write(format!("in/{name}"), random_bytes(size))?;
    }
    workspace
        .run(&format!("{UPLOAD}verify read_back\nexact true\n"))?
        .expect(exit::OK, "complete: 4 files")?;
    ensure!(names(&gcs, "")?.len() == files.len(), "{:?}", names(&gcs, "")?);
    workspace.run(UPLOAD)?.expect_output("copied", 0)?;
    workspace.run(&format!("{DOWNLOAD}exact true\n"))?.expect(exit::OK, "complete: 4 files")?;
    for (name, size) in files {
        ensure!(content(&gcs, &format!("d/{name}"))? == random_bytes(size), "{name}");
        let modified = |dir: &str| fs::metadata(workspace.path(dir).join(name))?.modified();
        ensure!(modified("in")? == modified("out")?, "{name}");
    }
    stdout_of(Command::new("diff").args(["-r", "in", "out"]).current_dir(workspace.dir())).map(drop)
}

#[test]
fn changes_of_same_size_and_deletions_arrive() -> Result<()> {
    let Some((gcs, workspace)) = start()? else { return Ok(()) };
    let removed = workspace.write("in/removed", "x")?;

    for text in ["old", "new"] {
        workspace.write("in/a", text)?;
        for spec in [UPLOAD, WITHIN, DOWNLOAD] {
            workspace.run(spec)?.expect(exit::OK, "complete: 2 files")?;
        }
        ensure!(content(&gcs, "copy/a")? == text.as_bytes() && workspace.read("out/a")? == text.as_bytes());
    }

    // A change of metadata alone is copied too.
    let change = r#"{"metadata": {"owner": "etl"}}"#;
    stdout_of(gcs.curl("storage/v1/b/raw/o/d%2Fa").args(["-sSf", "-X", "PATCH", "--json", change]))?;
    workspace.run(WITHIN)?.expect_output("copied", 1)?;
    ensure!(gcs.objects("copy/a")?[0]["metadata"]["owner"] == "etl");

    fs::remove_file(removed)?;
    workspace.run(&format!("{UPLOAD}mirror 100\n"))?.expect_output("deleted", 1)?;
    ensure!(names(&gcs, "d/")? == ["d/a"]);
    Ok(())
}

#[test]
fn objects_keep_their_properties_and_encoded_bytes() -> Result<()> {
    let Some((gcs, workspace)) = start()? else { return Ok(()) };
    for (name, size) in [("large", LARGE), ("small", 100)] {
        stdout_of(Command::new("gzip").arg("-1").arg(workspace.write(name, random_bytes(size))?))?;
        gcs.insert(&described(&format!("d/{name}")), &workspace.read(format!("{name}.gz"))?)?;
    }
    gcs.insert(&json!({ "name": "d/cold", "storageClass": "COLDLINE" }), b"x")?;

    workspace.run(&format!("{WITHIN}verify read_back\nexact true\n"))?.expect(exit::OK, "complete")?;
    for name in ["large", "small"] {
        let path = format!("copy/{name}");
        ensure!(content(&gcs, &path)? == workspace.read(format!("{name}.gz"))?);
        let mut copy = gcs.objects(&path)?.remove(0);
        copy["metadata"]
            .as_object_mut()
            .context("no metadata")?
            .retain(|name, _| !name.starts_with("berth-"));
        for (field, value) in described(&path).as_object().into_iter().flatten() {
            ensure!(copy[field] == *value, "{field}: {copy}");
        }
    }

    ensure!(gcs.objects("copy/cold")?[0]["storageClass"] == "COLDLINE");
    workspace.run(DOWNLOAD)?.expect(exit::OK, "content encoding").map(drop)
}

#[test]
fn properties_cross_to_azure_and_back_or_are_reported() -> Result<()> {
    let (Some((gcs, workspace)), Some(azurite)) = (start()?, Azurite::start()?) else { return Ok(()) };
    let azure = azurite.account();
    workspace.connect("az", &azure.connection())?;

    let mut object = json!({ "name": "d/a", "contentType": "text/x-a", "storageClass": "NEARLINE" });
    object["customTime"] = "2020-01-01T00:00:00Z".into();
    gcs.insert(&object, b"a")?;

    workspace.run("from gs://g/raw/d/\nto az://az/raw/d/\n")?.expect(exit::OK, "custom time")?;
    let blob = azure.request("HEAD", "raw/d/a", &[], &[])?;
    ensure!(
        blob.header("content-type") == "text/x-a" && blob.header("x-ms-access-tier") == "Cool",
        "{blob:?}"
    );

    azure.put("raw/d/tagged", &["x-ms-tags: team=etl"], b"b")?;
    let back = "from az://az/raw/d/\nto gs://g/raw/back/\n";
    workspace.run(back)?.expect(exit::OK, "tags with the key `team`")?.expect_output("altered", 1)?;
    ensure!(gcs.objects("back/a")?[0]["storageClass"] == "NEARLINE");

    workspace
        .run(&format!("{back}exact true\n"))?
        .expect(exit::REJECTED, "tags with the key `team`")
        .map(drop)
}

#[test]
fn storage_class_that_the_service_ignores_is_reported() -> Result<()> {
    let Some((gcs, workspace)) = start()? else { return Ok(()) };
    // The emulator ignores the class of an object that is assembled from parts, as Autoclass does for all.
    gcs.insert(&json!({ "name": "d/large", "storageClass": "ARCHIVE" }), &random_bytes(LARGE))?;
    workspace.run(WITHIN)?.expect(exit::OK, "tier ARCHIVE")?;
    // The source is now colder than its copy, as after a lifecycle rule has moved it.
    workspace
        .run(WITHIN)?
        .expect(exit::OK, "complete")?
        .expect_output("copied", 0)?
        .expect_output("altered", 0)?;
    ensure!(content(&gcs, "copy/large")? == random_bytes(LARGE));
    Ok(())
}

#[test]
fn missing_objects_and_impossible_names_fail() -> Result<()> {
    let Some((gcs, workspace)) = start()? else { return Ok(()) };
    workspace.run("from gs://g/raw/absent\nto $DIR/out\n")?.expect(exit::NOT_FOUND, "does not exist")?;
    workspace
        .run("from gs://g/absent/\nto $DIR/out/\n")?
        .expect(exit::NOT_FOUND, "cannot list gs://g/absent")?;
    workspace.write("in/a\nb", "1")?;
    workspace.write("in/c", "2")?;
    let run = workspace.run(UPLOAD)?;
    ensure!(run.code != exit::OK && run.stderr.contains("line break"), "{run:?}");
    ensure!(names(&gcs, "")? == ["d/c"]);
    Ok(())
}

#[test]
fn listing_continues_after_first_page() -> Result<()> {
    let Some((gcs, workspace)) = start()? else { return Ok(()) };

    // curl expands the range into 1,001 uploads, one more than a page of 1,000 objects.
    let url = format!("{}/upload/storage/v1/b/raw/o?uploadType=media&name=d/[1-1001]", gcs.endpoint);
    stdout_of(Command::new("curl").args(["-sSf", "-H", "Content-Type: text/plain", "-d", "x", &url]))?;
    let listing = workspace.run(&format!("{DOWNLOAD}only list\n"))?;
    ensure!(listing.stdout.lines().count() == 1001, "{}", listing.stderr);
    Ok(())
}

#[test]
fn killed_upload_resumes_and_stays_invisible_until_complete() -> Result<()> {
    let Some((gcs, workspace)) = start()? else { return Ok(()) };
    let bytes = random_bytes(2 * PART_SIZE);
    workspace.write("in/large", &bytes)?;

    // Let only one of the two parts through, and kill the upload.
    let proxy = Proxy::start(gcs.server.port)?;
    proxy.drop_large_requests_after(1);
    workspace.connect("g", &proxy.redirect(&gcs.connection()))?;
    let mut attempt = workspace.command(UPLOAD)?.stderr(Stdio::null()).spawn()?;
    let first_part = wait_for("the first part", || names(&gcs, "").ok()?.pop());
    attempt.kill()?;
    attempt.wait()?;
    ensure!(first_part?.ends_with(".berth-part"));

    // A download does not see the stored part, and the retry uploads only the other one.
    proxy.reset();
    workspace.run(&format!("{DOWNLOAD}allow_empty true\n"))?.expect(exit::OK, "complete: 0 files")?;
    workspace.run(UPLOAD)?.expect(exit::OK, "complete: 1 file")?;
    ensure!(proxy.large_requests() == 1, "{:?}", proxy.requests());
    ensure!(names(&gcs, "")? == ["d/large"] && content(&gcs, "d/large")? == bytes);
    Ok(())
}
