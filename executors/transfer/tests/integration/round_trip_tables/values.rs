//! Generates tables with awkward values, as SQL for PostgreSQL.

const ROWS: usize = 12;
/// Fragments of strings that mean something in CSV, JSON, SQL or an array literal.
const PIECES: &[&str] = &[
    "", " ", "  ", "a", "A", ",", ";", "\"", "\"\"", "'", "\\", "\\N", "\\.", "\\x41", "\\n", "NULL", "null",
    "\n", "\r", "\r\n", "\t", "\u{1a}", "{", "}", "[1]", "é", "e\u{301}", "日", "😀", "\u{feff}", "\u{2028}",
    "007", "1e5", "true", "%",
];

/// A deterministic stream of random numbers.
pub(super) struct Rng(blake3::OutputReader);

impl Rng {
    pub(super) fn new(seed: u64) -> Rng {
        Rng(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof())
    }

    fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.fill(&mut bytes);
        bytes
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::from_le_bytes(self.bytes()) % limit
    }

    fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    fn text(&mut self) -> String {
        (0..self.below(4)).map(|_| *self.pick(PIECES)).collect()
    }

    fn hex(&mut self, bytes: usize) -> String {
        (0..bytes * 2).map(|_| char::from(*self.pick(b"0123456789abcdef"))).collect()
    }

    fn integer(&mut self, bits: u32) -> String {
        (i64::from_le_bytes(self.bytes()) >> (64 - bits)).to_string()
    }

    /// Returns a date from 1971 to 2036, which is within the range of MariaDB's `timestamp`.
    fn date(&mut self) -> String {
        format!("{}-{:02}-{:02}", 1971 + self.below(66), 1 + self.below(12), 1 + self.below(28))
    }

    fn clock(&mut self) -> String {
        format!(
            "{:02}:{:02}:{:02}.{:06}",
            self.below(24),
            self.below(60),
            self.below(60),
            self.below(1_000_000)
        )
    }

    fn document(&mut self) -> String {
        serde_json::json!({ self.text(): [self.text(), null, 1.5], "n": { "big": i64::MAX } }).to_string()
    }

    fn text_array(&mut self) -> String {
        let quote = |text: String| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
        format!("{{{},NULL,{}}}", quote(self.text()), quote(self.text()))
    }
}

/// A column type and its values, in PostgreSQL's text format.
struct Type {
    sql: &'static str,
    /// Returns a value that every store can hold.
    random: fn(&mut Rng) -> String,
    /// Boundary values that every store can hold.
    edges: &'static [&'static str],
    /// Values that some stores cannot hold.
    extremes: &'static [&'static str],
}

#[rustfmt::skip]
const TYPES: &[Type] = &[
    Type { sql: "text", random: Rng::text, edges: &["", "\\N", "\\.", "a "], extremes: &["\u{10ffff}", "\u{1}\u{7f}"] },
    Type { sql: "varchar(20)", random: Rng::text, edges: &["", "12345678901234567😀  "], extremes: &[] },
    Type { sql: "char(16)", random: Rng::text, edges: &["", " a"], extremes: &[] },
    Type { sql: "boolean", random: |rng| (rng.below(2) == 0).to_string(), edges: &[], extremes: &[] },
    Type { sql: "smallint", random: |rng| rng.integer(16), edges: &["-32768", "32767"], extremes: &[] },
    Type { sql: "integer", random: |rng| rng.integer(32), edges: &["-2147483648", "0"], extremes: &[] },
    Type { sql: "bigint", random: |rng| rng.integer(64), edges: &["-9223372036854775808", "9007199254740993", "1"], extremes: &[] },
    Type { sql: "numeric(12,4)", random: |rng| format!("{}e-4", rng.integer(36)), edges: &["99999999.9999", "0"], extremes: &["NaN"] },
    Type { sql: "numeric", random: |rng| format!("{}e-{}", rng.integer(40), rng.below(20)), edges: &["1.10", "5", "1e20"],
        extremes: &["NaN", "Infinity", "1e-40", "1e400", "0.1234567890123456789012345", "18446744073709551617"] },
    Type { sql: "real", random: |rng| format!("{}e-{}", rng.integer(30), rng.below(30)), edges: &["0.1", "16777216"],
        extremes: &["NaN", "-Infinity", "3.4028235e38", "1e-45", "-0"] },
    Type { sql: "double precision", random: |rng| format!("{}e{}", rng.integer(60), rng.integer(8)),
        edges: &["0.30000000000000004", "2", "1e23"], extremes: &["NaN", "Infinity", "1.7976931348623157e308", "5e-324", "-0"] },
    Type { sql: "bytea", random: |rng| format!("\\x{}", rng.hex(5)), edges: &["\\x", "\\x00", "\\x5c78343120"], extremes: &[] },
    Type { sql: "uuid", random: |rng| format!("{}4{}8{}", rng.hex(6), &rng.hex(2)[1..], &rng.hex(8)[1..]),
        edges: &["00000000-0000-0000-0000-000000000000"], extremes: &["ffffffff-ffff-ffff-0fff-ffffffffffff"] },
    Type { sql: "date", random: Rng::date, edges: &["2024-02-29", "9999-12-31", "1000-01-01"],
        extremes: &["infinity", "0001-01-01", "0044-03-15 BC", "12345-01-01"] },
    Type { sql: "time", random: Rng::clock, edges: &["00:00", "23:59:59.999999"], extremes: &["24:00"] },
    Type { sql: "timestamp", random: |rng| format!("{} {}", rng.date(), rng.clock()), edges: &["2026-03-29 02:30", "1900-01-01"],
        extremes: &["-infinity", "9999-12-31 23:59:59.999999", "0044-03-15 12:00 BC", "12345-01-01", "0001-01-01"] },
    Type { sql: "timestamptz", random: |rng| format!("{} {}{}", rng.date(), rng.clock(), rng.pick(&["Z", "+05:45", "-11"])),
        edges: &["2038-01-19 03:14:07Z"],
        extremes: &["infinity", "1970-01-01Z", "2062-01-01Z", "1600-12-31Z", "9999-12-31 23:59:59.999999Z", "0044-03-15 12:00Z BC"] },
    Type { sql: "interval", random: |rng| format!("{} days {}", rng.integer(9), rng.clock()), edges: &["-1 year 2 mons", "0"], extremes: &[] },
    Type { sql: "jsonb", random: Rng::document, edges: &["null", "\"1\"", "\"\"", "[]", "1.10", "true"],
        extremes: &["1e400", "0.1234567890123456789012345"] },
    Type { sql: "json", random: Rng::document, edges: &["null", "{\n\"a\": 1}", " 1 "], extremes: &["{\"a\":1,\"a\":2}"] },
    Type { sql: "integer[]", random: |rng| format!("{{{},NULL}}", rng.integer(32)), edges: &["{}", "{{1,2},{3,4}}"], extremes: &["[0:1]={5,6}"] },
    Type { sql: "text[]", random: Rng::text_array, edges: &["{}", "{\"\"}", "{\"NULL\"}"], extremes: &["[2:2]={\"a,b\"}"] },
    Type { sql: "double precision[]", random: |rng| format!("{{{}e-9}}", rng.integer(50)), edges: &[], extremes: &["{NaN,-Infinity}"] },
    Type { sql: "timestamptz[]", random: |rng| format!("{{\"{} {}Z\"}}", rng.date(), rng.clock()), edges: &[], extremes: &["{infinity}"] },
    Type { sql: "bytea[]", random: |rng| format!("{{\"\\\\x{}\"}}", rng.hex(2)), edges: &[], extremes: &[] },
    Type { sql: "jsonb[]", random: |_| "{\"[1]\",\"null\",NULL,\"\\\"a\\\"\"}".to_owned(), edges: &["{\"{}\"}", "{\"[1]\",\"[2]\"}"], extremes: &[] },
];

struct Column {
    name: String,
    sql_type: &'static str,
    values: Vec<Option<String>>,
}

impl Column {
    fn random(rng: &mut Rng, index: usize) -> Column {
        let Type { sql, random, edges, .. } = TYPES[index];

        // A sixth of the values are NULL, and a third are boundary values if the type has any.
        let value = |_| match rng.below(6) {
            0 => None,
            1 | 2 if !edges.is_empty() => Some((*rng.pick(edges)).to_owned()),
            _ => Some(random(rng)),
        };
        let name = format!("Col{index}_{}", sql.replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
        Column { name, sql_type: sql, values: (0..ROWS).map(value).collect() }
    }

    /// Returns an expression whose text is the same for equal values.
    fn comparable(&self, table: &str) -> String {
        let value = format!("{table}.\"{}\"", self.name);
        match self.sql_type {
            "numeric" => format!("trim_scale({value})::text"),
            // Adding zero turns -0 into 0.
            "real" | "double precision" => format!("({value} + 0::real)::text"),
            "json" => format!("{value}::jsonb::text"),
            _ => format!("{value}::text"),
        }
    }
}

/// A table with the key that Azure Table Storage requires.
pub(super) struct Table {
    columns: Vec<Column>,
    /// It has a value that some stores cannot hold.
    pub(super) is_extreme: bool,
}

impl Table {
    /// Returns a table with a column of every type.
    pub(super) fn portable(rng: &mut Rng) -> Table {
        Table {
            columns: (0..TYPES.len()).map(|index| Column::random(rng, index)).collect(),
            is_extreme: false,
        }
    }

    /// Returns a table with only one extreme value, so that no other can fail the transfer before it arrives.
    pub(super) fn extreme(rng: &mut Rng) -> Table {
        let all = TYPES
            .iter()
            .enumerate()
            .flat_map(|(index, one)| one.extremes.iter().map(move |value| (index, *value)));
        let (index, value) = *rng.pick(&all.collect::<Vec<_>>());
        let mut column = Column::random(rng, index);
        column.values[rng.below(ROWS)] = Some(value.to_owned());
        Table { columns: vec![column], is_extreme: true }
    }

    /// Removes the columns of some types.
    pub(super) fn remove(&mut self, is_removed: fn(&str) -> bool) {
        self.columns.retain(|column| !is_removed(column.sql_type));
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().map(|column| column.name.as_str())
    }

    /// Returns the statements that create and fill the table.
    pub(super) fn create(&self, name: &str) -> String {
        let literal = |value: &Option<String>| {
            value.as_ref().map_or("NULL".to_owned(), |text| format!("'{}'", text.replace('\'', "''")))
        };
        let row = |index: usize| {
            let values = self.columns.iter().map(|column| [", ", &literal(&column.values[index])].concat());
            format!("('it''s {}', '{index}'{})", index % 2, values.collect::<String>())
        };
        let columns: Vec<String> =
            self.columns.iter().map(|column| format!("\"{}\" {}, ", column.name, column.sql_type)).collect();
        format!(
            r#"CREATE TABLE {name} ("PartitionKey" varchar(9), "RowKey" varchar(9), {} PRIMARY KEY ("RowKey"));
            INSERT INTO {name} VALUES {}"#,
            columns.concat(),
            (0..ROWS).map(row).collect::<Vec<_>>().join(", ")
        )
    }

    /// Returns a query for the values that differ between two tables with these columns.
    pub(super) fn differences(&self, sent: &str, received: &str) -> String {
        let mut pairs = vec![r#"('key', a."RowKey"::text, b."RowKey"::text)"#.to_owned()];
        for column in &self.columns {
            pairs.push(format!(
                "('{}', {}, {})",
                column.name,
                column.comparable("a"),
                column.comparable("b")
            ));
        }
        format!(
            r#"SELECT DISTINCT ON (name) name, quote_nullable(sent), quote_nullable(received)
            FROM {sent} a FULL JOIN {received} b USING ("PartitionKey", "RowKey"),
                LATERAL (VALUES {}) pair (name, sent, received)
            WHERE sent IS DISTINCT FROM received
            UNION ALL SELECT 'rows', '{ROWS}', count(*)::text FROM {received} HAVING count(*) <> {ROWS}"#,
            pairs.join(", ")
        )
    }
}
