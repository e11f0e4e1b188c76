-- Existing columns.

-- bit is bool.
CREATE TABLE t ("c" bit NULL);
INSERT INTO t VALUES (CONVERT(bit, @P1));
SELECT "c" FROM t;

-- tinyint is int16.
CREATE TABLE t ("c" tinyint NULL);
INSERT INTO t VALUES (CONVERT(bigint, @P1));
SELECT "c" FROM t;

-- smallint is int16.
CREATE TABLE t ("c" smallint NULL);
INSERT INTO t VALUES (CONVERT(bigint, @P1));
SELECT "c" FROM t;

-- int is int32.
CREATE TABLE t ("c" int NULL);
INSERT INTO t VALUES (CONVERT(bigint, @P1));
SELECT "c" FROM t;

-- bigint is int64.
CREATE TABLE t ("c" bigint NULL);
INSERT INTO t VALUES (CONVERT(bigint, @P1));
SELECT "c" FROM t;

-- real is float32.
CREATE TABLE t ("c" real NULL);
INSERT INTO t VALUES (@P1);
SELECT "c" FROM t;

-- float is float64.
CREATE TABLE t ("c" float NULL);
INSERT INTO t VALUES (@P1);
SELECT "c" FROM t;

-- float(24) is float32.
CREATE TABLE t ("c" float(24) NULL);
INSERT INTO t VALUES (@P1);
SELECT "c" FROM t;

-- decimal is decimal(18,0).
CREATE TABLE t ("c" decimal NULL);
INSERT INTO t VALUES (CONVERT(decimal(38,0), @P1));
SELECT CONVERT(nvarchar(50), "c") FROM t;

-- numeric(38,38) is decimal(38,38).
CREATE TABLE t ("c" numeric(38,38) NULL);
INSERT INTO t VALUES (CONVERT(decimal(38,38), @P1));
SELECT CONVERT(nvarchar(50), "c") FROM t;

-- money is decimal(19,4).
CREATE TABLE t ("c" money NULL);
INSERT INTO t VALUES (CONVERT(decimal(38,4), @P1));
SELECT CONVERT(nvarchar(50), "c", 2) FROM t;

-- smallmoney is decimal(10,4).
CREATE TABLE t ("c" smallmoney NULL);
INSERT INTO t VALUES (CONVERT(decimal(38,4), @P1));
SELECT CONVERT(nvarchar(50), "c", 2) FROM t;

-- char(2) COLLATE Latin1_General_CI_AS is text.
CREATE TABLE t ("c" char(2) COLLATE Latin1_General_CI_AS NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(nvarchar(max), "c") FROM t;

-- varchar(max) is text.
CREATE TABLE t ("c" varchar(max) COLLATE DATABASE_DEFAULT NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(nvarchar(max), "c") FROM t;

-- text is text.
CREATE TABLE t ("c" text COLLATE DATABASE_DEFAULT NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(nvarchar(max), "c") FROM t;

-- nchar(2) is text.
CREATE TABLE t ("c" nchar(2) COLLATE DATABASE_DEFAULT NULL);
INSERT INTO t VALUES (@P1);
SELECT "c" FROM t;

-- nvarchar(50) is text.
CREATE TABLE t ("c" nvarchar(50) COLLATE DATABASE_DEFAULT NULL);
INSERT INTO t VALUES (@P1);
SELECT "c" FROM t;

-- ntext is text.
CREATE TABLE t ("c" ntext COLLATE DATABASE_DEFAULT NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(nvarchar(max), "c") FROM t;

-- xml is text.
CREATE TABLE t ("c" xml NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(nvarchar(max), "c") FROM t;

-- json is json.
CREATE TABLE t ("c" json NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(nvarchar(max), "c") FROM t;

-- binary(2) is bytes.
CREATE TABLE t ("c" binary(2) NULL);
INSERT INTO t VALUES (@P1);
SELECT "c" FROM t;

-- varbinary(max) is bytes.
CREATE TABLE t ("c" varbinary(max) NULL);
INSERT INTO t VALUES (@P1);
SELECT "c" FROM t;

-- image is bytes.
CREATE TABLE t ("c" image NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(varbinary(max), "c") FROM t;

-- timestamp is bytes.
CREATE TABLE t ("c" binary(8) NULL);
INSERT INTO t VALUES (@P1);
SELECT CONVERT(varbinary(max), "c") FROM t;

-- date is date.
CREATE TABLE t ("c" date NULL);
INSERT INTO t VALUES (CONVERT(date, @P1, 121));
SELECT CONVERT(nvarchar(50), "c", 23) FROM t;

-- time(7) is time(7).
CREATE TABLE t ("c" time(7) NULL);
INSERT INTO t VALUES (CONVERT(time(7), @P1, 121));
SELECT CONVERT(nvarchar(50), "c", 121) FROM t;

-- smalldatetime is timestamp(0).
CREATE TABLE t ("c" smalldatetime NULL);
INSERT INTO t VALUES (CONVERT(smalldatetime, @P1, 121));
SELECT CONVERT(nvarchar(50), "c", 121) FROM t;

-- datetime is timestamp(3).
CREATE TABLE t ("c" datetime NULL);
INSERT INTO t VALUES (CONVERT(datetime, @P1, 121));
SELECT CONVERT(nvarchar(50), "c", 121) FROM t;

-- datetime2(7) is timestamp(7).
CREATE TABLE t ("c" datetime2(7) NULL);
INSERT INTO t VALUES (CONVERT(datetime2(7), @P1, 121));
SELECT CONVERT(nvarchar(50), "c", 121) FROM t;

-- datetimeoffset(3) is timestamptz(3).
CREATE TABLE t ("c" datetimeoffset(3) NULL);
INSERT INTO t VALUES (CONVERT(datetimeoffset(3), @P1, 121));
SELECT CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET("c", '+00:00')), 121) FROM t;

-- uniqueidentifier is uuid.
CREATE TABLE t ("c" uniqueidentifier NULL);
INSERT INTO t VALUES (CONVERT(uniqueidentifier, @P1));
SELECT CONVERT(nvarchar(50), "c") FROM t;

-- decimal(39,0) is not supported.

-- geography is not supported.

-- sql_variant is not supported.

-- int; DROP is not supported.

-- New columns.

-- bool becomes bool.
CREATE TABLE t ("k" bit NOT NULL, "v" bit NULL);

-- int16 becomes int16.
CREATE TABLE t ("k" smallint NOT NULL, "v" smallint NULL);

-- int32 becomes int32.
CREATE TABLE t ("k" int NOT NULL, "v" int NULL);

-- int64 becomes int64.
CREATE TABLE t ("k" bigint NOT NULL, "v" bigint NULL);

-- float32 becomes float32.
CREATE TABLE t ("k" real NOT NULL, "v" real NULL);

-- float64 becomes float64.
CREATE TABLE t ("k" float NOT NULL, "v" float NULL);

-- decimal(12,2) becomes decimal(12,2).
CREATE TABLE t ("k" decimal(12,2) NOT NULL, "v" decimal(12,2) NULL);

-- decimal(50,2) becomes decimal(38,10).
CREATE TABLE t ("k" decimal(38,10) NOT NULL, "v" decimal(38,10) NULL);

-- numeric becomes decimal(38,10).
CREATE TABLE t ("k" decimal(38,10) NOT NULL, "v" decimal(38,10) NULL);

-- text becomes text.
CREATE TABLE t ("k" nvarchar(450) COLLATE Latin1_General_100_BIN2 NOT NULL, "v" nvarchar(max) COLLATE DATABASE_DEFAULT NULL);

-- bytes becomes bytes.
CREATE TABLE t ("k" varbinary(900) NOT NULL, "v" varbinary(max) NULL);

-- date becomes date.
CREATE TABLE t ("k" date NOT NULL, "v" date NULL);

-- time(6) becomes time(6).
CREATE TABLE t ("k" time(6) NOT NULL, "v" time(6) NULL);

-- timestamp(9) becomes timestamp(7).
CREATE TABLE t ("k" datetime2(7) NOT NULL, "v" datetime2(7) NULL);

-- timestamptz(6) becomes timestamptz(6).
CREATE TABLE t ("k" datetimeoffset(6) NOT NULL, "v" datetimeoffset(6) NULL);

-- uuid becomes uuid.
CREATE TABLE t ("k" uniqueidentifier NOT NULL, "v" uniqueidentifier NULL);

-- json becomes text.
CREATE TABLE t ("k" nvarchar(450) COLLATE Latin1_General_100_BIN2 NOT NULL, "v" nvarchar(max) COLLATE DATABASE_DEFAULT NULL);
