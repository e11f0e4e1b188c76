//! A time series with at most one point per step. As with RRDtool's MAX consolidation, samples that share a step
//! are merged into their maximum, so that a spike stays visible at any resolution.

use std::collections::VecDeque;

use berth_proto::time;
use berth_proto::v1::{InstanceSample, ResourceSample, UsageSample};
use berth_types::time::{Millis, Timestamp};

/// A sample in 48 bytes. NaN stands for an absent value, which `f32::max` ignores.
#[derive(Debug, Clone, Copy)]
struct Point {
    time: Timestamp,
    /// CPU and then memory, each in the layout of [`pack`].
    values: [[f32; 4]; 2],
    /// The desired and the unavailable instances of a service.
    instances: Option<[u16; 2]>,
}

impl Point {
    /// Raises each value to at least that of `other`.
    fn raise_to(&mut self, other: &Point) {
        for (kept, new) in self.values.as_flattened_mut().iter_mut().zip(other.values.as_flattened()) {
            *kept = kept.max(*new);
        }

        if let Some(counts) = &mut self.instances
            && let Some(other_counts) = other.instances
        {
            for (kept, new) in counts.iter_mut().zip(other_counts) {
                *kept = new.max(*kept);
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Series {
    step: Millis,
    points: VecDeque<Point>,
}

impl Series {
    pub(super) fn new(step: Millis) -> Series {
        Series { step, points: VecDeque::new() }
    }

    pub(super) fn step(&self) -> Millis {
        self.step
    }

    pub(super) fn push(&mut self, time: Timestamp, sample: &UsageSample) {
        // Points are in the future after an operator has moved the cluster time back.
        self.points.truncate(self.points.partition_point(|point| point.time <= time));
        self.merge(Point {
            time,
            values: [sample.cpu, sample.memory].map(|one| pack(one.unwrap_or_default())),
            instances: sample.instances.map(|counts| {
                [counts.desired, counts.unavailable].map(|count| u16::try_from(count).unwrap_or(u16::MAX))
            }),
        });
    }

    fn merge(&mut self, point: Point) {
        let step = self.step.0;
        match self.points.back_mut() {
            Some(last) if last.time.0 / step == point.time.0 / step => last.raise_to(&point),
            Some(_) | None => self.points.push_back(point),
        }
    }

    /// Drops the points that are older than `period`.
    pub(super) fn expire(&mut self, now: Timestamp, period: Millis) {
        self.points.drain(..self.points.partition_point(|point| now.since(point.time) > period));
    }

    /// Doubles the step until at most `points_max` points remain.
    pub(super) fn downsample(&mut self, points_max: usize) {
        while self.points.len() > points_max {
            self.step = Millis(self.step.0.saturating_mul(2));
            for point in std::mem::take(&mut self.points) {
                self.merge(point);
            }
        }
    }

    pub(super) fn samples(&self) -> impl Iterator<Item = UsageSample> {
        self.points.iter().map(|point| {
            let [mut cpu, mut memory] = point.values.map(unpack);
            // Tasks ran, but only the idle part of the interval has a measurement.
            if memory.measured == Some(0) && memory.requested > 0 {
                cpu.measured = None;
                memory.measured = None;
            }

            let instances = point.instances.map(|[desired, unavailable]| InstanceSample {
                desired: desired.into(),
                unavailable: unavailable.into(),
            });
            UsageSample {
                time: Some(time::timestamp(point.time.0)),
                cpu: Some(cpu),
                memory: Some(memory),
                instances,
            }
        })
    }
}

fn pack(sample: ResourceSample) -> [f32; 4] {
    [sample.measured, Some(sample.requested), sample.guarantee, sample.limit]
        .map(|value| value.map_or(f32::NAN, |value| value as f32))
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the values came from a u64")]
fn unpack(values: [f32; 4]) -> ResourceSample {
    let [measured, requested, guarantee, limit] =
        values.map(|value| (!value.is_nan()).then_some(value as u64));
    ResourceSample { measured, requested: requested.unwrap_or(0), guarantee, limit }
}
