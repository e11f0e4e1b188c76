//! Azure Blob Storage.
//!
//! `fixture.run(from, to, options)` runs a transfer, in which `$RAW` is the container or bucket `raw`.
//! `fixture.copy` also requires it to succeed with nothing skipped or altered. `fixture.store` reaches the
//! store without Berth, as in `put(path, headers, body)`. `.expect(code, text)` checks the exit code and that
//! stderr contains `text`. `LARGE` bytes take two blocks.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::{ANY_STORE, Case, Fixture, GZIP, LARGE, cases, ensure_headers};
use crate::support::{Azurite, ObjectStore as _, exit, random_bytes, stdout_of};

mod server_side;
mod tiers;

/// The properties of a blob, as the headers of a download.
pub(super) const PROPERTIES: [&str; 6] = [
    "Content-Type: text/html",
    "Content-Encoding: gzip",
    "Content-Language: de",
    "Content-Disposition: inline",
    "Cache-Control: max-age=60",
    "x-ms-meta-owner: ops",
];
const SERVER_SIDE: [&str; 2] = ["auto", "never"];

pub(super) const PORTABLE: &[(&str, Case)] = cases![
    keeps_properties,
    copies_again_after_change_of_properties,
    keeps_blob_types,
    gives_large_blob_an_md5,
    server_side::copies_any_name,
    server_side::replaces_append_blob_through_the_node,
    tiers::aging_is_no_change,
    tiers::tier_is_set_with_the_content,
    tiers::backup_survives_archiving_or_names_what_to_exclude,
];

#[test]
fn copies_blobs_whole() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    azurite.account().create("raw")?;
    let fixture = Fixture::new("az", azurite.account(), &azurite.server)?;
    let own: &[(&str, Case)] = cases![
        skips_only_empty_directory_markers,
        small_blob_takes_one_request_and_none_once_it_is_current,
        takes_over_unfinished_upload_only_on_request,
        rejects_only_the_invalid_name,
        signs_metadata_in_the_order_of_the_service,
        mirror_continues_after_a_protected_blob,
    ];
    fixture.check(&[ANY_STORE, own, server_side::WITH_FAULTS].concat())
}

/// Uploads a blob with [`PROPERTIES`], a tag and a tier.
pub(super) fn put_with_properties(fixture: &Fixture<'_>, path: &str, body: &[u8]) -> Result<()> {
    let mut headers = vec!["x-ms-tags: class=top%20secret".to_owned(), "x-ms-access-tier: Cool".to_owned()];
    let prefix = |header: &str| if header.starts_with("x-ms-") { "" } else { "x-ms-blob-" };
    headers.extend(PROPERTIES.map(|header| format!("{}{header}", prefix(header))));
    fixture.store.put(path, &headers.iter().map(String::as_str).collect::<Vec<_>>(), body)
}

/// Checks for what [`put_with_properties`] uploads.
pub(super) fn ensure_properties(fixture: &Fixture<'_>, path: &str, body: &[u8]) -> Result<()> {
    let copy = fixture.store.get(path)?;
    ensure!(copy.body == body, "{path} differs");
    ensure_headers(&copy, &PROPERTIES)?;
    ensure_headers(&fixture.store.request("HEAD", path, &[], &[])?, &["x-ms-access-tier: Cool"])?;
    let tags = fixture.store.get(&format!("{path}?comp=tags"))?.text();
    ensure!(tags.contains("<Key>class</Key><Value>top secret</Value>"), "{path}: {tags}");
    Ok(())
}

pub(super) fn ensure_md5(fixture: &Fixture<'_>, file: &Path, path: &str) -> Result<()> {
    let stored = fixture.store.rclone(&["md5sum", &format!("store:{path}")])?;
    ensure!(stored.get(..32) == stdout_of(Command::new("md5sum").arg(file))?.get(..32), "{stored}");
    Ok(())
}

fn keeps_properties(fixture: &Fixture<'_>) -> Result<()> {
    let large = random_bytes(LARGE);
    let blobs = [("index.html", GZIP), ("empty", &[]), ("large", &large)];
    for (name, body) in blobs {
        put_with_properties(fixture, &format!("raw/site/{name}"), body)?;
    }

    for mode in SERVER_SIDE {
        let to = format!("$RAW/site-{mode}/");
        let options = format!("server_side {mode}\nverify read_back");
        fixture.copy("$RAW/site/", &to, &options)?;
        for (name, body) in blobs {
            ensure_properties(fixture, &format!("raw/site-{mode}/{name}"), body)?;
        }
        fixture.copy("$RAW/site/", &to, "")?.expect_output("copied", 0)?;
    }

    fixture.copy("$RAW/site/index.html", "$RAW/single", "server_side never")?;
    ensure_properties(fixture, "raw/single", GZIP)?;

    // A local file cannot carry the content encoding. The bytes stay compressed, and the copy says so.
    fixture
        .run("$RAW/site/index.html", "index.html", "")?
        .expect(exit::OK, "content encoding")?
        .expect_output("altered", 1)?;
    ensure!(fixture.workspace.read("index.html")? == GZIP);
    Ok(())
}

fn copies_again_after_change_of_properties(fixture: &Fixture<'_>) -> Result<()> {
    put_with_properties(fixture, "raw/tagged/a", GZIP)?;
    fixture.copy("$RAW/tagged/", "$RAW/tagged-2/", "")?;
    // This does not affect the ETag.
    let tags = b"<Tags><TagSet><Tag><Key>class</Key><Value>public</Value></Tag></TagSet></Tags>";
    fixture
        .store
        .request("PUT", "raw/tagged/a?comp=tags", &["Content-Type: application/xml"], tags)?
        .ensure_success()?;
    fixture.copy("$RAW/tagged/", "$RAW/tagged-2/", "")?;
    ensure!(fixture.store.get("raw/tagged-2/a?comp=tags")?.text().contains("public"));
    Ok(())
}

fn keeps_blob_types(fixture: &Fixture<'_>) -> Result<()> {
    let put =
        |path, headers: &[&str], body| fixture.store.request("PUT", path, headers, body)?.ensure_success();

    put("raw/typed/log", &["x-ms-blob-type: AppendBlob"], &[])?;
    put("raw/typed/log?comp=appendblock", &[], b"line\n")?;
    put(
        "raw/typed/disk.vhd",
        &["x-ms-blob-type: PageBlob", &format!("x-ms-blob-content-length: {LARGE}")],
        &[],
    )?;
    put(
        "raw/typed/disk.vhd?comp=page",
        &["x-ms-page-write: update", "x-ms-range: bytes=512-1023"],
        &[7; 512],
    )?;

    for mode in SERVER_SIDE {
        let to = format!("$RAW/typed-{mode}/");
        let options = format!("server_side {mode}\nverify read_back");

        // A blob of another type would have to be deleted before its replacement exists.
        let log = format!("raw/typed-{mode}/log");
        fixture.store.put(&log, &[], b"other")?;
        fixture.run("$RAW/typed/", &to, &options)?.expect(exit::REJECTED, "another blob type")?;
        ensure!(fixture.store.get(&log)?.body == b"other");
        fixture.store.request("DELETE", &log, &[], &[])?.ensure_success()?;
        fixture.copy("$RAW/typed/", &to, &options)?;

        for (name, kind) in [("log", "AppendBlob"), ("disk.vhd", "PageBlob")] {
            let copy = fixture.store.get(&format!("raw/typed-{mode}/{name}"))?;
            ensure!(copy.header("x-ms-blob-type") == kind, "{mode}: {:?}", copy.headers);
            ensure!(copy.body == fixture.store.get(&format!("raw/typed/{name}"))?.body, "{mode}: {name}");
        }

        // A second copy finds nothing to do.
        fixture.copy("$RAW/typed/", &to, "")?.expect_output("copied", 0)?;
    }
    Ok(())
}

fn gives_large_blob_an_md5(fixture: &Fixture<'_>) -> Result<()> {
    let file = fixture.workspace.write("large", random_bytes(LARGE))?;
    fixture.copy("large", "$RAW/large", "")?;
    ensure_md5(fixture, &file, "raw/large")
}

fn skips_only_empty_directory_markers(fixture: &Fixture<'_>) -> Result<()> {
    // A blob marks a directory with `hdi_isfolder: true` or a trailing slash, but only if it is empty. So the
    // first three are files.
    fixture.store.put("raw/marked/file", &["x-ms-meta-hdi_isfolder: false"], b"nine byte")?;
    fixture.store.put("raw/marked/full", &["x-ms-meta-hdi_isfolder: true"], b"content")?;
    fixture.store.put("raw/marked/dir/", &[], b"four")?;
    fixture.store.put("raw/marked/folder", &["x-ms-meta-hdi_isfolder: true"], &[])?;
    for mode in SERVER_SIDE {
        let run = fixture.run(
            "$RAW/marked/",
            &format!("$RAW/marked-{mode}/"),
            &format!("server_side {mode}\nverify read_back"),
        )?;
        run.expect(exit::OK, "skipped folder/")?.expect_output("files", 3)?.expect_output("skipped", 1)?;
        for (name, content) in [("file", "nine byte"), ("full", "content"), ("dir/", "four")] {
            ensure!(fixture.store.get(&format!("raw/marked-{mode}/{name}"))?.text() == content);
        }
    }

    // A local file cannot be named `dir/`. The others are copied nevertheless.
    fixture.run("$RAW/marked/", "marked/", "")?.expect(exit::REJECTED, "dir/")?;
    ensure!(fixture.workspace.read("marked/file")? == b"nine byte");
    Ok(())
}

/// The time for small blobs depends on the version of Azurite, whereas the number of requests is Berth's alone.
fn small_blob_takes_one_request_and_none_once_it_is_current(fixture: &Fixture<'_>) -> Result<()> {
    const BLOBS: usize = 50;
    for number in 0..BLOBS {
        fixture.workspace.write(format!("many/{number}"), random_bytes(16 << 10))?;
    }

    // A transfer lists the container before it copies, and again afterwards if it has copied anything.
    for (from, to) in [("many/", "$RAW/many/"), ("$RAW/many/", "many-again/")] {
        for expected in [BLOBS + 2, 1] {
            fixture.copy(from, to, "")?;
            let requests = fixture.proxy.requests();
            ensure!(requests.len() == expected, "from {from}: {requests:#?}");
        }
    }
    Ok(())
}

fn takes_over_unfinished_upload_only_on_request(fixture: &Fixture<'_>) -> Result<()> {
    for size in [1, LARGE] {
        let path = format!("raw/taken-{size}");
        let to = format!("$RAW/taken-{size}");
        fixture.workspace.write("taken", random_bytes(size))?;

        // An uncommitted block stands for another program's unfinished upload.
        fixture
            .store
            .request("PUT", &format!("{path}?comp=block&blockid=QUFB"), &[], b"x")?
            .ensure_success()?;
        fixture.run("taken", &to, "")?.expect(exit::REJECTED, "take_over")?;
        fixture.copy("taken", &to, "take_over true")?;
        ensure!(fixture.store.get(&path)?.body == random_bytes(size));
    }
    Ok(())
}

fn signs_metadata_in_the_order_of_the_service(fixture: &Fixture<'_>) -> Result<()> {
    // In a signature, Azure sorts `_` before digits, unlike ASCII.
    let metadata =
        ["x-ms-meta-file: 1", "x-ms-meta-file1: 2", "x-ms-meta-file_name: 3", "x-ms-meta-files: 4"];
    fixture.store.put("raw/sorted", &metadata, b"1")?;
    fixture.copy("$RAW/sorted", "$RAW/sorted-2", "")?;
    ensure_headers(&fixture.store.get("raw/sorted-2")?, &metadata)
}

fn mirror_continues_after_a_protected_blob(fixture: &Fixture<'_>) -> Result<()> {
    fixture.workspace.write("protected/a", "1")?;
    fixture.store.put("raw/protected/x", &[], b"2")?;
    fixture.store.put("raw/protected/y", &[], b"3")?;

    // The snapshot prevents the deletion of `x`. `y` must be deleted nevertheless.
    fixture.store.request("PUT", "raw/protected/x?comp=snapshot", &[], &[])?.ensure_success()?;

    let run = fixture.run("protected/", "$RAW/protected/", "mirror 100")?;
    run.expect(exit::REJECTED, "protected/x: HTTP 409 (SnapshotsPresent)")?;
    ensure!(fixture.store.rclone(&["lsf", "store:raw/protected"])? == "a\nx\n");
    Ok(())
}

fn rejects_only_the_invalid_name(fixture: &Fixture<'_>) -> Result<()> {
    fixture.workspace.write("odd/a\u{8}b", "1")?;
    fixture.workspace.write("odd/z", "2")?;
    fixture.run("odd/", "$RAW/odd/", "")?.expect(exit::REJECTED, "control character")?;
    ensure!(fixture.store.rclone(&["lsf", "store:raw/odd"])? == "z\n");
    Ok(())
}

#[test]
fn works_across_accounts_and_with_minimal_permissions() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let account = azurite.account();
    let other = azurite.other_account();
    account.create("raw")?;
    let fixture = Fixture::new("az", account, &azurite.server)?;
    fixture.connect("other", &other.connection())?;

    // Each connection is named after the permissions of its SAS: read, add, create, write, delete and list.
    for permissions in ["r", "rl", "cw", "cwl", "racwdl"] {
        fixture.connect(permissions, &account.connection_with(&account.container_sas("raw", permissions)))?;
    }
    let content = random_bytes(LARGE);
    fixture.store.put("raw/in/a", &["x-ms-blob-cache-control: no-cache"], &content)?;
    for source in ["lake", "rl"] {
        fixture.copy(&format!("az://{source}/raw/in/"), &format!("az://other/new/{source}/"), "")?;
        ensure!(fixture.proxy.large_requests() == 0, "{:#?}", fixture.proxy.requests());
        let copy = other.get(&format!("new/{source}/a"))?;
        ensure!(copy.body == content);
        ensure_headers(&copy, &["Cache-Control: no-cache"])?;
    }
    fixture.check(cases![
        downloads_blob_with_read_permission,
        server_side::copy_does_not_record_the_sas_of_its_source,
        uploads_to_drop_box,
        uploads_without_read_permission,
        tests_connection_with_container_sas,
    ])
}

fn downloads_blob_with_read_permission(fixture: &Fixture<'_>) -> Result<()> {
    fixture.store.put("raw/one", &[], b"1")?;
    fixture.copy("az://r/raw/one", "one", "")?;
    ensure!(fixture.workspace.read("one")? == b"1");
    fixture.run("az://r/raw/none", "none", "")?.expect(exit::NOT_FOUND, "does not exist").map(drop)
}

fn uploads_to_drop_box(fixture: &Fixture<'_>) -> Result<()> {
    for size in [1, 2, LARGE] {
        fixture.workspace.write("drop", random_bytes(size))?;
        fixture.copy("drop", "az://cw/raw/drop", "verify none")?;
        ensure!(fixture.store.get("raw/drop")?.body == random_bytes(size));
    }
    fixture.run("drop", "az://cw/raw/drop", "")?.expect(exit::ACCESS_DENIED, "--no-verify").map(drop)
}

fn uploads_without_read_permission(fixture: &Fixture<'_>) -> Result<()> {
    fixture.workspace.write("unread", "1")?;
    fixture.copy("unread", "az://cwl/raw/unread", "")?;
    ensure!(fixture.store.get("raw/unread")?.text() == "1");
    fixture.copy("unread", "az://cwl/raw/unread", "")?.expect_output("copied", 0).map(drop)
}

fn tests_connection_with_container_sas(fixture: &Fixture<'_>) -> Result<()> {
    // The key follows the empty line. With this prefix, it is wrong but remains valid Base64.
    fixture.connect("wrong", &fixture.store.connection().replace("\n\n", "\n\nQUFB"))?;
    for (name, code) in
        [("lake", exit::OK), ("racwdl", exit::OK), ("r", exit::OK), ("wrong", exit::ACCESS_DENIED)]
    {
        fixture.workspace.test_connection(name)?.expect(code, "")?;
    }
    Ok(())
}
