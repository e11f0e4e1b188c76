-- The catalog.
SELECT SYS_CONTEXT('USERENV', 'CURRENT_SCHEMA') FROM dual;
SELECT object_name, object_id, DECODE(object_type, 'TABLE', 1, 0) FROM all_objects WHERE owner = :1 AND object_name = :2 AND object_type IN ('TABLE', 'VIEW');
SELECT c.column_name, c.data_type || CASE WHEN c.data_type = 'NUMBER' AND c.data_scale IS NOT NULL THEN '(' || NVL(c.data_precision, 38) || ',' || c.data_scale || ')' WHEN c.data_type = 'FLOAT' THEN '(' || c.data_precision || ')' WHEN c.data_type IN ('CHAR', 'VARCHAR2') THEN '(' || GREATEST(c.char_length, 1) || DECODE(c.char_used, 'C', ' CHAR)', ' BYTE)') WHEN c.data_type IN ('NCHAR', 'NVARCHAR2') THEN '(' || c.char_length || ')' WHEN c.data_type = 'RAW' THEN '(' || c.data_length || ')' END, NULL, CASE WHEN c.nullable = 'N' OR k.position IS NOT NULL THEN 1 ELSE 0 END, CASE WHEN c.identity_column = 'YES' THEN 'identity' WHEN c.virtual_column = 'YES' THEN 'computed' END, k.position FROM all_tab_cols c LEFT JOIN all_constraints p ON p.owner = c.owner AND p.table_name = c.table_name AND p.constraint_type = 'P' AND p.status = 'ENABLED' AND p.validated = 'VALIDATED' LEFT JOIN all_cons_columns k ON k.owner = p.owner AND k.constraint_name = p.constraint_name AND k.column_name = c.column_name WHERE c.owner = :1 AND c.table_name = :2 AND c.hidden_column = 'NO' ORDER BY c.column_id;
SELECT f.table_name FROM all_constraints p JOIN all_constraints f ON f.r_owner = p.owner AND f.r_constraint_name = p.constraint_name WHERE p.owner = :1 AND p.table_name = :2 AND f.delete_rule <> 'NO ACTION' AND f.status = 'ENABLED';
SELECT subject FROM (SELECT owner, table_name, 'the invisible column ' || column_name AS subject FROM all_tab_cols WHERE hidden_column = 'YES' AND user_generated = 'YES' AND virtual_column = 'NO' UNION SELECT object_owner, object_name, 'any rows that a security policy hides' FROM all_policies WHERE sel = 'YES' AND "ENABLE" = 'YES') WHERE owner = :1 AND table_name = :2;
SELECT subject FROM (SELECT table_owner, table_name, 'the index ' || index_name AS subject FROM all_indexes WHERE index_type <> 'LOB' MINUS SELECT owner, table_name, 'the index ' || index_name FROM all_constraints WHERE constraint_type = 'P' UNION SELECT owner, table_name, 'the constraint ' || constraint_name FROM all_constraints WHERE constraint_type = 'R') WHERE table_owner = :1 AND table_name = :2;

-- Append to a new table, with checkpoints.
CREATE GLOBAL TEMPORARY TABLE BERTH_STAGING_0 ("BERTH_ROW" NUMBER(19,0) NOT NULL, "ID" NUMBER(10,0) NOT NULL, "AT" TIMESTAMP(3) WITH TIME ZONE NULL, "Doc" CLOB NULL, UNIQUE ("ID"), PRIMARY KEY ("BERTH_ROW")) ON COMMIT PRESERVE ROWS;
-- [Text(Some("0")), Text(Some("1")), Text(None), Text(None)]
-- [Text(Some("1")), Text(Some("2")), Text(None), Text(None)]
INSERT INTO BERTH_STAGING_0 ("BERTH_ROW", "ID", "AT", "Doc") VALUES (TO_NUMBER(:1), TO_NUMBER(:2), FROM_TZ(TO_TIMESTAMP(:3, 'YYYY-MM-DD HH24:MI:SS.FF'), '+00:00'), :4);
-- [Text(Some("0"))]
SELECT "BERTH_ROW", "ID", TO_CHAR(SYS_EXTRACT_UTC("AT"), 'SYYYY-MM-DD HH24:MI:SS.FF9'), "Doc" FROM BERTH_STAGING_0 s WHERE "BERTH_ROW" >= TO_NUMBER(:1) ORDER BY s."BERTH_ROW";
SELECT COUNT(*) FROM BERTH_STAGING_0;
CREATE TABLE "SALES"."BERTH_CHECKPOINTS" ("TABLE_NAME" VARCHAR2(1000 BYTE) NOT NULL, "TABLE_ID" VARCHAR2(4000 BYTE) NULL, "CHECKPOINTS" CLOB NULL, PRIMARY KEY ("TABLE_NAME"));
-- begin
CREATE TABLE "SALES"."ORDERS" ("ID" NUMBER(10,0) NOT NULL, "Doc" CLOB NULL, "AT" TIMESTAMP(3) WITH TIME ZONE NULL, PRIMARY KEY ("ID"));
LOCK TABLE "SALES"."ORDERS" IN EXCLUSIVE MODE;
-- [Text(Some("ORDERS"))]
SELECT "TABLE_ID", "CHECKPOINTS" FROM "SALES"."BERTH_CHECKPOINTS" WHERE "TABLE_NAME" = :1;
-- [Text(Some("ORDERS"))]
DELETE FROM "SALES"."BERTH_CHECKPOINTS" WHERE "TABLE_NAME" = :1;
-- [Text(Some("ORDERS")), Text(Some("7")), Text(Some("{\"watermark\":\"5\"}"))]
INSERT INTO "SALES"."BERTH_CHECKPOINTS" ("TABLE_NAME", "TABLE_ID", "CHECKPOINTS") VALUES (:1, :2, :3);
INSERT INTO "SALES"."ORDERS" ("ID", "Doc", "AT") SELECT "ID", "Doc", "AT" FROM BERTH_STAGING_0;
-- commit
TRUNCATE TABLE BERTH_STAGING_0;
DROP TABLE BERTH_STAGING_0;

-- Merge into a table that has an identity column and lacks another column.
CREATE GLOBAL TEMPORARY TABLE BERTH_STAGING_0 ("BERTH_ROW" NUMBER(19,0) NOT NULL, "ID" NUMBER(9,0) NOT NULL, "AT" TIMESTAMP(3) WITH TIME ZONE NULL, "Doc" CLOB NULL, UNIQUE ("ID"), PRIMARY KEY ("BERTH_ROW")) ON COMMIT PRESERVE ROWS;
-- [Text(Some("0")), Text(Some("1")), Text(None), Text(None)]
-- [Text(Some("1")), Text(Some("2")), Text(None), Text(None)]
INSERT INTO BERTH_STAGING_0 ("BERTH_ROW", "ID", "AT", "Doc") VALUES (TO_NUMBER(:1), TO_NUMBER(:2), FROM_TZ(TO_TIMESTAMP(:3, 'YYYY-MM-DD HH24:MI:SS.FF'), '+00:00'), :4);
-- [Text(Some("0"))]
SELECT "BERTH_ROW", "ID", TO_CHAR(SYS_EXTRACT_UTC("AT"), 'SYYYY-MM-DD HH24:MI:SS.FF9'), "Doc" FROM BERTH_STAGING_0 s WHERE "BERTH_ROW" >= TO_NUMBER(:1) ORDER BY s."BERTH_ROW";
CREATE GLOBAL TEMPORARY TABLE BERTH_STAGING_0 ("BERTH_ROW" NUMBER(19,0) NOT NULL, "ID" NUMBER(9,0) NOT NULL, PRIMARY KEY ("BERTH_ROW")) ON COMMIT PRESERVE ROWS;
-- [Text(Some("0")), Text(Some("4"))]
INSERT INTO BERTH_STAGING_0 ("BERTH_ROW", "ID") VALUES (TO_NUMBER(:1), TO_NUMBER(:2));
-- [Text(Some("0"))]
SELECT "BERTH_ROW", "ID" FROM BERTH_STAGING_0 s WHERE "BERTH_ROW" >= TO_NUMBER(:1) ORDER BY s."BERTH_ROW";
SELECT COUNT(*) FROM BERTH_STAGING_0;
-- begin
ALTER TABLE "SALES"."ORDERS" ADD "Doc" CLOB NULL;
LOCK TABLE "SALES"."ORDERS" IN EXCLUSIVE MODE;
DELETE FROM "SALES"."ORDERS" WHERE EXISTS (SELECT 1 FROM BERTH_STAGING_0 WHERE "ORDERS"."ID" = BERTH_STAGING_0."ID");
MERGE INTO "SALES"."ORDERS" d USING BERTH_STAGING_0 s ON (d."ID" = s."ID") WHEN MATCHED THEN UPDATE SET "Doc" = s."Doc", "AT" = s."AT" WHEN NOT MATCHED THEN INSERT ("ID", "Doc", "AT") VALUES (s."ID", s."Doc", s."AT");
-- commit
TRUNCATE TABLE BERTH_STAGING_0;
DROP TABLE BERTH_STAGING_0;
TRUNCATE TABLE BERTH_STAGING_0;
DROP TABLE BERTH_STAGING_0;

-- Replace.
CREATE GLOBAL TEMPORARY TABLE BERTH_STAGING_0 ("BERTH_ROW" NUMBER(19,0) NOT NULL, "ID" NUMBER(9,0) NOT NULL, "AT" TIMESTAMP(3) WITH TIME ZONE NULL, "Doc" CLOB NULL, UNIQUE ("ID"), PRIMARY KEY ("BERTH_ROW")) ON COMMIT PRESERVE ROWS;
-- [Text(Some("0")), Text(Some("1")), Text(None), Text(None)]
-- [Text(Some("1")), Text(Some("2")), Text(None), Text(None)]
INSERT INTO BERTH_STAGING_0 ("BERTH_ROW", "ID", "AT", "Doc") VALUES (TO_NUMBER(:1), TO_NUMBER(:2), FROM_TZ(TO_TIMESTAMP(:3, 'YYYY-MM-DD HH24:MI:SS.FF'), '+00:00'), :4);
-- [Text(Some("0"))]
SELECT "BERTH_ROW", "ID", TO_CHAR(SYS_EXTRACT_UTC("AT"), 'SYYYY-MM-DD HH24:MI:SS.FF9'), "Doc" FROM BERTH_STAGING_0 s WHERE "BERTH_ROW" >= TO_NUMBER(:1) ORDER BY s."BERTH_ROW";
SELECT COUNT(*) FROM BERTH_STAGING_0;
-- begin
ALTER TABLE "SALES"."ORDERS" ADD "Doc" CLOB NULL;
LOCK TABLE "SALES"."ORDERS" IN EXCLUSIVE MODE;
-- [Text(Some("ORDERS"))]
DELETE FROM "SALES"."BERTH_CHECKPOINTS" WHERE "TABLE_NAME" = :1;
DELETE FROM "SALES"."ORDERS";
INSERT INTO "SALES"."ORDERS" ("ID", "Doc", "AT") SELECT "ID", "Doc", "AT" FROM BERTH_STAGING_0;
-- commit
TRUNCATE TABLE BERTH_STAGING_0;
DROP TABLE BERTH_STAGING_0;

-- Read the newer rows of each split.
SELECT COUNT(*) FROM "SALES"."ORDERS";
SELECT "ID" FROM (SELECT "ID", ROW_NUMBER() OVER (ORDER BY "ID") berth_row FROM "SALES"."ORDERS") n WHERE berth_row IN (2, 3) ORDER BY berth_row;
-- [Text(Some("2026-01-31 02:00:00.0")), Text(Some("10"))]
SELECT "ID", TO_CHAR(SYS_EXTRACT_UTC("AT"), 'SYYYY-MM-DD HH24:MI:SS.FF9') FROM "SALES"."ORDERS" WHERE ("AT" IS NULL OR "AT" >= FROM_TZ(TO_TIMESTAMP(:1, 'YYYY-MM-DD HH24:MI:SS.FF'), '+00:00')) AND "ID" < TO_NUMBER(:2);
-- [Text(Some("2026-01-31 02:00:00.0")), Text(Some("10")), Text(Some("20"))]
SELECT "ID", TO_CHAR(SYS_EXTRACT_UTC("AT"), 'SYYYY-MM-DD HH24:MI:SS.FF9') FROM "SALES"."ORDERS" WHERE ("AT" IS NULL OR "AT" >= FROM_TZ(TO_TIMESTAMP(:1, 'YYYY-MM-DD HH24:MI:SS.FF'), '+00:00')) AND "ID" >= TO_NUMBER(:2) AND "ID" < TO_NUMBER(:3);
-- [Text(Some("2026-01-31 02:00:00.0")), Text(Some("20"))]
SELECT "ID", TO_CHAR(SYS_EXTRACT_UTC("AT"), 'SYYYY-MM-DD HH24:MI:SS.FF9') FROM "SALES"."ORDERS" WHERE ("AT" IS NULL OR "AT" >= FROM_TZ(TO_TIMESTAMP(:1, 'YYYY-MM-DD HH24:MI:SS.FF'), '+00:00')) AND "ID" >= TO_NUMBER(:2);

-- Run a statement in a transaction.
SELECT SYS_CONTEXT('USERENV', 'CURRENT_SCHEMA') FROM dual;
CREATE TABLE "main"."BERTH_SQL_RECEIPTS" ("RECEIPT" VARCHAR2(1000 BYTE) NOT NULL, "OUTPUTS" CLOB NULL, PRIMARY KEY ("RECEIPT"));
-- begin
-- [Text(Some("run/task"))]
INSERT INTO "main"."BERTH_SQL_RECEIPTS" ("RECEIPT") VALUES (:1);
-- [Text(Some("1"))]
DELETE FROM t WHERE a = :1 AND b = 'it''s';
SELECT SYS_CONTEXT('USERENV', 'CURRENT_SCHEMA') FROM dual;
-- [Text(Some("rows=2")), Text(Some("run/task"))]
UPDATE "main"."BERTH_SQL_RECEIPTS" SET "OUTPUTS" = :1 WHERE "RECEIPT" = :2;
-- commit

-- Count a query.
SELECT * FROM (SELECT n FROM other -- comment

) q WHERE 1 = 0;
SELECT COUNT(*) FROM (SELECT n FROM other -- comment

) q;
