//! S3.
//!
//! `fixture.run(from, to, options)` runs a transfer, in which `$RAW` is the container or bucket `raw`.
//! `fixture.copy` also requires it to succeed with nothing skipped or altered. `fixture.store` reaches the
//! store without Berth, as in `put(path, headers, body)`. `LARGE` bytes take two parts.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{ANY_STORE, Case, Fixture, GZIP, LARGE, cases, ensure_headers};
use crate::support::{ObjectStore as _, SeaweedFs, Workspace, exit, random_bytes};

/// The properties of an object, as the headers of an upload or a download.
const PROPERTIES: [&str; 7] = [
    "Content-Type: text/html",
    "Content-Encoding: gzip",
    "Content-Language: de",
    "Content-Disposition: inline",
    "Cache-Control: max-age=60",
    "x-amz-meta-owner: ops",
    "x-amz-storage-class: STANDARD_IA",
];

pub(super) const PORTABLE: &[(&str, Case)] = cases![
    keeps_properties,
    copies_again_after_change_of_properties,
    copies_large_object_in_parts_on_the_server,
    ignores_change_of_storage_class,
];

#[test]
fn copies_objects_whole() -> Result<()> {
    // The users `Read` and `Write` have only the permission that they are named after.
    let identity = |name: &str| json!({ "name": name, "credentials": [{ "accessKey": name, "secretKey": SeaweedFs::SECRET_KEY }], "actions": [name] });
    let Some(s3) = SeaweedFs::start_with(&["Read", "Write"].map(identity), &[])? else { return Ok(()) };
    let fixture = Fixture::new("s3", &s3, &s3.server)?;
    for name in ["Read", "Write"] {
        let connection = s3.connection().replace(&format!("={}", SeaweedFs::ACCESS_KEY), &format!("={name}"));
        fixture.connect(&name.to_lowercase(), &connection)?;
    }
    let own: &[(&str, Case)] = cases![
        keeps_control_characters_in_names,
        does_not_resume_upload_of_another_version,
        needs_only_read_or_write_permission,
    ];
    fixture.check(&[ANY_STORE, own].concat())
}

#[test]
fn reaches_an_endpoint_with_virtual_hosted_requests() -> Result<()> {
    // The bucket `127` in the domain `0.0.1` has a host name that needs no name server.
    let Some(s3) = SeaweedFs::start_with(&[], &["-s3.domainName=0.0.1"])? else { return Ok(()) };
    s3.request("PUT", "", &[], &[]).map(drop)?;
    let workspace = Workspace::new()?;
    let connection = s3.connection().replace("endpoint=http://127.", "addressing=virtual\nendpoint=http://");
    workspace.connect("hosted", &connection)?;

    workspace.write("in/small", "1")?;
    workspace.write("in/large", random_bytes(LARGE))?;
    workspace.run("from in/\nto s3://hosted/127/dir/")?.expect(exit::OK, "2 copied")?;
    workspace.run("from s3://hosted/127/dir/\nto back/")?.expect(exit::OK, "2 copied")?;
    workspace.sh("diff -r in back")?;

    // The server takes the bucket from the host name, so the path is the key alone.
    ensure!(s3.get("dir/small")?.body == b"1");
    Ok(())
}

/// Uploads an object with [`PROPERTIES`] and a tag.
fn put_with_properties(fixture: &Fixture<'_>, path: &str, body: &[u8]) -> Result<()> {
    fixture.store.put(path, &[&PROPERTIES[..], &["x-amz-tagging: class=top%20secret"]].concat(), body)
}

/// Checks for what [`put_with_properties`] uploads.
pub(super) fn ensure_properties(fixture: &Fixture<'_>, path: &str, body: &[u8]) -> Result<()> {
    let copy = fixture.store.request("GET", path, &["Accept-Encoding: gzip"], &[])?.ensure_success()?;
    ensure!(copy.body == body, "{path} differs");
    ensure_headers(&copy, &PROPERTIES)?;
    let tags = fixture.store.get(&format!("{path}?tagging="))?.text();
    ensure!(tags.contains("<Key>class</Key><Value>top secret</Value>"), "{path}: {tags}");
    Ok(())
}

fn keeps_properties(fixture: &Fixture<'_>) -> Result<()> {
    let large = random_bytes(LARGE);
    let objects = [("index.html", GZIP), ("empty", &[]), ("large", &large)];
    for (name, body) in objects {
        put_with_properties(fixture, &format!("raw/site/{name}"), body)?;
    }
    for mode in ["auto", "never"] {
        let to = format!("$RAW/site-{mode}/");
        fixture.copy("$RAW/site/", &to, &format!("server_side {mode}\nverify read_back"))?;
        for (name, body) in objects {
            ensure_properties(fixture, &format!("raw/site-{mode}/{name}"), body)?;
        }
        fixture.copy("$RAW/site/", &to, "")?.expect_output("copied", 0)?;
    }
    fixture
        .run("$RAW/site/index.html", "index.html", "")?
        .expect(exit::OK, "content encoding")?
        .expect_output("altered", 1)?;
    ensure!(fixture.workspace.read("index.html")? == GZIP);
    Ok(())
}

fn copies_again_after_change_of_properties(fixture: &Fixture<'_>) -> Result<()> {
    // The content, and so the ETag, stays the same.
    for header in ["x-amz-meta-state: draft", "x-amz-meta-state: final"] {
        fixture.store.put("raw/doc/a", &[header], b"1")?;
        fixture.copy("$RAW/doc/", "$RAW/doc-2/", "")?;
        ensure_headers(&fixture.store.get("raw/doc-2/a")?, &[header])?;
    }
    Ok(())
}

fn copies_large_object_in_parts_on_the_server(fixture: &Fixture<'_>) -> Result<()> {
    let content = random_bytes(33 << 20);
    put_with_properties(fixture, "raw/huge", &content)?;
    fixture.copy("$RAW/huge", "$RAW/huge-2", "")?;

    // The recorded part size is the 32 MiB of a server-side copy. Had the data passed through the transfer's
    // node, it would be 8 MiB.
    ensure_headers(
        &fixture.store.request("HEAD", "raw/huge-2", &[], &[])?,
        &["x-amz-meta-berth-part: 33554432"],
    )?;
    ensure_properties(fixture, "raw/huge-2", &content)
}

fn ignores_change_of_storage_class(fixture: &Fixture<'_>) -> Result<()> {
    // The same content has the same ETag, as after a transition.
    for (class, copied) in [("STANDARD", 1), ("STANDARD_IA", 0), ("GLACIER", 0)] {
        fixture.store.put("raw/aging/x", &[&format!("x-amz-storage-class: {class}")], b"1")?;
        fixture.copy("$RAW/aging/", "$RAW/aged/", "exact true")?.expect_output("copied", copied)?;
    }
    Ok(())
}

fn keeps_control_characters_in_names(fixture: &Fixture<'_>) -> Result<()> {
    fixture.workspace.write("odd/a\u{8}b", "1")?;
    fixture.copy("odd/", "$RAW/odd/", "")?;
    ensure!(fixture.store.get("raw/odd/a%08b")?.text() == "1");
    fixture.copy("$RAW/odd/", "odd-again/", "")?;
    ensure!(fixture.workspace.read("odd-again/a\u{8}b")? == b"1");
    Ok(())
}

fn does_not_resume_upload_of_another_version(fixture: &Fixture<'_>) -> Result<()> {
    fixture.workspace.write("changing", random_bytes(LARGE + 1))?;
    fixture.kill_after_parts(1, "changing", "$RAW/changing")?;
    fixture.workspace.write("changing", random_bytes(LARGE))?;
    fixture.copy("changing", "$RAW/changing", "")?;
    ensure!(fixture.store.get("raw/changing")?.body == random_bytes(LARGE));
    let uploads = fixture.store.get("raw?prefix=changing&uploads=")?.text();
    ensure!(!uploads.contains("<UploadId>"), "{uploads}");
    fixture.copy("changing", "$RAW/changing", "")?.expect_output("copied", 0).map(drop)
}

fn needs_only_read_or_write_permission(fixture: &Fixture<'_>) -> Result<()> {
    for size in [1, LARGE] {
        fixture.workspace.write("drop", random_bytes(size))?;
        fixture.copy("drop", "s3://write/raw/drop", "verify none")?;
        fixture.copy("s3://read/raw/drop", "drop-again", "")?;
        ensure!(fixture.workspace.read("drop-again")? == random_bytes(size));
    }
    Ok(())
}
