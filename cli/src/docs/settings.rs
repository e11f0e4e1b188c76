//! Generates the settings reference: keys and defaults from the loader, and descriptions from the fields' doc
//! comments.

use std::iter;

use berth_daemon::config;

use super::markdown_line;
use crate::config::Settings;
use crate::session::local_socket;

/// Each section, and the source file that defines its struct.
const SECTIONS: [(&str, &str); 7] = [
    ("server", include_str!("../config/server.rs")),
    ("server.backup", include_str!("../config/backup.rs")),
    ("server.sso", include_str!("../config/sso.rs")),
    ("agent", include_str!("../config/agent.rs")),
    ("agent.python", include_str!("../config/python.rs")),
    ("policy", include_str!("../../../executors/src/policy.rs")),
    ("log", include_str!("../../../lib/daemon/src/telemetry.rs")),
];

const INTRODUCTION: &str = "# Configuration reference

Settings for `berth server` and `berth agent`, generated from the source code. Put them in a TOML file and pass it with `--config`.
Environment variables such as `BERTH_SERVER_LISTEN` override the file, and flags override both. `berth config show` prints the source of each value.
An unknown key in the file is an error, and an unknown `BERTH_*` variable a warning. An empty variable counts as unset.

The defaults shown are for root. For other users, the socket is in a per-user directory.
";

pub(super) fn page() -> String {
    let defaults = config::load::<Settings>(None, iter::empty(), Vec::new()).unwrap();
    let mut text = INTRODUCTION.to_owned();
    let mut rows = 0;
    for (section, source) in SECTIONS {
        text += &format!("\n## [{section}]\n\n| Key | Default | Description |\n|---|---|---|\n");
        for (key, default, _) in defaults.settings() {
            let Some((parent, field)) = key.rsplit_once('.') else { continue };
            if parent != section {
                continue;
            }

            let default = default.map(|value| format!("`{value}`")).unwrap_or_default();
            text += &format!("| `{field}` | {default} | {} |\n", comment(source, field));
            rows += 1;
        }
    }

    assert_eq!(rows, defaults.settings().count(), "a section is missing from SECTIONS");
    text.replace(local_socket::own_socket().to_str().unwrap(), "/run/berth/server.sock")
}

/// Returns the doc comment of a struct field in `source`, as one line of Markdown.
fn comment(source: &str, field: &str) -> String {
    let declares =
        |line: &str| line.starts_with("pub") && line.split(' ').nth(1) == Some(&format!("{field}:"));
    let above = source.lines().rev().map(str::trim).skip_while(|line| !declares(line)).skip(1);
    let mut lines: Vec<_> =
        above.filter(|line| !line.starts_with("#[")).map_while(|line| line.strip_prefix("///")).collect();
    assert!(!lines.is_empty(), "setting `{field}` has no doc comment");

    lines.reverse();
    markdown_line(&lines.concat()).replace(". `None`", ". Unset").replace("`None`", "unset")
}
