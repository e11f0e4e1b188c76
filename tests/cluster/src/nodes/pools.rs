//! A pool that grows and shrinks, with the provider for local processes.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::Submit;
use berth_client::api::MachineState;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{programs, specs};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn a_pool_follows_the_queue_although_its_leader_and_a_machine_die() {
    with_cluster(3, async |cluster| {
        let (dir, client) = (cluster.directory("pool")?, cluster.client()?);
        let apply = "pool apply burst --provider local --max 5 --shape cpu=1,memory=256Mi --cool-down 1s";
        says(&cluster.berth(&apply.split(' ').collect::<Vec<_>>())?, 0, &["cannot read", "providers.toml"])?;
        write_providers(cluster, &dir)?;
        let lines = |file| anyhow::Ok(fs::read_to_string(dir.join(file))?.lines().count());
        let work =
            format!("cd {}; umask 0; echo >> starts; until [ -e end ]; do sleep 0.1; done", dir.display());
        let spec = specs::shell("work", 4, "500m", &work)?;
        let run = client.submit(Submit::spec(spec).start()).await?.run.context("a run was asked for")?;

        // The leader dies while its two calls are under way. The next one repeats them, and all four go through.
        until("two calls", MINUTE, async || Ok((lines("add")? >= 2).then_some(()))).await?;
        cluster.kill_server(cluster.leader().await?)?;
        until("two more calls", MINUTE, async || Ok((lines("add")? >= 4).then_some(()))).await?;
        fs::remove_file(dir.join("hold"))?;
        until("four tasks", MINUTE, async || Ok((lines("starts")? == 4).then_some(()))).await?;
        let machines = client.pool("burst").await?.machines;
        ensure!(machines.len() == 2 && fs::read_dir(dir.join("machines"))?.count() == 2, "{machines:?}");
        says(&cluster.berth(&["pool", "show", "burst"])?, 0, &["2 up (0 to 5)", "4 tasks waited"])?;
        says(&cluster.berth(&["pool", "delete", "burst"])?, 6, &["--max 0"])?;

        // Without the word of the provider, the tasks of a lost node would wait for ten minutes.
        fs::remove_file(dir.join("machines").join(&machines[0].name).join("on"))?;
        until("two more starts", MINUTE, async || Ok((lines("starts")? == 6).then_some(()))).await?;
        fs::write(dir.join("end"), "")?;
        ensure!(client.wait(&run).await?.succeeded());

        until("three machines that are off", MINUTE, async || {
            let states: Vec<_> = client.pool("burst").await?.machines.iter().map(|one| one.state()).collect();
            ensure!(states == [MachineState::Off; 3], "{states:?}");
            Ok(Some(()))
        })
        .await?;
        ensure!(
            client.nodes().collect().await?.is_empty() && fs::read_dir(dir.join("machines"))?.count() == 0
        );
        says(&cluster.berth(&["pool", "delete", "burst"])?, 0, &["deleted"])?;
        says(&cluster.berth(&["pool", "show", "burst"])?, 4, &["berth pool list"])
    });
}

/// The provider notes each call in a file with the name of its action, and waits while the file `hold` exists.
fn write_providers(cluster: &Cluster, dir: &Path) -> Result<()> {
    fs::write(dir.join("hold"), "")?;
    let (script, berth) =
        (programs::repository().join("examples/providers/local.sh"), programs::program("berth"));
    let (dir, servers) = (dir.display(), cluster.endpoints());
    // Only its owner can read a temporary file.
    let mut file = tempfile::NamedTempFile::new_in(cluster.path())?;
    write!(
        file,
        r#"[local]
        kind = "command"
        command = ["sh", "-c", 'echo $2 >> {dir}/$1; while [ -e {dir}/hold ]; do sleep 0.1; done; exec "$0" "$@"', {script:?}]
        env = {{ MACHINES = "{dir}/machines", BERTH = {berth:?}, BERTH_SERVER = "{servers}", BERTH_POLICY_WRITABLE_PATHS = "{dir}" }}
        "#
    )?;
    file.persist(cluster.providers())?;
    Ok(())
}
