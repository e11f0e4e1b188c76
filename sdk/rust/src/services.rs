//! Services. [`Client::submit`], [`Client::stop_job`] and [`Client::delete_job`] apply, stop and delete them.

use std::time::Duration;

use berth_api::v1::services_client::ServicesClient;
use berth_api::v1::{
    GetServiceRequest, ListServicesRequest, PromoteServiceRequest, RestartServiceRequest,
    RollbackServiceRequest, ScaleServiceRequest, ServiceOutcome, ServiceView,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;

/// The interval between polls of a service. It grows by a millisecond per instance.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Client {
    /// Returns a service with its instances.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the service does not exist.
    pub async fn service(&self, tenant: &str, name: &str) -> Result<ServiceView, Error> {
        let tenant = tenant.to_owned();
        let name = name.to_owned();
        let request = GetServiceRequest { tenant, name, stale_ok: self.stale_ok(), awaited_version: None };
        self.get_service(request).await
    }

    /// Lists the services of a tenant or of all visible tenants, without their instances. `selector` matches labels.
    pub fn services(&self, tenant: Option<&str>, selector: Option<&str>) -> Pages<ServiceView> {
        let tenant = tenant.unwrap_or_default().to_owned();
        let selector = selector.unwrap_or_default().to_owned();
        let filter =
            ListServicesRequest { tenant, selector, stale_ok: self.stale_ok(), ..Default::default() };
        Pages::new(self, filter, |client, filter, page_token| async move {
            let request = ListServicesRequest { page_token, ..filter };
            let reply = client.read(call!(ServicesClient::list, request)).await?;
            Ok((reply.services, reply.next_page_token))
        })
    }

    /// Waits for the update to `version` to finish or, without a version, for the instances to settle. Calls `observe`
    /// after each poll. Check [`ServiceView::outcome()`] of the result: a failed update is not an error.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client, spec: berth_client::api::JobSpec) -> Result<(), berth_client::Error> {
    /// let version = client.submit(berth_client::Submit::spec(spec)).await?.version;
    /// let web = client.wait_for_service("acme", "web", Some(version), |web| println!("{} ready", web.ready)).await?;
    /// assert_eq!(web.outcome(), berth_client::api::ServiceOutcome::Succeeded, "{:?}", web.failure);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the service does not exist. The wait outlasts an outage, as described for [`Client::reconnecting`].
    pub async fn wait_for_service(
        &self,
        tenant: &str,
        name: &str,
        version: Option<u64>,
        mut observe: impl FnMut(&ServiceView),
    ) -> Result<ServiceView, Error> {
        let tenant = tenant.to_owned();
        let name = name.to_owned();
        let request = GetServiceRequest { tenant, name, stale_ok: false, awaited_version: version };
        let client = self.reconnecting();

        loop {
            let service = client.get_service(request.clone()).await?;
            observe(&service);
            if service.outcome() != ServiceOutcome::Pending {
                return Ok(service);
            }

            tokio::time::sleep(POLL_INTERVAL + Duration::from_millis(service.instances.len() as u64)).await;
        }
    }

    /// Sets the number of instances, until a spec with different `replicas` is applied.
    ///
    /// # Errors
    /// Fails if the spec does not allow this number.
    pub async fn scale_service(&self, tenant: &str, name: &str, replicas: u32) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let tenant = tenant.to_owned();
        let name = name.to_owned();
        let request =
            ScaleServiceRequest { tenant, name, replicas: Some(replicas), idempotency_key: key.wire() };
        self.write(key, call!(ServicesClient::scale, request)).await.map(drop)
    }

    /// Replaces the instance with this index, or all instances, within the disruption budget.
    ///
    /// # Errors
    /// Fails if the service or the instance does not exist.
    pub async fn restart_service(
        &self,
        tenant: &str,
        name: &str,
        instance: Option<u32>,
    ) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let tenant = tenant.to_owned();
        let name = name.to_owned();
        let request = RestartServiceRequest { tenant, name, instance, idempotency_key: key.wire() };
        self.write(key, call!(ServicesClient::restart, request)).await.map(drop)
    }

    /// Continues an update beyond its canaries, or after a pause.
    ///
    /// # Errors
    /// Fails if there is no such update, or if it is not to `version`.
    pub async fn promote_service(&self, tenant: &str, name: &str, version: Option<u64>) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let tenant = tenant.to_owned();
        let name = name.to_owned();
        let request = PromoteServiceRequest { tenant, name, version, idempotency_key: key.wire() };
        self.write(key, call!(ServicesClient::promote, request)).await.map(drop)
    }

    /// Rolls out an earlier version, by default the last stable one. Returns the new version.
    ///
    /// # Errors
    /// Fails if there is no such version.
    pub async fn rollback_service(
        &self,
        tenant: &str,
        name: &str,
        version: Option<u64>,
    ) -> Result<u64, Error> {
        let key = IdempotencyKey::random();
        let tenant = tenant.to_owned();
        let name = name.to_owned();
        let request = RollbackServiceRequest { tenant, name, version, idempotency_key: key.wire() };
        self.write(key, call!(ServicesClient::rollback, request)).await.map(|reply| reply.version)
    }

    async fn get_service(&self, request: GetServiceRequest) -> Result<ServiceView, Error> {
        let reply = self.read(call!(ServicesClient::get, request)).await?;
        reply.service.ok_or(Error::Malformed { what: "the service" })
    }
}
