//! Parquet files as a source and a destination of rows.
//!
//! `fixture.copy(from, to, options)` runs a transfer with one `NAME VALUE` option per line.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`. `fixture.sql` queries
//! PostgreSQL (`pg://crm`) and returns the first value. `fixture.python` runs a script in `$DIR`, with
//! pyarrow as `pa` and its Parquet module as `pq`. `exact true` fails a transfer that would skip or alter
//! anything. `bad_rows N` lets a load skip up to N invalid rows.

use anyhow::{Result, ensure};

use super::Fixture;
use crate::support::exit;

#[test]
fn export_has_exact_types_and_can_create_the_table_again() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.sql(
        r#"CREATE TABLE t (id bigint, flag boolean, small smallint, amount numeric(38,10), ratio real, note text,
            data bytea, day date, clock time, local timestamp(3), at timestamptz, token uuid, doc jsonb);
        INSERT INTO t VALUES (-9223372036854775808, true, 7, -1234567890123456789012345678.0123456789, 0.5, '', '\x00ff',
            '0001-01-01', '23:59:59.999999', '1969-12-31 23:59:59.999', '9999-12-31 23:59:59.000001+00',
            '00000000-0000-4000-8000-0000000000ff', '{"a": 1}');
        INSERT INTO t (id) SELECT generate_series(1, 5000)"#,
    )?;
    fixture
        .copy("pg://crm/t", "$DIR/t.parquet", "verify read_back")?
        .expect(exit::OK, "")?
        .expect_output("rows", 5001)?;
    fixture.python(
        r#"table = pq.read_table('t.parquet')
        types = [str(column.logical_type.type) for column in pq.ParquetFile('t.parquet').schema]
        assert types[-2:] == ['UUID', 'JSON'] and table.schema.field('amount').type == pa.decimal128(38, 10), types
        first, second = table.slice(0, 2).to_pylist()
        assert list(first.values()) == [-2**63, True, 7, Decimal('-1234567890123456789012345678.0123456789'), 0.5, '',
            b'\x00\xff', date(1, 1, 1), time(23, 59, 59, 999999), datetime(1969, 12, 31, 23, 59, 59, 999000),
            datetime(9999, 12, 31, 23, 59, 59, 1, timezone.utc), uuid.UUID('00000000-0000-4000-8000-0000000000ff'),
            '{"a": 1}'], first
        assert set(second.values()) == {1, None} and len(table) == 5001"#,
    )?;
    fixture.copy("$DIR/t.parquet", "pg://crm/back", "verify read_back")?.expect(exit::OK, "")?;
    fixture.ensure_equal("t", "back")?;

    // An infinite timestamp cannot be exported, so one of the 5,001 rows becomes a bad row.
    fixture.sql("UPDATE t SET at = 'infinity' WHERE id = 2")?;
    fixture.copy("pg://crm/t", "$DIR/u.parquet", "")?.expect(exit::REJECTED, "`infinity` in column `at`")?;
    ensure!(!fixture.workspace.path("u.parquet").exists());
    fixture.copy("pg://crm/t", "$DIR/u.parquet", "bad_rows 1")?.expect(exit::OK, "")?;
    fixture.python("assert len(pq.read_table('u.parquet')) == 5000").map(drop)
}

#[test]
fn import_reads_a_directory_with_nested_and_unsigned_values() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.workspace.write("in/_SUCCESS", "")?;
    fixture.python(
        "for id, codec in enumerate(['snappy', 'gzip', 'zstd', 'lz4']):
            pq.write_table(pa.table({
                'id': [id], 'big': pa.array([2**64 - 1], pa.uint64()), 'at': pa.array([1001], pa.timestamp('ns', 'UTC')),
                'wide': pa.array([Decimal('9' * 50)], pa.decimal256(50, 0)), 'label': pa.array(['a']).dictionary_encode(),
                'nested': [{'list': [Decimal('0.10'), None], 'day': date(2026, 1, 31)}],
                'map': pa.array([[(1, True)]], pa.map_(pa.int8(), pa.bool_()))}), f'in/{id}.parquet', compression=codec)",
    )?;
    let copy =
        |options: &str| fixture.copy("$DIR/in/", "pg://crm/t", &format!("include *.parquet\n{options}"));

    // `at` is 1,001 ns, but PostgreSQL stores microseconds. Each of the four files has one row.
    copy("")?.expect(exit::REJECTED, "cast: {at: round}")?;
    copy("cast at=round")?.expect(exit::OK, "")?.expect_output("rows", 4)?;
    let row =
        fixture.sql("SELECT concat_ws('|', big, extract(epoch FROM at), wide, label, nested, map) FROM t")?;
    let nested = r#"{"day": "2026-01-31", "list": [0.10, null]}|{"1": true}"#;
    ensure!(row == format!("18446744073709551615|0.000001|{}|a|{nested}", "9".repeat(50)), "{row}");
    fixture.copy("$DIR/in/", "pg://crm/t", "")?.expect(exit::INVALID, "it is Parquet")?;

    // A fifth file may add a column, but may neither have an incompatible type nor be truncated.
    fixture.python("pq.write_table(pa.table({'id': ['x']}), 'in/other.parquet')")?;
    copy("cast at=round")?.expect(exit::REJECTED, "other.parquet: its column `id` is text, but int64")?;
    fixture.python("pq.write_table(pa.table({'late': ['x'], 'id': [9]}), 'in/other.parquet')")?;
    copy("cast at=round\nnew_columns add")?.expect(exit::OK, "")?.expect_output("rows", 5)?;
    ensure!(fixture.sql("SELECT concat_ws('|', id, late, label) FROM t WHERE late IS NOT NULL")? == "9|x");
    fixture.workspace.sh("head -c 100 in/0.parquet > in/other.parquet")?;
    copy("cast at=round")?.expect(exit::REJECTED, "other.parquet").map(drop)
}

#[test]
fn durations_keep_their_unit() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.python(
        "pq.write_table(pa.table({
            'a': pa.array([90], pa.duration('s')), 'b': pa.array([-1], pa.duration('ns')),
            'c': pa.array([[{'d': 1500}]], pa.large_list(pa.struct({'d': pa.duration('ms')}))),
            'id': pa.array([bytes(16)], pa.uuid())}), 't.parquet')",
    )?;
    fixture.copy("$DIR/t.parquet", "pg://crm/t", "types a=interval")?.expect(exit::OK, "")?;
    let row = fixture.sql("SELECT concat_ws('|', a, b, c, pg_typeof(id)) FROM t")?;
    ensure!(row == r#"00:01:30|-PT0.000000001S|[{"d": "PT1.5S"}]|uuid"#, "{row}");
    Ok(())
}

#[test]
fn legacy_timestamps_are_exact_or_rejected() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.python(
        "for year in 2026, 9999:
            table = pa.table({'at': [datetime(year, 1, 31, 0, 0, 0, 1), None]})
            pq.write_table(table, f'{year}.parquet', use_deprecated_int96_timestamps=True)",
    )?;
    fixture.copy("$DIR/2026.parquet", "pg://crm/t", "")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT max(at) FROM t")? == "2026-01-31 00:00:00.000001");
    fixture.copy("$DIR/9999.parquet", "pg://crm/t", "")?.expect(exit::REJECTED, "INT96").map(drop)
}

#[test]
fn collection_passes_through_a_file_and_a_file_can_be_looked_up() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture
        .python("db.a.insert_one({'_id': 1, 'at': datetime(2026, 1, 31), 'tags': ['x'], 'n': Int64(2)})")?;
    fixture.copy("mongodb://docs/a", "$DIR/a.parquet", "verify read_back")?.expect(exit::OK, "")?;
    fixture.copy("$DIR/a.parquet", "mongodb://docs/b", "verify read_back")?.expect(exit::OK, "")?;
    fixture.python("assert encode(db.a.find_one()) == encode(db.b.find_one())")?;
    fixture
        .copy("pg://crm", "$DIR/c.csv", "query SELECT 1 AS _id\nlookup $DIR/a.parquet\nby _id\ntake n")?
        .expect(exit::OK, "")?;
    ensure!(fixture.workspace.read("c.csv")? == b"_id,n\n1,2\n");
    Ok(())
}

#[test]
fn text_files_are_converted_in_both_directions() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    let csv = "id;zip;price;day\n1;007;1.50;2026-01-31\n2;123;;\n";
    fixture.workspace.write("in/a.csv", csv)?;
    let options = "include *.csv\ncsv.delimiter ;\ntypes id=int32\nverify read_back";
    fixture.copy("$DIR/in/", "$DIR/a.parquet", options)?.expect(exit::OK, "")?.expect_output("rows", 2)?;
    fixture.python(
        "table = pq.read_table('a.parquet')
        assert table.schema.types == [pa.int32(), pa.string(), pa.decimal128(38, 2), pa.date32()], table.schema
        assert table.to_pylist()[0] == {'id': 1, 'zip': '007', 'price': Decimal('1.50'), 'day': date(2026, 1, 31)}",
    )?;
    fixture
        .copy("$DIR/a.parquet", "$DIR/b.csv", "csv.delimiter ;\nverify read_back")?
        .expect(exit::OK, "")?;
    ensure!(fixture.workspace.read("b.csv")? == csv.as_bytes());
    fixture.copy("$DIR/a.parquet", "$DIR/b.parquet", "")?.expect(exit::OK, "")?;
    ensure!(fixture.workspace.read("b.parquet")? == fixture.workspace.read("a.parquet")?);
    Ok(())
}

#[test]
fn pages_are_joined_into_a_file() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.workspace.write("site/a.html", "<html lang=en><title>2026-01-31</title><p>Some text.</p>")?;
    fixture.sql("CREATE TABLE tags AS SELECT 'a.html' AS path, ARRAY['x'] AS tags, 7 AS rank")?;
    let options = "extract html\nlookup pg://crm/tags\nby path\ntake tags\ntake rank\nverify read_back";
    fixture.copy("$DIR/site/", "$DIR/a.parquet", options)?.expect(exit::OK, "")?;
    fixture.python(
        r#"rows = pq.read_table('a.parquet').to_pylist()
        assert rows == [{'path': 'a.html', 'title': '2026-01-31', 'text': 'Some text.', 'language': 'en',
            'tags': '["x"]', 'rank': 7}], rows"#,
    )?;
    Ok(())
}

#[test]
fn wrong_checksum_or_row_count_is_an_error() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };

    // `page` has the value 2000 (0x07d0) changed to 2001. `footer` has its row count changed from 3, which
    // Thrift's zigzag encoding writes as 6, to 0.
    fixture.python(
        r"pq.write_table(pa.table({'n': [1000, 2000, 3000]}), 'good.parquet', compression='none', write_page_checksum=True)
        pq.write_table(pa.table({'n': [1]}), 'codec.parquet', compression='brotli')
        data = open('good.parquet', 'rb').read()
        open('page.parquet', 'wb').write(data.replace(b'\xd0\x07\0\0', b'\xd1\x07\0\0'))
        open('footer.parquet', 'wb').write(data.replace(b'\x16\x06\x19\x1c', b'\x16\x00\x19\x1c'))
        assert pq.read_metadata('footer.parquet').num_rows == 0",
    )?;
    for (name, code, message) in [
        ("good", exit::OK, ""),
        ("page", exit::REJECTED, "checksum"),
        ("page", exit::REJECTED, "may be damaged"),
        ("codec", exit::REJECTED, "with Snappy"),
        ("footer", exit::REJECTED, "counts 0 rows"),
    ] {
        fixture.copy(&format!("$DIR/{name}.parquet"), "pg://crm/t", "exact true")?.expect(code, message)?;
    }
    ensure!(fixture.sql("SELECT sum(n) FROM t")? == "6000");
    Ok(())
}

#[test]
fn metadata_becomes_a_column_or_is_reported() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };

    // pandas stores a range index only as metadata. From 4000 down to 2000 in steps of 2, it fits the 1,000
    // rows. The range of `stale` has 2,000 values, and does not.
    fixture.python(
        "import json
        for file, name, stop in ('named', 'id', 2000), ('unnamed', None, 2000), ('stale', 'id', 0):
            index = {'kind': 'range', 'name': name, 'start': 4000, 'stop': stop, 'step': -2}
            metadata = {'pandas': json.dumps({'index_columns': [index]})}
            pq.write_table(pa.table({'n': range(1000)}, metadata=metadata), f'{file}.parquet', row_group_size=300)
        month = pa.field('month', pa.int64(), metadata={'ARROW:extension:name': 'pandas.period'})
        schema = pa.schema([month, ('nested', pa.struct([month])), ('id', pa.uuid())])
        pq.write_table(pa.table([[672], [{'month': 672}], [bytes(16)]], schema=schema), 'periods.parquet')",
    )?;
    let copy = |name: &str, options: &str| {
        fixture.copy(
            &format!("$DIR/{name}.parquet"),
            &format!("pg://crm/{name}"),
            &format!("exact true\n{options}"),
        )
    };
    copy("named", "")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT count(*) FROM named WHERE id = 4000 - 2 * n")? == "1000");
    copy("unnamed", "")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT unnamed FROM unnamed WHERE n = 1")? == "(1)");
    copy("stale", "")?.expect(exit::REJECTED, "the pandas index `id`")?;

    let periods = |options: &str| fixture.copy("$DIR/periods.parquet", "pg://crm/periods", options);
    periods("")?.expect(exit::REJECTED, "pandas.period of column `month`")?;
    periods("drop month")?.expect(exit::REJECTED, "pandas.period of column `nested`")?;
    ensure!(fixture.sql("SELECT to_regclass('periods')")?.is_empty());
    periods("types month=bigint\ndrop nested")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT month FROM periods")? == "672");
    fixture.sql("DROP TABLE periods")?;
    copy("periods", "drop month\ndrop nested")?.expect(exit::OK, "").map(drop)
}

#[test]
fn spark_sink_has_only_its_committed_files() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    let record = |name: &str| format!("{{\"path\":\"s3a://lake/sink/{name}.parquet\",\"action\":\"add\"}}");
    fixture.workspace.write("sink/_spark_metadata/9.compact", format!("v1\n{}", record("a")))?;
    fixture.workspace.write("sink/_spark_metadata/10", format!("v1\n{}", record("retried")))?;
    fixture.python(
        "for name, n in ('a', 1), ('failed', 2), ('retried', 2):
            pq.write_table(pa.table({'n': [n]}), f'sink/{name}.parquet')",
    )?;

    fixture.copy("$DIR/sink/", "pg://crm/t", "include *.parquet")?.expect(exit::OK, "failed.parquet")?;
    ensure!(fixture.sql("SELECT array_agg(n ORDER BY n) FROM t")? == "{1,2}");
    Ok(())
}

#[test]
fn columns_widen_across_files() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.workspace.write("in.parquet/_SUCCESS", "")?;
    fixture.python(
        "pq.write_table(pa.table({'a': pa.array([1], pa.int32()), 'b': [None], 'c': pa.array([None], pa.float64()),
            'd': pa.array([0.1], pa.float32()), 'e': [2.0**60], 'f': [True]}), 'in.parquet/1.parquet')
        pq.write_table(pa.table({'a': [2**40], 'b': [2], 'c': ['x'], 'd': [0.1], 'e': [1], 'f': [None], 'g': [3]}),
            'in.parquet/2.parquet')",
    )?;
    fixture
        .copy("$DIR/in.parquet/", "pg://crm/t", "include *.parquet\nexact true\nverify read_back")?
        .expect(exit::OK, "")?;

    // The long numbers are the 32-bit 0.1 widened to 64 bits, 2^60 and 2^40.
    let rows = fixture.sql("SELECT string_agg(t::text, ' ' ORDER BY a + b DESC) FROM t")?;
    ensure!(
        rows == "(1,,,0.10000000149011612,1152921504606846976,t,) (1099511627776,2,x,0.1,1,,3)",
        "{rows}"
    );
    Ok(())
}

#[test]
fn partitions_become_columns() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.python(
        "table = pa.table({'n': [1, 2], 'land': ['é/a=b', None], 'zip': ['007', '7'], 'year': [None, 2026],
            'day': [date(2026, 1, 31)] * 2})
        pq.write_to_dataset(table, 'in.parquet', table.column_names[1:])",
    )?;
    fixture.copy("$DIR/in.parquet/", "pg://crm/t", "exact true\nverify read_back")?.expect(exit::OK, "")?;
    let rows =
        fixture.sql("SELECT string_agg((land, zip, year + 1, day + 1)::text, ' ' ORDER BY n) FROM t")?;
    ensure!(rows == "(é/a=b,007,,2026-02-01) (,7,2027,2026-02-01)", "{rows}");
    Ok(())
}

#[test]
fn distant_dates_are_stored_or_are_bad_rows() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };

    // In days since 1970, these are the epoch, the last day of 1 BC, a day in the 8th century BC, and one
    // after the year 9999. The extreme integers of the fifth row stand for infinity.
    fixture.python(
        "days = [0, -719163, -1000000, 3000000]
        pq.write_table(pa.table({'n': days + [None], 'day': pa.array(days + [2**31 - 1], pa.date32()),
            'at': pa.array([n * 86400000 for n in days] + [1 - 2**63], pa.timestamp('ms', 'UTC'))}), 't.parquet')",
    )?;
    fixture.copy("$DIR/t.parquet", "pg://crm/t", "exact true\nverify read_back")?.expect(exit::OK, "")?;
    let finite = "day - date 'epoch' = n AND extract(epoch FROM at) = n * 86400";
    let is_right =
        format!("CASE WHEN n IS NULL THEN day = 'infinity' AND at = '-infinity' ELSE {finite} END");
    ensure!(fixture.sql(&format!("SELECT count(*) FROM t WHERE {is_right}"))? == "5");
    let Some(fixture) = fixture.start_mongodb(&[])? else { return Ok(()) };
    fixture.copy("$DIR/t.parquet", "mongodb://docs/t", "bad_rows 4")?.expect(exit::OK, "")?;
    fixture.python("assert db.t.distinct('n') == [0]").map(drop)
}

#[test]
fn directory_is_not_copied_under_the_name_of_another_format() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    for (dir, file, to) in
        [("a", "1.csv", "a.parquet"), ("b", "1.parquet", "b.csv"), ("c", "1.csv", "c.json")]
    {
        fixture.workspace.write(format!("{dir}/{file}"), "id\n1\n")?;
        let copy = |to: &str| fixture.copy(&format!("$DIR/{dir}/"), &format!("$DIR/{to}"), "");
        let advice =
            if dir == "a" { r#"add `include: "*.csv"` next to `from`"# } else { "they would not become" };
        copy(to)?.expect(exit::INVALID, advice)?;
        ensure!(!fixture.workspace.path(to).exists());
        copy(&format!("{to}/"))?.expect(exit::OK, "")?;
        copy(&format!("same-{dir}-{file}"))?.expect(exit::OK, "")?;
    }

    fixture.copy("$DIR/a/", "$DIR/advised.parquet", "include *.csv")?.expect(exit::OK, "")?;
    ensure!(std::fs::read(fixture.workspace.path("advised.parquet"))?.starts_with(b"PAR1"));
    Ok(())
}
