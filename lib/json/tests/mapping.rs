//! Tests of the JSON mapping and its schemas.
//!
//! `time::timestamp` and `time::duration` take milliseconds.

use std::collections::BTreeSet;
use std::{env, fs};

use berth_json::{DESCRIPTORS, Schemas, render, render_dynamic};
use berth_proto::time;
use berth_proto::v1::{self, end_reason, pattern};
use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::{Value, json};

const PACKAGES: [&str; 2] = ["berth.v1", "berth.internal.v1"];

fn replies() -> Vec<MessageDescriptor> {
    let services = DESCRIPTORS.services().filter(|service| PACKAGES.contains(&service.package_name()));
    services.flat_map(|service| service.methods().map(|method| method.output()).collect::<Vec<_>>()).collect()
}

/// Returns the named schemas of all replies.
fn components() -> Value {
    let mut schemas = Schemas::default();
    for reply in replies() {
        schemas.describe(&reply);
    }
    schemas.into_components()
}

#[test]
fn renders_a_task() {
    let exit = v1::EndReason { kind: end_reason::Kind::FailedExit.into(), number: 3, ..Default::default() };
    let attempt = v1::AttemptView {
        state: v1::AttemptState::Ended.into(),
        reason: Some(exit),
        placed_at: Some(time::timestamp(1_234)),
        cpu: Some(time::duration(0)),
        ports: [("http".to_owned(), 8080)].into(),
        ..Default::default()
    };
    let task = v1::TaskView {
        name: "load".to_owned(),
        // No variant has this number, as if a newer server had sent it.
        state: 99,
        attempts: vec![attempt],
        outputs: [("parts".to_owned(), v1::OutputValues { values: vec!["a".to_owned()] })].into(),
        ..Default::default()
    };
    let expected = json!({
        "name": "load", "index": 0, "state": "unknown", "wait": null, "reason": null, "array": false,
        "disconnection": null, "approval": null, "child_run": null, "value": null, "memory_max_bytes": null, "outputs": { "parts": ["a"] },
        "large_outputs": {}, "output_files": [], "outputs_unknown": false, "delay_ms": null,
        "attempts": [{
            "number": 0, "node": "", "state": "ended", "placed_ms": 1_234, "started_ms": null, "ended_ms": null,
            "memory_peak_bytes": null, "cpu_ms": 0, "preemption": null, "image_digest": null, "runtime": null, "ports": { "http": 8080 }, "progress": null,
            "reason": { "kind": "failed", "text": "failed(exit code 3)", "exit_code": 3, "signal": null },
        }],
    });
    assert_eq!(render(&task), expected);
}

#[test]
fn replies_are_unwrapped_and_have_no_log_position() {
    // `as_of_index` and `index` are positions in the Raft log, which the JSON omits.
    let page = v1::ListRunsReply { as_of_index: 7, ..Default::default() };
    assert_eq!(render(&page), json!({ "items": [], "next_page_token": null }));
    assert_eq!(render(&v1::StopJobReply { index: 7 }), json!({}));

    // The reply is rendered as its node, with the facts flattened into it. The node's own `unhealthy`, which
    // is unset, takes the place of the fact with that name.
    let facts =
        v1::NodeFacts { run_dirs: "/runs".to_owned(), unhealthy: Some("x".to_owned()), ..Default::default() };
    let node = v1::NodeView { facts: Some(facts), ..Default::default() };
    let json = render(&v1::GetNodeReply { node: Some(node), as_of_index: 7 });
    assert_eq!((&json["run_dirs"], &json["unhealthy"]), (&json!("/runs"), &Value::Null));
}

#[test]
fn oneof_has_only_the_variant_that_is_set() {
    let pattern = v1::Pattern { pattern: Some(pattern::Pattern::Every(time::duration(0))) };
    assert_eq!(render(&pattern), json!({ "every_ms": 0 }));
}

#[test]
fn times_are_integers_in_the_unit_of_their_key() {
    let status = render(&v1::StatusReply { stop_after: Some(time::duration(90_000)), ..Default::default() });
    assert_eq!(status["stop_after_s"], 90);
    assert_eq!(status["uptime_ms"], 0);
    assert_eq!(status.get("maintenance_until_ms"), Some(&Value::Null));

    let job = v1::JobView { next_times: vec![time::timestamp(1_500)], ..Default::default() };
    assert_eq!(render(&job)["next_ms"], json!([1_500]));
}

#[test]
fn whole_doubles_have_no_fraction() {
    for (weight, text) in [(2.0, "2"), (0.125, "0.125")] {
        let tenant = render(&v1::TenantView { weight, ..Default::default() });
        assert_eq!(tenant["weight"].to_string(), text);
    }
}

#[test]
fn enums_have_their_readable_spelling() {
    let pool = v1::PoolSpec { policy: v1::PoolPolicy::BinPack.into(), ..Default::default() };
    assert_eq!(render(&pool)["policy"], "bin-pack");
}

#[test]
fn bytes_are_hex() {
    let status = v1::StatusReply { state_hash: vec![0x0a, 0xff].into(), ..Default::default() };
    assert_eq!(render(&status)["state_hash"], "0aff");
}

/// Also detects a key that `flatten` or `name` made ambiguous, because it would be required twice.
#[test]
fn empty_messages_have_exactly_the_required_keys() {
    for (name, schema) in components().as_object().unwrap() {
        let descriptor =
            PACKAGES.iter().find_map(|package| DESCRIPTORS.get_message_by_name(&format!("{package}.{name}")));
        let message = DynamicMessage::new(descriptor.unwrap());
        let json = render_dynamic(&message);
        let mut rendered: Vec<_> = json.as_object().unwrap().keys().map(String::as_str).collect();
        let mut required: Vec<_> =
            schema["required"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
        rendered.sort_unstable();
        required.sort_unstable();
        assert_eq!(rendered, required, "{name}");
    }
}

/// JSON keys follow field names, so a rename that is harmless in protobuf would break JSON clients.
/// `UPDATE_GOLDEN=1` adds new keys, but never removes any.
#[test]
fn keys_are_never_removed() {
    const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/keys.txt");
    let mut current = BTreeSet::new();
    for (name, schema) in components().as_object().unwrap() {
        current.extend(schema["properties"].as_object().unwrap().keys().map(|key| format!("{name}.{key}\n")));
    }
    let golden = fs::read_to_string(GOLDEN).unwrap();
    let removed: Vec<_> = golden.split_inclusive('\n').filter(|key| !current.contains(*key)).collect();
    assert!(removed.is_empty(), "removing these keys would break clients: {removed:?}");
    let current: String = current.into_iter().collect();
    if env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(GOLDEN, &current).unwrap();
    } else {
        assert!(current == golden, "there are new keys; if they are intended, rerun with UPDATE_GOLDEN=1");
    }
}
