//! Hard links, holes, extended attributes and ACLs. Trees are compared with `rsync`, `getfacl` and `stat`.

use std::process::Command;

use anyhow::{Result, ensure};
use berth_test_support::Capability;

use super::{BACKUP, Background, RESTORE, edit_manifest, source};
use crate::support::{Run, Workspace, exit, wait_for};

/// A tree with everything that any user can set.
const TREE: &str = r#"
    umask 022; mkdir -p shared/sub closed; echo 1 > a; ln a closed/b; ln a shared/c; echo 1 > twin; touch -r a twin
    head -c 9M /dev/urandom > large; ln large shared/large; ln -s a symlink; ln -P symlink symlink2
    truncate -s 1M sparse; echo data >> sparse; truncate -s 30M sparse; truncate -s 100K hole
    head -c 1M /dev/zero > dense; echo 2 > granted; echo 3 > denied; echo 4 > shared/plain
    setfattr -n user.empty a; setfattr -n "$(printf 'user.50%%\377')" -v 0x00ff a; setfattr -n user.d -v 1 closed .
    setfattr -n user.long -v "$(head -c 900 /dev/urandom | od -An | tr -dc 0-9 | head -c 1500)" large granted
    setfacl -m u:1234:rw,g::-,o::- granted; setfacl -m u:1234:-,g:55:r denied
    setfacl -m u:1234:rx,d:u:1234:rwx shared .; chmod u-w granted a closed; chmod g+s shared/sub
"#;
/// The value of `security.capability` that `setcap cap_net_raw=ep` writes.
const CAPABILITY: &str = "0x0100000200200000000000000000000000000000";

/// Returns what `rsync` would change to make `out` equal to `s`.
fn differences(workspace: &Workspace) -> Result<String> {
    let filters = "--filter='-x user.berth' --filter='-x system.*'";
    workspace.sh(&format!("rsync -naHAXS --checksum --itemize-changes --delete {filters} s/ out/"))
}

fn ensure_same(workspace: &Workspace) -> Result<()> {
    let differences = differences(workspace)?;
    ensure!(differences.is_empty(), "{differences}");

    // `rsync` accepts additional links.
    let links = |dir: &str| workspace.sh(&format!("cd {dir}; find . -printf '%p %n\\n' | sort"));
    ensure!(links("s")? == links("out")?, "{}", links("out")?);
    Ok(())
}

fn run_exact(workspace: &Workspace, spec: &str) -> Result<Run> {
    workspace.run(&format!("{spec}\nexact true"))?.expect(exit::OK, "")
}

/// Gives an edited manifest the checksum of its records.
fn sign(manifest: &str) -> String {
    let (records, trailer) = manifest.split_at(manifest.trim_end().rfind('\n').map_or(0, |end| end + 1));
    let digest = ring::digest::digest(&ring::digest::SHA256, records.as_bytes());
    let digest: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();

    let (before, after) = trailer.split_once(r#""sha256":""#).unwrap_or_default();
    format!(r#"{records}{before}"sha256":"{digest}{}"#, &after[digest.len()..])
}

fn kibibytes(workspace: &Workspace, path: &str) -> Result<u64> {
    Ok(workspace.sh(&format!("du -sk {path} | cut -f1"))?.trim().parse()?)
}

#[test]
fn restore_equals_its_source_for_any_user() -> Result<()> {
    for run in [Workspace::run, Workspace::run_unprivileged] {
        let workspace = source(TREE)?;
        // What a new directory would inherit must not appear in the restore.
        workspace.sh("setfacl -m d:u:4321:rwx .")?;
        let run = |spec: &str| run(&workspace, &format!("{spec}exact true"))?.expect(exit::OK, "");

        run(BACKUP)?;
        run(&format!("{RESTORE}verify read_back\n"))?;
        ensure_same(&workspace)?;
        ensure!(kibibytes(&workspace, "out/sparse")? < 64 && kibibytes(&workspace, "out/hole")? < 8);
        ensure!(kibibytes(&workspace, "out/dense")? >= kibibytes(&workspace, "s/dense")?);

        run(RESTORE)?.expect_output("copied", 0)?;
        ensure_same(&workspace)?;
        workspace.sh("chmod -R u+w .")?;
    }
    Ok(())
}

#[test]
fn privileged_attributes_are_restored_by_root_and_reported_for_others() -> Result<()> {
    if !Capability::Mounts.require() {
        return Ok(());
    }
    let workspace = source(&format!(
        "mkdir d; echo 1 > tool; echo 2 > acl; ln -s tool link; chown 12:34 tool acl; chmod 4755 tool
         setfattr -n security.capability -v {CAPABILITY} tool; setfattr -h -n trusted.t -v 1 d tool link
         setfattr -n security.label -v 1 tool; setfacl -m u:1234:r,g::rw,o::- acl"
    ))?;
    run_exact(&workspace, BACKUP)?;
    run_exact(&workspace, RESTORE)?;
    ensure_same(&workspace)?;

    workspace.sh("rm -r out")?;
    // The second restore keeps the files. A symlink cannot record that it has all that this user could set.
    for copied in [3, 1] {
        let run =
            workspace.run_unprivileged(RESTORE)?.expect(exit::OK, "")?.expect_output("copied", copied)?;
        for loss in ["capabilities were", "security labels were", "ACL was"] {
            ensure!(run.stderr.contains(&format!("the original {loss} not restored")), "{run:#?}");
        }
        run.expect(exit::OK, "d/ and 2 more: the original extended attributes were not restored")?;
    }

    // The rights of the group 34 do not pass to that of the user.
    let acl = workspace.sh("getfacl -cn out/acl | xargs")?;
    ensure!(acl == "user::rw- user:1234:r-- group::--- mask::rw- other::---\n", "{acl}");
    Ok(())
}

#[test]
fn change_of_attributes_alone_is_backed_up_and_restored() -> Result<()> {
    let workspace = source(TREE)?;
    run_exact(&workspace, BACKUP)?;
    run_exact(&workspace, RESTORE)?;

    workspace.sh("cd s; setfattr -x user.long large; setfacl -b denied shared; setfacl -m u:7:r twin
                  cp -a shared/c c; mv c shared/c; ln dense shared/dense; touch -r ../out .")?;
    workspace
        .run(&format!("{BACKUP}only verify"))?
        .expect(exit::REJECTED, "large: its extended attributes")?;
    run_exact(&workspace, BACKUP)?;
    run_exact(&workspace, RESTORE)?;
    workspace.sh("touch -r s out")?;
    ensure_same(&workspace)?;
    workspace.sh("chmod -R u+w .").map(drop)
}

#[test]
fn restore_repairs_an_existing_tree_without_writing_through_its_links() -> Result<()> {
    let workspace = source(TREE)?;
    run_exact(&workspace, BACKUP)?;
    run_exact(&workspace, RESTORE)?;

    workspace.sh("cd out; chmod u+w a closed; setfattr -n user.stale -v 1 a dense closed; chmod 600 large
                  setfacl -m u:7:rwx,d:u:7:rwx shared/sub; setfacl -b granted; touch -h -d 2001-01-01 symlink
                  ln -f a twin; rm shared/c; cd ..; cp -al out snapshot; echo 5 > outside; ln -f outside out/denied")?;
    let state =
        || workspace.sh("getfacl -R snapshot outside; getfattr -Rhd snapshot; cat outside snapshot/a");
    let before = state()?;

    run_exact(&workspace, &format!("{RESTORE}verify none"))?;
    workspace.sh("touch -r s out")?;
    ensure_same(&workspace)?;
    ensure!(state()? == before);
    workspace.sh("chmod -R u+w .").map(drop)
}

#[test]
fn selected_names_of_a_file_are_linked() -> Result<()> {
    let workspace = source("echo 1 > a; for name in b c d e; do ln a $name; done")?;
    let links = || workspace.sh("cd out; cat * | uniq; stat -c %n%h * | xargs");
    run_exact(&workspace, &format!("{BACKUP}exclude a"))?;

    run_exact(&workspace, &format!("{RESTORE}include d"))?;
    ensure!(links()? == "1\nd1\n");
    run_exact(&workspace, &format!("{RESTORE}exclude b\nverify none"))?;
    ensure!(links()? == "1\nc3 d3 e3\n");

    workspace.sh("echo 2 > out/b; rm out/e")?;
    workspace
        .run(&format!("{RESTORE}overwrite never"))?
        .expect(exit::OK, "b: its hard link was not restored")?;
    ensure!(links()? == "2\n1\nb1 c3 d3 e3\n");
    Ok(())
}

#[test]
fn shards_restore_hard_links() -> Result<()> {
    let workspace = source("for n in $(seq 20); do echo $n > a$n; ln a$n b$n; ln a$n c$n; done")?;
    let backup = run_exact(&workspace, BACKUP)?;

    let mut copied = 0;
    for index in 0..3 {
        let name = backup.output("generation");
        let spec =
            format!("from bk/\nto out/\nrestore {name}\nmirror 100\nverify read_back\nshare {index}/3");
        let count: u32 = run_exact(&workspace, &spec)?.output("copied").parse()?;
        ensure!(count < 60);
        copied += count;
    }
    ensure!(copied == 60);
    workspace.sh("touch -r s out")?;
    ensure_same(&workspace)
}

#[test]
fn names_are_linked_although_another_file_fails() -> Result<()> {
    let workspace = source("echo 1 > a; ln a b; echo 2 > c; ln c d; mkdir -p ../out/c")?;
    run_exact(&workspace, BACKUP)?;
    workspace.run(RESTORE)?.expect(exit::REJECTED, "a directory has the same name")?;
    ensure!(workspace.sh("stat -c %h out/b; cat out/d")? == "2\n2\n");
    Ok(())
}

#[test]
fn file_system_without_attributes_gets_no_wider_access() -> Result<()> {
    if !Capability::Mounts.require() {
        return Ok(());
    }
    let workspace = source(TREE)?;
    run_exact(&workspace, BACKUP)?;

    // A ramfs has no extended attributes, and no link can lead from one into another.
    let script = "mkdir out; mount -t ramfs none out; mkdir out/shared; mount -t ramfs none out/shared
                  \"$@\"; cd out; stat -c %n:%a:%h a closed/b denied granted shared/c | xargs; cat shared/c";
    let restore = workspace.command(RESTORE)?;
    let mut command = Command::new("unshare");
    command.args(["-m", "sh", "-ec", script, "sh"]).arg(restore.get_program()).args(restore.get_args());

    let run = Run::of(command.current_dir(workspace.dir()))?
        .expect(exit::OK, "shared/c: its hard link was not restored")?
        .expect(exit::OK, "the original ACL was not restored")?
        .expect(exit::OK, "the original extended attributes were not restored")?;
    ensure!(
        run.stdout.ends_with("a:444:2 closed/b:444:2 denied:600:1 granted:400:1 shared/c:444:1\n1\n"),
        "{run:#?}"
    );
    Ok(())
}

#[test]
fn huge_sparse_file_is_neither_read_nor_stored_in_full() -> Result<()> {
    let workspace =
        source("truncate -s 40G disk; echo middle >> disk; truncate -s 100G disk; echo end >> disk")?;

    // At this rate, reading the holes would take hours.
    for spec in [BACKUP, &format!("{BACKUP}only verify\n"), RESTORE, "from s/\nto copy/\n"] {
        run_exact(&workspace, &format!("{spec}max_rate 20000000"))?;
    }
    ensure!(kibibytes(&workspace, "bk")? < 1024);

    for path in ["out/disk", "copy/disk"] {
        ensure!(kibibytes(&workspace, path)? < 64);
        let script = format!(
            "stat -c %s {path}; tail -c +$((40 * 1073741824 + 1)) {path} | head -c 7; tail -c 4 {path}"
        );
        ensure!(workspace.sh(&script)? == format!("{}\nmiddle\nend\n", (100u64 << 30) + 4));
    }
    Ok(())
}

#[test]
fn interrupted_restore_of_a_sparse_file_resumes() -> Result<()> {
    let workspace = source(
        "for n in 1 2 3 4 5 6; do truncate -s +19M disk; head -c 100K /dev/urandom >> disk; done; ln disk other",
    )?;
    run_exact(&workspace, BACKUP)?;

    let restore = Background::start(&workspace, &format!("{RESTORE}at_once 1\nmax_rate 4000000"))?;
    let has_data = || workspace.sh("du -k out/.*.berth-part | grep -v '^[0-9]\\s'").ok();
    wait_for("a written part", has_data)?;
    drop(restore);

    run_exact(&workspace, RESTORE)?;
    workspace.sh("touch -r s out")?;
    ensure_same(&workspace)?;
    ensure!(kibibytes(&workspace, "out/disk")? < 1024);
    Ok(())
}

#[test]
fn own_attribute_is_neither_backed_up_nor_restored() -> Result<()> {
    let workspace =
        source("mkdir d; echo 1 > d/a; setfattr -n user.berth -v mine d d/a; setfattr -n user.other -v 1 d")?;
    let backup = run_exact(&workspace, BACKUP)?;
    edit_manifest(&workspace, backup.output("generation"), |text| {
        ensure!(!text.contains("user.berth"), "{text}");
        Ok(sign(&text.replace("user.other", "user.berth")))
    })?;

    workspace.run(RESTORE)?.expect(exit::OK, "d/: the original extended attributes were not restored")?;
    ensure!(
        workspace.sh("getfattr -d out/d")?.is_empty()
            && !workspace.sh("getfattr -d out/d/a")?.contains("mine")
    );
    Ok(())
}

#[test]
fn forged_attributes_reach_nothing_outside_and_widen_nothing() -> Result<()> {
    let workspace = source(
        "echo 1 > ../outside; ln -s ../outside a; ln -P a b; echo 22 > c; ln c d; echo 3 > e; setfacl -m u:7:rw,g::-,o::- e",
    )?;
    let backup = run_exact(&workspace, BACKUP)?;
    edit_manifest(&workspace, backup.output("generation"), |text| {
        // All links get one ID that looks like a path, and an attribute. The ACL gets an unknown version.
        let forged = r#""extended":{"user.x":"MQ==","trusted.x":"MQ=="},"link":"../outside","ignored":""#;
        Ok(sign(&text.replace(r#""link":""#, forged).replace(r#"access":"Ag"#, r#"access":"Aw"#)))
    })?;

    let state = || workspace.sh("stat -c '%h %a %z' outside; getfattr -dm - outside; cat outside");
    let before = state()?;
    for _ in 0..2 {
        workspace.run(RESTORE)?.expect(exit::OK, "e: the original ACL was not restored")?;
        ensure!(state()? == before);
        ensure!(workspace.sh("cat out/d; stat -c %a out/e")? == "22\n600\n");
    }
    Ok(())
}

#[test]
fn existing_destination_keeps_its_own_attributes() -> Result<()> {
    let workspace = source("echo 1 > a; chmod 755 .; setfattr -n user.team -v a .; mkdir -m 700 ../out")?;
    run_exact(&workspace, BACKUP)?;
    workspace.run(RESTORE)?.expect(exit::OK, "out/: the original extended attributes were not restored")?;
    ensure!(workspace.sh("stat -c %a out; getfattr -d out")? == "700\n");
    Ok(())
}

#[test]
fn directory_that_only_an_acl_opens_is_restored_without_a_warning() -> Result<()> {
    let workspace = source("echo 1 > a; setfacl -m u:1234:rx,g::-,o::- .")?;
    for spec in [BACKUP, RESTORE, RESTORE] {
        run_exact(&workspace, spec)?;
    }
    ensure_same(&workspace)
}

#[test]
fn temporary_user_of_a_run_gets_no_restored_files() -> Result<()> {
    if !Capability::Mounts.require() {
        return Ok(());
    }
    let workspace = source("echo 1 > a; chmod 700 .")?;

    workspace
        .run_as(0x7000_0005, &format!("{BACKUP}exact true"))?
        .expect(exit::OK, "without an owner (1)")?;
    run_exact(&workspace, RESTORE)?;
    ensure!(workspace.sh("stat -c %u:%g out out/a")? == "0:0\n0:0\n");
    Ok(())
}
