//! Restores backups with `restore.py`, which follows `docs/reference/backup-format.md` and shares no code with Berth.
//! `BERTH_TEST_BACKUP_PYTHON` is a Python interpreter with `cryptography` and `zstandard`.

use std::process::Command;

use anyhow::Result;
use berth_test_support::require_variable;

use super::{BACKUP, describe, ensure_tree, source};
use crate::support::{Workspace, exit, random_bytes, stdout_of};

const PROGRAM: &str = include_str!("restore.py");
const KEY_FILE: &str = "spec/encryption_key";
const TREE: &str = r#"
    mkdir -p many private/empty; : > empty; ln -s many/1 link; ln -s /nowhere dangling
    for n in $(seq 60); do seq $n 9000 > many/$n; done; seq 300000 > text
    echo latin > "$(printf 'caf\351')"; echo odd > "$(printf '100%%41 \n\010')"
    echo key > private/key; chmod 600 private/key; chmod 700 private
    echo linked > first-name; ln first-name second-name; truncate -s 3M sparse; echo end >> sparse
    touch -h -d '2001-02-03 04:05:06.123456789' private/key private link; touch -d 1969-07-20 text
"#;

/// Checks that the program restores a manifest to the `expected` description. Paths are relative to the workspace.
pub(crate) fn ensure_restores(
    workspace: &Workspace,
    manifest: &str,
    key_file: Option<&str>,
    expected: &str,
) -> Result<()> {
    let Some(python) = require_variable("BERTH_TEST_BACKUP_PYTHON") else { return Ok(()) };
    let mut restore = Command::new(python);
    restore.args(["-c", PROGRAM, manifest, "by-hand"]).args(key_file);
    stdout_of(restore.current_dir(workspace.dir()))?;
    ensure_tree(workspace, "by-hand", expected)
}

fn check_restore(key: Option<&str>) -> Result<()> {
    let workspace = source(TREE)?;

    // One of its pieces takes several segments when it is encrypted.
    workspace.write("s/large", random_bytes(9 << 20))?;

    let mut backup = BACKUP.to_owned();
    if let Some(key) = key {
        workspace.write(KEY_FILE, key)?;
        backup.push_str("encryption_key backups\n");
    }

    // The second generation has both bundles of its own and those of the first.
    workspace.run(&backup)?.expect(exit::OK, "")?;
    workspace.sh("echo changed > s/many/7; rm s/many/8; echo appended >> s/large")?;
    let second = workspace.run(&backup)?.expect(exit::OK, "")?;
    let manifest = workspace.sh(&format!("ls bk/generations/{}.*", second.output("generation")))?;
    ensure_restores(&workspace, manifest.trim(), key.map(|_| KEY_FILE), &describe(&workspace, "s")?)
}

#[test]
fn independent_program_restores_an_unencrypted_backup() -> Result<()> {
    check_restore(None)
}

#[test]
fn independent_program_restores_an_encrypted_backup() -> Result<()> {
    check_restore(Some("000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n"))
}
