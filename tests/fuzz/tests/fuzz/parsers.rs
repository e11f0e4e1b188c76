//! The public parsers that run on tenants' input in a server or an agent. `docs/reference/parsers.md` also lists the
//! private ones, whose targets are in their own modules.
//!
//! `check_parser(valid, parse)` requires `parse` to return true for the valid texts. It then calls it on a
//! small stack with mutated and deeply nested variants, which only have to cause no panic or overflow.

use std::collections::BTreeMap;
use std::hint::black_box;

use berth_calendar::{CompiledSchedule, time_zone};
use berth_expression::{Expression, Type, Value};
use berth_fuzz::{SPECS, cases, check_parser, on_small_stack};
use berth_logstore::results::LineId;
use berth_proto::convert::job_spec::{from_client, to_proto};
use berth_proto::{bearer, codec, v1};
use berth_shim::progress::{MarkerScanner, Tracker, Update};
use berth_substitution::{self as substitution, Dialect, Origin, Segment, Shape, Syntax};
use berth_transfer_spec::connection::{self, fields};
use berth_transfer_spec::document::Document;
use berth_transfer_spec::options::Options;
use berth_transfer_spec::{definition, rules};
use berth_types::blob::{Blob, Digest};
use berth_types::id::{IdPrefix, RunId};
use berth_types::image_reference::Reference;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::upload::{Manifest, UploadedFile};
use berth_types::job_spec::{
    Constraint, PATTERN_BYTES_MAX, ParamKind, Pattern, Predicate, Recurrence, ScheduleOwner, Selector, Uri,
    json,
};
use berth_types::model::Outputs;
use berth_types::time::Timestamp;
use berth_types::time::business::BusinessCalendar;
use berth_types::time::date_math::DateExpression;
use berth_types::time::window::{Grid, Size};
use prost_reflect::prost::{Message as _, encode_length_delimiter};

use crate::specs::CORPUS;

/// An arbitrary time, on January 15, 2027.
const NOW: Timestamp = Timestamp(1_800_000_000_000);

/// Has every part of a spec that is read recursively.
const NESTED_SPEC: &str = "\
apiVersion: berth/v1
kind: Job
name: a
params: { p: { type: list, default: [[a], { a: [b] }] } }
tasks:
  - name: group
    tasks:
      - name: a
        exec: { command: [sh, -c, 'echo ${task.value.a.b} {{ ds }}'] }
        for_each: [{ a: { b: 1 } }]
";

/// Returns the report about a spec that must be invalid.
fn report_about(text: &str) -> String {
    berth_spec::parse(text.as_bytes(), "job.yaml").unwrap_err().render(false)
}

#[test]
fn hostile_specs_are_safe() {
    check_parser(&[NESTED_SPEC, SPECS[1], SPECS[6]], |text| {
        let parsed = berth_spec::parse_in(text.as_bytes(), "job.yaml", "/Ann O'Neil".as_ref());
        parsed.map(|parsed| berth_spec::to_yaml(&parsed.job)).map_err(|report| report.render(false)).is_ok()
    });
}

#[test]
fn aliases_count_toward_the_depth_of_a_spec() {
    // Each anchor wraps the previous one in 60 lists, which is below the limit of 64. Expanded, the last one
    // is 175 * 60 = 10,500 levels deep.
    let mut text = "anchors:\n  - &a0 1\n".to_owned();
    for level in 0..175 {
        text += &format!("  - &a{} {}*a{level}{}\n", level + 1, "[".repeat(60), "]".repeat(60));
    }
    text += &NESTED_SPEC.replace("b: 1", "b: *a175");
    on_small_stack(|| assert!(report_about(&text).contains("nested more than 64 levels deep")));
}

#[test]
fn aliases_and_tags_cannot_repeat_text_without_bound() {
    // Both texts are about 100 kB long, and would expand to 10 MB.
    let long = "k".repeat(100_000);
    for text in [
        format!("- &a {long}\n{}", "- { *a : 1 }\n".repeat(100)),
        format!("%TAG ! {long}\n--- [{}]\n", "!a 1, ".repeat(100)),
    ] {
        assert!(report_about(&text).contains("bytes of text after expanding aliases"));
    }
}

#[test]
fn hostile_protobuf_is_safe() {
    // This key starts a group in the unknown field 1,000, which a decoder skips recursively.
    const GROUP_START: [u8; 2] = [0xc3, 0x3e];
    on_small_stack(|| {
        for depth in [99, 1_000, 20_000] {
            assert!(codec::decode::<v1::JobSpec>(GROUP_START.repeat(depth).into()).is_err());
        }
        for mut fuzzer in cases(500) {
            let mut bytes = to_proto(fuzzer.pick(CORPUS.iter()).unwrap()).encode_to_vec();
            fuzzer.mutate_bytes(&mut bytes);
            black_box(codec::decode::<v1::JobSpec>(bytes.into()).map(from_client).is_ok());
        }
    });
}

#[test]
fn hostile_identifiers_are_safe() {
    let run = RunId(1).to_string();
    let digest = Digest::of(b"").to_string();
    check_parser(&["1-2-3-4-5", "Bearer berth_1", &run, &digest], |text| {
        let accepted = [
            LineId::parse(text).is_some(),
            bearer::hash_from_header(text).is_some(),
            text.parse::<RunId>().is_ok(),
            text.parse::<IdPrefix>().is_ok(),
            text.parse::<Digest>().is_ok(),
        ];
        accepted.contains(&true)
    });
}

#[test]
fn hostile_templates_are_safe() {
    let valid = ["${params.a} $${b} 1", "${tasks.split.outputs.k[1]}${task.value.a.b}", "${window:%Y/%m}"];
    check_parser(&valid, |text| Template::parse(text).map(|template| template.to_string()).is_ok());
}

#[test]
fn hostile_text_around_values_is_safe() {
    // Each `^` stands for a variable.
    let targets = [
        (Syntax::Shell { scope: 0 }, "cat <<'END' | wc\n^\nEND\necho \"$(sed s/a/b/ ${x:-^})\" $((1))"),
        (Syntax::Sql(Dialect::Postgres), "select $a$b$a$, '^' /* c */ from t where d in (^, 1)"),
        (Syntax::Json, "{\"a\": [\"^\", 1]}"),
        (Syntax::Xml, "<a b='^'><![CDATA[^]]>1</a>"),
        (Syntax::Yaml, "a: |\n  ^\nb: ['^', ^, 1]"),
        (Syntax::Toml, "a = [\"^\", 1]"),
        (Syntax::Url, "POST https://example.com/^?a=^&b=1"),
        (Syntax::GlobLocation, "/in/^/*/{^,1}"),
    ];
    let value = Segment::Value(substitution::Value {
        variable: "params.a".to_owned(),
        items: vec!["O'Brien *".to_owned()],
        shape: Shape::Single,
        origin: Origin::Free,
        was_code: false,
    });

    for (syntax, valid) in targets {
        check_parser(&[valid], |text| {
            let pieces = text.split('^').flat_map(|piece| [value.clone(), Segment::Text(piece.to_owned())]);
            substitution::substitute(syntax, &Vec::from_iter(pieces.skip(1))).is_ok()
        });
    }
}

#[test]
fn hostile_date_math_is_safe() {
    check_parser(&["run.date-1M/M:%Y%m%d", "run.logical_date+90m/h"], |text| {
        let expression = DateExpression::parse(text).and_then(Result::ok);
        expression.and_then(|expression| expression.render_utc(NOW)).is_some()
    });
}

#[test]
fn hostile_conditions_are_safe() {
    let valid = ["int(params.a) == 1", "[params.a, 'b'].exists(v, has(params.b) ? v == '1' : size(v) > 2)"];
    check_parser(&valid, |text| {
        black_box(Predicate::parse(text).is_ok());
        let Ok(expression) = Expression::parse(text) else { return false };
        let count = expression.paths().len();
        let values = vec![Some(Value::String("1".to_owned())); count];
        expression.check(&vec![Type::String; count]).is_ok() && expression.evaluate(values, &mut 0).is_ok()
    });
}

#[test]
fn hostile_constraints_are_safe() {
    check_parser(&["kernel.version >= 6.1", "zone in (a, b)", "!gpu.model"], |text| {
        let Ok(constraint) = Constraint::parse(text) else { return false };
        black_box((constraint.accepts(Some("6.1.2")), constraint.to_string()));
        true
    });
}

#[test]
fn hostile_label_selectors_are_safe() {
    let labels = BTreeMap::from([("team".to_owned(), "a".to_owned())]);
    check_parser(&["team in (a,b),tier!=web1,!old"], |text| {
        text.parse::<Selector>().map(|selector| selector.matches(&labels)).is_ok()
    });
}

fn check_schedules(pattern: fn(String) -> Pattern, valid: &[&str]) {
    let owner = ScheduleOwner { tenant: "acme", job: "nightly", calendar: None };
    check_parser(valid, |text| {
        // The rules for a spec reject a longer pattern before it is compiled.
        text.len() <= PATTERN_BYTES_MAX
            && CompiledSchedule::new(&Recurrence::new(pattern(text.to_owned())), owner)
                .map(|schedule| schedule.next_after(NOW))
                .is_ok()
    });
}

#[test]
fn hostile_schedules_are_safe() {
    let unix = ["*/5 2 1,15 * 1-5", "H(0-29) 2 L-3 * *", "@every 90m/15m", "@at 2026-01-31T02:00:00Z"];
    check_schedules(Pattern::Cron, &unix);
    check_schedules(Pattern::Quartz, &["0 0/5 2 ? * 2-6", "0 0 2 ? * 6#3"]);
    check_schedules(Pattern::Iso, &["R5/2026-01-31T02:00:00/P1M"]);
}

#[test]
fn hostile_time_zones_are_safe() {
    check_parser(&["Etc/GMT+1", "Europe/Berlin"], |text| time_zone(text).is_ok());
}

#[test]
fn hostile_business_calendars_are_safe() {
    check_parser(&["mon,tue 2027-01-01,2027-12-24"], |text| {
        let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        let (weekdays, holidays) = text.split_once(' ').unwrap_or((text, ""));
        BusinessCalendar::parse(&list(weekdays), &list(holidays))
            .is_ok_and(|calendar| calendar.check().is_ok())
    });
}

#[test]
fn hostile_datasets_and_windows_are_safe() {
    let grid = Grid::new(Size::Day, &[]);
    check_parser(&["2026-01-31..2026-02-01T02:00"], |text| grid.parse(text).is_some());
    check_parser(&["/raw/a/2026/01/31"], |path| grid.locate("/raw/*/%Y/%m/%d", path).is_some());
    check_parser(&["/raw/v1/${window:%Y/%m/%d}"], |text| {
        let Ok(uri) = Template::parse(text).map(Uri) else { return false };
        uri.validation_error().is_none()
            && grid.locate(&uri.format("acme", "nightly"), "/raw/v1/2026/01/31").is_some()
    });
}

#[test]
fn hostile_parameters_and_items_are_safe() {
    check_parser(&[r#"[{"a": {"b": 1}}, "c"]"#, "2026-01-31", "2026-01-31T02:00:00Z", "-1.5"], |text| {
        for item in json::items(text).unwrap_or_default() {
            black_box(json::field(&item, "a.b"));
        }
        // `Text` and `Choice` accept nearly everything.
        ParamKind::ALL.into_iter().filter(|kind| kind.accepts(text)).count() > 2
    });
}

#[test]
fn hostile_reported_outputs_are_safe() {
    let digest = Digest::of(b"");
    let references = format!("list<{digest} 3\n<{digest}\n");
    check_parser(&["k=a\nk=1\n", &references], |text| {
        Outputs::parse(text.as_bytes()).map(|outputs| outputs.to_string()).is_ok()
    });
}

#[test]
fn hostile_upload_manifests_are_safe() {
    let file = UploadedFile { path: "src/part-1".to_owned(), executable: false, content: Blob::of(b"a") };
    let valid = String::from_utf8(Manifest::new(vec![file]).unwrap().encode()).unwrap();
    check_parser(&[&valid], |text| Manifest::decode(text.as_bytes()).is_ok());
}

#[test]
fn hostile_connections_are_safe() {
    let valid = [
        "kind=pg\naccount=ann\nendpoint=db:5432/crm\n\nsecret",
        "kind=az\n\nAccountName=a;AccountKey=QQ==;BlobEndpoint=http://localhost:1/a",
        "kind=az\n\nhttps://a.blob.core.windows.net/raw?sv=1&sig=x",
    ];
    check_parser(&valid, |text| {
        for field in ["url", "password", "ca"] {
            black_box(fields::value(text, field).is_ok());
        }
        let (settings, secret) = connection::parse(text);
        connection::to_text(&settings, secret, "").is_ok()
    });
}

#[test]
fn hostile_secret_references_are_safe() {
    let valid = ["vault://corp/secret/app/db#password", "keyvault://corp/db/4387e9f3#user"];
    check_parser(&valid, |text| {
        let Ok(reference) = berth_transfer_spec::reference::Reference::parse(text) else { return false };
        assert_eq!(reference.to_string(), text);
        assert!(reference.path.split('/').all(|segment| segment != ".."));
        true
    });
}

#[test]
fn hostile_transfers_are_safe() {
    let options = [
        "include=raw/{a,b}/**/[a-z]-1",
        "rows.cast=price=round, zone=+02:00\nrows.types=price=numeric(12,2)",
        "rows.lookback=10m\ncsv.delimiter=tab",
    ];
    check_parser(&options, |text| {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        let arguments = pairs.filter_map(|(path, value)| Some((definition::at_path(path)?, value)));
        let options = definition::tree_from_arguments(arguments).and_then(|tree| Options::from_tree(&tree));
        options.map(|options| rules::check("s3://lake/raw/", "/out/", &options)).is_ok()
    });
    check_parser(&["s3://lake/raw/2026/"], |from| rules::check(from, "/out/", &Options::default()).is_ok());
}

#[test]
fn hostile_task_documents_are_safe() {
    let valid = r#"{"transfer": {"from": "/in/", "to": "/out/", "options": {"files": {"mirror": 10}}}}"#;
    check_parser(&[valid], |text| Document::from_json(text).is_ok());
}

#[test]
fn deeply_nested_options_in_protobuf_are_rejected() {
    // The keys of `OptionList.items` and `OptionValue.list`.
    const KEYS: [u8; 2] = [0x0a, 0x22];
    on_small_stack(|| {
        // Small messages are limited by prost, and large ones by the codec's scan.
        for (depth, is_valid) in [(4, true), (1_000, false), (5_000, false)] {
            // Build the message from the inside out. Each level is a key, a length and the previous level.
            let mut bytes: Vec<u8> = Vec::new();
            for key in KEYS.repeat(depth) {
                let mut outer = vec![key];
                encode_length_delimiter(bytes.len(), &mut outer).unwrap();
                outer.append(&mut bytes);
                bytes = outer;
            }
            assert_eq!(codec::decode::<v1::OptionValue>(bytes.into()).is_ok(), is_valid, "{depth}");
        }
    });
}

#[test]
fn hostile_progress_reports_are_safe() {
    check_parser(&[r#"{"done": 3, "metrics": {"rejected": 1}}"#, "READY=1\nSTATUS=half way"], |text| {
        let Ok(updates) = Update::parse(text) else { return false };
        let mut tracker = Tracker::default();
        updates.into_iter().for_each(|update| tracker.apply(update));
        true
    });
    let markers = ["::berth progress {\"metrics\": {\"a\": 1}}::\n", "::berth progress 42/100 cleaning::\n"];
    check_parser(&markers, |text| !MarkerScanner::default().scan(text.as_bytes()).is_empty());
}

#[test]
fn hostile_references_are_safe() {
    let valid = ["registry.example:5000/acme/my__app:1", "[::1]:5000/a", "nginx"];
    check_parser(&valid, |text| text.parse::<Reference>().map(|reference| reference.spellings()).is_ok());
}
