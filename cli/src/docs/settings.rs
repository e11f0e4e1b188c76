//! The reference of the settings: keys and defaults from the loader, and meanings from the comments of their fields.

use std::iter;

use berth_daemon::config;

use super::line;
use crate::config::Tree;
use crate::session::local_socket;

/// Each section, and the file with its struct.
const SECTIONS: [(&str, &str); 4] = [
    ("server", include_str!("../config/server.rs")),
    ("agent", include_str!("../config/agent.rs")),
    ("policy", include_str!("../../../executors/src/policy.rs")),
    ("log", include_str!("../../../lib/daemon/src/telemetry.rs")),
];

const INTRODUCTION: &str = "# Settings

All settings of `berth server` and `berth agent`, made from their code. Write them into the TOML file that `--config` names.
A variable such as `BERTH_SERVER_LISTEN` overrides the file, and a flag overrides both. `berth config show` says where each value comes from.

The defaults are those of root. Other users have their socket in a directory of their own.
";

pub(super) fn page() -> String {
    let defaults = config::load::<Tree>(None, iter::empty(), Vec::new()).unwrap();
    let (mut text, mut rows) = (INTRODUCTION.to_owned(), 0);
    for (section, source) in SECTIONS {
        text += &format!("\n## [{section}]\n\n| key | default | meaning |\n|---|---|---|\n");
        for (key, default, _) in defaults.settings() {
            let Some(field) = key.strip_prefix(&format!("{section}.")) else { continue };
            let default = default.map(|value| format!("`{value}`")).unwrap_or_default();
            text += &format!("| `{field}` | {default} | {} |\n", comment(source, field));
            rows += 1;
        }
    }
    assert_eq!(rows, defaults.settings().count(), "SECTIONS lacks a section");
    text.replace(local_socket::own_socket().to_str().unwrap(), "/run/berth/server.sock")
}

fn comment(source: &str, field: &str) -> String {
    let declares =
        |line: &str| line.starts_with("pub") && line.split(' ').nth(1) == Some(&format!("{field}:"));
    let above = source.lines().rev().map(str::trim).skip_while(|line| !declares(line)).skip(1);
    let mut lines: Vec<_> =
        above.filter(|line| !line.starts_with("#[")).map_while(|line| line.strip_prefix("///")).collect();
    assert!(!lines.is_empty(), "the setting `{field}` needs a comment");
    lines.reverse();
    line(&lines.concat()).replace(". `None`", ". Unset").replace("`None`", "unset")
}
