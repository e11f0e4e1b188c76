//! What lifecycle rules do to the blobs of a transfer or a backup.
//!
//! Such rules move blobs to colder tiers. A blob in the tier `Archive` is listed, but cannot be read.
//!
//! `fixture.run(from, to, options)` runs a transfer, in which `$RAW` is the container or bucket `raw`.
//! `fixture.copy` also requires it to succeed with nothing skipped or altered. `fixture.store` reaches the
//! store without Berth, as in `put(path, headers, body)`. `.expect(code, text)` checks the exit code and that
//! stderr contains `text`.

use anyhow::{Result, ensure};

use crate::objects::{Fixture, ensure_headers};
use crate::support::exit;

fn set_tier(fixture: &Fixture<'_>, path: &str, tier: &str) -> Result<()> {
    let header = format!("x-ms-access-tier: {tier}");
    fixture.store.request("PUT", &format!("{path}?comp=tier"), &[&header], &[])?.ensure_success().map(drop)
}

fn archive_all(fixture: &Fixture<'_>, dir: &str) -> Result<()> {
    let names = fixture.store.rclone(&["lsf", "--recursive", "--files-only", &format!("store:{dir}")])?;
    ensure!(!names.is_empty(), "{dir} is empty");
    names.lines().try_for_each(|name| set_tier(fixture, &format!("{dir}/{name}"), "Archive"))
}

pub(super) fn aging_is_no_change(fixture: &Fixture<'_>) -> Result<()> {
    let copy = |options: &str, copied: u32| -> Result<()> {
        for to in ["$RAW/aged/", "aged/"] {
            fixture.copy("$RAW/aging/", to, options)?.expect_output("copied", copied)?;
        }
        Ok(())
    };
    fixture.store.put("raw/aging/x", &[], b"1")?;
    copy("", 1)?;

    // A colder source is not copied again.
    set_tier(fixture, "raw/aging/x", "Cool")?;
    copy("exact true\nverify read_back", 0)?;

    // Nor is an archived one, whether or not its copy is archived too, and mirroring continues to delete.
    for path in ["raw/aging/x", "raw/aged/x"] {
        set_tier(fixture, path, "Archive")?;
        fixture.store.put("raw/aged/surplus", &[], b"2")?;
        copy("exact true\nmirror 100", 0)?;
        ensure!(fixture.store.request("HEAD", "raw/aged/surplus", &[], &[])?.status == 404);
    }

    // The tags of an archived blob can still change.
    let tags = b"<Tags><TagSet><Tag><Key>a</Key><Value>1</Value></Tag></TagSet></Tags>";
    fixture
        .store
        .request("PUT", "raw/aging/x?comp=tags", &["content-type: application/xml"], tags)?
        .ensure_success()?;
    fixture.run("$RAW/aging/", "$RAW/aged/", "mirror 100")?.expect(exit::OK, "latest tags")?;

    // An archived blob without a current copy fails, and leaves what is there.
    fixture.store.put("raw/outdated/x", &[], b"0")?;
    fixture.run("$RAW/aging/", "$RAW/outdated/", "")?.expect(exit::REJECTED, "BlobArchived")?;
    ensure!(fixture.store.get("raw/outdated/x")?.text() == "0");
    Ok(())
}

pub(super) fn tier_is_set_with_the_content(fixture: &Fixture<'_>) -> Result<()> {
    for header in ["x-ms-access-tier: Cool", "x-ms-access-tier: Cold"] {
        fixture.store.put("raw/cold", &[header], header.as_bytes())?;
        fixture.copy("$RAW/cold", "$RAW/cold-2", "")?.expect_output("copied", 1)?;
        ensure_headers(&fixture.store.request("HEAD", "raw/cold-2", &[], &[])?, &[header])?;
    }
    fixture.run("$RAW/cold", "cold", "")?.expect(exit::OK, "does not keep its tier").map(drop)
}

pub(super) fn backup_survives_archiving_or_names_what_to_exclude(fixture: &Fixture<'_>) -> Result<()> {
    let back_up = |options: &str| fixture.run("$RAW/kept/", "$RAW/bk/", &format!("generations 2\n{options}"));
    fixture.store.put("raw/kept/x", &[], b"1")?;
    fixture.store.put("raw/kept/y", &[], b"most of the bundle")?;
    back_up("")?.expect(exit::OK, "complete")?;

    // The restore fails only if reading back has not replaced the object as a damaged one.
    archive_all(fixture, "raw/bk/objects")?;
    let advice = "/bk/objects/ from the lifecycle rule";
    back_up("verify read_back")?.expect(exit::REJECTED, advice)?;
    fixture.run("$RAW/bk/", "restored/", "restore latest")?.expect(exit::REJECTED, advice)?;

    // An archived source is harmless, because the backup need not read an unchanged file. That also holds
    // once its bundle is mostly unused.
    fixture.store.request("DELETE", "raw/kept/y", &[], &[])?;
    archive_all(fixture, "raw/kept")?;
    for _ in 0..2 {
        back_up("")?.expect(exit::OK, "complete: 1 file")?.expect_output("copied", 0)?;
    }

    // An archived manifest counts as damaged, so the source has to be readable again.
    fixture.store.request("DELETE", "raw/kept/x", &[], &[])?;
    fixture.store.put("raw/kept/x", &[], b"2")?;
    archive_all(fixture, "raw/bk/generations")?;
    back_up("")?.expect(exit::OK, "/bk/generations/ from the lifecycle rule").map(drop)
}
