SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;
CREATE SCHEMA atone;
ALTER SCHEMA atone OWNER TO service;
CREATE SCHEMA shop;
ALTER SCHEMA shop OWNER TO app;
SET default_tablespace = '';
SET default_table_access_method = heap;
CREATE TABLE atone.coordinators (
    one integer NOT NULL,
    cluster text NOT NULL COLLATE pg_catalog."C",
    run text NOT NULL COLLATE pg_catalog."C",
    entry bigint NOT NULL,
    seen timestamp with time zone NOT NULL,
    CONSTRAINT coordinators_one_check CHECK ((one = 1))
);
ALTER TABLE atone.coordinators OWNER TO service;
COMMENT ON TABLE atone.coordinators IS 'Which coordinators decide about this database, how far their log had come, and when.';
CREATE TABLE atone.enlisted (
    name text NOT NULL,
    used_at timestamp with time zone NOT NULL
);
ALTER TABLE atone.enlisted OWNER TO service;
CREATE TABLE atone.lineage (
    one integer NOT NULL,
    lineage text NOT NULL COLLATE pg_catalog."C",
    CONSTRAINT lineage_one_check CHECK ((one = 1))
);
ALTER TABLE atone.lineage OWNER TO service;
COMMENT ON TABLE atone.lineage IS 'By which proxies tell this database, and all that is made from it, from others of its name.';
CREATE TABLE atone.progress (
    one integer NOT NULL,
    time_ms bigint NOT NULL
);
ALTER TABLE atone.progress OWNER TO service;
CREATE TABLE atone.resource (
    one integer NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    CONSTRAINT resource_one_check CHECK ((one = 1))
);
ALTER TABLE atone.resource OWNER TO service;
COMMENT ON TABLE atone.resource IS 'The one name under which proxies know this database.';
CREATE UNLOGGED TABLE atone.server (
    one integer NOT NULL,
    started timestamp with time zone NOT NULL,
    identity text NOT NULL COLLATE pg_catalog."C",
    CONSTRAINT server_one_check CHECK ((one = 1))
);
ALTER TABLE atone.server OWNER TO service;
COMMENT ON TABLE atone.server IS 'The name under which proxies know the current run of this server.';
CREATE TABLE atone.undo_log (
    xid text NOT NULL COLLATE pg_catalog."C",
    branch_id bigint NOT NULL,
    part smallint NOT NULL,
    parts smallint NOT NULL,
    status text NOT NULL COLLATE pg_catalog."C",
    record bytea NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT undo_log_status_check CHECK ((status = ANY (ARRAY['NORMAL'::text, 'GUARD'::text, 'UNDONE'::text])))
);
ALTER TABLE ONLY atone.undo_log ALTER COLUMN record SET STORAGE EXTERNAL;
ALTER TABLE atone.undo_log OWNER TO service;
COMMENT ON TABLE atone.undo_log IS 'Before and after images of global transactions. Kept by atone-proxy; do not touch.';
CREATE TABLE shop.item (
    id integer NOT NULL,
    name character varying(20) NOT NULL,
    price numeric(8,2),
    photo bytea,
    sold timestamp(6) without time zone
);
ALTER TABLE shop.item OWNER TO app;
COPY atone.coordinators (one, cluster, run, entry, seen) FROM stdin;
1	f134e39e9ab7a804	86145aa7e8705de4	162	2027-01-05 10:52:38.025011+00
\.
COPY atone.enlisted (name, used_at) FROM stdin;
shop.item	2027-01-05 10:51:39.072575+00
\.
COPY atone.lineage (one, lineage) FROM stdin;
1	27ebf740544e8294
\.
COPY atone.progress (one, time_ms) FROM stdin;
1	1799146360443
\.
COPY atone.resource (one, name) FROM stdin;
1	ledger
\.
COPY atone.server (one, started, identity) FROM stdin;
1	2027-01-05 10:51:33.605712+00	7727270518923117564:00000001:1799146293.564325:shop
\.
COPY atone.undo_log (xid, branch_id, part, parts, status, record, created_at) FROM stdin;
01MBJQKS77R1HT17EDXSVSFAX7	1720338888577728640	0	1	NORMAL	\\x0411c312f9135856ad9e20a51a439c340e917237d111ceef32ec4d87366179f9d20100ae010000e62c4491010000000400000073686f70040000006974656d050000000200000069640c0f00000070675f636174616c6f672e696e7434040000006e616d650c1200000070675f636174616c6f672e766172636861720500000070726963650c1200000070675f636174616c6f672e6e756d657269630500000070686f746f0c1000000070675f636174616c6f672e627974656104000000736f6c640c1400000070675f636174616c6f672e74696d657374616d7001000000000000000200000000000000010000000400000000000001080000000000000400000001010000003101050000000104000000000000010104000000736f6c64010c0000000002000000000002000113880000000000000100000004000000000000020800000000000004000000020100000032000200000000000000010500000001040000000000000101040000006c616d70010a00000000010000000000020015010300000000ff1001080000000002b58cd3566000010000000105000000010400000000000002010e0000005374c3bc686c6520e6a485e5ad90010a0000000001ffff000000020064000108000000ffffffebe228a001	2027-01-05 10:51:41.639008+00
01MBJQKS77R1HT17EDXSVSFAX7	-4634650457615106778	0	1	NORMAL	\\x0472bfe4dee480b6c265e5689d683f8180fd8fa02580587eb86e01ac903bac3bf9010103020000f97111c1c0010000000400000073686f700800f0136974656d050000000200000069640c0f00000070675f636174616c6f672e696e743426006a6e616d650c121c0070766172636861723d004d707269632000716e756d6572696320006a686f746f0c1040005062797465615d006a736f6c640c141d009074696d657374616d70b00000020010030500300000001000003500000b001108070001cf00100118002031016d0014011f00010900005d0020010c290000e200000600300213880900094b0017034b0010034b0019334b0011034b00646465736b010a3a00004b0010792b00020200000a0003790017044d001004180019344d00200401cc003a6e65774c001704e4000fc700111001c700005e00095d000faa0005c0780100000000000200000000	2027-01-05 10:52:40.582386+00
\.
COPY shop.item (id, name, price, photo, sold) FROM stdin;
1	sold	2.50	\N	\N
3	desk	121.00	\\x	\N
4	new	4.00	\N	\N
\.
ALTER TABLE ONLY atone.coordinators
    ADD CONSTRAINT coordinators_pkey PRIMARY KEY (one);
ALTER TABLE ONLY atone.enlisted
    ADD CONSTRAINT enlisted_pkey PRIMARY KEY (name);
ALTER TABLE ONLY atone.lineage
    ADD CONSTRAINT lineage_pkey PRIMARY KEY (one);
ALTER TABLE ONLY atone.progress
    ADD CONSTRAINT progress_pkey PRIMARY KEY (one);
ALTER TABLE ONLY atone.resource
    ADD CONSTRAINT resource_pkey PRIMARY KEY (one);
ALTER TABLE ONLY atone.server
    ADD CONSTRAINT server_pkey PRIMARY KEY (one);
ALTER TABLE ONLY atone.undo_log
    ADD CONSTRAINT undo_log_pkey PRIMARY KEY (xid, branch_id, part);
ALTER TABLE ONLY shop.item
    ADD CONSTRAINT item_pkey PRIMARY KEY (id);
GRANT USAGE ON SCHEMA atone TO PUBLIC;
GRANT INSERT ON TABLE atone.undo_log TO PUBLIC;
