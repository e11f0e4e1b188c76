//! MongoDB's change streams, on a replica set.
//!
//! With `CHANGES`, the first transfer copies the collection, and each later one applies what has changed
//! since. `fixture.copy(from, to, options)` runs a transfer, with one option per line, and
//! `expect(code, text)` checks its exit code and that stderr contains `text`. `fixture.sql` returns the first
//! value of a query on `pg://crm`. In `fixture.python`, `db` is `mongodb://docs`.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::{Fixture, kill_when};
use crate::databases::servers::Databases;
use crate::search::server::{Product, SearchServer};
use crate::support::{Run, exit, wait_for};

const CHANGES: &str = "rows merge\nchanges true";

/// Starts a replica set of one member. Its oplog has only 1 MB, so that a test can make it roll over.
pub(crate) fn replica_set() -> Result<Option<Fixture>> {
    let arguments = ["--replSet=rs", "--oplogSize=1", "--syncdelay=1"].map(String::from);
    let Some(fixture) = Fixture::start()?.map_or(Ok(None), |fixture| fixture.start_mongodb(&arguments))?
    else {
        return Ok(None);
    };
    let port = fixture.mongod.as_ref().context("no server")?.port;
    let members = format!("[{{'_id': 0, 'host': '127.0.0.1:{port}'}}]");
    fixture.python(&format!(
        "db.client.admin.command('replSetInitiate', {{'_id': 'rs', 'members': {members}}})"
    ))?;
    wait_for("a primary", || fixture.python("assert db.command('hello')['isWritablePrimary']").ok())?;
    Ok(Some(fixture))
}

#[test]
fn every_kind_of_change_reaches_every_kind_of_destination() -> Result<()> {
    let (Some(fixture), Some(databases), Some(search)) =
        (replica_set()?, Databases::start()?, SearchServer::start(Product::OpenSearch)?)
    else {
        return Ok(());
    };
    fixture.workspace.connect("search", &search.connection(""))?;
    let maria = format!("kind=mysql\nendpoint=127.0.0.1:{}/shop\naccount=berth", databases.mariadb.port);
    fixture.workspace.connect("maria", &format!("{maria}\n\nit's \\ secret\n"))?;
    let copy_all = |rows: u32, deleted: u32| {
        ["pg://crm/a", "mysql://maria/a", "es://search/a", "mongodb://docs/b"].into_iter().try_for_each(
            |to| {
                let options = format!("{CHANGES}\nverify read_back\nquery {{\"n\": {{\"$gte\": 0}}}}");
                fixture
                    .copy("mongodb://docs/a", to, &options)?
                    .expect(exit::OK, "")?
                    .expect_output("rows", rows)?
                    .expect_output("deleted", deleted)
                    .map(drop)
            },
        )
    };
    fixture
        .python("db.a.insert_many([{'_id': n, 'n': n, 'note': 'x', 'never': None} for n in range(1, 7)])")?;
    copy_all(6, 0)?;
    fixture.python(
        "with db.client.start_session() as session, session.start_transaction():
            db.a.update_one({'_id': 1}, {'$inc': {'n': 2**40}, '$unset': {'note': 1}}, session=session)
            db.a.delete_one({'_id': 2}, session=session)
        db.a.replace_one({'_id': 3}, {'n': 30})
        db.a.update_one({'_id': 4}, {'$set': {'n': -1}})
        db.a.delete_one({'_id': 5})
        db.a.insert_many([{'_id': 5, 'n': 50}, {'_id': 7, 'n': 7}])
        db.other.insert_one({})",
    )?;

    // Written: 1, 3, 5 and 7. Deleted: 2, and 4, which no longer matches the query.
    copy_all(4, 2)?;
    copy_all(0, 0)?;

    // Each row is `_id:n:note`, and the large number is 1 + 2^40.
    let expected = "1:1099511627777 3:30 5:50 6:6:x 7:7";
    ensure!(
        fixture.sql("SELECT string_agg(concat_ws(':', _id, n, note), ' ' ORDER BY _id) FROM a")? == expected
    );
    let found = databases
        .maria("SELECT group_concat(concat_ws(':', _id, n, note) ORDER BY _id SEPARATOR ' ') FROM a")?;
    ensure!(found == expected, "{found}");
    ensure!(search.count("a", "*")? == 5 && search.count("a", "note:x")? == 1);
    ensure!(search.get("/a/_source/3")?["n"] == json!(30));
    fixture
        .python("assert list(db.b.find().sort('_id')) == list(db.a.find({'n': {'$gte': 0}}).sort('_id'))")
        .map(drop)
}

#[test]
fn transformations_do_not_depend_on_the_rest_of_a_batch() -> Result<()> {
    let Some(fixture) = replica_set()? else { return Ok(()) };
    fixture.workspace.write("spec/mask_key", "secret")?;
    fixture.workspace.write("lands.csv", "code,land\n1,NL\n")?;
    let transforms =
        "mask mail\nmask_key key\nlookup $DIR/lands.csv\nby code\ntake land\ndrop note\nexact true";
    let copy = || fixture.copy("mongodb://docs/a", "mongodb://docs/b", &format!("{CHANGES}\n{transforms}"));
    let insert = |id: u32| {
        format!("db.a.insert_one({{'_id': {id}, 'mail': 'a@b', 'code': 1, 'note': '', 'n': Int64(1)}})")
    };
    let delete = |id: u32| format!("db.a.delete_one({{'_id': {id}}})");

    // The batches have only inserts, a mix, only a deletion, and nothing. Documents 1 and 4 remain.
    for change in [
        [insert(1), insert(2), insert(3)].join("; "),
        [insert(4), delete(2)].join("; "),
        delete(3),
        "db.other.insert_one({})".to_owned(),
    ] {
        fixture.python(&change)?;
        copy()?.expect(exit::OK, "")?;
    }
    fixture.python(
        "one, other = db.b.find({}, {'_id': 0})
        assert one == other and one['land'] == 'NL' and type(one['n']) is Int64, (one, other)
        db.b.delete_many({})",
    )?;
    copy()?.expect(exit::REJECTED, "is empty, but")?;
    let by_value = fixture.copy(
        "mongodb://docs/a",
        "mongodb://docs/c",
        &format!("{CHANGES}\nrename _id=old\nrename n=_id"),
    )?;
    by_value.expect(exit::INVALID, "its primary key is not the key of the source").map(drop)
}

/// With the same run ID, an append is a retry. It writes nothing, but must still verify the rows.
#[test]
fn repeated_append_is_compared_again() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.sql("CREATE TABLE a (n int PRIMARY KEY); INSERT INTO a VALUES (1), (2)")?;
    let append = || {
        let mut command =
            fixture.command("pg://crm/a", "mongodb://docs/a", "rows append\nverify read_back")?;
        Run::of(command.env("BERTH_RUN_ID", "1"))
    };
    append()?.expect(exit::OK, "")?;
    append()?.expect(exit::OK, "")?.expect_output("rows", 0)?;
    fixture.python("db.a.delete_one({})")?;
    append()?.expect(exit::REJECTED, "1 rows are missing").map(drop)
}

#[test]
fn broken_history_is_an_error_until_the_table_is_dropped() -> Result<()> {
    let Some(fixture) = replica_set()? else { return Ok(()) };
    let copy = || fixture.copy("mongodb://docs/a", "pg://crm/a", CHANGES);
    let start_over =
        || fixture.sql("DROP TABLE a").and_then(|_| copy()?.expect(exit::OK, "")?.expect_output("rows", 1));
    fixture.python("db.a.insert_one({'n': 1})")?;
    copy()?.expect(exit::OK, "")?;

    // A key of another type stops the stream, unless it is tolerated as a bad row.
    fixture.python("db.a.delete_one({}); db.a.insert_one({'_id': 'other', 'n': 1})")?;
    copy()?.expect(exit::REJECTED, "its `_id` has another type")?;
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", &format!("{CHANGES}\nbad_rows 1"))?
        .expect(exit::OK, "")?;
    fixture.python("assert str(db.a.find_one()['_id']) in open('bad-rows.csv').read()")?;
    start_over()?;

    // Renaming or dropping the collection ends the stream, even if its name comes back.
    fixture.python("db.a.rename('b'); db.b.rename('a')")?;
    copy()?.expect(exit::REJECTED, "the event `rename` has ended")?;
    start_over()?;
    fixture.python("db.a.drop()")?;
    copy()?.expect(exit::NOT_FOUND, "the collection does not exist")?;
    fixture.python("db.a.insert_one({'n': 1})")?;
    copy()?.expect(exit::REJECTED, "was dropped or replaced")?;
    start_over()?;

    // Write until the oldest entry of the oplog is newer than the stream's position.
    let now = fixture.python("print(repr(db.command('ping')['operationTime']), end='')")?;
    let fill = format!(
        "db.filler.insert_one({{'x': 'x' * 2**20}}); assert db.client.local.oplog.rs.find_one()['ts'] > {now}"
    );
    wait_for("the oplog to roll over", || fixture.python(&fill).ok())?;
    copy()?.expect(exit::REJECTED, "the oplog no longer has the changes")?;
    start_over().map(drop)
}

#[test]
fn killed_loads_leave_nothing_missing_or_stale() -> Result<()> {
    let Some(fixture) = replica_set()? else { return Ok(()) };
    fixture.python("db.a.insert_many([{'_id': n, 'round': -1} for n in range(500)])")?;
    fixture.sql("CREATE TABLE a (_id bigint PRIMARY KEY, round bigint)")?;
    for round in 0..20 {
        fixture.python(&format!(
            "db.a.delete_one({{'_id': {round}}}); db.a.insert_one({{'_id': 500 + {round}}})
        db.a.update_many({{'_id': {{'$gte': {round} * 20}}}}, {{'$set': {{'round': {round}}}}})"
        ))?;

        // Every third load is killed once its rows are visible. The others are slowed down, and killed during
        // their `COPY`.
        let (slow, moment) = match round % 3 {
            2 => ("", format!("SELECT count(*) FROM a WHERE round = {round}")),
            _ => {
                ("max_rate 1000", "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'COPY%'".to_owned())
            }
        };
        let mut command =
            fixture.workspace.command(&format!("from mongodb://docs/a\nto pg://crm/a\n{CHANGES}\n{slow}"))?;
        kill_when(&mut command, || fixture.sql(&moment).is_ok_and(|count| count != "0"))?;
    }
    fixture.copy("mongodb://docs/a", "pg://crm/a", CHANGES)?.expect(exit::OK, "")?;
    let expected =
        fixture.python("print(*(f\"{d['_id']}:{d['round']}\" for d in db.a.find().sort('_id')), end='')")?;
    ensure!(fixture.sql("SELECT string_agg(concat(_id, ':', round), ' ' ORDER BY _id) FROM a")? == expected);
    Ok(())
}

#[test]
fn first_load_leaves_no_rows_that_the_source_lacks() -> Result<()> {
    let Some(fixture) = replica_set()? else { return Ok(()) };
    fixture.python("db.a.insert_many([{'_id': n, 'n': n} for n in (1, 2)])")?;
    fixture.sql("CREATE TABLE a (_id bigint PRIMARY KEY, n bigint); INSERT INTO a VALUES (1, 0), (3, 0)")?;
    let copy = || fixture.copy("mongodb://docs/a", "pg://crm/a", CHANGES);
    let rows = || fixture.sql("SELECT string_agg(concat(_id, ':', n), ' ' ORDER BY _id) FROM a");

    copy()?.expect(exit::REJECTED, "already has rows that the source lacks")?;
    ensure!(rows()? == "1:0 3:0");
    fixture.sql("DELETE FROM a WHERE _id = 3")?;
    copy()?.expect(exit::OK, "")?;
    ensure!(rows()? == "1:1 2:2");

    // A second collection may add other keys.
    fixture.python("db.b.insert_one({'_id': 9, 'n': 9})")?;
    fixture.copy("mongodb://docs/b", "pg://crm/a", CHANGES)?.expect(exit::OK, "")?;
    ensure!(rows()? == "1:1 2:2 9:9");
    Ok(())
}

#[test]
fn standalone_server_is_rejected() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python("db.a.insert_one({})")?;
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", CHANGES)?
        .expect(exit::INVALID, "run it as a replica set")
        .map(drop)
}

#[test]
fn field_that_changes_its_type_can_become_json_or_be_dropped() -> Result<()> {
    let Some(fixture) = replica_set()? else { return Ok(()) };
    let copy = |table: &str, options: &str| {
        fixture.copy("mongodb://docs/a", &format!("pg://crm/{table}"), &format!("{CHANGES}\n{options}"))
    };

    fixture.python("db.a.insert_many([{'_id': n, 'tag': '5', 'n': n} for n in (1, 2)])")?;
    copy("altered", "")?.expect(exit::OK, "")?;
    copy("dropped", "")?.expect(exit::OK, "")?;

    // Both fields change their type, so they no longer fit their columns.
    fixture.python(
        "db.a.replace_one({'_id': 2}, {'tag': ['a'], 'n': 'x'}); db.a.insert_one({'_id': 3, 'tag': '6'})",
    )?;
    copy("altered", "")?.expect(exit::REJECTED, "")?;

    // One remedy is to convert the columns to JSON.
    fixture.sql(
        "ALTER TABLE altered ALTER tag TYPE jsonb USING to_jsonb(tag), ALTER n TYPE jsonb USING to_jsonb(n)",
    )?;
    copy("altered", "")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT jsonb_agg(tag ORDER BY _id) FROM altered")? == r#"["5", ["a"], "6"]"#);

    // The other is to leave the fields out.
    copy("dropped", "drop tag\ndrop n")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT count(*) FROM dropped")? == "3");
    Ok(())
}
