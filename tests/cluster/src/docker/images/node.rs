//! What a node's settings and privileges mean for its containers.
//!
//! The fixture has one server, one agent and a registry. `RUNTIMES` are Berth's own sandbox and the Docker
//! engine. `kinds::shell(layers, config, script)` is an image with extra layers, an OCI configuration and a
//! script as its command. `check_output(output, code, texts)` requires that exit code, and each text in
//! stdout or stderr.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

use anyhow::ensure;
use berth_types::model::ContainerRuntime;
use serde_json::json;

use super::{RUNTIMES, docker, kinds, with_fixture};
use crate::cli::command_line::check_output;
use crate::docker::containers::wait_for_engine;
use crate::harness::waiting::eventually;
use crate::harness::{exit, programs};

const NOBODY: u32 = 65_534;

#[test]
fn credential_helper_gives_access_and_a_denial_never_uses_the_cache() {
    with_fixture(async |fixture| {
        let image = fixture.registry.push("tool", &kinds::tool())?;
        let tasks = [json!({ "name": "tool", "container": { "image": image } })];
        fixture.registry.require_login().await?;

        // The credential helper prints the JSON file next to it, so the test can change the password.
        // It is outside the cluster's directory, which tasks can read.
        let home = tempfile::tempdir()?;
        let dir = home.path();
        let helper = dir.join("docker-credential-test");
        fs::write(&helper, "#!/bin/sh\ncat > /dev/null; cat $0.json")?;
        fs::set_permissions(&helper, Permissions::from_mode(0o755))?;
        fs::write(dir.join("config.json"), r#"{ "credsStore": "test" }"#)?;

        let (host, dir) = (fixture.registry.address, dir.display());
        let env = [
            ("PATH", format!("{dir}:{}", std::env::var("PATH")?)),
            (
                "BERTH_POLICY_REGISTRIES",
                format!(r#"[{{ host = "{host}", auth_file = "{dir}/config.json" }}]"#),
            ),
        ];
        for runtime in RUNTIMES {
            fixture.restart_agent(runtime, &env).await?;

            // The first run caches the image. The second must fail nevertheless, because the registry denies
            // access.
            for (password, exit, result) in
                [("secret", exit::OK, "succeeded"), ("revoked", exit::RUN_FAILED, "start_failed")]
            {
                fs::write(
                    helper.with_extension("json"),
                    json!({ "Username": "ann", "Secret": password }).to_string(),
                )?;
                let run = fixture.start(&tasks)?;
                check_output(&fixture.cluster.berth(&["run", "wait", &run])?, exit, &[result])?;
            }
        }
        Ok(())
    });
}

#[test]
fn writable_layer_counts_toward_disk_max() {
    with_fixture(async |fixture| {
        let image = kinds::shell(&[], json!({}), "head -c 8000000 /dev/zero > /large; sleep 200");
        let image = fixture.registry.push("large", &image)?;
        let tasks =
            [json!({ "name": "large", "container": { "image": image }, "resources": { "disk_max": "4Mi" } })];
        for runtime in RUNTIMES {
            fixture.use_runtime(runtime).await?;
            let run = fixture.start(&tasks)?;
            check_output(
                &fixture.cluster.berth(&["run", "wait", &run])?,
                exit::RUN_FAILED,
                &["disk_exceeded"],
            )?;
        }
        Ok(())
    });
}

#[test]
fn failure_on_the_restricted_engine_is_explained() {
    with_fixture(async |fixture| {
        let image = fixture.registry.push("root", &kinds::shell(&[], json!({}), "touch /etc/new"))?;
        // The sandbox cannot provide this capability.
        let grant = [("BERTH_POLICY_CAPABILITIES", r#"[{ name = "SYS_NICE" }]"#.to_owned())];
        fixture.restart_agent(ContainerRuntime::RestrictedEngine, &grant).await?;
        wait_for_engine(fixture.cluster, true).await?;

        let run = fixture.start(&[json!({ "name": "root", "container": { "image": image }, "security": { "capabilities": "SYS_NICE" } })])?;
        let explanation = ["unprivileged user", "`docker_engine`"];
        check_output(&fixture.cluster.berth(&["run", "wait", &run])?, exit::RUN_FAILED, &explanation)?;
        check_output(&fixture.cluster.berth(&["why", &run])?, exit::OK, &explanation)
    });
}

#[test]
fn dev_runs_a_local_build_for_an_ordinary_user_and_removes_the_files_of_root() {
    const DOCKERFILE: &str = "FROM berth-test:local\nENV BUILT=locally\n";
    const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: local
tasks:
  - name: write
    container:
      image: locally-built
      command: [sh, -ec, 'umask 077; for d in /tmp ${run.dir}; do mkdir $d/d; touch $d/d/f; done; echo k=$BUILT-$(id -u) > $BERTH_OUTPUT']
  - name: read
    after: [write]
    exec: { command: [sh, -ec, 'cat ${run.dir}/d/f; test $0 = locally-0', "${tasks.write.outputs.k}"] }
"#;
    with_fixture(async |fixture| {
        let dir = fixture.cluster.directory("user")?;
        fs::write(dir.join("Dockerfile"), DOCKERFILE)?;
        docker(&["build", "--tag", "locally-built", &dir.to_string_lossy()])?;
        fs::write(dir.join("job.yaml"), SPEC)?;
        let tmp = dir.join("tmp");
        fs::create_dir(&tmp)?;
        chown(&tmp, Some(NOBODY), None)?;

        // The socket's own path may lead through a private directory.
        let socket = dir.join("docker.sock");
        fs::write(&socket, "")?;
        let script = r#"mount --bind "$1" docker.sock
            exec setpriv --reuid 65534 --regid 65534 --groups "$(stat -c %g docker.sock)" "$0" dev --run job.yaml"#;
        let mut dev = programs::command_at("unshare".as_ref());
        dev.args(["--mount", "sh", "-ec", script])
            .arg(programs::install("berth", &dir)?)
            .arg(fixture.engine_socket);
        dev.current_dir(&dir)
            .env("HOME", &dir)
            .env("TMPDIR", &tmp)
            .env("DOCKER_HOST", format!("unix://{}", socket.display()));
        let output = dev.output()?;
        docker(&["rmi", "locally-built"])?;

        check_output(&output, exit::OK, &[])?;
        let left = Vec::from_iter(fs::read_dir(&tmp)?);
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    });
}

#[test]
fn rootless_agent_pulls_for_the_restricted_engine() {
    with_fixture(async |fixture| {
        let image = fixture.registry.push("rootless", &kinds::shell(&[], json!({}), "id -u"))?;
        let dir = fixture.cluster.directory("user")?;
        let socket = dir.join("docker.sock");
        fs::write(&socket, "")?;

        // The wrapper runs once the former agent has stopped. The engine's own socket may be in a private directory.
        let wrapper = dir.join("rootless");
        let script = format!(
            r#"#!/bin/sh -e
            chown -R {NOBODY} {data_dir:?}
            exec unshare --mount sh -ec 'mount --bind {engine:?} {socket:?}
                exec setpriv --reuid {NOBODY} --regid {NOBODY} --groups $(stat -c %g {socket:?}) "$0" "$@"' {berth:?} "$@""#,
            data_dir = fixture.cluster.agents[0].data_dir,
            engine = fixture.engine_socket,
            berth = programs::install("berth", &dir)?,
        );
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
        fixture.cluster.agents[0].program = wrapper;

        let env = [("BERTH_AGENT_DOCKER_SOCKET", socket.display().to_string())];
        fixture.restart_agent(ContainerRuntime::RestrictedEngine, &env).await?;
        wait_for_engine(fixture.cluster, true).await?;

        let run = fixture.start(&[json!({ "name": "id", "container": { "image": image } })])?;
        fixture.wait(&run)?;
        assert_eq!(fixture.output(&run, "id")?, format!("{NOBODY}\n"));
        Ok(())
    });
}

/// This is the pattern of CVE-2024-21626.
#[test]
fn exec_does_not_follow_the_working_directory_through_an_inherited_descriptor() {
    with_fixture(async |fixture| {
        fixture.use_runtime(ContainerRuntime::Sandbox).await?;
        let image = fixture.registry.push("app", &kinds::shell(&[], json!({ "WorkingDir": "/app" }), ""))?;

        // Each task replaces its working directory with a link to a second link, which the test then changes.
        let link = fixture.cluster.directory("links")?.join("link");
        let command =
            json!(["sh", "-ec", "dir=$PWD; cd /; rmdir $dir; ln -s $0 $dir; echo ready; sleep 200", link]);
        let run = fixture.start(&[
            json!({ "name": "container", "container": { "image": image, "command": command } }),
            json!({ "name": "process", "exec": { "command": command } }),
        ])?;

        // The probe climbs far enough to reach the root, and looks for a file that exists only on the host.
        // It would find it if its working directory were a leaked descriptor of a host directory.
        let host_file = tempfile::NamedTempFile::new()?;
        let probe = format!(
            "test -e {}{} && echo outside || echo inside",
            "../".repeat(20),
            host_file.path().display()
        );
        for task in ["container", "process"] {
            eventually("the link", || Ok(fixture.output(&run, task)? == "ready\n")).await?;
            let probe_from = |target: &str| {
                symlink(target, &link)?;
                let output = fixture.cluster.berth(&["exec", &run, task, "--", "sh", "-c", &probe])?;
                fs::remove_file(&link)?;
                anyhow::Ok(String::from_utf8(output.stdout)?)
            };

            // Check that the probe works at all, and then try the descriptors that follow stderr.
            assert_eq!(probe_from("/etc")?, "inside\n");
            for descriptor in 3..20 {
                assert_ne!(
                    probe_from(&format!("/proc/self/fd/{descriptor}"))?,
                    "outside\n",
                    "{task}: {descriptor}"
                );
            }
        }
        Ok(())
    });
}
