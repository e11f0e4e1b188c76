//! Runs `berth-transfer --read-secrets`, so that the agent itself never talks to a server that a tenant has chosen.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use berth_egress::{AddressRules, CA_DIR_VARIABLE, CA_FILE_VARIABLE, Proxies};
use berth_transfer_spec::connection;
use berth_transfer_spec::reference::{Answer, Request};
use berth_types::assignment::SECRET_VALUE_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;

use crate::exec::Host;
use crate::exec::identities::TokenError;
use crate::networks;
use crate::policy::Policy;

const TIMEOUT: Duration = Duration::from_secs(60);
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
/// The hosts of a Vault in development mode, which `berth dev` reaches without a grant.
const DEVELOPMENT_STORES: [&str; 2] = ["127.0.0.1:8200", "localhost:8200"];

/// Returns one answer for each of the references, which all name the connection `store` of the tenant `owner`.
pub(super) async fn read(host: &Host, owner: &str, store: &str, references: Vec<String>) -> Vec<Answer> {
    let count = references.len();
    let for_all = |answer: Answer| vec![answer; count];
    let Some(program) = &host.config.transfer_program else {
        return for_all(Answer::Refused("berth-transfer is not installed on this node".to_owned()));
    };

    let settings = connection::parse(store).0;
    let node_token =
        connection::uses_node_identity(&settings).then(|| host.identities.token_for(owner, &settings));
    let node_token = match node_token.transpose() {
        Ok(token) => token,
        Err(TokenError::Temporary(cause)) => return for_all(Answer::Unavailable(cause)),
        Err(TokenError::Permanent(cause)) => return for_all(Answer::Refused(cause)),
    };

    let request = Request { connection: store.to_owned(), node_token, references };
    let called = async { call(program, &request, &address_rules(&host.config.policy, owner)?).await };
    match timeout(TIMEOUT, called).await {
        Ok(Ok(answers)) => answers.into_iter().map(check_value).collect(),
        Ok(Err(error)) => for_all(Answer::Unavailable(format!("cannot run berth-transfer: {error}"))),
        Err(_) => for_all(Answer::Unavailable(format!("no response within {} s", TIMEOUT.as_secs()))),
    }
}

fn address_rules(policy: &Policy, tenant: &str) -> io::Result<AddressRules> {
    let granted = policy.secret_stores.iter().filter(|grant| grant.tenants.includes(tenant));
    let mut listed = Vec::from_iter(granted.map(|grant| grant.value.clone()));
    if policy.workstation.is_some() {
        listed.extend(DEVELOPMENT_STORES.map(str::to_owned));
    }

    let denied_networks = networks::unreachable_networks()?;
    Ok(AddressRules { denied_networks, denied_ports: policy.all_berth_ports(), listed })
}

/// Dropping the future kills the helper.
async fn call(program: &Path, request: &Request, rules: &AddressRules) -> io::Result<Vec<Answer>> {
    let is_inherited =
        |name: &str| Proxies::is_variable(name) || matches!(name, CA_FILE_VARIABLE | CA_DIR_VARIABLE);
    let mut child = Command::new(program)
        .arg("--read-secrets")
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_inherited)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;

    // A failed write shows in the output.
    let mut stdin = child.stdin.take().expect("stdin is a pipe");
    let _ = stdin.write_all(&serde_json::to_vec(&(request, rules))?).await;
    drop(stdin);

    let mut output = Vec::new();
    child.stdout.take().expect("stdout is a pipe").take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
    let status = child.wait().await?;

    // The parser's message could quote a value.
    let answers = serde_json::from_slice::<Vec<Answer>>(&output).ok();
    answers.filter(|answers| answers.len() == request.references.len()).ok_or_else(|| {
        io::Error::other(format!(
            "it ended with {status} and no result; install the same release as the agent"
        ))
    })
}

/// Applies the rule for the values that `berth secret set` stores.
fn check_value(answer: Answer) -> Answer {
    match answer {
        Answer::Value(value)
            if value.is_empty() || value.len() > SECRET_VALUE_BYTES_MAX || value.contains('\0') =>
        {
            Answer::Refused(format!(
                "its value must be 1 to {SECRET_VALUE_BYTES_MAX} bytes, with no NUL bytes"
            ))
        }
        answer => answer,
    }
}
