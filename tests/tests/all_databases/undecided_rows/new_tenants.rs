//! A tenant's schema that is created without the proxy, and is used at once by statements that other tenants have sent before.
//!
//! The proxy's copy of the catalog then has only the other tenants' views, routines and triggers, whose names are the same.

use super::client::Client;
use super::loads::fixture::{Fixture, IMPATIENT_READS, is_retryable, roll_back};
use super::{Checked, Failures, same};
use atone_tests::servers::database::APP;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;
use atone_tests::tier;

/// In a definition, `#` stands for the tenant's schema.
const TABLES: &str = "CREATE TABLE #.stock (id INT PRIMARY KEY, n INT) | INSERT INTO #.stock VALUES (1, 5) \
    | CREATE TABLE #.sale (id INT PRIMARY KEY)";
const VIEW: &str = "CREATE VIEW #.shelf AS SELECT * FROM #.stock";

/// A statement that reaches the first row of `stock` through an object, and that object's definition on each server.
struct Route {
    statement: &'static str,
    effect: Effect,
    postgres: &'static str,
    mysql: &'static str,
}

#[derive(Clone, Copy)]
enum Effect {
    /// It returns `n`.
    Reads,
    /// It sets `n` to 4.
    Writes,
}

const ROUTES: [Route; 5] = [
    Route {
        statement: "SELECT n FROM shelf WHERE id = {1}",
        effect: Effect::Reads,
        postgres: VIEW,
        mysql: VIEW,
    },
    Route {
        statement: "UPDATE shelf SET n = 4 WHERE id = {1}",
        effect: Effect::Writes,
        postgres: VIEW,
        mysql: VIEW,
    },
    Route {
        statement: "SELECT in_stock({1})",
        effect: Effect::Reads,
        postgres: "CREATE FUNCTION #.in_stock(item INT) RETURNS INT STABLE LANGUAGE sql AS 'SELECT n FROM #.stock WHERE id = item'",
        mysql: "CREATE FUNCTION #.in_stock(item INT) RETURNS INT READS SQL DATA RETURN (SELECT n FROM #.stock WHERE id = item)",
    },
    Route {
        statement: "CALL take({1})",
        effect: Effect::Writes,
        postgres: "CREATE PROCEDURE #.take(item INT) LANGUAGE sql AS 'UPDATE #.stock SET n = 4 WHERE id = item'",
        mysql: "CREATE PROCEDURE #.take(item INT) UPDATE #.stock SET n = 4 WHERE id = item",
    },
    Route {
        statement: "INSERT INTO sale VALUES ({1})",
        effect: Effect::Writes,
        postgres: "CREATE FUNCTION #.sold() RETURNS trigger LANGUAGE plpgsql \
            AS 'BEGIN UPDATE #.stock SET n = 4 WHERE id = NEW.id; RETURN NULL; END' \
            | CREATE TRIGGER sold AFTER INSERT ON #.sale FOR EACH ROW EXECUTE FUNCTION #.sold()",
        mysql: "CREATE TRIGGER #.sold AFTER INSERT ON #.sale FOR EACH ROW UPDATE #.stock SET n = 4 WHERE id = NEW.id",
    },
];

/// How a session chooses its tenant.
#[derive(Clone, Copy, Debug)]
enum Choice {
    AtLogin,
    /// By this statement, before the transaction.
    ForSession(&'static str),
    /// By this statement, within the transaction.
    ForTransaction(&'static str),
}

impl Choice {
    fn all(kind: Kind) -> Vec<Self> {
        if !kind.is_postgres() {
            return vec![Self::AtLogin, Self::ForSession("USE #")];
        }
        vec![
            Self::AtLogin,
            Self::ForSession("SET search_path = #"),
            Self::ForTransaction("SET LOCAL search_path = #"),
            Self::ForTransaction("SELECT set_config('search_path', {'#'}, true)"),
        ]
    }

    /// Opens a transaction in the tenant's schema, through the proxy that does not serve the holder.
    async fn begin(self, fixture: &Fixture, schema: &str, prepared: bool) -> Client {
        let home = if let Self::AtLogin = self { schema } else { "shop" };
        let session = Session::open_like_driver_as(APP, fixture.kind, fixture.port(1), home).await.unwrap();
        let mut client = Client::over(session);
        if let Self::ForSession(statement) = self {
            client.must(&statement.replace('#', schema)).await;
        }
        client.prepared = prepared;
        client.must("BEGIN").await;
        if let Self::ForTransaction(statement) = self {
            client.run(&statement.replace('#', schema)).await.unwrap();
        }
        client
    }
}

pub(super) async fn a_new_tenant_is_checked_at_once(kind: Kind) {
    let (fixture, mut direct) = Fixture::on(Database::lease(kind).unwrap(), &[], IMPATIENT_READS).await;
    let mut failures = Failures::default();
    let mut numbers = 1..;
    for (position, route) in ROUTES.iter().enumerate() {
        let object = if kind.is_postgres() { route.postgres } else { route.mysql };
        for prepared in tier::pick(vec![position % 2 == 1], vec![false, true]) {
            // Each case makes the statement known to the proxy for the next one, so the first choice comes again at the end.
            for choice in Choice::all(kind).into_iter().chain([Choice::AtLogin]) {
                let schema = format!("shop_{}", numbers.next().unwrap());
                let definitions = format!("CREATE SCHEMA # | {TABLES} | {object}").replace('#', &schema);
                direct.run(&definitions).await.unwrap();

                let mut holder = fixture.writer(&format!("DELETE FROM {schema}.stock WHERE id = 1")).await;
                let mut client = choice.begin(&fixture, &schema, prepared).await;
                let checked = check(&fixture, route, &mut holder, &mut client).await;
                failures.record(format!("{}, {choice:?}, prepared: {prepared}", route.statement), checked);
            }
        }
    }
    failures.assert_none();
}

/// Checks that the statement finds the row that the holder's rollback restores, or else can be retried.
async fn check(fixture: &Fixture, route: &Route, holder: &mut Client, client: &mut Client) -> Checked {
    let script = match route.effect {
        Effect::Reads => route.statement.to_owned(),
        Effect::Writes => format!("{} | SELECT n FROM stock", route.statement),
    };
    let answer = fixture.beside(holder, client.run(&script), roll_back).await?;
    client.must("ROLLBACK").await;
    let n = match answer {
        Err(error) if is_retryable(&error) => return Ok(()),
        other => other?.rows.concat().concat(),
    };
    match route.effect {
        Effect::Reads => same("the value read", n.as_str(), "5"),
        Effect::Writes => same("the value written", n.as_str(), "4"),
    }
}
