//! Nodes and node pools.

use std::time::Duration;

use berth_api::time;
use berth_api::v1::nodes_client::NodesClient;
use berth_api::v1::pools_client::PoolsClient;
use berth_api::v1::{
    AdmitNodeRequest, ApplyPoolRequest, BindNodeRequest, DeletePoolRequest, DrainNodeRequest, GetNodeRequest,
    GetPoolRequest, ListNodesRequest, ListPoolsRequest, NodeBinding, NodeView, PoolSpec, PoolView,
    RemoveNodeRequest, RevokeNodeRequest, UndrainNodeRequest,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::{PAGE_SIZE_MAX, Pages};
use crate::client::{Client, call, update_mask};
use crate::error::Error;

impl Client {
    /// Returns a node.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node does not exist.
    pub async fn node(&self, name: &str) -> Result<NodeView, Error> {
        let request = GetNodeRequest { name: name.to_owned(), stale_ok: self.stale_ok() };
        let reply = self.read(call!(NodesClient::get, request)).await?;
        reply.node.ok_or(Error::Malformed { what: "the node" })
    }

    /// Lists the nodes, sorted by name.
    pub fn nodes(&self) -> Pages<NodeView> {
        Pages::new(self, (), |client, (), page_token| async move {
            let request = ListNodesRequest { page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(NodesClient::list, request)).await?;
            Ok((reply.nodes, reply.next_page_token))
        })
    }

    /// Stops placing tasks on a node, and leaves its tasks and service instances running.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node does not exist.
    pub async fn cordon(&self, name: &str) -> Result<(), Error> {
        self.send_drain(name, None, DrainNodeRequest { cordon: true, ..Default::default() }).await
    }

    /// Stops placing tasks on a node and migrates its service instances. Running tasks are allowed to finish,
    /// unless `stop_after` is set. In that case, they are stopped after that time and rescheduled.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node does not exist.
    pub async fn drain(&self, name: &str, stop_after: Option<Duration>) -> Result<(), Error> {
        self.send_drain(name, stop_after, DrainNodeRequest::default()).await
    }

    /// Like [`Client::drain`], but kills the tasks that are still running after `kill_after`, without their
    /// grace period.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node does not exist.
    pub async fn force_drain(&self, name: &str, kill_after: Duration) -> Result<(), Error> {
        self.send_drain(name, Some(kill_after), DrainNodeRequest { force: true, ..Default::default() }).await
    }

    async fn send_drain(
        &self,
        name: &str,
        after: Option<Duration>,
        options: DrainNodeRequest,
    ) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let stop_after = after.map(time::from_std);
        let request =
            DrainNodeRequest { name: name.to_owned(), stop_after, idempotency_key: key.wire(), ..options };
        self.write(key, call!(NodesClient::drain, request)).await.map(drop)
    }

    /// Makes a drained node schedulable again.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node does not exist.
    pub async fn undrain(&self, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = UndrainNodeRequest { name: name.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(NodesClient::undrain, request)).await.map(drop)
    }

    /// Removes a lost or drained node that has no running tasks. With `dead`, removes a node whose host is
    /// known to be dead and reschedules its tasks immediately. The node's certificate is revoked until
    /// [`Client::admit_node`] is called, but another host can reuse the name.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node does not exist, or [`Error::Conflict`] if it is in service or
    /// has running tasks.
    pub async fn remove_node(&self, name: &str, dead: bool) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = RemoveNodeRequest { name: name.to_owned(), idempotency_key: key.wire(), dead };
        self.write(key, call!(NodesClient::remove, request)).await.map(drop)
    }

    /// Allows the agent of a removed or revoked node to reconnect with its certificate.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node is unknown.
    pub async fn admit_node(&self, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = AdmitNodeRequest { name: name.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(NodesClient::admit, request)).await.map(drop)
    }

    /// Revokes a node's certificate at once, whatever it is running, and stops placing tasks on it.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node is unknown, or [`Error::Invalid`] if it has no certificate.
    pub async fn revoke_node(&self, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = RevokeNodeRequest { name: name.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(NodesClient::revoke, request)).await.map(drop)
    }

    /// Updates the pool, attributes and tenants that are bound to a node, or unbinds it if `binding` is `None`.
    /// `paths` is an [update mask](Client#updates).
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node or a tenant is unknown, or [`Error::Conflict`] if the node is
    /// running tasks of a tenant that the binding excludes.
    pub async fn bind_node(
        &self,
        name: &str,
        binding: Option<NodeBinding>,
        paths: &[String],
    ) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = BindNodeRequest {
            name: name.to_owned(),
            clear: binding.is_none(),
            binding,
            update_mask: update_mask(paths),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(NodesClient::bind, request)).await.map(drop)
    }

    /// Creates or updates a pool.
    /// `paths` is an [update mask](Client#updates).
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if this would leave a pool with instances but no provider.
    pub async fn apply_pool(&self, pool: PoolSpec, paths: &[String]) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = ApplyPoolRequest {
            pool: Some(pool),
            update_mask: update_mask(paths),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(PoolsClient::apply, request)).await.map(drop)
    }

    /// Returns a pool and its instances.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the pool does not exist.
    pub async fn pool(&self, name: &str) -> Result<PoolView, Error> {
        let request = GetPoolRequest { name: name.to_owned(), stale_ok: self.stale_ok() };
        let reply = self.read(call!(PoolsClient::get, request)).await?;
        reply.pool.ok_or(Error::Malformed { what: "the pool" })
    }

    /// Lists the pools, sorted by name, without their instances.
    pub async fn pools(&self) -> Result<Vec<PoolView>, Error> {
        let pages = Pages::new(self, (), |client, (), page_token| async move {
            let request =
                ListPoolsRequest { page_size: PAGE_SIZE_MAX, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(PoolsClient::list, request)).await?;
            Ok((reply.pools, reply.next_page_token))
        });
        pages.collect().await
    }

    /// Deletes a pool's settings. Nodes in the pool keep running.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the pool does not exist, or [`Error::Conflict`] if any of its instances
    /// has not been turned off.
    pub async fn delete_pool(&self, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = DeletePoolRequest { name: name.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(PoolsClient::delete, request)).await.map(drop)
    }
}
