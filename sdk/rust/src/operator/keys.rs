//! Rotates the cluster's CA and the key that encrypts secrets. Every server must be running.

use berth_api::v1::keys_client::KeysClient;
use berth_api::v1::{
    KeysStatusReply, KeysStatusRequest, ReencryptSecretsRequest, RetireAuthoritiesRequest,
    RotateAuthorityRequest, RotateSecretsKeyRequest,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::{Client, call};
use crate::error::{Error, ServerFailure};

impl Client {
    /// Returns the cluster's CAs and the progress of a rotation.
    pub async fn keys_status(&self) -> Result<KeysStatusReply, Error> {
        self.read(call!(KeysClient::status, KeysStatusRequest {})).await
    }

    /// Replaces the CA and returns the new fingerprint. The previous CA stays trusted until
    /// [`Client::retire_authorities`] is called.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a server is not responding. It is safe to try again.
    pub async fn rotate_authority(&self) -> Result<String, Error> {
        let reply = self.send_once(call!(KeysClient::rotate_authority, RotateAuthorityRequest {})).await?;
        Ok(reply.ca_fingerprint)
    }

    /// Stops trusting all previous CAs.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a server is not responding or, without `force`, if a node still depends on
    /// a previous CA.
    pub async fn retire_authorities(&self, force: bool) -> Result<(), Error> {
        let request = RetireAuthoritiesRequest { force };
        self.write(IdempotencyKey::random(), call!(KeysClient::retire_authorities, request)).await.map(drop)
    }

    /// Replaces the key that encrypts secrets, and re-encrypts all of them. Returns the new key's number.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a server is not responding. It is safe to try again.
    pub async fn rotate_secrets_key(&self) -> Result<u64, Error> {
        let rotated =
            self.send_once(call!(KeysClient::rotate_secrets_key, RotateSecretsKeyRequest {})).await?;

        // The key has changed, so the error must not say that nothing was applied.
        match self.reencrypt_secrets().await {
            Ok(()) => Ok(rotated.secrets_key_number),
            Err(error) if error.is_retryable() => {
                let reason =
                    format!("the key has changed, but some secrets may still use the old one: {error}");
                let tried = vec![ServerFailure { endpoint: self.preferred(), reason }];
                Err(Error::OutcomeUnknown { key: None, tried })
            }
            Err(error) => Err(error),
        }
    }

    async fn reencrypt_secrets(&self) -> Result<(), Error> {
        let mut page_token = String::new();
        loop {
            let request = ReencryptSecretsRequest { page_token };
            let page =
                self.write(IdempotencyKey::random(), call!(KeysClient::reencrypt_secrets, request)).await?;
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            page_token = page.next_page_token;
        }
    }
}
