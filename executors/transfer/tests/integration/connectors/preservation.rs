//! Strings that look like numbers stay strings on their way through a connector.

use anyhow::Result;

use super::Fixture;
use crate::support::exit;

#[test]
fn strings_stay_strings_in_a_json_column() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python("db.places.insert_many([{'_id': 1, 'zip': '10115'}, {'_id': 2}])")?;
    // The first value makes the field mixed, and so the column `jsonb`.
    for zip in ["10117", r#""10117""#, r#""SW1A""#, r#""null""#, r#""[1]""#] {
        fixture.python(&format!("db.places.replace_one({{'_id': 2}}, {{'zip': {zip}}})"))?;
        fixture
            .copy("mongodb://docs/places", "pg://crm/places", "exact true\nverify read_back")?
            .expect(exit::OK, "")?;
        let stored = fixture.sql("SELECT string_agg(zip::text, ' ' ORDER BY _id) FROM places")?;
        assert_eq!(stored, format!("\"10115\" {zip}"));
    }
    Ok(())
}

#[test]
fn codes_that_are_equal_as_numbers_stay_text_in_parquet() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.workspace.write("codes.csv", "code,price\n\"250.1\",1.50\n\"250.10\",2.5\n\"3\",3\n")?;
    fixture
        .copy("$DIR/codes.csv", "$DIR/codes.parquet", "exact true\nverify read_back")?
        .expect(exit::OK, "")?;
    fixture.python(
        "columns = pq.read_table('codes.parquet').to_pydict()
        assert columns == {'code': ['250.1', '250.10', '3'], 'price': [1.5, 2.5, 3]}, columns",
    )?;
    Ok(())
}
