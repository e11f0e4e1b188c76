//! An update changes what it mentions, and keeps everything else.

use std::fmt::Debug;

use berth_proto::convert::{Error, binding, calendar, pool, tenant};
use berth_proto::{FieldMask, time, v1};
use berth_types::command::{TenantInTree, UpdateMask};
use berth_types::model::{NodeBinding, PoolSpec};
use berth_types::time::business::BusinessCalendar;

/// A path, and a function that gives its field a value other than the default.
type Setter<M> = (&'static str, fn(&mut M));

fn mask(path: &str) -> Option<FieldMask> {
    Some(FieldMask { paths: vec![path.to_owned()] })
}

/// Checks that each field can be set alone and reset alone, while all others keep their values.
/// `convert` turns a message and its optional field mask into an update, and `merge` applies that to a value.
fn check_fields<M: Clone, T: Clone + PartialEq + Debug>(
    base: &M,
    setters: &[Setter<M>],
    convert: impl Fn(M, Option<FieldMask>) -> Result<(T, UpdateMask), Error>,
    merge: impl Fn(T, &T, &UpdateMask) -> T,
) {
    let update = |before: &T, message: M, mask: Option<FieldMask>| {
        let (value, mask) = convert(message, mask).unwrap();
        merge(before.clone(), &value, &mask)
    };
    let all_except = |omitted: &str| {
        let mut message = base.clone();
        for (_, set) in setters.iter().filter(|(path, _)| *path != omitted) {
            set(&mut message);
        }
        convert(message, None).unwrap().0
    };

    let full = all_except("");
    for &(path, set) in setters {
        let without = all_except(path);
        assert_ne!(without, full, "{path}");

        // Without a mask, an update changes the fields that it sets. A masked field that is unset is reset.
        let mut alone = base.clone();
        set(&mut alone);
        assert_eq!(update(&without, alone, None), full, "{path}");
        assert_eq!(update(&full, base.clone(), mask(path)), without, "{path}");
    }

    // `*` resets everything, `name` changes nothing, and an unknown path is an error.
    let (defaults, _) = convert(base.clone(), None).unwrap();
    assert_eq!(update(&full, base.clone(), mask("*")), defaults);
    assert_eq!(update(&full, base.clone(), mask("name")), full);
    assert_eq!(convert(base.clone(), mask("limits")).unwrap_err().path, "update_mask");
}

fn acme() -> v1::TenantSpec {
    v1::TenantSpec { name: "acme".into(), ..Default::default() }
}

fn convert_tenant(
    spec: v1::TenantSpec,
    mask: Option<FieldMask>,
) -> Result<(TenantInTree, UpdateMask), Error> {
    Ok(tenant::all_from_proto(vec![spec], mask)?.remove(0))
}

#[test]
fn tenant_fields_are_independent() {
    let setters: &[Setter<v1::TenantSpec>] = &[
        ("weight", |spec| spec.weight = Some(2.5)),
        ("parent", |spec| spec.parent = Some("top".into())),
        ("limit.cpu", |spec| spec.limit.extend([("cpu".to_owned(), 1)])),
        ("limit.`gpu.a100`", |spec| spec.limit.extend([("gpu.a100".to_owned(), 1)])),
        ("guarantee", |spec| spec.guarantee = [("cpu".to_owned(), 2)].into()),
        ("max_running", |spec| spec.max_running = Some(0)),
        ("max_queued", |spec| spec.max_queued = Some(5)),
        ("submissions_per_second", |spec| spec.submissions_per_second = Some(6)),
        ("memory_overcommit", |spec| spec.memory_overcommit = Some(true)),
        ("notify", |spec| spec.notify = vec![v1::Notify { channel: "ops".into(), ..v1::Notify::default() }]),
    ];
    check_fields(&acme(), setters, convert_tenant, TenantInTree::with_update);
}

/// Weights are stored in thousandths, so 1.005 is exact and 1.0005 is not.
#[test]
fn weight_is_exact_or_rejected() {
    let convert = |weight: f64| convert_tenant(v1::TenantSpec { weight: Some(weight), ..acme() }, None);
    for weight in [0.001, 1.005, 2.0, f64::from(u32::MAX)] {
        assert_eq!(tenant::to_proto(&convert(weight).unwrap().0).weight, Some(weight));
    }
    for weight in [0.0, -1.0, 1.0005, 1e10, f64::NAN, f64::INFINITY] {
        assert_eq!(convert(weight).unwrap_err().path, "tenants[0].weight", "{weight}");
    }
}

fn scaling(pool: &mut v1::PoolSpec) -> &mut v1::Scaling {
    pool.scaling.get_or_insert_default()
}

#[test]
fn pool_fields_are_independent() {
    let name_only = v1::PoolSpec { name: "cloud".into(), ..Default::default() };
    let mut base = name_only.clone();
    scaling(&mut base).max = Some(9);
    let setters: &[Setter<v1::PoolSpec>] = &[
        ("policy", |pool| pool.set_policy(v1::PoolPolicy::Spread)),
        ("scaling.provider", |pool| scaling(pool).provider = "aws".into()),
        ("scaling.min", |pool| scaling(pool).min = Some(1)),
        ("scaling.shape.cpu", |pool| scaling(pool).shape = [("cpu".to_owned(), 1)].into()),
        ("scaling.attributes", |pool| scaling(pool).attributes = [("a".to_owned(), "b".to_owned())].into()),
        ("scaling.executors", |pool| scaling(pool).push_executors(v1::ExecutorKind::Exec)),
        ("scaling.cool_down", |pool| scaling(pool).cool_down = Some(time::duration(1_000))),
        ("scaling.start_timeout", |pool| scaling(pool).start_timeout = Some(time::duration(2_000))),
    ];
    check_fields(&base, setters, pool::from_proto, PoolSpec::with_update);

    // The maximum has no default, so it can only be removed with all of `scaling`.
    assert_eq!(
        pool::from_proto(name_only.clone(), mask("scaling.max")).unwrap_err().path,
        "pool.scaling.max"
    );
    assert_eq!(pool::from_proto(name_only, mask("scaling")).unwrap().0.scaling, None);
}

#[test]
fn calendar_fields_are_independent() {
    let setters: &[Setter<v1::SetCalendarRequest>] = &[
        ("weekdays", |request| request.push_weekdays(v1::Weekday::Sun)),
        ("holidays", |request| request.holidays.push("2027-01-01".into())),
    ];
    let convert = |request: v1::SetCalendarRequest, update_mask: Option<FieldMask>| {
        calendar::from_proto(&v1::SetCalendarRequest { update_mask, ..request })
    };
    check_fields(&v1::SetCalendarRequest::default(), setters, convert, BusinessCalendar::with_update);
}

#[test]
fn binding_fields_are_independent() {
    let setters: &[Setter<v1::NodeBinding>] = &[
        ("pool", |binding| binding.pool = "gpu".into()),
        ("attributes.zone", |binding| binding.attributes = [("zone".to_owned(), "a".to_owned())].into()),
        ("tenants", |binding| binding.tenants.push("acme".into())),
    ];
    check_fields(&v1::NodeBinding::default(), setters, binding::update_from_proto, NodeBinding::with_update);
}

#[test]
fn a_mask_names_only_valid_resources() {
    for path in ["limit.CPU", "guarantee.a b"] {
        assert_eq!(convert_tenant(acme(), mask(path)).unwrap_err().path, "update_mask", "{path}");
    }
    assert!(binding::update_from_proto(v1::NodeBinding::default(), mask("attributes.Zone")).is_ok());
}
