//! Conversions of pool specs.

use berth_types::command::UpdateMask;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{Packing, PoolSpec, Scaling, Shape};
use berth_types::name::{NAME_MAX, NameKind};
use berth_types::time::Millis;

use super::facts::capacity_from_proto;
use super::field::{check_name, check_range, check_text, convert_each, required};
use super::mask::Fields;
use super::time::{duration_to_proto, optional_duration};
use super::{Error, ErrorKind, ProtoEnum};
use crate::{FieldMask, time, v1};

/// Maximum length of a pool name. Leaves space for the suffix of instance names: a dash and eight digits.
const POOL_NAME_MAX: usize = NAME_MAX - 9;
const INSTANCES_MAX: u64 = 5_000;
const DURATION_MIN: Millis = Millis::from_secs(1);
const DURATION_MAX: Millis = Millis::from_secs(30 * 86_400);

/// Converts an update of a pool, with defaults for unset fields. The state machine checks the merged pool.
///
/// # Errors
/// If a name, an enum value or a path of the mask is invalid, or a number is out of range.
pub fn from_proto(pool: v1::PoolSpec, mask: Option<FieldMask>) -> Result<(PoolSpec, UpdateMask), Error> {
    let mask = fields(&pool).resolve(mask.as_ref())?;
    let spec = spec_from_proto(pool, &mask).map_err(|error| error.in_field("pool"))?;
    Ok((spec, mask))
}

fn fields(pool: &v1::PoolSpec) -> Fields {
    let unset = v1::Scaling::default();
    let scaling = pool.scaling.as_ref().unwrap_or(&unset);

    Fields::default()
        .value("policy", pool.policy != 0)
        // Only a mask replaces `scaling` as a whole.
        .value("scaling", false)
        .value("scaling.provider", !scaling.provider.is_empty())
        .value("scaling.min", scaling.min.is_some())
        .value("scaling.max", scaling.max.is_some())
        .resources("scaling.shape", &scaling.shape)
        .map("scaling.attributes", &scaling.attributes)
        .value("scaling.executors", !scaling.executors.is_empty())
        .value("scaling.cool_down", scaling.cool_down.is_some())
        .value("scaling.start_timeout", scaling.start_timeout.is_some())
}

fn spec_from_proto(mut pool: v1::PoolSpec, mask: &UpdateMask) -> Result<PoolSpec, Error> {
    check_name(&pool.name, NameKind::Object, "name")?;
    check_text(&pool.name, POOL_NAME_MAX, "name")?;
    let packing = Packing::from_optional(pool.policy, "policy")?.unwrap_or_default();

    // A path below `scaling` is checked in the same way whether the message is empty or absent.
    if !mask.covers("scaling") && mask.below("scaling").next().is_some() {
        pool.scaling.get_or_insert_default();
    }
    let scaling = pool.scaling.map(|scaling| scaling_from_proto(scaling, mask));
    let scaling = scaling.transpose().map_err(|error| error.in_field("scaling"))?;

    Ok(PoolSpec { name: pool.name, packing, scaling })
}

fn scaling_from_proto(scaling: v1::Scaling, mask: &UpdateMask) -> Result<Scaling, Error> {
    let default = Scaling::default();
    let max = if mask.covers("scaling.max") { required(scaling.max, "max")? } else { default.max };
    check_range(max.into(), 0, INSTANCES_MAX, "max")?;

    let executors = convert_each(scaling.executors, "executors", |kind| ExecutorKind::from_proto(kind, ""))?;
    let shape = Shape {
        resources: capacity_from_proto(scaling.shape, "shape")?,
        attributes: scaling.attributes,
        executors: if executors.is_empty() {
            default.shape.executors
        } else {
            executors.into_iter().collect()
        },
    };

    Ok(Scaling {
        provider: scaling.provider,
        min: scaling.min.unwrap_or(default.min),
        max,
        shape,
        cool_down: bounded_duration(scaling.cool_down, "cool_down")?.unwrap_or(default.cool_down),
        start_timeout: bounded_duration(scaling.start_timeout, "start_timeout")?
            .unwrap_or(default.start_timeout),
    })
}

fn bounded_duration(value: Option<time::Duration>, field: &str) -> Result<Option<Millis>, Error> {
    let duration = optional_duration(value, field)?;
    if duration.is_some_and(|duration| !(DURATION_MIN..=DURATION_MAX).contains(&duration)) {
        return Err(Error::at(field, ErrorKind::Invalid("must be between 1 second and 30 days")));
    }
    Ok(duration)
}

pub fn to_proto(pool: &PoolSpec) -> v1::PoolSpec {
    let scaling = pool.scaling.as_ref().map(|scaling| v1::Scaling {
        provider: scaling.provider.clone(),
        min: Some(scaling.min),
        max: Some(scaling.max),
        shape: scaling.shape.resources.clone(),
        attributes: scaling.shape.attributes.clone(),
        executors: scaling.shape.executors.iter().map(|kind| kind.to_proto()).collect(),
        cool_down: Some(duration_to_proto(scaling.cool_down)),
        start_timeout: Some(duration_to_proto(scaling.start_timeout)),
    });
    v1::PoolSpec { name: pool.name.clone(), policy: pool.packing.to_proto(), scaling }
}
