//! Kafka as a source and a destination, checked with its Java client.
//!
//! `BERTH_TEST_KAFKA` is the directory of the JAR files. One test runs all cases against one broker, or those whose
//! name contains `BERTH_TEST_CASE`.
//!
//! `fixture.copy(from, to, options)` runs a transfer with one `NAME VALUE` option per line.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`. `fixture.sql` queries
//! PostgreSQL (`pg://crm`) and returns the first value. The destination stores a *position*, the next offset
//! of each partition, at which the next transfer continues.
//!
//! `broker.send` commits `[partition, key, value]` records in one transaction, whose commit marker takes an
//! offset too. A null value is a tombstone. In `broker.call`, the number after `create` or `grow` is the
//! topic's partition count, `truncate` deletes the records before an offset, `begin` sends records without
//! committing them, and `size` adds up the end offsets.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;

use anyhow::{Result, ensure};
use berth_transfer_spec::document::Queue;
use serde_json::{Value, json};

use super::{Fixture, kill_when};
use crate::databases::servers::Databases;
use crate::search::faults::{Action, with_proxy};
use crate::search::server::{Product, SearchServer};
use crate::support::{PrivateCa, Run, Workspace, documents, exit, random_bytes, wait_for};
use broker::Broker;

pub(crate) mod broker;

type Case = fn(&Fixture, &Broker) -> Result<()>;

#[test]
fn transfers_with_kafka() -> Result<()> {
    let cases: [(&str, Case); 26] = [
        ("committed", only_committed_records_are_appended_once),
        ("merge", merge_keeps_the_latest_record_and_applies_tombstones),
        ("malformed", malformed_records_are_skipped_only_with_bad_rows),
        ("retyped", member_that_changes_its_type_becomes_json),
        ("tombstones", merge_fails_if_tombstones_may_have_expired),
        ("daily", daily_merge_of_a_compacted_topic_may_be_late),
        ("lost", lost_position_is_an_error_until_the_table_is_dropped),
        ("renamed", renamed_connection_continues_at_the_position),
        ("shared", position_ends_only_with_the_rows),
        ("refilled", refilled_table_does_not_continue),
        ("pruned", mysql_table_may_be_pruned_but_not_truncated),
        ("settings", earlier_rows_keep_a_stream_from_changing_its_settings),
        ("new member", new_member_can_be_transformed_from_its_first_record),
        ("added key", added_value_can_change_unless_it_is_in_the_key),
        ("overtaken", overtaken_merge_does_not_overwrite_newer_documents),
        ("masked", first_merge_with_a_mask_leaves_no_clear_text),
        ("index", topics_share_an_index),
        ("files", files_continue_after_the_newest_position),
        ("batches", large_range_is_committed_in_batches),
        ("moved", keys_that_have_moved_keep_their_newest_record),
        ("killed reads", killed_reads_leave_nothing_missing_or_duplicated),
        ("rows", rows_become_keyed_records_once_per_run),
        ("killed writes", killed_writes_leave_nothing_missing_or_duplicated),
        ("relay", topic_keeps_the_position_of_another_stream),
        ("trigger", poller_reports_each_committed_offset_once),
        ("security", authenticates_and_verifies_the_broker),
    ];
    let (Some(fixture), Some(broker)) = (Fixture::start()?, Broker::start()?) else { return Ok(()) };
    broker.connect(&fixture.workspace)?;
    let filter = std::env::var("BERTH_TEST_CASE").unwrap_or_default();
    if !filter.is_empty() {
        berth_test_support::skip("BERTH_TEST_CASE selects only some cases");
    }
    let cases = cases.iter().filter(|(name, _)| name.contains(&filter));
    let failures: Vec<String> = cases
        .filter_map(|(name, case)| Some(format!("{name}: {:?}", case(&fixture, &broker).err()?)))
        .collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

/// Returns records with the key `n` and the value `{"n": n}`, spread over some partitions.
fn numbered(numbers: Range<u32>, partitions: u32) -> Value {
    numbers.map(|n| json!([n % partitions, n.to_string(), json!({ "n": n }).to_string()])).collect()
}

/// Checks that a table has each number below `count` once.
fn ensure_numbers(fixture: &Fixture, table: &str, count: u32) -> Result<()> {
    let found = fixture
        .sql(&format!("SELECT concat_ws(' ', count(*), count(DISTINCT n), max(n) + 1) FROM {table}"))?;
    ensure!(found == format!("{count} {count} {count}"), "{table} has {found} instead of {count}");
    Ok(())
}

fn first_merge_with_a_mask_leaves_no_clear_text(fixture: &Fixture, broker: &Broker) -> Result<()> {
    fixture.workspace.write("spec/mask_key", "secret")?;
    fixture.sql(
        "CREATE TABLE contacts (_key text PRIMARY KEY, mail text); \
         INSERT INTO contacts VALUES ('ann', 'ann@x'), ('bob', 'bob@x')",
    )?;
    broker.call(&json!(["create", "contacts", 1]))?;
    broker.send("contacts", &json!([[0, "ann", r#"{"mail": "ann@x"}"#]]))?;
    let options = "rows merge\nnew_columns ignore\nmask mail\nmask_key key";
    let merge = || fixture.copy("kafka://bus/contacts", "pg://crm/contacts", options);

    merge()?.expect(exit::REJECTED, "1 rows that this merge does not write")?;
    fixture.sql("DELETE FROM contacts WHERE _key = 'bob'")?;
    merge()?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT concat_ws(' ', count(*), bool_or(mail LIKE '%@%')) FROM contacts")? == "1 f");
    Ok(())
}

fn only_committed_records_are_appended_once(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = || fixture.copy("kafka://bus/events", "pg://crm/events", "rows append\nverify read_back");
    copy()?.expect(exit::NOT_FOUND, "the topic does not exist")?;
    broker.call(&json!(["create", "events", 2]))?;
    copy()?.expect(exit::OK, "")?.expect_output("rows", 0)?;

    // Of a committed, an aborted and an open transaction, only the first one's record is copied.
    let value =
        r#"{"n": 0, "price": 0.5, "big": 12345678901234567890.5, "ok": true, "tags": ["a"], "_key": "x"}"#;
    broker.send("events", &json!([[0, "a\0", value]]))?;
    broker.call(&json!(["begin", "events", numbered(100..110, 2)]))?;
    broker.call(&json!(["abort", "events"]))?;
    broker.call(&json!(["begin", "events", numbered(1..5, 2)]))?;
    copy()?.expect(exit::OK, "")?.expect_output("rows", 1)?;
    let row = fixture
        .sql("SELECT to_jsonb(e) - '_timestamp' FROM events e WHERE _timestamp > now() - interval '1 day'")?;
    let expected = r#"{"n": 0, "ok": true, "big": 12345678901234567890.5, "_key": "\\x6100", "tags": ["a"], "price": 0.5, "_offset": 0, "_headers": [["origin", "test"]], "_partition": 0, "value._key": "x"}"#;
    ensure!(row == expected, "{row}");

    // Now records 1 to 4 are committed, and 5 to 10 follow, some in a new partition: 10 rows.
    broker.call(&json!(["commit", "events"]))?;
    broker.call(&json!(["grow", "events", 3]))?;
    broker.send("events", &numbered(5..11, 3))?;
    // This gives the table new files, but keeps its rows.
    fixture.sql("VACUUM FULL events")?;
    copy()?.expect(exit::OK, "")?.expect_output("rows", 10)?;
    copy()?.expect(exit::OK, "")?.expect_output("rows", 0)?;
    ensure_numbers(fixture, "events", 11)
}

fn merge_keeps_the_latest_record_and_applies_tombstones(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = || fixture.copy("kafka://bus/users", "pg://crm/users", "rows merge\nrename _key=id");
    let users = || fixture.sql("SELECT string_agg(concat(id, n, note), ' ' ORDER BY id) FROM users");
    broker.call(&json!(["create", "users", 1]))?;
    let first = r#"{"n": 1, "note": "x"}"#;
    broker.send(
        "users",
        &json!([[0, "a", r#"{"n": 0}"#], [0, "a", first], [0, "b'", first], [0, "c", first], [0, "c", null]]),
    )?;
    copy()?.expect(exit::OK, "")?;
    ensure!(users()? == "a1x b'1x");
    broker
        .send("users", &json!([[0, "a", r#"{"n": 2}"#], [0, "b'", null], [0, "d", null], [0, "d", first]]))?;
    copy()?.expect(exit::OK, "1 deleted")?.expect_output("rows", 2)?;
    ensure!(users()? == "a2 d1x");

    // A tombstone has only a key, so it could not delete from a table that is keyed by a value. Such a merge
    // is refused even before the topic has a tombstone.
    broker.call(&json!(["create", "alive", 1]))?;
    broker.send("alive", &numbered(0..1, 1))?;
    fixture.sql("CREATE TABLE by_n (n bigint PRIMARY KEY)")?;
    let by_value = fixture.copy("kafka://bus/alive", "pg://crm/by_n", "rows merge\nnew_columns ignore")?;
    by_value.expect(exit::INVALID, "its primary key is not the key of the source").map(drop)
}

fn malformed_records_are_skipped_only_with_bad_rows(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = |limit: u32| {
        fixture.copy("kafka://bus/mixed", "pg://crm/mixed", &format!("rows append\nbad_rows {limit}"))
    };
    broker.call(&json!(["create", "mixed", 1]))?;
    broker.send("mixed", &numbered(0..1, 1))?;
    copy(0)?.expect(exit::OK, "")?;

    // These take offsets 2 to 7. The first five are bad rows: invalid JSON, no object, a tombstone in an
    // append, and two values that do not fit the integer column `n`.
    let values = [
        json!("{"),
        json!("[1]"),
        Value::Null,
        json!(r#"{"n": "one"}"#),
        json!(r#"{"n": 0.5}"#),
        json!(r#"{"n": 1}"#),
    ];
    broker.send("mixed", &values.iter().map(|value| json!([0, null, value])).collect())?;
    copy(0)?.expect(exit::REJECTED, "offset 2 of partition 0: the value is not JSON")?;
    copy(4)?.expect(exit::REJECTED, "0.5")?;
    copy(5)?.expect(exit::OK, "tombstone")?.expect_output("rows", 1)?;
    fixture.python(
        "import csv
        reasons = [row['reason'] for row in csv.DictReader(open('bad-rows.csv'))]
        assert len(reasons) == 5 and reasons[-1].startswith('offset 4 of partition 0'), reasons",
    )?;
    copy(0)?.expect(exit::OK, "")?;
    ensure_numbers(fixture, "mixed", 2)
}

fn member_that_changes_its_type_becomes_json(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = || fixture.copy("kafka://bus/retyped", "pg://crm/retyped", "rows append");
    broker.call(&json!(["create", "retyped", 1]))?;
    broker.send("retyped", &numbered(0..1, 1))?;
    copy()?.expect(exit::OK, "")?;
    broker.send("retyped", &json!([[0, null, r#"{"n": [1]}"#], [0, null, r#"{"n": "2"}"#]]))?;
    copy()?.expect(exit::REJECTED, "`n`")?;
    fixture.sql("ALTER TABLE retyped ALTER n TYPE jsonb USING to_jsonb(n)")?;
    copy()?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT jsonb_agg(n ORDER BY _offset) FROM retyped")? == r#"[0, [1], "2"]"#);
    Ok(())
}

fn merge_fails_if_tombstones_may_have_expired(fixture: &Fixture, broker: &Broker) -> Result<()> {
    // Only compaction removes tombstones, after `millis`.
    for (topic, policy, millis, code, message) in [
        ("overdue", "compact", 1, exit::REJECTED, "delete.retention.ms"),
        ("timely", "compact", 3_600_000, exit::OK, ""),
        ("uncompacted", "delete", 1, exit::OK, ""),
    ] {
        let copy =
            || fixture.copy(&format!("kafka://bus/{topic}"), &format!("pg://crm/{topic}"), "rows merge");
        broker.call(
            &json!(["create", topic, 1, { "cleanup.policy": policy, "delete.retention.ms": millis }]),
        )?;
        broker.send(topic, &numbered(0..1, 1))?;
        copy()?.expect(exit::OK, "")?;
        copy()?.expect(exit::OK, "")?;
        // The commit marker between these leaves a gap in the offsets, as a removed tombstone does.
        broker.send(topic, &numbered(1..2, 1))?;
        broker.send(topic, &numbered(2..3, 1))?;
        copy()?.expect(code, message)?;
        ensure_numbers(fixture, topic, if code == exit::OK { 3 } else { 1 })?;
    }
    Ok(())
}

fn daily_merge_of_a_compacted_topic_may_be_late(fixture: &Fixture, broker: &Broker) -> Result<()> {
    const HOUR: i64 = 3_600;
    let copy = || fixture.copy("kafka://bus/daily", "pg://crm/daily", "rows merge");
    broker.call(&json!(["create", "daily", 1, { "cleanup.policy": "compact" }]))?;
    broker.send("daily", &numbered(0..1, 1))?;
    copy()?.expect(exit::OK, "")?;

    // The ages of the last transfer and of two transactions since, in hours. Tombstones are kept for 24.
    let now = jiff::Timestamp::now().as_second();
    for (first, transfer_age, record_age, code, message) in [
        (1, 25, 25, exit::OK, "slightly longer ago"),
        (3, 48, 1, exit::OK, ""),
        (5, 48, 47, exit::REJECTED, "may have removed tombstones"),
    ] {
        let as_of = now - transfer_age * HOUR;
        fixture.sql(&format!(
            r"UPDATE berth_checkpoints SET value = regexp_replace(value, '(secs_since_epoch\D+)\d+', '\1' || '{as_of}')
            WHERE name LIKE 'position/%' AND value LIKE '%kafka://bus/daily%'"
        ))?;

        let millis = (now - record_age * HOUR) * 1_000;
        for n in [first, first + 1] {
            broker.send("daily", &json!([[0, n.to_string(), json!({ "n": n }).to_string(), millis]]))?;
        }
        copy()?.expect(code, message)?;
    }
    ensure_numbers(fixture, "daily", 5)
}

fn lost_position_is_an_error_until_the_table_is_dropped(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = || fixture.copy("kafka://bus/short", "pg://crm/short", "rows append");
    broker.call(&json!(["create", "short", 1]))?;
    broker.send("short", &numbered(0..2, 1))?;
    copy()?.expect(exit::OK, "")?;
    // Deleting what was read, including the commit marker, is harmless.
    broker.call(&json!(["truncate", "short", 3]))?;
    broker.send("short", &numbered(2..4, 1))?;
    copy()?.expect(exit::OK, "")?.expect_output("rows", 2)?;

    // The position is 6, after twice two records and a marker. Of the next records, at offsets 6 to 9, two
    // are deleted unread. A new table starts over with the other two.
    broker.send("short", &numbered(4..8, 1))?;
    broker.call(&json!(["truncate", "short", 8]))?;
    copy()?.expect(exit::REJECTED, "offsets 6 to 7 of partition 0 were deleted before they were read")?;
    fixture.sql("DROP TABLE short")?;
    copy()?.expect(exit::OK, "")?.expect_output("rows", 2)?;

    // A new topic with the old name is detected, although it is long enough to contain the old position.
    broker.call(&json!(["drop", "short"]))?;
    broker.call(&json!(["create", "short", 1]))?;
    broker.send("short", &numbered(0..20, 1))?;
    copy()?.expect(exit::REJECTED, "the topic was created again")?;
    fixture.sql("TRUNCATE short")?;
    copy()?.expect(exit::OK, "")?;
    ensure_numbers(fixture, "short", 20)
}

fn renamed_connection_continues_at_the_position(fixture: &Fixture, broker: &Broker) -> Result<()> {
    broker.connect_as(&fixture.workspace, "renamed")?;
    broker.call(&json!(["create", "moved", 1]))?;
    for (n, connection) in (0..).zip(["bus", "renamed", "bus"]) {
        broker.send("moved", &numbered(n..n + 1, 1))?;
        let from = format!("kafka://{connection}/moved");
        fixture.copy(&from, "pg://crm/moved", "rows append\ndrop _offset")?.expect(exit::OK, "")?;
    }
    ensure_numbers(fixture, "moved", 3)
}

/// One table is fed by a topic, which has a position, and by an incremental merge, which has a watermark.
fn position_ends_only_with_the_rows(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = || fixture.copy("kafka://bus/shared", "pg://crm/shared", "rows append\nnew_columns ignore");
    let merge =
        || fixture.copy("pg://crm/seed", "pg://crm/shared", "rows merge\nnewer_by n")?.expect(exit::OK, "");
    broker.call(&json!(["create", "shared", 1]))?;
    broker.send("shared", &numbered(1..3, 1))?;
    fixture.sql("CREATE TABLE seed (n bigint PRIMARY KEY); INSERT INTO seed VALUES (0)")?;
    merge()?;
    copy()?.expect(exit::OK, "")?;

    // Rewriting the table invalidates the watermark. The position must survive, or rows would be repeated.
    fixture.sql("VACUUM FULL shared")?;
    merge()?;
    copy()?.expect(exit::OK, "was rewritten or created again")?.expect_output("rows", 0)?;

    // Dropping the table discards the position, even if another transfer creates the table again.
    fixture.sql("DROP TABLE shared")?;
    fixture.copy("pg://crm/seed", "pg://crm/shared", "rows append")?.expect(exit::OK, "")?;
    copy()?.expect(exit::OK, "")?;
    ensure_numbers(fixture, "shared", 3)?;

    // An emptied table keeps its position, and continuing from there requires `allow_empty`.
    fixture.sql("DELETE FROM shared")?;
    broker.send("shared", &numbered(3..4, 1))?;
    copy()?.expect(exit::REJECTED, "is empty, but")?;
    let options = "rows append\nnew_columns ignore\nallow_empty true";
    fixture.copy("kafka://bus/shared", "pg://crm/shared", options)?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT array_agg(n) FROM shared")? == "{3}");
    Ok(())
}

fn refilled_table_does_not_continue(fixture: &Fixture, broker: &Broker) -> Result<()> {
    for mode in ["append", "merge"] {
        let name = format!("refilled_{mode}");
        let copy = |options: &str| {
            fixture.copy(
                &format!("kafka://bus/{name}"),
                &format!("pg://crm/{name}"),
                &format!("rows {mode}\n{options}"),
            )
        };
        broker.call(&json!(["create", name, 1]))?;
        for numbers in [0..2, 2..4] {
            broker.send(&name, &numbered(numbers, 1))?;
            copy("")?.expect(exit::OK, "")?;
        }

        fixture.sql(&format!(
            "CREATE TABLE {name}_saved AS TABLE {name}; TRUNCATE {name};
            INSERT INTO {name} SELECT * FROM {name}_saved WHERE n < 2"
        ))?;
        broker.send(&name, &numbered(4..5, 1))?;
        for _ in 0..2 {
            copy("")?.expect(exit::REJECTED, "had 4 rows, but has only 2")?;
        }
        ensure_numbers(fixture, &name, 2)?;

        // As many rows with other keys are no substitute.
        fixture.sql(&format!(
            "CREATE TABLE {name}_other AS SELECT * FROM {name}_saved WHERE n >= 2;
            UPDATE {name}_other SET _key = 'x' || _key, _offset = _offset + 100, n = -1;
            INSERT INTO {name} TABLE {name}_other"
        ))?;
        copy("")?.expect(exit::REJECTED, "lacks the row that was loaded last")?;

        fixture.sql(&format!(
            "DELETE FROM {name} WHERE n = -1; INSERT INTO {name} SELECT * FROM {name}_saved WHERE n >= 2"
        ))?;
        copy("")?.expect(exit::OK, "")?;
        ensure_numbers(fixture, &name, 5)?;
    }
    Ok(())
}

fn mysql_table_may_be_pruned_but_not_truncated(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    let maria = format!("kind=mysql\nendpoint=127.0.0.1:{}/shop\naccount=berth", databases.mariadb.port);
    fixture.workspace.connect("maria", &format!("{maria}\n\nit's \\ secret\n"))?;

    for mode in ["append", "merge"] {
        let name = format!("pruned_{mode}");
        let copy = || {
            let options = format!("rows {mode}\nnew_columns ignore");
            fixture.copy(&format!("kafka://bus/{name}"), &format!("mysql://maria/{name}"), &options)
        };
        let numbers = || databases.maria(&format!("SELECT group_concat(n ORDER BY n) FROM {name}"));
        databases.maria(&format!("CREATE TABLE {name} (_key varchar(20) PRIMARY KEY, n bigint)"))?;
        broker.call(&json!(["create", name, 1]))?;
        broker.send(&name, &numbered(0..3, 1))?;
        copy()?.expect(exit::OK, "")?;

        databases.maria(&format!("DELETE FROM {name} WHERE n < 2"))?;
        broker.send(&name, &numbered(3..5, 1))?;
        copy()?.expect(exit::OK, "")?;
        ensure!(numbers()? == "2,3,4");

        databases.maria(&format!("TRUNCATE {name}"))?;
        databases.maria(&format!("INSERT INTO {name} VALUES ('2', 2)"))?;
        broker.send(&name, &numbered(5..6, 1))?;
        copy()?.expect(exit::REJECTED, "but has only 1")?;
        ensure!(numbers()? == "2");
    }
    Ok(())
}

fn earlier_rows_keep_a_stream_from_changing_its_settings(fixture: &Fixture, broker: &Broker) -> Result<()> {
    fixture.workspace.write("spec/mask_key", "secret")?;
    fixture.sql("CREATE TABLE mails (mail text)")?;
    broker.call(&json!(["create", "mails", 1]))?;
    let send = || broker.send("mails", &json!([[0, "k", r#"{"mail": "ann@x", "n": 1}"#]]));
    let masked = "mask mail\nmask_key key";
    let to_table = |options: &str| {
        fixture.copy(
            "kafka://bus/mails",
            "pg://crm/mails",
            &format!("rows append\nnew_columns ignore\n{options}"),
        )
    };
    let to_files = |options: &str| fixture.copy("kafka://bus/mails", "$DIR/mails/", options);

    send()?;
    to_table("")?.expect(exit::OK, "")?;
    to_files("")?.expect(exit::OK, "")?;
    send()?;
    to_table(masked)?.expect(exit::REJECTED, "without `mask mail`")?;
    to_files(masked)?.expect(exit::REJECTED, "write to a new directory")?;
    ensure!(!fixture.workspace.path("mails/mails-0000000002.ndjson").exists());

    // Only a column that the records have is missing from the earlier rows.
    fixture.sql("ALTER TABLE mails ADD remark text")?;
    to_table("")?.expect(exit::OK, "")?.expect_output("rows", 1)?;
    fixture.sql("ALTER TABLE mails ADD n bigint")?;
    send()?;
    to_table("")?.expect(exit::REJECTED, "without the column `n`")?;

    fixture.sql("DELETE FROM mails")?;
    to_table(&format!("{masked}\nallow_empty true"))?.expect(exit::OK, "")?;
    to_table(masked)?.expect(exit::OK, "")?;
    ensure!(
        fixture.sql("SELECT concat_ws(' ', count(*), bool_or(mail LIKE '%@%'), sum(n)) FROM mails")?
            == "1 f 1"
    );
    Ok(())
}

fn new_member_can_be_transformed_from_its_first_record(fixture: &Fixture, broker: &Broker) -> Result<()> {
    fixture.workspace.write("spec/mask_key", "secret")?;
    let copy = |options: &str, code, message: &str| -> Result<()> {
        let from = "kafka://bus/staff";
        let table_options = format!("rows append\nnew_columns add\n{options}");
        fixture.copy(from, "pg://crm/staff", &table_options)?.expect(code, message)?;
        fixture.copy(from, "$DIR/staff/", options)?.expect(code, message).map(drop)
    };
    broker.call(&json!(["create", "staff", 1]))?;
    broker.send("staff", &numbered(0..1, 1))?;
    copy("", exit::OK, "")?;

    broker.send("staff", &json!([[0, "1", r#"{"n": 1, "ssn": "078-05", "tel": "7"}"#]]))?;
    let options = "mask ssn\nmask_key key\nrename tel=phone";
    copy(options, exit::OK, "")?;
    copy(&format!("{options}\nmask tel"), exit::REJECTED, "without `mask tel`")?;

    let rows =
        fixture.sql("SELECT string_agg(concat_ws(':', n, length(ssn), phone), ' ' ORDER BY n) FROM staff")?;
    ensure!(rows == "0 1:32:7", "{rows}");
    let file = fs::read_to_string(fixture.workspace.path("staff/staff-0000000002.ndjson"))?;
    ensure!(file.contains("phone") && !file.contains("078-05"), "{file}");
    Ok(())
}

fn added_value_can_change_unless_it_is_in_the_key(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = |region: &str, day: &str| {
        let options = format!("rows merge\nnew_columns ignore\nadd region={region}\nadd day={day}");
        fixture.copy("kafka://bus/regional", "pg://crm/regional", &options)
    };
    fixture.sql("CREATE TABLE regional (_key text, region text, day text, PRIMARY KEY (_key, region))")?;
    broker.call(&json!(["create", "regional", 1]))?;
    broker.send("regional", &numbered(0..2, 1))?;
    copy("eu", "mon")?.expect(exit::OK, "")?;

    broker.send("regional", &numbered(1..2, 1))?;
    copy("emea", "tue")?.expect(exit::REJECTED, "with `add region=eu` in their key")?;
    copy("eu", "tue")?.expect(exit::OK, "")?;
    let rows =
        fixture.sql("SELECT string_agg(concat(_key, region, day), ' ' ORDER BY _key) FROM regional")?;
    ensure!(rows == "0eumon 1eutue", "{rows}");
    Ok(())
}

fn overtaken_merge_does_not_overwrite_newer_documents(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let Some(search) = SearchServer::start(Product::OpenSearch)? else { return Ok(()) };
    fixture.workspace.connect("search", &search.connection(""))?;
    let slow = Workspace::new()?;
    broker.connect(&slow)?;
    broker.call(&json!(["create", "raced", 1]))?;
    broker.send("raced", &numbered(0..2, 1))?;

    // While the proxy holds the slow load's documents, another load updates one of them and deletes the other.
    let decide = |path: &str| {
        if path.contains("/_bulk") {
            broker.send("raced", &json!([[0, "0", r#"{"n": 7}"#], [0, "1", null]]))?;
            fixture.copy("kafka://bus/raced", "es://search/raced", "rows merge")?.expect(exit::OK, "")?;
        }
        Ok(Action::Forward)
    };
    let load = || slow.run("from kafka://bus/raced\nto es://proxy/raced\nrows merge\n");
    with_proxy(&search, &slow, decide, load)?.expect(exit::CONFLICT, "another transfer")?;

    search.call("POST", "/raced/_refresh", &Value::Null)?;
    ensure!(search.count("raced", "*")? == 1 && search.count("raced", "n:7")? == 1);
    Ok(())
}

fn topics_share_an_index(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let Some(search) = SearchServer::start(Product::OpenSearch)? else { return Ok(()) };
    fixture.workspace.connect("search", &search.connection(""))?;
    for topic in ["eu", "us"] {
        broker.call(&json!(["create", topic, 1]))?;
        broker.send(topic, &numbered(0..2, 1))?;
        fixture
            .copy(&format!("kafka://bus/{topic}"), "es://search/clicks", "rows append")?
            .expect(exit::OK, "")?;
    }
    ensure!(search.count("clicks", "*")? == 4);
    let by_value = fixture.copy("kafka://bus/eu", "es://search/by_n", "rows merge\nid n")?;
    by_value.expect(exit::INVALID, "is not the key of the source; remove `id`").map(drop)
}

fn files_continue_after_the_newest_position(fixture: &Fixture, broker: &Broker) -> Result<()> {
    broker.call(&json!(["create", "logs", 2]))?;
    for round in 0..3 {
        broker.send("logs", &numbered(round * 10..round * 10 + 10, 2))?;
        for to in ["$DIR/lake/", "$DIR/lake/part.csv.gz", "$DIR/parquet/part.parquet", "$DIR/logs.parquet/"] {
            fixture.copy("kafka://bus/logs", to, "verify read_back")?.expect(exit::OK, "")?;
        }
        if round == 1 {
            // As if the transfer had been killed between the position and the data.
            fs::remove_file(fixture.workspace.path("lake/logs-0000000002.ndjson"))?;
        }
    }
    fixture.copy("kafka://bus/logs", "$DIR/lake/", "")?.expect(exit::OK, "")?.expect_output("rows", 0)?;
    broker.call(&json!(["create", "other", 1]))?;
    fixture
        .copy("kafka://bus/other", "$DIR/lake/logs.ndjson", "")?
        .expect(exit::CONFLICT, "choose another name")?;
    let check = "import csv, glob, gzip, json
        lines = [sorted(json.loads(line)['n'] for line in open(f)) for f in sorted(glob.glob('lake/*.ndjson'))]
        assert lines == [list(range(n, n + 10)) for n in (0, 10, 20)], lines
        rows = [row for f in glob.glob('lake/part-*.csv.gz') for row in csv.DictReader(gzip.open(f, 'rt'))]
        assert sorted(int(row['n']) for row in rows) == list(range(30))
        assert sorted(pq.read_table('parquet')['n'].to_pylist()) == list(range(30))
        assert sorted(pq.read_table('logs.parquet')['n'].to_pylist()) == list(range(30))";
    fixture.python(check)?;

    // A missing file is not written again with fewer records than its position file promises.
    let longer = "import json, os
        path = 'lake/_positions/logs.ndjson/0000000003.json'
        claim = json.load(open(path))
        end = json.loads(claim['end'])
        end['offsets'][0] += 5
        json.dump({**claim, 'end': json.dumps(end)}, open(path, 'w'))
        os.remove('lake/logs-0000000003.ndjson')";
    fixture.python(longer)?;
    fixture
        .copy("kafka://bus/logs", "$DIR/lake/", "")?
        .expect(exit::UNAVAILABLE, "partition 0 had reached offset")
        .map(drop)
}

fn large_range_is_committed_in_batches(fixture: &Fixture, broker: &Broker) -> Result<()> {
    // A batch holds 16 MiB of keys, so 400 keys of 50 kB force a second one. They are all tombstones, and add
    // no rows.
    let tombstones = (0..400).map(|n| json!([0, format!("{n}{}", "k".repeat(50_000)), null]));
    broker.call(&json!(["create", "large", 1]))?;
    // Even when compressed, this is larger than a fetch.
    let noise: String = random_bytes(400_000).iter().map(|byte| format!("{byte:02x}")).collect();
    broker.send("large", &json!([[0, "0", json!({ "noise": noise }).to_string()]]))?;
    broker.send("large", &numbered(0..1, 1))?;
    fixture.copy("kafka://bus/large", "pg://crm/large", "rows merge")?.expect(exit::OK, "")?;
    broker.call(&json!(["grow", "large", 2]))?;
    broker.send("large", &numbered(0..5, 1))?;
    broker.send("large", &tombstones.collect())?;
    broker.send("large", &numbered(3..8, 1))?;

    // The first batch writes keys 0 to 4 and the second 3 to 7, which makes 10 writes to 8 rows.
    let copy = fixture.copy("kafka://bus/large", "pg://crm/large", "rows merge")?;
    copy.expect(exit::OK, "400 deleted")?.expect_output("rows", 10)?;
    ensure_numbers(fixture, "large", 8)
}

fn keys_that_have_moved_keep_their_newest_record(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let copy = |table: &str| {
        fixture.copy("kafka://bus/grown", &format!("pg://crm/{table}"), "rows merge\nnew_columns ignore")
    };
    let now = jiff::Timestamp::now().as_millisecond();

    // `n` is both the value and the timestamp's offset. The records with -1 are the oldest, and must lose.
    let record =
        |partition: u32, key: &str, n: i64| json!([partition, key, json!({ "n": n }).to_string(), now + n]);
    // Whichever partition is read first, a newer record is followed by an older one in a later batch.
    broker.call(&json!(["create", "grown", 2]))?;
    broker.send("grown", &json!([record(0, "a", 0), record(1, "b", 1)]))?;

    // Filler: 350 keys of 50 kB in each partition exceed the 16 MiB of keys that a batch holds.
    broker.send(
        "grown",
        &(0..700).map(|n| json!([n % 2, format!("{n}{}", "k".repeat(50_000)), null])).collect(),
    )?;
    broker.send(
        "grown",
        &json!([record(1, "a", -1), record(0, "b", -1), record(0, "c", 2), record(1, "d", 3)]),
    )?;
    copy("grown")?.expect(exit::OK, "ordered by timestamp")?;
    ensure_numbers(fixture, "grown", 4)?;

    // The constraint fails the load after its first batch. The retry must skip the older records too.
    fixture.sql("CREATE TABLE resumed (_key text PRIMARY KEY, n bigint CONSTRAINT early CHECK (n < 2))")?;
    copy("resumed")?.expect(exit::REJECTED, "early")?;
    ensure!(fixture.sql("SELECT count(*) FROM resumed")? != "0");
    fixture.sql("ALTER TABLE resumed DROP CONSTRAINT early")?;
    copy("resumed")?.expect(exit::OK, "")?;
    ensure_numbers(fixture, "resumed", 4)?;

    // With equal timestamps in two partitions, neither record is known to be the newer one.
    broker.send("grown", &json!([record(0, "e", 4), record(1, "e", 4)]))?;
    copy("grown")?.expect(exit::REJECTED, "do not show the order").map(drop)
}

fn killed_reads_leave_nothing_missing_or_duplicated(fixture: &Fixture, broker: &Broker) -> Result<()> {
    const STEP: u32 = 200;
    let to_table = "to pg://crm/killed\nrows append\nnew_columns ignore";
    let to_files = "to $DIR/killed/";
    let command = |to: &str| fixture.workspace.command(&format!("from kafka://bus/killed\n{to}\n"));
    // Without a primary key, nothing but the position prevents duplicates.
    fixture.sql("CREATE TABLE killed (n bigint)")?;
    broker.call(&json!(["create", "killed", 3]))?;
    for round in 0..20 {
        broker.send("killed", &numbered(round * STEP..(round + 1) * STEP, 3))?;

        // Even rounds kill the load while it writes to the table, and odd ones as soon as it has committed.
        let moment = match round % 2 {
            0 => "SELECT count(*) FROM pg_locks WHERE relation = 'killed'::regclass AND mode = 'RowExclusiveLock'".to_owned(),
            _ => format!("SELECT count(*) FROM killed WHERE n = {}", round * STEP),
        };
        let slow = if round % 2 == 0 { "\nmax_rate 5000" } else { "" };
        kill_when(&mut command(&format!("{to_table}{slow}"))?, || {
            fixture.sql(&moment).is_ok_and(|count| count != "0")
        })?;

        // A transfer to files writes the position file before the data. Kill it when that file appears.
        let claim = fixture.workspace.path(format!("killed/_positions/killed.ndjson/{:010}.json", round + 1));
        kill_when(&mut command(to_files)?, || claim.exists())?;
    }
    for to in [to_table, to_files] {
        Run::of(&mut command(to)?)?.expect(exit::OK, "")?;
    }
    ensure_numbers(fixture, "killed", 20 * STEP)?;
    fixture
        .copy("$DIR/killed/", "pg://crm/killed", "include *.ndjson\nnew_columns ignore")?
        .expect(exit::OK, "")?;
    ensure_numbers(fixture, "killed", 20 * STEP)
}

fn rows_become_keyed_records_once_per_run(fixture: &Fixture, broker: &Broker) -> Result<()> {
    fixture.sql(
        "CREATE TABLE orders (id int PRIMARY KEY, at timestamptz, total numeric, paid bool, data jsonb, ratio float8);
        INSERT INTO orders VALUES (1, '2026-01-31 02:00:00.5+00', 1.50, true, '{\"a\": 1}', NULL), (2, NULL, 0, NULL, NULL, 'NaN')",
    )?;
    let run = |id: &str, options: &str| {
        let spec = format!("from pg://crm/orders\nto kafka://bus/orders\nrows append\n{options}");
        Run::of(fixture.workspace.command(&spec)?.env("BERTH_RUN_ID", id))
    };

    // The first argument is the run's ID. A retry of run 1 appends nothing, but run 2 appends again.
    run("1", "")?.expect(exit::REJECTED, "`NaN` in column `ratio` does not fit JSON")?;
    run("1", "bad_rows 1")?.expect(exit::OK, "")?.expect_output("rows", 1)?;
    run("1", "bad_rows 1")?.expect(exit::OK, "")?.expect_output("rows", 0)?;
    let value =
        r#"{"id":1,"at":"2026-01-31T02:00:00.5Z","total":1.50,"paid":true,"data":{"a": 1},"ratio":null}"#;
    let found = broker.read("orders")?;
    ensure!(found == [(Some("1".to_owned()), Some(value.to_owned()))], "{found:?}");
    run("2", "bad_rows 1")?.expect(exit::OK, "")?;
    ensure!(broker.read("orders")?.len() == 2);

    // The second incremental load reads only the row with the highest `id` again.
    let incremental = "rows merge\nnewer_by id\nlookback 0\ndrop ratio";
    for rows in [2, 1] {
        fixture
            .copy("pg://crm/orders", "kafka://bus/latest", incremental)?
            .expect(exit::OK, "")?
            .expect_output("rows", rows)?;
    }

    // That topic is compacted, so the broker refuses records without a key.
    let keyless = fixture.copy("pg://crm", "kafka://bus/latest", "rows append\nquery SELECT 1 AS n")?;
    keyless.expect(exit::REJECTED, "whether it requires keys")?;

    // The record that run 1 has appended does not apply to a new topic with the same name.
    broker.call(&json!(["drop", "orders"]))?;
    broker.call(&json!(["create", "orders", 1]))?;
    run("1", "bad_rows 1")?.expect(exit::OK, "")?.expect_output("rows", 1).map(drop)
}

fn killed_writes_leave_nothing_missing_or_duplicated(fixture: &Fixture, broker: &Broker) -> Result<()> {
    const ROWS: usize = 6_000;
    fixture.sql(&format!(
        "CREATE TABLE source AS SELECT n, repeat('x', 100) AS note FROM generate_series(1, {ROWS}) n;
        ALTER TABLE source ADD PRIMARY KEY (n)"
    ))?;
    broker.call(&json!(["create", "sink", 3]))?;
    let command = || {
        let mut command =
            fixture.workspace.command("from pg://crm/source\nto kafka://bus/sink\nrows append\n")?;
        command.env("BERTH_RUN_ID", "1");
        anyhow::Ok(command)
    };
    let size =
        || broker.call(&json!(["size", "sink"])).ok().and_then(|size| size.as_u64()).unwrap_or_default();
    for _ in 0..20 {
        // The markers that abort the previous attempt take an offset in each partition.
        let before = size() + 3;
        kill_when(&mut command()?, || size() > before)?;
    }
    Run::of(&mut command()?)?.expect(exit::OK, "")?;
    let records = broker.read("sink")?;

    // Aborted records keep their offsets, so the surplus shows that killed attempts had written some.
    ensure!(size() > 2 * ROWS as u64, "no attempt was killed in its transaction");
    ensure!(
        records.len() == ROWS && BTreeSet::from_iter(&records).len() == ROWS,
        "{} records",
        records.len()
    );
    Ok(())
}

fn topic_keeps_the_position_of_another_stream(fixture: &Fixture, broker: &Broker) -> Result<()> {
    let options = "rows merge\ndrop _partition\ndrop _offset\ndrop _timestamp\ndrop _headers\nrename _key=id";
    let copy = || fixture.copy("kafka://bus/first", "kafka://bus/second", options);
    broker.call(&json!(["create", "first", 1]))?;
    broker.send("first", &numbered(0..1, 1))?;

    for mode in ["rows append", "rows merge"] {
        fixture
            .copy("kafka://bus/first", "kafka://bus/second", mode)?
            .expect(exit::INVALID, "would move into the records' values")?;
    }

    copy()?.expect(exit::OK, "")?;

    // A null value is a tombstone. It must arrive once, although the copy runs twice.
    broker.send("first", &json!([[0, "0", null]]))?;
    copy()?.expect(exit::OK, "1 deleted")?;
    copy()?.expect(exit::OK, "")?;

    let found = json!(broker.read("second")?);
    ensure!(found == json!([["0", r#"{"id":"0","n":0}"#], ["0", null]]), "{found}");
    Ok(())
}

fn authenticates_and_verifies_the_broker(fixture: &Fixture, broker: &Broker) -> Result<()> {
    broker.call(&json!(["create", "private", 1]))?;
    broker.send("private", &numbered(0..1, 1))?;

    let copy = |settings: &str, password: &str| {
        let endpoint = format!("127.0.0.1:{}", broker.secure_port);
        fixture
            .workspace
            .connect("secure", &format!("kind=kafka\nendpoint={endpoint}\n{settings}\n{password}"))?;
        fixture.copy("kafka://secure/private", "pg://crm/private", "rows append")
    };

    let ann = "account=ann\n";
    let bob = "account=bob\nsasl=scram-sha-512\n";
    let trusted = broker.ca.setting();

    copy(&format!("{ann}{trusted}"), "secret")?.expect(exit::OK, "")?.expect_output("rows", 1)?;
    fixture.workspace.test_connection("secure")?.expect(exit::OK, "")?;
    copy(&format!("{bob}{trusted}"), "secret")?.expect(exit::OK, "")?;

    copy(&format!("{bob}{trusted}"), "wrong")?.expect(exit::ACCESS_DENIED, "password")?;
    copy(&format!("{ann}{}", PrivateCa::new()?.setting()), "secret")?
        .expect(exit::UNAVAILABLE, "certificate")?;
    copy(&format!("{ann}tls=require\n"), "secret")?.expect(exit::OK, "").map(drop)
}

fn poller_reports_each_committed_offset_once(_: &Fixture, broker: &Broker) -> Result<()> {
    let workspace = Workspace::new()?;
    broker.connect(&workspace)?;
    let poll = |checkpoint: &str| {
        let queue = Queue { location: "kafka://bus/orders-in".to_owned(), base64: false };
        workspace.run_document(&documents::queue_poll(queue, checkpoint))
    };
    let range = |run: &Run| -> Result<Value> {
        Ok(serde_json::from_str(run.output("message").split_once(' ').unwrap_or_default().1)?)
    };

    poll("")?.expect(exit::TIMED_OUT, "does not exist")?;
    broker.call(&json!(["create", "orders-in", 1]))?;
    broker.call(&json!(["begin", "orders-in", numbered(0..3, 1)]))?;
    poll("")?.expect(exit::TIMED_OUT, "has no new messages")?;

    broker.call(&json!(["commit", "orders-in"]))?;
    let next =
        |checkpoint: &str| wait_for("an event", || poll(checkpoint).ok().filter(|run| run.code == exit::OK));

    // The commit marker takes an offset too.
    let first = next("")?;
    ensure!(range(&first)? == json!({ "partition": 0, "start": 0, "end": 4 }), "{first:?}");
    poll(first.output("checkpoint"))?.expect(exit::TIMED_OUT, "has no new messages")?;
    broker.send("orders-in", &numbered(3..5, 1))?;
    let second = next(first.output("checkpoint"))?;
    ensure!(range(&second)? == json!({ "partition": 0, "start": 4, "end": 7 }), "{second:?}");
    Ok(())
}
