//! Tells admission whether a notification could be sent, by the rules of delivery but without sending it.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::Path;

use berth_state::State;
use berth_types::id::TenantHandle;

use super::channels::{self, Channel, Channels, TenantChannel};
use super::email::RecipientError;
use crate::auth::vault::Vault;

/// A tenant that would send a notification.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender<'a> {
    pub(crate) tenant: &'a str,
    /// The parent of a tenant that is about to be created.
    pub(crate) future_parent: Option<&'a str>,
}

/// The reason why a notification could not be sent.
#[derive(Debug, Clone)]
pub(crate) enum Obstacle {
    /// The channel is missing or invalid.
    Channel(String),
    Recipients(RecipientError),
}

/// Looks up channels for one request. It reads the file and decrypts each channel at most once, because a template
/// can have thousands of tenants.
#[derive(Debug)]
pub(crate) struct Preflight<'a> {
    pub(crate) state: &'a State,
    vault: Option<&'a Vault>,
    path: Option<&'a Path>,
    file: OnceCell<Result<Channels<'a>, channels::Error>>,
    decrypted: BTreeMap<(TenantHandle, String), Result<Channel, String>>,
}

impl<'a> Preflight<'a> {
    /// `path` is that of this server's channels file.
    pub(crate) fn new(state: &'a State, vault: Option<&'a Vault>, path: Option<&'a Path>) -> Preflight<'a> {
        Preflight { state, vault, path, file: OnceCell::new(), decrypted: BTreeMap::new() }
    }

    /// Checks that a channel exists and accepts the recipients `to`. May block on file I/O.
    pub(crate) fn check(&mut self, sender: Sender<'_>, name: &str, to: &[String]) -> Result<(), Obstacle> {
        let channel = self.find(sender, name).map_err(Obstacle::Channel)?;
        channel.check_recipients(to).map_err(Obstacle::Recipients)
    }

    fn find(&mut self, sender: Sender<'_>, name: &str) -> Result<Channel, String> {
        let (state, vault) = (self.state, self.vault);
        let stored = match sender.future_parent {
            Some(parent) => TenantChannel::find_below(state, parent, name),
            None => TenantChannel::find(state, sender.tenant, name),
        };
        if let Some(stored) = stored {
            let entry = self.decrypted.entry((stored.owner, name.to_owned()));
            return entry.or_insert_with(|| stored.decrypt(state, vault)).clone();
        }

        match self.file.get_or_init(|| Channels::read(self.path)) {
            Ok(file) => file.get(name).map_err(|error| error.describe_to(sender.tenant, name)),
            Err(error) => Err(error.describe_to(sender.tenant, name)),
        }
    }
}
