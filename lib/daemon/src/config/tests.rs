//! Loads a small configuration tree from a file, environment variables and flags.
//!
//! `Flag::new(key, flag, value)` is a command-line flag that sets a key. An *origin* says where a value was
//! set.

use std::collections::BTreeMap;
use std::fs;
use std::iter;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Error, Flag, Kind, Loaded, Origin, Sections, load};
use crate::telemetry;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Tree {
    log: telemetry::Config,
    server: Server,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Server {
    listen: SocketAddr,
    members: Vec<String>,
    tick: String,
    log_max: Size,
    insecure: bool,
    queue: u32,
    shared_dir: Option<PathBuf>,
}

/// A test type for values that are written as strings and can fail to parse: a size in Mi or Gi.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Size(u64);

impl TryFrom<String> for Size {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let number = |unit| text.strip_suffix(unit).and_then(|number| number.parse::<u64>().ok());
        let mib = number("Mi").or_else(|| number("Gi").map(|gib| gib * 1024));
        mib.map(Self).ok_or_else(|| format!("\"{text}\" is not a size"))
    }
}

impl From<Size> for String {
    fn from(size: Size) -> Self {
        format!("{}Mi", size.0)
    }
}

impl Default for Server {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 7480)),
            members: Vec::new(),
            tick: "50ms".to_owned(),
            log_max: Size(64),
            insecure: false,
            queue: 4096,
            shared_dir: None,
        }
    }
}

impl Sections for Tree {
    const OPTIONAL: &'static [(&'static str, Kind)] = &[("server.shared_dir", Kind::String)];
    const ALIASES: &'static [(&'static str, &'static str)] = &[("BERTH_TEST_MEMBERS", "server.members")];
}

/// Loads `text` as the file `berth.toml`. The temporary directory is removed from the error's text.
fn load_from(text: &str, env: &[(&str, &str)], flags: Vec<Flag>) -> Result<Loaded<Tree>, String> {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("berth.toml");
    fs::write(&path, text).unwrap();
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let prefix = format!("{}/", home.path().display());
    load::<Tree>(Some(&path), env, flags).map_err(|error| error.to_string().replace(&prefix, ""))
}

#[test]
fn precedence_is_flag_env_file_default() {
    let text = "[server]\ntick = \"1s\"\nlog_max = \"1Gi\"\nqueue = 7\n";
    let env = [("BERTH_SERVER_LOG_MAX", "2Gi"), ("BERTH_SERVER_QUEUE", "8"), ("PATH", "/bin")];
    let loaded = load_from(text, &env, vec![Flag::new("server.queue", "--queue", 9)]).unwrap();
    let server = &loaded.value.server;
    assert_eq!((server.queue, server.log_max, server.tick.as_str()), (9, Size(2048), "1s"));
    assert_eq!(*loaded.origin("server.listen"), Origin::Default);
    assert!(matches!(loaded.origin("server.tick"), Origin::File { line: 2, .. }));
    assert_eq!(*loaded.origin("server.log_max"), Origin::Env { name: "BERTH_SERVER_LOG_MAX".to_owned() });
    assert_eq!(*loaded.origin("server.queue"), Origin::Flag { name: "--queue".to_owned() });
}

#[test]
fn listing_shows_origins_and_round_trips() {
    let loaded =
        load_from("labels = { zone = \"a\" }\n[server]\nmembers = [\"a:1\"]\n", &[], Vec::new()).unwrap();
    let listing = loaded.show();
    assert!(listing.contains("server.listen = \"127.0.0.1:7480\""), "{listing}");
    assert!(
        listing.lines().any(|line| line.starts_with("# server.shared_dir") && line.ends_with("# not set")),
        "{listing}"
    );
    assert!(
        listing
            .lines()
            .any(|line| line.starts_with("server.members = [\"a:1\"]") && line.ends_with("berth.toml:3"))
    );
    let again = load_from(&listing, &[], Vec::new()).unwrap();
    assert_eq!(again.value.labels, loaded.value.labels);
    assert_eq!(again.value.server.members, loaded.value.server.members);
}

#[test]
fn reports_all_errors_with_origin_and_hint() {
    let text = "[server]\nlistn = \"127.0.0.1:1\"\ntick = 10\nlog_max = \"64 parrots\"\nlisten = \"here\"\n\n[serve]\nx = 1\n[log]\nformat = \"xml\"\n";
    let env = [("BERTH_SERVER_INSECURE", "perhaps"), ("BERTH_TASK_INDEX", "0")];
    let rejection = load_from(text, &env, vec![Flag::new("server.queue", "--queue", "-1")]).unwrap_err();
    let expected = [
        "the configuration has 8 errors:",
        "berth.toml:2: unknown key server.listn; did you mean server.listen?",
        "berth.toml:3: server.tick must be a quoted string, not an integer; the default is \"50ms\"",
        "berth.toml:4: server.log_max: \"64 parrots\" is not a size",
        "berth.toml:5: server.listen: invalid socket address syntax; the default is \"127.0.0.1:7480\"",
        "berth.toml:7: unknown key serve; did you mean server?",
        "berth.toml:10: log.format: unknown variant `xml`, expected `text` or `json`; the default is \"text\"",
        "BERTH_SERVER_INSECURE: \"perhaps\" is not true or false",
        "--queue: server.queue: invalid value: integer `-1`, expected u32; the default is 4096",
    ];
    for line in expected {
        assert!(rejection.contains(line), "{line}\nis missing in\n{rejection}");
    }
}

#[test]
fn syntax_error_includes_line() {
    let rejection = load_from("[server]\nqueue = 1\ntick = \n", &[], Vec::new()).unwrap_err();
    assert!(rejection.contains("berth.toml:3: "), "{rejection}");
}

#[test]
fn missing_file_error_mentions_flag() {
    let error = load::<Tree>(Some("/nowhere/berth.toml".as_ref()), iter::empty(), Vec::new()).unwrap_err();
    assert!(matches!(error, Error::Read { .. }) && error.to_string().contains("--config"), "{error}");
}

#[test]
fn parses_lists_and_maps_and_appends_repeated_flags() {
    let member = |value: &str| Flag::new("server.members", "--members", value);
    let env = [("BERTH_LABELS", "zone=a, rack=7"), ("BERTH_SERVER_SHARED_DIR", "/srv/shared")];
    let loaded = load_from("", &env, vec![member("a:1,b:2"), member("c:3")]).unwrap();
    assert_eq!(loaded.value.server.members, ["a:1", "b:2", "c:3"]);
    assert_eq!(loaded.value.labels["rack"], "7");
    assert_eq!(loaded.value.server.shared_dir.as_deref(), Some("/srv/shared".as_ref()));
}

#[test]
fn caller_validation_reports_origin() {
    let loaded = load_from("[server]\nqueue = 0\n", &[], Vec::new()).unwrap();
    let problem = loaded.problem("server.queue", "must be at least 1");
    let error = Error::from_problems(vec![problem]).unwrap_err().to_string();
    assert!(error.ends_with("berth.toml:2: server.queue: must be at least 1"), "{error}");
}

#[test]
fn alias_overrides_file_but_not_env_or_flag() {
    let text = "[server]\nmembers = [\"file:1\"]\n";
    let alias = ("BERTH_TEST_MEMBERS", "a:1,b:1");
    let own = ("BERTH_SERVER_MEMBERS", "own:1");
    let flag = || vec![Flag::new("server.members", "--members", "flag:1")];
    let env = |name: &str| Origin::Env { name: name.to_owned() };
    for (env, flags, members, origin) in [
        (vec![alias], Vec::new(), vec!["a:1", "b:1"], env("BERTH_TEST_MEMBERS")),
        (vec![alias, own], Vec::new(), vec!["own:1"], env("BERTH_SERVER_MEMBERS")),
        (vec![alias], flag(), vec!["flag:1"], Origin::Flag { name: "--members".to_owned() }),
    ] {
        let loaded = load_from(text, &env, flags).unwrap();
        assert_eq!(loaded.value.server.members, members);
        assert_eq!(*loaded.origin("server.members"), origin);
    }
}

#[test]
fn ignores_task_environment_variables() {
    let names = ["JOB", "TASK", "NODE", "LOGICAL_DATE", "AFTER_RUN", "PARAM_DAY", "SOCK"];
    let env = names.map(|name| (format!("BERTH_{name}"), "x".to_owned()));
    assert!(load::<Tree>(None, env.into_iter(), Vec::new()).unwrap().warnings.is_empty());
}

#[test]
fn unknown_variable_is_a_warning() {
    // Kubernetes sets the first two for Services that are named `berth` and `berth-server`.
    let env = [
        ("BERTH_SERVICE_HOST", "10.96.0.7"),
        ("BERTH_SERVER_PORT", "tcp://10.96.0.8:7070"),
        ("BERTH_VERSION", "0.1.0"),
        ("BERTH_SERVER_QUEU", "1"),
        ("BERTH_SERVER_TICK", "1s"),
        ("PATH", "/bin"),
    ];
    let loaded = load_from("", &env, Vec::new()).unwrap();

    assert_eq!(loaded.value.server.tick, "1s");
    assert_eq!(loaded.warnings.len(), 4, "{:?}", loaded.warnings);
    assert_eq!(
        loaded.warnings[3].to_string(),
        "BERTH_SERVER_QUEU: ignoring an unknown setting; did you mean BERTH_SERVER_QUEUE?"
    );
}

#[test]
fn empty_variable_is_unset() {
    let text = "labels = { zone = \"a\" }\n[server]\nqueue = 7\nmembers = [\"a:1\"]\n";
    let env = [
        ("BERTH_SERVER_QUEUE", ""),
        ("BERTH_SERVER_INSECURE", ""),
        ("BERTH_SERVER_LISTEN", ""),
        ("BERTH_SERVER_SHARED_DIR", ""),
        ("BERTH_SERVER_MEMBERS", ""),
        ("BERTH_LABELS", ""),
    ];
    let Tree { server, labels, .. } = load_from(text, &env, Vec::new()).unwrap().value;

    assert_eq!((server.queue, server.insecure, server.shared_dir), (7, false, None));
    assert_eq!((server.members.len(), labels.len()), (1, 1));
}
