//! For operators: the feature level of the cluster, and the releases of its servers and agents.

use berth_proto::v1::upgrades_client::UpgradesClient;
use berth_proto::v1::{FinalizeRequest, UpgradeStatusReply, UpgradeStatusRequest};

use crate::client::{Client, call};
use crate::error::Error;
use crate::key::RequestKey;

impl Client {
    /// The feature level of the cluster, and those that its servers and agents know.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatusReply, Error> {
        let request = UpgradeStatusRequest {};
        self.read(call!(UpgradesClient::status, request)).await
    }

    /// Raises the cluster's feature level to the one that all servers know, and returns it. Afterwards no server can go
    /// back to a release that knows less.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Conflict`] while a server is silent, or older than another.
    pub async fn finalize_upgrade(&self) -> Result<u32, Error> {
        // Safe to repeat without a key, because the level only rises.
        let request = FinalizeRequest {};
        Ok(self.write(RequestKey::random(), call!(UpgradesClient::finalize, request)).await?.feature_level)
    }
}
