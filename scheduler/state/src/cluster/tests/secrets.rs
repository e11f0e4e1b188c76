//! Tests for keeping the former values of secrets as long as a run can print them.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, ReencryptedValue};
use berth_types::encoding::{Bytes, hash};
use berth_types::id::{RunHandle, TenantHandle};
use berth_types::time::Millis;

use crate::testing::{Cluster, parse_job};

fn set(cluster: &mut Cluster, name: &str, value: u8) {
    let ciphertext = Bytes(vec![value]);
    let command = Command::SetSecret {
        tenant: "default".into(),
        name: name.into(),
        ciphertext,
        store: None,
        is_database: false,
        shared: false,
        source: None,
    };
    assert_eq!(cluster.execute(command), Reply::Done);
}

fn delete(cluster: &mut Cluster, name: &str) {
    assert_eq!(
        cluster.execute(Command::DeleteSecret { tenant: "default".into(), name: name.into() }),
        Reply::Done
    );
}

fn start_reader(cluster: &mut Cluster) -> RunHandle {
    cluster.run(parse_job(
        "reader",
        "tasks: [{ name: t, exec: { command: [env] }, env: { KEY: '${secrets.key}' } }]",
    ))
}

fn forget_unused(cluster: &mut Cluster) {
    cluster.execute(Command::ForgetSecretValues(cluster.state.unused_retired_values()));
}

fn masked(cluster: &Cluster, run: RunHandle) -> Vec<u8> {
    let values = cluster.state.masked_values(&(TenantHandle(0), "key".into()), cluster.state.run(run).into());
    let mut values = Vec::from_iter(values.into_iter().map(|value| value.0[0]));
    values.sort_unstable();
    values
}

#[test]
fn former_values_last_only_for_the_runs_that_may_have_used_them() {
    let mut cluster = Cluster::new();
    for name in ["key", "unused"] {
        set(&mut cluster, name, 1);
        delete(&mut cluster, name);
    }
    cluster.sleep(Millis(1));

    set(&mut cluster, "key", 2);
    let run = start_reader(&mut cluster);
    (3..10).for_each(|value| set(&mut cluster, "key", value));
    delete(&mut cluster, "key");
    set(&mut cluster, "key", 10);

    forget_unused(&mut cluster);
    assert_eq!(masked(&cluster, run), Vec::from_iter(2..=10));
    assert_eq!(cluster.state.tables().retired_secrets().len(), 8, "2 to 8, and the last ones");

    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    cluster.sleep(Millis::from_secs(100 * 86_400));
    cluster.advance_all();
    cluster.sleep(Millis::from_secs(100 * 86_400));
    cluster.advance_all();
    forget_unused(&mut cluster);
    assert_eq!(cluster.state.tables().retired_secrets().len(), 0);
}

#[test]
fn finished_run_keeps_no_value_that_was_set_after_its_end() {
    let mut cluster = Cluster::new();
    set(&mut cluster, "key", 1);
    let run = start_reader(&mut cluster);
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });

    cluster.sleep(Millis(1));
    (2..=20).for_each(|value| set(&mut cluster, "key", value));
    forget_unused(&mut cluster);
    assert_eq!(masked(&cluster, run), [1, 16, 17, 18, 19, 20]);
    assert_eq!(cluster.state.tables().retired_secrets().len(), 1);
}

#[test]
fn key_rotation_reaches_the_values_of_a_deleted_secret() {
    let mut cluster = Cluster::new();
    set(&mut cluster, "key", 1);
    let run = start_reader(&mut cluster);
    delete(&mut cluster, "key");

    let key = (TenantHandle(0), "key".to_owned());
    assert_eq!(cluster.state.next_sealed_secret((TenantHandle(0), String::new())), Some(&key));

    let replaces = hash::fingerprint(cluster.state.sealed_values(&key)[0]);
    let value =
        ReencryptedValue { tenant: "default".into(), name: key.1, replaces, ciphertext: Bytes(vec![7]) };
    cluster.execute(Command::ReencryptSecrets(vec![value]));
    assert_eq!(masked(&cluster, run), [7]);
}
