//! Conversions of a pool as an operator wants it.

use std::collections::BTreeSet;

use berth_types::job_spec::ExecutorKind::{self, Docker, Exec, Fake, Transfer};
use berth_types::model::{Packing, PoolSpec, Scaling, Shape};
use berth_types::name::{NAME_MAX, Named};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Millis;
use prost::Message;

use super::facts::resources_from_proto;
use super::field::{length, name, text, within, worded};
use super::{Error, Fault};
use crate::v1;

/// The names of machines are longer than that of their pool by a dash and eight digits.
const POOL_NAME_MAX: usize = NAME_MAX - 9;
const MACHINES_MAX: u64 = 5_000;
/// The list of all pools must fit into one reply.
const POOL_BYTES_MAX: usize = 8 * 1024;
const COOL_DOWN: Millis = Millis::from_secs(600);
const START_TIMEOUT: Millis = Millis::from_secs(900);
const SPAN_MIN: Millis = Millis::from_secs(1);
const SPAN_MAX: Millis = Millis::from_secs(30 * 86_400);

/// Converts a message to a pool, checks it, and fills in the defaults.
///
/// # Errors
/// When a name or word is not legal, a number is out of range, or the shape lacks cpu or memory.
pub fn from_proto(pool: v1::PoolSpec) -> Result<PoolSpec, Error> {
    name(&pool.name, Named::Ours, "name")?;
    text(&pool.name, POOL_NAME_MAX, "name")?;
    length(pool.encoded_len(), POOL_BYTES_MAX, "scaling")?;
    let packing = worded(&pool.policy, &[Packing::BinPack, Packing::Spread], Packing::word, "policy")?;
    let scaling = pool.scaling.map(scaling).transpose().map_err(|error| error.inside("scaling"))?;
    Ok(PoolSpec { name: pool.name, packing: packing.unwrap_or_default(), scaling })
}

fn scaling(scaling: v1::Scaling) -> Result<Scaling, Error> {
    name(&scaling.provider, Named::Ours, "provider")?;
    within(scaling.max.into(), 0, MACHINES_MAX, "max")?;
    if scaling.min > scaling.max {
        return Err(Error::at("min", Fault::Wrong("is more than `max`; lower it, or raise `max`")));
    }
    let resources = resources_from_proto(scaling.shape, "shape")?;
    if [CPU, MEMORY].iter().any(|usual| resources.get(*usual).is_none_or(|amount| *amount == 0)) {
        return Err(Error::at("shape", Fault::Wrong("needs the cpu and the memory that a machine offers")));
    }
    let mut executors = BTreeSet::new();
    for word in &scaling.executors {
        executors.extend(worded(word, &[Exec, Docker, Fake, Transfer], ExecutorKind::word, "executors")?);
    }
    if executors.is_empty() {
        executors = [Exec, Docker, Transfer].into();
    }
    let span = |ms: Option<u64>, usual: Millis, field| {
        within(ms.unwrap_or(usual.0), SPAN_MIN.0, SPAN_MAX.0, field).map(Millis)
    };
    Ok(Scaling {
        provider: scaling.provider,
        min: scaling.min,
        max: scaling.max,
        shape: Shape { resources, attributes: scaling.attributes, executors },
        cool_down: span(scaling.cool_down_ms, COOL_DOWN, "cool_down_ms")?,
        start_timeout: span(scaling.start_timeout_ms, START_TIMEOUT, "start_timeout_ms")?,
    })
}

pub fn to_proto(pool: &PoolSpec) -> v1::PoolSpec {
    let scaling = pool.scaling.as_ref().map(|scaling| v1::Scaling {
        provider: scaling.provider.clone(),
        min: scaling.min,
        max: scaling.max,
        shape: scaling.shape.resources.clone(),
        attributes: scaling.shape.attributes.clone(),
        executors: scaling.shape.executors.iter().map(|kind| kind.word().to_owned()).collect(),
        cool_down_ms: Some(scaling.cool_down.0),
        start_timeout_ms: Some(scaling.start_timeout.0),
    });
    v1::PoolSpec { name: pool.name.clone(), policy: pool.packing.word().to_owned(), scaling }
}
