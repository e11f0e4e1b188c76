//! Checks that the current build reads each recorded shim record, and writes it again with the same names and values.
//! An agent or a shim of the release can then read what the current build writes.

use std::collections::BTreeSet;
use std::io::Read as _;

use anyhow::{Context as _, Result, bail, ensure};
use berth_shim::fence::FenceRecord;
use berth_shim::progress::{Notified, Progress};
use berth_shim::record::{Contact, ExitRecord, LaunchSpec, Record, RunRecord, SecretValues};
use serde_json::Value;

use super::host::{archive, corpora};

/// The number of kinds that a node without a container engine stores.
const KINDS: usize = 8;

#[test]
fn shim_records_keep_their_names_and_values() -> Result<()> {
    for corpus in corpora()? {
        let mut kinds = BTreeSet::new();
        for entry in archive(&corpus)?.entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            let mut stored = String::new();
            if path.extension().is_some_and(|extension| extension == "rec") {
                entry.read_to_string(&mut stored)?;
            }

            // The file of an exit record is allocated before the task starts.
            let Some(kind) = stored.split(' ').nth(2) else { continue };
            check(kind, &stored).context(path.display().to_string())?;
            kinds.insert(kind.to_owned());
        }
        ensure!(kinds.len() >= KINDS, "{} has only {kinds:?}", corpus.display());
    }
    Ok(())
}

fn check(kind: &str, stored: &str) -> Result<()> {
    let written = match kind {
        LaunchSpec::KIND => rewrite::<LaunchSpec>(stored),
        RunRecord::KIND => rewrite::<RunRecord>(stored),
        ExitRecord::KIND => rewrite::<ExitRecord>(stored),
        Progress::KIND => rewrite::<Progress>(stored),
        Notified::KIND => rewrite::<Notified>(stored),
        Contact::KIND => rewrite::<Contact>(stored),
        SecretValues::KIND => rewrite::<SecretValues>(stored),
        FenceRecord::KIND => rewrite::<FenceRecord>(stored),
        _ => bail!("unknown kind `{kind}`"),
    }?;

    ensure!(keeps(&body(stored)?, &body(&written)?), "{stored}\nis now written as\n{written}");
    Ok(())
}

fn rewrite<R: Record>(stored: &str) -> Result<String> {
    Ok(String::from_utf8(R::decode(stored.as_bytes())?.encode())?)
}

fn body(record: &str) -> Result<Value> {
    Ok(serde_json::from_str(record.split_once('\n').context("no header")?.1)?)
}

/// Returns true if `written` differs from `stored` only by additional fields, which readers ignore.
fn keeps(stored: &Value, written: &Value) -> bool {
    match (stored, written) {
        (Value::Object(stored), Value::Object(written)) => {
            stored.iter().all(|(key, value)| written.get(key).is_some_and(|written| keeps(value, written)))
        }
        (Value::Array(stored), Value::Array(written)) => {
            stored.len() == written.len() && stored.iter().zip(written).all(|(a, b)| keeps(a, b))
        }
        _ => stored == written,
    }
}
