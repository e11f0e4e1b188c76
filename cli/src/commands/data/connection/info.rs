//! Lists connections, without their credentials.

use std::collections::BTreeMap;
use std::fs;
use std::io;

use berth_client::api::SecretView;
use berth_client::time;
use berth_types::job_spec::CONNECTION_PREFIX;
use serde_json::{Value, json};

use super::Owner;
use crate::failure::Failure;
use crate::output::units;
use crate::session::Session;
use crate::transfer_program::local_dir;

/// The non-secret part of a connection.
#[derive(Default)]
pub(super) struct ConnectionInfo {
    pub(super) name: String,
    /// Non-secret settings, such as `kind` and `endpoint`.
    pub(super) settings: BTreeMap<String, String>,
    /// Time and author of the last change. Only set for a tenant's connections.
    changed: Option<(u64, String)>,
    pub(super) shared: bool,
    /// The reference to its credential.
    pub(super) source: Option<String>,
    /// The ancestor that owns it.
    pub(super) inherited_from: Option<String>,
}

impl ConnectionInfo {
    pub(super) fn row(&self) -> [String; 8] {
        let setting = |name: &str| self.settings.get(name).cloned().unwrap_or_default();
        let (at, by) = self.changed.clone().map(|(at, by)| (units::timestamp(at), by)).unwrap_or_default();
        let shared = match &self.inherited_from {
            Some(owner) => format!("from {owner}"),
            None if self.shared => "yes".to_owned(),
            None => "no".to_owned(),
        };
        let source = self.source.clone().unwrap_or_default();
        [self.name.clone(), setting("kind"), setting("account"), setting("endpoint"), at, by, shared, source]
    }

    pub(super) fn to_json(&self) -> Value {
        let mut value = json!({ "name": self.name, "settings": self.settings });
        if let Some((at, by)) = &self.changed {
            value["changed_ms"] = json!(at);
            value["by"] = json!(by);
            value["shared"] = json!(self.shared);
            value["source"] = json!(self.source);
            value["inherited_from"] = json!(self.inherited_from);
        }
        value
    }
}

/// The local user's connections, sorted by name.
fn list_local() -> Result<Vec<ConnectionInfo>, Failure> {
    let entries = match fs::read_dir(local_dir()?) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let read = |name: String| {
        let text = fs::read_to_string(local_dir()?.join(&name))?;
        // The settings end at the first empty line, which the secret follows.
        let lines = text.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.split_once('='));
        let settings = lines.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Ok(ConnectionInfo { name, settings, ..ConnectionInfo::default() })
    };

    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut connections = names.map(read).collect::<Result<Vec<ConnectionInfo>, Failure>>()?;
    connections.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(connections)
}

/// The owner's connections, sorted by name.
pub(super) async fn list(session: &Session, owner: &Owner) -> Result<Vec<ConnectionInfo>, Failure> {
    if owner.local {
        return list_local();
    }

    let secrets = session.client()?.secrets_with_inherited(&owner.tenant).await?;
    let to_info = |secret: SecretView| {
        let name = secret.name.strip_prefix(CONNECTION_PREFIX)?.to_owned();
        Some(ConnectionInfo {
            name,
            settings: secret.settings,
            changed: Some((time::timestamp_ms(secret.changed_at), secret.by)),
            shared: secret.shared,
            source: Some(secret.source).filter(|source| !source.is_empty()),
            inherited_from: Some(secret.inherited_from).filter(|owner| !owner.is_empty()),
        })
    };
    Ok(secrets.into_iter().filter_map(to_info).collect())
}
