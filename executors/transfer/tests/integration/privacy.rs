//! No output is more readable than its source.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use crate::support::{Azurite, ObjectStore as _, Sshd, Workspace, exit};

/// Checks a store that has modes. `location` is a directory in it, and `mode_of` returns the mode of a path below
/// that, in octal.
pub(crate) fn check_store(
    workspace: &Workspace,
    location: &str,
    mode_of: impl Fn(&str) -> Result<String>,
) -> Result<()> {
    let ensure_mode = |path: &str, expected: &str| {
        let mode = mode_of(path)?;
        ensure!(mode.trim() == expected, "{path} has the mode {mode}");
        Ok(())
    };
    let copy = |spec: String| workspace.run(&spec)?.expect(exit::OK, "")?.expect_output("warnings", "");
    workspace.sh(
        "umask 022; mkdir -p own/keys own/later; touch own/keys/a.pem own/later/b.pem; chmod 700 own/keys",
    )?;

    // A directory that only holds selected files is not selected itself.
    copy(format!("from own/\nto {location}open/\ninclude *.pem"))?;
    ensure_mode("open/keys", "700")?;

    workspace.sh("chmod 700 own/later")?;
    copy(format!("from own/\nto {location}open/"))?;
    ensure_mode("open/later", "700")?;

    workspace.sh("chmod 700 own")?;
    copy(format!("from own/\nto {location}closed/"))?;
    ensure_mode("closed", "700")?;
    copy(format!("from {location}closed/\nto own-again/"))?;
    ensure!(workspace.sh("stat -c %a own-again")? == "700\n");

    copy(format!("from own/\nto {location}own.tar\narchive pack"))?;
    ensure_mode("own.tar", "600")?;
    copy(format!("from {location}own.tar\nto {location}unpacked/\narchive unpack"))?;
    ensure_mode("unpacked", "700")?;

    // An existing directory keeps its mode, and an exact transfer writes nothing to it.
    workspace.sh("umask 022; echo 1 > own/secret")?;
    let exposing = format!("from own/\nto {location}open/");
    workspace.run(&format!("{exposing}\nexact true"))?.expect(exit::REJECTED, "can read its files")?;
    ensure!(mode_of("open/secret").is_err());
    workspace
        .run(&format!("{exposing}\nverify read_back"))?
        .expect(exit::OK, "")?
        .expect_output("altered", 1)?;
    ensure_mode("open/secret", "600")?;
    ensure_mode("open", "755")?;

    // A copy that was made while the source was open is restricted without being sent again.
    let earlier = format!("from own/\nto {location}earlier/");
    workspace.sh("chmod 755 own")?;
    copy(earlier.clone())?;
    ensure_mode("earlier/secret", "644")?;
    workspace.sh("chmod 700 own")?;
    workspace.run(&earlier)?.expect(exit::OK, "")?.expect_output("copied", 0)?;
    ensure_mode("earlier/secret", "600")?;

    // A private parent protects an open directory.
    workspace.sh("chmod 755 own")?;
    copy(format!("from own/\nto {location}closed/open/"))?;
    workspace.sh("chmod 700 own")?;
    copy(format!("from own/\nto {location}closed/open/")).map(drop)
}

#[test]
fn local_copy_stays_private() -> Result<()> {
    let workspace = Workspace::new()?;
    check_store(&workspace, "$DIR/store/", |path| workspace.sh(&format!("stat -c %a store/{path}")))
}

#[test]
fn sftp_copy_stays_private() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    workspace.connect("server", &sshd.connection()?)?;
    workspace.sh(&format!("chmod go+x {0} {0}/..", sshd.home().display()))?;

    let mode_of = |path: &str| workspace.sh(&format!("stat -c %a {}/store/{path}", sshd.home().display()));
    check_store(&workspace, "sftp://server/store/", mode_of)
}

#[test]
fn file_that_is_made_from_private_files_is_private() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh(
        "umask 022; mkdir in; echo '<html><p>Text' | tee in/open.html in/closed.html; chmod 600 in/closed.html",
    )?;

    for (spec, is_private) in [
        ("from in/\nto out.zip\narchive pack", true),
        ("from in/\nto out.zip\narchive pack\nexclude closed.html", false),
        ("from in/closed.html\nto out.gz\narchive pack", true),
        ("from in/closed.html\nto out.ndjson\nextract html", true),
        ("from in/open.html\nto out.ndjson\nextract html", false),
    ] {
        workspace.run(spec)?.expect(exit::OK, "complete")?;
        let mode = workspace.sh("stat -c %a out.*; rm out.*")?;
        ensure!((mode == "600\n") == is_private, "{spec}: {mode}");
    }
    Ok(())
}

#[test]
fn temporary_directory_is_private() -> Result<()> {
    let workspace = Workspace::new()?;
    let spec = "from pipe:stat -c %a $(dirname $(readlink /proc/$$/fd/1))\nto mode";
    workspace.run(spec)?.expect(exit::OK, "complete")?;
    ensure!(workspace.read("mode")? == b"700\n");
    Ok(())
}

#[test]
fn rights_of_a_group_do_not_pass_to_another() -> Result<()> {
    // Only root can give a file to a group of which its owner is not a member.
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let [source, workspace] = [Workspace::new()?, Workspace::new()?];
    source.sh(
        "mkdir -m 755 in; cd in; touch closed open; chmod 640 closed; chmod 664 open; chown 65534:1234 *",
    )?;

    let from = format!("from {}/in/", source.dir().display());
    let run = workspace.run_unprivileged(&format!("{from}\nto out/"))?;
    run.expect(exit::OK, "altered closed")?.expect_output("altered", 1)?;
    ensure!(workspace.sh("stat -c %a out/closed out/open")? == "600\n664\n");
    workspace
        .run_unprivileged(&format!("{from}\nto exact/\nexact true"))?
        .expect(exit::REJECTED, "its group")?;

    // The archive is closed to the other group, so its entries can keep their modes.
    workspace
        .run_unprivileged(&format!("{from}\nto out.tar\narchive pack\nexact true"))?
        .expect(exit::OK, "")?;
    let modes = workspace.sh("stat -c %a out.tar; tar tvf out.tar closed")?;
    ensure!(modes.starts_with("600\n-rw-r-----"), "{modes}");
    Ok(())
}

#[test]
fn mode_is_narrowed_only_if_a_file_would_gain_readers() -> Result<()> {
    // The modes are those of the source, a directory in it, the file in that, and the destination if it exists.
    for (modes, expected) in [
        ("751 755 644", "644"),
        ("711 755 644", "644"),
        ("750 755 644 750", "644"),
        ("750 755 600 755", "600"),
        ("750 755 640 755", "640"),
        ("700 700 644 755", "644"),
        ("750 755 644 755", "640"),
        ("700 755 644 770", "600"),
        ("700 755 640 755", "600"),
        ("700 755 755 755", "700"),
    ] {
        let workspace = Workspace::new()?;
        workspace.sh(&format!(
            "set -- {modes}; mkdir -m $1 in; mkdir -m $2 in/d; echo 1 > in/d/f; chmod $3 in/d/f
             if [ $# = 4 ]; then mkdir -m $4 out; fi"
        ))?;

        let is_kept = modes.split(' ').nth(2) == Some(expected);
        let code = if is_kept { exit::OK } else { exit::REJECTED };
        workspace.run("from in/\nto out/\nexact true")?.expect(code, "").context(modes)?;

        workspace.run("from in/\nto out/")?.expect(exit::OK, "")?;
        let mode = workspace.sh("stat -c %a out/d/f")?;
        ensure!(mode.trim() == expected, "{modes}: {mode}");
    }
    Ok(())
}

#[test]
fn directories_above_the_source_do_not_narrow_its_copy() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("umask 022; mkdir -m 700 ann; mkdir ann/docs out; echo 1 > ann/docs/f")?;

    workspace.run("from ann/docs/\nto out/\nexact true")?.expect(exit::OK, "")?;
    ensure!(workspace.sh("stat -c %a out/f")? == "644\n");
    Ok(())
}

#[test]
fn opening_the_source_widens_only_the_copies_that_are_made_again() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("umask 022; mkdir -m 700 in; mkdir out; echo 1 | tee in/deleted in/kept")?;
    let copy = || workspace.run("from in/\nto out/")?.expect(exit::OK, "");

    copy()?;
    workspace.sh("chmod 755 in; rm out/deleted")?;
    copy()?;
    ensure!(workspace.sh("stat -c %a out/deleted out/kept")? == "644\n600\n");
    Ok(())
}

#[test]
fn unpacked_and_restored_files_stay_private_in_an_open_directory() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("umask 022; mkdir -m 700 in; mkdir unpacked restored; echo 1 | tee in/plain in/shared
         setfacl -m u:1234:r in/shared")?;

    for spec in [
        "from in/\nto in.tar\narchive pack",
        "from in.tar\nto unpacked/\narchive unpack",
        "from in/\nto bk/\ngenerations 1",
        "from bk/\nto restored/\nrestore latest",
    ] {
        workspace.run(spec)?.expect(exit::OK, "")?;
    }
    let modes = workspace.sh("stat -c %a unpacked/* restored/* | xargs")?;
    ensure!(modes == "600 600 600 600\n", "{modes}");
    Ok(())
}

#[test]
fn object_records_what_its_directories_allowed() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    workspace.connect("lake", &azurite.account().connection())?;
    workspace
        .sh("umask 022; mkdir -p home/ann/deep home/team home/www; cd home; touch ann/deep/f team/f www/f
         chmod 700 ann; chmod 750 team")?;

    for spec in [
        "from home/\nto az://lake/raw/all/",
        "from az://lake/raw/all/\nto all/",
        "from home/ann/\nto az://lake/raw/ann/",
        "from az://lake/raw/ann/\nto ann/",
    ] {
        workspace.run(&format!("{spec}\nexact true\nverify read_back"))?.expect(exit::OK, "")?;
    }
    let modes = workspace.sh("stat -c %a all/ann/deep/f all/team/f all/www/f ann/deep/f | xargs")?;
    ensure!(modes == "600 640 644 600\n", "{modes}");
    Ok(())
}

#[test]
fn archive_stays_readable_for_the_group_of_its_source() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("mkdir -m 750 in out; echo 1 > in/f; chmod 640 in/f")?;

    workspace.run("from in/\nto in.tar\narchive pack")?.expect(exit::OK, "")?;
    ensure!(workspace.sh("stat -c %a in.tar")? == "640\n");
    workspace.run("from in.tar\nto out/\narchive unpack\nexact true")?.expect(exit::OK, "").map(drop)
}

#[test]
fn decompressed_file_is_as_private_as_its_source() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("mkdir -m 755 out; echo 1 | gzip > z.gz; chmod 600 z.gz")?;

    workspace.run("from z.gz\nto out/\narchive unpack\nexact true")?.expect(exit::OK, "")?;
    ensure!(workspace.sh("stat -c %a out/z")? == "600\n");
    Ok(())
}

#[test]
fn bad_rows_are_as_private_as_their_source() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("umask 022; mkdir in; echo '<p>text</p>' > in/page.html; touch bad-rows.csv")?;
    workspace.write("in/logo.html", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR")?;

    for mode in ["644", "600"] {
        workspace.sh(&format!("chmod {mode} in/logo.html"))?;
        let spec = format!("from in/\nto {mode}.ndjson\nextract html\nbad_rows 1");
        workspace.run(&spec)?.expect(exit::OK, "")?.expect_output("skipped", 1)?;
        ensure!(workspace.sh("test -s bad-rows.csv; stat -c %a bad-rows.csv")?.trim() == mode);
    }
    Ok(())
}

#[test]
fn private_source_fails_where_another_user_keeps_the_destination_open() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }

    // An unprivileged run takes over its own workspace, so the files are in another.
    let [workspace, shared] = [Workspace::new()?, Workspace::new()?];
    let dir = shared.dir().display();
    shared.sh("umask 022; mkdir in; echo 1 > in/f; chown -R 65534:65534 in")?;
    shared.sh("mkdir -m 777 out bk bk/objects bk/generations bk/leases")?;

    let copy = format!("from {dir}/in/\nto {dir}/out/");
    let backup = format!("from {dir}/in/\nto {dir}/bk/\ngenerations 3");
    workspace.run_unprivileged(&copy)?.expect(exit::OK, "")?;
    shared.sh("chown 0:0 out/f")?;
    for _ in 0..2 {
        workspace.run_unprivileged(&backup)?.expect(exit::OK, "cannot close")?;
    }

    shared.sh("chmod 700 in")?;
    workspace.run_unprivileged(&copy)?.expect(exit::REJECTED, "delete that copy")?;
    workspace.run_unprivileged(&backup)?.expect(exit::REJECTED, "the source is private")?;
    ensure!(shared.sh("ls bk/generations")?.lines().count() == 2);
    Ok(())
}

#[test]
fn connection_error_omits_a_password_that_looks_like_a_path() -> Result<()> {
    let workspace = Workspace::new()?;
    let mut command = workspace.command("from https://localhost:1/SECRET@h/x\nto x")?;
    let mut child = command.stderr(Stdio::piped()).spawn()?;

    let log = BufReader::new(child.stderr.take().context("no stderr")?);
    let message = log.lines().map_while(Result::ok).find(|line| line.contains("cannot reach"));
    child.kill()?;
    child.wait()?;

    ensure!(message.as_ref().is_some_and(|line| !line.contains("SECRET")), "{message:?}");
    Ok(())
}

#[test]
fn output_without_a_mode_is_as_private_as_the_file_that_it_replaces() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("umask 022; mkdir open; echo '<p>text</p>' > open/page.html")?;

    for (name, spec) in [
        ("rows.ndjson", "from open/page.html\nextract html"),
        ("open.tar", "from open/\narchive pack"),
        ("output", "from pipe:echo 1"),
    ] {
        workspace.sh(&format!("touch {name}; chmod 600 {name}"))?;
        workspace.run(&format!("{spec}\nto {name}"))?.expect(exit::OK, "")?;
        let mode = workspace.sh(&format!("test -s {name} && stat -c %a {name}"))?;
        ensure!(mode == "600\n", "{name} has the mode {mode}");
    }
    Ok(())
}

#[test]
fn dropping_an_acl_never_widens_access() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh(
        "umask 022; mkdir -p in/dir; cd in; echo 1 | tee denied granted shared dir/f; setfacl -m u:1234:- denied
         setfacl -m u:1234:rwx,g::-,o::- granted dir .; setfacl -m u:1234:rw,o::- shared",
    )?;
    let ensure_modes = |dir: &str| {
        let modes = workspace.sh(&format!("cd {dir}; stat -c %a denied granted shared dir | xargs"))?;
        ensure!(modes == "600 600 640 700\n", "{dir}: {modes}");
        Ok(())
    };

    workspace
        .run("from in/\nto out/")?
        .expect(exit::OK, "does not keep its ACL")?
        .expect_output("altered", 4)?;
    ensure_modes("out")?;

    workspace.run("from in/\nto in.tar\narchive pack")?.expect(exit::OK, "does not keep its ACL")?;
    workspace.sh("mkdir unpacked; tar -xpf in.tar -C unpacked")?;
    ensure_modes("unpacked")?;

    workspace.sh("echo 1 | gzip > z.gz; setfacl -m u:1234:rw,g::-,o::- z.gz")?;
    workspace.run("from z.gz\nto ./\narchive unpack")?.expect(exit::OK, "")?;
    workspace.run("from in/granted\nto single")?.expect(exit::OK, "does not keep its ACL")?;
    ensure!(workspace.sh("stat -c %a out in.tar z single | xargs")? == "700 600 600 600\n");

    workspace.run("from pipe:echo 1\nto z.gz")?.expect(exit::OK, "")?;
    ensure!(workspace.sh("stat -c %a z.gz")? == "600\n");

    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    workspace.connect("server", &sshd.connection()?)?;
    workspace.run("from in/\nto bk/\ngenerations 1")?.expect(exit::OK, "")?;
    workspace
        .run("from bk/\nto sftp://server/out/\nrestore latest")?
        .expect(exit::OK, "does not keep its ACL")?;
    ensure_modes(&format!("{}/out", sshd.home().display()))
}

#[test]
fn acl_of_the_destination_admits_nobody_to_private_files() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh(
        "umask 022; mkdir -p in/dir out; touch in/closed in/open; chmod 640 in/closed; chmod 750 in/dir
         setfacl -m u:1234:rx,d:u:1234:rx,o::- out",
    )?;

    workspace.run("from in/\nto out/\nexact true")?.expect(exit::OK, "")?;
    let with_acl =
        workspace.sh("cd out; for name in *; do getfacl -an $name | grep -q :1234: && echo $name; done")?;
    ensure!(with_acl == "open\n", "{with_acl}");

    // By their modes alone, both directories are open to the same users.
    workspace.sh("chmod 750 in")?;
    workspace.run("from in/\nto out/")?.expect(exit::OK, "can read its files")?;
    let rules = workspace.sh("getfacl -an out/open")?;
    ensure!(rules.contains("mask::---") || !rules.contains(":1234:"), "{rules}");
    Ok(())
}
