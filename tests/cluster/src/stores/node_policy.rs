//! What a node's policy grants to transfers: cloud identities, and read access to private files.
//!
//! With an *identity*, the agent fetches short-lived cloud credentials for the tasks of certain tenants. A
//! *read grant* lets their transfers read a path regardless of its permissions.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::get;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_test_support::Capability;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;

const TIMEOUT: Duration = Duration::from_secs(120);
const TOKEN_LIFETIME: Duration = Duration::from_secs(8);
const COPY_LAKE: &str = "transfer: { from: 's3://lake/raw/', to: '${run.dir}/', allow_empty: true }";

/// A container credentials endpoint that numbers its access keys, and a bucket that records which it sees.
#[derive(Default)]
struct Cloud {
    issued: AtomicU64,
    /// The number of the newest access key that has signed a request.
    used: AtomicU64,
    /// The bucket throttles all requests until this is set.
    is_open: AtomicBool,
    /// The credentials endpoint hangs while a test holds this lock.
    outage: Mutex<()>,
}

impl Cloud {
    async fn serve(self: &Arc<Cloud>) -> Result<SocketAddr> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let router = Router::new().route("/credentials", get(credentials)).fallback(list_bucket);
        let router = router.with_state(Arc::clone(self));
        Tasks::new().spawn("cloud", OnFailure::Log, async move { axum::serve(listener, router).await });
        Ok(address)
    }
}

async fn credentials(State(cloud): State<Arc<Cloud>>) -> String {
    drop(cloud.outage.lock().await);

    let key = format!("KEY{}", cloud.issued.fetch_add(1, SeqCst) + 1);
    let expiration = (jiff::Timestamp::now() + TOKEN_LIFETIME).to_string();
    json!({ "AccessKeyId": key, "SecretAccessKey": "secret", "Token": "session", "Expiration": expiration })
        .to_string()
}

async fn list_bucket(State(cloud): State<Arc<Cloud>>, headers: HeaderMap) -> impl IntoResponse {
    let authorization = headers.get("authorization").and_then(|value| value.to_str().ok());
    let key =
        authorization.and_then(|value| value.split_once("Credential=KEY")?.1.split('/').next()?.parse().ok());
    cloud.used.fetch_max(key.unwrap_or_default(), SeqCst);
    let status = if cloud.is_open.load(SeqCst) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, [("retry-after", "1")], "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>")
}

/// Submits a job with one task, which is not retried.
fn submit(secure: &SecureServer, tenant: &str, task: &str, flags: &[&str]) -> Result<Output> {
    let task = format!("{{ name: copy, network: host, retry: {{ max_attempts: 1 }}, {task} }}");
    let spec = format!("apiVersion: berth/v1\nkind: Job\nname: copy\ntenant: {tenant}\ntasks: [{task}]\n");
    fs::write(secure.dir.join("copy.yaml"), spec)?;
    secure.local(&[&["job", "run", "copy.yaml"], flags].concat())
}

/// Returns the policy that lends the identity `lake` to the tenant `default`.
fn lake_identity(address: SocketAddr) -> String {
    format!(
        "[{{ name = 'lake', tenants = ['default'], kind = 's3', auth = 'container', \
         authority = 'http://{address}/credentials' }}]"
    )
}

/// Gives the tenants `default` and `other` a connection that uses that identity.
fn connect_tenants(secure: &SecureServer, address: SocketAddr) -> Result<()> {
    check_output(&secure.local(&["tenant", "apply", "other"])?, exit::OK, &[])?;
    for tenant in ["default", "other"] {
        let flags =
            format!("--kind s3 --auth node --identity lake --endpoint http://{address} --tenant {tenant}");
        let arguments: Vec<&str> =
            ["connection", "set", "lake"].into_iter().chain(flags.split(' ')).collect();
        check_output(&secure.local(&arguments)?, exit::OK, &[])?;
    }
    Ok(())
}

#[test]
fn hanging_token_service_delays_only_its_own_tasks() {
    with_cluster(0, async |cluster| {
        let cloud = Arc::new(Cloud { is_open: AtomicBool::new(true), ..Cloud::default() });
        let address = cloud.serve().await?;
        let outage = cloud.outage.lock().await;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node_with("a", &[("BERTH_POLICY_IDENTITIES", &lake_identity(address))]).await?;
        connect_tenants(&secure, address)?;

        // These are more tasks than the node has launchers.
        let waiting = format!(
            "count: 16, resources: {{ cpu: 10m, memory: 64Mi }}, {}",
            COPY_LAKE.replace("dir}/", "dir}/${task.index}/")
        );
        check_output(&submit(&secure, "default", &waiting, &[])?, exit::OK, &[])?;
        let shows = async |text: &str| {
            let shown = secure.local(&["run", "show", "default/copy"])?;
            anyhow::Ok(String::from_utf8_lossy(&shown.stdout).contains(text))
        };
        until("the wait to show", TIMEOUT, async || Ok(shows("waiting for a token").await?.then_some(())))
            .await?;

        // Another tenant's task starts and finishes meanwhile.
        check_output(&submit(&secure, "other", "exec: { command: ['true'] }", &["--wait"])?, exit::OK, &[])?;
        until("a fetch to fail", TIMEOUT, async || Ok((!shows("has not responded").await?).then_some(())))
            .await?;

        // Each task has only one attempt, so success shows that the failed fetch did not fail any of them.
        drop(outage);
        check_output(&secure.local(&["run", "wait", "default/copy"])?, exit::OK, &["succeeded"])
    });
}

#[test]
fn node_identity_is_lent_to_named_tenants_and_renewed_across_agent_restarts() {
    with_cluster(0, async |cluster| {
        let cloud = Arc::new(Cloud::default());
        let address = cloud.serve().await?;
        let secure = SecureServer::start(cluster).await?;
        let identities = lake_identity(address);
        let policy = [("BERTH_POLICY_IDENTITIES", identities.as_str())];
        let mut node = secure.node_with("a", &policy).await?;
        connect_tenants(&secure, address)?;
        let refused = submit(&secure, "other", COPY_LAKE, &["--wait"])?;
        check_output(&refused, exit::RUN_FAILED, &["no identity `lake` for tenant `other`"])?;
        ensure!(cloud.issued.load(SeqCst) == 0, "a token was fetched for another tenant");

        // The bucket throttles the transfer, which keeps retrying until it uses a key from the restarted
        // agent.
        check_output(&submit(&secure, "default", COPY_LAKE, &[])?, exit::OK, &[])?;
        until("a signed request", TIMEOUT, async || Ok((cloud.used.load(SeqCst) > 0).then_some(()))).await?;
        node.kill_agent()?;
        // A fetch that the old agent started may still be running.
        let old = cloud.issued.load(SeqCst) + 1;
        let _restarted = secure.node_with("a", &policy).await?;
        until("a renewed token", TIMEOUT, async || Ok((cloud.used.load(SeqCst) > old).then_some(()))).await?;
        cloud.is_open.store(true, SeqCst);
        check_output(&secure.local(&["run", "wait", "default/copy"])?, exit::OK, &["succeeded"])
    });
}

#[test]
fn read_grant_opens_only_its_paths_to_its_tenants() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        // Without the sticky bit, any user could replace the granted directories.
        fs::set_permissions(&secure.dir, Permissions::from_mode(0o1777))?;
        let homes = secure.dir.join("homes");
        let ann = homes.join("ann");
        let backup = secure.dir.join("backup");
        let private = secure.dir.join("private");

        // Both directories are private to an arbitrary user. Only `ann` is within the grant for `default`.
        for dir in [&ann, &private] {
            fs::create_dir_all(dir)?;
            fs::write(dir.join("diary"), "dear diary")?;
            chown(dir, Some(4711), Some(4711))?;
            fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        }

        symlink(&private, homes.join("to-private"))?;
        symlink("/etc/shadow", homes.join("to-shadow"))?;

        fs::create_dir(&backup)?;
        fs::set_permissions(&backup, Permissions::from_mode(0o777))?;

        let homes = homes.display();
        let to = backup.display();
        let all = secure.dir.display();
        let grants = format!(
            "[{{ path = '{homes}', tenants = ['default'] }}, {{ path = '{to}', tenants = ['default'] }}, \
             {{ path = '{all}', tenants = ['greedy'] }}, \
             {{ path = '{homes}/to-private', tenants = ['linked'] }}, \
             {{ path = '{homes}/ann/diary', tenants = ['replaceable'] }}]"
        );
        let writable = format!("{all},{to}");
        let policy =
            [("BERTH_POLICY_READ_GRANTS", grants.as_str()), ("BERTH_POLICY_WRITABLE_PATHS", &writable)];
        let _node = secure.node_with("a", &policy).await?;

        let copy = |tenant: &str, from: &str| {
            let task = format!("transfer: {{ from: '{homes}/{from}', to: '{to}/{tenant}/' }}");
            submit(&secure, tenant, &task, &["--wait"])
        };

        for tenant in ["other", "greedy", "linked", "replaceable"] {
            check_output(&secure.local(&["tenant", "apply", tenant])?, exit::OK, &[])?;
        }

        // `other` has no grant. The rest have unsafe ones: a directory that includes the agent's data, a
        // symlink, and a path that its owner could replace.
        check_output(&copy("other", "ann/")?, exit::RUN_FAILED, &["Permission denied"])?;
        check_output(&copy("greedy", "ann/")?, exit::RUN_FAILED, &["would expose"])?;
        check_output(&copy("linked", "to-private/")?, exit::RUN_FAILED, &["is a symlink"])?;
        check_output(&copy("replaceable", "ann/diary")?, exit::RUN_FAILED, &["can replace it"])?;

        // Paths that lead out of the grant do not exist for the transfer, whose exit code 66 means "not
        // found".
        for escape in ["to-private/", "to-shadow", "../private/"] {
            check_output(&copy("default", escape)?, exit::RUN_FAILED, &["exit code 66"])?;
        }

        // The grant applies only to transfers, not to the tenant's own commands.
        let shell = format!("exec: {{ command: [cat, '{homes}/ann/diary'] }}");
        check_output(&submit(&secure, "default", &shell, &["--wait"])?, exit::RUN_FAILED, &[])?;

        check_output(&copy("default", "ann/")?, exit::OK, &[])?;
        ensure!(fs::read_to_string(backup.join("default/diary"))? == "dear diary");
        Ok(())
    });
}

#[test]
fn task_cannot_write_to_the_file_system_that_holds_secrets() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        fs::write(secure.dir.join("value"), "hunter2")?;
        let mut set = secure.command(&secure.socket);
        check_output(
            &set.args(["secret", "set", "key"]).stdin(fs::File::open(secure.dir.join("value"))?).output()?,
            exit::OK,
            &[],
        )?;

        // `key` is a symlink into that file system, so the task tries to create a file next to its target.
        let task = "files: { key: '${secrets.key}' }, \
                    exec: { command: [sh, -c, 'test -s key && ! touch $(readlink key).more'] }";
        check_output(&submit(&secure, "default", task, &["--wait"])?, exit::OK, &[])
    });
}
