//! Node identities: gives tokens of the node's cloud identity to the tasks of the tenants that its policy names.
//!
//! A *node identity* is a cloud identity of the host itself. A tenant uses it through a *connection* (its
//! named settings for a store) that has `auth=node` instead of a secret.
//!
//! Tasks cannot reach the cloud's metadata service. The agent runs `berth-transfer --fetch-token` outside the
//! sandbox, gives the task the token as a secret file, and replaces that file before the token expires. The
//! list of an attempt's tokens is stored with its secrets, so a restarted agent continues to renew them.
//! A transfer reads the files itself. For other programs, `berth-transfer` passes them on to the cloud's SDKs.
//!
//! Each fetch has its own thread, and tasks wait for it before they reach a launcher. A slow token service
//! therefore delays only the tasks that need it.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use berth_shim::WORK_DIR;
use berth_shim::log::masking;
use berth_shim::process::Pidfd;
use berth_shim::progress::{PROGRESS_FILE, Tracker, Update};
use berth_shim::record::{FileSource, FileSpec, LaunchSpec, Part};
use berth_shim::record::{SecretDir, SecretValues};
use berth_transfer_spec::Store;
use berth_transfer_spec::connection::{self, Cloud, Settings, uses_node_identity};
use berth_types::assignment::TRANSFER_DIR;
use berth_types::job_spec::CONNECTION_PREFIX;
use berth_types::job_spec::template::Variable;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Host;
use crate::executor::{Kind, Launch, Program};
use crate::images::TenantLimits;
use crate::policy::{Identity, Policy};
use crate::secrets::{SecretError, uses_secrets};

/// Interval at which the tokens of running attempts are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for fetching a token.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a task waits for a token while fetching it fails temporarily.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3 * 60);
/// Interval at which a waiting task looks for its tokens.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);
/// The number of a tenant's tasks that ask the servers for their connections at once.
const LOOKUPS_MAX: usize = 8;
/// The exit code of `berth-transfer` for a failure that is worth retrying; see sysexits.h(3head).
const EX_UNAVAILABLE: i32 = 69;
/// Minimum time between two fetches for one identity.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// Time before a failed fetch is repeated.
const FAILURE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time between two fetches. A metadata service returns its cached token until shortly before expiry.
const MAX_FETCH_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// The file in an attempt's secrets directory that lists its [`TokenGrant`]s. Tasks cannot read it.
const GRANTS_FILE: &str = "grants";
/// The position of the file in a grant whose token is not written to one.
const UNUSED_FILE: usize = 0;
/// Holds a program's cloud connections and their tokens. It is outside the working directory, which tasks may archive.
const CONNECTIONS_DIR: &str = "../connections";

/// Records that an attempt holds a token of a node identity, with all that is needed to renew the token.
#[derive(Debug, Serialize, Deserialize)]
struct TokenGrant {
    #[serde(rename = "tenant")]
    tenant: String,
    #[serde(rename = "identity")]
    identity: String,
    /// The connection's kind.
    #[serde(rename = "kind")]
    kind: String,
    /// The position of the token's file in the launch spec.
    #[serde(rename = "file")]
    file: usize,
}

impl TokenGrant {
    fn new(tenant: &str, settings: &Settings, file: usize) -> TokenGrant {
        let setting = |name: &str| settings.get(name).map(String::as_str);
        TokenGrant {
            tenant: tenant.to_owned(),
            identity: setting("identity").unwrap_or_default().to_owned(),
            kind: setting("kind").unwrap_or("az").to_owned(),
            file,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot read the task's secrets: {0}")]
    ReadSecrets(#[source] io::Error),
    #[error("cannot use the node identity of connection `{connection}`: {reason}")]
    Unsupported { connection: String, reason: &'static str },
    #[error("cannot get a token for connection `{connection}`: {source}")]
    Token { connection: String, source: TokenError },
    #[error(
        "cannot use a shared connection on this node: it has no sandbox to hide the credential from the task"
    )]
    NoSandbox,
    #[error("cannot store a token of the node's identity: {0}")]
    Store(#[source] io::Error),
}

/// The reason why there is no token. It is cached as text, because most reasons are the output of `berth-transfer`.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum TokenError {
    #[error("{0}")]
    Temporary(String),
    #[error("{0}")]
    Permanent(String),
}

impl From<io::Error> for TokenError {
    fn from(error: io::Error) -> TokenError {
        TokenError::Temporary(error.to_string())
    }
}

/// The results of the fetches for one identity.
#[derive(Default)]
struct Cache {
    /// During an outage of the token service, the last token serves until it expires.
    token: Option<String>,
    /// Set if the last fetch failed.
    error: Option<TokenError>,
    /// `None` until the first fetch has finished.
    refresh_at: Option<Instant>,
    is_fetching: bool,
}

impl Cache {
    /// Returns the cached token if it has not expired, and otherwise the reason why there is none.
    fn current(&self) -> Result<String, TokenError> {
        if let Some(token) = &self.token
            && !remaining(token).is_zero()
        {
            return Ok(token.clone());
        }

        match &self.error {
            Some(error) => Err(error.clone()),
            None => Err(TokenError::Temporary("the token service has not responded".to_owned())),
        }
    }

    /// Records the result of a fetch and schedules the next one. After a success, that is halfway through the
    /// token's remaining lifetime, which leaves time for retries before it expires.
    fn update(&mut self, fetched: Result<String, TokenError>) {
        let interval = match &fetched {
            Ok(token) => (remaining(token) / 2).clamp(MIN_FETCH_INTERVAL, MAX_FETCH_INTERVAL),
            Err(_) => FAILURE_INTERVAL,
        };
        self.refresh_at = Some(Instant::now() + interval);
        self.is_fetching = false;

        self.error = fetched.as_ref().err().cloned();
        if let Ok(token) = fetched {
            self.token = Some(token);
        }
    }
}

/// The node's identities and their current tokens.
pub(super) struct Identities {
    program: Option<PathBuf>,
    by_name: BTreeMap<String, (Identity, Arc<Mutex<Cache>>)>,
    /// Limits each tenant's concurrent requests to the servers in `look_up_grants`.
    lookups: TenantLimits,
}

impl std::fmt::Debug for Identities {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.by_name.keys()).finish()
    }
}

impl Identities {
    /// `program` is the `berth-transfer` binary.
    pub(super) fn new(policy: &Policy, program: Option<PathBuf>) -> Identities {
        let entry = |identity: &Identity| (identity.name.clone(), (identity.clone(), Arc::default()));
        Identities {
            program,
            by_name: policy.identities.iter().map(entry).collect(),
            lookups: TenantLimits::default(),
        }
    }

    /// Gives a task the credentials of its cloud connections.
    ///
    /// # Errors
    /// Fails if the task cannot use a node identity that it needs.
    pub(super) fn provide(&self, launch: &Launch, spec: &mut LaunchSpec) -> Result<(), Error> {
        let Some(dir) = spec.secrets.clone() else { return Ok(()) };
        let values = dir.values().map_err(Error::ReadSecrets)?;
        if values.has_inherited() && spec.sandbox.is_none() {
            return Err(Error::NoSandbox);
        }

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
    ) -> Result<(), Error> {
        let connections = Vec::from_iter(cloud_connections(launch, values));
        if connections.is_empty() {
            return Ok(());
        }

        // An image may lack the libraries that `berth-transfer` needs.
        if spec.container().is_some() {
            return reject_node_identities(&connections, "the task has an image");
        }
        let Some(program) = &self.program else {
            return reject_node_identities(&connections, "berth-transfer is not installed");
        };

        spec.files.extend(connections.iter().map(|(name, _)| FileSpec {
            path: format!("{CONNECTIONS_DIR}/{name}.connection"),
            executable: false,
            source: FileSource::SecretText(vec![Part::Secret(format!("{CONNECTION_PREFIX}{name}"))]),
        }));

        let dir = spec.attempt_dir(&launch.dir).join(WORK_DIR).join(CONNECTIONS_DIR).display().to_string();
        spec.command.splice(..0, [program.display().to_string(), "--with-connections".to_owned(), dir]);
        // A preloader forks tasks from a running Python interpreter, which would bypass the wrapper.
        spec.preloader = None;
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
    ) -> Result<(), Error> {
        let mut grants = Vec::new();
        let mut issued = Vec::new();
        for (connection, settings) in cloud_connections(launch, &values) {
            if !uses_node_identity(&settings) {
                continue;
            }

            let grant = TokenGrant::new(&launch.params.labels.tenant, &settings, spec.files.len());
            let token = self
                .token(&grant)
                .map_err(|source| Error::Token { connection: connection.to_owned(), source })?;
            masking::register_token(dir, &token, grants.len() + 1).map_err(Error::Store)?;

            // The token is delivered as an extra secret. Its name cannot collide with those of the tenant's
            // own secrets, which cannot contain a colon.
            let secret = format!("token:{connection}");
            issued.push((secret.clone(), token));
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

        values.0.extend(issued);
        dir.set_values(&values).map_err(Error::Store)?;
        let grants = serde_json::to_vec(&grants).map_err(|error| Error::Store(error.into()))?;
        dir.write_private(GRANTS_FILE, &grants).map_err(Error::Store)
    }

    /// Returns the current token for a tenant's connection with `auth=node`, for the agent's own use.
    pub(super) fn token_for(&self, tenant: &str, settings: &Settings) -> Result<String, TokenError> {
        self.token(&TokenGrant::new(tenant, settings, UNUSED_FILE))
    }

    /// Returns the current token for a grant, without blocking. This is the only place that checks who may use an identity.
    fn token(&self, grant: &TokenGrant) -> Result<String, TokenError> {
        let TokenGrant { tenant, identity: name, kind, .. } = grant;
        let Some((identity, cache)) =
            self.by_name.get(name).filter(|(found, _)| found.tenants.includes(tenant))
        else {
            return Err(TokenError::Permanent(format!(
                "this node has no identity `{name}` for tenant `{tenant}`; add the tenant to that entry of \
                 `[[policy.identities]]` in the agent's configuration"
            )));
        };

        // Blobs, tables and queues accept the same token.
        let audience = |kind| if matches!(kind, "aztable" | "azqueue") { "az" } else { kind };
        if audience(identity.kind.as_str()) != audience(kind.as_str()) {
            return Err(TokenError::Permanent(format!(
                "the node's identity `{name}` is for {}://, not for {kind}://",
                identity.kind
            )));
        }

        self.fetch_if_due(identity, cache);
        lock(cache).current()
    }

    /// Fetches the tokens that are due, for all identities that have been used.
    fn refresh(&self) {
        for (identity, cache) in self.by_name.values() {
            let is_used = lock(cache).refresh_at.is_some();
            if is_used {
                self.fetch_if_due(identity, cache);
            }
        }
    }

    /// Starts a fetch in the background. An identity has at most one at a time.
    fn fetch_if_due(&self, identity: &Identity, shared: &Arc<Mutex<Cache>>) {
        let mut cache = lock(shared);
        if cache.is_fetching || cache.refresh_at.is_some_and(|at| at > Instant::now()) {
            return;
        }
        let Some(program) = self.program.clone() else {
            cache.update(Err(TokenError::Permanent("berth-transfer is not installed".to_owned())));
            return;
        };

        let identity = identity.clone();
        let shared = Arc::clone(shared);
        let fetch = move || {
            let fetched = run_fetch(&program, &identity);
            if let Err(error) = &fetched {
                tracing::warn!(identity = identity.name.as_str(), %error, "cannot fetch a token");
            }
            lock(&shared).update(fetched);
        };
        match thread::Builder::new().name("exec-token".to_owned()).spawn(fetch) {
            Ok(_) => cache.is_fetching = true,
            Err(error) => cache.update(Err(error.into())),
        }
    }

    /// Returns true if one of the identities that a tenant may use has no valid token.
    fn lacks_token(&self, tenant: &str) -> bool {
        self.by_name
            .values()
            .any(|(identity, cache)| identity.tenants.includes(tenant) && lock(cache).current().is_err())
    }

    /// Replaces the outdated tokens of one attempt.
    fn renew(&self, dir: &SecretDir) {
        let read = fs::read(dir.0.join(GRANTS_FILE)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let grants: Vec<TokenGrant> = match read {
            Ok(grants) => grants,
            // The attempt uses no node identity.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                tracing::warn!(dir = %dir.0.display(), %error, "cannot list a task's tokens to renew them");
                return;
            }
        };

        for grant in &grants {
            // Without a new token, the transfer fails with its own error when the old one expires.
            let Ok(token) = self.token(grant) else { continue };
            let registered = masking::register_token(dir, &token, grants.len());
            match registered.and_then(|()| dir.replace_file(grant.file, token.as_bytes())) {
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

/// Checks the connections of a task that cannot be started through `berth-transfer`, for the given `reason`.
///
/// Fails if one of them uses a node identity. Other connections remain usable, because the task gets their
/// secrets in environment variables.
fn reject_node_identities(connections: &[(&str, Settings)], reason: &'static str) -> Result<(), Error> {
    match connections.iter().find(|(_, settings)| uses_node_identity(settings)) {
        Some((name, _)) => Err(Error::Unsupported { connection: (*name).to_owned(), reason }),
        None => Ok(()),
    }
}

/// Returns the name and the settings of each cloud connection whose credentials a task has asked for.
///
/// A transfer needs the credentials of all its connections. Any other program has asked for them only if the
/// connection's password is among its secrets, as it is for everything in the task's `connections`. Referring
/// to some other field, such as the user name, is not enough.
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

    let connections = values.0.iter().filter_map(|(secret, text)| {
        let name = secret.strip_prefix(CONNECTION_PREFIX)?;
        let settings = connection::parse(text).0;
        Some((name, settings))
    });
    // Only the test of a connection to Key Vault needs its token.
    let is_cloud = |settings: &Settings| {
        Cloud::of(settings).is_some()
            || (launch.params.program == Program::Transfer
                && connection::store_of(settings) == Some(Store::KeyVault))
    };
    connections.filter(move |(name, settings)| is_cloud(settings) && is_requested(name))
}

/// See [`Executor::wait_for_tokens`](crate::executor::Executor::wait_for_tokens).
pub(super) fn wait_for_tokens(host: &Arc<Host>, launch: &Launch) -> Option<BoxFuture<'static, ()>> {
    let params = &launch.params;
    let may_have_connections = params.needs_inputs || uses_secrets(params);
    // Containers cannot use node identities.
    if !may_have_connections
        || params.program.kind() == Kind::Container
        || !host.identities.lacks_token(&params.labels.tenant)
    {
        return None;
    }

    let host = Arc::clone(host);
    let launch = launch.clone();
    Some(Box::pin(async move {
        // After the timeout, the launcher reports why there is no token.
        let _ = timeout(WAIT_TIMEOUT, poll_tokens(&host, &launch)).await;
        let _ = fs::remove_file(launch.dir.join(PROGRESS_FILE));
    }))
}

/// Returns when each of a task's tokens is available or has been refused. Until then, its progress shows the cause.
async fn poll_tokens(host: &Host, launch: &Launch) {
    let mut progress = Tracker::default();
    for grant in look_up_grants(host, launch).await {
        while let Err(TokenError::Temporary(cause)) = host.identities.token(&grant) {
            progress.apply(Update::note(format!(
                "waiting for a token of identity `{}`: {cause}",
                grant.identity
            )));
            progress.save(&launch.dir, false);
            sleep(WAIT_INTERVAL).await;
        }
    }
}

/// Asks the servers which identities a task's connections use. If they refuse, the launcher will report that.
async fn look_up_grants(host: &Host, launch: &Launch) -> Vec<TokenGrant> {
    let _permit =
        host.identities.lookups.acquire_share(&launch.params.labels.tenant, "lookup", LOOKUPS_MAX).await;
    let attempt = launch.attempt;
    let values = loop {
        let secrets = host.config.secrets.clone();
        match tokio::task::spawn_blocking(move || secrets.fetch(attempt)).await {
            Ok(Ok(values)) => break values,
            Ok(Err(SecretError::Unreachable(_))) => sleep(CHECK_INTERVAL).await,
            Ok(Err(_)) | Err(_) => return Vec::new(),
        }
    };

    cloud_connections(launch, &values)
        .filter(|(_, settings)| uses_node_identity(settings))
        .map(|(_, settings)| TokenGrant::new(&launch.params.labels.tenant, &settings, UNUSED_FILE))
        .collect()
}

/// Renews the tokens of all attempts until the executor is dropped.
pub(super) fn renew_tokens(host: &Weak<Host>) {
    while let Some(host) = host.upgrade() {
        host.identities.refresh();
        for dir in &host.config.secrets.dirs(Kind::Exec) {
            host.identities.renew(dir);
        }

        // This thread must not keep the executor alive while it sleeps.
        drop(host);
        thread::sleep(CHECK_INTERVAL);
    }
}

fn lock(cache: &Mutex<Cache>) -> MutexGuard<'_, Cache> {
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
fn run_fetch(program: &Path, identity: &Identity) -> Result<String, TokenError> {
    let mut command = Command::new(program);
    command.arg("--fetch-token").env_remove("BERTH_TASK");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;

    let settings: String =
        identity.connection().iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    // The settings and the token both fit into a pipe's buffer. A failed write shows in the exit status.
    if let Some(mut stdin) = child.stdin.take() {
        let _ = writeln!(stdin, "{settings}");
    }

    let handle = i32::try_from(child.id()).map_err(io::Error::other).and_then(Pidfd::of_child);
    if !handle.is_ok_and(|handle| handle.exits_within(FETCH_TIMEOUT)) {
        let _ = child.kill();
        let _ = child.wait();
        return Err(TokenError::Temporary(format!("no response within {} s", FETCH_TIMEOUT.as_secs())));
    }

    let output = child.wait_with_output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.code() {
        Some(0) => Ok(text(&output.stdout)),
        Some(EX_UNAVAILABLE) | None => Err(TokenError::Temporary(text(&output.stderr))),
        Some(_) => Err(TokenError::Permanent(text(&output.stderr))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_token_serves_until_it_expires() {
        let mut cache = Cache::default();
        assert!(matches!(cache.current(), Err(TokenError::Temporary(_))));

        for (expires_at_ms, is_valid) in [(u64::MAX, true), (1, false)] {
            cache.update(Ok(serde_json::json!({ "expires_at_ms": expires_at_ms }).to_string()));
            cache.update(Err(TokenError::Temporary("down".to_owned())));
            assert_eq!(cache.current().is_ok(), is_valid);
        }
    }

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
            identities.token(&grant).unwrap_err().to_string()
        };
        assert!(error("other", "lake", "az").contains("no identity `lake` for tenant `other`"));
        assert!(error("acme", "pond", "az").contains("no identity `pond`"));
        assert!(error("acme", "lake", "s3").contains("not for s3://"));
        assert!(error("acme", "lake", "aztable").contains("not installed"), "only the fetch fails");
    }
}
