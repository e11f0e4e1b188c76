//! A task can bind to the address of its own hostname.

use std::fs;

use berth_test_support::Capability;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;

/// The items of the array reuse a sandbox, but not its network.
const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: bind
defaults:
  files:
    bind.py: |
      import socket, sys
      address = socket.create_server((socket.gethostname(), 0)).getsockname()[0]
      assert address.startswith(sys.argv[1]), address
tasks:
  - { name: array, count: 6, max_parallel: 2, exec: { command: [python3, bind.py, "198.18."] } }
  - { name: single, exec: { command: [python3, bind.py, "198.18."] } }
  - { name: offline, network: none, exec: { command: [python3, bind.py, "127."] } }
"#;

#[test]
fn task_binds_to_its_hostname() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        fs::write(cluster.path().join("bind.yaml"), SPEC)?;
        check_output(&cluster.berth(&["job", "run", "bind.yaml", "--wait"])?, exit::OK, &[])
    });
}
