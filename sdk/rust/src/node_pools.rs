//! Reads and changes pools of nodes.

use berth_proto::v1::pools_client::PoolsClient;
use berth_proto::v1::{
    ApplyPoolRequest, DeletePoolRequest, GetPoolRequest, ListPoolsRequest, PoolSpec, PoolView,
};

use crate::client::{Client, call};
use crate::error::Error;
use crate::key::RequestKey;

impl Client {
    /// Adds a pool, or replaces all its settings.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Conflict`] if a pool with machines would have no provider.
    pub async fn apply_pool(&self, pool: PoolSpec) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = ApplyPoolRequest { pool: Some(pool), key: key.wire() };
        self.write(key, call!(PoolsClient::apply, request)).await.map(drop)
    }

    /// The pool with this name, and its machines.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn pool(&self, name: &str) -> Result<PoolView, Error> {
        let request = GetPoolRequest { name: name.to_owned(), stale_ok: self.stale_ok() };
        let reply = self.read(call!(PoolsClient::get, request)).await?;
        reply.pool.ok_or(Error::Malformed { what: "the pool" })
    }

    /// The pools, ordered by name, without their machines.
    ///
    /// # Errors
    /// Those of every read.
    pub async fn pools(&self) -> Result<Vec<PoolView>, Error> {
        let request = ListPoolsRequest { stale_ok: self.stale_ok() };
        Ok(self.read(call!(PoolsClient::list, request)).await?.pools)
    }

    /// Deletes the settings of a pool. Nodes that name the pool go on.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`], and [`Error::Conflict`] while a machine is not off.
    pub async fn delete_pool(&self, name: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = DeletePoolRequest { name: name.to_owned(), key: key.wire() };
        self.write(key, call!(PoolsClient::delete, request)).await.map(drop)
    }
}
