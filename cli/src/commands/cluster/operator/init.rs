//! `berth operator init`

use std::path::PathBuf;

use berth_client::api::Role;
use berth_client::generate_token_for;
use berth_durable::{create_private_dir, write_private_file};
use berth_proto::bearer;
use berth_tls::ServersSecret;
use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// In the order of writing, so that scripts can take the last for a sign that all exist.
const FILES: [&str; 3] = ["agent.token", "operator.token", "server.pem"];

/// Writes server.pem, agent.token and operator.token. It needs no cluster, and changes nothing if they exist.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// Directory for the files, which is created if necessary
    dir: PathBuf,
}

impl Init {
    pub(super) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let mut existing = Vec::new();
        for name in FILES {
            if berth_durable::exists(self.dir.join(name))? {
                existing.push(name);
            }
        }

        let dir = self.dir.display();
        let is_new = existing.is_empty();
        if is_new {
            self.write_files()?;
        } else if existing.len() < FILES.len() {
            let message = format!("cannot generate the secrets: {dir} has only {}", existing.join(" and "));
            return Err(Failure::new(Exit::QuotaOrConflict, None, message).help("pass an empty directory"));
        }

        let verb = if is_new { "wrote" } else { "kept" };
        let text = || format!("{verb} {} in {dir}\n", FILES.join(", "));
        session.output.data(text, || json!({ "created": is_new, "files": FILES }))
    }

    fn write_files(&self) -> Result<(), Failure> {
        let failed = |error| Failure::other(format!("cannot generate the servers' secret: {error}"));
        let pem = ServersSecret::generate().map_err(failed)?;
        let pin = ServersSecret::parse(pem.as_bytes()).map_err(failed)?.fingerprint().to_string();
        let token = |role| bearer::with_fingerprint(&generate_token_for(role).0, &pin) + "\n";

        create_private_dir(&self.dir).map_err(|error| Failure::cannot_write(&self.dir, &error))?;
        for (name, text) in FILES.into_iter().zip([token(Role::Node), token(Role::Operator), pem]) {
            let path = self.dir.join(name);
            write_private_file(&path, text.as_bytes())
                .map_err(|error| Failure::cannot_write(&path, &error))?;
        }
        Ok(())
    }
}
