//! Checks that the systemd units contain the settings that the daemons rely on.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::fs;

/// Parses a unit file into a map keyed by `Section.Key`, ignoring comments.
fn unit(name: &str) -> BTreeMap<String, Vec<String>> {
    let path = format!("{}/../../packaging/systemd/{name}.service", env!("CARGO_MANIFEST_DIR"));
    let text = fs::read_to_string(path).unwrap().replace("\\\n", " ");
    let mut keys = BTreeMap::<String, Vec<String>>::new();
    let mut section = String::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            section = name.to_owned();
            continue;
        }
        let (key, value) = line.split_once('=').unwrap_or_else(|| panic!("`{line}` is not a setting"));
        keys.entry(format!("{section}.{key}")).or_default().push(value.to_owned());
    }
    keys
}

fn assert_settings(name: &str, expected: &[(&str, &str)]) {
    let unit = unit(name);
    for (key, value) in expected {
        assert_eq!(unit.get(*key), Some(&vec![(*value).to_owned()]), "{name}: {key}");
    }
    assert!(unit["Service.ExecStart"][0].starts_with("/usr/local/bin/berth "), "{name}");
    assert!(
        unit["Service.LimitNOFILE"][0].ends_with(":1048576"),
        "{name}: the daemon raises the soft limit to this hard limit"
    );
}

#[test]
fn agent_unit_preserves_tasks_and_delegates_cgroups() {
    assert_settings(
        "berth-agent",
        &[
            ("Service.KillMode", "process"),
            ("Service.Delegate", "yes"),
            ("Service.Restart", "on-failure"),
            ("Service.OOMPolicy", "continue"),
            ("Service.TasksMax", "infinity"),
            ("Service.Type", "exec"),
            ("Unit.StartLimitIntervalSec", "0"),
        ],
    );
    let unit = unit("berth-agent");
    // These settings would change the tasks' view of the host, or kill the tasks when the agent stops.
    for forbidden in ["PrivateTmp", "ProtectSystem", "ProtectHome", "PrivateMounts", "DynamicUser", "User"] {
        assert!(!unit.contains_key(&format!("Service.{forbidden}")), "{forbidden}");
    }

    // Only the host's shutdown may stop the tasks.
    assert!(unit["Service.ExecStop"][0].contains("= stopping ] || exit 0;"));
}

#[test]
fn server_unit_restarts_and_is_unprivileged() {
    assert_settings(
        "berth-server",
        &[
            ("Service.Restart", "on-failure"),
            ("Service.NoNewPrivileges", "yes"),
            ("Service.DynamicUser", "yes"),
            ("Service.StateDirectory", "berth-server"),
            ("Unit.StartLimitIntervalSec", "0"),
        ],
    );
    assert!(unit("berth-server")["Service.ExecStart"][0].contains("--data-dir /var/lib/berth-server"));
}
