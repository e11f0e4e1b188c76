//! Tenants and their volumes.

use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::{
    self, ApplyTenantRequest, DeleteVolumeRequest, GetTenantRequest, ListTenantsRequest, ListVolumesRequest,
    TenantSpec, TenantView, VolumeView,
};

use crate::client::pagination::Pages;
use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

impl Client {
    /// Adds a tenant, or replaces its weight, limits and channels.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`].
    pub async fn apply_tenant(&self, tenant: TenantSpec) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = ApplyTenantRequest { tenant: Some(tenant), key: key.wire() };
        self.write(key, call!(TenantsClient::apply, request)).await.map(drop)
    }

    /// Adds tenants or replaces all their settings: of all of them, or of none. `force` allows limits below the present
    /// use, and guarantees and resources that the nodes do not have.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`], and a refusal of what needs `force`.
    pub async fn apply_tenants(&self, tenants: Vec<v1::TenantInTree>, force: bool) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = v1::ApplyTenantsRequest { tenants, force, key: key.wire() };
        self.write(key, call!(TenantsClient::apply_all, request)).await.map(drop)
    }

    /// Deletes a tenant.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`], and a refusal that names what the tenant still owns.
    pub async fn delete_tenant(&self, name: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = v1::DeleteTenantRequest { name: name.to_owned(), key: key.wire() };
        self.write(key, call!(TenantsClient::delete, request)).await.map(drop)
    }

    /// What one tenant or all have used in the last days.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn tenant_usage(
        &self,
        tenant: Option<String>,
        days: u32,
    ) -> Result<v1::TenantUsageReply, Error> {
        let request =
            v1::TenantUsageRequest { tenant: tenant.unwrap_or_default(), days, stale_ok: self.stale_ok() };
        self.read(call!(TenantsClient::usage, request)).await
    }

    /// The steps that wait for nodes: tenant by tenant, each in its own order.
    pub fn queue(&self, tenant: Option<String>) -> Pages<v1::QueuedStep> {
        Pages::new(self, tenant.unwrap_or_default(), |client, tenant, page_token| async move {
            let request =
                v1::ListQueueRequest { tenant, page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(TenantsClient::list_queue, request)).await?;
            Ok((reply.steps, reply.next_page_token))
        })
    }

    /// A tenant with its limit and what it uses.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn tenant(&self, name: &str) -> Result<TenantView, Error> {
        let request = GetTenantRequest { name: name.to_owned(), stale_ok: self.stale_ok() };
        let reply = self.read(call!(TenantsClient::get, request)).await?;
        reply.tenant.ok_or(Error::Malformed { what: "the tenant" })
    }

    /// The tenants, ordered by name.
    pub fn tenants(&self) -> Pages<TenantView> {
        Pages::new(self, (), |client, (), page_token| async move {
            let request = ListTenantsRequest { page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(TenantsClient::list, request)).await?;
            Ok((reply.tenants, reply.next_page_token))
        })
    }

    /// The volumes of one tenant, or of all, by name.
    pub async fn volumes(&self, tenant: Option<&str>) -> Result<Vec<VolumeView>, Error> {
        let request =
            ListVolumesRequest { tenant: tenant.unwrap_or_default().to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(TenantsClient::list_volumes, request)).await?.volumes)
    }

    /// Deletes a volume that no task uses, with its files.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`], and [`Error::Conflict`] while a task uses it.
    pub async fn delete_volume(&self, tenant: &str, name: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request =
            DeleteVolumeRequest { tenant: tenant.to_owned(), name: name.to_owned(), key: key.wire() };
        self.write(key, call!(TenantsClient::delete_volume, request)).await.map(drop)
    }
}
