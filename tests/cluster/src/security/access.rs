//! Who may do what: users of the machine, people with tokens, and agents.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, Config, JobSpec};

use crate::cli::command_line::says;
use crate::harness::cluster::{READY_WITHIN, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::secure_cluster::Guarded;
use crate::harness::waiting::until;
use crate::harness::{attempts, cgroups, programs, specs};

/// A user without any rights.
const NOBODY: u32 = 65_534;

#[test]
fn nobody_reads_runs_or_stops_anything_without_having_been_given_access() {
    with_cluster(0, async |cluster| {
        let guarded = Guarded::start(cluster).await?;
        says(&guarded.local(&["whoami"])?, 0, &["operator of all tenants"])?;
        let commands: [&[&str]; 5] = [
            &["run", "list"],
            &["node", "list"],
            &["job", "stop", "x"],
            &["tenant", "apply", "mine"],
            &["token", "create", "me", "--role", "operator"],
        ];
        for command in commands {
            says(&guarded.with("", command)?, 5, &["E404", "no token", "berth login"])?;
            says(&guarded.with("berth_wrong", command)?, 5, &["E404", "not valid here"])?;
            if nix::unistd::geteuid().is_root() {
                let program = guarded.place.join("berth");
                if !program.exists() {
                    fs::copy(programs::program("berth"), &program)?;
                }
                let mut nobody = programs::command_of(&program);
                nobody.env("BERTH_SERVER", &guarded.socket).env("HOME", "/").current_dir("/");
                #[expect(
                    clippy::disallowed_methods,
                    reason = "a test process is small, and forks fast enough"
                )]
                let output = nobody.args(command).stdin(Stdio::null()).uid(NOBODY).gid(NOBODY).output()?;
                says(&output, 5, &["E404", "65534", "no access yet"])?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_token_gives_what_its_role_says_within_its_tenant_until_it_is_revoked() {
    with_cluster(0, async |cluster| {
        let guarded = Guarded::start(cluster).await?;
        says(&guarded.local(&["tenant", "apply", "acme"])?, 0, &[])?;
        let viewer = guarded.token(&["acme/eve", "--role", "viewer"])?;
        let submitter = guarded.token(&["acme/ci", "--role", "submitter", "--expires", "1h"])?;
        let admin = guarded.token(&["acme/ann", "--role", "admin"])?;
        let spec = JobSpec { tenant: "acme".into(), ..specs::shell("hello", 1, "100m", "true")? };
        fs::write(guarded.place.join("job.yaml"), berth_spec::to_yaml(&spec))?;

        says(&guarded.with(&viewer, &["run", "list"])?, 0, &[])?;
        says(&guarded.with(&viewer, &["job", "apply", "job.yaml"])?, 5, &["acme/eve", "submitter"])?;
        says(&guarded.with(&submitter, &["job", "apply", "job.yaml"])?, 0, &[])?;
        says(&guarded.with(&viewer, &["job", "show", "hello"])?, 0, &["hello"])?;
        says(&guarded.with(&submitter, &["node", "list"])?, 5, &["sees one tenant alone"])?;
        says(&guarded.with(&submitter, &["job", "list", "--tenant", "default"])?, 5, &["not visible"])?;
        says(&guarded.with(&submitter, &["token", "list"])?, 5, &["admin"])?;

        let gift = guarded.with(&admin, &["token", "create", "acme/bob", "--role", "viewer"])?;
        says(&gift, 0, &[])?;
        for (name, role) in [("bob", "viewer"), ("default/bob", "viewer"), ("acme/bob2", "operator")] {
            says(&guarded.with(&admin, &["token", "create", name, "--role", role])?, 5, &[])?;
        }
        let list = guarded.with(&admin, &["token", "list"])?;
        says(&list, 0, &["acme/ann", "acme/bob", "acme/ci", "acme/eve"])?;
        for token in [&viewer, &submitter, &admin] {
            ensure!(!String::from_utf8_lossy(&list.stdout).contains(token.as_str()));
            ensure!(!holds(&guarded.place.join("server"), token)?, "a server keeps a token");
        }
        says(&guarded.with(&admin, &["token", "revoke", "acme/eve"])?, 0, &[])?;
        let audit = guarded.with(&admin, &["audit"])?;
        says(
            &audit,
            0,
            &["acme/ci (127.0.0.1): add job acme/hello", "acme/ann (127.0.0.1): revoke token acme/eve"],
        )?;
        says(&guarded.with(&admin, &["audit", "--tenant", "default"])?, 5, &["not visible"])?;
        says(&guarded.with(&submitter, &["audit"])?, 5, &["admin"])?;
        says(&guarded.with(&viewer, &["run", "list"])?, 5, &["not valid here"])?;

        let mut login = guarded.command(&guarded.port);
        let mut login = login.arg("login").stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        std::io::Write::write_all(&mut login.stdin.take().context("its input")?, submitter.as_bytes())?;
        ensure!(login.wait()?.success());
        let kept = guarded.command("").arg("whoami").output()?;
        says(&kept, 0, &["you are acme/ci, submitter of tenant acme"])?;
        let elsewhere =
            guarded.command(&guarded.port.replace("127.0.0.1", "localhost")).arg("whoami").output()?;
        says(&elsewhere, 5, &["no token"])
    });
}

#[test]
fn an_agent_comes_in_with_a_token_for_nodes_that_opens_nothing_else() {
    with_cluster(0, async |cluster| {
        let guarded = Guarded::start(cluster).await?;
        let token = guarded.token(&["rack", "--role", "node"])?;
        says(&guarded.with(&token, &["run", "list"])?, 5, &["viewer"])?;
        let file = guarded.place.join("token");
        fs::write(&file, &token)?;
        let group = format!("berth-test-{}-guarded", std::process::id());
        let data_dir = guarded.place.join("agent");
        let agent = || {
            let mut command = programs::command("berth");
            command.args([
                "agent",
                "--name",
                "a",
                "--server",
                &guarded.port,
                "--metrics-listen",
                "127.0.0.1:0",
            ]);
            command.arg("--data-dir").arg(&data_dir).arg("--token-file").arg(&file).stdout(Stdio::null());
            command.env("BERTH_AGENT_CGROUP", &group).env("BERTH_AGENT_EXECUTORS", "exec");
            command
        };
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
        says(&agent().output()?, 3, &["others can read", "chmod 600"])?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        let running = Daemon::start("the agent", &mut agent(), &guarded.place.join("agent.log"))?;
        let client = Client::connect(Config::new([&guarded.socket]))?;
        let spec = specs::shell("hello", 1, "100m", "true")?;
        let ended = until("a node", READY_WITHIN, async || {
            client.node("a").await?;
            let submitted = client.submit(berth_client::Submit::spec(spec.clone()).start()).await?;
            Ok(submitted.run)
        });
        let result = client.wait(&ended.await?).await?;
        drop(running);
        attempts::kill_all(&data_dir);
        cgroups::remove(&group);
        ensure!(result.reason.is_success(), "{}", result.reason);
        Ok(())
    });
}

#[test]
fn a_task_gets_its_secrets_and_nobody_finds_them_anywhere_else() {
    with_cluster(0, async |cluster| {
        const VALUE: &str = "geheim-4711";
        let guarded = Guarded::start(cluster).await?;
        let secret = guarded.place.join("value");
        fs::write(&secret, VALUE)?;
        let spec = "apiVersion: berth/v1\nkind: Job\nname: login\ntasks:\n  - name: work\n    exec: { command: [sh, -c, \
                    'test -L conf.ini && grep -q \"pw=$PW;\" conf.ini && echo \"it is $PW!\"; sleep 2'] }\n    \
                    env: { PW: { secret: db/password } }\n    files: { conf.ini: \"pw=${secrets.db/password};\" }\n    \
                    resources: { cpu: 100m, memory: 16Mi }\n";
        fs::write(guarded.place.join("login.yaml"), spec)?;
        says(
            &guarded.local(&["job", "apply", "login.yaml"])?,
            4,
            &["no secret `db/password`", "berth secret set"],
        )?;
        let set = ["secret", "set", "db/password", "--file", &secret.display().to_string()];
        says(&guarded.local(&set)?, 0, &[])?;
        fs::remove_file(&secret)?;
        says(&guarded.local(&["secret", "list"])?, 0, &["db/password", "root"])?;

        let mut node = guarded.node("a").await?;
        let run = guarded.local(&["job", "run", "login.yaml"])?;
        let run = String::from_utf8(run.stdout)?.trim().to_owned();
        let logs = guarded.local(&["logs", &run, "-f"])?;
        says(&logs, 0, &["it is ***********!"])?;
        says(&guarded.local(&["run", "wait", &run])?, 0, &["succeeded"])?;
        says(&guarded.local(&["job", "show", "login", "--spec"])?, 0, &["secrets.db/password"])?;
        says(&guarded.local(&["secret", "delete", "db/password"])?, 6, &["login", "--force"])?;

        // A message about a start that failed does not tell what is in the task's variables.
        let lost = spec
            .replace("name: login", "name: lost")
            .replace("{ PW:", "{ PATH:")
            .replace("[sh,", "[nosuchprogram,");
        fs::write(guarded.place.join("lost.yaml"), lost)?;
        let lost = guarded.local(&["job", "run", "lost.yaml", "--wait"])?;
        says(&lost, 20, &["nosuchprogram"])?;
        ensure!(!String::from_utf8_lossy(&lost.stdout).contains(VALUE), "the secret is in the reason");

        // A visitor has the variables of the task.
        let stays = spec.replace("name: login", "name: stays").replace("sleep 2", "sleep 300");
        fs::write(guarded.place.join("stays.yaml"), stays)?;
        says(&guarded.local(&["job", "run", "stays.yaml"])?, 0, &[])?;
        until("a visit", READY_WITHIN, async || {
            let length =
                guarded.local(&["exec", &latest(&guarded, "stays")?, "--", "sh", "-c", "echo ${#PW}"])?;
            Ok((String::from_utf8_lossy(&length.stdout).trim() == VALUE.len().to_string()).then_some(()))
        })
        .await?;

        // Whoever watches sees nothing more once the token is worthless.
        let viewer = guarded.token(&["eve", "--role", "viewer"])?;
        let mut watching = guarded.command(&guarded.port);
        let watching = watching.args(["logs", "stays", "-f"]).env("BERTH_TOKEN", &viewer);
        let mut watching = watching.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        ensure!(watching.try_wait()?.is_none(), "it follows the task");
        says(&guarded.local(&["token", "revoke", "eve"])?, 0, &[])?;
        until("the end of the watching", READY_WITHIN, async || Ok(watching.try_wait()?)).await?;
        says(&guarded.local(&["run", "cancel", &latest(&guarded, "stays")?])?, 0, &[])?;
        says(&guarded.local(&["run", "wait", "stays"])?, 20, &["cancelled"])?;
        node.stop().await?;
        let written = node.data_dir.join("attempts");
        for entry in fs::read_dir(&written)? {
            let log = entry?.path().join("log");
            if !log.is_dir() {
                // The attempt that could not start.
                continue;
            }
            ensure!(holds(&log, "it is")?, "the task has printed it there: {}", log.display());
            fs::remove_dir_all(log)?;
        }
        ensure!(!holds(&guarded.place, VALUE)?, "the secret is on the disk of a server or node");
        Ok(())
    });
}

/// The id of the latest run of a job.
fn latest(guarded: &Guarded, job: &str) -> Result<String> {
    let shown = guarded.local(&["run", "show", job, "-o", "json"])?;
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout)?;
    Ok(shown["id"].as_str().context("a run")?.to_owned())
}

/// Whether a file below the directory holds the text.
fn holds(dir: &Path, text: &str) -> Result<bool> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_symlink() || !(path.is_dir() || path.is_file()) {
            continue;
        }
        let found = if path.is_dir() {
            holds(&path, text)?
        } else {
            fs::read(&path)?.windows(text.len()).any(|part| part == text.as_bytes())
        };
        if found {
            return Ok(true);
        }
    }
    Ok(false)
}
