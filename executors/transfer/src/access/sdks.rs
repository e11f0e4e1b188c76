//! Offers a task's cloud connections to the vendors' SDKs, in the places where those look for credentials
//! (`docs/design/sandbox.md#tokens-for-cloud-sdks`).
//!
//! Keys become environment variables. Tokens expire, so another process serves them on the loopback interface, in the
//! protocols of AWS container credentials, Azure App Service managed identities and the Compute Engine metadata server.
//! That interface may be the host's, so every URL starts with a random path.
//!
//! The agent starts such a task through `berth-transfer`, which calls `exec`. That function starts the token
//! server if one is needed, sets the variables, and replaces itself with the task's program. The server, in
//! `serve`, exits once the task's other processes are gone.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{self, Command, Stdio};
use std::{env, fs};

use berth_mask::Matcher;
use berth_transfer_spec::connection::{Auth, Cloud};
use http::StatusCode;
use jiff::Timestamp;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::SigSet;
use nix::unistd::{Pid, getpid, getppid, getsid};
use object_store::signer::Url;
use serde_json::{Value, json};

use super::credential::{Token, TokenSecret, access_key};
use super::{Access, providers};
use crate::error::Error;
use crate::spec::Connection;

/// Makes `berth-transfer` call [`serve`].
pub const SERVE_FLAG: &str = "--serve-tokens";
/// Passes the random path to the server. A command line is visible to other users.
const PATH_VARIABLE: &str = "BERTH_TOKEN_PATH";
const REQUEST_BYTES_MAX: usize = 8 << 10;
/// Passes the PID of the task's main process to the server.
const MAIN_VARIABLE: &str = "BERTH_TOKEN_CLIENT";
/// The URL that lists the tokens served so far or, with `?in=PATH`, says whether a file contains one. The node does not
/// know these tokens, so the Python runtime keeps them out of results.
const ISSUED_VARIABLE: &str = "BERTH_ISSUED_TOKENS_URL";
/// Beyond this many tokens, the oldest are forgotten.
const ISSUED_MAX: usize = 256;
/// Beyond this many incomplete requests, the oldest is dropped.
const PENDING_MAX: usize = 128;
const EXIT_CHECK_INTERVAL_MS: u16 = 200;

/// A connection to one of the clouds.
struct Account {
    name: String,
    auth: Auth,
    connection: Connection,
}

/// Replaces this process with `command`, whose SDKs then find the connections in `dir`.
///
/// # Errors
/// Returns an error if a connection is invalid, or the command cannot be executed.
pub fn exec(dir: &Path, command: &[OsString]) -> Result<Infallible, Error> {
    let (program, arguments) = command.split_first().ok_or_else(|| Error::invalid("the command is empty"))?;
    let accounts = read_accounts(dir)?;
    let has_tokens = accounts.values().any(Account::has_tokens);
    let server = has_tokens.then(|| start_server(dir)).transpose();
    let server = server.map_err(|error| Error::from_disk("start the server of the task's tokens", &error))?;

    let mut command = Command::new(program);
    for (cloud, account) in &accounts {
        let variables = account.variables(*cloud, server.as_deref().unwrap_or_default())?;
        command.envs(variables.into_iter().filter(|(name, _)| env::var_os(name).is_none()));
    }
    if let Some(server) = server {
        command.env(ISSUED_VARIABLE, format!("http://{server}/issued"));
    }

    // Requests for tokens must not go to a proxy.
    if has_tokens && ["http_proxy", "HTTP_PROXY"].iter().any(|name| env::var_os(name).is_some()) {
        let own = env::var("no_proxy").or_else(|_| env::var("NO_PROXY")).unwrap_or_default();
        command.envs(["no_proxy", "NO_PROXY"].map(|name| (name, format!("127.0.0.1,{own}"))));
    }

    let error = command.args(arguments).exec();
    let message = format!("cannot run `{}`: {error}", program.display());
    if let Some(output) = env::var_os("BERTH_OUTPUT") {
        // The agent then reports `start_failed`, instead of an exit code that the program could have returned.
        if let Err(error) = fs::write(output, format!("berth-not-started={message}")) {
            let _ = writeln!(io::stderr(), "berth: cannot report that the task did not start: {error}");
        }
    }
    Err(Error::invalid(message))
}

/// Returns the connection of each cloud for which the task has exactly one, and no credentials of its own.
fn read_accounts(dir: &Path) -> Result<BTreeMap<Cloud, Account>, Error> {
    let mut by_cloud: BTreeMap<Cloud, Vec<Account>> = BTreeMap::new();
    let unlisted = |error: io::Error| Error::from_disk("list the connections", &error);
    for entry in fs::read_dir(dir).map_err(unlisted)? {
        let file = entry.map_err(unlisted)?.file_name();
        let Some(name) = file.to_str().and_then(|file| file.strip_suffix(".connection")) else { continue };

        let connection = Connection::read_any(dir, name)?;
        let Some((cloud, store)) = Cloud::of(connection.settings()) else { continue };
        let auth = Auth::of(store, connection.settings()).map_err(Error::invalid)?;
        let account = Account { name: name.to_owned(), auth, connection };

        if account.has_tokens() {
            // Called only for its checks. It rejects providers that would take credentials from the host,
            // bypassing the node's policy.
            Access::new(store, &account.connection)?;
        }
        by_cloud.entry(cloud).or_default().push(account);
    }

    by_cloud.retain(|cloud, _| env::var_os(own_credentials_variable(*cloud)).is_none());
    unambiguous_accounts(by_cloud)
}

/// Keeps the clouds that have exactly one connection, and tells the user about the others.
fn unambiguous_accounts(by_cloud: BTreeMap<Cloud, Vec<Account>>) -> Result<BTreeMap<Cloud, Account>, Error> {
    let mut accounts = BTreeMap::new();
    for (cloud, mut found) in by_cloud {
        found.sort_by(|one, other| one.name.cmp(&other.name));
        if let [first, second, ..] = found.as_slice() {
            let problem =
                format!("the connections `{}` and `{}` are for the same cloud", first.name, second.name);
            // A node identity is available only through the SDK. Other connections also have variables of their own.
            if found.iter().any(|account| account.auth == Auth::Node) {
                return Err(Error::invalid(format!(
                    "cannot use a node identity: {problem}; use one per task"
                )));
            }
            let _ = writeln!(io::stderr(), "berth: {problem}, so its SDK uses neither by default");
        } else {
            accounts.extend(found.pop().map(|account| (cloud, account)));
        }
    }
    Ok(accounts)
}

/// Returns the variable through which a task gives an SDK other credentials.
fn own_credentials_variable(cloud: Cloud) -> &'static str {
    match cloud {
        Cloud::Aws => "AWS_ACCESS_KEY_ID",
        Cloud::Azure => "AZURE_CLIENT_SECRET",
        Cloud::Google => "GOOGLE_APPLICATION_CREDENTIALS",
    }
}

impl Account {
    fn has_tokens(&self) -> bool {
        self.auth == Auth::Node || self.auth.is_renewable()
    }

    /// Returns the variables that the cloud's SDKs read. `server` is `HOST:PORT/PATH`.
    fn variables(&self, cloud: Cloud, server: &str) -> Result<Vec<(&'static str, String)>, Error> {
        let setting = |variable, name| Some((variable, self.connection.get(name)?.to_owned()));
        let secret = self.connection.secret.clone();
        let mut variables: Vec<_> = match cloud {
            Cloud::Aws => vec![
                setting("AWS_ENDPOINT_URL_S3", "endpoint"),
                setting("AWS_REGION", "region"),
                setting("AWS_DEFAULT_REGION", "region"),
            ],
            Cloud::Azure => vec![
                setting("AZURE_STORAGE_ACCOUNT", "account"),
                setting("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ],
            Cloud::Google => {
                let key: Value = serde_json::from_str(&secret).unwrap_or_default();
                vec![key["project_id"].as_str().map(|project| ("GOOGLE_CLOUD_PROJECT", project.to_owned()))]
            }
        };

        let credentials = match cloud {
            _ if self.auth == Auth::Anonymous => Vec::new(),
            Cloud::Aws if self.has_tokens() => {
                vec![("AWS_CONTAINER_CREDENTIALS_FULL_URI", format!("http://{server}/aws"))]
            }
            Cloud::Aws => {
                let key = access_key(self.auth, &self.connection)?;
                variables.push(key.token.map(|token| ("AWS_SESSION_TOKEN", token)));
                vec![("AWS_ACCESS_KEY_ID", key.key_id), ("AWS_SECRET_ACCESS_KEY", key.secret_key)]
            }
            // The SDKs insist on `IDENTITY_HEADER`, but the server ignores its value. The random path in the
            // URL is what authenticates a request.
            Cloud::Azure if self.has_tokens() => {
                vec![
                    ("IDENTITY_ENDPOINT", format!("http://{server}/azure")),
                    ("IDENTITY_HEADER", "berth".to_owned()),
                ]
            }
            Cloud::Azure if secret.contains("sig=") => vec![("AZURE_STORAGE_SAS_TOKEN", secret)],
            Cloud::Azure => {
                vec![("AZURE_STORAGE_KEY", secret.clone()), ("AZURE_STORAGE_ACCOUNT_KEY", secret)]
            }
            Cloud::Google => {
                ["GCE_METADATA_HOST", "GCE_METADATA_IP"].map(|name| (name, format!("{server}/google"))).into()
            }
        };
        Ok(variables.into_iter().flatten().chain(credentials).collect())
    }
}

/// Starts the process that calls [`serve`], and returns its `HOST:PORT/PATH`.
fn start_server(dir: &Path) -> io::Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let random = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
    let random = random.map_err(|_| io::Error::other("cannot obtain random bytes"))?;
    let path = format!("{:032x}", u128::from_le_bytes(random.expose()));

    let mut server = server_command(dir)?;
    server.env(PATH_VARIABLE, &path).env(MAIN_VARIABLE, process::id().to_string());
    let status =
        server.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::null()).status()?;
    if !status.success() {
        return Err(io::Error::other(status.to_string()));
    }
    Ok(format!("{address}/{path}"))
}

fn server_command(dir: &Path) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.arg(SERVE_FLAG).arg(dir);
    Ok(command)
}

/// Answers requests for tokens on the listener that is stdin, until the task's other processes have exited.
///
/// # Errors
/// Returns an error if a connection is invalid, or stdin is not a listener.
pub fn serve(dir: &Path) -> Result<(), Error> {
    // Block signals, because a task that is being stopped still needs its credentials to clean up.
    let _ = SigSet::all().thread_block();

    let failed = |error| Error::from_disk("serve the task's tokens", &error);
    let main = env::var(MAIN_VARIABLE).map_err(Error::invalid)?;
    let main = Pid::from_raw(main.parse().map_err(Error::invalid)?);
    if getppid() == main {
        // This process is a child of the task's program, which would hang if it waited for all of its
        // children. So start the real server as a grandchild, which inherits the listener, and exit.
        return server_command(dir).and_then(|mut server| server.spawn()).map(drop).map_err(failed);
    }

    let accounts = read_accounts(dir)?;
    let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned().map_err(failed)?);
    listener.set_nonblocking(true).map_err(failed)?;

    // Compare hashes of the secret path, because `blake3::Hash` has a constant-time equality check.
    let expected = blake3::hash(env::var(PATH_VARIABLE).map_err(Error::invalid)?.as_bytes());
    let mut issued = VecDeque::new();
    let answer = |url: Url| {
        let segments: Vec<&str> = url.path().split('/').filter(|segment| !segment.is_empty()).collect();
        match segments.split_first() {
            Some((secret, route)) if blake3::hash(secret.as_bytes()) == expected => {
                respond(&accounts, &mut issued, route, &url)
            }
            Some(_) | None => (StatusCode::FORBIDDEN, Value::Null),
        }
    };

    answer_requests(&listener, main, answer);
    Ok(())
}

/// Accepts connections and replies to one request on each, for as long as the task runs.
fn answer_requests(listener: &TcpListener, main: Pid, mut answer: impl FnMut(Url) -> (StatusCode, Value)) {
    let mut pending: VecDeque<Request> = VecDeque::new();
    while is_task_running(main) {
        let sockets = pending.iter().map(|request| request.stream.as_fd()).chain([listener.as_fd()]);
        let mut sockets: Vec<_> = sockets.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        // This only waits. Every socket is tried below, whatever the result.
        let _ = poll(&mut sockets, EXIT_CHECK_INTERVAL_MS);

        if let Ok((stream, _)) = listener.accept()
            && stream.set_nonblocking(true).is_ok()
        {
            pending.push_back(Request { stream, head: Vec::new() });
        }

        pending.retain_mut(|request| match request.read_url() {
            Ok(url) => {
                let (status, body) = answer(url);
                // A client that has gone away repeats its request.
                let _ = request.reply(status, &body);
                false
            }
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        });
        if pending.len() > PENDING_MAX {
            pending.pop_front();
        }
    }
}

/// Returns whether the task's main process, or another process of the server's session, still exists.
///
/// The server must exit by itself once they are gone. It is one of the task's processes, so a stop would
/// otherwise wait for it until the grace period ends.
fn is_task_running(main: Pid) -> bool {
    if getsid(Some(main)).is_ok() {
        return true;
    }

    // Ignore this server and its parent. The server was orphaned, so its parent is the process that
    // supervises the task (its init or its shim), not a part of the task.
    let own = [getpid(), getppid()];
    let session = getsid(None);
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw))
        .any(|pid| !own.contains(&pid) && getsid(Some(pid)) == session)
}

/// A connection whose request has not been answered yet.
struct Request {
    stream: TcpStream,
    head: Vec<u8>,
}

impl Request {
    /// Reads the head of the request. Fails with `WouldBlock` while it is incomplete.
    fn read_url(&mut self) -> io::Result<Url> {
        let mut buffer = [0; REQUEST_BYTES_MAX];
        let length = self.stream.read(&mut buffer)?;
        self.head.extend(&buffer[..length]);
        if length == 0 || self.head.len() > REQUEST_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&self.head).map_err(io::Error::other)?.is_partial() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Url::parse(&format!("http://localhost{}", request.path.unwrap_or_default())).map_err(io::Error::other)
    }

    fn reply(&mut self, status: StatusCode, body: &Value) -> io::Result<()> {
        let (kind, body) = match body.as_str() {
            Some(text) => ("text/plain", text.to_owned()),
            None => ("application/json", body.to_string()),
        };
        let head = format!("HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n", body.len());

        // A blocking write does not let a stranger stall the server: without the secret path, the reply is
        // short enough to fit in the socket's buffer.
        self.stream.set_nonblocking(false)?;
        self.stream
            .write_all(format!("{head}Metadata-Flavor: Google\r\nConnection: close\r\n\r\n{body}").as_bytes())
    }
}

/// Answers an authenticated request, and adds the secrets in the answer to `issued`.
fn respond(
    accounts: &BTreeMap<Cloud, Account>,
    issued: &mut VecDeque<Value>,
    route: &[&str],
    url: &Url,
) -> (StatusCode, Value) {
    let error =
        |status, message: &str| (status, json!({ "error": "invalid_request", "error_description": message }));
    let resource = url.query_pairs().find(|(name, _)| name == "resource").unwrap_or_default().1;
    let cloud = match route {
        ["issued"] => {
            let Some((_, path)) = url.query_pairs().find(|(name, _)| name == "in") else {
                return (StatusCode::OK, issued.iter().cloned().collect());
            };

            let matcher = Matcher::new(issued.iter().filter_map(Value::as_str));
            return match fs::File::open(&*path).and_then(|file| matcher.find_in_file(file)) {
                Ok(line) => (StatusCode::OK, line.is_some().into()),
                Err(failure) => error(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
            };
        }
        ["aws"] => Cloud::Aws,
        ["azure"] if resource.starts_with("https://storage.azure.com") || resource.contains(".core.") => {
            Cloud::Azure
        }
        ["azure"] => {
            return error(StatusCode::BAD_REQUEST, "a connection's tokens are valid only for Azure Storage");
        }
        ["google", .., "service-accounts", _, "token"] => Cloud::Google,
        ["google", .., "service-accounts", _] => {
            return (StatusCode::OK, json!({ "email": "default", "scopes": [] }));
        }
        // Clients ask for the root to detect the server.
        ["google"] => return (StatusCode::OK, "computeMetadata/".into()),
        _ => return error(StatusCode::NOT_FOUND, "this server has only tokens"),
    };

    let Some(account) = accounts.get(&cloud) else {
        return error(StatusCode::NOT_FOUND, "the task has no connection to this cloud");
    };
    let token = match providers::fetch(account.auth, &account.connection) {
        Ok(token) => token,
        Err(failure) => return error(StatusCode::SERVICE_UNAVAILABLE, &failure.message),
    };

    let body = token_body(token, &resource);
    for secret in ["SecretAccessKey", "Token", "access_token"].map(|key| &body[key]) {
        if secret.is_string() && !issued.contains(secret) {
            issued.push_front(secret.clone());
        }
    }
    issued.truncate(ISSUED_MAX);
    (StatusCode::OK, body)
}

/// Returns a token in the form that its cloud's SDKs expect.
fn token_body(token: Token, resource: &str) -> Value {
    let Token { secret, expires_at_ms } = token;
    let expiry = Timestamp::from_second(expires_at_ms / 1000).unwrap_or_default();

    match secret {
        TokenSecret::Aws { access_key_id, secret_access_key, session_token } => json!({
            "AccessKeyId": access_key_id,
            "SecretAccessKey": secret_access_key,
            "Token": session_token,
            "Expiration": expiry.to_string(),
        }),
        TokenSecret::Bearer { bearer } => json!({
            "access_token": bearer,
            "token_type": "Bearer",
            "resource": resource,
            "expires_on": expiry.as_second().to_string(),
            "expires_in": expiry.duration_since(Timestamp::now()).as_secs(),
        }),
    }
}
