//! Tests of pulls from registries that fail or lie, and of which tenant may use which cached layer.
//!
//! `host.script(image, text)` describes a container that runs a shell script, and `agent.output` runs it,
//! expects success and returns its stdout. `registry.push(tag, config, layers)` adds an image. The image
//! `base` has a shell and the users `root` and `app` (UID 1000).
//!
//! `intercept` sees the head of each request, and returns a fault, or `None` to serve it normally. The
//! secrets `right` and `wrong` hold a valid and an invalid login.

use std::fs;
use std::process::Command;

use berth_executors::executor::{Launch, Program};
use berth_executors::policy::{Grant, Tenants};
use berth_shim::progress::Progress;

use super::registry::Fault;
use super::{Host, Layer, Registry, listed, wait_for};

/// The `Authorization` for the secret `right`.
pub(super) const PASSWORD: &str = "Basic YW5uOnNlY3JldA==";

pub(super) fn as_tenant(tenant: &str, secret: Option<&str>, mut launch: Launch) -> Launch {
    launch.params.labels.tenant = tenant.to_owned();
    launch.params.container.pull_secret = secret.map(str::to_owned);
    launch
}

pub(super) fn status(code: u16) -> Option<Fault> {
    Some(Fault::Status(code, String::new()))
}

/// Returns a response that sends the client to the token service at `realm`.
pub(super) fn challenge(realm: &str) -> Option<Fault> {
    Some(Fault::Status(
        401,
        format!("WWW-Authenticate: Bearer realm=\"http://{realm}/token\",service=\"test\"\r\n"),
    ))
}

#[test]
fn cache_stands_in_for_an_unreachable_registry_but_not_for_a_denial() {
    let Some(host) = Host::new() else { return };
    let agent = host.start();
    let pull = || agent.pull(&host.script("base", ""));
    let digest = pull().unwrap().digest;

    host.registry.intercept(|_| status(503));
    let cached = pull().unwrap();
    assert_eq!(cached.digest, digest);
    assert!(cached.warning.unwrap().contains("503"));

    // The order matters: after a denial, the cached image no longer covers an outage (503) either.
    for code in [401, 403, 503] {
        host.registry.intercept(move |_| status(code));
        assert!(pull().unwrap_err().contains(&code.to_string()));
    }
}

#[test]
fn simultaneous_attempts_of_a_run_share_one_lookup() {
    let Some(host) = Host::new() else { return };
    let agent = host.start();
    agent.pull(&host.script("base", "true")).unwrap();
    let before = host.registry.count_requests("HEAD ");

    let pulls = (0..16).map(|_| agent.executor.pull(&host.script("base", "true")));
    agent.executor.runtime.block_on(futures_util::future::try_join_all(pulls)).unwrap();

    assert_eq!(host.registry.count_requests("HEAD "), before + 1);
}

#[test]
fn only_layers_that_were_pulled_anonymously_are_shared() {
    let Some(host) = Host::new() else { return };
    let private = Layer::default().file("key", "secret");
    host.registry.push("private", "{}", &[Layer::base(), private.clone()]);
    // Everyone can read the manifest, as if another tenant had copied it to a registry of its own.
    let digest = private.digest();
    host.registry.intercept(move |head| {
        if head.contains(&digest) && !head.contains(PASSWORD) { status(401) } else { None }
    });

    let mut agent = host.start();
    agent.pull(&as_tenant("evil", None, host.script("base", ""))).unwrap();
    assert_eq!(agent.output(&as_tenant("good", Some("right"), host.script("private", "cat /key"))), "secret");
    assert!(agent.pull(&as_tenant("evil", None, host.script("private", ""))).unwrap_err().contains("401"));

    // The public layer was downloaded only once for both tenants.
    assert_eq!(host.registry.count_requests(&Layer::base().digest()), 1);
}

#[test]
fn token_reaches_the_registry_and_not_the_target_of_a_redirect() {
    let Some(mut host) = Host::new() else { return };
    let storage = Registry::start();
    storage.push("base", "{}", &[Layer::base()]);
    host.policy.registries.push(listed(&storage));

    let [own, other] = [&host.registry, &storage].map(|registry| registry.address.clone());

    // The registry trades the password for a token, demands that token, and redirects blobs to `storage`.
    host.registry.intercept(move |head| match head.split(' ').nth(1)? {
        "/token?scope=repository%3Atest%3Apull&service=test" if head.contains(PASSWORD) => {
            Some(Fault::Body(br#"{"token": "t0ken"}"#.into()))
        }
        _ if !head.contains("Bearer t0ken") => challenge(&own),
        path if path.contains("/blobs/") => {
            Some(Fault::Status(307, format!("Location: http://{other}{path}\r\n")))
        }
        _ => None,
    });

    let mut agent = host.start();
    assert_eq!(agent.output(&as_tenant("a", Some("right"), host.script("base", "echo ran"))), "ran\n");
    assert_eq!((storage.count_requests("/blobs/") > 0, storage.count_requests("t0ken")), (true, 0));
    assert!(agent.pull(&as_tenant("a", Some("wrong"), host.script("base", ""))).unwrap_err().contains("401"));
}

#[test]
fn address_rules_apply_to_registries_redirects_and_token_services() {
    let Some(host) = Host::new() else { return };
    let internal = Registry::start();
    let agent = host.start();
    let assert_denied = |launch: &Launch| {
        let cause = agent.pull(launch).unwrap_err();
        assert!(cause.contains("may not connect"), "{cause}");
    };

    for name in ["127.0.0.1", "localhost", "0.0.0.0", "[::ffff:127.0.0.1]"] {
        let address = internal.address.replace("127.0.0.1", name);
        let mut direct = host.script("", "");
        direct.params.program = Program::Container { image: format!("{address}/test"), command: Vec::new() };
        assert_denied(&direct);

        let location = format!("Location: http://{address}/\r\n");
        host.registry.intercept(move |_| Some(Fault::Status(302, location.clone())));
        assert_denied(&host.script("base", ""));

        host.registry.intercept(move |_| challenge(&address));
        assert_denied(&host.script("base", ""));
    }
    assert_eq!(internal.count_requests(""), 0);
}

#[test]
fn forged_or_interrupted_layer_is_never_used() {
    let Some(host) = Host::new() else { return };
    let filler = "x".repeat(1 << 20);
    let with_code = |code| Layer::default().file("first", code).file("filler", &filler).file("last", code);
    host.registry.push("app", "{}", &[Layer::base(), with_code("good")]);
    let mut agent = host.start();

    let digest = with_code("good").digest();
    let forged = with_code("evil");
    host.registry.intercept(move |head| head.contains(&digest).then(|| Fault::Body(forged.0.clone())));
    assert!(agent.pull(&host.script("app", "")).unwrap_err().contains("do not match"));

    let digest = with_code("good").digest();
    host.registry.intercept(move |head| head.contains(&digest).then_some(Fault::Stall));
    let launch = host.script("app", "");
    let pull = agent.executor.runtime.spawn(agent.executor.pull(&launch));
    wait_for("half of the layer", || {
        let mut layers = fs::read_dir(launch.dir.join("pull")).into_iter().flatten().flatten();
        layers.any(|layer| layer.path().join("files/filler").exists())
    });
    assert!(Progress::load(&launch.dir).unwrap().is_some());
    // This kills the helpers with SIGKILL.
    pull.abort();

    host.registry.intercept(|_| None);
    assert_eq!(agent.output(&host.script("app", "cat /first /last")), "goodgood");
}

#[test]
fn operator_offers_images_without_a_registry() {
    let Some(mut host) = Host::new() else { return };
    let dir = host.path("offered");
    tar::Archive::new(Layer::base().file("version", "1").0.as_slice()).unpack(dir.join("tools")).unwrap();
    std::os::unix::fs::symlink("tools", dir.join("alias")).unwrap();
    let mut save = Command::new("docker");
    save.args(["--host", &host.docker.host, "save", &host.docker.image, "--output"])
        .arg(dir.join("saved:1.tar"));
    assert!(save.status().unwrap().success());
    host.policy.image_dir = Some(dir.clone());
    host.policy.images = vec![Grant { value: "tools".to_owned(), tenants: Tenants::named(&["good"]) }];

    let local = |tenant, image: &str, command: [&str; 2]| {
        let mut launch = as_tenant(tenant, None, host.script("", ""));
        launch.params.program =
            Program::Container { image: image.to_owned(), command: command.map(str::to_owned).into() };
        launch
    };
    let version = |tenant, image| local(tenant, image, ["cat", "/version"]);
    let mut agent = host.start();
    assert_eq!(agent.output(&local("evil", "saved:1", ["echo", "ran"])), "ran\n");
    for image in ["tools", "alias"] {
        assert!(agent.pull(&version("evil", image)).unwrap_err().contains("only to other tenants"));
    }

    // A run that has pinned the digest keeps its version when the operator changes the image.
    let mut earlier_run = version("good", "tools");
    earlier_run.params.image_digest = Some(agent.pull(&version("good", "tools")).unwrap().digest);
    fs::write(dir.join("tools/version"), "2").unwrap();
    assert_eq!(agent.output(&version("good", "tools")), "2");
    assert_eq!(agent.output(&earlier_run), "1");
}

#[test]
fn root_file_system_keeps_its_hard_links_and_capabilities() {
    let Some(mut host) = Host::new() else { return };
    let root = host.path("offered/tools");
    tar::Archive::new(Layer::base().0.as_slice()).unpack(&root).unwrap();
    let script = "echo secret > private; chmod 600 private; ln private second
        cp bin/busybox cat; PATH=$PATH:/usr/sbin setcap cap_dac_override,cap_fowner=ep cat";
    assert!(Command::new("sh").args(["-ec", script]).current_dir(&root).status().unwrap().success());
    host.policy.image_dir = Some(host.path("offered"));

    let mut launch = host.script("", "");
    let command = ["sh", "-ec", "stat -c %h /second; su app -c '/cat /private'"].map(str::to_owned).into();
    launch.params.program = Program::Container { image: "tools".to_owned(), command };
    assert_eq!(host.start().output(&launch), "2\nsecret\n");
}
