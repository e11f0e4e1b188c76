//! Encrypted backups, wrong keys, and stores that forge what they hold.
//!
//! `source(script)` fills the directory `s`. `BACKUP` backs it up to `bk` and keeps three generations, and `RESTORE`
//! restores the latest to `out`. `keyed(workspace, spec)` adds a key to either. `Paused` holds backups after they have
//! listed their source, until `finish`.

use std::process::Command;

use anyhow::{Result, ensure};

use super::{BACKUP, KEY, Paused, RESTORE, keyed, source};
use crate::support::{Run, Workspace, exit};

const WITH_KEY: &str = "encryption_key k\n";
const OTHER_KEY: &str = "1111111111111111111111111111111111111111111111111111111111111111";

/// Describes the location, so that any write or deletion shows.
fn state(workspace: &Workspace) -> Result<String> {
    workspace.sh("find bk -printf '%p %s %C@\\n' | sort")
}

#[test]
fn key_hides_names_contents_and_their_hashes() -> Result<()> {
    let workspace = source("echo confidential > payroll")?;
    let reveals = || {
        let stored = workspace.sh("find bk; find bk -type f -exec cat {} + | cat -v")?;
        let hash = workspace.sh("sha256sum < s/payroll | cut -c 1-16")?;
        // The third is how `cat -v` shows the start of a Zstandard frame.
        anyhow::Ok(["confidential", hash.trim(), "(M-5/M-}"].map(|text| stored.contains(text)))
    };

    workspace.run(&format!("{BACKUP}exact true"))?.expect(exit::OK, "not encrypted")?;
    ensure!(reveals()? == [true; 3]);

    for from in ["s/", "pipe:cat s/payroll"] {
        workspace.sh("rm -rf bk out")?;
        let run = workspace.run(&keyed(&workspace, &format!("from {from}\nto bk/\ngenerations 1\n"))?)?;
        ensure!(run.code == exit::OK && !run.stderr.contains("not encrypted"), "{run:?}");
        ensure!(reveals()? == [false; 3], "{from}");

        workspace.run(&keyed(&workspace, RESTORE)?)?.expect(exit::OK, "1 file")?;
        workspace.sh("cmp s/payroll out/*")?;
    }
    Ok(())
}

#[test]
fn unusable_key_fails_without_being_shown() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let backup = format!("{BACKUP}{WITH_KEY}");
    workspace.run(&backup)?.expect(exit::INVALID, "cannot read the backup's key")?;

    for key in ["", " \n", "swordfish", &KEY[2..], &format!("{KEY}00"), &KEY.replace('0', "g")] {
        workspace.write("spec/encryption_key", key)?;
        let run = workspace.run(&backup)?.expect(exit::INVALID, "berth transfer keygen")?;
        ensure!(key.trim().is_empty() || !run.stderr.contains(&key[..8]), "{run:?}");
    }
    workspace
        .run(&format!("from pipe:echo dump | tee bk\nto other/\ngenerations 1\n{WITH_KEY}"))?
        .expect(exit::INVALID, "keygen")?;
    workspace.run(&keyed(&workspace, "from s/\nto bk/\n")?)?.expect(exit::INVALID, "only backups")?;
    workspace.sh("test ! -e bk").map(drop)
}

#[test]
fn wrong_missing_or_unexpected_key_changes_nothing() -> Result<()> {
    for (first, second, message) in [
        (Some(KEY), Some(OTHER_KEY), "has another key"),
        (Some(KEY), None, "is encrypted"),
        (
            None,
            Some(KEY),
            "is not encrypted; if the location was written with a key, it has been tampered with",
        ),
    ] {
        let workspace = source("echo 1 > a")?;
        let run = |key: Option<&str>, spec: &str| {
            workspace.write("spec/encryption_key", key.unwrap_or_default())?;
            workspace.run(&format!("{spec}{}", if key.is_some() { WITH_KEY } else { "" }))
        };
        run(first, BACKUP)?.expect(exit::OK, "")?;

        let before = state(&workspace)?;
        let dump = "from pipe:echo dump | tee out\nto bk/\ngenerations 1\n";
        for spec in ["from s/\nto bk/\ngenerations 1\n", dump, RESTORE, "from bk/\nto \nonly generations\n"] {
            let run = run(second, spec)?.expect(exit::INVALID, message)?;
            ensure!(!run.stderr.contains("damaged") && state(&workspace)? == before, "{run:?}");
        }
        workspace.sh("test ! -e out")?;
    }
    Ok(())
}

#[test]
fn manifest_of_an_unknown_format_protects_its_objects() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    workspace.write("bk/generations/2026-01-31T03-00-00Z-5f0c2a91d3e7.cbor", "{}\n")?;
    workspace.run(BACKUP)?.expect(exit::INVALID, "unknown format").map(drop)
}

#[test]
fn foreign_file_stops_backups_but_no_reader() -> Result<()> {
    for key in ["", WITH_KEY] {
        let workspace = source("echo 1 > a")?;
        workspace.write("spec/encryption_key", KEY)?;
        let run = |spec: &str| workspace.run(&format!("{spec}{key}"));
        run(BACKUP)?.expect(exit::OK, "")?;
        workspace.sh("cd bk/generations; cp * $(ls).bak; : > 2190-01-01T00-00-00Z-0.x")?;

        run(BACKUP)?.expect(exit::INVALID, "unknown format")?;
        for spec in ["from bk/\nto \nonly generations\n".to_owned(), format!("{BACKUP}only verify\n")] {
            run(&spec)?.expect(exit::OK, "")?;
        }
        let restore = run(&format!("{RESTORE}exact true\n"))?.expect(exit::OK, "-0.x was ignored")?;
        ensure!(restore.stderr.contains("not encrypted or authenticated") == key.is_empty(), "{restore:?}");
        workspace.sh("diff -r s out")?;
    }
    Ok(())
}

#[test]
fn later_of_two_first_backups_with_different_keys_fails() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    workspace.run("from s/\nto other/\ngenerations 1")?.expect(exit::OK, "")?;

    // The encrypted backup has found the location empty when the other one finishes.
    let paused = Paused::start(&workspace, "bk", &[&keyed(&workspace, BACKUP)?])?;
    workspace.sh("cp -r other/objects other/generations bk")?;
    ensure!(paused.finish(exit::INVALID)?.contains("is not encrypted"));

    workspace.sh("diff -r other/generations bk/generations")?;
    workspace.run(RESTORE)?.expect(exit::OK, "1 file").map(drop)
}

#[test]
fn forged_manifest_is_not_restored_and_expires_nothing() -> Result<()> {
    // Each forgery is named like the newest generation. `$own` is a real manifest, and `$extension` is its extension.
    for forgery in ["cat $own", "cat plain/generations/*", "head -c 40 $own", "true"] {
        let workspace = source("echo 1 > a")?;
        let backup = keyed(&workspace, "from s/\nto bk/\ngenerations 2\n")?;
        workspace.run("from s/\nto plain/\ngenerations 1")?.expect(exit::OK, "")?;
        let first = workspace.run(&backup)?.expect(exit::OK, "")?;

        let name = "2190-01-01T00-00-00Z-0";
        workspace.sh(&format!(
            "own=$(echo bk/generations/*); extension=${{own#*.}}; {forgery} > bk/generations/{name}.$extension"
        ))?;
        let restore = |name: &str| workspace.run(&format!("from bk/\nto out/\nrestore {name}\n{WITH_KEY}"));
        restore(name)?.expect(exit::REJECTED, "fails authentication")?;

        workspace.write("s/a", "2\n")?;
        workspace.run(&backup)?.expect(exit::OK, "")?;
        restore(first.output("generation"))?.expect(exit::OK, "1 file")?;
        ensure!(workspace.read("out/a")? == b"1\n", "{forgery}");
    }
    Ok(())
}

#[test]
fn huge_forged_manifest_is_not_downloaded() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    workspace.run(&keyed(&workspace, BACKUP)?)?.expect(exit::OK, "")?;
    workspace.sh("cd bk/generations; own=$(ls); truncate -s 1T 2001-01-01T00-00-00Z-0.${own#*.}")?;

    // The limit ends a process that copies the file.
    let mut restore = Command::new("prlimit");
    let transfer = workspace.command(&keyed(&workspace, RESTORE)?)?;
    restore.arg("--fsize=50000000").arg(transfer.get_program()).args(transfer.get_args());
    Run::of(restore.current_dir(workspace.dir()))?.expect(exit::OK, "fails authentication").map(drop)
}

#[test]
fn planted_plain_manifest_downgrades_nothing() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let backup = keyed(&workspace, BACKUP)?;
    workspace.run(&backup)?.expect(exit::OK, "")?;
    workspace.write("s/a", "forged\n")?;
    let plain = workspace.run("from s/\nto plain/\ngenerations 1")?.expect(exit::OK, "")?;
    workspace.sh("cp -r plain/objects plain/generations bk")?;

    let before = state(&workspace)?;
    for spec in [&backup, BACKUP, RESTORE] {
        workspace.run(spec)?.expect(exit::INVALID, "manifests of two kinds")?;
    }

    let by_name = format!("from bk/\nto out/\nrestore {}\n", plain.output("generation"));
    workspace.run(&keyed(&workspace, &by_name)?)?.expect(exit::INVALID, "tampered with")?;
    workspace.run(&keyed(&workspace, RESTORE)?)?.expect(exit::OK, "was ignored")?;
    ensure!(workspace.read("out/a")? == b"1\n");
    ensure!(state(&workspace)? == before);
    Ok(())
}

#[test]
fn decrypted_manifest_has_no_name_that_could_outlive_the_restore() -> Result<()> {
    let workspace = source("echo 1 > a; mkdir ../tmp")?;
    workspace.run(&keyed(&workspace, BACKUP)?)?.expect(exit::OK, "")?;

    let restore =
        keyed(&workspace, "from bk/\nto pipe:cat > out; find tmp -type f > named\nrestore latest\n")?;
    Run::of(workspace.command(&restore)?.env("TMPDIR", workspace.path("tmp")))?.expect(exit::OK, "1 file")?;
    ensure!(workspace.read("named")?.is_empty());
    Ok(())
}

#[test]
fn killed_backup_leaves_no_plaintext_of_its_command() -> Result<()> {
    let workspace = source("mkdir ../tmp")?;
    let spec = keyed(&workspace, "from pipe:echo top secret\nto bk/\ngenerations 1\n")?;

    // The backup waits for this sweep once it has the command's output.
    workspace.write("bk/leases/sweep.elsewhere.1.0", "\n")?;
    let backup = super::Background(workspace.command(&spec)?.env("TMPDIR", workspace.path("tmp")).spawn()?);
    crate::support::wait_for("the backup's lease", || workspace.sh("ls bk/leases/backup.*").ok())?;
    drop(backup);

    ensure!(workspace.sh("find tmp -type f")?.is_empty());
    Ok(())
}
