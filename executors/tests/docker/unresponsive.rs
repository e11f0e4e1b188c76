//! An engine that accepts connections and never responds. These tests need no real engine.

use std::path::Path;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use berth_executors::contract::Ground;
use berth_executors::devices::Devices;
use berth_executors::docker::{Config, DockerExecutor, ImageConfig, SWEEP_EVERY, VolumeConfig};
use berth_executors::executor::{Event, Executor, Found, Health, Launch, Program};
use berth_executors::policy::Policy;
use berth_shim::record::LogSizes;
use berth_types::fixtures::a_launch;
use berth_types::reason::EndReason;

use crate::silent_engine::SilentEngine;

/// How long the engine may delay the start of an agent. This is well below the agent's lease of 5 s, and
/// leaves room for a busy machine.
const START_MAX: Duration = Duration::from_secs(2);
/// As many attempts as the executor starts at the same time.
const ATTEMPTS: usize = 8;

fn executor(engine: &SilentEngine) -> (DockerExecutor, Receiver<Event>) {
    let config = Config {
        secrets: berth_executors::secrets::Secrets::new("/nowhere".into(), None),
        host: Some(engine.socket.display().to_string()),
        agent: "test".to_owned(),
        node: "test".to_owned(),
        log: LogSizes::default(),
        sweep_every: SWEEP_EVERY,
        leashes: None,
        logins: None,
        images: ImageConfig { dir: None, keep: Duration::MAX, bytes_max: u64::MAX },
        policy: Policy::default(),
        devices: Devices::default(),
        volumes: VolumeConfig {
            shim_program: "/nowhere".into(),
            dir: "/nowhere".into(),
            places: "/nowhere".into(),
        },
        uploads: "/nowhere".into(),
    };
    let (sink, events) = sync_channel(64);
    (DockerExecutor::new(config, sink), events)
}

fn launch(ground: &Ground) -> Launch {
    let (attempt, dir) = ground.new_attempt();
    Launch {
        attempt,
        name: format!("run.step.0.{attempt}"),
        dir,
        boot_id: berth_shim::process::boot_id().unwrap(),
        contact: Default::default(),
        what: a_launch(Program::Docker { image: "any:1".to_owned(), command: Vec::new() }),
    }
}

fn is_begun(dir: &Path) -> bool {
    dir.join("container.rec").exists()
}

/// Attempts that an earlier agent has begun, and of which the engine tells nothing.
fn begun(ground: &Ground, engine: &SilentEngine) -> Vec<Launch> {
    engine.greet(true);
    let (mut executor, _events) = executor(engine);
    assert!(matches!(executor.health(), Health::Ready { .. }), "{:?}", executor.health());
    let launches: Vec<Launch> = (0..ATTEMPTS).map(|_| launch(ground)).collect();
    launches.iter().for_each(|launch| executor.start(launch.clone()));
    let deadline = Instant::now() + Duration::from_secs(8);
    while !launches.iter().all(|launch| is_begun(&launch.dir)) {
        assert!(Instant::now() < deadline, "they do not begin");
        thread::sleep(Duration::from_millis(5));
    }
    launches
}

#[test]
fn an_agents_start_is_not_held_up_by_an_engine_that_does_not_answer() {
    let home = tempfile::tempdir().unwrap();
    let (ground, engine) = (Ground::new(home.path().to_owned()), SilentEngine::new(home.path()));
    let begun = begun(&ground, &engine);
    let mut known = begun.clone();
    known.push(launch(&ground));
    // First the engine seems ready and then hangs; then it hangs from the beginning.
    for greets in [true, false] {
        engine.greet(greets);
        let start = Instant::now();
        let (mut executor, _events) = executor(&engine);
        let found = executor.recover(known.clone());
        let took = start.elapsed();
        assert!(took < START_MAX, "the start took {took:?}");
        assert_eq!(matches!(executor.health(), Health::Ready { .. }), greets);
        let running = found.iter().filter(|one| matches!(one, Found::Running { .. })).count();
        assert_eq!(
            (found.len(), running),
            (known.len(), begun.len()),
            "only the last never began: {found:?}"
        );
        let start = Instant::now();
        drop(executor);
        assert!(start.elapsed() < START_MAX, "the end took {:?}", start.elapsed());
    }
}

#[test]
fn an_order_is_answered_while_the_engine_is_being_looked_for() {
    let home = tempfile::tempdir().unwrap();
    let (ground, engine) = (Ground::new(home.path().to_owned()), SilentEngine::new(home.path()));
    let (mut executor, events) = executor(&engine);
    executor.start(launch(&ground));
    match events.recv_timeout(START_MAX).unwrap() {
        Event::Ended { end, .. } => {
            assert!(matches!(&end.reason, EndReason::StartFailed(why) if why.contains("cannot be reached")));
        }
        other @ Event::Started { .. } => panic!("{other:?}"),
    }
}
