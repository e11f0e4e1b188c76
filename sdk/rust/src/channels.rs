//! Sets, lists and deletes a tenant's notification channels, which the servers store as secrets.

use berth_api::v1::SecretView;

use crate::access::SecretOptions;
use crate::client::Client;
use crate::error::Error;

/// The prefix of the secrets that define channels.
const PREFIX: &str = "channels/";

/// How a channel is set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChannelOptions {
    /// Lets the tenant's descendants send through the channel, without being able to read it.
    pub shared: bool,
    /// Stops sharing even if jobs of descendants use the channel.
    pub force: bool,
}

impl Client {
    /// Creates or replaces a channel. `definition` is TOML with the keys of one section of a channels file.
    pub async fn set_channel(
        &self,
        tenant: &str,
        name: &str,
        definition: &str,
        options: ChannelOptions,
    ) -> Result<(), Error> {
        let options = SecretOptions { source: None, shared: options.shared, force: options.force };
        self.set_secret_with(tenant, &format!("{PREFIX}{name}"), definition, &options).await
    }

    /// Lists the channels that a tenant has or inherits, or those of all visible tenants if `tenant` is empty. Their
    /// `settings` have only `kind` and `domains`.
    pub async fn channels(&self, tenant: &str) -> Result<Vec<SecretView>, Error> {
        let mut channels = Vec::new();
        for secret in self.secrets_with_inherited(tenant).await? {
            let Some(name) = secret.name.strip_prefix(PREFIX) else { continue };
            channels.push(SecretView { name: name.to_owned(), ..secret });
        }
        Ok(channels)
    }

    /// Deletes a channel. Unless `force` is set, this fails if jobs use it.
    pub async fn delete_channel(&self, tenant: &str, name: &str, force: bool) -> Result<(), Error> {
        self.delete_secret(tenant, &format!("{PREFIX}{name}"), force).await
    }
}
