//! Conversions of pool specs.

use std::collections::BTreeSet;

use berth_types::job_spec::ExecutorKind::{self, Container, Exec, Fake, Transfer};
use berth_types::model::{Packing, PoolSpec, Scaling, Shape};
use berth_types::name::{NAME_MAX, NameKind};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Millis;
use prost::Message;

use super::facts::capacity_from_proto;
use super::field::{check_len, check_name, check_range, check_text, parse_keyword};
use super::{Error, ErrorKind};
use crate::v1;

/// Maximum length of a pool name. Leaves space for the suffix of instance names: a dash and eight digits.
const POOL_NAME_MAX: usize = NAME_MAX - 9;
const INSTANCES_MAX: u64 = 5_000;
/// Maximum encoded size of a pool spec. Keeps the list of all pools small enough for one response.
const POOL_BYTES_MAX: usize = 8 * 1024;
const COOL_DOWN: Millis = Millis::from_secs(600);
const START_TIMEOUT: Millis = Millis::from_secs(900);
const DURATION_MIN: Millis = Millis::from_secs(1);
const DURATION_MAX: Millis = Millis::from_secs(30 * 86_400);

/// Validates and converts a pool spec, and applies defaults.
///
/// # Errors
/// If a name or keyword is invalid, a number is out of range, or the shape has no `cpu` or `memory`.
pub fn from_proto(pool: v1::PoolSpec) -> Result<PoolSpec, Error> {
    check_name(&pool.name, NameKind::Object, "name")?;
    check_text(&pool.name, POOL_NAME_MAX, "name")?;
    check_len(pool.encoded_len(), POOL_BYTES_MAX, "scaling")?;
    let packing =
        parse_keyword(&pool.policy, &[Packing::BinPack, Packing::Spread], Packing::as_str, "policy")?;
    let scaling = pool.scaling.map(scaling).transpose().map_err(|error| error.in_field("scaling"))?;
    Ok(PoolSpec { name: pool.name, packing: packing.unwrap_or_default(), scaling })
}

fn scaling(scaling: v1::Scaling) -> Result<Scaling, Error> {
    check_name(&scaling.provider, NameKind::Object, "provider")?;
    check_range(scaling.max.into(), 0, INSTANCES_MAX, "max")?;
    if scaling.min > scaling.max {
        return Err(Error::at(
            "min",
            ErrorKind::Invalid("must not exceed `max`; lower `min` or raise `max`"),
        ));
    }
    let resources = capacity_from_proto(scaling.shape, "shape")?;
    if [CPU, MEMORY].iter().any(|resource| resources.get(*resource).is_none_or(|amount| *amount == 0)) {
        return Err(Error::at(
            "shape",
            ErrorKind::Invalid("must include the `cpu` and `memory` of an instance"),
        ));
    }
    let mut executors = BTreeSet::new();
    for executor in &scaling.executors {
        executors.extend(parse_keyword(
            executor,
            &[Exec, Container, Fake, Transfer],
            ExecutorKind::as_str,
            "executors",
        )?);
    }
    if executors.is_empty() {
        executors = [Exec, Container, Transfer].into();
    }
    let duration = |ms: Option<u64>, default: Millis, field| {
        check_range(ms.unwrap_or(default.0), DURATION_MIN.0, DURATION_MAX.0, field).map(Millis)
    };
    Ok(Scaling {
        provider: scaling.provider,
        min: scaling.min,
        max: scaling.max,
        shape: Shape { resources, attributes: scaling.attributes, executors },
        cool_down: duration(scaling.cool_down_ms, COOL_DOWN, "cool_down_ms")?,
        start_timeout: duration(scaling.start_timeout_ms, START_TIMEOUT, "start_timeout_ms")?,
    })
}

pub fn to_proto(pool: &PoolSpec) -> v1::PoolSpec {
    let scaling = pool.scaling.as_ref().map(|scaling| v1::Scaling {
        provider: scaling.provider.clone(),
        min: scaling.min,
        max: scaling.max,
        shape: scaling.shape.resources.clone(),
        attributes: scaling.shape.attributes.clone(),
        executors: scaling.shape.executors.iter().map(|kind| kind.as_str().to_owned()).collect(),
        cool_down_ms: Some(scaling.cool_down.0),
        start_timeout_ms: Some(scaling.start_timeout.0),
    });
    v1::PoolSpec { name: pool.name.clone(), policy: pool.packing.as_str().to_owned(), scaling }
}
