//! Copies between local directories, which show the engine's behavior without any server. Results are checked
//! with `diff` and `find`.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`. `mirror N` deletes files that the source lacks, up to N
//! percent of the destination's. `exact true` fails a transfer that would skip or alter anything.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::support::{Run, Workspace, exit, wait_for};

const COPY: &str = "from s/\nto out/\n";

/// Creates a workspace, in which `script` has run in the source directory `s`.
fn source(script: &str) -> Result<Workspace> {
    let workspace = Workspace::new()?;
    workspace.sh(&format!("mkdir s; cd s; {script}"))?;
    Ok(workspace)
}

fn copy(workspace: &Workspace, options: &str) -> Result<Run> {
    workspace.run(&format!("{COPY}{options}"))
}

fn ensure_same(workspace: &Workspace) -> Result<()> {
    let differences = workspace.sh("diff -r --no-dereference s out 2>&1 || true")?;
    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}

/// Checks the destination's paths, which `expected` separates with spaces.
fn ensure_paths(workspace: &Workspace, expected: &str) -> Result<()> {
    let found = workspace.sh("find out -mindepth 1 -printf '%P\\n' | LC_ALL=C sort | xargs")?;
    ensure!(found.trim() == expected, "the destination has `{found}`");
    Ok(())
}

#[test]
fn copies_change_that_keeps_size_and_time() -> Result<()> {
    let workspace = source("printf 1111 > a; touch -d @1700000000 a")?;
    copy(&workspace, "")?.expect(exit::OK, "1 copied")?;
    copy(&workspace, "")?.expect(exit::OK, "0 copied")?;

    // All changes keep the size: a later time, the same time again, an older file that is moved into place,
    // and an edit of the copy.
    for change in [
        "printf 2222 > s/a; touch -d @1700000001.5 s/a",
        "printf 3333 > s/a; touch -d @1700000001.5 s/a",
        "printf 4444 > b; touch -d @1600000000 b; mv b s/a",
        "printf edit > out/a",
    ] {
        workspace.sh(change)?;
        copy(&workspace, "")?.expect(exit::OK, "1 copied")?;
        ensure_same(&workspace)?;
    }
    Ok(())
}

#[test]
fn keeps_symlinks_directories_modes_and_times() -> Result<()> {
    let workspace = source(
        "mkdir -p releases/3 empty; echo app > releases/3/app; ln -s releases/3 current; ln -s /none dangling
         echo x > x.berth-part; chmod 750 releases/3/app; chmod 500 releases/3
         touch -h -d @1000000000.25 releases/3/app releases/3 empty current",
    )?;
    let attributes =
        |dir: &str| workspace.sh(&format!("find {dir} -mindepth 1 -printf '%P %y %m %T@ %l\\n' | sort"));
    for change in ["true", "echo new > s/releases/3/app; ln -sfn releases s/current"] {
        workspace.sh(change)?;
        workspace
            .run_unprivileged(&format!("{COPY}verify read_back\nexact true\n"))?
            .expect(exit::OK, "read back")?;
        ensure_same(&workspace)?;
        assert_eq!(attributes("out")?, attributes("s")?);
    }
    workspace.sh("chmod -R u+w s out").map(drop)
}

#[test]
fn names_and_counts_what_it_skips() -> Result<()> {
    let workspace = source("echo a > a; mkfifo control; echo b > .0123456789abcdef.berth-part")?;
    for options in ["", "verify read_back\n", "verify none\n", "only verify\n", "only plan\n"] {
        let run = copy(&workspace, options)?.expect(exit::OK, "skipped control: it is a FIFO")?;
        let run =
            run.expect(exit::OK, "skipped .0123456789abcdef.berth-part")?.expect_output("skipped", 2)?;
        ensure!(run.output("warnings").contains("control"), "{run:?}");
    }
    ensure_paths(&workspace, "a")?;
    copy(&workspace, "exact true\n")?.expect(exit::REJECTED, "cannot make an exact copy")?;
    copy(&workspace, "exact true\ninclude a\n")?.expect(exit::OK, "")?.expect_output("skipped", 0).map(drop)
}

#[test]
fn empty_source_is_an_error_unless_allowed() -> Result<()> {
    let workspace = source("mkdir ../out; echo a > ../out/a")?;
    for from in ["s/", "typo/"] {
        for options in ["", "mirror 100\n", "only verify\n", "only plan\n"] {
            workspace.run(&format!("from {from}\nto out/\n{options}"))?.expect(exit::NOT_FOUND, from)?;
        }
        workspace.run(&format!("from {from}\nto pipe:cat\n"))?.expect(exit::NOT_FOUND, from)?;
        workspace.run(&format!("from {from}\nto out/\nallow_empty true\n"))?.expect(exit::OK, "0 files")?;
    }
    // The root of a new volume has a directory but no files.
    workspace.sh("mkdir s/lost+found")?;
    copy(&workspace, "mirror 100\n")?.expect(exit::NOT_FOUND, "nothing was deleted")?;
    ensure_paths(&workspace, "a lost+found")?;
    copy(&workspace, "mirror 100\nallow_empty true\n")?.expect(exit::OK, "1 deleted")?;
    ensure_same(&workspace)
}

#[test]
fn copies_any_name_that_the_disk_allows() -> Result<()> {
    let workspace = source("echo a > a; echo z > z")?;
    workspace.write(OsStr::from_bytes(b"s/m\xff/caf\xe9.txt"), "Latin-1")?;
    workspace.write(OsStr::from_bytes(b"s/m\xff/caf\\xe9.txt"), "its escaped form")?;

    // These names leave no room for a temporary suffix. The second file is one byte over the part size.
    workspace.write(format!("s/{}", "n".repeat(255)), "long")?;
    workspace.write(format!("s/{}", "m".repeat(250)), vec![7; (8 << 20) + 1])?;
    copy(&workspace, "verify read_back\n")?.expect(exit::OK, "6 files")?;
    ensure_same(&workspace)
}

#[test]
fn unreadable_entry_stops_neither_others_nor_a_transfer_that_excludes_it() -> Result<()> {
    let workspace =
        source("mkdir lost+found ../out; echo a > a; echo k > key; echo z > z; echo old > ../out/old")?;
    for name in ["s/lost+found", "s/key"] {
        fs::set_permissions(workspace.path(name), Permissions::from_mode(0o000))?;
    }
    let run = |options: &str| workspace.run_unprivileged(&format!("{COPY}mirror 100\n{options}"));
    run("")?
        .expect(exit::REJECTED, "lost+found")?
        .expect(exit::REJECTED, "s/key")?
        .expect(exit::REJECTED, "all others were copied")?;
    ensure_paths(&workspace, "a old z")?;
    run("exclude lost+found/\nexclude key\nverify read_back\n")?.expect(exit::OK, "1 deleted")?;
    ensure_paths(&workspace, "a z")?;
    workspace.sh("chmod 700 s/lost+found").map(drop)
}

#[test]
fn mirror_replaces_entries_of_another_kind_without_following_symlinks() -> Result<()> {
    let workspace = source(
        "mkdir was-file was-link; echo 1 > was-file/a; echo 2 > was-link/a; echo 3 > was-dir
         cd ..; mkdir -p out/was-dir/deep out/gone/empty outside; echo 4 > out/was-dir/deep/a; echo 5 > out/was-file
         echo safe > outside/a; ln -s ../outside out/was-link; ln -s ../outside out/link",
    )?;

    // Entries are in the way unless `mirror` may delete enough. The four deletions are `was-dir/deep/a`,
    // `was-file` and the two symlinks; directories are not counted.
    copy(&workspace, "")?.expect(exit::REJECTED, "cannot copy")?;
    copy(&workspace, "mirror 10\n")?.expect(exit::REJECTED, "mirroring was not completed")?;
    copy(&workspace, "mirror 100\n")?.expect(exit::OK, "4 deleted")?;
    ensure!(workspace.read("outside/a")? == b"safe\n");
    ensure_same(&workspace)
}

#[test]
fn rejects_transfer_that_overlaps_itself_or_mirrors_a_file() -> Result<()> {
    let workspace = source("mkdir in; echo a > in/a; ln -s s ../alias")?;
    for (spec, cause) in [
        ("from s/\nto s/in/../\n", "they are the same"),
        ("from s/in/a\nto alias/in/\n", "they are the same"),
        ("from s/\nto alias/copy/\n", "the destination is inside the source"),
        ("from s/in/\nto s/\nmirror 100\n", "would delete it"),
        ("from s/in/a\nto out/\nmirror 100\n", "it is not a directory"),
    ] {
        workspace.run(spec)?.expect(exit::INVALID, cause)?;
    }
    workspace.run("from s/\nto s/copy/\nexclude copy/\n")?.expect(exit::OK, "1 file").map(drop)
}

#[test]
fn verification_does_not_trust_the_records_of_the_copy() -> Result<()> {
    let workspace = source("printf 1111 > a; echo b > b; ln -s a link")?;
    copy(&workspace, "")?.expect(exit::OK, "3 files")?;
    workspace.sh("printf 2222 > out/a; touch -r s/a out/a")?;
    copy(&workspace, "verify read_back\n")?.expect(exit::REJECTED, "a: content differs")?;
    workspace.sh("rm out/b; ln -sfn b out/link; echo c > out/c")?;
    let run = copy(&workspace, "only verify\nmirror 100\n")?.expect(exit::REJECTED, "b: missing")?;
    run.expect(exit::REJECTED, "link: file type or symlink target differs")?
        .expect(exit::REJECTED, "c: not in the source")
        .map(drop)
}

#[test]
fn reports_differing_file_that_must_not_be_overwritten() -> Result<()> {
    let workspace = source("echo 1 > same; echo 2 > other; cp -r . ../out; echo 3 > ../out/other")?;
    for options in ["overwrite never\n", "overwrite never\nverify read_back\n"] {
        copy(&workspace, options)?.expect(exit::OK, "skipped other")?.expect_output("skipped", 1)?;
    }
    ensure!(workspace.read("out/other")? == b"3\n");
    Ok(())
}

#[test]
fn rejects_file_whose_size_hides_its_content() -> Result<()> {
    Workspace::new()?
        .run("from /proc/version\nto out/\n")?
        .expect(exit::REJECTED, "content but no size")
        .map(drop)
}

#[test]
fn command_that_does_not_read_all_its_input_fails() -> Result<()> {
    let workspace = source("seq 200000 > lines.txt")?;
    workspace.run("from s/\nto pipe:cat > /dev/null")?.expect(exit::OK, "complete")?;

    for command in ["head -1", "true"] {
        workspace
            .run(&format!("from s/\nto pipe:{command}"))?
            .expect(exit::REJECTED, "without reading all")?;
    }
    Ok(())
}

#[test]
fn killed_transfer_copies_only_the_remaining_files() -> Result<()> {
    let workspace = source("for n in $(seq 10 49); do head -c 100000 /dev/urandom > $n; done")?;
    let mut command = workspace.command(&format!("{COPY}at_once 1\nmax_rate 50000\n"))?;
    let mut child = command.stderr(Stdio::null()).spawn()?;
    let started = wait_for("the first file", || workspace.path("out/10").exists().then_some(()));
    child.kill()?;
    child.wait()?;
    started?;
    let present: u32 = workspace.sh("ls out | wc -l")?.trim().parse()?;
    copy(&workspace, "")?.expect(exit::OK, "40 files")?.expect_output("copied", 40 - present)?;
    ensure_same(&workspace)
}

#[test]
fn reports_hard_links() -> Result<()> {
    let workspace = source("echo 1 > a; ln a b; echo 2 > c")?;
    copy(&workspace, "")?.expect(exit::OK, "does not keep its hard links")?.expect_output("altered", 2)?;
    ensure_same(&workspace)
}

#[test]
fn copies_directory_that_keeps_receiving_files() -> Result<()> {
    for (spec, unpack) in [
        ("from s/\nto out/\nmirror 10\nverify read_back\nexact true\n", ""),
        ("from s/\nto out.tar\narchive pack\n", "mkdir out; tar -xf out.tar -C out;"),
    ] {
        let workspace = source("for n in $(seq 200); do echo $n > old$n; done; sha256sum * > ../sums")?;
        let mut transfer = workspace.command(spec)?.spawn()?;
        let mut count = 0;
        while transfer.try_wait()?.is_none() {
            count += 1;
            fs::rename(workspace.write("next", "new")?, workspace.path(format!("s/new{count}")))?;
            thread::sleep(Duration::from_millis(1));
        }
        ensure!(transfer.wait()?.success(), "{spec}");
        workspace.sh(&format!("{unpack} cd out; sha256sum --check --quiet ../sums"))?;
    }
    Ok(())
}

#[test]
fn mirror_limit_refers_to_the_selected_files() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.sh("mkdir in out; touch in/new.csv; cd out; touch $(seq -f %g.log 200) $(seq -f %g.csv 20)")?;

    let run = workspace.run("from in/\nto out/\ninclude *.csv\nmirror 10")?;
    run.expect(exit::CONFLICT, "20 of the 21 selected files")?;
    ensure!(workspace.sh("ls out | wc -l")?.trim() == "221");
    Ok(())
}

#[test]
fn directory_pattern_matches_at_any_depth_unless_it_is_anchored() -> Result<()> {
    let workspace = Workspace::new()?;
    for path in ["in/app/.ssh/id", "in/app/a", "out/app/cache/k"] {
        workspace.write(path, "1")?;
    }

    for (pattern, expected) in [("cache/", "out/app/a\nout/app/cache/k\n"), ("/cache/", "out/app/a\n")] {
        let spec = format!("from in/\nto out/\nexclude .ssh/\nexclude {pattern}\nmirror 50");
        workspace.run(&spec)?.expect(exit::OK, "complete")?;
        ensure!(workspace.sh("find out -type f | sort")? == expected, "{pattern}");
    }
    Ok(())
}

#[test]
fn include_selects_a_directory_in_a_copy_and_a_restore() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.write("in/d/e/a", "1")?;
    workspace.write("in/b", "2")?;
    workspace.run("from in/\nto backup/\ngenerations 1")?.expect(exit::OK, "complete")?;

    for source in ["from in/", "from backup/\nrestore latest"] {
        workspace.run(&format!("{source}\nto out/\ninclude d"))?.expect(exit::OK, "1 file")?;
        ensure!(workspace.sh("find out -type f; rm -r out")? == "out/d/e/a\n");
    }
    Ok(())
}

/// Starts an HTTP server that answers every request with this status.
fn answer_all_with(status: &str) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let _ = client.read(&mut [0; 4096]).and_then(|_| client.write_all(response.as_bytes()));
        }
    });
    Ok(address)
}

#[test]
fn tunnel_that_a_proxy_forbids_is_not_retried() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.connect("lake", "kind=s3\naccount=a\nendpoint=https://s3.invalid\n\nsecret\n")?;
    let proxy = format!("http://{}", answer_all_with("403 Forbidden")?);

    let mut command = workspace.command("from s3://lake/raw/\nto out/")?;
    command
        .env("HTTPS_PROXY", &proxy)
        .env("https_proxy", &proxy)
        .env_remove("NO_PROXY")
        .env_remove("no_proxy");
    let run = Run::of(&mut command)?;
    let is_final = run.code != exit::OK && run.code != exit::UNAVAILABLE;
    ensure!(is_final && run.stderr.contains("forbids connections to s3.invalid"), "{run:#?}");
    Ok(())
}

#[test]
fn no_message_shows_the_password_of_a_url() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.write("in/a.csv", "a\n1\n")?;
    let options =
        ["", "mirror 10", "archive unpack", "archive pack", "generations 1", "restore latest", "only list"];

    // A server without files, because a refused connection would be retried.
    let address = answer_all_with("404 Not Found")?;

    for scheme in ["http", "pg", "sftp", "az", "es", "kafka", "ftp", "pipe:false pg"] {
        let url = format!("{scheme}://ann:hunter2@{address}/a.csv");
        for locations in [format!("from {url}\nto out/"), format!("from in/\nto {url}")] {
            // A destination command is tried five times, with pauses.
            if locations.contains("to pipe:") {
                continue;
            }
            for option in options {
                let run = workspace.run(&format!("{locations}\n{option}"))?;
                let printed = format!("{}{}{:?}", run.stdout, run.stderr, run.outputs);
                ensure!(!printed.contains("hunter2"), "{run:#?}");
            }
        }
    }
    Ok(())
}

#[test]
fn divided_mirror_keeps_a_file_that_is_renamed_and_then_grows() -> Result<()> {
    // One of the two tasks does not copy the new name. The time stands for a write after the task's start.
    for index in 0..2 {
        let workspace = Workspace::new()?;
        let spec = "from in/\nto out/\nmirror 100";
        workspace.sh("mkdir in; echo 1 > in/app.log")?;
        workspace.run(spec)?.expect(exit::OK, "")?;

        workspace.sh("cd in; mv app.log app.log.1; echo 2 >> app.log.1; touch -d '+1 hour' app.log.1")?;
        workspace.run(&format!("{spec}\nshare {index}/2"))?.expect(exit::OK, "")?;
        ensure!(workspace.sh("ls out")?.contains("app.log"), "task {index} has lost the file");
    }
    Ok(())
}
