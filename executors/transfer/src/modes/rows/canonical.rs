//! The [canonical text](crate::canonical) of the options and columns that identify a load.

use berth_transfer_spec::cast::{Cast, Excess, Zone};

use crate::canonical::{Canonical, record, variant};
use crate::spec::options::{Extract, Lookup, RowsMode, Transforms, Verify};
use crate::table::column::{Column, Field, Generated, Kind, Restriction};

impl Canonical for RowsMode {
    fn canonical(&self) -> String {
        let name = match self {
            RowsMode::Replace => "Replace",
            RowsMode::Append => "Append",
            RowsMode::Merge => "Merge",
        };
        name.to_owned()
    }
}

impl Canonical for Verify {
    fn canonical(&self) -> String {
        let name = match self {
            Verify::None => "None",
            Verify::Listed => "Listed",
            Verify::ReadBack => "ReadBack",
        };
        name.to_owned()
    }
}

impl Canonical for Transforms {
    fn canonical(&self) -> String {
        let Transforms { extract, lookups, mask, drop, rename, add } = self;
        record(
            "Transforms",
            &[
                ("extract", extract),
                ("lookups", lookups),
                ("mask", mask),
                ("drop", drop),
                ("rename", rename),
                ("add", add),
            ],
        )
    }
}

impl Canonical for Extract {
    fn canonical(&self) -> String {
        match self {
            Extract::Html => "Html".to_owned(),
        }
    }
}

impl Canonical for Lookup {
    fn canonical(&self) -> String {
        let Lookup { location, by, take } = self;
        record("Lookup", &[("location", location), ("by", by), ("take", take)])
    }
}

impl Canonical for Cast {
    fn canonical(&self) -> String {
        let Cast { excess, zone, format, zero_date_to_null, strip_nul, nonzero_is_true } = self;
        record(
            "Cast",
            &[
                ("excess", excess),
                ("zone", zone),
                ("format", format),
                ("zero_date_to_null", zero_date_to_null),
                ("strip_nul", strip_nul),
                ("nonzero_is_true", nonzero_is_true),
            ],
        )
    }
}

impl Canonical for Excess {
    fn canonical(&self) -> String {
        let name = match self {
            Excess::Round => "Round",
            Excess::Truncate => "Truncate",
        };
        name.to_owned()
    }
}

impl Canonical for Zone {
    fn canonical(&self) -> String {
        match self {
            Zone::Offset(seconds) => variant("Offset", seconds),
            Zone::Named(name) => variant("Named", name),
        }
    }
}

impl Canonical for Column {
    fn canonical(&self) -> String {
        let Column {
            name,
            kind,
            native_type,
            is_required,
            key_position,
            element,
            generated,
            restriction,
            field,
            // It has no effect on the values.
            collation: _,
        } = self;
        record(
            "Column",
            &[
                ("name", name),
                ("kind", kind),
                ("native_type", native_type),
                ("is_required", is_required),
                ("key_position", key_position),
                ("element", element),
                ("generated", generated),
                ("restriction", restriction),
                ("field", field),
            ],
        )
    }
}

impl Canonical for Kind {
    fn canonical(&self) -> String {
        match self {
            Kind::Bool => "Bool".to_owned(),
            Kind::Int(bytes) => variant("Int", bytes),
            Kind::Decimal(digits) => variant("Decimal", digits),
            Kind::Float(bytes) => variant("Float", bytes),
            Kind::Text(length) => variant("Text", length),
            Kind::Char(length) => variant("Char", length),
            Kind::Bytes => "Bytes".to_owned(),
            Kind::Date => "Date".to_owned(),
            Kind::Time(digits) => variant("Time", digits),
            Kind::DateTime(digits) => variant("DateTime", digits),
            Kind::TimestampTz(digits) => variant("TimestampTz", digits),
            Kind::Uuid => "Uuid".to_owned(),
            Kind::Json => "Json".to_owned(),
            Kind::Array => "Array".to_owned(),
            Kind::Native => "Native".to_owned(),
        }
    }
}

impl Canonical for Generated {
    fn canonical(&self) -> String {
        let name = match self {
            Generated::Computed => "Computed",
            Generated::Identity => "Identity",
        };
        name.to_owned()
    }
}

impl Canonical for Restriction {
    fn canonical(&self) -> String {
        match self {
            Restriction::Range(range) => format!("Range({}..={})", range.start(), range.end()),
            Restriction::Scale(digits) => variant("Scale", digits),
            Restriction::MaxBytes(length) => variant("MaxBytes", length),
            Restriction::ExactBytes(length) => variant("ExactBytes", length),
            Restriction::OneOf(labels) => variant("OneOf", labels),
            Restriction::SetOf(members) => variant("SetOf", members),
            Restriction::UniqueKeys => "UniqueKeys".to_owned(),
            Restriction::CoarseInterval => "CoarseInterval".to_owned(),
            Restriction::Money => "Money".to_owned(),
            Restriction::Bits => "Bits".to_owned(),
            Restriction::Bounds(kind) => variant("Bounds", kind),
            Restriction::Parts(definition) => variant("Parts", definition),
        }
    }
}

impl Canonical for Field {
    fn canonical(&self) -> String {
        let name = match self {
            Field::Present => "Present",
            Field::Declared => "Declared",
            Field::Absent => "Absent",
        };
        name.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected texts are those that commit 61f700a1c hashes.
    #[track_caller]
    fn assert_text(value: impl Canonical, expected: &str) {
        assert_eq!(value.canonical(), expected);
    }

    #[test]
    fn options_keep_their_text() {
        assert_text(vec![RowsMode::Replace, RowsMode::Append, RowsMode::Merge], "[Replace, Append, Merge]");
        assert_text(vec![Verify::None, Verify::Listed, Verify::ReadBack], "[None, Listed, ReadBack]");

        let transforms = Transforms {
            extract: vec![("a".into(), Extract::Html)],
            lookups: vec![Lookup { location: "l".into(), by: "b".into(), take: vec!["t".into()] }],
            mask: vec!["m".into()],
            drop: Vec::new(),
            rename: vec![("old".into(), "new".into())],
            add: vec![("c".into(), "\"\n".into())],
        };
        assert_text(
            transforms,
            concat!(
                r#"Transforms { extract: [("a", Html)], lookups: [Lookup { location: "l", by: "b", take: ["t"] }], "#,
                r#"mask: ["m"], drop: [], rename: [("old", "new")], add: [("c", "\"\n")] }"#,
            ),
        );
    }

    #[test]
    fn casts_keep_their_text() {
        assert_text(
            Cast::parse("round, zone=-02:30, strip_nul, format=%d 'of' %m").unwrap(),
            concat!(
                r#"Cast { excess: Some(Round), zone: Some(Offset(-9000)), format: Some("%d 'of' %m"), "#,
                "zero_date_to_null: false, strip_nul: true, nonzero_is_true: false }",
            ),
        );
        assert_text(
            Cast::parse("truncate, zone=Asia/Tokyo, zero_date_to_null").unwrap(),
            concat!(
                r#"Cast { excess: Some(Truncate), zone: Some(Named("Asia/Tokyo")), format: None, "#,
                "zero_date_to_null: true, strip_nul: false, nonzero_is_true: false }",
            ),
        );
    }

    #[test]
    fn columns_keep_their_text() {
        let column = Column {
            native_type: Some(("pg", "int4[]".into())),
            key_position: Some(0),
            element: Some(Kind::Int(4)),
            ..Column::text("a")
        };
        assert_text(
            column,
            concat!(
                r#"Column { name: "a", kind: Text(None), native_type: Some(("pg", "int4[]")), is_required: false, "#,
                "key_position: Some(0), element: Some(Int(4)), generated: None, restriction: None, field: None }",
            ),
        );
        assert_text(vec![Generated::Computed, Generated::Identity], "[Computed, Identity]");
        assert_text(vec![Field::Present, Field::Declared, Field::Absent], "[Present, Declared, Absent]");
    }

    #[test]
    fn types_keep_their_text() {
        use Kind::*;
        use Restriction::*;

        assert_text(
            vec![Bool, Decimal(Some((9, 2))), Float(8), Text(Some(5)), Char(3), Bytes, Date, Time(0)],
            "[Bool, Decimal(Some((9, 2))), Float(8), Text(Some(5)), Char(3), Bytes, Date, Time(0)]",
        );
        assert_text(
            vec![DateTime(6), TimestampTz(3), Uuid, Json, Array, Native],
            "[DateTime(6), TimestampTz(3), Uuid, Json, Array, Native]",
        );
        assert_text(
            vec![Range(-128..=127), Scale(-2), MaxBytes(255), ExactBytes(4), UniqueKeys, CoarseInterval],
            "[Range(-128..=127), Scale(-2), MaxBytes(255), ExactBytes(4), UniqueKeys, CoarseInterval]",
        );
        assert_text(
            vec![Money, Bits, Bounds(Date), OneOf(vec!["a".into()]), SetOf(Vec::new()), Parts("p".into())],
            r#"[Money, Bits, Bounds(Date), OneOf(["a"]), SetOf([]), Parts("p")]"#,
        );
    }
}
