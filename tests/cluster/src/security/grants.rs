//! Grants in a node's policy that name tenants, from the agent's settings to a running task.

use anyhow::ensure;
use berth_test_support::Capability;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;

#[test]
fn only_the_named_tenant_runs_tasks_with_a_privilege() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let policy = [
            ("BERTH_POLICY_HOST_NETWORK", r#"{ tenants = ["ops"] }"#),
            ("BERTH_POLICY_USERS", r#"[{ uid = 0, tenants = ["ops"] }]"#),
        ];
        let _node = secure.node_with("n1", &policy).await?;

        let host_network = std::fs::read_link("/proc/self/ns/net")?.display().to_string();
        for (fields, check) in [
            ("security: { user: 0 }", "test $(id -u) = 0".to_owned()),
            ("network: host", format!("test $(readlink /proc/self/ns/net) = '{host_network}'")),
        ] {
            for tenant in ["ops", "web"] {
                check_output(&secure.local(&["tenant", "apply", tenant])?, exit::OK, &[])?;
                let path = secure.dir.join("job.yaml");
                let task = format!("{{ name: a, exec: {{ command: [sh, -c, {check:?}] }}, {fields} }}");
                let header = "apiVersion: berth/v1\nkind: Job\nname: j";
                std::fs::write(&path, format!("{header}\ntenant: {tenant}\ntasks: [{task}]"))?;

                let output = secure.local(&["job", "run", &path.display().to_string(), "--wait"])?;
                let is_denied = String::from_utf8_lossy(&output.stderr).contains(r#"tenants = ["web"]"#);
                ensure!(
                    if tenant == "ops" { output.status.success() } else { is_denied },
                    "{fields}: {output:?}"
                );
            }
        }
        Ok(())
    });
}
