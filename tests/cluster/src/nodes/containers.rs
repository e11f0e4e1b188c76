//! Agents that run in a container, for which new namespaces stand in.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Stdio;

use anyhow::{Result, ensure};
use berth_test_support::Capability;
use nix::sys::signal::Signal;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::daemon::{Daemon, signal};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::eventually;
use crate::harness::{cgroups, exit, programs, specs};

/// Sets up the hostname and the network of a container, and becomes the agent.
const ENTRYPOINT: &str = r#"echo "$0" > /proc/sys/kernel/hostname
ip link set lo up
mkdir -p /run/netns
mount -t tmpfs tmpfs /run/netns
exec "$@""#;

/// A task without retries, whose first attempt never ends.
const ONCE: &str = r#"
apiVersion: berth/v1
kind: Job
name: once
tasks:
  - name: work
    env: { DIR: "${run.dir}" }
    retry: { max_attempts: 1 }
    resources: { cpu: 100m, memory: 16Mi }
    exec: { command: [sh, -c, 'cd $DIR; [ -e begun ] || { touch begun; echo up; sleep 600; }'] }
"#;

/// An agent that is PID 1 of its own namespaces. Dropping it kills all its processes, as removing a container does.
struct Container {
    unshare: Daemon,
    cgroup: String,
}

impl Container {
    /// Starts an agent. All containers of a server have the same data directory.
    fn start(server: &SecureServer, hostname: &str) -> Result<Container> {
        let cgroup = cgroups::root_name(&server.dir, "container");
        let mut command = programs::command_at("unshare".as_ref());
        command.args(["--pid", "--mount-proc", "--uts", "--net", "--kill-child"]);
        command.args(["sh", "-ec", ENTRYPOINT, hostname]).arg(programs::program("berth"));

        command.args(["agent", "--server", &server.socket, "--metrics-listen", "127.0.0.1:0"]);
        command.arg("--data-dir").arg(server.dir.join("agent")).stdout(Stdio::null());
        command.env("BERTH_AGENT_CGROUP", &cgroup).env("BERTH_AGENT_EXECUTORS", "exec");
        command.env("BERTH_AGENT_DISK_RESERVE", "none").env("BERTH_POLICY_HOST_NETWORK", "true");

        let unshare = Daemon::start("the agent's container", &mut command, &server.dir.join("agent.log"))?;
        Ok(Container { unshare, cgroup })
    }

    /// Kills the agent. `unshare` exits once the kernel has killed the rest of the PID namespace.
    fn kill(&mut self) -> Result<()> {
        let pid = self.unshare.pid();
        let agent = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        signal(agent.trim().parse()?, Signal::SIGKILL)?;
        self.unshare.child().wait()?;
        Ok(())
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // Wait for the namespace to end. Killing its tasks first would let their shims record a result.
        let _ = self.kill();
        cgroups::remove(&self.cgroup);
    }
}

#[test]
fn replaced_container_keeps_its_node_and_uses_no_retry() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(0, async |cluster| {
        let server = SecureServer::start(cluster).await?;
        let first = Container::start(&server, "first")?;
        fs::write(server.dir.join("once.yaml"), ONCE)?;
        eventually("the node", || Ok(server.local(&["node", "show", "first"])?.status.success())).await?;
        check_output(&server.local(&["job", "run", "once.yaml"])?, exit::OK, &[])?;
        eventually("the task", || Ok(server.local(&["logs", "once"])?.stdout.ends_with(b"up\n"))).await?;

        drop(first);
        let _second = Container::start(&server, "second")?;
        check_output(&server.local(&["run", "wait", "once"])?, exit::OK, &[])?;
        check_output(&server.local(&["node", "show", "second"])?, exit::NOT_FOUND, &[])
    });
}

#[test]
fn task_cannot_read_the_agents_configuration() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(0, async |cluster| {
        let server = SecureServer::start(cluster).await?;
        let etc = cluster.directory("etc")?;
        let write = |name: &str, text: &str| -> Result<()> {
            fs::write(etc.join(name), text)?;
            Ok(fs::set_permissions(etc.join(name), Permissions::from_mode(0o644))?)
        };
        write("public", "# for everyone\n")?;
        write("registry.json", "# the registry's password\n")?;
        let auth_file = etc.join("registry.json").display().to_string();
        let policy =
            format!("[policy]\nregistries = [{{ host = 'r.example', auth_file = '{auth_file}' }}]\n");
        write("plain.toml", &format!("# the plain token\n{policy}"))?;

        // This is how Kubernetes lays out a mounted Secret.
        fs::create_dir_all(etc.join("secret/..1/conf"))?;
        write("secret/..1/conf/berth.toml", &format!("# the mounted token\n{policy}"))?;
        write("secret/..1/ca.pem", "# the CA\n")?;
        symlink("..1", etc.join("secret/..data"))?;
        symlink("..data/conf", etc.join("secret/conf"))?;
        symlink("..data/ca.pem", etc.join("secret/ca.pem"))?;

        let script = format!("grep -rh '^#' '{}'; true", etc.display());
        fs::write(
            server.dir.join("read.yaml"),
            berth_spec::to_yaml(&specs::shell("read", 1, "100m", &script)?),
        )?;
        let host_paths = format!("{0},{0}/secret/ca.pem", etc.display());
        for (file, own, other) in [
            ("plain.toml", "plain token", "mounted token"),
            ("secret/conf/berth.toml", "mounted token", "plain token"),
        ] {
            let config = etc.join(file).display().to_string();
            let variables =
                [("BERTH_CONFIG", config.as_str()), ("BERTH_POLICY_HOST_PATHS", host_paths.as_str())];
            let mut node = server.node_with("n1", &variables).await?;
            check_output(&server.local(&["job", "run", "read.yaml", "--wait"])?, exit::OK, &[])?;

            let logs = server.local(&["logs", "read"])?;
            check_output(&logs, exit::OK, &["for everyone", "the CA", other])?;
            let text = String::from_utf8_lossy(&logs.stdout);
            ensure!(!text.contains(own) && !text.contains("password"), "{text}");
            node.stop().await?;
        }
        Ok(())
    });
}
