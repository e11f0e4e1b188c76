//! MongoDB as a source and a destination.
//!
//! `fixture.copy(from, to, options)` runs a transfer with one `NAME VALUE` option per line.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`. `fixture.sql` queries
//! PostgreSQL (`pg://crm`) and returns the first value. `fixture.python` runs a script in which `db` is the
//! database behind `mongodb://docs`. `exact true` fails a transfer that would skip or alter anything.
//!
//! With `newer_by COLUMN`, a load stores the highest value that it has read, the watermark. The next load
//! starts at the watermark minus the `lookback`, inclusive, so it reads the newest row again.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use super::{Fixture, kill_with_connectors};
use crate::support::{PrivateCa, Run, exit, wait_for};

#[test]
fn copy_between_collections_keeps_all_types_and_missing_fields() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        r"db.a.insert_many([
            {'_id': ObjectId(), 'n': 1, 'at': datetime(2026, 1, 31), 'ref': ObjectId(), 'maybe': None, 'same': 'x',
                'nested': {'z': Int64(1), 'a': [1.0, -0.0, Decimal128('1.50'), Binary(b'x', 128), Regex('a', 'i')]}},
            {'_id': 7, 'n': Int64(1), 'at': DatetimeMS(2**62), 'ref': ObjectId(), 'same': None},
            {'_id': '7', 'n': float('nan'), 'at': Timestamp(1, 2), 'ref': None, 'maybe': MinKey(), 'same': ''}])",
    )?;
    fixture.copy("mongodb://docs/a", "mongodb://docs/b", "verify read_back")?.expect(exit::OK, "")?;
    fixture.python(
        "options = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_MS)
        read = lambda name: [encode(dict(sorted(d.items()))) for d in db[name].with_options(options).find().sort('_id')]
        assert read('a') == read('b'), (read('a'), read('b'))",
    )?;
    Ok(())
}

#[test]
fn fields_become_typed_columns_and_can_be_filtered_and_loaded_incrementally() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "db.a.insert_many([{'_id': n, 'at': datetime(2020, 1, n), 'price': n, 'big': n} for n in range(1, 21)])
        db.a.insert_one({'_id': 21, 'at': datetime(2020, 2, 1), 'price': 0.5, 'big': 2**40, 'rare': {'a': [1]}})",
    )?;
    let incremental = "rows merge\nnewer_by at";
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", incremental)?
        .expect(exit::OK, "")?
        .expect_output("rows", 21)?;
    let types = "SELECT string_agg(udt_name, ' ' ORDER BY ordinal_position) FROM information_schema.columns";
    ensure!(fixture.sql(&format!("{types} WHERE table_name = 'a'"))? == "int4 timestamptz float8 int8 jsonb");
    ensure!(fixture.sql("SELECT rare FROM a WHERE _id = 21")? == r#"{"a": [1]}"#);

    // The next load reads the updated document, and document 21 at the watermark.
    fixture.python("db.a.update_one({'_id': 1}, {'$set': {'at': datetime(2020, 3, 1), 'price': 9}})")?;
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", incremental)?
        .expect(exit::OK, "")?
        .expect_output("rows", 2)?;
    ensure!(fixture.sql("SELECT price FROM a WHERE _id = 1")? == "9");

    let query = |query: &str| fixture.copy("mongodb://docs/a", "$DIR/a.csv", &format!("query {query}"));
    query(r#"{"at": {"$gte": {"$date": "2020-02-01T00:00:00Z"}}}"#)?
        .expect(exit::OK, "")?
        .expect_output("rows", 2)?;
    query(r#"[{"$group": {"_id": 1, "n": {"$sum": 1}}}]"#)?.expect(exit::OK, "")?;
    ensure!(fixture.workspace.read("a.csv")? == b"_id,n\n1,21\n");
    query(r#"[{"$out": "b"}]"#)?.expect(exit::INVALID, "it writes to a collection")?;
    query(r#"[{"$nothing": 1}]"#)?.expect(exit::INVALID, "correct the location or the `query`").map(drop)
}

#[test]
fn table_keeps_its_types_and_loses_digits_only_with_a_cast() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.sql(
        "CREATE TABLE t (a int, b text, at timestamptz, amount numeric, tags int[], PRIMARY KEY (b, a));
        INSERT INTO t VALUES (1, 'x', '2026-01-31 02:00:00.123456+00', 1.50, '{1,2}')",
    )?;
    fixture.copy("pg://crm/t", "mongodb://docs/t", "")?.expect(exit::REJECTED, "cast: {at: round}")?;
    fixture.python("assert db.list_collection_names() == []")?;
    fixture
        .copy("pg://crm/t", "mongodb://docs/t", "cast at=round\nverify read_back")?
        .expect(exit::OK, "")?;
    fixture.python(
        "assert list(db.t.find()) == [{'_id': {'b': 'x', 'a': 1}, 'a': 1, 'b': 'x', 'tags': [1, 2],
            'at': datetime(2026, 1, 31, 2, 0, 0, 123000), 'amount': Decimal128('1.50')}], list(db.t.find())",
    )?;
    Ok(())
}

#[test]
fn import_of_extended_json_keeps_the_indexes_and_reports_bad_documents() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "db.create_collection('a', validator={'n': {'$gte': 0}}).create_index('n', unique=True)
        db.a.insert_one({'_id': 'old', 'n': 1})",
    )?;

    // The last four are bad rows: a repeated `_id`, a repeated `n`, an `n` that the validator refuses, and a
    // missing `_id`. So `bad_rows 3` allows one too few.
    let lines = [
        r#"{"_id": {"$oid": "0123456789abcdef01234567"}, "n": {"$numberLong": "1"}, "s": "5", "x": null}"#,
        r#"{"_id": 2, "n": 2, "at": {"$date": "2026-01-31T00:00:00Z"}}"#,
        r#"{"_id": 2, "n": 3}"#,
        r#"{"_id": 4, "n": 2}"#,
        r#"{"_id": 5, "n": -1}"#,
        r#"{"n": 6}"#,
    ];
    fixture.workspace.write("a.json", lines.join("\n"))?;
    fixture
        .copy("$DIR/a.json", "mongodb://docs/a", "bad_rows 3")?
        .expect(exit::REJECTED, "nothing was changed")?;
    fixture.python("assert db.a.distinct('_id') == ['old'] and db.list_collection_names() == ['a']")?;
    fixture
        .copy("$DIR/a.json", "mongodb://docs/a", "bad_rows 4")?
        .expect(exit::OK, "")?
        .expect_output("rows", 2)?;
    fixture.python(
        "first, second = db.a.find().sort('n')
        assert first == {'_id': ObjectId('0123456789abcdef01234567'), 'n': 1, 's': '5', 'x': None}, first
        assert type(first['n']) is Int64 and second == {'_id': 2, 'n': 2, 'at': datetime(2026, 1, 31)}
        assert db.a.index_information()['n_1']['unique'] and 'validator' in db.a.options()",
    )?;
    Ok(())
}

#[test]
fn any_form_of_extended_json_can_be_read_back() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    let line =
        r#"{"_id": {"$numberInt": "1"}, "a": [{"$numberLong": "2"}], "at": {"$date": {"$numberLong": "0"}}}"#;
    fixture.workspace.write("a.json", line)?;
    fixture.copy("$DIR/a.json", "mongodb://docs/a", "verify read_back")?.expect(exit::OK, "")?;
    fixture.python("assert db.a.update_one({'a': [2]}, {'$set': {'a': [3]}}).modified_count")?;
    fixture
        .copy("$DIR/a.json", "mongodb://docs/a", "only verify")?
        .expect(exit::REJECTED, "1 rows are missing")
        .map(drop)
}

#[test]
fn killed_or_overtaken_load_publishes_nothing_and_the_next_one_cleans_up() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.sql(
        "CREATE TABLE t AS SELECT n AS _id, repeat('x', 100) AS note FROM generate_series(1, 30000) n",
    )?;
    fixture.python("db.t.insert_one({'_id': 'old'})")?;

    // A load fills a staging collection first. This script prints the names of those that have documents.
    let staged = "print(*(n for n in db.list_collection_names() if n != 't' and db[n].find_one()), end='')";
    let start_slow_load = |previous: &str| {
        let mut command =
            fixture.workspace.command("from pg://crm/t\nto mongodb://docs/t\nmax_rate 200000\n")?;
        let child = command.stderr(Stdio::null()).spawn()?;
        let is_new = |name: &String| !name.is_empty() && name != previous;
        anyhow::Ok((child, wait_for("staged rows", || fixture.python(staged).ok().filter(is_new))?))
    };

    // One load is killed and a second one is left running. Neither has changed the collection.
    let (mut killed, name) = start_slow_load("")?;
    killed.kill().and_then(|()| killed.wait())?;
    let (mut overtaken, _) = start_slow_load(&name)?;
    fixture.python("assert db.t.distinct('_id') == ['old']")?;

    // A third load finishes first. The second must then fail, and no staging collection may remain.
    fixture.copy("pg://crm", "mongodb://docs/t", "query SELECT 'new' AS _id")?.expect(exit::OK, "")?;
    ensure!(overtaken.wait()?.code() == Some(exit::CONFLICT));
    fixture.python("assert db.t.distinct('_id') == ['new'] and db.list_collection_names() == ['t']").map(drop)
}

#[test]
fn incremental_load_keeps_its_watermark_only_as_long_as_the_documents() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.sql("CREATE TABLE t AS SELECT n AS _id, n AS version FROM generate_series(1, 100) n")?;
    let load = |rows: u64| {
        let run =
            fixture.copy("pg://crm/t", "mongodb://docs/t", "rows merge\nnewer_by version\nlookback 0")?;
        run.expect(exit::OK, "")?.expect_output("rows", rows).map(drop)
    };
    load(100)?;

    // The updated row is read, and the one at the watermark of 100.
    fixture.sql("UPDATE t SET version = 101 WHERE _id = 1")?;
    load(2)?;

    // A deletion at the destination forces one full load.
    fixture.python("assert db.t.find_one(1)['version'] == 101; db.t.delete_one({'_id': 2})")?;
    load(100)?;
    load(1)?;

    // So does a new collection with the same name, even though it has more documents.
    fixture.python("db.t.drop(); db.t.insert_many([{} for _ in range(200)])")?;
    load(100)
}

#[test]
fn declared_types_apply_to_csv_values() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.workspace.write("a.csv", "_id,zip,at\n1,007,2026-01-31T02:00:00Z\n")?;
    let copy = |options: &str| fixture.copy("$DIR/a.csv", "mongodb://docs/a", options);
    copy("types _id=int32\ntypes at=timestamptz\nverify read_back")?.expect(exit::OK, "")?;
    fixture
        .python("assert list(db.a.find()) == [{'_id': 1, 'zip': '007', 'at': datetime(2026, 1, 31, 2)}]")?;
    copy("types _id=long")?.expect(exit::INVALID, "unknown type `long`; use bool")?;
    copy("new_columns ignore")?.expect(exit::INVALID, "no fixed columns").map(drop)
}

#[test]
fn twenty_killed_appends_add_each_run_once() -> Result<()> {
    const ROWS: u32 = 2_000;
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.sql(&format!("CREATE TABLE t AS SELECT n FROM generate_series(1, {ROWS}) n"))?;
    // The commands at which an attempt is held, and how many of them pass first. They cover each step of a load.
    let stops = [("insert", 0), ("update", 0), ("aggregate", 0), ("update", 1), ("drop", 0)];
    for (run, (name, skip)) in stops.iter().cycle().take(20).enumerate() {
        let spec = format!("from pg://crm/t\nto mongodb://docs/t\nrows append\nadd run={run}\n");
        let attempt = || {
            let mut command = fixture.workspace.command(&spec)?;
            command.env("BERTH_RUN_ID", run.to_string());
            anyhow::Ok(command)
        };

        // A fail point blocks the command. Its counter is cumulative, so wait for one more hit than it has
        // now. Then kill the attempt, and retry with the same run ID.
        let entered = fixture.python(&format!(
            "fault = {{'failCommands': ['{name}'], 'appName': 'berth', 'blockConnection': True, 'blockTimeMS': 1000}}
        print(db.client.admin.command('configureFailPoint', 'failCommand', mode={{'skip': {skip}}}, data=fault)['count'])"
        ))?;
        let child = attempt()?.stderr(Stdio::null()).spawn()?;
        fixture.python(&format!(
            "db.client.admin.command('waitForFailPoint', 'failCommand', timesEntered={} + 1, maxTimeMS=60000)",
            entered.trim()
        ))?;
        kill_with_connectors(child)?;
        fixture.python("db.client.admin.command('configureFailPoint', 'failCommand', mode='off')")?;
        Run::of(&mut attempt()?)?.expect(exit::OK, "")?;
    }
    fixture.python(&format!(
        "rows = sorted((int(d['run']), d['n']) for d in db.t.find())
        assert rows == [(run, n + 1) for run in range(20) for n in range({ROWS})], len(rows)"
    ))?;
    Ok(())
}

#[test]
fn read_that_breaks_off_fails() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "db.a.insert_many([{'n': n} for n in range(1000)])
        fault = {'failCommands': ['getMore'], 'closeConnection': True}
        db.client.admin.command('configureFailPoint', 'failCommand', mode={'skip': 1}, data=fault)",
    )?;
    fixture
        .copy("mongodb://docs/a", "$DIR/a.csv", "")?
        .expect(exit::UNAVAILABLE, "cannot read mongodb://docs/a")?;
    ensure!(!fixture.workspace.path("a.csv").exists());
    Ok(())
}

#[test]
fn authenticates_and_verifies_the_server() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };

    let ca = PrivateCa::new()?;
    ca.write_server_files(fixture.workspace.dir())?;
    fixture.workspace.sh("cat server.key >> server.pem")?;
    let file = |option: &str, name| format!("--{option}={}", fixture.workspace.path(name).display());
    let mut arguments = vec![file("tlsCertificateKeyFile", "server.pem"), file("tlsCAFile", "ca.pem")];
    arguments.extend(
        ["--auth", "--tlsMode=allowTLS", "--tlsAllowConnectionsWithoutCertificates"].map(String::from),
    );
    let Some(fixture) = fixture.start_mongodb(&arguments)? else { return Ok(()) };
    fixture.python("db.client.admin.command('createUser', 'ann', pwd='p@ss:/', roles=['root'])")?;

    let port = fixture.mongod.as_ref().context("no server")?.port;
    let copy = |settings: &str, password: &str| {
        let connection =
            format!("kind=mongodb\nendpoint=127.0.0.1:{port}/shop\naccount=ann\n{settings}\n{password}");
        fixture.workspace.connect("docs", &connection)?;
        fixture.copy("pg://crm", "mongodb://docs/a", "query SELECT 1 AS n")
    };

    copy(&ca.setting(), "p@ss:/")?.expect(exit::OK, "")?;
    copy(&ca.setting(), "wrong")?.expect(exit::ACCESS_DENIED, "password")?;
    copy(&PrivateCa::new()?.setting(), "p@ss:/")?.expect(exit::UNAVAILABLE, "certificate")?;
    copy("tls=require\n", "p@ss:/")?.expect(exit::OK, "").map(drop)
}

#[test]
fn other_stores_get_plain_values_and_can_be_merged_back() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python("db.a.insert_many([{'zip': '01234'}, {'zip': 12345}])")?;
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", "types zip=text\nverify read_back")?
        .expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT string_agg(zip, ' ' ORDER BY zip) FROM a")? == "01234 12345");

    // The number would become a string, which only `types` permits.
    let merge = |options: &str| {
        fixture.copy("pg://crm/a", "mongodb://docs/a", &format!("rows merge\nverify read_back\n{options}"))
    };
    merge("")?.expect(exit::REJECTED, "the type of `zip`")?;
    fixture.python("assert db.a.count_documents({'zip': 12345}) == 1")?;
    merge("types zip=text")?.expect(exit::OK, "")?;
    fixture.python("assert [type(d['_id']) for d in db.a.find()] == [ObjectId] * 2").map(drop)
}

#[test]
fn definitions_that_the_other_collection_lacks_are_reported() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "for name in 'a', 'prepared':
            db.create_collection(name, validator={'n': {'$gte': 0}}, collation={'locale': 'de'})
            db[name].create_index('n', unique=True, name=name)
            db[name].create_index('at', expireAfterSeconds=10**9)
        db.create_collection('log', capped=True, size=4096)
        db.create_collection('series', timeseries={'timeField': 'at'})
        db.create_collection('clustered', clusteredIndex={'key': {'_id': 1}, 'unique': True})
        db.create_collection('view', viewOn='log')
        for name in 'a', 'log', 'series', 'clustered':
            db[name].insert_one({'n': 1, 'at': datetime(2026, 1, 31)})",
    )?;

    let copy = |from: &str, to: &str| fixture.copy(&format!("mongodb://docs/{from}"), to, "exact true");
    fixture.sql("CREATE TABLE t (_id text, n int UNIQUE, at timestamptz)")?;
    for (from, subjects) in [
        ("a", &["validator", "collation", "unique", "expireAfterSeconds"][..]),
        ("log", &["capped"]),
        ("series", &["timeseries"]),
        ("clustered", &["clusteredIndex"]),
    ] {
        subjects.iter().try_fold(copy(from, "mongodb://docs/new")?, |run, subject| {
            run.expect(exit::REJECTED, subject)
        })?;
        copy(from, "pg://crm/new")?.expect(exit::REJECTED, subjects[0])?;
        copy(from, "pg://crm/t")?.expect(exit::OK, "")?;
        copy(from, "$DIR/t.parquet")?.expect(exit::OK, "")?;
    }

    fixture.copy("pg://crm/t", "mongodb://docs/t", "exact true")?.expect(exit::REJECTED, "unique index")?;
    fixture.python("db.t.create_index('n', unique=True)")?;
    fixture.copy("pg://crm/t", "mongodb://docs/t", "exact true")?.expect(exit::OK, "")?;

    copy("a", "mongodb://docs/prepared")?.expect(exit::OK, "")?;
    copy("view", "mongodb://docs/new")?.expect(exit::OK, "")?;
    fixture
        .python("assert db.prepared.find_one() == db.a.find_one() and db.new.find_one() == db.log.find_one()")
        .map(drop)
}

#[test]
fn json_keeps_distant_dates_and_reserved_keys() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "db.a.insert_one({'at': DatetimeMS(17 * 10**14), 'all': [DatetimeMS(18 * 10**14)], 'ref': DBRef('b', 1),
            'filter': [{'$numberLong': '5'}, {'$date': '2026-01-01T00:00:00Z'}, {'$$oid': 1, '$oid': Int64(2)}]})",
    )?;
    fixture
        .copy("mongodb://docs/a", "mongodb://docs/b", "exact true\nverify read_back")?
        .expect(exit::OK, "")?;
    fixture.python("assert list(db.a.find_raw_batches()) == list(db.b.find_raw_batches())")?;
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", "exact true")?
        .expect(exit::REJECTED, "of column `filter`")?;
    fixture.copy("mongodb://docs/a", "pg://crm/a", "exact true\ndrop filter")?.expect(exit::OK, "")?;
    let row = fixture.sql("SELECT a FROM a")?;
    ensure!(row.contains("1700000000000000") && row.contains("1800000000000000"), "{row}");
    Ok(())
}

#[test]
fn id_that_has_lost_its_type_does_not_duplicate_a_document() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    for (id, file, declared) in [
        ("ObjectId()", "$DIR/a.ndjson", "text"),
        ("Binary.from_uuid(uuid.uuid4())", "$DIR/b.ndjson", "uuid"),
        ("datetime(2026, 1, 31)", "$DIR/c.csv", "timestamptz"),
        ("7", "$DIR/d.csv", "int32"),
    ] {
        fixture.python(&format!("db.a.drop(); db.a.insert_one({{'_id': {id}, 'note': 'x'}})"))?;
        fixture.copy("mongodb://docs/a", file, "")?.expect(exit::OK, "")?;
        for mode in ["rows merge", "rows append"] {
            fixture.copy(file, "mongodb://docs/a", mode)?.expect(exit::REJECTED, "in another type")?;
        }
        fixture
            .copy(file, "mongodb://docs/a", &format!("rows merge\ntypes _id={declared}"))?
            .expect(exit::OK, "")?;
        fixture.python("assert db.a.count_documents({}) == 1")?;
    }
    fixture.python("db.b.insert_many([{'_id': 7}, {'_id': '7'}])")?;
    fixture.copy("mongodb://docs/b", "mongodb://docs/a", "rows merge")?.expect(exit::OK, "")?;
    fixture.python("assert db.a.distinct('_id') == [7, '7']").map(drop)
}

#[test]
fn incremental_read_examines_only_the_new_documents() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };

    // There is one document per day from 1970. MongoDB's profiler (level 2 is on, 0 is off) shows that the
    // second load examines only a few of the 2,000.
    fixture.python(
        "db.a.insert_many([{'at': DatetimeMS(n * 86400000), 'n': n if n < 9 else None} for n in range(2000)])
        db.a.update_one({'n': 0}, {'$set': {'rare': 1}})
        db.a.create_index('at')",
    )?;
    for to in ["pg://crm/a", "mongodb://docs/b"] {
        let copy = || fixture.copy("mongodb://docs/a", to, "rows merge\nnewer_by at");
        copy()?.expect(exit::OK, "")?;
        fixture.python("db.a.insert_one({'at': datetime(2020, 1, 1)}); db.command('profile', 2)")?;
        copy()?.expect(exit::OK, "")?.expect_output("rows", 2)?;
        fixture.python(
            "db.command('profile', 0)
        examined = [entry.get('docsExamined', 0) for entry in db.system.profile.find({'ns': 'shop.a'})]
        assert 0 < sum(examined) < 20, examined",
        )?;
    }
    ensure!(fixture.sql("SELECT count(*) FROM a")? == "2001");
    fixture.python("db.a.insert_one({'at': '2021-01-01'})")?;
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", "rows merge\nnewer_by at")?
        .expect(exit::INVALID, "`at`")
        .map(drop)
}

#[test]
fn merge_refuses_the_types_that_a_file_has_lost() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "for name in 'a', 'original':
            db[name].insert_one({'_id': 1, 'at': datetime(2026, 1, 31), 'long': Int64(1), 'price': Decimal128('1.50'),
                'ref': ObjectId('0' * 23 + 'a'), 'nested': {'all': [Int64(1)]}, 'note': '7', 'n': 1})",
    )?;
    let merge = |file: &str, options: &str| {
        fixture.copy(file, "mongodb://docs/a", &format!("rows merge\ntypes _id=int32\n{options}"))
    };
    let fields = ["at", "long", "price", "ref", "nested"];
    for file in ["$DIR/a.ndjson", "$DIR/a.csv"] {
        fixture.copy("mongodb://docs/a", file, "")?.expect(exit::OK, "")?;
        for name in fields {
            let others = fields.iter().filter(|other| **other != name).map(|other| format!("drop {other}"));
            let mut options: Vec<String> = others.collect();
            // In JSON, these keep their values, and lose only the width of their integers.
            if file.ends_with("json") && ["long", "nested"].contains(&name) {
                options.push("exact true".to_owned());
            }
            merge(file, &options.join("\n"))?.expect(exit::REJECTED, &format!("the type of `{name}`"))?;
        }
        fixture.python("assert encode(db.a.find_one()) == encode(db.original.find_one())")?;
    }
    let declared =
        "types at=timestamptz\ntypes long=int64\ntypes price=numeric\ndrop ref\ndrop nested\nexact true";
    merge("$DIR/a.ndjson", declared)?.expect(exit::OK, "")?;
    fixture
        .python("assert encode(db.a.find_one()) == encode(db.original.find_one({}, {'ref': 0, 'nested': 0}))")
        .map(drop)
}

#[test]
fn rows_of_an_interrupted_load_do_not_hide_that_another_source_has_lost_some() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.sql(
        "CREATE TABLE a AS SELECT n AS _id, n AS version, 1.0 AS amount FROM generate_series(1, 5) n;
        CREATE TABLE b AS SELECT _id + 10 AS _id, version FROM a",
    )?;
    let load =
        |from: &str| fixture.copy(from, "mongodb://docs/t", "rows merge\nnewer_by version\nlookback 0");
    load("pg://crm/a")?.expect(exit::OK, "")?;
    load("pg://crm/b")?.expect(exit::OK, "")?;

    // The collection loses a row of `b`. It then gains one of `a`, so that its size no longer shows the loss.
    fixture.python("db.t.delete_one({'_id': 11})")?;
    // A bad row stops the load before its checkpoint, and the new document stands for what it has merged by then.
    fixture.sql("INSERT INTO a VALUES (6, 6, repeat('1', 40)::numeric)")?;
    load("pg://crm/a")?.expect(exit::REJECTED, "amount")?;
    fixture.python("db.t.insert_one({'_id': 6})")?;
    load("pg://crm/b")?.expect(exit::OK, "")?;
    fixture.python("assert db.t.find_one(11)").map(drop)
}

#[test]
fn merge_refuses_documents_that_it_would_duplicate() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.sql("CREATE TABLE t (sku int PRIMARY KEY, note text); INSERT INTO t VALUES (1, 'new')")?;
    let merge = || fixture.copy("pg://crm/t", "mongodb://docs/t", "rows merge");

    fixture.python("db.t.insert_many([{'_id': 1, 'sku': 1}, {'note': 'other'}])")?;
    merge()?.expect(exit::OK, "")?;

    // Only a document with the key of a row is an obstacle, whatever its ID and however old it is.
    fixture.sql("UPDATE t SET note = 'newer'")?;
    for stray in ["{'sku': 1}", "{'_id': 'stray', 'sku': 1.0}", "{'_id': -1, 'sku': '1'}"] {
        fixture.python(&format!(
            "db.t.insert_one({{**{stray}, 'is_stray': True}})
        db.t.insert_many([{{'sku': n}} for n in range(2, 1500)])"
        ))?;
        merge()?.expect(exit::INVALID, "would be added a second time")?;
        fixture.python("assert db.t.find_one(1)['note'] == 'new'; db.t.delete_one({'is_stray': True})")?;
    }
    merge()?.expect(exit::OK, "")?;
    fixture.python("assert [d['note'] for d in db.t.find({'sku': 1})] == ['newer']").map(drop)
}

#[test]
fn incremental_load_notices_other_loads() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.workspace.write("spec/mask_key", "secret")?;
    fixture.sql(
        "CREATE TABLE people (id int PRIMARY KEY, mail text, at int); \
         INSERT INTO people SELECT n, 'clear', n FROM generate_series(1, 50) n",
    )?;
    let merge = |options: &str| {
        fixture.copy("pg://crm/people", "mongodb://docs/people", &format!("rows merge\n{options}"))
    };
    let masked = || merge("newer_by at\nlookback 0\nmask mail\nmask_key key");
    let ensure_masked = || fixture.python("assert db.people.count_documents({'mail': 'clear'}) == 0");

    masked()?.expect(exit::OK, "")?;
    merge("id id\nquery SELECT * FROM people WHERE id = 7")?.expect(exit::OK, "")?;
    masked()?.expect(exit::OK, "")?;
    ensure_masked()?;

    // Neither the same values nor other keys cause a full load.
    merge("mask mail\nmask_key key")?.expect(exit::OK, "")?;
    masked()?.expect_output("rows", 1)?;
    for rows in [50, 1] {
        merge("id id\nnewer_by at\nlookback 0\nquery SELECT -id AS id, at FROM people")?
            .expect_output("rows", rows)?;
        masked()?.expect_output("rows", 1)?;
    }

    merge("")?.expect(exit::OK, "")?;
    fixture.sql("DELETE FROM people WHERE id = 1")?;
    masked()?.expect(exit::REJECTED, "1 rows that this merge does not write")?;
    fixture.python("db.people.delete_many({'mail': 'clear'})")?;
    masked()?.expect(exit::OK, "")?;
    ensure_masked().map(drop)
}
