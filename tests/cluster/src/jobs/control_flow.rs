//! Conditions, tolerated failures and mapped groups.

use std::fs;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;

#[test]
fn example_tolerates_one_item_and_takes_one_branch() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        cluster.sign_in("submitter").await?;
        fs::write(cluster.path().join("job.yaml"), include_str!("../../../../examples/control-flow.yaml"))?;
        for (command, expected) in [
            ("job run job.yaml --wait", "tolerated"),
            ("logs control-flow", "loaded de.csv fr.csv."),
            ("logs control-flow", "appending"),
            ("run show control-flow", "succeeded"),
            ("why control-flow/rebuild", "skipped"),
            ("why control-flow", "rebuild: skipped: `params.full` is false"),
        ] {
            check_output(&cluster.berth(&Vec::from_iter(command.split(' ')))?, exit::OK, &[expected])?;
        }
        Ok(())
    });
}
