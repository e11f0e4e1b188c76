//! Node identities: gives tokens of the node's cloud identity to the tasks of the tenants that its policy names.
//!
//! Tasks cannot reach the cloud's metadata service. The agent runs `berth-transfer --fetch-token` outside the
//! sandbox, gives the task the token as a secret file, and replaces that file before the token expires. The
//! list of an attempt's tokens is stored with its secrets, so a restarted agent continues to renew them.
//! A transfer reads the files itself. For other programs, `berth-transfer` passes them on to the cloud's SDKs.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use berth_shim::WORK_DIR;
use berth_shim::launch::secrets::{SecretDir, SecretValues};
use berth_shim::process::Pidfd;
use berth_shim::record::{FileSource, FileSpec, LaunchSpec, Part};
use berth_transfer_spec::connection::{self, Cloud, Settings, uses_node_identity};
use berth_types::assignment::TRANSFER_DIR;
use berth_types::job_spec::CONNECTION_PREFIX;
use berth_types::job_spec::template::Variable;
use serde::{Deserialize, Serialize};

use super::Host;
use crate::executor::{Kind, Launch, Program};
use crate::policy::{Identity, Policy};

/// Interval at which the tokens of running attempts are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for fetching a token. A launcher thread waits for the first one.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum time between two fetches for one identity.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// Time before a failed fetch is repeated.
const FAILURE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time between two fetches. A metadata service returns its cached token until shortly before expiry.
const MAX_FETCH_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// The file in an attempt's secrets directory that lists its [`TokenGrant`]s. Tasks cannot read it.
const GRANTS_FILE: &str = "grants";
/// Holds a program's cloud connections and their tokens. It is outside the working directory, which tasks may archive.
const CONNECTIONS_DIR: &str = "../connections";

/// A token that an attempt holds.
#[derive(Debug, Serialize, Deserialize)]
struct TokenGrant {
    tenant: String,
    identity: String,
    /// The connection's kind.
    kind: String,
    /// The position of the token's file in the launch spec.
    file: usize,
}

/// The result of the last fetch for an identity.
#[derive(Clone)]
struct Cached {
    token: Result<String, String>,
    refresh_at: Instant,
}

/// The node's identities and their current tokens.
pub(super) struct Identities {
    program: Option<PathBuf>,
    by_name: BTreeMap<String, (Identity, Mutex<Option<Cached>>)>,
}

impl std::fmt::Debug for Identities {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.by_name.keys()).finish()
    }
}

impl Identities {
    /// `program` is the `berth-transfer` binary.
    pub(super) fn new(policy: &Policy, program: Option<PathBuf>) -> Identities {
        let entry = |identity: &Identity| (identity.name.clone(), (identity.clone(), Mutex::default()));
        Identities { program, by_name: policy.identities.iter().map(entry).collect() }
    }

    /// Gives a task the credentials of its cloud connections.
    ///
    /// # Errors
    /// Returns the reason if the task cannot use a node identity that it needs.
    pub(super) fn provide(&self, launch: &Launch, spec: &mut LaunchSpec) -> Result<(), String> {
        let Some(dir) = spec.secrets.clone() else { return Ok(()) };
        let values = dir.values().map_err(|error| format!("cannot read the task's secrets: {error}"))?;
        let files_dir = if launch.params.program == Program::Transfer {
            TRANSFER_DIR
        } else {
            self.wrap_command(launch, &values, spec)?;
            CONNECTIONS_DIR
        };
        self.issue_tokens(launch, &dir, values, files_dir, spec)
    }

    /// Starts a program through `berth-transfer` if it has cloud connections.
    fn wrap_command(
        &self,
        launch: &Launch,
        values: &SecretValues,
        spec: &mut LaunchSpec,
    ) -> Result<(), String> {
        let connections = Vec::from_iter(cloud_connections(launch, values));
        // An image may lack the libraries that `berth-transfer` needs.
        let has_image = spec.container().is_some();
        let Some(program) = self.program.as_ref().filter(|_| !has_image && !connections.is_empty()) else {
            // The other connections have their secrets in variables.
            let Some((name, _)) = connections.iter().find(|(_, settings)| uses_node_identity(settings))
            else {
                return Ok(());
            };
            let cause = if has_image { "the task has an image" } else { "berth-transfer is not installed" };
            return Err(format!("cannot use the node identity of connection `{name}`: {cause}"));
        };
        spec.files.extend(connections.iter().map(|(name, _)| FileSpec {
            path: format!("{CONNECTIONS_DIR}/{name}.connection"),
            executable: false,
            source: FileSource::SecretText(vec![Part::Secret(format!("{CONNECTION_PREFIX}{name}"))]),
        }));
        let dir = launch.dir.join(WORK_DIR).join(CONNECTIONS_DIR).display().to_string();
        spec.command.splice(..0, [program.display().to_string(), "--with-connections".to_owned(), dir]);
        if let Some(sandbox) = &mut spec.sandbox {
            sandbox.read_only_paths.push(program.clone());
        }
        Ok(())
    }

    /// Adds a token file in `files_dir` for each connection that uses a node identity. Fails if the policy does not
    /// grant the identity to the tenant, or no token can be fetched.
    fn issue_tokens(
        &self,
        launch: &Launch,
        dir: &SecretDir,
        mut values: SecretValues,
        files_dir: &str,
        spec: &mut LaunchSpec,
    ) -> Result<(), String> {
        let failed = |error: io::Error| format!("cannot store a token of the node's identity: {error}");
        let mut grants = Vec::new();
        let mut tokens = Vec::new();
        for (connection, settings) in
            cloud_connections(launch, &values).filter(|(_, settings)| uses_node_identity(settings))
        {
            let setting = |name| settings.get(name).map(String::as_str);
            let grant = TokenGrant {
                tenant: launch.params.labels.tenant.clone(),
                identity: setting("identity").unwrap_or_default().to_owned(),
                kind: setting("kind").unwrap_or("az").to_owned(),
                file: spec.files.len(),
            };
            // A tenant's secrets cannot have a colon in their names.
            let secret = format!("token:{connection}");
            tokens.push((secret.clone(), self.token(&grant)?));
            spec.files.push(FileSpec {
                path: format!("{files_dir}/{connection}.token"),
                executable: false,
                source: FileSource::SecretText(vec![Part::Secret(secret)]),
            });
            grants.push(grant);
        }
        if grants.is_empty() {
            return Ok(());
        }
        values.0.extend(tokens);
        dir.set_values(&values).map_err(failed)?;
        let grants = serde_json::to_vec(&grants).map_err(|error| failed(error.into()))?;
        dir.write_private(GRANTS_FILE, &grants).map_err(failed)
    }

    /// Returns the current token for a grant. This is the only place that checks who may use an identity.
    fn token(&self, grant: &TokenGrant) -> Result<String, String> {
        let TokenGrant { tenant, identity: name, kind, .. } = grant;
        let Some((identity, cache)) =
            self.by_name.get(name).filter(|(found, _)| found.tenants.includes(tenant))
        else {
            return Err(format!(
                "this node has no identity `{name}` for tenant `{tenant}`; add the tenant to that entry of \
                 `[[policy.identities]]` in the agent's configuration"
            ));
        };
        // Blobs, tables and queues accept the same token.
        let audience = |kind| if matches!(kind, "aztable" | "azqueue") { "az" } else { kind };
        if audience(identity.kind.as_str()) != audience(kind.as_str()) {
            return Err(format!(
                "the node's identity `{name}` is for {}://, not for {kind}://",
                identity.kind
            ));
        }
        // Only the first token is fetched here, so that a slow token service does not hold up the launchers.
        lock(cache).get_or_insert_with(|| self.fetch(identity, None)).token.clone()
    }

    /// Fetches the tokens that are due, for all identities that have been used.
    fn refresh(&self) {
        for (identity, cache) in self.by_name.values() {
            let due = lock(cache).clone().filter(|cached| cached.refresh_at <= Instant::now());
            if let Some(previous) = due {
                let next = self.fetch(identity, previous.token.ok());
                *lock(cache) = Some(next);
            }
        }
    }

    fn fetch(&self, identity: &Identity, previous: Option<String>) -> Cached {
        let name = &identity.name;
        let program =
            self.program.as_deref().ok_or_else(|| io::Error::other("berth-transfer is not installed"));
        let fetched = program.and_then(|program| run_fetch(program, identity)).map_err(|error| {
            tracing::warn!(identity = name, %error, "cannot fetch a token");
            format!("cannot fetch a token for the node's identity `{name}`: {error}")
        });
        let interval = fetched.as_ref().map_or(FAILURE_INTERVAL, |token| {
            (remaining(token) / 2).clamp(MIN_FETCH_INTERVAL, MAX_FETCH_INTERVAL)
        });
        // During an outage of the token service, the previous token serves until it expires.
        let token =
            fetched.or_else(|error| previous.filter(|token| !remaining(token).is_zero()).ok_or(error));
        Cached { token, refresh_at: Instant::now() + interval }
    }

    /// Replaces the outdated tokens of one attempt.
    fn renew(&self, dir: &SecretDir) {
        let Ok(grants) = fs::read(dir.0.join(GRANTS_FILE)) else { return };
        for grant in serde_json::from_slice::<Vec<TokenGrant>>(&grants).unwrap_or_default() {
            // Without a new token, the transfer fails with its own error when the old one expires.
            let Ok(token) = self.token(&grant) else { continue };
            match dir.replace_file(grant.file, token.as_bytes()) {
                // The attempt has not started yet, or has just finished.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(identity = grant.identity, %error, "cannot renew a task's token")
                }
                Ok(()) => {}
            }
        }
    }
}

/// Returns the name and the settings of each connection to a cloud whose credentials a task has asked for. A program
/// asks through the password, which `connections` includes; it may also name just a field such as the user.
fn cloud_connections<'a>(
    launch: &'a Launch,
    values: &'a SecretValues,
) -> impl Iterator<Item = (&'a str, Settings)> {
    let is_requested = move |name: &str| {
        let password =
            Variable::Connection { name: name.to_owned(), field: "password".to_owned() }.delivered_secret();
        launch.params.program == Program::Transfer
            || values.0.iter().any(|(key, _)| Some(key) == password.as_ref())
    };
    let connections = values
        .0
        .iter()
        .filter_map(|(name, text)| Some((name.strip_prefix(CONNECTION_PREFIX)?, connection::parse(text).0)));
    connections.filter(move |(name, settings)| Cloud::of(settings).is_some() && is_requested(name))
}

/// Renews the tokens of all attempts until the executor is dropped.
pub(super) fn renew_tokens(host: &Weak<Host>) {
    while let Some(host) = host.upgrade() {
        host.identities.refresh();
        host.config.secrets.dirs(Kind::Exec).iter().for_each(|dir| host.identities.renew(dir));
        drop(host);
        thread::sleep(CHECK_INTERVAL);
    }
}

fn lock(cache: &Mutex<Option<Cached>>) -> MutexGuard<'_, Option<Cached>> {
    cache.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the time until a token expires.
fn remaining(token: &str) -> Duration {
    let expires_at_ms = serde_json::from_str::<serde_json::Value>(token)
        .ok()
        .and_then(|token| token["expires_at_ms"].as_u64());
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Duration::from_millis(expires_at_ms.unwrap_or_default()).saturating_sub(now)
}

/// Fetches a token, as one line of JSON.
fn run_fetch(program: &Path, identity: &Identity) -> io::Result<String> {
    let mut command = Command::new(program);
    command.arg("--fetch-token").env_remove("BERTH_TASK");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let settings: String =
        identity.connection().iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    // The settings and the token both fit into a pipe's buffer. A failed write shows in the exit status.
    let _ = child.stdin.take().map(|mut stdin| writeln!(stdin, "{settings}"));
    let handle = i32::try_from(child.id()).map_err(io::Error::other).and_then(Pidfd::of_child);
    if !handle.is_ok_and(|handle| handle.exits_within(FETCH_TIMEOUT)) {
        let _ = child.kill();
        let _ = child.wait();
        return Err(io::Error::other(format!("no response within {} s", FETCH_TIMEOUT.as_secs())));
    }
    let output = child.wait_with_output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(io::Error::other(text(&output.stderr)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_an_identity_only_to_its_tenants_and_kind() {
        let identity = Identity {
            name: "lake".into(),
            tenants: crate::policy::Tenants::named(&["acme"]),
            kind: "az".into(),
            settings: BTreeMap::new(),
        };
        let identities = Identities::new(&Policy { identities: vec![identity], ..Policy::default() }, None);
        let error = |tenant: &str, identity: &str, kind: &str| {
            let grant =
                TokenGrant { tenant: tenant.into(), identity: identity.into(), kind: kind.into(), file: 0 };
            identities.token(&grant).unwrap_err()
        };
        assert!(error("other", "lake", "az").contains("no identity `lake` for tenant `other`"));
        assert!(error("acme", "pond", "az").contains("no identity `pond`"));
        assert!(error("acme", "lake", "s3").contains("not for s3://"));
        assert!(error("acme", "lake", "aztable").contains("not installed"), "only the fetch fails");
    }
}
