//! The shop's programs. Each connects with an ordinary driver and tags its statements. They share only the xid, which
//! is an argument here and would be an HTTP header in a real application.

use super::checkout::{BEGAN, ENDED, PAUSED};
use super::shop::SCHEMA;
use atone_tests::postgres::sql as pg;
use atone_tests::servers::database::APP;
use atone_tests::{Context, Failure, Result, sql};
use mysql_async::prelude::Queryable;
use std::process::Command;

/// The shipping service cannot deliver to this customer.
pub(super) const UNREACHABLE: &str = "customer-2";

/// The longest timeout that a transaction can have. No scene waits for it.
pub(super) const TIMEOUT_MS: u32 = 600_000;

/// Puts a statement, and the local transaction that it is part of, into a global transaction.
pub(super) fn tagged(xid: &str, statement: &str) -> String {
    format!("/*atone_xid='{xid}'*/ {statement}")
}

fn port(text: &str) -> Result<u16> {
    text.parse().or_fail(format!("'{text}' is not a port"))
}

/// `checkout MARIADB-PORT POSTGRES-PORT CUSTOMER ITEM COUNT`: begins the global transaction, calls the
/// services, and commits or rolls back.
pub(crate) async fn checkout(args: &[&str]) -> Result<()> {
    let [mariadb, postgres, customer, item, count] = args else {
        return Err(Failure::new("checkout takes five arguments"));
    };
    let mut conn = sql::connect_app(port(mariadb)?, SCHEMA).await?;
    // With an owner, the transaction is rolled back when this process dies.
    let owner = format!("checkout-{}", std::process::id());
    conn.query_drop(format!("SELECT atone_own('{owner}')")).await?;
    let create = format!("SELECT atone_create('order of {customer}', {TIMEOUT_MS}, 'owner={owner}')");
    let xid = sql::one(&mut conn, &create).await?;
    let xid = xid.or_fail("atone_create() returned NULL")?;
    println!("checkout: {BEGAN}{xid}");
    let price = format!("SELECT price * {count} FROM item WHERE name = '{item}'");
    let price = sql::one(&mut conn, &price).await?.or_fail(format!("there is no {item}"))?;

    let written = call(&["order-service", mariadb, &xid, customer, item, count, &price])?
        && call(&["payment-service", mariadb, &xid, customer, &price])?
        && call(&["stock-service", postgres, &xid, customer, item, count])?;
    println!("checkout: {PAUSED}");
    std::io::stdin().read_line(&mut String::new()).or_fail("waiting to resume")?;
    let shipped = written && call(&["shipping-service", customer])?;

    let decide = format!("SELECT {}('{xid}')", if shipped { "atone_commit" } else { "atone_rollback" });
    let mut status = sql::one(&mut conn, &decide).await?.unwrap_or_default();
    // On a busy machine, the undo may outlast the first call.
    while status == "rolling_back" {
        status = sql::one(&mut conn, &decide).await?.unwrap_or_default();
    }
    println!("checkout: {ENDED}{status}");
    Ok(())
}

/// Runs a service as a process, and returns whether it succeeded.
fn call(args: &[&str]) -> Result<bool> {
    let program = std::env::current_exe().or_fail("finding this program")?;
    Ok(Command::new(program).args(args).status().or_fail(args[0])?.success())
}

fn fail(service: &str, reason: &str) -> ! {
    println!("{service}: failed: {reason}");
    std::process::exit(1);
}

/// `order-service PORT XID CUSTOMER ITEM COUNT AMOUNT`: inserts the order in MariaDB, with autocommit.
pub(crate) async fn order_service(args: &[&str]) -> Result<()> {
    let [mariadb, xid, customer, item, count, amount] = args else {
        return Err(Failure::new("order-service takes six arguments"));
    };
    let mut conn = sql::connect_app(port(mariadb)?, SCHEMA).await?;
    let insert = "INSERT INTO orders (customer, item, quantity, amount) VALUES (?, ?, ?, ?)";
    conn.exec_drop(tagged(xid, insert), (customer, item, count, amount)).await?;
    let id = conn.last_insert_id().or_fail("the order has no id")?;
    println!("order service: inserted order #{id}, committed in MariaDB");
    Ok(conn.disconnect().await?)
}

/// `payment-service PORT XID CUSTOMER AMOUNT`: transfers the amount in MariaDB, in a local transaction.
pub(crate) async fn payment_service(args: &[&str]) -> Result<()> {
    let [mariadb, xid, customer, amount] = args else {
        return Err(Failure::new("payment-service takes four arguments"));
    };
    let mut conn = sql::connect_app(port(mariadb)?, SCHEMA).await?;
    conn.query_drop("START TRANSACTION").await?;
    let debit = "UPDATE account SET balance = balance - ? WHERE owner = ? AND balance >= ?";
    conn.exec_drop(tagged(xid, debit), (amount, customer, amount)).await?;
    if conn.affected_rows() == 0 {
        fail("payment service", &format!("{customer} has less than {amount}"));
    }
    conn.exec_drop("UPDATE account SET balance = balance + ? WHERE owner = 'shop'", (amount,)).await?;
    conn.query_drop("COMMIT").await?;
    println!("payment service: charged {amount} to {customer}, committed in MariaDB");
    Ok(conn.disconnect().await?)
}

/// `stock-service PORT XID CUSTOMER ITEM COUNT`: moves items from the stock to a parcel in PostgreSQL.
pub(crate) async fn stock_service(args: &[&str]) -> Result<()> {
    let [postgres, xid, customer, item, count] = args else {
        return Err(Failure::new("stock-service takes five arguments"));
    };
    let quantity: i32 = count.parse().or_fail(format!("'{count}' is not a number"))?;
    let mut client = pg::connect(port(postgres)?, APP, None).await?;
    let local = client.transaction().await?;
    let take = "UPDATE stock SET quantity = quantity - $1 WHERE item = $2 AND quantity >= $1";
    if local.execute(&tagged(xid, take), &[&quantity, item]).await? == 0 {
        fail("stock service", &format!("{item} is out of stock"));
    }
    let pack = "INSERT INTO parcel (customer, item, quantity) VALUES ($1, $2, $3) RETURNING id";
    let parcel: i32 = local.query_one(pack, &[customer, item, &quantity]).await?.get(0);
    local.commit().await?;
    println!("stock service: packed {quantity} x {item} as parcel #{parcel}, committed in PostgreSQL");
    Ok(())
}

/// `shipping-service CUSTOMER`: uses no database, and fails for one customer.
pub(crate) fn shipping_service(args: &[&str]) -> Result<()> {
    let [customer] = args else {
        return Err(Failure::new("shipping-service takes one argument"));
    };
    if *customer == UNREACHABLE {
        fail("shipping service", &format!("cannot deliver to {customer}"));
    }
    println!("shipping service: booked the delivery to {customer}");
    Ok(())
}
