//! Tenants and their volumes.

use berth_api::v1::tenants_client::TenantsClient;
use berth_api::v1::{
    self, DeleteVolumeRequest, GetTenantRequest, ListTenantsRequest, ListVolumesRequest, TenantSpec,
    TenantView, VolumeView,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::{PAGE_SIZE_MAX, Pages};
use crate::client::{Client, call, update_mask};
use crate::error::Error;

impl Client {
    /// Creates a tenant, or changes the settings that are set in `tenant` and keeps the others.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the settings are invalid.
    pub async fn apply_tenant(&self, tenant: TenantSpec) -> Result<(), Error> {
        self.apply_tenants(vec![tenant], &[], false).await
    }

    /// Atomically creates or updates tenants. `force` allows limits that are below
    /// current usage, as well as guarantees and resources that the nodes cannot provide.
    /// `paths` is an [update mask](Client#updates).
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the settings are invalid. Also fails if a change requires `force` and it
    /// is not set.
    pub async fn apply_tenants(
        &self,
        tenants: Vec<TenantSpec>,
        paths: &[String],
        force: bool,
    ) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = v1::ApplyTenantsRequest {
            tenants,
            force,
            update_mask: update_mask(paths),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(TenantsClient::apply, request)).await.map(drop)
    }

    /// Deletes a tenant.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant does not exist. Also fails if the tenant still owns objects,
    /// which the error lists.
    pub async fn delete_tenant(&self, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = v1::DeleteTenantRequest { name: name.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(TenantsClient::delete, request)).await.map(drop)
    }

    /// Returns the usage of one tenant, or of all tenants, over the last `days` days.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant does not exist.
    pub async fn tenant_usage(
        &self,
        tenant: Option<String>,
        days: u32,
    ) -> Result<v1::TenantUsageReply, Error> {
        let mut request = v1::TenantUsageRequest {
            tenant: tenant.unwrap_or_default(),
            days,
            stale_ok: self.stale_ok(),
            page_size: PAGE_SIZE_MAX,
            page_token: String::new(),
        };
        let mut usage = self.read(call!(TenantsClient::usage, request)).await?;

        while !usage.next_page_token.is_empty() {
            request.page_token.clone_from(&usage.next_page_token);
            let page = self.read(call!(TenantsClient::usage, request)).await?;
            usage.tenants.extend(page.tenants);
            usage.next_page_token = page.next_page_token;
        }
        Ok(usage)
    }

    /// Lists the steps waiting for placement, grouped by tenant and in queue order.
    pub fn queue(&self, tenant: Option<String>) -> Pages<v1::QueuedStep> {
        Pages::new(self, tenant.unwrap_or_default(), |client, tenant, page_token| async move {
            let request =
                v1::ListQueueRequest { tenant, page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(TenantsClient::list_queue, request)).await?;
            Ok((reply.steps, reply.next_page_token))
        })
    }

    /// Returns a tenant with its limits and usage.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant does not exist.
    pub async fn tenant(&self, name: &str) -> Result<TenantView, Error> {
        let request = GetTenantRequest { name: name.to_owned(), stale_ok: self.stale_ok() };
        let reply = self.read(call!(TenantsClient::get, request)).await?;
        reply.tenant.ok_or(Error::Malformed { what: "the tenant" })
    }

    /// Lists the tenants, sorted by name.
    pub fn tenants(&self) -> Pages<TenantView> {
        Pages::new(self, (), |client, (), page_token| async move {
            let request = ListTenantsRequest { page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(TenantsClient::list, request)).await?;
            Ok((reply.tenants, reply.next_page_token))
        })
    }

    /// Lists the volumes of one tenant, or of all tenants, sorted by name.
    pub async fn volumes(&self, tenant: Option<&str>) -> Result<Vec<VolumeView>, Error> {
        let pages = Pages::new(
            self,
            tenant.unwrap_or_default().to_owned(),
            |client, tenant, page_token| async move {
                let request = ListVolumesRequest {
                    tenant,
                    page_size: PAGE_SIZE_MAX,
                    page_token,
                    stale_ok: client.stale_ok(),
                };
                let reply = client.read(call!(TenantsClient::list_volumes, request)).await?;
                Ok((reply.volumes, reply.next_page_token))
            },
        );
        pages.collect().await
    }

    /// Deletes a volume and its files.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the volume does not exist, or [`Error::Conflict`] if a task is using
    /// it.
    pub async fn delete_volume(&self, tenant: &str, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = DeleteVolumeRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(TenantsClient::delete_volume, request)).await.map(drop)
    }
}
