//! Pool autoscaling, with the provider that runs agents as local processes.
//!
//! A pool is a group of nodes. The leader calls a *provider* program to add and remove its machines, the
//! *instances*. Here, each instance has a directory in `machines`.
//!
//! `with_cluster(n, ..)` starts `n` servers. `specs::shell` builds a job from its name, number of tasks, CPU
//! per task and script.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::InstanceState;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{exit, programs, specs};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn pool_scales_with_queue_despite_leader_and_instance_failures() {
    with_cluster(3, async |cluster| {
        let dir = cluster.directory("pool")?;
        let client = cluster.client()?;
        let apply = "pool apply burst --provider local --max 5 --shape cpu=1,memory=256Mi --cool-down 1s";
        check_output(
            &cluster.berth(&apply.split(' ').collect::<Vec<_>>())?,
            exit::OK,
            &["cannot read", "providers.toml"],
        )?;
        write_providers(cluster, &dir)?;
        let lines = |file| anyhow::Ok(fs::read_to_string(dir.join(file))?.lines().count());

        // Four tasks of 500m need two instances of one CPU. Each task adds a line to `starts`.
        let work =
            format!("cd {}; umask 0; echo >> starts; until [ -e end ]; do sleep 0.1; done", dir.display());
        let spec = specs::shell("work", 4, "500m", &work)?;
        let run = client.submit(specs::submit(spec).start()).await?.run.context("no run was started")?;

        // Kill the leader while its two provider calls are in flight. The next leader repeats both calls, and
        // all four calls complete.
        until("two calls", MINUTE, async || Ok((lines("add")? >= 2).then_some(()))).await?;
        cluster.kill_server(cluster.leader().await?)?;
        until("two more calls", MINUTE, async || Ok((lines("add")? >= 4).then_some(()))).await?;
        fs::remove_file(dir.join("hold"))?;
        until("four tasks", MINUTE, async || Ok((lines("starts")? == 4).then_some(()))).await?;
        let instances = client.pool("burst").await?.instances;
        ensure!(instances.len() == 2 && fs::read_dir(dir.join("machines"))?.count() == 2, "{instances:?}");
        check_output(
            &cluster.berth(&["pool", "show", "burst"])?,
            exit::OK,
            &["2 up (0 to 5)", "4 tasks were pending"],
        )?;
        check_output(&cluster.berth(&["pool", "delete", "burst"])?, exit::CONFLICT, &["--max 0"])?;

        // Turn an instance off. Its tasks restart promptly only if the provider reports the instance as gone;
        // otherwise they would wait for ten minutes.
        fs::remove_file(dir.join("machines").join(&instances[0].name).join("on"))?;
        until("two more starts", MINUTE, async || Ok((lines("starts")? == 6).then_some(()))).await?;
        fs::write(dir.join("end"), "")?;
        ensure!(client.wait(&run).await?.succeeded());

        // The idle pool shrinks to zero. It has had two original instances and one replacement.
        until("all three instances to be off", MINUTE, async || {
            let states: Vec<_> =
                client.pool("burst").await?.instances.iter().map(|instance| instance.state()).collect();
            ensure!(states == [InstanceState::Off; 3], "{states:?}");
            Ok(Some(()))
        })
        .await?;
        ensure!(
            client.nodes().collect().await?.is_empty() && fs::read_dir(dir.join("machines"))?.count() == 0
        );
        check_output(&cluster.berth(&["pool", "delete", "burst"])?, exit::OK, &["deleted"])?;
        check_output(&cluster.berth(&["pool", "show", "burst"])?, exit::NOT_FOUND, &["berth pool list"])
    });
}

/// Configures a fake provider that logs each call to a file named after its action, and blocks while the file
/// `hold` exists.
fn write_providers(cluster: &Cluster, dir: &Path) -> Result<()> {
    fs::write(dir.join("hold"), "")?;
    let script = programs::repository().join("examples/providers/local.sh");
    let berth = programs::program("berth");
    let dir = dir.display();
    let servers = cluster.endpoints();
    // Temporary files are readable only by their owner, as the server requires.
    let mut file = tempfile::NamedTempFile::new_in(cluster.path())?;
    write!(
        file,
        r#"[local]
        kind = "command"
        command = ["sh", "-c", 'echo $2 >> {dir}/$1; while [ -e {dir}/hold ]; do sleep 0.1; done; exec "$0" "$@"', {script:?}]
        env = {{ INSTANCES = "{dir}/machines", BERTH = {berth:?}, BERTH_SERVER = "{servers}", BERTH_POLICY_WRITABLE_PATHS = "{dir}" }}
        "#
    )?;
    file.persist(cluster.providers())?;
    Ok(())
}
