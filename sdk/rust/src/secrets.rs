//! Secrets of tenants.

use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::{DeleteSecretRequest, ListSecretsRequest, SecretView, SetSecretRequest};

use crate::client::{Client, call};
use crate::error::Error;
use crate::key::RequestKey;

impl Client {
    /// Sets a secret of a tenant. Specs name it with `secret: NAME`; nobody is shown its value.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`].
    pub async fn set_secret(&self, tenant: &str, name: &str, value: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = SetSecretRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            value: value.to_owned(),
            key: key.wire(),
        };
        self.write(key, call!(SecretsClient::set, request)).await.map(drop)
    }

    /// The secrets of a tenant, or all that the caller sees if `tenant` is empty. Without their values.
    pub async fn secrets(&self, tenant: &str) -> Result<Vec<SecretView>, Error> {
        let request = ListSecretsRequest { tenant: tenant.to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(SecretsClient::list, request)).await?.secrets)
    }

    /// Deletes a secret. Tasks that need it no longer start, so without `force` that is refused while jobs use it.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn delete_secret(&self, tenant: &str, name: &str, force: bool) -> Result<(), Error> {
        let key = RequestKey::random();
        let request =
            DeleteSecretRequest { tenant: tenant.to_owned(), name: name.to_owned(), key: key.wire(), force };
        self.write(key, call!(SecretsClient::delete, request)).await.map(drop)
    }
}
