//! Nodes and node pools.

use std::time::Duration;

use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::v1::pools_client::PoolsClient;
use berth_proto::v1::{
    AdmitNodeRequest, ApplyPoolRequest, DeletePoolRequest, DrainNodeRequest, GetNodeRequest, GetPoolRequest,
    ListNodesRequest, ListPoolsRequest, NodeView, PoolSpec, PoolView, RemoveNodeRequest, UndrainNodeRequest,
};

use crate::client::pagination::Pages;
use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

impl Client {
    /// The node with this name.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn node(&self, name: &str) -> Result<NodeView, Error> {
        let request = GetNodeRequest { name: name.to_owned(), stale_ok: self.stale_ok() };
        let reply = self.read(call!(NodesClient::get, request)).await?;
        reply.node.ok_or(Error::Malformed { what: "the node" })
    }

    /// The nodes, ordered by name.
    pub fn nodes(&self) -> Pages<NodeView> {
        Pages::new(self, (), |client, (), page_token| async move {
            let request = ListNodesRequest { page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(NodesClient::list, request)).await?;
            Ok((reply.nodes, reply.next_page_token))
        })
    }

    /// Stops the placing of new tasks on a node. Without `stop_after`, running tasks may end by themselves.
    /// With it, they are stopped after this time and placed on other nodes.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn drain(&self, name: &str, stop_after: Option<Duration>) -> Result<(), Error> {
        let key = RequestKey::random();
        let stop_after_ms = stop_after.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let request = DrainNodeRequest { name: name.to_owned(), stop_after_ms, key: key.wire() };
        self.write(key, call!(NodesClient::drain, request)).await.map(drop)
    }

    /// Allows new work on a node again.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn undrain(&self, name: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = UndrainNodeRequest { name: name.to_owned(), key: key.wire() };
        self.write(key, call!(NodesClient::undrain, request)).await.map(drop)
    }

    /// Removes a node that is lost or drained and runs no tasks. With `dead`, removes a node whose machine is
    /// known to be dead, and starts its tasks on other nodes at once. The agent of a removed node is refused
    /// until [`Client::admit_node`]. Another machine may take the name.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`], and [`Error::Conflict`] while it is in service or runs
    /// tasks.
    pub async fn remove_node(&self, name: &str, dead: bool) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = RemoveNodeRequest { name: name.to_owned(), key: key.wire(), dead };
        self.write(key, call!(NodesClient::remove, request)).await.map(drop)
    }

    /// Allows the agent of a removed node to register again.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn admit_node(&self, name: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = AdmitNodeRequest { name: name.to_owned(), key: key.wire() };
        self.write(key, call!(NodesClient::admit, request)).await.map(drop)
    }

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
