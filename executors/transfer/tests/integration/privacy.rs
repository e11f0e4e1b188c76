//! No output is more readable than its source, unless the transfer says so.

use anyhow::{Result, ensure};

use crate::support::{Sshd, Workspace, exit};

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
    workspace.write("own/secret", "1")?;
    let exposing = format!("from own/\nto {location}open/");
    workspace.run(&format!("{exposing}\nexact true"))?.expect(exit::REJECTED, "all users can enter")?;
    ensure!(mode_of("open/secret").is_err());
    workspace.run(&exposing)?.expect(exit::OK, "all users can enter").map(drop)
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

    workspace
        .run_unprivileged(&format!("from {}/in/\nto out/", source.dir().display()))?
        .expect(exit::OK, "")?;
    ensure!(workspace.sh("stat -c %a out/closed out/open")? == "600\n664\n");
    Ok(())
}
