//! Tests `berth node`.

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;

#[test]
fn bind_names_the_attributes_that_the_node_loses() {
    with_cluster(1, async |cluster| {
        let attributes = ("BERTH_AGENT_ATTRIBUTES", r#"{ zone = "a" }"#.to_owned());
        cluster.define_agent("n1", "4").env.push(attributes);
        cluster.start_agent(0)?;
        cluster.wait_for_node("n1").await?;

        let output = cluster.berth(&["node", "bind", "n1", "--tenants", "default"])?;
        check_output(&output, exit::OK, &["n1 loses these attributes", "zone=a", "n1: bound to"])
    });
}
