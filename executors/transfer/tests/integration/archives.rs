//! Unpacks archives that `tar`, `zip` and Python have written, and lets those programs read packed ones.
//!
//! `workspace.run(spec)` runs `berth-transfer` in a temporary directory (`$DIR`), with one option per line.
//! `expect(code, text)` checks the exit code and that stderr contains `text`, and `expect_output` checks one
//! of the transfer's named outputs. With `exact true`, a transfer fails instead of skipping or altering an
//! entry.

use std::process::Command;

use anyhow::{Result, ensure};
use berth_fuzz::archive::Outside;

use crate::support::{Run, Workspace, exit, stdout_of};

/// Creates a tree in `in/` with every kind of entry that an archive should keep.
const TREE: &str = r"mkdir -p in/empty in/deep/er && cd in
    printf text > 'deep/er/é a.txt' && : > nothing && seq 20000 > $(printf 'n%.0s' $(seq 150))
    printf run > tool && chmod 750 tool && chmod 700 empty && ln -s ../tool deep/link
    find . -exec touch -h -d @1700000002 {} +";

/// Runs a script in the workspace and returns its output.
fn shell(workspace: &Workspace, script: &str) -> Result<String> {
    let script = format!("umask 022; {script}");
    stdout_of(Command::new("sh").args(["-ec", &script]).env("LC_ALL", "C.UTF-8").current_dir(workspace.dir()))
}

fn python(workspace: &Workspace, program: &str) -> Result<String> {
    let program = format!("import io, tarfile, zipfile\n{program}");
    stdout_of(Command::new("python3").args(["-c", &program]).current_dir(workspace.dir()))
}

/// Describes the entries below a directory: types, modes, times, targets and content.
fn describe(workspace: &Workspace, dir: &str) -> Result<String> {
    let entries = r"find . -mindepth 1 -type l -printf '%p %l\n' -o -printf '%p %y %m %Ts\n' | sort";
    shell(workspace, &format!("cd {dir}; {entries}; find . -type f -exec sha256sum {{}} + | sort"))
}

fn ensure_same(workspace: &Workspace, expected: &str, actual: &str) -> Result<()> {
    let wanted = describe(workspace, expected)?;
    let found = describe(workspace, actual)?;
    ensure!(wanted == found, "{expected}:\n{wanted}\n{actual}:\n{found}");
    Ok(())
}

/// Unpacks `name` into `out-NAME/`.
fn unpack(workspace: &Workspace, name: &str, options: &str) -> Result<Run> {
    workspace.run(&format!("from $DIR/{name}\nto $DIR/out-{name}/\narchive unpack\n{options}"))
}

fn ensure_rejected(workspace: &Workspace, name: &str, reason: &str) -> Result<()> {
    unpack(workspace, name, "")?.expect(exit::REJECTED, reason)?;
    ensure!(!workspace.path(format!("out-{name}")).exists(), "{name} was partly extracted");
    Ok(())
}

#[test]
fn unpacks_every_supported_format() -> Result<()> {
    let workspace = Workspace::new()?;
    shell(&workspace, TREE)?;
    for (name, command) in [
        ("gnu.tar", "tar -cf ../gnu.tar ."),
        ("pax.tgz", "tar --format=pax -czf ../pax.tgz ."),
        ("a.tar.bz2", "tar -cjf ../a.tar.bz2 ."),
        ("a.tar.xz", "tar -cJf ../a.tar.xz ."),
        ("no-extension", "tar -czf ../no-extension ."),
        ("a.zip", "zip -qry ../a.zip ."),
        ("bzip2.zip", "zip -qry -Z bzip2 ../bzip2.zip ."),
        ("zip64.zip", "zip -qry -fz ../zip64.zip ."),
        ("setup.exe", "{ seq 1000; cat ../a.zip; } > ../setup.exe"),
    ] {
        shell(&workspace, &format!("cd in; {command}"))?;
        unpack(&workspace, name, "exact true\n")?.expect(exit::OK, "complete")?;
        ensure_same(&workspace, "in", &format!("out-{name}"))?;
        unpack(&workspace, name, "")?.expect(exit::OK, "")?.expect_output("copied", 0)?;
    }
    Ok(())
}

#[test]
fn other_programs_extract_what_was_packed() -> Result<()> {
    let workspace = Workspace::new()?;
    shell(&workspace, TREE)?;
    for name in ["a.tar", "a.tar.gz", "a.tar.bz2", "a.zip", "a.tar.zst"] {
        let pack = format!("from $DIR/in/\nto $DIR/{name}\narchive pack\nexact true\n");
        workspace.run(&pack)?.expect(exit::OK, "complete")?;
        unpack(&workspace, name, "exact true\n")?.expect(exit::OK, "complete")?;
        ensure_same(&workspace, "in", &format!("out-{name}"))?;
        let extract = match name {
            "a.zip" => "unzip -q",
            "a.tar.zst" => continue,
            _ => "tar -xpf",
        };
        shell(&workspace, &format!("mkdir by-{name}; cd by-{name}; {extract} ../{name}"))?;
        ensure_same(&workspace, "in", &format!("by-{name}"))?;
    }
    Ok(())
}

#[test]
fn packing_reports_what_it_leaves_out() -> Result<()> {
    let workspace = Workspace::new()?;
    shell(&workspace, r#"mkdir in; cd in; mkfifo queue; echo > a; echo > "$(printf 'b\377')""#)?;
    let pack = |name: &str, options: &str| {
        workspace.run(&format!("from $DIR/in/\nto $DIR/{name}\narchive pack\n{options}"))
    };
    pack("a.tar", "")?.expect(exit::OK, "skipped queue")?.expect_output("skipped", 1)?;
    ensure!(shell(&workspace, "tar -tf a.tar")? == "a\nb\\377\n");
    pack("a.zip", "")?.expect(exit::OK, "not valid UTF-8")?.expect_output("skipped", 2)?;
    pack("exact.tar", "exact true\n")?.expect(exit::REJECTED, "queue")?;
    ensure!(!workspace.path("exact.tar").exists());
    pack("a.gz", "")?.expect(exit::INVALID, "single file")?;
    pack("a.tar.xz", "")?.expect(exit::INVALID, "cannot be written")?;
    Ok(())
}

#[test]
fn expands_sparse_files() -> Result<()> {
    let workspace = Workspace::new()?;
    let sparse = "mkdir in; cd in; printf head > disk.img; truncate -s 1M disk.img; printf tail >> disk.img
        truncate -s 100K hole; echo last > z";
    shell(&workspace, sparse)?;
    for format in ["gnu", "pax", "pax --sparse-version=0.0", "pax --sparse-version=0.1"] {
        shell(&workspace, &format!("rm -rf out-a.tar; tar --format={format} -S -C in -cf a.tar ."))?;
        unpack(&workspace, "a.tar", "exact true\n")?.expect(exit::OK, "complete: 3 files")?;
        ensure_same(&workspace, "in", "out-a.tar")?;
    }
    Ok(())
}

#[test]
fn names_what_it_cannot_read() -> Result<()> {
    let workspace = Workspace::new()?;

    // 44,544 bytes are the header of `a` and its 86 blocks of 512 bytes, so that cut falls between two
    // entries. `cut-nested.zip` loses its own directory, but still contains that of the inner archive.
    shell(
        &workspace,
        r"seq 9000 > a; seq 5 > b; tar -cf a.tar a b; zip -q a.zip a b; zip -q -P secret locked.zip a
        printf '7z\274\257\047\034' > a.7z; echo text > text.zip; : > empty.tar
        head -c 44544 a.tar > cut-between.tar; head -c 2000 a.tar > cut-within.tar; cat a.tar a.tar > two.tar
        gzip < a.tar | head -c -2 > cut.tgz; xz < a.tar | head -c -2 > cut.tar.xz; gzip < a | head -c -2 > cut.gz
        zip -q -0 outer.zip b a.zip a; head -c -40000 outer.zip > cut-nested.zip
        zip -q -0 stored.zip a; sed 's/^8888$/8889/' stored.zip > flipped.zip",
    )?;
    python(
        &workspace,
        "with zipfile.ZipFile('twice.zip', 'w') as z: z.writestr('a', '1'); z.writestr('a', '2')",
    )?;
    for (name, reason) in [
        ("locked.zip", "password-protected archives are not supported"),
        ("a.7z", "the 7z format is not supported"),
        ("text.zip", "not a ZIP or tar archive"),
        ("empty.tar", "not a ZIP or tar archive"),
        ("twice.zip", "the same name"),
        ("two.tar", "concatenated"),
        ("cut-between.tar", "truncated"),
        ("cut-within.tar", "truncated"),
        ("cut.tgz", "truncated"),
        ("cut.tar.xz", "truncated"),
        ("cut.gz", "truncated"),
        ("cut-nested.zip", "truncated"),
        ("flipped.zip", "corrupt"),
    ] {
        ensure_rejected(&workspace, name, reason)?;
    }
    Ok(())
}

#[test]
fn never_writes_outside_the_destination() -> Result<()> {
    let workspace = Workspace::new()?;
    python(
        &workspace,
        "def tar(path, *entries):
    with tarfile.open(path, 'w') as archive:
        for name, kind, target in entries:
            info = tarfile.TarInfo(name); info.type = kind; info.linkname = target
            archive.addfile(info)
file, symlink, link = tarfile.REGTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE
tar('parent.tar', ('good', file, ''), ('../escaped', file, ''))
tar('through.tar', ('up', symlink, '..'), ('up/escaped', file, ''))
tar('hard.tar', ('passwd', link, '/etc/passwd'))
tar('odd.tar', ('good', file, ''), ('up', symlink, '..'), ('queue', tarfile.FIFOTYPE, ''))
with zipfile.ZipFile('absolute.zip', 'w') as z: z.writestr(zipfile.ZipInfo('/escaped'), '')",
    )?;
    for name in ["parent.tar", "hard.tar", "absolute.zip"] {
        ensure_rejected(&workspace, name, "outside the destination")?;
    }
    ensure_rejected(&workspace, "through.tar", "both a directory and a file or link")?;
    ensure!(!workspace.path("escaped").exists());

    unpack(&workspace, "odd.tar", "")?
        .expect(exit::REJECTED, "cannot extract up")?
        .expect(exit::REJECTED, "it is a FIFO")?;
    unpack(&workspace, "odd.tar", "exclude up\nexclude queue\nexact true\n")?
        .expect(exit::OK, "complete: 1 file")?;
    ensure!(shell(&workspace, "ls out-odd.tar")? == "good\n");
    Ok(())
}

#[test]
fn reports_hard_links_replaced_entries_and_unsafe_modes() -> Result<()> {
    let workspace = Workspace::new()?;
    shell(
        &workspace,
        "echo old > a; ln a b; echo > tool; chmod 4755 tool; tar -cf a.tar a b tool
        rm a; echo new > a; tar -rf a.tar a",
    )?;
    unpack(&workspace, "a.tar", "exact true\n")?.expect(exit::REJECTED, "hard link")?;
    ensure!(!workspace.path("out-a.tar").exists());

    // Altered: the hard link becomes a copy, and `tool` loses its set-user-ID bit. Skipped: the older `a`.
    unpack(&workspace, "a.tar", "")?
        .expect(exit::OK, "hard link")?
        .expect_output("altered", 2)?
        .expect_output("skipped", 1)?;
    ensure!(shell(&workspace, "cd out-a.tar; cat a b; stat -c %a tool")? == "new\nold\n755\n");
    Ok(())
}

#[test]
fn line_feed_in_an_extended_attribute_starts_no_record() -> Result<()> {
    let workspace = Workspace::new()?;
    python(
        &workspace,
        r"with tarfile.open('a.tar', 'w') as archive:
    info = tarfile.TarInfo('real')
    info.pax_headers = {'SCHILY.xattr.user.note': '\n15 path=forged\n'}
    archive.addfile(info)",
    )?;
    unpack(&workspace, "a.tar", "")?.expect(exit::OK, "extended attributes")?;
    ensure!(shell(&workspace, "ls out-a.tar")? == "real\n");
    Ok(())
}

#[test]
fn rejects_a_zip_directory_with_content() -> Result<()> {
    let workspace = Workspace::new()?;
    let script = "import zipfile; z = zipfile.ZipFile('a.zip', 'w'); z.writestr('d/', 'data'); z.close()";
    shell(&workspace, &format!("python3 -c \"{script}\""))?;
    unpack(&workspace, "a.zip", "")?.expect(exit::REJECTED, "named like a directory").map(drop)
}

#[test]
fn updates_a_file_whose_size_and_time_are_unchanged() -> Result<()> {
    let workspace = Workspace::new()?;
    for version in ["1.0.1", "1.0.2"] {
        shell(&workspace, &format!("printf {version} > version; tar --mtime=@499162500 -cf a.tar version"))?;
        unpack(&workspace, "a.tar", "")?.expect(exit::OK, "complete")?;
        ensure!(workspace.read("out-a.tar/version")? == version.as_bytes());
    }
    Ok(())
}

#[test]
fn mirror_never_deletes_the_archive() -> Result<()> {
    let workspace = Workspace::new()?;
    shell(&workspace, "mkdir out; echo > a; echo > out/old; tar -cf out/a.tar a")?;
    let spec = "from $DIR/out/a.tar\nto $DIR/out/\narchive unpack\nmirror 100\n";
    workspace.run(spec)?.expect(exit::INVALID, "`mirror` would delete it")?;
    workspace.run(&format!("{spec}exclude a.tar\n"))?.expect(exit::OK, "complete")?;
    ensure!(shell(&workspace, "ls out")? == "a\na.tar\n");
    Ok(())
}

#[test]
fn compresses_and_decompresses_single_files() -> Result<()> {
    let workspace = Workspace::new()?;
    shell(
        &workspace,
        "echo 1 > a; { echo 1 | bzip2; echo 2 | bzip2; } > b.bz2; { echo 1 | xz; echo 2 | xz; } > b.xz",
    )?;
    for name in ["b.bz2", "b.xz"] {
        unpack(&workspace, name, "")?.expect(exit::OK, "complete: 1 file")?;
        ensure!(workspace.read(format!("out-{name}/b"))? == b"1\n2\n");
    }
    workspace.run("from $DIR/a\nto $DIR/a.gz\narchive pack\n")?.expect(exit::OK, "complete")?;
    ensure!(shell(&workspace, "gzip -dc a.gz")? == "1\n");
    Ok(())
}

/// Fuzzes the readers with hostile tar archives, and with damaged archives of each format.
#[test]
fn hostile_or_damaged_archive_neither_crashes_nor_escapes() -> Result<()> {
    /// The exit code of a Rust program that has panicked.
    const PANICKED: i32 = 101;
    let samples = Workspace::new()?;
    shell(
        &samples,
        &format!("{TREE}; zip -qry ../0 .; zip -qry -fz ../1 .; tar -czf ../2.tgz .; tar -cJf ../3.txz ."),
    )?;
    for mut fuzzer in berth_fuzz::cases(60) {
        let workspace = Workspace::new()?;
        let outside = Outside::new(workspace.dir())?;

        // Half of the cases damage one of the four samples, and the others build a hostile archive.
        let archive = match ["0.zip", "1.zip", "2.tgz", "3.txz"].get(fuzzer.below(8)) {
            Some(name) => {
                let mut bytes = samples.read(name)?;
                // A zip archive has its directory at the end.
                let mut tail = bytes.split_off(bytes.len().saturating_sub(1 + fuzzer.below(1_200)));
                fuzzer.mutate_bytes(&mut tail);
                [bytes, tail].concat()
            }
            None => outside.attack(&mut fuzzer),
        };
        workspace.write("archive", archive)?;
        // Only a panic makes the fuzzer print its seed.
        let run = unpack(&workspace, "archive", "").unwrap();
        assert!(run.code != PANICKED && !run.stderr.contains("panicked"), "{run:#?}");
        assert!(outside.is_unchanged(), "{run:#?}");
    }
    Ok(())
}
