//! PostgreSQL: each tenant has a schema with a table `stock`, and a session chooses one of them.

use super::after_rollback;
use crate::lock_waits::Tagged;
use crate::shop::{Shop, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::Session;

const TAKE: &str = "UPDATE stock SET n = n - 1 WHERE id = 1 AND n > 0 RETURNING id";

/// Ways to begin a transaction of one tenant. `$1` is bound to its name, and `#` is replaced by it.
const WAYS: [&str; 10] = [
    "BEGIN | SELECT set_config('search_path', $1, true)",
    "SELECT set_config('search_path', $1, false) | BEGIN",
    "SET search_path = \"$user\" | BEGIN | SELECT set_config('role', $1, true)",
    "BEGIN | SELECT shop.enter($1)",
    "SET app.firm = # | BEGIN | SELECT set_config('search_path', current_setting('app.firm'), true)",
    "PREPARE p AS SELECT shop.enter('#') | BEGIN | EXECUTE p",
    "SET search_path = # | BEGIN | SET search_path = north | ROLLBACK | BEGIN",
    "BEGIN | SET LOCAL search_path = # | SAVEPOINT s | SET LOCAL search_path = north | ROLLBACK TO s",
    "SET search_path = # | BEGIN | SET LOCAL search_path = north | COMMIT AND CHAIN",
    "SELECT set_config('search_path', '#', false) | SELECT set_config('search_path', 'north', true) | BEGIN",
];

async fn enter(shop: &Shop, way: &str, tenant: &str) -> Session {
    let session = pooled(shop).await;
    let Session::Postgres(client) = &session else { unreachable!() };
    for sql in way.replace('#', tenant).split(" | ") {
        if sql.contains("$1") {
            client.execute(sql, &[&tenant]).await.expect(sql);
        } else {
            client.batch_execute(sql).await.expect(sql);
        }
    }
    session
}

#[tokio::test]
async fn a_name_means_the_table_of_the_sessions_own_tenant() {
    for kind in Kind::postgres_versions() {
        let shop = Shop::start(kind).await;
        for tenant in ["north", "south"] {
            let definitions = "CREATE ROLE # ROLE app; CREATE SCHEMA # AUTHORIZATION #; SET ROLE #; \
                CREATE TABLE #.stock (id int PRIMARY KEY, n int); INSERT INTO #.stock VALUES (1, 500)";
            run(&mut shop.admin().await, &definitions.replace('#', tenant)).await;
        }
        let function = "CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS $$ SELECT set_config('search_path', $1, true) $$";
        run(&mut pooled(&shop).await, function).await;

        for way in WAYS {
            // North comes first, beside an undecided row of south.
            let holder = Tagged::holding(&shop, "UPDATE south.stock SET n = 0 WHERE id = 1").await;
            run(&mut enter(&shop, way, "north").await, &format!("{TAKE}; COMMIT")).await;
            let mut other = Tagged::holding(&shop, "UPDATE north.stock SET n = 0 WHERE id = 1").await;
            let mut south = enter(&shop, way, "south").await;
            assert_eq!(after_rollback(&shop, holder, way, south.query(TAKE)).await, [["1"]], "{way}");
            run(&mut south, "COMMIT").await;
            other.decide("rollback").await;
        }

        let holder = Tagged::holding(&shop, "UPDATE south.stock SET n = 0 WHERE id = 1").await;
        let both = format!("SELECT enter('south'); {TAKE}");
        let rows = after_rollback(&shop, holder, &both, pooled(&shop).await.query(&both)).await;
        assert_eq!(rows, [["south"], ["1"]]);
    }
}
