//! The connections that there are, without their keys.

use std::collections::BTreeMap;
use std::fs::{self};
use std::io;

use berth_client::api::SecretView;
use berth_types::job_spec::CONNECTIONS;
use serde_json::{Value, json};

use super::Owner;
use crate::failure::Failure;
use crate::output::units;
use crate::session::Session;
use crate::transfer_program::local_dir;

/// What is known of a connection beside its key.
pub(super) struct Known {
    pub(super) name: String,
    /// Such as `kind` and `endpoint`.
    pub(super) settings: BTreeMap<String, String>,
    /// Of a tenant's connection: when it was changed, and by whom.
    changed: Option<(u64, String)>,
}

impl Known {
    pub(super) fn row(&self) -> [String; 6] {
        let setting = |name: &str| self.settings.get(name).cloned().unwrap_or_default();
        let (at, by) = self.changed.clone().map(|(at, by)| (units::instant(at), by)).unwrap_or_default();
        [self.name.clone(), setting("kind"), setting("account"), setting("endpoint"), at, by]
    }

    pub(super) fn to_json(&self) -> Value {
        let mut value = json!({ "name": self.name, "settings": self.settings });
        if let Some((at, by)) = &self.changed {
            (value["changed_ms"], value["by"]) = (json!(at), json!(by));
        }
        value
    }
}

/// The connections of this user, by name.
fn local() -> Result<Vec<Known>, Failure> {
    let entries = match fs::read_dir(local_dir()?) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let read = |name: String| {
        let text = fs::read_to_string(local_dir()?.join(&name))?;
        let lines = text.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.split_once('='));
        let settings = lines.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Ok(Known { name, settings, changed: None })
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut places = names.map(read).collect::<Result<Vec<Known>, Failure>>()?;
    places.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(places)
}

/// The connections of their owner, by name.
pub(super) async fn all(session: &Session, owner: &Owner) -> Result<Vec<Known>, Failure> {
    if owner.local {
        return local();
    }
    let secrets = session.client()?.secrets(&owner.tenant).await?;
    let place = |secret: SecretView| {
        let name = secret.name.strip_prefix(CONNECTIONS)?.to_owned();
        Some(Known { name, settings: secret.settings, changed: Some((secret.changed_ms, secret.by)) })
    };
    Ok(secrets.into_iter().filter_map(place).collect())
}
