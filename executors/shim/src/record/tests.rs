//! Tests of the checksummed files through which the agent and a task's shim exchange its spec and result.

use std::fs;

use super::*;
use crate::cgroup::CgroupSet;
use crate::process::Process;

/// Returns a spec with nearly every field set. The values are arbitrary, and include strings that are awkward
/// to encode.
pub(crate) fn sample_spec() -> LaunchSpec {
    LaunchSpec {
        attempt: 7,
        name: "run.step.0.1".into(),
        boot_id: "b".into(),
        command: vec!["sh".into(), "-c".into(), "echo 'a\nb' \\n".into(), String::new()],
        environment: vec![("A".into(), "x=y\nz".into()), ("EMPTY".into(), String::new())],
        secret_environment: vec![
            ("B".into(), vec![Part::Text("\nsecret_env_part secret x".into()), Part::Secret("db/pw".into())]),
            ("C".into(), vec![Part::Text(String::new()), Part::Text("begin".into())]),
        ],
        node_variables: vec![("SSL_CERT_FILE".into(), "/etc/ca.pem".into())],
        namespaces: true,
        preloader: Some(vec!["python3".into()]),
        sandbox: Some(SandboxSpec {
            root: "/data/root".into(),
            minimal_root: true,
            venv: Some("/venvs/a.1/venv".into()),
            read_only_paths: vec!["/srv/a b".into()],
            private_files: vec!["/etc/berth/berth.toml".into()],
            reads_as_owner: true,
            writable_paths: vec!["/data/in".into(), "/data/out".into()],
            writable_paths_owner: Some(90_000),
            user: Some(70_000),
            no_network: true,
            network: Some("/run/netns/n1".into()),
            hosts: Some("/data/hosts/acme".into()),
            hostname: Some("web-0".to_owned()),
            resolv_conf: Some("/run/servers".into()),
            upload: Some("/uploads/a.1/files".into()),
            owner: Some(70_001),
            groups: vec![44, 110],
            capabilities: vec![10, 13],
            devices: vec!["/dev/fuse".into()],
            container: Some(Box::default()),
            shares_files: true,
            disable_seccomp: true,
            volumes: vec![VolumeSpec { source: "/v/a.b.1".into(), target: "/data".into(), read_only: true }],
        }),
        cgroups: CgroupSet {
            unified: Some("/g/u".into()),
            v1: [("memory".to_owned(), "/g/m".into())].into(),
        },
        files: vec![
            FileSpec {
                path: "s".into(),
                executable: false,
                source: FileSource::SecretText(vec![Part::Secret("k".into())]),
            },
            FileSpec { path: "a b".into(), executable: true, source: FileSource::Text("".into()) },
            FileSpec {
                path: "c".into(),
                executable: false,
                source: FileSource::Download { url: "http://x".into(), sha256: "0a".into(), unpack: true },
            },
        ],
        run_dir: Some("/runs/a b".into()),
        needs_run_dir: true,
        slot: "run.step.0.1".into(),
        may_reuse_slot: true,
        is_built_in: false,
        warning: None,
        earlier_cpu_us: 7,
        project: Some("/uploads/a/files".into()),
        venv: Some(BuildSpec {
            entry: "/venvs/a.1".into(),
            command: vec!["python3".into(), "two\nlines".into()],
            variables: vec![("A".into(), vec![Part::Secret("a".into())])],
            read_only_paths: vec!["/home/a/uv".into()],
        }),
        shim_cgroups: vec!["/g/shims".into()],
        stop_with: Some(Process { pid: 3, start_ticks: 9 }),
        stop: Default::default(),
        disconnect_timeout: Some(DisconnectSpec {
            attempt: 7,
            timeout_ms: 30_000,
            freeze_limit_ms: Some(60_000),
            grace_ms: 500,
            contact: "/data/contact".into(),
        }),
        open_files: Some(1024),
        secrets: Some(SecretDir("/m/a b".into())),
        log: LogSizes::default(),
    }
}

#[test]
fn records_round_trip() {
    let spec = sample_spec();
    assert_eq!(LaunchSpec::decode(&spec.encode()).unwrap(), spec);
    let exit = ExitRecord {
        outcome: Outcome::NotStarted { cause: "no such\nfile".into(), source: FailureSource::MissingProgram },
        oom: false,
        started_ms: None,
        finished_ms: 5,
        ran_ms: 0,
        memory_peak: 0,
        cpu_ms: 0,
        log_lost: 0,
        has_survivors: true,
        stopped: true,
        log_ends: LogEnds { stdout: Some(5), stderr: None },
    };
    assert_eq!(ExitRecord::decode(&exit.encode()).unwrap(), exit);
    let disconnected = ExitRecord { outcome: Outcome::Disconnected, ..exit };
    assert_eq!(ExitRecord::decode(&disconnected.encode()).unwrap(), disconnected);
}

#[test]
fn preserves_carriage_returns() {
    let mut spec = sample_spec();
    spec.command = vec!["printf".into(), "a\r".into(), "\r\n".into(), "\\r".into(), "\\\r".into()];
    assert_eq!(LaunchSpec::decode(&spec.encode()).unwrap(), spec);
}

#[test]
fn truncated_record_is_treated_as_missing() {
    let bytes = sample_spec().encode();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("order.rec");
    for length in 0..bytes.len() {
        fs::write(&path, &bytes[..length]).unwrap();
        assert!(LaunchSpec::read(&path).unwrap().is_none(), "{length}");
    }
    fs::remove_file(&path).unwrap();
    assert!(LaunchSpec::read(&path).unwrap().is_none());
}

#[test]
fn detects_bit_flips() {
    let bytes = sample_spec().encode();
    for position in 0..bytes.len() {
        let mut broken = bytes.clone();
        broken[position] ^= 1;
        assert!(LaunchSpec::decode(&broken).is_err(), "{position}");
    }
}

#[test]
fn rejects_other_record_kind() {
    assert!(matches!(ExitRecord::decode(&sample_spec().encode()), Err(Error::Kind { .. })));
}

#[test]
fn only_a_missing_or_torn_record_is_absent() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(RUN_FILE);
    assert_eq!(RunRecord::find(&path).unwrap(), None);

    let intact = |version: u32, body: &str| {
        format!("berth-record {version} run {} {:08x}\n{body}", body.len(), crc32c::crc32c(body.as_bytes()))
    };
    fs::write(&path, intact(2, "{}").trim_end_matches('}')).unwrap();
    assert_eq!(RunRecord::find(&path).unwrap(), None);

    for content in [intact(2, "{}").into_bytes(), intact(3, "{}").into_bytes(), sample_spec().encode()] {
        fs::write(&path, content).unwrap();
        let error = RunRecord::find(&path).unwrap_err();
        assert!(is_unsupported(&error) && error.to_string().contains(RUN_FILE), "{error}");
    }
}

/// A launch spec with arbitrary fields.
#[derive(serde::Serialize, serde::Deserialize)]
struct Untyped(serde_json::Value);

impl Record for Untyped {
    const KIND: &'static str = LaunchSpec::KIND;
}

fn decode_with(field: &str, value: serde_json::Value) -> Result<LaunchSpec, Error> {
    let mut record = Untyped::decode(&sample_spec().encode()).unwrap();
    record.0[field] = value;
    LaunchSpec::decode(&record.encode())
}

#[test]
fn ignores_unknown_fields() {
    assert_eq!(decode_with("added_later", true.into()).unwrap(), sample_spec());
}

#[test]
fn rejects_invalid_fields_without_quoting_them() {
    let error = decode_with("attempt", "hunter2".into()).unwrap_err();
    assert!(!format!("{error} {error:?}").contains("hunter2"), "{error:?}");
    assert!(matches!(decode_with("command", serde_json::json!([])), Err(Error::Invalid { .. })));
}
