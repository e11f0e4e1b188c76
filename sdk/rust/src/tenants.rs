//! Tenants and their volumes.

use std::time::Duration;

use berth_api::v1::tenants_client::TenantsClient;
use berth_api::v1::{
    self, DeleteVolumeRequest, GetTenantRequest, ListTenantsRequest, ListVolumesRequest, TenantSpec,
    TenantView, VolumeView,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::{PAGE_SIZE_MAX, Pages};
use crate::client::{Client, call, update_mask};
use crate::error::Error;

const ERASURE_POLL_INTERVAL: Duration = Duration::from_millis(300);

impl Client {
    /// Creates a tenant, or changes the settings that are set in `tenant` and keeps the others.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the settings are invalid.
    pub async fn apply_tenant(&self, tenant: TenantSpec) -> Result<(), Error> {
        self.apply_tenants(vec![tenant], &[], false).await.map(drop)
    }

    /// Atomically creates or updates tenants. `force` allows limits that are below
    /// current usage, as well as guarantees and resources that the nodes cannot provide.
    /// `paths` is an [update mask](Client#updates). Returns a warning for each job that the limits can never admit.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the settings are invalid. Also fails if a change requires `force` and it
    /// is not set.
    pub async fn apply_tenants(
        &self,
        tenants: Vec<TenantSpec>,
        paths: &[String],
        force: bool,
    ) -> Result<Vec<String>, Error> {
        let key = IdempotencyKey::random();
        let request = v1::ApplyTenantsRequest {
            tenants,
            force,
            update_mask: update_mask(paths),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(TenantsClient::apply, request)).await.map(|reply| reply.warnings)
    }

    /// Deletes a tenant that owns nothing, and starts to erase its past runs and logs. Its name stays reserved.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant does not exist. Also fails if the tenant still owns objects,
    /// which the error lists.
    pub async fn delete_tenant(&self, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = v1::DeleteTenantRequest { name: name.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(TenantsClient::delete, request)).await.map(drop)
    }

    /// Returns what [`Client::erase_tenant`] would delete, and changes nothing.
    ///
    /// # Errors
    /// Fails if the erasure would be refused.
    pub async fn preview_erasure(&self, name: &str, subtree: bool) -> Result<v1::EraseTenantReply, Error> {
        let request = v1::EraseTenantRequest {
            name: name.to_owned(),
            subtree,
            dry_run: true,
            ..v1::EraseTenantRequest::default()
        };
        self.read(call!(TenantsClient::erase, request)).await
    }

    /// Starts to stop a tenant's work and delete its data, and with `subtree` those of its descendants. This
    /// cannot be undone. Pass the `id` of a preview to rule out that the name has passed to another tenant.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), berth_client::Error> {
    /// client.erase_tenant("acme", false, None).await?;
    /// client.wait_for_erasure("acme", |erasure| println!("waiting for {:?}", erasure.pending_nodes)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant does not exist. Also fails if it has another `id`, or if it has
    /// children and `subtree` is false.
    pub async fn erase_tenant(&self, name: &str, subtree: bool, id: Option<&str>) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = v1::EraseTenantRequest {
            name: name.to_owned(),
            subtree,
            dry_run: false,
            id: crate::error::narrowing("id", id)?,
            idempotency_key: key.wire(),
        };
        self.write(key, call!(TenantsClient::erase, request)).await.map(drop)
    }

    /// Returns the progress of erasing the last deleted tenant with this name.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no such tenant was deleted.
    pub async fn erasure(&self, name: &str) -> Result<v1::ErasureView, Error> {
        let request = v1::GetErasureRequest { name: name.to_owned(), stale_ok: self.stale_ok() };
        self.get_erasure(request).await
    }

    /// Waits until every server and node has erased a tenant, and passes the progress to `observe` until then.
    /// That includes hosts that are down, so the wait has no bound.
    ///
    /// # Errors
    /// Fails like [`Client::erasure`]. The wait outlasts an outage, as described for [`Client::reconnecting`].
    pub async fn wait_for_erasure(
        &self,
        name: &str,
        mut observe: impl FnMut(&v1::ErasureView),
    ) -> Result<v1::ErasureView, Error> {
        // A stale read could return the completed erasure of an earlier tenant with this name.
        let request = v1::GetErasureRequest { name: name.to_owned(), stale_ok: false };
        let client = self.reconnecting();
        loop {
            let erasure = client.get_erasure(request.clone()).await?;
            if erasure.state() == v1::ErasureState::Complete {
                return Ok(erasure);
            }

            observe(&erasure);
            tokio::time::sleep(ERASURE_POLL_INTERVAL).await;
        }
    }

    async fn get_erasure(&self, request: v1::GetErasureRequest) -> Result<v1::ErasureView, Error> {
        let reply = self.read(call!(TenantsClient::get_erasure, request)).await?;
        reply.erasure.ok_or(Error::Malformed { what: "the erasure" })
    }

    /// Lists the erasures of all deleted tenants, including the complete ones.
    pub fn erasures(&self) -> Pages<v1::ErasureView> {
        Pages::new(self, (), |client, (), page_token| async move {
            let request =
                v1::ListErasuresRequest { page_size: PAGE_SIZE_MAX, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(TenantsClient::list_erasures, request)).await?;
            Ok((reply.erasures, reply.next_page_token))
        })
    }

    /// Allows a new tenant to take a deleted tenant's name. Returns a warning for the user: node policies, host
    /// paths and external stores go by name, so the new tenant gets whatever they grant.
    ///
    /// # Errors
    /// Fails if the tenant's records have not been deleted yet, or if a node binding, join token or job names it.
    pub async fn release_tenant_name(&self, name: &str) -> Result<String, Error> {
        let key = IdempotencyKey::random();
        let request = v1::ReleaseTenantNameRequest { name: name.to_owned(), idempotency_key: key.wire() };
        let reply = self.write(key, call!(TenantsClient::release_name, request)).await?;
        Ok(reply.warning)
    }

    /// Returns the daily usage of a tenant and its descendants, or of all tenants, including deleted ones. Days are in
    /// UTC, inclusive, and written as `2027-01-31`. The default is the last seven.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant never existed, and [`Error::Invalid`] if the range begins before the
    /// last 100 days.
    pub async fn tenant_usage(
        &self,
        tenant: Option<String>,
        first_day: Option<String>,
        last_day: Option<String>,
    ) -> Result<v1::TenantUsageReply, Error> {
        let mut request = v1::TenantUsageRequest {
            tenant: tenant.unwrap_or_default(),
            first_day: first_day.unwrap_or_default(),
            last_day: last_day.unwrap_or_default(),
            stale_ok: self.stale_ok(),
            page_size: PAGE_SIZE_MAX,
            page_token: String::new(),
        };
        let mut usage = self.read(call!(TenantsClient::usage, request)).await?;

        while !usage.next_page_token.is_empty() {
            request.page_token.clone_from(&usage.next_page_token);
            let page = self.read(call!(TenantsClient::usage, request)).await?;
            usage.rows.extend(page.rows);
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
        let tenant = tenant.unwrap_or_default().to_owned();
        let pages = Pages::new(self, tenant, |client, tenant, page_token| async move {
            let request = ListVolumesRequest {
                tenant,
                page_size: PAGE_SIZE_MAX,
                page_token,
                stale_ok: client.stale_ok(),
            };
            let reply = client.read(call!(TenantsClient::list_volumes, request)).await?;
            Ok((reply.volumes, reply.next_page_token))
        });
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
