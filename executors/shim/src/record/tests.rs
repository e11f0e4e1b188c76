use std::fs;

use super::*;
use crate::cgroup::CgroupSet;
use crate::process::Process;

fn an_order() -> LaunchSpec {
    LaunchSpec {
        attempt: 7,
        name: "run.step.0.1".into(),
        boot_id: "b".into(),
        command: vec!["sh".into(), "-c".into(), "echo 'a\nb' \\n".into(), String::new()],
        environment: vec![("A".into(), "x=y\nz".into()), ("EMPTY".into(), String::new())],
        namespaces: true,
        sandbox: Some(SandboxSpec {
            root: "/data/root".into(),
            shows: vec!["/srv/a b".into()],
            shares: vec!["/data/in".into(), "/data/out".into()],
            shares_owner: Some(90_000),
            user: Some(70_000),
            no_network: true,
            network: Some("/run/netns/n1".into()),
            name_servers: Some("/run/servers".into()),
            upload: Some("/uploads/a.1/files".into()),
            owner: Some(70_001),
            groups: vec![44, 110],
            capabilities: vec![10, 13],
            devices: vec!["/dev/fuse".into()],
            image: Some("/images/a b".into()),
            all_system_calls: true,
            volumes: vec![VolumeSpec { from: "/v/a.b.1".into(), at: "/data".into(), read_only: true }],
        }),
        groups: CgroupSet { unified: Some("/g/u".into()), v1: [("memory".to_owned(), "/g/m".into())].into() },
        files: vec![
            FileSpec { path: "a b".into(), executable: true, source: FileSource::Text("".into()) },
            FileSpec {
                path: "c".into(),
                executable: false,
                source: FileSource::Download { url: "http://x".into(), sha256: "0a".into(), unpack: true },
            },
        ],
        run_dir: Some("/runs/a b".into()),
        needs_run_dir: true,
        shim_groups: vec!["/g/shims".into()],
        end_with: Some(Process { pid: 3, start_ticks: 9 }),
        leash: Some(DisconnectSpec { span_ms: 30_000, grace_ms: 500, contact: "/data/contact".into() }),
        open_files: Some(1024),
        secrets: Some(crate::launch::secrets::SecretDir("/m/a b".into())),
        log: LogSizes::default(),
    }
}

#[test]
fn a_record_reads_back_what_was_written() {
    let order = an_order();
    assert_eq!(LaunchSpec::decode(&order.encode()).unwrap(), order);
    let exit = ExitRecord {
        outcome: Outcome::NotStarted { cause: "no such\nfile".into(), fault: Fault::Lacking },
        oom: false,
        started_ms: None,
        finished_ms: 5,
        ran_ms: 0,
        memory_peak: 0,
        cpu_ms: 0,
        log_lost: 0,
        leftover: true,
        stopped: true,
        log_ends: LogEnds { stdout: Some(5), stderr: None },
    };
    assert_eq!(ExitRecord::decode(&exit.encode()).unwrap(), exit);
    let disconnected = ExitRecord { outcome: Outcome::Disconnected, ..exit };
    assert_eq!(ExitRecord::decode(&disconnected.encode()).unwrap(), disconnected);
}

#[test]
fn a_carriage_return_stays_where_it_was() {
    let mut order = an_order();
    order.command = vec!["printf".into(), "a\r".into(), "\r\n".into(), "\\r".into(), "\\\r".into()];
    assert_eq!(LaunchSpec::decode(&order.encode()).unwrap(), order);
}

#[test]
fn a_record_cut_anywhere_counts_as_absent() {
    let bytes = an_order().encode();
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
fn a_flipped_bit_is_noticed() {
    let bytes = an_order().encode();
    for place in 0..bytes.len() {
        let mut broken = bytes.clone();
        broken[place] ^= 1;
        assert!(LaunchSpec::decode(&broken).is_err(), "{place}");
    }
}

#[test]
fn a_record_of_another_kind_is_an_error() {
    assert!(matches!(ExitRecord::decode(&an_order().encode()), Err(Error::Kind { .. })));
}
