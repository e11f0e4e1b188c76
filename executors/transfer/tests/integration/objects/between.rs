//! Copies between Azure Blob Storage and S3.

use anyhow::{Result, ensure};

use super::{Fixture, GZIP, LARGE, azure, ensure_headers, s3};
use crate::support::{Azurite, ObjectStore as _, SeaweedFs, exit, random_bytes};

#[test]
fn translates_properties_and_reports_the_rest() -> Result<()> {
    let (Some(azurite), Some(seaweed)) = (Azurite::start()?, SeaweedFs::start()?) else { return Ok(()) };
    azurite.account().create("raw")?;
    let blobs = Fixture::new("az", azurite.account(), &azurite.server)?;
    let objects = Fixture::new("s3", &seaweed, &seaweed.server)?;
    blobs.workspace.connect("s3", &seaweed.connection())?;

    let large = random_bytes(LARGE);
    for (name, body) in [("small", GZIP), ("large", &large)] {
        azure::put_with_properties(&blobs, &format!("raw/a/{name}"), body)?;
        blobs.copy("$RAW/a/", "s3://s3/raw/b/", "verify read_back")?.expect_output("copied", 1)?;
        s3::ensure_properties(&objects, &format!("raw/b/{name}"), body)?;
        blobs.copy("s3://s3/raw/b/", "$RAW/c/", "verify read_back")?.expect_output("copied", 1)?;
        azure::ensure_properties(&blobs, &format!("raw/c/{name}"), body)?;
    }

    blobs.store.request("PUT", "raw/log", &["x-ms-blob-type: AppendBlob"], &[])?.ensure_success()?;
    blobs
        .run("$RAW/log", "s3://s3/raw/log", "")?
        .expect(exit::OK, "blob type")?
        .expect_output("altered", 1)?;
    blobs.run("$RAW/log", "s3://s3/raw/log", "exact true")?.expect(exit::REJECTED, "blob type")?;

    seaweed.put("raw/named", &["x-amz-meta-made-by: me", "x-amz-tagging: mail=a%40b&ok=1"], b"1")?;
    let run = blobs.run("s3://s3/raw/named", "$RAW/named", "verify read_back")?;
    run.expect(exit::OK, "`made-by` (now `made_by`), tags with the key `mail`")?
        .expect_output("altered", 1)?;
    ensure_headers(&blobs.store.get("raw/named")?, &["x-ms-meta-made_by: me"])?;
    ensure!(blobs.store.get("raw/named?comp=tags")?.text().contains("<Key>ok</Key>"));
    Ok(())
}
