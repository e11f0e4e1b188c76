//! Many nodes in one process. Each is a real agent with its own session and journal, and has only the fake executor.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result, bail};
use berth_agent::inventory::Capacity;
use berth_agent::{Config, Parts, executor_events};
use berth_daemon::metrics::Registry;
use berth_daemon::tasks::Tasks;
use berth_daemon::{open_files, shutdown};
use berth_executors::fake::{FakeExecutor, World};
use berth_proto::bearer::{self, Bearer};
use berth_tls::Dialer;
use tokio::runtime::Runtime;

const CPU_MILLI: u64 = 16_000;
const MEMORY_BYTES: u64 = 64 << 30;
const STOP_WITHIN: Duration = Duration::from_secs(60);

/// Runs the nodes until a signal comes. `servers` has commas between addresses, and `BERTH_TOKEN` may have a token of the role `node`.
pub(crate) fn run(count: &str, servers: &str) -> Result<ExitCode> {
    let count: usize = count.parse().context("COUNT is the number of nodes")?;
    let servers: Vec<String> = servers.split(',').map(str::to_owned).collect();
    open_files::raise()?;
    let (dir, tasks) = (tempfile::tempdir()?, Tasks::new());
    Runtime::new()?.block_on(async {
        shutdown::on_signals(&tasks)?;
        start(count, &servers, env::var("BERTH_TOKEN").ok().as_deref(), dir.path(), &tasks)?;
        println!("{count} agents are up");
        tasks.stopping().await;
        tasks.shutdown(STOP_WITHIN).await?;
        match tasks.failure() {
            Some(failure) => bail!("an agent has failed: {failure}"),
            None => Ok(ExitCode::SUCCESS),
        }
    })
}

/// Starts the agents of `node-0001` and so on, with their data below `dir`. They end with `tasks`.
fn start(count: usize, servers: &[String], token: Option<&str>, dir: &Path, tasks: &Tasks) -> Result<()> {
    let dialer = match token.and_then(|token| bearer::parts(token).1) {
        Some(authority) => Dialer::trusting(authority.parse().ok().context("the token is damaged")?, None)?,
        None => Dialer::Plain,
    };
    for name in (1..=count).map(|number| format!("node-{number:04}")) {
        let data_dir = dir.join(&name);
        fs::create_dir(&data_dir)?;
        let config = Config {
            bearer: Bearer::new(token)?,
            dialer: dialer.clone(),
            capacity: Capacity {
                cpu_milli: Some(CPU_MILLI),
                memory: Some(MEMORY_BYTES),
                ..Capacity::default()
            },
            stop_tasks_at_end: true,
            ..Config::new(name, servers.to_vec(), data_dir)
        };
        let (sink, events) = executor_events();
        let fake = Box::new(FakeExecutor::real_time(World::real_time(), sink));
        let parts =
            Parts { executors: vec![fake], retired: Box::new(|_| None), events, registry: Registry::new() };
        berth_agent::start(config, parts, tasks)?;
    }
    Ok(())
}
