-- The catalog.
SELECT SCHEMA_NAME();
SELECT name, CONCAT(object_id, ' ', CONVERT(nvarchar(23), create_date, 121)), IIF(type = 'U', 1, 0) FROM sys.objects WHERE schema_id = SCHEMA_ID(@P1) AND name = @P2 AND type IN ('U', 'V');
SELECT c.name, CONCAT(t.name, CASE WHEN t.name IN ('varchar', 'nvarchar', 'varbinary') AND c.max_length = -1 THEN '(max)' WHEN t.name IN ('char', 'varchar', 'binary', 'varbinary') THEN CONCAT('(', c.max_length, ')') WHEN t.name IN ('nchar', 'nvarchar') THEN CONCAT('(', c.max_length / 2, ')') WHEN t.name IN ('decimal', 'numeric') THEN CONCAT('(', c.[precision], ',', c.scale, ')') WHEN t.name IN ('time', 'datetime2', 'datetimeoffset') THEN CONCAT('(', c.scale, ')') END), c.collation_name, IIF(c.is_nullable = 0, 1, 0), CASE WHEN c.is_identity = 1 THEN 'identity' WHEN c.is_computed = 1 OR c.generated_always_type > 0 OR t.name = 'timestamp' THEN 'computed' END, k.key_ordinal FROM sys.objects o JOIN sys.columns c ON c.object_id = o.object_id LEFT JOIN sys.types t ON t.user_type_id = IIF(c.user_type_id > 255 AND c.system_type_id <> 240, c.system_type_id, c.user_type_id) LEFT JOIN sys.indexes i ON i.object_id = c.object_id AND i.is_primary_key = 1 LEFT JOIN sys.index_columns k ON k.object_id = i.object_id AND k.index_id = i.index_id AND k.column_id = c.column_id AND k.key_ordinal > 0 WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2 AND c.is_hidden = 0 ORDER BY c.column_id;
SELECT COALESCE(OBJECT_NAME(f.parent_object_id), f.name) FROM sys.objects o JOIN sys.foreign_keys f ON f.referenced_object_id = o.object_id WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2 AND f.delete_referential_action > 0 AND f.is_disabled = 0;
SELECT x.subject FROM sys.objects o JOIN (SELECT object_id, CONCAT('the hidden column ', name) AS subject FROM sys.columns WHERE is_hidden = 1 UNION ALL SELECT object_id, 'the history of the temporal table' FROM sys.tables WHERE temporal_type = 2 UNION ALL SELECT object_id, CONCAT('the unmasked values of ', name) FROM sys.masked_columns WHERE HAS_PERMS_BY_NAME(QUOTENAME(DB_NAME()), 'DATABASE', 'UNMASK') = 0 UNION ALL SELECT p.target_object_id, 'any rows that a security policy hides' FROM sys.security_predicates p JOIN sys.security_policies s ON s.object_id = p.object_id WHERE p.predicate_type = 0 AND s.is_enabled = 1) x ON x.object_id = o.object_id WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2;
SELECT x.subject FROM sys.objects o JOIN (SELECT object_id, CONCAT('the index ', name) AS subject FROM sys.indexes WHERE index_id > 0 AND is_primary_key = 0 UNION ALL SELECT parent_object_id, CONCAT('the constraint ', name) FROM sys.objects WHERE type IN ('C', 'F')) x ON x.object_id = o.object_id WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2;

-- Append to a new table, with checkpoints.
CREATE TABLE #BERTH_STAGING_0 ("berth_row" bigint NOT NULL, "id" int NOT NULL, "Doc" nvarchar(max) COLLATE DATABASE_DEFAULT NULL, "at" datetimeoffset(3) NULL, UNIQUE ("id"), PRIMARY KEY ("berth_row"));
-- [Text(Some("0")), Text(Some("1")), Text(None), Text(None)]
-- [Text(Some("1")), Text(Some("2")), Text(None), Text(None)]
INSERT INTO #BERTH_STAGING_0 ("berth_row", "id", "Doc", "at") VALUES (CONVERT(bigint, @P1), CONVERT(bigint, @P2), @P3, CONVERT(datetimeoffset(3), @P4, 121)), (CONVERT(bigint, @P5), CONVERT(bigint, @P6), @P7, CONVERT(datetimeoffset(3), @P8, 121));
-- [Text(Some("0"))]
SELECT "berth_row", "id", "Doc", CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET("at", '+00:00')), 121) FROM #BERTH_STAGING_0 s WHERE "berth_row" >= CONVERT(bigint, @P1) ORDER BY s."berth_row";
SELECT COUNT_BIG(*) FROM #BERTH_STAGING_0;
CREATE TABLE "sales"."berth_checkpoints" ("table_name" nvarchar(450) COLLATE Latin1_General_100_BIN2 NOT NULL, "table_id" nvarchar(max) COLLATE DATABASE_DEFAULT NULL, "checkpoints" nvarchar(max) COLLATE DATABASE_DEFAULT NULL, PRIMARY KEY ("table_name"));
-- begin
CREATE TABLE "sales"."orders" ("id" int NOT NULL, "Doc" nvarchar(max) COLLATE DATABASE_DEFAULT NULL, "at" datetimeoffset(3) NULL, PRIMARY KEY ("id"));
SELECT TOP (1) 1 FROM "sales"."orders" WITH (TABLOCKX, HOLDLOCK);
-- [Text(Some("orders"))]
SELECT "table_id", "checkpoints" FROM "sales"."berth_checkpoints" WHERE "table_name" = @P1;
-- [Text(Some("orders"))]
DELETE FROM "sales"."berth_checkpoints" WHERE "table_name" = @P1;
-- [Text(Some("orders")), Text(Some("7")), Text(Some("{\"watermark\":\"5\"}"))]
INSERT INTO "sales"."berth_checkpoints" ("table_name", "table_id", "checkpoints") VALUES (@P1, @P2, @P3);
INSERT INTO "sales"."orders" ("id", "Doc", "at") SELECT "id", "Doc", "at" FROM #BERTH_STAGING_0;
-- commit
TRUNCATE TABLE #BERTH_STAGING_0;
DROP TABLE #BERTH_STAGING_0;

-- Merge into a table that has an identity column and lacks another column.
CREATE TABLE #BERTH_STAGING_0 ("berth_row" bigint NOT NULL, "id" int NOT NULL, "Doc" nvarchar(max) COLLATE DATABASE_DEFAULT NULL, "at" datetimeoffset(3) NULL, UNIQUE ("id"), PRIMARY KEY ("berth_row"));
-- [Text(Some("0")), Text(Some("1")), Text(None), Text(None)]
-- [Text(Some("1")), Text(Some("2")), Text(None), Text(None)]
INSERT INTO #BERTH_STAGING_0 ("berth_row", "id", "Doc", "at") VALUES (CONVERT(bigint, @P1), CONVERT(bigint, @P2), @P3, CONVERT(datetimeoffset(3), @P4, 121)), (CONVERT(bigint, @P5), CONVERT(bigint, @P6), @P7, CONVERT(datetimeoffset(3), @P8, 121));
-- [Text(Some("0"))]
SELECT "berth_row", "id", "Doc", CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET("at", '+00:00')), 121) FROM #BERTH_STAGING_0 s WHERE "berth_row" >= CONVERT(bigint, @P1) ORDER BY s."berth_row";
CREATE TABLE #BERTH_STAGING_0 ("berth_row" bigint NOT NULL, "id" int NOT NULL, PRIMARY KEY ("berth_row"));
-- [Text(Some("0")), Text(Some("4"))]
INSERT INTO #BERTH_STAGING_0 ("berth_row", "id") VALUES (CONVERT(bigint, @P1), CONVERT(bigint, @P2));
-- [Text(Some("0"))]
SELECT "berth_row", "id" FROM #BERTH_STAGING_0 s WHERE "berth_row" >= CONVERT(bigint, @P1) ORDER BY s."berth_row";
SELECT COUNT_BIG(*) FROM #BERTH_STAGING_0;
-- begin
ALTER TABLE "sales"."orders" ADD "Doc" nvarchar(max) COLLATE DATABASE_DEFAULT NULL;
SELECT TOP (1) 1 FROM "sales"."orders" WITH (TABLOCKX, HOLDLOCK);
SET IDENTITY_INSERT "sales"."orders" ON;
DELETE FROM "sales"."orders" WHERE EXISTS (SELECT 1 FROM #BERTH_STAGING_0 WHERE "orders"."id" = #BERTH_STAGING_0."id");
MERGE INTO "sales"."orders" d USING #BERTH_STAGING_0 s ON (d."id" = s."id") WHEN MATCHED THEN UPDATE SET "Doc" = s."Doc", "at" = s."at" WHEN NOT MATCHED THEN INSERT ("id", "Doc", "at") VALUES (s."id", s."Doc", s."at");
SET IDENTITY_INSERT "sales"."orders" OFF;
-- commit
TRUNCATE TABLE #BERTH_STAGING_0;
DROP TABLE #BERTH_STAGING_0;
TRUNCATE TABLE #BERTH_STAGING_0;
DROP TABLE #BERTH_STAGING_0;

-- Replace.
CREATE TABLE #BERTH_STAGING_0 ("berth_row" bigint NOT NULL, "id" int NOT NULL, "Doc" nvarchar(max) COLLATE DATABASE_DEFAULT NULL, "at" datetimeoffset(3) NULL, UNIQUE ("id"), PRIMARY KEY ("berth_row"));
-- [Text(Some("0")), Text(Some("1")), Text(None), Text(None)]
-- [Text(Some("1")), Text(Some("2")), Text(None), Text(None)]
INSERT INTO #BERTH_STAGING_0 ("berth_row", "id", "Doc", "at") VALUES (CONVERT(bigint, @P1), CONVERT(bigint, @P2), @P3, CONVERT(datetimeoffset(3), @P4, 121)), (CONVERT(bigint, @P5), CONVERT(bigint, @P6), @P7, CONVERT(datetimeoffset(3), @P8, 121));
-- [Text(Some("0"))]
SELECT "berth_row", "id", "Doc", CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET("at", '+00:00')), 121) FROM #BERTH_STAGING_0 s WHERE "berth_row" >= CONVERT(bigint, @P1) ORDER BY s."berth_row";
SELECT COUNT_BIG(*) FROM #BERTH_STAGING_0;
-- begin
ALTER TABLE "sales"."orders" ADD "Doc" nvarchar(max) COLLATE DATABASE_DEFAULT NULL;
SELECT TOP (1) 1 FROM "sales"."orders" WITH (TABLOCKX, HOLDLOCK);
-- [Text(Some("orders"))]
DELETE FROM "sales"."berth_checkpoints" WHERE "table_name" = @P1;
SET IDENTITY_INSERT "sales"."orders" ON;
DELETE FROM "sales"."orders";
INSERT INTO "sales"."orders" ("id", "Doc", "at") SELECT "id", "Doc", "at" FROM #BERTH_STAGING_0;
SET IDENTITY_INSERT "sales"."orders" OFF;
-- commit
TRUNCATE TABLE #BERTH_STAGING_0;
DROP TABLE #BERTH_STAGING_0;

-- Read the newer rows of each split.
SELECT COUNT_BIG(*) FROM "sales"."orders";
SELECT "id" FROM (SELECT "id", ROW_NUMBER() OVER (ORDER BY "id") berth_row FROM "sales"."orders") n WHERE berth_row IN (2, 3) ORDER BY berth_row;
-- [Text(Some("2026-01-31 02:00:00.0")), Text(Some("10"))]
IF (SELECT snapshot_isolation_state FROM sys.databases WHERE name = DB_NAME()) = 1 SET TRANSACTION ISOLATION LEVEL SNAPSHOT; SELECT "id", CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET("at", '+00:00')), 121) FROM "sales"."orders" WHERE ("at" IS NULL OR "at" >= CONVERT(datetimeoffset(3), @P1, 121)) AND "id" < CONVERT(bigint, @P2);
-- [Text(Some("2026-01-31 02:00:00.0")), Text(Some("10")), Text(Some("20"))]
IF (SELECT snapshot_isolation_state FROM sys.databases WHERE name = DB_NAME()) = 1 SET TRANSACTION ISOLATION LEVEL SNAPSHOT; SELECT "id", CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET("at", '+00:00')), 121) FROM "sales"."orders" WHERE ("at" IS NULL OR "at" >= CONVERT(datetimeoffset(3), @P1, 121)) AND "id" >= CONVERT(bigint, @P2) AND "id" < CONVERT(bigint, @P3);
-- [Text(Some("2026-01-31 02:00:00.0")), Text(Some("20"))]
IF (SELECT snapshot_isolation_state FROM sys.databases WHERE name = DB_NAME()) = 1 SET TRANSACTION ISOLATION LEVEL SNAPSHOT; SELECT "id", CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET("at", '+00:00')), 121) FROM "sales"."orders" WHERE ("at" IS NULL OR "at" >= CONVERT(datetimeoffset(3), @P1, 121)) AND "id" >= CONVERT(bigint, @P2);

-- Run a statement in a transaction.
SELECT SCHEMA_NAME();
CREATE TABLE "main"."berth_sql_receipts" ("receipt" nvarchar(450) COLLATE Latin1_General_100_BIN2 NOT NULL, "outputs" nvarchar(max) COLLATE DATABASE_DEFAULT NULL, PRIMARY KEY ("receipt"));
-- begin
-- [Text(Some("run/task"))]
INSERT INTO "main"."berth_sql_receipts" ("receipt") VALUES (@P1);
-- [Text(Some("1"))]
DELETE FROM t WHERE a = @P1 AND b = 'it''s';
SELECT SCHEMA_NAME();
-- [Text(Some("rows=2")), Text(Some("run/task"))]
UPDATE "main"."berth_sql_receipts" SET "outputs" = @P1 WHERE "receipt" = @P2;
-- commit

-- Count a query.
SELECT * FROM (SELECT n FROM other -- comment

) q WHERE 1 = 0;
SELECT COUNT_BIG(*) FROM (SELECT n FROM other -- comment

) q;
