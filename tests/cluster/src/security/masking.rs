//! A task prints files that hold the secrets of another task of its run.

use std::fs;

use anyhow::{Result, ensure};
use berth_test_support::Capability;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;

const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: shared
tasks:
  - name: write
    exec: { command: [sh, -c, 'printf "%s\n" "$A" "$B" "$C" > ${run.dir}/values'] }
    env: { A: '${secrets.deleted}', B: '${secrets.rotated}', C: '${secrets.outer}' }
    resources: { cpu: 100m, memory: 16Mi }
  - name: print
    after: [write]
    exec: { command: [sh, -c, 'cat ${run.dir}/values; echo done'] }
    env: { OWN: '${secrets.inner}' }
    resources: { cpu: 100m, memory: 16Mi }
"#;

fn set(secure: &SecureServer, name: &str, value: &str) -> Result<()> {
    fs::write(secure.dir.join("value"), value)?;
    check_output(&secure.local(&["secret", "set", name, "--file", "value"])?, exit::OK, &[])
}

#[test]
fn secret_of_another_task_stays_wholly_masked_after_it_is_deleted_or_changed() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let values =
            [("deleted", "geheim-4711"), ("rotated", "first-value"), ("outer", "Tok3n-aaaa-bbbb-9999")];
        for (name, value) in values.into_iter().chain([("inner", "aaaa")]) {
            set(&secure, name, value)?;
        }

        fs::write(secure.dir.join("shared.yaml"), SPEC)?;
        check_output(&secure.local(&["job", "run", "shared.yaml", "--wait"])?, exit::OK, &[])?;

        let expected: String = values.iter().map(|(_, value)| "*".repeat(value.len()) + "\n").collect();
        let check = || {
            let logs = String::from_utf8(secure.local(&["logs", "shared", "--task", "print"])?.stdout)?;
            ensure!(logs == format!("{expected}done\n"), "{logs}");
            Ok(())
        };
        check()?;

        check_output(&secure.local(&["secret", "delete", "deleted", "--force"])?, exit::OK, &[])?;
        for version in 0..12 {
            set(&secure, "rotated", &format!("later-value-{version}"))?;
        }
        check()
    });
}
