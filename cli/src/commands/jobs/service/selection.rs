//! Resolves the names of services and their instances.

use berth_client::api::{ServiceInstanceState, ServiceInstanceView, ServiceView};
use berth_client::{Client, Error};

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// A whole service, or one of its indexes.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) service: ServiceView,
    pub(crate) index: Option<u32>,
}

impl Selection {
    /// Finds `web` or `web-0`.
    pub(crate) async fn find(client: &Client, tenant: &str, name: &str) -> Result<Selection, Error> {
        let instance =
            name.rsplit_once('-').and_then(|(service, index)| Some((service, index.parse::<u32>().ok()?)));
        match (Box::pin(client.service(tenant, name)).await, instance) {
            (Err(unknown @ Error::NotFound { .. }), Some((service, index))) => {
                match Box::pin(client.service(tenant, service)).await {
                    Err(Error::NotFound { .. }) => Err(unknown),
                    service => Ok(Selection { service: service?, index: Some(index) }),
                }
            }
            (service, _) => Ok(Selection { service: service?, index: None }),
        }
    }

    pub(crate) fn includes(&self, instance: &ServiceInstanceView) -> bool {
        self.index.is_none_or(|index| index == instance.index)
    }

    /// Returns the selected instances that have not finished.
    pub(crate) fn instances(&self) -> impl Iterator<Item = &ServiceInstanceView> {
        self.service.instances.iter().filter(|instance| self.includes(instance))
    }

    /// Chooses one instance: a ready one, else one with a process, else any, else the last that finished.
    pub(crate) fn choose(&self) -> Result<&ServiceInstanceView, Failure> {
        let best = self.instances().min_by_key(|instance| match instance.state() {
            ServiceInstanceState::Ready => 0,
            ServiceInstanceState::Starting | ServiceInstanceState::Unready => 1,
            _ => 2,
        });
        best.or_else(|| self.service.history.iter().find(|instance| self.includes(instance))).ok_or_else(
            || {
                let ServiceView { tenant, name, .. } = &self.service;
                let missing =
                    self.index.map_or("instances".to_owned(), |index| format!("instance {name}-{index}"));
                Failure::new(Exit::NotFound, None, format!("service {tenant}/{name} has no {missing}"))
                    .help(format!("see `berth service show {tenant}/{name}`"))
            },
        )
    }
}
