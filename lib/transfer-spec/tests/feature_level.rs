//! Pins what the `berth-transfer` of feature level 1 understands. It rejects every other key, and the feature level of
//! a spec covers neither its document nor its options.

use berth_transfer_spec::Store;
use berth_transfer_spec::definition::{self, Kind};
use berth_transfer_spec::document::Document;
use serde_json::{Value, json};

const RULE: &str = "an older node must still understand this; see \"Compatibility\" in \
                    docs/contributing/checklists.md";

const OPTIONS: &str = "
    include exclude verify=listed|read_back|none exact allow_empty max_rate
    files.min_size files.max_size files.newer_than files.older_than files.overwrite=changed|never files.mirror
    files.archive=unpack|pack files.extract=html files.server_side=auto|never files.take_over
    rows.mode=replace|append|merge rows.id rows.query rows.newer_by rows.lookback rows.changes rows.row_security
    rows.splits rows.bad_rows rows.extract rows.lookup rows.mask rows.mask_key rows.drop rows.rename rows.add
    rows.cast rows.types rows.new_columns=fail|add|ignore
    csv.delimiter csv.quote csv.escape csv.encoding csv.header csv.null csv.columns
    index.data_stream
    backup.generations backup.keep_daily backup.keep_weekly backup.keep_monthly backup.series backup.restore
    backup.encryption_key
";

const SCHEMES: &str =
    "az s3 gs sftp hdfs pg mysql mssql oracle aztable azqueue es solr mongodb cassandra kafka connector";

/// Returns a document of each kind, with all of its keys.
fn documents() -> [Value; 4] {
    let backup = json!({
        "job": "j", "is_trial": true, "shares_destination": true, "from": "/a", "include": [], "exclude": []
    });
    let transfer = json!({
        "from": "/a",
        "to": "/b",
        "options": { "exact": true },
        "attempt": {
            "mode": "copy", "data_version": "v", "memory_bytes": 1, "concurrency": 1,
            "shard": { "index": 0, "count": 1 }, "rerun": 1, "backup": backup
        }
    });
    let wait = json!({
        "for": [
            { "subject": { "exists": "/a" }, "options": { "min_count": 1 } },
            { "subject": { "absent": "/a" } },
            { "subject": { "http": "h" } },
            { "subject": { "tcp": "t" } },
            { "subject": { "command": "c" } },
            { "subject": { "connection": "c" } }
        ],
        "files": "/a",
        "queue": { "location": "q", "base64": true },
        "every": 1,
        "runs_anyway": true,
        "attempt": { "deadline_ms": 1, "known_files": [1], "checkpoint": "c" }
    });
    let sql = json!({
        "connection": "c", "run": [[{ "text": "t" }, { "value": "v" }]], "transaction": true, "attempt": { "rerun": 1 }
    });
    let remote = json!({
        "options": { "idempotent": true },
        "attempt": { "key": "k", "inherited": true, "submitted": true, "cancelling": true }
    });

    [
        json!({ "transfer": transfer }),
        json!({ "wait": wait }),
        json!({ "sql": sql }),
        json!({ "remote": remote }),
    ]
}

#[test]
fn documents_have_the_keys_of_level_one() {
    for expected in documents() {
        let document = Document::from_json(&expected.to_string()).expect(RULE);
        let written: Value = serde_json::from_str(&document.to_json()).unwrap();
        assert_eq!(written, expected, "{RULE}");
    }
}

#[test]
fn options_are_those_of_level_one() {
    let names = definition::all().map(|option| match option.kind {
        Kind::Choice(words) => format!("{}={}", option.path(), words.join("|")),
        _ => option.path(),
    });
    assert_eq!(names.collect::<Vec<_>>(), OPTIONS.split_whitespace().collect::<Vec<_>>(), "{RULE}");
}

#[test]
fn stores_are_those_of_level_one() {
    assert_eq!(Store::SCHEMES.map(|(scheme, _)| scheme).join(" "), SCHEMES, "{RULE}");
}
