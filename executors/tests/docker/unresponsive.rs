//! Tests against a Docker engine that accepts connections but never responds. They need no real engine.

use std::path::Path;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use berth_executor_contract::AttemptDirs;
use berth_executors::devices::Devices;
use berth_executors::docker::{Config, DockerExecutor, ImageConfig, SWEEP_INTERVAL, VolumeConfig};
use berth_executors::executor::{Event, Executor, Health, Launch, Program, Recovered};
use berth_executors::networks::Firewall;
use berth_executors::policy::Policy;
use berth_shim::record::LogSizes;
use berth_types::fixtures::test_launch;
use berth_types::reason::EndReason;

use crate::hung_engine::HungEngine;

/// Maximum time by which the engine may delay agent startup. It is well below the 5 s lease, with a margin
/// for a busy host.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of attempts to start. This equals the executor's limit on concurrent container starts.
const ATTEMPTS: usize = 8;

fn executor(engine: &HungEngine) -> (DockerExecutor, Receiver<Event>) {
    let config = Config {
        registry: None,
        firewall: Firewall::new("test", Vec::new(), Vec::new()),
        secrets: berth_executors::secrets::Secrets::new("/nowhere".into(), None),
        host: Some(engine.socket.display().to_string()),
        agent: "test".to_owned(),
        node: "test".to_owned(),
        log: LogSizes::default(),
        sweep_interval: SWEEP_INTERVAL,
        disconnect_timeouts: None,
        images: ImageConfig { dir: None, retention: Duration::MAX, bytes_max: u64::MAX },
        layers: "/nowhere".into(),
        policy: Policy { images: vec!["berth-any".to_owned().into()], ..Policy::default() },
        devices: Devices::default(),
        volumes: VolumeConfig {
            shim_program: "/nowhere".into(),
            dir: "/nowhere".into(),
            staging_dir: "/nowhere".into(),
        },
        trash: "/nowhere".into(),
        uploads: "/nowhere".into(),
    };
    let (sink, events) = sync_channel(64);
    (DockerExecutor::new(config, sink), events)
}

fn launch(dirs: &AttemptDirs) -> Launch {
    let (attempt, dir) = dirs.new_attempt();
    Launch {
        attempt,
        name: format!("run.step.0.{attempt}"),
        dir,
        boot_id: berth_shim::process::boot_id().unwrap(),
        contact: Default::default(),
        restarts: 0,
        params: test_launch(Program::Container {
            image: "berth-any:1".to_owned(),
            command: vec!["true".to_owned()],
        }),
    }
}

fn has_record(dir: &Path) -> bool {
    dir.join("container.rec").exists()
}

/// A new executor waits only briefly for its first probe, which can take longer on a busy host.
fn wait_until_ready(executor: &DockerExecutor) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !matches!(executor.health(), Health::Ready { .. }) {
        assert!(Instant::now() < deadline, "{:?}", executor.health());
        thread::sleep(Duration::from_millis(5));
    }
}

/// Returns attempts that a previous agent started, and whose state the hung engine never reports.
fn started(dirs: &AttemptDirs, engine: &HungEngine) -> Vec<Launch> {
    engine.set_appears_ready(true);
    let (mut executor, _events) = executor(engine);
    wait_until_ready(&executor);
    let launches: Vec<Launch> = (0..ATTEMPTS).map(|_| launch(dirs)).collect();
    launches.iter().for_each(|launch| executor.start(launch.clone()));
    let deadline = Instant::now() + Duration::from_secs(8);
    while !launches.iter().all(|launch| has_record(&launch.dir)) {
        assert!(Instant::now() < deadline, "timed out waiting for the container records");
        thread::sleep(Duration::from_millis(5));
    }
    launches
}

#[test]
fn hung_engine_does_not_delay_startup() {
    let home = tempfile::tempdir().unwrap();
    let dirs = AttemptDirs::new(home.path().to_owned());
    let engine = HungEngine::new(home.path());
    let started = started(&dirs, &engine);
    let mut known = started.clone();
    known.push(launch(&dirs));

    // In the first pass, the engine appears ready and then hangs. In the second, it hangs from the start.
    for appears_ready in [true, false] {
        engine.set_appears_ready(appears_ready);
        let start = Instant::now();
        let (mut executor, _events) = executor(&engine);
        let created = start.elapsed();
        if appears_ready {
            wait_until_ready(&executor);
        }

        let start = Instant::now();
        let found = executor.recover(known.clone()).unwrap();
        let elapsed = created + start.elapsed();
        assert!(elapsed < STARTUP_TIMEOUT, "startup took {elapsed:?}");

        assert_eq!(matches!(executor.health(), Health::Ready { .. }), appears_ready);
        let running = found.iter().filter(|one| matches!(one, Recovered::Running { .. })).count();
        assert_eq!(
            (found.len(), running),
            (known.len(), started.len()),
            "only the last attempt never started: {found:?}"
        );

        let start = Instant::now();
        drop(executor);
        assert!(start.elapsed() < STARTUP_TIMEOUT, "shutdown took {:?}", start.elapsed());
    }
}

#[test]
fn start_fails_promptly_while_engine_is_unreachable() {
    let home = tempfile::tempdir().unwrap();
    let dirs = AttemptDirs::new(home.path().to_owned());
    let engine = HungEngine::new(home.path());
    let (mut executor, events) = executor(&engine);
    executor.start(launch(&dirs));
    match events.recv_timeout(STARTUP_TIMEOUT).unwrap() {
        Event::Ended { end, .. } => {
            assert!(
                matches!(&end.reason, EndReason::StartFailed(reason) if reason.contains("cannot reach the Docker engine"))
            );
        }
        other @ Event::Started { .. } => panic!("{other:?}"),
    }
}
