//! A value stays data wherever it is substituted (`docs/design/jobs.md#substitution`).
//!
//! `trials` sends awkward values to each of the `places` in a spec that expand variables, and compares what real shells,
//! files and servers receive with what was sent. `stores::values` does the same for databases. `rules` has the cases in
//! which something other than the value's text is expected.

mod places;
mod rules;
mod service;
pub(crate) mod trials;

use crate::harness::cluster::with_cluster;
use trials::Lab;

#[test]
fn values_arrive_as_sent_or_are_refused() {
    with_cluster(0, async |cluster| Lab::start(cluster).await?.try_values(&places::all()));
}
