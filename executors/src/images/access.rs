//! Decides whether and how a tenant may make this node contact a registry (`docs/design/sandbox.md`).
//!
//! Images are pulled from the host's network, outside the firewall rules for tasks. Without these checks, a
//! tenant could use an image name such as `169.254.169.254/x` to send requests to addresses that its tasks
//! cannot reach (server-side request forgery). Such addresses are therefore denied, except for the registries
//! that the node's policy *lists* for the tenant.

use berth_shim::image::{AddressRules, Credentials, Repository, Source};
use berth_types::image_reference::Reference;
use tokio::task::spawn_blocking;

pub(crate) use super::credentials::login_address;
use super::{Error, credentials};
use crate::executor::Launch;
use crate::networks;
use crate::policy::Policy;
use crate::secrets::Secrets;

const DOCKER_HUB_API: &str = "registry-1.docker.io";

/// The credentials and the address rules for a tenant's requests to a registry.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) credentials: Option<Credentials>,
    /// True if every tenant could make the same requests, so that what they return may be shared in the
    /// cache.
    pub(crate) is_public: bool,
    plain_http: bool,
    rules: AddressRules,
}

impl Access {
    /// Applies the policy to an image's registry. The task's own credentials come before those of the policy.
    pub(crate) async fn check(
        policy: &Policy,
        secrets: &Secrets,
        launch: &Launch,
        image: &Reference,
    ) -> Result<Access, Error> {
        let tenant = &launch.params.labels.tenant;
        let registry = &image.registry;
        let grant = policy.registry_grant(registry, tenant);
        if grant.is_none() && policy.listed_registries_only {
            return Err(Error::NotListed(registry.clone()));
        }

        let credentials = if let Some(name) = &launch.params.container.pull_secret {
            let secrets = secrets.clone();
            let attempt = launch.attempt;
            let wanted = name.clone();
            let value = spawn_blocking(move || secrets.fetch_one(attempt, &wanted));
            let value = value.await.expect("the blocking task does not panic")?;
            Some(credentials::from_secret(name, &value, registry)?)
        } else if let Some(file) = grant.and_then(|grant| grant.auth_file.as_ref()) {
            Some(credentials::from_file(file, registry).await?)
        } else {
            None
        };

        // `is_public` considers all registries that are listed for the tenant, not just this one: any
        // registry could redirect the pull to one that only some tenants may reach.
        let listed = || policy.registries.iter().filter(|grant| grant.tenants.includes(tenant));
        Ok(Access {
            is_public: credentials.is_none() && listed().all(|grant| grant.tenants.is_all()),
            credentials,
            plain_http: grant.is_some_and(|grant| grant.plain_http),
            rules: AddressRules {
                denied_networks: networks::unreachable_networks()
                    .map_err(|source| Error::Host { what: "read the host's routes", source })?,
                denied_ports: policy.all_berth_ports(),
                listed: listed().map(|grant| grant.host.to_string()).collect(),
            },
        })
    }

    /// Returns the image's source for a helper process, which checks the address of each connection.
    pub(crate) fn source(&self, image: &Reference) -> Source {
        let registry = &image.registry;
        Source::Registry(Box::new(Repository {
            host: if registry.is_docker_hub() { DOCKER_HUB_API.to_owned() } else { registry.to_string() },
            name: image.repository().to_owned(),
            version: image.version().to_owned(),
            credentials: self.credentials.clone(),
            plain_http: self.plain_http,
            rules: self.rules.clone(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use berth_types::fixtures::test_launch;
    use berth_types::id::AttemptHandle;

    use super::*;
    use crate::executor::Program;

    async fn check(host: &str, policy: &Policy) -> Result<Access, Error> {
        let image: Reference = format!("{host}/app").parse().unwrap();
        let (name, boot_id, dir, contact) = Default::default();
        let params = test_launch(Program::Transfer);
        let launch = Launch { attempt: AttemptHandle(1), name, boot_id, dir, contact, restarts: 0, params };
        Access::check(policy, &Secrets::new("/nowhere".into(), None), &launch, &image).await
    }

    #[tokio::test]
    async fn denies_addresses_that_tasks_cannot_reach() {
        let rules = check("docker.io", &Policy::default()).await.unwrap().rules;
        let denies = |host: &str| rules.denies(format!("{host}:443").parse().unwrap());

        let loopback = "127.0.0.1 127.9.9.9 0.0.0.0 [::1] [::] [::ffff:7f00:1]";
        let others = "169.254.169.254 [fe80::1] 168.63.129.16 [fd00:ec2::254] 198.18.0.7 198.19.0.1";
        for host in loopback.split(' ').chain(others.split(' ')) {
            assert!(denies(host), "{host}");
        }
        assert!(rules.denies("203.0.113.7:7070".parse().unwrap()));

        for host in ["203.0.113.7", "10.1.2.3", "[2001:db8::1]"] {
            assert!(!denies(host), "{host}");
        }
    }

    #[tokio::test]
    async fn allows_any_registry_unless_registries_must_be_listed() {
        let strict = Policy { listed_registries_only: true, ..Policy::default() };
        for host in ["docker.io", "203.0.113.7", "10.1.2.3:5000", "[2001:db8::1]:443"] {
            assert!(check(host, &Policy::default()).await.is_ok(), "{host}");
            assert!(matches!(check(host, &strict).await, Err(Error::NotListed(_))), "{host}");
        }
    }
}
