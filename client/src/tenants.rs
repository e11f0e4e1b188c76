//! Reads, adds and changes tenants.

use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::{ApplyTenantRequest, GetTenantRequest, ListTenantsRequest, TenantSpec, TenantView};

use crate::client::{Client, call};
use crate::error::Error;
use crate::key::RequestKey;
use crate::pages::Pages;

impl Client {
    /// Adds a tenant, or replaces its settings.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`].
    pub async fn apply_tenant(&self, tenant: TenantSpec) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = ApplyTenantRequest { tenant: Some(tenant), key: key.wire() };
        self.write(key, call!(TenantsClient::apply, request)).await.map(drop)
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
}
