//! Tests of pulls, and of which tenant may run which image. They use a real engine and a real registry.
//!
//! The engine's image cache is shared by all tenants, so a cached image must not bypass the registry's access
//! control. `agent.rejection(launch)` expects a task not to start, and returns the cause.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_executors::docker::Config;
use berth_executors::executor::{Event, Executor, Launch, Program};
use berth_executors::policy::{Grant, Policy, RegistryGrant, Tenants};
use berth_executors::secrets::{SecretError, SecretSource, Secrets};
use berth_types::id::{AttemptHandle, TenantId};
use berth_types::reason::EndReason;
use bollard::auth::DockerCredentials;
use bollard::query_parameters::{PushImageOptions, RemoveImageOptions, TagImageOptions};
use futures_util::StreamExt;

use crate::fixture::{Agent, DockerFixture, TIMEOUT, wait_for};

/// A private image registry that is stopped when the test ends.
struct Registry(std::process::Child);

impl Registry {
    fn start(dir: &std::path::Path) -> (Registry, String) {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let config = dir.join("registry.yml");
        let users = dir.join("registry.users");
        // The password is `secret`.
        fs::write(&users, "ann:$2b$04$iRYdDR2UshtKI53URvpJSekE4H3c.qq56swR4TQ8AsIRg0PcWV6Hy\n").unwrap();
        let text = format!(
            "version: 0.1\nstorage: {{ filesystem: {{ rootdirectory: {} }} }}\nhttp: {{ addr: \"{address}\" }}\n\
             auth: {{ htpasswd: {{ realm: test, path: {} }} }}\n",
            dir.join("registry").display(),
            users.display()
        );
        fs::write(&config, text).unwrap();
        let mut command = std::process::Command::new("docker-registry");
        command
            .arg("serve")
            .arg(config)
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null());
        let registry = Registry(command.spawn().unwrap());
        wait_for("the registry", || TcpStream::connect(address).is_ok());
        (registry, address.to_string())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Pushes the test image to a registry, and returns its name there.
fn push(fixture: &DockerFixture, address: &str) -> String {
    let repo = format!("{address}/berth/pulled");
    let name = format!("{address}/berth/pulled:1");
    fixture.engine(async |docker| {
        let tag = TagImageOptions { repo: Some(repo.clone()), tag: Some("1".to_owned()) };
        docker.tag_image(&fixture.image, Some(tag)).await.unwrap();
        let login = DockerCredentials {
            username: Some("ann".into()),
            password: Some("secret".into()),
            ..Default::default()
        };
        let options = PushImageOptions { tag: Some("1".to_owned()), ..Default::default() };
        let pushed: Vec<_> = docker.push_image(&repo, Some(options), Some(login)).collect().await;
        assert!(pushed.iter().all(Result::is_ok), "{pushed:?}");
        docker.remove_image(&name, None::<RemoveImageOptions>, None).await.unwrap();
    });
    name
}

fn launch(fixture: &DockerFixture, tenant: &str, image: &str) -> Launch {
    let mut launch = fixture.script("true");
    launch.params.labels.tenant = tenant.to_owned();
    launch.params.program = Program::Container { image: image.to_owned(), command: vec!["true".to_owned()] };
    launch
}

fn grant(address: &str, tenants: &[&str]) -> RegistryGrant {
    let tenants = Tenants::named(tenants);
    RegistryGrant { host: address.parse().unwrap(), tenants, auth_file: None, plain_http: false }
}

/// Provides two secrets, `right` and `wrong`, with a valid and an invalid login for the registry.
#[derive(Debug)]
pub(crate) struct Logins;

impl SecretSource for Logins {
    fn fetch(&self, _: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        Ok(vec![("right".into(), "ann:secret".into()), ("wrong".into(), "ann:guess".into())])
    }
}

/// Returns a policy under which the engine pulls for these tenants if they are trusted, and Berth otherwise.
fn policy(registry: RegistryGrant, is_trusted: bool) -> Policy {
    let mut policy = Policy::default();
    if is_trusted {
        policy.docker_engine.tenants = registry.tenants.clone();
    }
    Policy { registries: vec![registry], ..policy }
}

/// Returns the engine's names for the images that the agent has pulled or loaded.
fn recorded_names(fixture: &DockerFixture) -> Vec<String> {
    let records = fs::read_dir(fixture.path().join("images")).unwrap();
    records.map(|record| record.unwrap().file_name().to_str().unwrap().replace('+', "/")).collect()
}

fn has_any(fixture: &DockerFixture, names: &[String]) -> bool {
    names.iter().any(|name| {
        fixture
            .engine(async |docker| {
                docker.inspect_image(name, None::<bollard::query_parameters::InspectImageOptions>).await
            })
            .is_ok()
    })
}

fn remove_recorded(fixture: &DockerFixture) {
    for name in recorded_names(fixture) {
        let options = RemoveImageOptions { force: true, ..Default::default() };
        let _ = fixture.engine(async |docker| docker.remove_image(&name, Some(options), None).await);
    }
}

#[test]
fn engine_pulls_image_for_concurrent_attempts_and_later_removes_it() {
    fetches_image_for_concurrent_attempts_and_later_removes_it(true);
}

#[test]
fn engine_loads_image_for_concurrent_attempts_and_later_removes_it() {
    fetches_image_for_concurrent_attempts_and_later_removes_it(false);
}

fn fetches_image_for_concurrent_attempts_and_later_removes_it(is_trusted: bool) {
    let Some(fixture) = DockerFixture::new() else { return };
    let (_registry, address) = Registry::start(fixture.path());
    let name = push(&fixture, &address);
    let file = fixture.path().join("logins.json");
    // Base64-encoded credentials: user `ann`, password `secret`.
    fs::write(&file, format!(r#"{{"auths": {{"{address}": {{"auth": "YW5uOnNlY3JldA=="}}}}}}"#)).unwrap();
    let registry = RegistryGrant { auth_file: Some(file), ..grant(&address, &["good"]) };
    let mut agent = Agent::new(Config { policy: policy(registry, is_trusted), ..fixture.config() });

    let launches = [(); 4].map(|()| launch(&fixture, "good", &name));
    launches.iter().for_each(|launch| agent.executor.start(launch.clone()));
    let mut ended = 0;
    while ended < launches.len() {
        if let Event::Ended { end, .. } = agent.events.recv_timeout(TIMEOUT).unwrap() {
            assert_eq!(end.reason, EndReason::Succeeded);
            ended += 1;
        }
    }

    launches.iter().for_each(|launch| agent.executor.remove(launch.attempt));
    wait_for("the removal", || fixture.containers().is_empty());
    drop(agent);

    // Simulate an image that has been unused for two hours.
    let usage_records: Vec<_> = fs::read_dir(fixture.path().join("images")).unwrap().flatten().collect();
    assert_eq!(usage_records.len(), if is_trusted { 2 } else { 1 }, "a pull has a tag and a digest");
    let names = recorded_names(&fixture);
    assert!(has_any(&fixture, &names));
    for record in usage_records {
        fs::File::open(record.path())
            .unwrap()
            .set_modified(SystemTime::now() - Duration::from_secs(7200))
            .unwrap();
    }
    let mut restarted = Agent::new(Config { sweep_interval: Duration::from_millis(200), ..fixture.config() });
    restarted.executor.recover(Vec::new()).unwrap();
    // An image that the engine has pulled keeps its digest as long as it has the name of the test image.
    let tags = Vec::from_iter(names.into_iter().filter(|name| !name.contains('@')));
    wait_for("the image's removal", || !has_any(&fixture, &tags));
}

#[test]
fn cached_private_image_runs_only_for_tenants_that_can_pull_it() {
    let Some(fixture) = DockerFixture::new() else { return };
    let (registry, address) = Registry::start(fixture.path());
    let name = push(&fixture, &address);
    let policy = Policy { registries: vec![grant(&address, &["good", "evil"])], ..Policy::default() };
    let secrets = Secrets::new("/nowhere".into(), Some(Arc::new(Logins)));
    let mut agent = Agent::new(Config { policy, secrets, ..fixture.config() });

    let with_secret = |tenant, secret: Option<&str>| {
        let mut launch = launch(&fixture, tenant, &name);
        launch.params.container.pull_secret = secret.map(str::to_owned);
        launch
    };

    assert_eq!(agent.run_to_completion(&with_secret("good", Some("right"))).reason, EndReason::Succeeded);
    for (tenant, secret, expected) in [
        ("evil", None, "401"),
        ("evil", Some("wrong"), "401"),
        ("good", None, "401"),
        ("other", Some("right"), "may not connect"),
    ] {
        let cause = agent.rejection(&with_secret(tenant, secret));
        assert!(cause.contains(expected), "{tenant} {secret:?}: {cause}");
    }
    assert_eq!(agent.run_to_completion(&with_secret("good", Some("right"))).reason, EndReason::Succeeded);

    // While the registry is down, the cache serves the tenant that has pulled the image, but not another
    // tenant with the same name.
    drop(registry);
    assert_eq!(agent.run_to_completion(&with_secret("good", Some("right"))).reason, EndReason::Succeeded);
    let mut namesake = with_secret("good", None);
    namesake.params.labels.tenant_id = TenantId(9);
    assert!(agent.rejection(&namesake).contains("cannot reach"));
    remove_recorded(&fixture);
}

#[test]
fn erasure_removes_containers_and_then_the_image_that_nobody_else_has_pulled() {
    let Some(fixture) = DockerFixture::new() else { return };
    let (_registry, address) = Registry::start(fixture.path());
    let name = push(&fixture, &address);

    let policy = Policy { registries: vec![grant(&address, &["good"])], ..Policy::default() };
    let secrets = Secrets::new("/nowhere".into(), Some(Arc::new(Logins)));
    let mut agent = Agent::new(Config { policy, secrets, ..fixture.config() });

    let [first, second] = [1, 2].map(|id| {
        let mut launch = launch(&fixture, "good", &name);
        launch.params.labels.tenant_id = TenantId(id);
        launch.params.container.pull_secret = Some("right".to_owned());
        assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
        launch.params.labels.tenant_key()
    });

    let eraser = agent.executor.eraser().unwrap();
    let names = recorded_names(&fixture);
    for (tenant, is_kept) in [(first, true), (second, false)] {
        fixture.engine(async |_| eraser.erase([tenant].into()).await.unwrap());
        assert_eq!(has_any(&fixture, &names), is_kept);
    }
    assert!(fixture.containers().is_empty());
}

#[test]
fn erasure_removes_an_image_whose_pull_could_not_be_recorded() {
    let Some(fixture) = DockerFixture::new() else { return };
    let (_registry, address) = Registry::start(fixture.path());
    let name = push(&fixture, &address);

    let policy = policy(grant(&address, &["good"]), true);
    let secrets = Secrets::new("/nowhere".into(), Some(Arc::new(Logins)));
    let mut agent = Agent::new(Config { policy, secrets, ..fixture.config() });
    let mut launch = launch(&fixture, "good", &name);
    launch.params.container.pull_secret = Some("right".to_owned());

    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);

    // A crash just after the pull leaves no record, but the note that it had begun.
    fs::remove_dir_all(fixture.path().join("images")).unwrap();
    fs::create_dir(fixture.path().join("images")).unwrap();
    let begun = fixture.path().join("images.begun").join(launch.params.labels.tenant_key().to_string());
    fs::write(begun.join(name.replace('/', "+")), "").unwrap();

    let names = [name];
    assert!(has_any(&fixture, &names));
    let eraser = agent.executor.eraser().unwrap();
    fixture.engine(async |_| eraser.erase([launch.params.labels.tenant_key()].into()).await.unwrap());
    assert!(!has_any(&fixture, &names));
}

#[test]
fn verified_image_starts_while_another_tenant_pulls_it() {
    let Some(fixture) = DockerFixture::new() else { return };
    let (registry, address) = Registry::start(fixture.path());
    let name = push(&fixture, &address);

    let policy = Policy { registries: vec![grant(&address, &["good", "evil"])], ..Policy::default() };
    let secrets = Secrets::new("/nowhere".into(), Some(Arc::new(Logins)));
    let mut agent = Agent::new(Config { policy, secrets, ..fixture.config() });

    let [first, mut second] = [(); 2].map(|()| {
        let mut launch = launch(&fixture, "good", &name);
        launch.params.container.pull_secret = Some("right".to_owned());
        launch
    });
    assert_eq!(agent.run_to_completion(&first).reason, EndReason::Succeeded);

    let record = fs::read_dir(fixture.path().join("images")).unwrap().next().unwrap().unwrap().path();
    let record: serde_json::Value = serde_json::from_slice(&fs::read(record).unwrap()).unwrap();
    second.params.image_digest = record["digest"].as_str().map(str::to_owned);

    // From here on, the registry never answers.
    drop(registry);
    let silent = TcpListener::bind(&address).unwrap();
    agent.executor.start(launch(&fixture, "evil", &name));
    let _pull = silent.accept().unwrap();
    assert_eq!(agent.run_to_completion(&second).reason, EndReason::Succeeded);
    remove_recorded(&fixture);
}

#[test]
fn local_image_runs_only_by_name_and_for_tenants_that_it_is_offered_to() {
    let Some(fixture) = DockerFixture::new() else { return };
    let images = vec![Grant { value: "*".to_owned(), tenants: Tenants::named(&["good"]) }];
    let policy = Policy { images, listed_registries_only: true, ..Policy::default() };
    let mut agent = Agent::new(Config { policy, ..fixture.config() });
    assert_eq!(
        agent.run_to_completion(&launch(&fixture, "good", &fixture.image)).reason,
        EndReason::Succeeded
    );
    assert!(agent.rejection(&launch(&fixture, "evil", &fixture.image)).contains("only to other tenants"));
    let id = fixture
        .engine(async |docker| {
            docker.inspect_image(&fixture.image, None::<bollard::query_parameters::InspectImageOptions>).await
        })
        .unwrap()
        .id
        .unwrap();

    // The engine also finds an image by its ID or a prefix of it, which would bypass the grants by name.
    let hex = &id["sha256:".len()..];
    let by_digest = format!("any@{id}");
    for image in [id.as_str(), &id[..9], hex, &hex[..2], &hex[..12], &by_digest] {
        let cause = agent.rejection(&launch(&fixture, "good", image));
        assert!(
            cause.contains("an image ID") || cause.contains("only the registries in"),
            "{image}: {cause}"
        );
    }
    let policy = Policy { listed_registries_only: true, ..Policy::default() };
    let mut agent = Agent::new(Config { policy, ..fixture.config() });
    assert!(agent.rejection(&launch(&fixture, "good", &fixture.image)).contains("cannot pull"));
}

#[test]
fn engine_does_not_connect_to_loopback_for_a_tenant() {
    let Some(fixture) = DockerFixture::new() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut agent = fixture.start();

    // All of these reach the local host. The last is 127.0.0.1 as a single number.
    for host in ["127.0.0.1", "localhost", "LOCALHOST", "0.0.0.0", "127.1", "2130706433"] {
        let cause = agent.rejection(&launch(&fixture, "evil", &format!("{host}:{port}/internal/path:tag")));
        assert!(
            cause.contains("may not connect") || cause.contains("standard IP address"),
            "{host}: {cause}"
        );
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
}
