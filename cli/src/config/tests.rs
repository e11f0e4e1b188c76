//! Tests of loading and validating the settings of servers and agents.
//!
//! `Flag::new(setting, flag, value)` overrides a setting as if that flag were on the command line.

use super::*;

fn loaded(flags: Vec<Flag>) -> Result<Loaded<Settings>, config::Error> {
    loaded_with(&[], flags)
}

fn loaded_with(env: &[(&str, &str)], flags: Vec<Flag>) -> Result<Loaded<Settings>, config::Error> {
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    finish(config::load(None, env, flags)?)
}

#[test]
fn defaults_and_a_list_of_peers_are_valid() {
    loaded(Vec::new()).unwrap();
    let loaded =
        loaded(vec![Flag::new("server.peers", "--peers", "a:7071,10.0.0.2:7071,[::1]:7071")]).unwrap();
    assert_eq!(loaded.value.server.peers.len(), 3);
}

#[test]
fn every_variable_may_be_empty() {
    let defaults = loaded(Vec::new()).unwrap();
    for (key, _, _) in defaults.settings() {
        let variable = format!("BERTH_{}", key.replace('.', "_").to_ascii_uppercase());
        let found = loaded_with(&[(variable.as_str(), "")], Vec::new()).unwrap();
        assert!(found.value == defaults.value && found.warnings.is_empty(), "{variable}");
    }
}

#[test]
fn shows_backup_defaults_only_while_they_apply() {
    let show = |flags| loaded(flags).unwrap().show();
    let to = || Flag::new("server.backup.to", "--to", "/backups/");
    assert!(show(Vec::new()).contains("# server.backup.interval "));
    assert!(show(vec![to()]).contains("\nserver.backup.generations = 48 "));
    let shown = show(vec![to(), Flag::new("server.backup.generations", "--generations", 3)]);
    assert!(shown.contains("\nserver.backup.generations = 3 "), "{shown}");
    assert!(shown.contains("\nserver.backup.interval = \"1h\" "), "{shown}");
}

#[test]
fn standby_requires_a_join_token() {
    let standby = || Flag::new("server.standby", "--standby", true);
    assert!(loaded(vec![standby()]).unwrap_err().to_string().contains("join-token"));
    loaded(vec![standby(), Flag::new("server.join", "--join", "a:1/berth_x")]).unwrap();
}

#[test]
fn public_listener_requires_tls_or_insecure() {
    let listen = || Flag::new("server.listen", "--listen", "0.0.0.0:7070");
    // A new single-server cluster uses TLS; one started from a list without a secret does not.
    let members = || Flag::new("server.peers", "--peers", "10.0.0.1:7071,10.0.0.2:7071,10.0.0.3:7071");
    loaded(vec![listen(), members(), Flag::new("server.secret_file", "secret", "/server.pem")]).unwrap();
    let text = loaded(vec![listen(), members()]).unwrap_err().to_string();
    assert!(text.contains("--insecure") && text.contains("--listen"), "{text}");
    loaded(vec![listen(), members(), Flag::new("server.insecure", "--insecure", true)]).unwrap();
    loaded(vec![listen()]).unwrap();
}

#[test]
fn metrics_can_be_public_without_insecure() {
    let listen = ("BERTH_SERVER_METRICS_LISTEN", "0.0.0.0:7072");
    assert!(loaded_with(&[listen], Vec::new()).unwrap_err().to_string().contains("server.metrics_public"));
    loaded_with(&[listen, ("BERTH_SERVER_METRICS_PUBLIC", "true")], Vec::new()).unwrap();
}

#[test]
fn policy_paths_can_be_per_tenant_unless_a_task_could_redirect_them() {
    let load = |paths| loaded_with(&[("BERTH_POLICY_WRITABLE_PATHS", paths)], Vec::new());
    load("['/data/${tenant}', { path = '/lake', tenants = ['acme'] }]").unwrap();
    assert!(load("/data,/data/${tenant}").unwrap_err().to_string().contains("symlink"));
}

#[test]
fn node_policy_reserves_the_configured_ports() {
    let env = [
        ("BERTH_POLICY_STATIC_PORTS", r#"[80, "9000-9999"]"#),
        ("BERTH_POLICY_IMAGES", r#"[{ name = "tools/*" }]"#),
        ("BERTH_SERVER_PEER_LISTEN", "127.0.0.1:9001"),
        ("BERTH_AGENT_SERVERS", "berth.example:9002"),
    ];
    let policy = loaded_with(&env, Vec::new()).unwrap().value.node_policy();
    assert_eq!((policy.static_ports.len(), policy.images.len()), (2, 1));
    assert!([9001, 9002].iter().all(|port| policy.berth_ports.contains(port)), "{policy:?}");
}

#[test]
fn sample_file_is_valid_with_and_without_examples() {
    let sample = include_str!("../../../packaging/berth.toml");
    let uncommented = |line: &str| {
        let setting = line.strip_prefix("# ").filter(|line| {
            line.split_once(" = ")
                .is_some_and(|(key, _)| key.chars().all(|c| c.is_ascii_lowercase() || c == '_'))
        });
        setting.unwrap_or(line).to_owned()
    };
    let all: Vec<String> = sample.lines().map(uncommented).collect();
    assert!(all.iter().any(|line| line == "cpu = \"6\""));
    for text in [sample.to_owned(), all.join("\n")] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let loaded = config::load::<Settings>(Some(file.path()), std::iter::empty(), Vec::new()).unwrap();
        config::Error::from_problems(problems(&loaded)).unwrap();
    }
}

#[test]
fn agent_servers_come_from_flag_or_client_variable() {
    let env = [("BERTH_SERVER", "a:7070,b:7070")];
    let found = loaded_with(&env, Vec::new()).unwrap();
    assert_eq!(found.value.agent.servers, ["a:7070", "b:7070"]);
    assert_eq!(found.origin("agent.servers").to_string(), "from env BERTH_SERVER");
    let flag = Flag::new("agent.servers", "--server", "c:7070");
    assert_eq!(loaded_with(&env, vec![flag]).unwrap().value.agent.servers, ["c:7070"]);
}

#[test]
fn agent_accepts_amounts_in_display_format() {
    let agent =
        |memory: &str| loaded(vec![Flag::new("agent.memory", "memory", memory)]).map(|l| l.value.agent);

    // 1.5 GiB is three times 512 MiB.
    assert_eq!(agent("1.5Gi").unwrap().memory_bytes(), Ok(Some(3 << 29)));
    assert!(agent("1.5").unwrap_err().to_string().contains("512Mi"));
}

fn agent_from_file(bytes: &[u8]) -> Agent {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    let loaded = config::load::<Settings>(Some(file.path()), std::iter::empty(), Vec::new());
    loaded.unwrap().value.agent
}

#[test]
fn amounts_without_a_unit_need_no_quotes() {
    let agent = agent_from_file(b"[agent]\ncpu = 4\nresources = { license = 5, gpu = '/dev/a' }");
    assert_eq!(agent.cpu_milli(), Ok(Some(4000)));
    assert_eq!([&agent.resources["license"], &agent.resources["gpu"]], ["5", "/dev/a"]);

    assert_eq!(agent_from_file(b"[agent]\nreserved_cpu = 0.5").reserved_cpu_milli(), Ok(Some(500)));
}

#[test]
fn file_may_be_utf16_with_any_line_end() {
    let text = "\u{feff}# the node\r[agent]\r\nname = 'a'\r";
    let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(agent_from_file(&bytes).name.as_deref(), Some("a"));
}

#[test]
fn rejects_invalid_lists_of_peers() {
    for invalid in ["a", "1=a:1", "a:0", "0.0.0.0:7071", "a:1,b:1,a:1"] {
        assert!(loaded(vec![Flag::new("server.peers", "--peers", invalid)]).is_err(), "{invalid}");
    }
}

#[test]
fn grpc_certificate_and_key_require_each_other() {
    let certificate = || Flag::new("server.grpc_certificate", "--grpc-certificate", "/chain.pem");
    let key = || Flag::new("server.grpc_key", "--grpc-key", "/key.pem");

    assert!(loaded(vec![certificate(), key()]).is_ok());
    assert!(loaded(vec![certificate()]).is_err());
    assert!(loaded(vec![key()]).is_err());
}
