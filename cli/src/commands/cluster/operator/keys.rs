//! `berth operator keys status | rotate-ca | retire-ca | rotate-secrets-key`

use berth_client::Client;
use berth_client::api::KeysStatusReply;
use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::key_values;
use crate::session::Session;

const SAVE_KEYS: &str =
    "save a new copy of one server's `keys` directory; older copies cannot restore newer backups";

#[derive(Debug, Subcommand)]
pub(crate) enum Keys {
    /// Show the cluster's CAs, and the nodes that still depend on a previous one
    Status,
    /// Replace the CA; servers and agents get new certificates, and the previous CA stays trusted until it is
    /// retired
    RotateCa,
    /// Stop trusting the previous CAs
    RetireCa {
        /// Proceed even if nodes would be locked out
        #[arg(long)]
        force: bool,
    },
    /// Replace the key that encrypts secrets, and re-encrypt all of them
    RotateSecretsKey,
}

impl Keys {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        match self {
            Keys::Status => {
                let status = client.keys_status().await?;
                session.output.data(|| show(&status), || json::render(&status))
            }
            Keys::RotateCa => {
                let fingerprint = client.rotate_authority().await?;

                session.output.info(
                    "once `berth operator keys status` lists no nodes, run `berth operator keys retire-ca`",
                );
                session.output.info(
                    "tokens and --ca-fingerprint values that are more than four rotations old no longer work; \
                     create new tokens on a server's host, through its socket",
                );
                session.output.info(SAVE_KEYS);
                session.output.data(
                    || format!("the new CA is {fingerprint}\n"),
                    || json!({ "ca_fingerprint": fingerprint }),
                )
            }
            Keys::RetireCa { force } => {
                client.retire_authorities(force).await?;
                let text = || "the previous CAs are retired\n".to_owned();
                session.output.data(text, || json!({ "retired": true }))
            }
            Keys::RotateSecretsKey => {
                let number = client.rotate_secrets_key().await?;
                session.output.info(SAVE_KEYS);
                let text = format!("all secrets are encrypted with key {number}\n");
                session.output.data(|| text, || json!({ "secrets_key_number": number }))
            }
        }
    }
}

fn show(status: &KeysStatusReply) -> String {
    key_values([
        ("CA", status.ca_fingerprint.clone()),
        ("previous CAs", status.previous_ca_fingerprints.join(", ")),
        ("nodes with a previous CA", status.nodes_with_previous_ca.join(", ")),
        ("joined but not registered", status.unregistered_nodes.join(", ")),
        ("secrets key", status.secrets_key_number.to_string()),
    ])
}
