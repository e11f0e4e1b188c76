//! Access control for local users, token holders and agents.
//!
//! `secure.local` runs the CLI as an operator over the Unix socket, and `secure.with_token` runs it over TCP.
//! A token named `acme/eve` is restricted to the tenant `acme`.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.
//! `specs::shell` builds a job from its name, number of tasks, CPU per task and script.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::Capability;
use berth_types::job_spec::JobSpec;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, programs, specs};

/// The unprivileged user ID.
const NOBODY: u32 = 65_534;

#[test]
fn rejects_unauthenticated_requests() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        check_output(&secure.local(&["whoami"])?, exit::OK, &["operator of all tenants"])?;
        let commands: [&[&str]; 5] = [
            &["run", "list"],
            &["node", "list"],
            &["job", "stop", "x"],
            &["tenant", "apply", "mine"],
            &["token", "create", "me", "--role", "operator"],
        ];
        for command in commands {
            check_output(&secure.with_token("", command)?, exit::AUTH, &["E804", "no token", "berth login"])?;
            check_output(
                &secure.with_token("berth_wrong", command)?,
                exit::AUTH,
                &["E804", "invalid token"],
            )?;

            // The socket does not admit other local users either.
            if Capability::OtherUsers.require() {
                let program = secure.dir.join("berth");
                if !program.exists() {
                    programs::install("berth", &secure.dir)?;
                }
                let mut nobody = programs::command_at(&program);
                nobody.env("BERTH_SERVER", &secure.socket).env("HOME", "/").current_dir("/");
                #[expect(
                    clippy::disallowed_methods,
                    reason = "a test process is small, and forks fast enough"
                )]
                let output = nobody.args(command).stdin(Stdio::null()).uid(NOBODY).gid(NOBODY).output()?;
                check_output(&output, exit::AUTH, &["E804", "65534", "has no access"])?;
            }
        }
        Ok(())
    });
}

#[test]
fn token_grants_its_role_within_its_tenant_until_revoked() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        check_output(&secure.local(&["tenant", "apply", "acme"])?, exit::OK, &[])?;
        let viewer = secure.token(&["acme/eve", "--role", "viewer"])?;
        let submitter = secure.token(&["acme/ci", "--role", "submitter", "--expires", "1h"])?;
        let admin = secure.token(&["acme/ann", "--role", "admin"])?;
        let spec = JobSpec { tenant: "acme".into(), ..specs::shell("hello", 1, "100m", "true")? };
        fs::write(secure.dir.join("job.yaml"), berth_spec::to_yaml(&spec))?;

        // A viewer can read, and a submitter can also apply jobs.
        check_output(&secure.with_token(&viewer, &["run", "list"])?, exit::OK, &[])?;
        check_output(
            &secure.with_token(&viewer, &["job", "apply", "job.yaml"])?,
            exit::AUTH,
            &["acme/eve", "submitter"],
        )?;
        check_output(&secure.with_token(&submitter, &["job", "apply", "job.yaml"])?, exit::OK, &[])?;
        check_output(&secure.with_token(&viewer, &["job", "show", "hello"])?, exit::OK, &["hello"])?;
        check_output(
            &secure.with_token(&submitter, &["node", "list"])?,
            exit::AUTH,
            &["restricted to one tenant"],
        )?;

        // An admin can create a child tenant, `acme--lab`, but cannot change the limits of its own.
        for (token, tenant, exit, expected) in [
            (&submitter, "acme--lab", exit::AUTH, "admin"),
            (&admin, "acme", exit::AUTH, "its own tenant"),
            (&admin, "acme--lab", exit::OK, "added"),
        ] {
            let output = secure.with_token(token, &["tenant", "apply", tenant, "--limit", "cpu=1"])?;
            check_output(&output, exit, &[expected])?;
        }
        check_output(
            &secure.with_token(&submitter, &["job", "list", "--tenant", "default"])?,
            exit::AUTH,
            &["not visible"],
        )?;
        check_output(&secure.with_token(&submitter, &["token", "list"])?, exit::AUTH, &["admin"])?;

        // An admin can create tokens, but not for the whole cluster, another tenant or a higher role.
        let delegated = secure.with_token(&admin, &["token", "create", "acme/bob", "--role", "viewer"])?;
        check_output(&delegated, exit::OK, &[])?;
        for (name, role) in [("bob", "viewer"), ("default/bob", "viewer"), ("acme/bob2", "operator")] {
            check_output(
                &secure.with_token(&admin, &["token", "create", name, "--role", role])?,
                exit::AUTH,
                &[],
            )?;
        }
        let list = secure.with_token(&admin, &["token", "list"])?;
        check_output(&list, exit::OK, &["acme/ann", "acme/bob", "acme/ci", "acme/eve"])?;
        for token in [&viewer, &submitter, &admin] {
            ensure!(!String::from_utf8_lossy(&list.stdout).contains(token.as_str()));
            ensure!(
                !contains_text(&secure.dir.join("server"), token)?,
                "the server stores a token in plaintext"
            );
        }

        // A revocation is effective at once. Only admins read the audit log, and only their tenant's.
        check_output(&secure.with_token(&admin, &["token", "revoke", "acme/eve"])?, exit::OK, &[])?;
        let audit = secure.with_token(&admin, &["audit"])?;
        check_output(
            &audit,
            exit::OK,
            &["acme/ci (127.0.0.1): add job acme/hello", "acme/ann (127.0.0.1): revoke token acme/eve"],
        )?;
        check_output(
            &secure.with_token(&admin, &["audit", "--tenant", "default"])?,
            exit::AUTH,
            &["not visible"],
        )?;
        check_output(&secure.with_token(&submitter, &["audit"])?, exit::AUTH, &["admin"])?;
        check_output(&secure.with_token(&viewer, &["run", "list"])?, exit::AUTH, &["invalid token"])?;

        // `berth login` saves the address and the token. The token is never sent to a different address.
        let mut login = secure.command(&secure.port);
        let mut login = login.arg("login").stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        std::io::Write::write_all(
            &mut login.stdin.take().context("stdin is not piped")?,
            submitter.as_bytes(),
        )?;
        ensure!(login.wait()?.success());
        let saved_login = secure.command("").arg("whoami").output()?;
        check_output(&saved_login, exit::OK, &["you are acme/ci, submitter of tenant acme"])?;
        let other_server =
            secure.command(&secure.port.replace("127.0.0.1", "localhost")).arg("whoami").output()?;
        check_output(&other_server, exit::AUTH, &["no token"])
    });
}

#[test]
fn secrets_reach_task_and_leak_nowhere_else() {
    with_cluster(0, async |cluster| {
        const VALUE: &str = "geheim-4711";
        let secure = SecureServer::start(cluster).await?;
        let secret = secure.dir.join("value");
        fs::write(&secret, VALUE)?;

        let spec = "apiVersion: berth/v1\nkind: Job\nname: login\ntasks:\n  - name: work\n    exec: { command: [sh, -c, \
                    'test -L conf.ini && grep -q \"pw=$PW;\" conf.ini && echo \"it is $PW!\"; sleep 2'] }\n    \
                    env: { PW: '${secrets.db/password}' }\n    files: { conf.ini: \"pw=${secrets.db/password};\" }\n    \
                    resources: { cpu: 100m, memory: 16Mi }\n";
        fs::write(secure.dir.join("login.yaml"), spec)?;
        check_output(
            &secure.local(&["job", "apply", "login.yaml"])?,
            exit::NOT_FOUND,
            &["no secret `db/password`", "berth secret set"],
        )?;

        let set = ["secret", "set", "db/password", "--file", &secret.display().to_string()];
        check_output(&secure.local(&set)?, exit::OK, &[])?;
        fs::remove_file(&secret)?;

        let uid = nix::unistd::Uid::effective();
        let user = if uid.is_root() { "root".to_owned() } else { format!("user {uid}") };
        check_output(&secure.local(&["secret", "list"])?, exit::OK, &["db/password", &user])?;

        // The task gets the secret in a variable and in a file, and `berth logs` masks it.
        let mut node = secure.node("a").await?;
        let run = secure.local(&["job", "run", "login.yaml"])?;
        let run = String::from_utf8(run.stdout)?.trim().to_owned();
        let logs = secure.local(&["logs", &run, "-f"])?;
        check_output(&logs, exit::OK, &["it is ***********!"])?;
        check_output(&secure.local(&["run", "wait", &run])?, exit::OK, &["succeeded"])?;
        check_output(
            &secure.local(&["job", "show", "login", "--spec"])?,
            exit::OK,
            &["secrets.db/password"],
        )?;
        check_output(
            &secure.local(&["secret", "delete", "db/password"])?,
            exit::CONFLICT,
            &["login", "--force"],
        )?;

        // A launch error must not reveal the task's environment.
        let lost = spec
            .replace("name: login", "name: lost")
            .replace("{ PW:", "{ PATH:")
            .replace("[sh,", "[nosuchprogram,");
        fs::write(secure.dir.join("lost.yaml"), lost)?;
        let lost = secure.local(&["job", "run", "lost.yaml", "--wait"])?;
        check_output(&lost, exit::RUN_FAILED, &["nosuchprogram"])?;
        ensure!(!String::from_utf8_lossy(&lost.stdout).contains(VALUE), "the secret is in the reason");

        // `berth exec` inherits the task's environment.
        let stays = spec.replace("name: login", "name: stays").replace("sleep 2", "sleep 300");
        fs::write(secure.dir.join("stays.yaml"), stays)?;
        check_output(&secure.local(&["job", "run", "stays.yaml"])?, exit::OK, &[])?;
        until("a successful exec", READY_TIMEOUT, async || {
            let length =
                secure.local(&["exec", &latest_run(&secure, "stays")?, "--", "sh", "-c", "echo ${#PW}"])?;
            Ok((String::from_utf8_lossy(&length.stdout).trim() == VALUE.len().to_string()).then_some(()))
        })
        .await?;

        // Revoking a token ends its open log streams.
        let viewer = secure.token(&["eve", "--role", "viewer"])?;
        let mut follower = secure.command(&secure.port);
        let follower = follower.args(["logs", "stays", "-f"]).env("BERTH_TOKEN", &viewer);
        let mut follower = follower.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        ensure!(follower.try_wait()?.is_none(), "the log stream ended early");
        check_output(&secure.local(&["token", "revoke", "eve"])?, exit::OK, &[])?;
        until("the log stream to end", READY_TIMEOUT, async || Ok(follower.try_wait()?)).await?;
        check_output(&secure.local(&["run", "cancel", &latest_run(&secure, "stays")?])?, exit::OK, &[])?;
        check_output(&secure.local(&["run", "wait", "stays"])?, exit::RUN_FAILED, &["cancelled"])?;

        // The tasks have printed the secret, but not even their logs on the node may contain it.
        node.stop().await?;
        let written = node.data_dir.join("attempts");
        for entry in fs::read_dir(&written)? {
            let log = entry?.path().join("log");
            if !log.is_dir() {
                // This is the attempt that could not start, so it has no log.
                continue;
            }
            ensure!(contains_text(&log, "it is")?, "the task's output is missing from {}", log.display());
        }
        ensure!(!contains_text(&secure.dir, VALUE)?, "the secret is on the disk of a server or node");
        Ok(())
    });
}

#[test]
fn secret_in_an_output_or_progress_reaches_neither_viewers_nor_the_raft_log() {
    with_cluster(0, async |cluster| {
        const VALUE: &str = "geheim-4712";
        let secure = SecureServer::start(cluster).await?;
        fs::write(secure.dir.join("value"), VALUE)?;
        check_output(&secure.local(&["secret", "set", "pw", "--file", "value"])?, exit::OK, &[])?;
        let _node = secure.node("a").await?;
        // The second task has no secrets of its own, so its node cannot mask anything.
        let spec = r#"
apiVersion: berth/v1
kind: Job
name: leak
tasks:
  - name: save
    env: { P: '${secrets.pw}' }
    exec: { command: [sh, -c, 'echo $P > ${run.dir}/pw'] }
    resources: { cpu: 100m, memory: 16Mi }
  - name: leak
    after: [save]
    exec: { command: [sh, -c, 'read P < ${run.dir}/pw; echo "::berth progress 1/2 $P::"; echo tok=$P >> $BERTH_OUTPUT'] }
    resources: { cpu: 100m, memory: 16Mi }
"#;
        fs::write(secure.dir.join("leak.yaml"), spec)?;
        check_output(
            &secure.local(&["job", "run", "leak.yaml", "--wait"])?,
            exit::RUN_FAILED,
            &["the value of a secret"],
        )?;
        let shown = secure.local(&["run", "show", "leak", "--tasks", "-o", "json"])?;
        check_output(&shown, exit::OK, &["invalid_output"])?;
        ensure!(!String::from_utf8_lossy(&shown.stdout).contains(VALUE), "a viewer can read the secret");
        ensure!(!contains_text(&secure.dir.join("server"), VALUE)?, "the secret is on the server's disk");

        // Large lists and file outputs are checked too. In the file, the secret starts 3 bytes before 1 MiB,
        // so it spans a multiple of any likely buffer size.
        for large in ["(seq -f k=%g 50000; echo k=$P)", r#"truncate -s 1048573 f; echo $P >> f; echo "k<f""#]
        {
            fs::write(secure.dir.join("leak.yaml"), spec.replace("echo tok=$P", large))?;
            check_output(
                &secure.local(&["job", "run", "leak.yaml", "--wait"])?,
                exit::RUN_FAILED,
                &["the value of a secret"],
            )?;
        }
        Ok(())
    });
}

/// The ID of a job's latest run.
fn latest_run(secure: &SecureServer, job: &str) -> Result<String> {
    let shown = secure.local(&["run", "show", job, "-o", "json"])?;
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout)?;
    Ok(shown["id"].as_str().context("a run")?.to_owned())
}

/// Returns true if any file under `dir` contains `text`.
fn contains_text(dir: &Path, text: &str) -> Result<bool> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_symlink() || !(path.is_dir() || path.is_file()) {
            continue;
        }
        let found = if path.is_dir() {
            contains_text(&path, text)?
        } else {
            memchr::memmem::find(&fs::read(&path)?, text.as_bytes()).is_some()
        };
        if found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// `with_token` fails if a command succeeds although one of its requests was denied.
#[test]
fn permitted_commands_make_no_denied_request() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let submitter = secure.submitter("acme")?;
        let viewer = secure.token(&["acme/eve", "--role", "viewer"])?;
        let admin = secure.token(&["acme/lea", "--role", "admin"])?;
        let auditor = secure.token(&["auditor", "--role", "viewer"])?;

        let spec = "apiVersion: berth/v1\nkind: Job\nname: a\ntasks: [{ name: t, exec: { command: [echo, hello] } }]";
        fs::write(secure.dir.join("a.yaml"), spec)?;
        for line in ["job apply a.yaml", "job run a --wait"] {
            check_output(&submitter(&Vec::from_iter(line.split(' ')))?, exit::OK, &[])?;
        }

        let by_viewer = [
            "job apply a.yaml --plan",
            "job validate a.yaml",
            "job list",
            "job show a",
            "job versions a",
            "run list",
            "run show a",
            "run show a --tasks",
            "run wait a",
            "logs a",
            "why a",
            "why a/t",
            "why acme/a/t",
            "top",
            "lineage",
            "service list",
            "tenant list",
            "tenant show acme",
            "tenant usage",
            "whoami",
        ];
        let others = [(&admin, "tenant apply acme--lab --limit cpu=1"), (&auditor, "operator debug -")];
        for (token, line) in by_viewer.map(|line| (&viewer, line)).into_iter().chain(others) {
            let output = secure.with_token(token, &Vec::from_iter(line.split(' ')))?;
            check_output(&output, exit::OK, &[]).with_context(|| line)?;
        }
        Ok(())
    });
}

#[test]
fn changing_or_deleting_a_secret_neither_reveals_it_nor_costs_output() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let berth = |line: &str| secure.local(&Vec::from_iter(line.split(' ')));
        let set = |value: &str| {
            fs::write(secure.dir.join("value"), value)?;
            check_output(&berth("secret set k --file value")?, exit::OK, &[])
        };
        let wait_for = async |line: &str, text: &str| {
            let is_shown = async || Ok(String::from_utf8(berth(line)?.stdout)?.contains(text).then_some(()));
            until(text, READY_TIMEOUT, is_shown).await
        };

        let script = format!(
            "echo before $K; until test -e {}/go; do sleep 0.1; done; echo after $K; echo n=1 > $BERTH_OUTPUT",
            secure.dir.display()
        );
        let spec = format!(
            "apiVersion: berth/v1\nkind: Job\nname: rotated\ntasks:\n  - name: work\n    \
             exec: {{ command: [sh, -c, \"{script}\"] }}\n    env: {{ K: '${{secrets.k}}' }}\n    \
             resources: {{ cpu: 100m, memory: 16Mi }}\n"
        );
        fs::write(secure.dir.join("rotated.yaml"), spec)?;
        set("swordfish")?;
        check_output(&berth("job run rotated.yaml")?, exit::OK, &[])?;
        wait_for("logs rotated", "before *********").await?;

        let listed = berth("secret list -o json")?.stdout;
        set("swordfish")?;
        ensure!(berth("secret list -o json")?.stdout == listed, "an unchanged value has created a version");

        (0..5).try_for_each(|number| set(&format!("value-{number}")))?;
        check_output(&berth("secret delete k --force")?, exit::OK, &[])?;
        fs::write(secure.dir.join("go"), "")?;

        check_output(&berth("run wait rotated")?, exit::OK, &["succeeded"])?;
        check_output(&berth("logs rotated")?, exit::OK, &["before *********\nafter *********"])?;
        wait_for("search after", "after *********").await
    });
}
