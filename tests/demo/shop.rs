//! Creates, prints and checks the shop's tables. Only the report reads through the proxy.

use super::output;
use super::servers::Servers;
use atone_tests::postgres::sql as pg;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::{Failure, Result, sql};
use mysql_async::prelude::Queryable;

/// The database name in both servers.
pub(super) const SCHEMA: &str = SHOP;

const MARIADB_TABLES: &[&str] = &[
    "CREATE TABLE item (name VARCHAR(20) PRIMARY KEY, price DECIMAL(10,2) NOT NULL)",
    "INSERT INTO item VALUES ('teapot', 20.00), ('lamp', 45.50)",
    "CREATE TABLE orders (id INT AUTO_INCREMENT PRIMARY KEY, customer VARCHAR(20), item VARCHAR(20), quantity INT,
       amount DECIMAL(10,2), created TIMESTAMP(3) DEFAULT CURRENT_TIMESTAMP(3))",
    "CREATE TABLE account (owner VARCHAR(20) PRIMARY KEY, balance DECIMAL(10,2) NOT NULL)",
    "INSERT INTO account VALUES ('customer-1', 100), ('customer-2', 70), ('customer-3', 80), ('shop', 0)",
    "CREATE TABLE review (id INT AUTO_INCREMENT PRIMARY KEY, customer VARCHAR(20), stars INT)",
    "CREATE TABLE voucher (id INT AUTO_INCREMENT PRIMARY KEY, customer VARCHAR(20))",
    "CREATE TABLE visit (id INT AUTO_INCREMENT PRIMARY KEY, customer VARCHAR(20))",
    "CREATE TABLE points (customer VARCHAR(20) PRIMARY KEY, n INT NOT NULL)",
    "CREATE TABLE points_log (id INT AUTO_INCREMENT PRIMARY KEY, customer VARCHAR(20), n INT)",
    "CREATE TRIGGER logs AFTER INSERT ON points FOR EACH ROW INSERT INTO points_log (customer, n) VALUES (NEW.customer, NEW.n)",
];

const POSTGRES_TABLES: &str = "
    CREATE TABLE stock (item text PRIMARY KEY, quantity int NOT NULL CHECK (quantity >= 0));
    INSERT INTO stock VALUES ('teapot', 10), ('lamp', 5);
    CREATE TABLE ticket (event text PRIMARY KEY, n int NOT NULL);
    INSERT INTO ticket VALUES ('concert', 20);
    CREATE TABLE member (customer text PRIMARY KEY);
    CREATE TABLE parcel (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer text, item text, quantity int,
        packed timestamptz DEFAULT clock_timestamp())";

/// The ports of the two databases.
pub(super) struct Shop {
    mariadb: u16,
    postgres: u16,
}

impl Shop {
    pub(crate) async fn create(servers: &Servers) -> Result<Self> {
        let (mariadb, postgres) = (servers.mariadb.port(), servers.postgres.port());
        let mut conn = sql::connect(mariadb, SERVICE, None).await?;
        conn.query_drop(format!("CREATE DATABASE {SCHEMA}")).await?;
        conn.query_drop(format!("USE {SCHEMA}")).await?;
        for statement in MARIADB_TABLES {
            conn.query_drop(*statement).await?;
        }
        let client = pg::connect(postgres, SERVICE, None).await?;
        client.batch_execute(POSTGRES_TABLES).await?;
        client.batch_execute(&format!("GRANT ALL ON ALL TABLES IN SCHEMA public TO {}", APP.0)).await?;
        Ok(Self { mariadb, postgres })
    }

    async fn mariadb_value(&self, query: &str) -> Result<String> {
        let mut conn = sql::connect(self.mariadb, SERVICE, Some(SCHEMA)).await?;
        Ok(sql::one(&mut conn, query).await?.unwrap_or_else(|| "none".into()))
    }

    async fn postgres_value(&self, query: &str) -> Result<String> {
        let client = pg::connect(self.postgres, SERVICE, None).await?;
        Ok(pg::one(&client, query).await?.unwrap_or_else(|| "none".into()))
    }

    /// Prints a summary of both databases, and returns a complete dump of each.
    pub(crate) async fn show(&self, when: &str) -> Result<[String; 2]> {
        let orders = "SELECT GROUP_CONCAT('#', id ORDER BY id SEPARATOR ', ') FROM orders";
        let accounts = "SELECT GROUP_CONCAT(owner, ' ', balance ORDER BY owner SEPARATOR ', ') FROM account";
        let parcels = "SELECT string_agg('#' || id, ', ' ORDER BY id) FROM parcel";
        let stock = "SELECT string_agg(item || ' ' || quantity, ', ' ORDER BY item DESC) FROM stock";
        let (orders, accounts) = (self.mariadb_value(orders).await?, self.mariadb_value(accounts).await?);
        let (parcels, stock) = (self.postgres_value(parcels).await?, self.postgres_value(stock).await?);
        output::event(&format!("{when:<8}MariaDB"), &format!("orders: {orders}; balances: {accounts}"));
        output::event(&format!("{:<8}PostgreSQL", ""), &format!("parcels: {parcels}; stock: {stock}"));

        let mut mariadb = sql::connect(self.mariadb, SERVICE, None).await?;
        let postgres = pg::connect(self.postgres, SERVICE, None).await?;
        Ok([sql::dump(&mut mariadb, SCHEMA).await?, pg::dump(&postgres, "public").await?])
    }

    /// Checks which customers have a row in a table of MariaDB.
    pub(crate) async fn check_customers(&self, table: &str, expected: &str) -> Result<String> {
        let query = format!("SELECT GROUP_CONCAT(customer ORDER BY customer SEPARATOR ', ') FROM {table}");
        verify((&format!("the rows in {table}"), self.mariadb_value(&query).await?, expected.to_owned()))
    }

    /// Checks the members in PostgreSQL.
    pub(crate) async fn check_members(&self, expected: &str) -> Result<String> {
        let members =
            self.postgres_value("SELECT string_agg(customer, ', ' ORDER BY customer) FROM member").await?;
        verify(("the rows in member", members, expected.to_owned()))
    }

    /// Checks that no money or item was created or lost. Returns one line per check.
    pub(crate) async fn check(&self) -> Result<Vec<String>> {
        let money = self.mariadb_value("SELECT SUM(balance) FROM account").await?;
        let revenue = self.mariadb_value("SELECT balance FROM account WHERE owner = 'shop'").await?;
        let sold = self.mariadb_value("SELECT SUM(amount) FROM orders").await?;
        let items = "SELECT (SELECT sum(quantity) FROM stock) + (SELECT sum(quantity) FROM parcel)";
        let ordered = "SELECT GROUP_CONCAT(customer, ' ', quantity, ' x ', item ORDER BY id SEPARATOR ', ') FROM orders";
        let packed =
            "SELECT string_agg(customer || ' ' || quantity || ' x ' || item, ', ' ORDER BY id) FROM parcel";
        let (ordered, packed) = (self.mariadb_value(ordered).await?, self.postgres_value(packed).await?);
        let checks = [
            ("the sum of all balances is unchanged", money, "250.00".to_owned()),
            ("the shop's balance equals the sum of the orders", revenue, sold),
            ("the parcels in PostgreSQL match the orders in MariaDB", packed, ordered),
            ("the number of items is unchanged", self.postgres_value(items).await?, "15".to_owned()),
        ];
        checks.into_iter().map(verify).collect()
    }
}

/// Prints how many orders an application sees, and returns that number.
pub(super) async fn report(servers: &Servers, when: &str) -> Result<u32> {
    let mut conn = sql::connect(servers.proxy_ports()[0], APP, Some(SCHEMA)).await?;
    let query = "SELECT COUNT(*), SUM(amount) FROM orders";
    let (count, amount): (u32, String) =
        conn.query_first(query).await?.ok_or_else(|| Failure::new("no report"))?;
    output::event(&format!("{when:<8}report"), &format!("{count} orders, for {amount}"));
    Ok(count)
}

pub(super) fn verify((check, actual, expected): (&str, String, String)) -> Result<String> {
    if actual == expected {
        Ok(format!("{check}: {actual}"))
    } else {
        Err(Failure::new(format!("check failed: {check}: got {actual}, expected {expected}")))
    }
}
