//! Tests that an image cannot use up the agent's memory, or the layers that other tenants have cached.
//!
//! `host.script(image, text)` describes a container that runs a shell script, and `registry.push(tag, config, layers)`
//! adds an image.

use std::path::PathBuf;

use berth_executors::executor::Executor;
use berth_executors::images::cache_entries;
use berth_types::model::ContainerRuntime;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::json;
use tar::{EntryType, Header};

use super::pulls::as_tenant;
use super::{Host, Layer, wait_for};

#[test]
fn thousands_of_variables_run_and_hundreds_of_thousands_are_refused() {
    let Some(host) = Host::new() else { return };
    let variables = Vec::from_iter((0..5_000).map(|number| format!("MANY_{number}=value")));
    host.registry.push("many", &json!({ "Env": variables }).to_string(), &[Layer::base()]);
    host.registry.push("flood", &json!({ "Env": vec!["a"; 800_000] }).to_string(), &[Layer::base()]);

    let mut agent = host.start();
    assert_eq!(agent.output(&host.script("many", "env | grep -c ^MANY_")), "5000\n");
    let cause = agent.pull(&host.script("flood", "")).unwrap_err();
    assert!(cause.contains("more than 10000 variables"), "{cause}");
}

/// A file system of 48 MiB, which is less than the limit on an image.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(dir: PathBuf) -> SmallDisk {
        mount(Some("tmpfs"), &dir, Some("tmpfs"), MsFlags::empty(), Some("size=48m,mode=700")).unwrap();
        SmallDisk(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

fn layer_of(name: &str, mebibytes: usize) -> Layer {
    Layer::default().entry(EntryType::Regular, name, 0o644, 0, &vec![0; mebibytes << 20]).gzipped()
}

/// Returns a layer that consists of one header.
fn claim(bytes: u64) -> Layer {
    let mut header = Header::new_gnu();
    header.set_path("claim").unwrap();
    header.set_size(bytes);
    header.set_cksum();
    Layer(header.as_bytes().to_vec())
}

#[test]
fn eviction_frees_only_what_a_complete_layer_needs() {
    let Some(host) = Host::new() else { return };
    let _disk = SmallDisk::mount(host.docker.path().to_owned());
    let mut agent = host.start();
    let mut pull = |tenant, layer| {
        host.registry.push("one", "{}", &[layer]);
        let launch = as_tenant(tenant, None, host.script("one", ""));
        let pulled = agent.pull(&launch);
        agent.executor.remove(launch.attempt);
        wait_for("the removal", || !launch.dir.join("pull").exists());
        pulled
    };
    let owners = || {
        let layers = cache_entries(&host.path("layers")).unwrap().into_iter().filter(|entry| entry.files > 0);
        let mut owners = Vec::from_iter(layers.map(|entry| entry.tenant));
        owners.sort();
        owners.join(" ")
    };

    let is_sandboxed =
        pull("a", layer_of("a", 10)).is_ok_and(|image| image.runtime == ContainerRuntime::Sandbox);
    if !berth_test_support::require(is_sandboxed, "ID-mapped mounts of tmpfs (Linux 6.3)") {
        return;
    }
    for tenant in ["b", "c"] {
        pull(tenant, layer_of(tenant, 10)).unwrap();
    }

    // The second would fit after an eviction, if it had any contents.
    for (layer, expected) in [
        (claim(4 << 40), "unpacks to more than"),
        (claim(25 << 20), "ends in the middle"),
        (layer_of("large", 45), "unpacks to more than"),
    ] {
        let cause = pull("evil", layer).unwrap_err();
        assert!(cause.contains(expected), "{cause}");
        assert_eq!(owners(), "a b c");
    }

    // A tenant's own layers go first, and then those that were used longest ago.
    pull("c", layer_of("own", 16)).unwrap();
    assert_eq!(owners(), "a b c");
    pull("d", layer_of("other", 12)).unwrap();
    assert_eq!(owners(), "b c d");
}
