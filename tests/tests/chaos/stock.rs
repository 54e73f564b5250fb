//! A stock counter that many branches decrease at once. It must never go below zero, and must end exact.

use crate::report::{Rule, Violation};
use atone_tests::Result;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::{ServerError, Session};

pub(crate) const DECLARATION: &str =
    "[[database.counter]]\ntable = \"stock\"\ncolumn = \"n\"\nshared = \"decrease\"";
pub(crate) const ITEMS: u64 = 5_000;
/// The next item goes on sale after this many commits. About half sell out by then.
pub(crate) const COMMITS_PER_ITEM: u64 = 20;
const QUANTITY: u32 = 5;

pub(crate) fn tables() -> [String; 3] {
    [
        "CREATE TABLE stock (id INT PRIMARY KEY, n INT NOT NULL)".to_owned(),
        "CREATE TABLE sale (item INT, xid VARCHAR(40), PRIMARY KEY (item, xid))".to_owned(),
        format!(
            "INSERT INTO stock VALUES {}",
            Vec::from_iter((0..ITEMS).map(|id| format!("({id}, {QUANTITY})"))).join(", ")
        ),
    ]
}

/// Buys one, unless the item is sold out. The open local transaction has joined `xid`.
pub(crate) async fn buy(
    session: &mut Session,
    kind: Kind,
    item: u64,
    xid: &str,
) -> std::result::Result<(), ServerError> {
    let take = format!("UPDATE stock SET n = n - 1 WHERE id = {item} AND n <> 0");
    let taken = if kind.is_postgres() {
        session.query(&format!("{take} RETURNING 1")).await?
    } else {
        session.query(&take).await?;
        session.query("SELECT ROW_COUNT()").await?
    };
    let left = session.query(&format!("SELECT n FROM stock WHERE id = {item}")).await?.concat().concat();
    assert!(!left.starts_with('-'), "{kind:?}: the stock of item {item} is {left}");
    if taken == [["1"]] {
        session.query(&format!("INSERT INTO sale VALUES ({item}, '{xid}')")).await?;
    }
    Ok(())
}

pub(crate) async fn check(database: &Database) -> Result<Vec<Violation>> {
    let sold = "SELECT id, n, (SELECT COUNT(*) FROM sale WHERE item = id) AS sold FROM stock";
    let wrong = crate::ledger::query(
        database,
        &format!("SELECT * FROM ({sold}) s WHERE n < 0 OR n + sold <> {QUANTITY}"),
    )
    .await?;
    let describe = |row: &Vec<String>| {
        format!(
            "item {} in {:?} has {} left and {} sold, of {QUANTITY}",
            row[0],
            database.kind(),
            row[1],
            row[2]
        )
    };
    Ok(wrong.iter().map(|row| Violation(Rule::Stock, describe(row))).collect())
}
