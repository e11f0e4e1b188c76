//! Lists and removes volumes.

use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::{DeleteVolumeRequest, ListVolumesRequest, VolumeView};

use crate::client::{Client, call};
use crate::error::Error;
use crate::key::RequestKey;

impl Client {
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
