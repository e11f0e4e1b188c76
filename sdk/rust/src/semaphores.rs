//! Semaphores, which limit how many of a tenant's tasks or runs use something at the same time.

use berth_api::v1::semaphores_client::SemaphoresClient;
use berth_api::v1::{DeleteSemaphoreRequest, ListSemaphoresRequest, SemaphoreView, SetSemaphoreRequest};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;

impl Client {
    /// Creates a semaphore, or changes its permits without stopping its holders. A `description` of `None` leaves
    /// the description unchanged.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant does not exist.
    pub async fn set_semaphore(
        &self,
        tenant: &str,
        name: &str,
        permits: u32,
        description: Option<&str>,
    ) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetSemaphoreRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            permits: Some(permits),
            description: description.map(str::to_owned),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(SemaphoresClient::set, request)).await.map(drop)
    }

    /// Lists a tenant's semaphores with their holders, or all visible semaphores if `tenant` is empty.
    pub fn semaphores(&self, tenant: &str) -> Pages<SemaphoreView> {
        Pages::new(self, tenant.to_owned(), |client, tenant, page_token| async move {
            let request =
                ListSemaphoresRequest { tenant, page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(SemaphoresClient::list, request)).await?;
            Ok((reply.semaphores, reply.next_page_token))
        })
    }

    /// Deletes a semaphore.
    ///
    /// # Errors
    /// Fails while a job or an unfinished run uses it, and with [`Error::NotFound`] if it does not exist.
    pub async fn delete_semaphore(&self, tenant: &str, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = DeleteSemaphoreRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(SemaphoresClient::delete, request)).await.map(drop)
    }
}
