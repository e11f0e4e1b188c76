//! Tests of the images that Berth pulls for the restricted engine, which only loads them.
//!
//! `host.script(image, text)` describes a container that runs a shell script, and `registry.push(tag, config, layers)`
//! adds an image. `intercept` sees the head of each request, and returns a fault, or `None` to serve it normally. The
//! secret `right` holds a valid login.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use berth_executors::docker::Config;
use berth_executors::executor::{Executor, Health, Launch, Program};
use berth_executors::secrets::Secrets;
use berth_shim::log::Stream;
use berth_types::reason::EndReason;
use bollard::query_parameters::{ListImagesOptions, RemoveImageOptions};
use serde_json::json;

use super::pulls::{PASSWORD, as_tenant, challenge, status};
use super::{Host, Layer, Registry, listed, wait_for};
use crate::engine_proxy::EngineProxy;
use crate::fixture::Agent;
use crate::images::Logins;

/// An agent that has only the engine, and reaches it through a proxy.
struct Restricted<'a> {
    host: &'a Host,
    agent: Agent,
    proxy: EngineProxy,
}

impl Restricted<'_> {
    fn start(host: &Host) -> Restricted<'_> {
        Restricted::with_hook(host, |_| {})
    }

    fn with_hook(host: &Host, hook: impl Fn(&str) + Send + Sync + 'static) -> Restricted<'_> {
        let proxy = EngineProxy::start(&host.docker, hook);
        let agent = Agent::new(Config {
            host: Some(proxy.socket.display().to_string()),
            policy: host.policy.clone(),
            secrets: Secrets::new("/nowhere".into(), Some(Arc::new(Logins))),
            ..host.docker.config()
        });
        Restricted { host, agent, proxy }
    }

    /// Runs a task that must succeed, and returns what it printed, without the last line feed.
    fn output(&mut self, launch: &Launch) -> String {
        assert_eq!(self.agent.run_to_completion(launch).reason, EndReason::Succeeded);
        self.host.printed(launch, Stream::Stdout).trim_end().to_owned()
    }

    fn assert_rejected(&mut self, launch: &Launch, expected: &str) {
        let cause = self.agent.rejection(launch);
        assert!(cause.contains(expected), "{cause}");
    }

    /// Returns the engine's names for the images of the host's registry.
    fn loaded_names(&self) -> Vec<String> {
        self.host.docker.engine(async |docker| {
            let mut names = Vec::new();
            for listed in docker.list_images(None::<ListImagesOptions>).await.unwrap() {
                let source = docker
                    .inspect_image(&listed.id, None::<bollard::query_parameters::InspectImageOptions>)
                    .await
                    .ok()
                    .and_then(|image| image.comment);
                if source.is_some_and(|source| source.starts_with(&self.host.registry.address)) {
                    names.extend(listed.repo_tags);
                }
            }
            names
        })
    }
}

impl Drop for Restricted<'_> {
    fn drop(&mut self) {
        for name in self.loaded_names() {
            let options = RemoveImageOptions { force: true, ..Default::default() };
            let _ =
                self.host.docker.engine(async |docker| docker.remove_image(&name, Some(options), None).await);
        }
    }
}

/// Returns a launch of the tenant `evil`, which has no credentials, that prints the file `/key` of an image.
fn theft(host: &Host, image: &str) -> Launch {
    let mut launch = as_tenant("evil", None, host.script("", ""));
    launch.params.program =
        Program::Container { image: image.to_owned(), command: vec!["cat".into(), "/key".into()] };
    launch
}

#[test]
fn neither_a_digest_nor_a_diff_id_gives_access_to_a_private_image() {
    let Some(mut host) = Host::new() else { return };
    let own_registry = Registry::start();
    host.policy.registries.push(listed(&own_registry));
    host.policy.listed_registries_only = true;
    host.policy.images = vec!["*".to_owned().into()];

    let private = Layer::base().file("key", "secret");
    let digest = host.registry.push("private", "{}", std::slice::from_ref(&private));
    host.registry.intercept(|head| if head.contains(PASSWORD) { None } else { status(401) });
    let mut node = Restricted::start(&host);
    assert_eq!(node.output(&as_tenant("good", Some("right"), host.script("private", "cat /key"))), "secret");

    // The engine now has the image.
    node.assert_rejected(&theft(&host, &format!("{}@{digest}", host.registry.name("private"))), "401");
    let mut pinned = theft(&host, &host.registry.name("private"));
    pinned.params.image_digest = Some(digest);
    node.assert_rejected(&pinned, "401");

    // A manifest names the private layer, which its registry lacks.
    own_registry.push("copy", "{}", std::slice::from_ref(&private));
    let missing = private.digest();
    own_registry.intercept(move |head| if head.contains(&missing) { status(404) } else { None });
    node.assert_rejected(&theft(&host, &own_registry.name("copy")), "404");

    // A configuration claims the private layer's diff ID for another layer.
    let decoy = [Layer::base().file("key", "decoy")];
    let root_fs = |layer: &Layer| json!({ "type": "layers", "diff_ids": [layer.digest()] });
    own_registry.push_with_configuration(
        "claim",
        &json!({ "rootfs": root_fs(&private) }).to_string(),
        &decoy,
    );
    node.assert_rejected(&theft(&host, &own_registry.name("claim")), "does not match the diff ID");

    // To the engine, the second key would replace the first.
    let twofold = format!(r#"{{"rootfs": {}, "RootFS": {}}}"#, root_fs(&decoy[0]), root_fs(&private));
    host.registry.push_with_configuration("twofold", &twofold, &decoy);
    let launch = as_tenant("evil", Some("right"), host.script("twofold", "cat /key"));
    assert_eq!(node.output(&launch), "decoy");

    // The policy offers every image that was loaded on the node, but not those that Berth has loaded.
    let names = node.loaded_names();
    assert_eq!(names.len(), 2);
    node.assert_rejected(&theft(&host, &names[0]), "only the registries in its policy");
    assert_eq!(node.proxy.count_requests("/images/create"), 0);
}

#[test]
fn registry_cannot_direct_a_request_to_a_denied_address() {
    let Some(host) = Host::new() else { return };
    let internal = Registry::start();
    let mut node = Restricted::start(&host);
    for address in [internal.address.clone(), "169.254.169.254".to_owned()] {
        host.registry.intercept(move |_| challenge(&address));
        node.assert_rejected(&host.script("base", "true"), "may not connect");
    }
    assert_eq!(internal.count_requests(""), 0);
}

#[test]
fn image_is_loaded_once_and_verified_once_per_tenant() {
    let Some(host) = Host::new() else { return };
    let mut node = Restricted::start(&host);
    for tenant in ["a", "a", "b"] {
        assert_eq!(node.output(&as_tenant(tenant, None, host.script("base", "echo ran"))), "ran");
    }
    assert_eq!(node.proxy.count_requests("/images/load"), 1);
    assert_eq!(host.registry.count_requests(&Layer::base().digest()), 2);

    // The name that the tenant chose could be that of an operator's image, so the engine does not get it.
    let names = node.loaded_names();
    assert!(matches!(&names[..], [name] if name.starts_with("berth.invalid/")), "{names:?}");
}

#[test]
fn layer_cannot_hide_its_size_from_the_limit_by_a_second_compression() {
    let Some(host) = Host::new() else { return };
    host.registry.push("twice", "{}", &[Layer::default().file("a", "").gzipped().gzipped()]);
    Restricted::start(&host).assert_rejected(&host.script("twice", "true"), "compressed twice");
}

#[test]
fn slow_engine_stays_available_and_only_delays_a_start() {
    let Some(host) = Host::new() else { return };
    // The handshake takes longer than a ping may, and the first lookup of a file longer than other requests may.
    let first_lookup = std::sync::Once::new();
    let mut node = Restricted::with_hook(&host, move |request| {
        if request.contains("/version") || request.contains("/info") {
            thread::sleep(Duration::from_millis(1_400));
        } else if request.contains("/archive") {
            first_lookup.call_once(|| thread::sleep(Duration::from_millis(10_500)));
        }
    });

    assert_eq!(node.output(&host.script("base", "echo ran")), "ran");
    wait_for("another health check", || node.proxy.count_requests("/_ping") > 1);
    assert!(matches!(node.agent.executor.health(), Health::Ready { .. }));
    assert_eq!(node.proxy.count_requests("/info"), 1);
}
