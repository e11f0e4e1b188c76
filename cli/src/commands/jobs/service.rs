//! `berth service apply | list | show | wait | scale | restart | promote | rollback | stop | delete`

mod scaling;
mod selection;
mod wait;

pub(crate) use selection::Selection;
pub(crate) use wait::{WaitArgs, failure_output};

use berth_client::api::{ServiceStatus, ServiceView};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use super::job::ApplyServices;
use crate::args::selector;
use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};
use crate::view::service as view;
use wait::WaitTimeout;

/// A service is a spec with `kind: Service`. Commands that change one wait for the result, and exit with code 20 if
/// its instances fail. `berth logs`, `why` and `exec` accept a service (web) or an instance (web-0).
#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// Create or update services, and watch the update; exits with code 20 if it fails
    Apply(ApplyServices),
    /// List services
    List {
        /// Only list this tenant's services
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
        /// Only list services whose labels match (e.g. team=data,tier!=3)
        #[arg(short = 'l', long, value_parser = selector::parse)]
        selector: Option<String>,
    },
    /// Show a service's instances, their health and its latest update
    Show {
        #[command(flatten)]
        service: ServiceArg,
    },
    /// Wait for the latest update to finish; exits with code 20 if it has failed
    Wait {
        #[command(flatten)]
        service: ServiceArg,
        #[command(flatten)]
        timeout: WaitTimeout,
    },
    /// Set the number of instances, until a spec with different `replicas` is applied
    Scale {
        #[command(flatten)]
        change: Change,
        /// Number of instances
        replicas: u32,
    },
    /// Replace all instances, or the one that is named (e.g. web-2), as an update would; replacing all resolves the image's tag again
    Restart(Change),
    /// Continue an update beyond its canaries, or after a pause
    Promote(Change),
    /// Roll out an earlier version
    Rollback {
        #[command(flatten)]
        change: Change,
        /// Version to restore; `berth job versions` lists them [default: the last stable one]
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
    },
    /// Stop all instances, until the service is applied again
    Stop(Change),
    /// Stop a service and delete it; its volumes are kept, and with them its keys
    Delete {
        #[command(flatten)]
        service: ServiceArg,
        #[command(flatten)]
        timeout: WaitTimeout,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ServiceArg {
    /// Service (NAME or TENANT/NAME)
    #[arg(value_name = "SERVICE", add = ArgValueCandidates::new(completion::services))]
    name: String,
    /// Tenant of an unqualified service name
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

impl ServiceArg {
    fn parts(&self) -> (&str, &str) {
        split_qualified(&self.name, &self.tenant)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Change {
    #[command(flatten)]
    service: ServiceArg,
    #[command(flatten)]
    wait: WaitArgs,
}

impl Service {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        // Looking the service up first also keeps `stop` and `delete` from acting on a job.
        let get = async |service: &ServiceArg| {
            let (tenant, name) = service.parts();
            client.service(tenant, name).await
        };

        // The commands that do not return here wait for the service below. They yield the service as it was
        // before the change, the version to wait for, and the options of the wait.
        let (before, version, wait) = match self {
            Service::Apply(apply) => return Box::pin(apply.run(session)).await,
            Service::List { tenant, selector } => {
                let services = client.services(tenant.as_deref(), selector.as_deref()).collect().await?;
                let json = || json!({ "services": json::render_all(&services) });
                return session.output.data(|| view::list(&services, units::now_ms()), json);
            }
            Service::Show { service } => {
                let mut service = get(&service).await?;
                let warning = Box::pin(scaling::missing_metric(&client, &service)).await;
                service.warnings.extend(warning);

                let text = || view::show(&service, units::now_ms());
                return session.output.data(text, || json::render(&service));
            }
            Service::Wait { service, timeout } => {
                let service = get(&service).await?;
                let version = update_version(&service);
                (service, version, timeout.into())
            }
            Service::Scale { change, replicas } => {
                let service = get(&change.service).await?;
                client.scale_service(&service.tenant, &service.name, replicas).await?;
                (service, None, change.wait)
            }
            Service::Restart(change) => {
                let (tenant, name) = change.service.parts();
                let Selection { service, index } = Selection::find(&client, tenant, name).await?;
                client.restart_service(&service.tenant, &service.name, index).await?;
                (service, None, change.wait)
            }
            Service::Promote(change) => {
                let service = get(&change.service).await?;
                let version = update_version(&service);
                client.promote_service(&service.tenant, &service.name, version).await?;
                (service, version, change.wait)
            }
            Service::Rollback { change, to } => {
                let service = get(&change.service).await?;
                let version = client.rollback_service(&service.tenant, &service.name, to).await?;
                (service, Some(version), change.wait)
            }
            Service::Stop(change) => {
                let service = get(&change.service).await?;
                client.stop_job(&service.tenant, &service.name).await?;
                (service, None, change.wait)
            }
            Service::Delete { service, timeout } => {
                let ServiceView { tenant, name, .. } = get(&service).await?;
                client.stop_job(&tenant, &name).await?;
                let stopped =
                    Box::pin(WaitArgs::from(timeout).wait(session, &client, &tenant, &name, None)).await;
                stopped
                    .map_err(|failure| failure.help("the service is not deleted yet; repeat the command"))?;

                client.delete_job(&tenant, &name).await?;
                let json = || json!({ "tenant": tenant, "name": name, "deleted": true });
                return session.output.data(|| format!("{tenant}/{name}: deleted\n"), json);
            }
        };
        let service = Box::pin(wait.wait(session, &client, &before.tenant, &before.name, version)).await?;

        let image_warnings =
            service.images.iter().map(|image| &image.warning).filter(|text| !text.is_empty());
        for warning in service.warnings.iter().chain(image_warnings) {
            session.output.warn(&berth_spec::escape(warning));
        }
        for change in crate::view::image::changes(&before.images, &service.images) {
            session.output.info(&berth_spec::escape(&change));
        }

        session.output.data(|| view::summary(&service), || json::render(&service))
    }
}

/// Returns the version of the latest update, unless the service was stopped after it.
fn update_version(service: &ServiceView) -> Option<u64> {
    if matches!(service.status(), ServiceStatus::Stopping | ServiceStatus::Stopped) {
        return None;
    }
    service.update.as_ref().map(|update| update.version)
}
