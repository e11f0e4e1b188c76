//! Attacks by root in a container.
//!
//! `host.script(image, text)` describes a container that runs a shell script, and `agent.output` runs it,
//! expects success and returns its stdout. `registry.push(tag, config, layers)` adds an image. The image
//! `base` has a shell and the users `root` and `app` (UID 1000).

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

use berth_shim::VOLUME_OWNER;
use berth_types::assignment::{FileSource, LaunchFile};

use super::tasks::with_volume;
use super::{Host, Layer, RUN_USER};
use crate::attack_scripts::{VICTIM, attacker, host_attacks};

/// The script prints each attack that succeeds. The allowed ones affect only the container itself.
#[test]
fn root_has_power_only_over_its_own_files_and_processes() {
    let Some(host) = Host::new() else { return };
    let extra = [
        "ip address add 192.0.2.1 dev eth0",
        "ip rule del priority 191",
        "arping -c 1 169.254.1.1",
        "echo 1 > /proc/sys/net/ipv4/ip_forward",
        "chmod 666 /dev/null",
        "rm /dev/ptmx",
        "mv /proc /moved",
        "chmod 777 /berth/init",
        "chmod 777 /proc/1/exe",
        "echo >> /etc/hosts",
        "ls /sys/firmware/*",
        "ls /proc/1/fd/3",
    ];
    // BusyBox's `su` must be set-user-ID only for other users.
    let allowed = "touch /file\ntouch /etc/file\necho >> /etc/passwd\nchroot / true\nsu -c true\n";
    assert_eq!(host.start().output(&host.script("base", &host_attacks(&extra))), allowed);
}

#[test]
fn runs_share_no_id_and_see_nothing_of_each_other() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();

    // Each line of an ID map has the first ID inside, the first ID on the host, and a count.
    let host_ids = |printed: &str| -> Vec<std::ops::Range<u64>> {
        let numbers: Vec<u64> = printed.split_whitespace().flat_map(str::parse).collect();
        numbers.chunks(3).map(|line| line[1]..line[1] + line[2]).collect()
    };
    let other_run = |script: &str| {
        let mut launch = host.script("base", script);
        launch.params.user = Some(RUN_USER + 1);
        launch
    };

    let maps = "cat /proc/self/uid_map /proc/self/gid_map";
    let victim = host.script("base", &format!("{maps}; {VICTIM}"));
    let own = host_ids(&agent.start_until_up(&victim));
    let others = host_ids(&agent.output(&other_run(maps)));

    // The host IDs are far above those of real users, and the ranges of the two runs are disjoint.
    assert!(!own.is_empty() && own.iter().all(|ids| ids.start > 1 << 30), "{own:?}");
    assert!(
        own.iter().all(|ids| others.iter().all(|other| ids.end <= other.start || other.end <= ids.start))
    );

    let found = agent.output(&other_run(&format!("set +e; cat /file; {}", attacker(&victim))));
    assert!(!found.contains("secret"), "{found}");
    agent.kill(&victim);
}

#[test]
fn setuid_files_and_devices_on_volumes_have_no_effect() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();
    let plant = "cp /bin/busybox /data/busybox; chmod 4755 /data/busybox; ! mknod /data/disk b 254 0";
    agent.output(&with_volume(host.script("base", plant), "/data"));

    let files = host.path("volumes/data/files");
    assert_eq!(files.join("busybox").metadata().unwrap().uid(), VOLUME_OWNER);

    // The task could not create a device, so plant a copy of `/dev/zero` (1, 5) from the host.
    assert!(
        Command::new("mknod")
            .args(["-m", "666"])
            .arg(files.join("zero"))
            .args(["c", "1", "5"])
            .status()
            .unwrap()
            .success()
    );

    // The same file works in the container's own root file system.
    // So only the first of the three commands prints anything: the UID 0.
    let script = "cp -p /data/busybox /busybox; su app -c '/busybox su -c \"id -u\"; /data/busybox su -c \"id -u\"; head -c1 /data/zero; true'";
    assert_eq!(agent.output(&with_volume(host.script("base", script), "/data")), "0\n");
}

#[test]
fn symlinks_in_the_image_cannot_redirect_mounts_to_the_host() {
    let Some(mut host) = Host::new() else { return };
    let share = tempfile::tempdir_in("/var/lib").unwrap();
    let dir = share.path().to_str().unwrap();
    fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
    host.policy.writable_paths = vec![share.path().to_owned().into()];
    let mut agent = host.start();

    host.registry.push("link", "{}", &[Layer::base().symlink("conf", dir)]);
    let mut launch = host.script("link", "true");
    let source = FileSource::Text("planted".to_owned());
    launch.params.files.push(LaunchFile { path: "/conf/a/b/file".to_owned(), executable: false, source });
    assert!(agent.run(&launch).reason.text().contains("Permission denied"));
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);

    host.registry.push("link", "{}", &[Layer::base().symlink("data", "/proc")]);
    assert!(
        agent
            .run(&with_volume(host.script("link", "true"), "/data"))
            .reason
            .text()
            .contains("a symlink leads")
    );
}

#[test]
fn symlinks_to_inherited_descriptors_reach_neither_layers_nor_the_host() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();

    // The test does not know which descriptors are open while the sandbox is set up, so it tries a range.
    let link = |layer: Layer, fd| layer.symlink(&format!("fd{fd}"), &format!("/proc/self/fd/{fd}"));
    host.registry.push("links", "{}", &[Layer::base(), (3..40).fold(Layer::default(), link)]);

    for fd in 3..40 {
        let mut launch = host.script("links", "true");
        let source = FileSource::Text(String::new());
        launch.params.files.push(LaunchFile {
            path: format!("/fd{fd}/etc/planted"),
            executable: false,
            source,
        });
        assert!(agent.run(&launch).reason.text().contains("cannot mount"));
    }

    assert_eq!(agent.output(&host.script("base", "find /etc -name planted")), "");
}

#[test]
fn files_in_a_shared_directory_stay_private_to_their_tenant() {
    let Some(mut host) = Host::new() else { return };
    let share = tempfile::tempdir().unwrap();
    fs::set_permissions(&share, Permissions::from_mode(0o1777)).unwrap();
    host.policy.writable_paths = vec![share.path().to_owned().into()];
    let mut agent = host.start();
    let mut run = |tenant: u32, script: &str| {
        let mut launch = host.script("base", &format!("cd {}; {script}", share.path().display()));
        launch.params.tenant_user = Some(0x7E00_0000 + tenant);
        agent.output(&launch)
    };

    run(1, "echo a > by-root; su app -c 'echo b > by-app'");
    assert_eq!(run(2, "set +e; chmod 644 *; cat *; su app -c 'cat *'; rm -f *; true"), "");
    assert_eq!(run(1, "cat by-root; su app -c 'cat by-app'"), "a\nb\n");
}
