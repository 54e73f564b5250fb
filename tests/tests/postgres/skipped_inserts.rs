//! An insert that `ON CONFLICT` skips because of an undecided row waits for that row's holder.

use crate::case::schema;
use atone_tests::form::tagged;
use atone_tests::postgres::PgFixture;
use atone_tests::postgres::{PgSchema, sql};
use atone_tests::servers::Kind;
use atone_tests::wait;
use tokio_postgres::Client;

const TABLE: &str = "CREATE TABLE t (id serial PRIMARY KEY, code varchar(9) UNIQUE, mail text, v int);
    CREATE UNIQUE INDEX ON t (lower(mail));
    INSERT INTO t VALUES (-1, 'c-1', 'm-1', 0)";
const UNDECIDED: &str = "INSERT INTO t VALUES (-2, 'c-2', 'm-2', 0)";

/// `#` is the id of the conflicting row.
const BY_ROW: [&str; 8] = [
    "INSERT INTO t VALUES (#) ON CONFLICT DO NOTHING",
    "INSERT INTO t (v, code) VALUES (random(), 'c#'::character varying(9)) ON CONFLICT DO NOTHING RETURNING id",
    "INSERT INTO t AS x (code) VALUES ('c-1'), (CAST('c#' AS text)) ON CONFLICT (code) DO NOTHING",
    "INSERT INTO t VALUES (DEFAULT, 'c#') ON CONFLICT ON CONSTRAINT t_code_key DO NOTHING",
    "INSERT INTO t VALUES (#) ON CONFLICT (id) DO UPDATE SET v = 1 WHERE false",
    "INSERT INTO t (code, v) VALUES ('c#', 0) ON CONFLICT (code) DO UPDATE SET v = 1 WHERE t.v <> excluded.v",
    "INSERT INTO t (id, v) SELECT * FROM UNNEST(('{-1,#}')::int[], ARRAY[1, 2]) ON CONFLICT DO NOTHING",
    "WITH new AS (INSERT INTO t VALUES (#) ON CONFLICT DO NOTHING RETURNING id) SELECT count(*) FROM new",
];

const BY_TABLE: [&str; 3] = [
    "INSERT INTO t (mail) VALUES ('M#') ON CONFLICT (lower(mail)) DO NOTHING",
    "INSERT INTO t VALUES (-7, 'new', 'M#') ON CONFLICT DO NOTHING",
    "INSERT INTO t SELECT n FROM generate_series(#, -1) n ON CONFLICT DO NOTHING",
];

async fn create(client: &Client) -> String {
    sql::create(client).await.unwrap()
}

async fn hold(client: &Client) -> String {
    let xid = create(client).await;
    client.batch_execute(&tagged(UNDECIDED, &xid)).await.unwrap();
    xid
}

async fn decide(schema: &PgSchema<'_>, client: &Client, decision: &str, xid: &str) {
    client.batch_execute(&format!("SELECT atone_{decision}('{xid}')")).await.unwrap();
    schema.wait_until_idle(xid).await;
}

/// The statement gives this SQLSTATE as text and prepared, in autocommit and in a block.
async fn expect(client: &Client, statement: &str, state: &str) {
    for (block, prepared) in [(false, false), (false, true), (true, false), (true, true)] {
        if block {
            client.batch_execute("BEGIN").await.unwrap();
        }
        let got = match prepared {
            true => sql::state(&client.execute(statement, &[]).await),
            false => sql::error_of(client, statement).await,
        };
        assert_eq!(got.0, state, "{statement}, block {block}, prepared {prepared}: {got:?}");
        client.batch_execute("COMMIT").await.unwrap();
    }
}

#[tokio::test]
async fn only_the_holder_of_the_conflicting_row_is_waited_for() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "skipped_inserts", TABLE).await;
        let (app, before) = (schema.app().await, schema.dump().await);
        let holder = hold(&app).await;
        let other = sql::one(&app, atone_tests::form::CREATE_NOT_STRICT).await.unwrap().unwrap();
        app.batch_execute("SET atone.lock_wait = 0").await.unwrap();
        for tag in [String::new(), tagged("", &other)] {
            for form in BY_ROW.iter().chain(&BY_TABLE) {
                expect(&app, &(form.replace('#', "-2") + &tag), "55P03").await;
            }
            for form in BY_ROW {
                expect(&app, &(form.replace('#', "-1") + &tag), "").await;
            }
            let insert =
                format!("INSERT INTO t (v, code, id) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING{tag}");
            for (code, id, state) in [("c-2", -7, "55P03"), ("new", -2, "55P03"), ("c-1", -7, "")] {
                assert_eq!(
                    sql::state(&app.execute(&insert, &[&0, &code, &id]).await).0,
                    state,
                    "{code}, {id}"
                );
            }
            let several = format!(
                "BEGIN; INSERT INTO t VALUES (-9); {}; SELECT 1; COMMIT{tag}",
                BY_ROW[0].replace('#', "-2")
            );
            assert_eq!(sql::error_of(&app, &several).await.0, "55P03");
            app.batch_execute("COMMIT").await.unwrap();
        }
        expect(&app, &tagged(&BY_ROW[0].replace('#', "-2"), &holder), "").await;
        decide(&schema, &app, "rollback", &holder).await;
        for form in BY_TABLE {
            expect(&app, &form.replace('#', "-1"), "").await;
        }
        decide(&schema, &app, "commit", &other).await;
        assert_eq!(schema.dump().await, before);
    }
}

#[tokio::test]
async fn the_row_exists_however_its_holder_ends() {
    for kind in Kind::postgres_versions() {
        for (decision, inserted) in [("commit", 0), ("rollback", 1)] {
            let schema = schema(kind, "skipped_insert_waits", TABLE).await;
            let (first, second) = (schema.app().await, schema.app().await);
            let (holder, waiter) = (hold(&first).await, create(&second).await);
            second.batch_execute("SET atone.lock_wait = '3s'").await.unwrap();
            let insert = tagged("INSERT INTO t VALUES ($1) ON CONFLICT DO NOTHING", &waiter);
            let end_holder = async {
                wait::until("the insert waits", async || {
                    let (_, waits) = schema.fixture.api().get_text("/v1/waits").unwrap();
                    if waits.contains(&waiter) { Ok(()) } else { Err(waits) }
                })
                .await;
                decide(&schema, &first, decision, &holder).await;
            };
            let (count, ()) = tokio::join!(second.execute(&insert, &[&-2]), end_holder);
            assert_eq!(count.unwrap(), inserted, "{kind:?}, {decision}");
            decide(&schema, &second, "commit", &waiter).await;
            assert_eq!(first.query("SELECT FROM t WHERE id = -2", &[]).await.unwrap().len(), 1);
        }
    }
}

/// The proxy cannot tell which rows the upsert has skipped, and their holder commits two branches.
#[tokio::test]
async fn a_skipped_update_ends_with_its_holder() {
    let schema = schema(Kind::Pg15, "skipped_update_ends", TABLE).await;
    let (first, second) = (schema.app().await, schema.app().await);
    let holder = hold(&first).await;
    first.batch_execute(&tagged("INSERT INTO t VALUES (-3)", &holder)).await.unwrap();
    let upsert =
        "INSERT INTO t SELECT -2 + (0 * random())::int ON CONFLICT (id) DO UPDATE SET v = 1 WHERE t.v > 0";
    let commit = async {
        schema.fixture.api().await_waiters(&holder, 1).await;
        decide(&schema, &first, "commit", &holder).await;
    };
    let write = async {
        let count = tokio::time::timeout(wait::TIMEOUT, second.execute(upsert, &[])).await;
        assert_eq!(count.expect("the upsert ends").unwrap(), 0);
        assert_eq!(schema.fixture.api().status(&holder).unwrap(), "committed", "the upsert has not waited");
    };
    tokio::join!(write, commit);
}

/// The undecided change leaves the row's keys alone. It only makes the upsert's condition false.
#[tokio::test]
async fn an_indirect_upsert_waits_for_a_change_of_the_columns_in_its_condition() {
    let tables =
        "CREATE TABLE plain (id int PRIMARY KEY, state text, n int); INSERT INTO plain VALUES (1, 'open', 0)";
    let schema = schema(Kind::Pg15, "skipped_by_condition", tables).await;
    let (first, second) = (schema.app().await, schema.app().await);
    let mut updates = 0;
    for condition in ["x.state = 'open'", "x.state <> excluded.state", "x::text LIKE '%open%'"] {
        let upsert = |id: &str| {
            format!(
                "INSERT INTO plain AS x VALUES ({id}, 'closed', 0) ON CONFLICT (id) DO UPDATE SET n = x.n + 1 WHERE {condition}"
            )
        };
        let function = format!(
            "CREATE OR REPLACE FUNCTION upsert(int) RETURNS void LANGUAGE sql AS $${}$$",
            upsert("$1")
        );
        second.batch_execute(&function).await.unwrap();
        second.batch_execute(&format!("PREPARE upsert_{updates} AS {}", upsert("$1"))).await.unwrap();
        let calls = [
            format!("EXECUTE upsert_{updates}(1)"),
            "SELECT upsert(1)".to_owned(),
            format!("DO $$BEGIN {}; END$$", upsert("1")),
        ];
        for call in calls {
            let holder = create(&first).await;
            first
                .batch_execute(&tagged("UPDATE plain SET state = 'closed' WHERE id = 1", &holder))
                .await
                .unwrap();
            let roll_back = async {
                schema.fixture.api().await_waiters(&holder, 1).await;
                decide(&schema, &first, "rollback", &holder).await;
            };
            let write = async {
                second.batch_execute(&call).await.expect(&call);
                updates += 1;
                let count: i32 = second.query_one("SELECT n FROM plain", &[]).await.unwrap().get(0);
                assert_eq!(count, updates, "{call} with {condition}");
            };
            tokio::join!(write, roll_back);
        }
    }
}

/// The insert skips its first row and then waits for its second, so the undo ends before the proxy's check.
#[tokio::test]
async fn an_undo_during_the_statement_is_noticed() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let schema = fixture.schema(kind, "skipped_insert_undone", TABLE).await;
        let (first, second, blocker) = (schema.app().await, schema.app().await, schema.direct().await);
        for level in ["READ COMMITTED", "REPEATABLE READ"] {
            for (id, state) in [(-2, "40001"), (-1, "")] {
                let holder = hold(&first).await;
                blocker.batch_execute("BEGIN; INSERT INTO t VALUES (-3)").await.unwrap();
                second.batch_execute(&format!("BEGIN ISOLATION LEVEL {level}")).await.unwrap();
                let undo = async {
                    let waits = "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
                    wait::until("the insert waits", async || sql::one(&blocker, waits).await).await;
                    assert_eq!(sql::roll_back_xid(&first, &holder).await.unwrap(), "rolled_back");
                    blocker.batch_execute("ROLLBACK").await.unwrap();
                };
                let insert = format!("INSERT INTO t VALUES ({id}), (-3) ON CONFLICT DO NOTHING");
                let (got, ()) = tokio::join!(sql::error_of(&second, &insert), undo);
                assert_eq!(got.0, state, "{kind:?}, {level}, {id}: {got:?}");
                second.batch_execute("ROLLBACK").await.unwrap();
            }
        }
    }
}

/// At this level the check of a statement's rows passes at once, and cannot stand in for the check of its write.
#[tokio::test]
async fn a_session_at_read_uncommitted_waits_too() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "skipped_uncommitted", TABLE).await;
        let app = schema.app().await;
        let holder = hold(&app).await;
        app.batch_execute("SET atone.lock_wait = 0; SET atone.isolation = 'read_uncommitted'").await.unwrap();
        let prepare = "PREPARE one AS INSERT INTO t VALUES ($1) ON CONFLICT DO NOTHING RETURNING id;
            CREATE FUNCTION added(int) RETURNS int LANGUAGE sql
            AS 'INSERT INTO t VALUES ($1) ON CONFLICT DO NOTHING RETURNING id'";
        app.batch_execute(prepare).await.unwrap();
        let indirect = [
            "WITH a AS (INSERT INTO t VALUES (#) ON CONFLICT DO NOTHING RETURNING id), b AS (DELETE FROM t WHERE id = 0) TABLE a",
            "EXECUTE one(#)",
            "SELECT added(#)",
        ];
        for form in BY_ROW.iter().chain(&BY_TABLE).chain(&indirect) {
            expect(&app, &form.replace('#', "-2"), "55P03").await;
        }
        decide(&schema, &app, "rollback", &holder).await;
    }
}

/// The row becomes undecided while the statement runs, so the wait before the statement cannot have seen it.
#[tokio::test]
async fn a_function_that_returns_a_row_skips_no_row_that_has_just_become_undecided() {
    let writes =
        ["INSERT INTO t VALUES (-2) ON CONFLICT DO NOTHING", "UPDATE t SET mail = 'new' WHERE v = 0"];
    let waiters = "SELECT count(*)::text FROM pg_locks WHERE relation = 'gate'::regclass AND NOT granted";
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "skipped_meanwhile", &format!("{TABLE}; CREATE TABLE gate ()")).await;
        let first = schema.app().await;
        let gate = schema.direct().await;
        for isolation in ["read_committed", "read_uncommitted"] {
            for write in writes {
                let second = schema.app().await;
                let setup = format!(
                    "CREATE OR REPLACE FUNCTION late() RETURNS int LANGUAGE plpgsql
                        AS $$BEGIN PERFORM FROM gate; {write}; RETURN 1; END$$;
                    SET atone.lock_wait = 20; SET atone.isolation = '{isolation}'"
                );
                second.batch_execute(&setup).await.unwrap();
                gate.batch_execute("BEGIN; LOCK TABLE gate").await.unwrap();
                let change_meanwhile = async {
                    wait::until("the function waits at the gate", async || {
                        let count = sql::one(&gate, waiters).await.unwrap();
                        if count.as_deref() == Some("1") { Ok(()) } else { Err(count) }
                    })
                    .await;
                    let holder = create(&first).await;
                    for change in ["INSERT INTO t VALUES (-2)", "UPDATE t SET v = 5 WHERE id = -1"] {
                        first.batch_execute(&tagged(change, &holder)).await.unwrap();
                    }
                    gate.batch_execute("COMMIT").await.unwrap();
                    holder
                };
                let (error, holder) = tokio::join!(sql::error_of(&second, "SELECT late()"), change_meanwhile);
                decide(&schema, &first, "rollback", &holder).await;
                assert_eq!(error.0, "55P03", "{kind:?}, {isolation}: {write}: {error:?}");
            }
        }
    }
}
