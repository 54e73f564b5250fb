//! The five transactions of TPC-C (clauses 2.4 to 2.8), as two services would run them.
//!
//! Each is a global transaction from `atone_create`. Each call of a service is a local transaction on a pooled connection,
//! and each of its statements carries the tag. A tenth of the global transactions are rolled back after their work.
//! The number of a transaction is the seed of its inputs.

use crate::client::{Pool, Pooled, Value};
use atone_tests::bench::tpcc::{CUSTOMERS, DISTRICTS, ITEMS, WAREHOUSES, last_name};
use atone_tests::session::Rows;
use atone_tests::{Context, Failure, Result};
use futures_util::future::try_join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::cell::RefCell;
use std::ops::{Range, RangeInclusive};

const ROLLBACK_SHARE: f64 = 0.1;
const CUSTOMER_BY_KEY: &str = "WHERE c_w_id = ? AND c_d_id = ? AND c_id = ?";

/// The values of a statement.
macro_rules! values {
    ($($value:expr),*) => { &[$(Value::from($value)),*] };
}

/// The two databases.
pub(crate) struct Shop {
    pub orders: Pool,
    pub stock: Pool,
}

/// How the transactions of a run have ended.
#[derive(Default)]
pub(crate) struct Outcomes {
    pub committed: u64,
    /// The committed transactions that are New-Orders.
    pub new_orders: u64,
    pub rolled_back: u64,
    /// The error of each transaction that has failed. It is rolled back, and not repeated.
    pub errors: Vec<Failure>,
}

impl Shop {
    /// Runs the transactions with these numbers, on concurrent terminals without think times.
    pub(crate) async fn run(&self, numbers: Range<u64>, terminals: usize) -> Result<Outcomes> {
        let outcomes = RefCell::new(Outcomes::default());
        let run_terminal = async |terminal: usize| {
            let warehouse = terminal as u32 % WAREHOUSES + 1;
            for number in numbers.clone().skip(terminal).step_by(terminals) {
                self.run_transaction(number, warehouse, &outcomes).await?;
            }
            Ok::<(), Failure>(())
        };
        try_join_all((0..terminals).map(&run_terminal)).await?;
        Ok(outcomes.take())
    }

    /// The number of statements so far, with `BEGIN`, `COMMIT` and the calls of Atone's functions.
    pub(crate) fn statements(&self) -> u64 {
        self.orders.statements() + self.stock.statements()
    }

    async fn run_transaction(&self, number: u64, warehouse: u32, outcomes: &RefCell<Outcomes>) -> Result<()> {
        let mut random = StdRng::seed_from_u64(number);
        let kind = Kind::of_standard_mix(&mut random);
        let wants_commit = !random.random_bool(ROLLBACK_SHARE);
        let xid = self.call(&format!("atone_create('{kind:?}', 600000)")).await?;
        let tag = format!("/*atone_xid='{xid}'*/ ");
        let mut transaction = Transaction { shop: self, tag: &tag, number, warehouse, random };
        let work = match kind {
            Kind::NewOrder => transaction.new_order().await,
            Kind::Payment => transaction.payment().await,
            Kind::OrderStatus => transaction.order_status().await,
            Kind::Delivery => transaction.delivery().await,
            Kind::StockLevel => transaction.stock_level().await,
        };

        if work.is_ok() && wants_commit {
            self.call(&format!("atone_commit('{xid}')")).await?;
            let mut outcomes = outcomes.borrow_mut();
            outcomes.committed += 1;
            outcomes.new_orders += u64::from(kind == Kind::NewOrder);
            return Ok(());
        }
        self.call(&format!("atone_rollback('{xid}')")).await?;
        match work {
            Ok(()) | Err(Abort::UnusedItem) => outcomes.borrow_mut().rolled_back += 1,
            Err(Abort::Failed(error)) => outcomes.borrow_mut().errors.push(error),
        }
        Ok(())
    }

    /// Calls one of Atone's functions.
    async fn call(&self, function: &str) -> Result<String> {
        let rows = self.orders.take().query(&format!("SELECT {function}"), &[]).await.or_fail(function)?;
        Ok(rows.concat().concat())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    NewOrder,
    Payment,
    OrderStatus,
    Delivery,
    StockLevel,
}

impl Kind {
    fn of_standard_mix(random: &mut StdRng) -> Self {
        match random.random_range(0..100) {
            0..45 => Self::NewOrder,
            45..88 => Self::Payment,
            88..92 => Self::OrderStatus,
            92..96 => Self::Delivery,
            _ => Self::StockLevel,
        }
    }
}

/// Why a transaction has not finished its work.
enum Abort {
    /// One New-Order in a hundred names an item that does not exist.
    UnusedItem,
    Failed(Failure),
}

impl From<Failure> for Abort {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

type Work<T = ()> = std::result::Result<T, Abort>;

/// One call of a service: a local transaction whose statements carry the tag.
struct Branch<'s> {
    connection: Pooled<'s>,
    tag: &'s str,
}

impl<'s> Branch<'s> {
    /// Runs `work` in a local transaction, which commits unless the work aborts.
    async fn run<T>(pool: &'s Pool, tag: &'s str, work: impl AsyncFnOnce(&mut Self) -> Work<T>) -> Work<T> {
        let mut branch = Self { connection: pool.take(), tag };
        branch.connection.query("BEGIN", &[]).await?;
        let result = work(&mut branch).await;
        branch.connection.query(if result.is_ok() { "COMMIT" } else { "ROLLBACK" }, &[]).await?;
        result
    }

    async fn query(&mut self, sql: &str, values: &[Value]) -> Result<Rows> {
        self.connection.query(&format!("{}{sql}", self.tag), values).await
    }

    /// The first row of a query that must find one.
    async fn row(&mut self, sql: &str, values: &[Value]) -> Result<Vec<String>> {
        self.query(sql, values).await?.into_iter().next().or_fail(format!("no row for {sql}"))
    }
}

/// An amount of money.
#[derive(Clone, Copy)]
struct Cents(i64);

impl Cents {
    /// Parses a decimal with two digits after the point.
    fn parse(text: &str) -> Result<Self> {
        text.replace('.', "").parse().map(Self).or_fail(format!("the amount '{text}'"))
    }
}

impl From<Cents> for Value {
    fn from(Cents(cents): Cents) -> Self {
        let sign = if cents < 0 { "-" } else { "" };
        Self::Number(format!("{sign}{}.{:02}", cents.abs() / 100, cents.abs() % 100))
    }
}

fn integer(text: &str) -> Result<u32> {
    text.parse().or_fail(format!("the number '{text}'"))
}

/// A line of a new order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    item: u32,
    supplier: u32,
    quantity: u32,
}

/// What the stock service answers for a line.
struct Offer {
    amount: Cents,
    district_info: String,
}

/// A global transaction and its inputs.
struct Transaction<'s> {
    shop: &'s Shop,
    tag: &'s str,
    number: u64,
    /// The terminal's home warehouse.
    warehouse: u32,
    random: StdRng,
}

impl Transaction<'_> {
    async fn new_order(&mut self) -> Work {
        let warehouse = self.warehouse;
        let district = self.district();
        let customer = self.non_uniform(1023, 1..=CUSTOMERS);
        let lines = self.lines();
        let is_all_local = lines.iter().all(|line| line.supplier == warehouse);
        Branch::run(&self.shop.orders, self.tag, async |branch| {
            let sql = "SELECT c_discount, c_last, c_credit, w_tax FROM tpcc_customer, tpcc_warehouse \
                WHERE w_id = ? AND c_w_id = w_id AND c_d_id = ? AND c_id = ?";
            branch.query(sql, values![warehouse, district, customer]).await?;

            // Take the district's next order number, and enter the order.
            let sql = "SELECT d_next_o_id, d_tax FROM tpcc_district WHERE d_w_id = ? AND d_id = ? FOR UPDATE";
            let order = integer(&branch.row(sql, values![warehouse, district]).await?[0])?;
            let sql = "UPDATE tpcc_district SET d_next_o_id = ? WHERE d_w_id = ? AND d_id = ?";
            branch.query(sql, values![order + 1, warehouse, district]).await?;
            let sql = "INSERT INTO tpcc_order (o_w_id, o_d_id, o_id, o_c_id, o_entry_d, o_ol_cnt, o_all_local) \
                VALUES (?, ?, ?, ?, ?, ?, ?)";
            let line_count = lines.len() as u32;
            let values = values![warehouse, district, order, customer, self.now(), line_count, u32::from(is_all_local)];
            branch.query(sql, values).await?;
            let sql = "INSERT INTO tpcc_new_order (no_w_id, no_d_id, no_o_id) VALUES (?, ?, ?)";
            branch.query(sql, values![warehouse, district, order]).await?;

            // The order service calls the stock service in the middle of its own local transaction.
            let offers = self.take_stock(district, &lines).await?;
            let sql = "INSERT INTO tpcc_order_line (ol_w_id, ol_d_id, ol_o_id, ol_number, ol_i_id, ol_supply_w_id, \
                ol_quantity, ol_amount, ol_dist_info) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)";
            for ((line, offer), number) in lines.iter().zip(&offers).zip(1_u32..) {
                let Line { item, supplier, quantity } = *line;
                let info = offer.district_info.as_str();
                let values = values![warehouse, district, order, number, item, supplier, quantity, offer.amount, info];
                branch.query(sql, values).await?;
            }
            Ok(())
        })
        .await
    }

    async fn take_stock(&self, district: u32, lines: &[Line]) -> Work<Vec<Offer>> {
        Branch::run(&self.shop.stock, self.tag, async |branch| {
            let mut offers = Vec::new();
            for &Line { item, supplier, quantity } in lines {
                let sql = "SELECT i_price, i_name, i_data FROM tpcc_item WHERE i_id = ?";
                let found = branch.query(sql, values![item]).await?;
                let price = Cents::parse(&found.first().ok_or(Abort::UnusedItem)?[0])?;

                let sql = format!(
                    "SELECT s_quantity, s_data, s_dist_{district:02} FROM tpcc_stock WHERE s_w_id = ? AND s_i_id = ? FOR UPDATE"
                );
                let stock = branch.row(&sql, values![supplier, item]).await?;
                let in_stock = integer(&stock[0])?;
                let refill = if in_stock < quantity + 10 { 91 } else { 0 };
                let is_remote = u32::from(supplier != self.warehouse);
                let sql = "UPDATE tpcc_stock SET s_quantity = ?, s_ytd = s_ytd + ?, s_order_cnt = s_order_cnt + 1, \
                    s_remote_cnt = s_remote_cnt + ? WHERE s_w_id = ? AND s_i_id = ?";
                branch.query(sql, values![in_stock + refill - quantity, quantity, is_remote, supplier, item]).await?;
                offers.push(Offer { amount: Cents(price.0 * i64::from(quantity)), district_info: stock[2].clone() });
            }
            Ok(offers)
        })
        .await
    }

    async fn payment(&mut self) -> Work {
        let warehouse = self.warehouse;
        let district = self.district();
        let amount = Cents(self.random.random_range(100..=500_000));
        let home_warehouse = self.some_warehouse(0.15);
        let home_district = if home_warehouse == warehouse { district } else { self.district() };
        Branch::run(&self.shop.orders, self.tag, async |branch| {
            // Book the amount for the warehouse and the district.
            branch.query("UPDATE tpcc_warehouse SET w_ytd = w_ytd + ? WHERE w_id = ?", values![amount, warehouse]).await?;
            let sql = "SELECT w_name, w_street_1, w_street_2, w_city, w_state, w_zip FROM tpcc_warehouse WHERE w_id = ?";
            let warehouse_row = branch.row(sql, values![warehouse]).await?;
            let sql = "UPDATE tpcc_district SET d_ytd = d_ytd + ? WHERE d_w_id = ? AND d_id = ?";
            branch.query(sql, values![amount, warehouse, district]).await?;
            let sql = "SELECT d_name, d_street_1, d_street_2, d_city, d_state, d_zip FROM tpcc_district \
                WHERE d_w_id = ? AND d_id = ?";
            let district_row = branch.row(sql, values![warehouse, district]).await?;

            // Book it for the customer. One with bad credit also gets a note.
            let customer = self.customer(branch, home_warehouse, home_district).await?;
            let key = values![home_warehouse, home_district, customer];
            let sql = format!(
                "SELECT c_balance, c_credit, c_first, c_middle, c_last, c_phone, c_since, c_credit_lim, c_discount \
                 FROM tpcc_customer {CUSTOMER_BY_KEY} FOR UPDATE"
            );
            let customer_row = branch.row(&sql, key).await?;
            let balance = Cents(Cents::parse(&customer_row[0])?.0 - amount.0);
            let mut assignments =
                "c_balance = ?, c_ytd_payment = c_ytd_payment + ?, c_payment_cnt = c_payment_cnt + 1".to_owned();
            let mut assigned = values![balance, amount].to_vec();
            if customer_row[1] == "BC" {
                let notes = branch.row(&format!("SELECT c_data FROM tpcc_customer {CUSTOMER_BY_KEY}"), key).await?;
                let mut notes = format!("{customer} {warehouse} {district} {} {}", amount.0, notes[0]);
                notes.truncate(500);
                assignments.push_str(", c_data = ?");
                assigned.push(Value::Text(notes));
            }
            assigned.extend_from_slice(key);
            branch.query(&format!("UPDATE tpcc_customer SET {assignments} {CUSTOMER_BY_KEY}"), &assigned).await?;

            let sql = "INSERT INTO tpcc_history (h_c_w_id, h_c_d_id, h_c_id, h_w_id, h_d_id, h_date, h_amount, h_data) \
                VALUES (?, ?, ?, ?, ?, ?, ?, ?)";
            let names = Value::Text(format!("{}    {}", warehouse_row[0], district_row[0]));
            let values = values![home_warehouse, home_district, customer, warehouse, district, self.now(), amount, names];
            branch.query(sql, values).await?;
            Ok(())
        })
        .await
    }

    async fn delivery(&mut self) -> Work {
        let warehouse = self.warehouse;
        let carrier = self.random.random_range(1..=10_u32);
        Branch::run(&self.shop.orders, self.tag, async |branch| {
            for district in 1..=DISTRICTS {
                let sql = "SELECT no_o_id FROM tpcc_new_order WHERE no_w_id = ? AND no_d_id = ? \
                    ORDER BY no_o_id LIMIT 1 FOR UPDATE";
                let oldest = branch.query(sql, values![warehouse, district]).await?;
                let Some(oldest) = oldest.first() else { continue };
                let order = integer(&oldest[0])?;
                let key = values![warehouse, district, order];

                branch.query("DELETE FROM tpcc_new_order WHERE no_w_id = ? AND no_d_id = ? AND no_o_id = ?", key).await?;
                let sql = "SELECT o_c_id FROM tpcc_order WHERE o_w_id = ? AND o_d_id = ? AND o_id = ?";
                let customer = integer(&branch.row(sql, key).await?[0])?;
                let sql = "UPDATE tpcc_order SET o_carrier_id = ? WHERE o_w_id = ? AND o_d_id = ? AND o_id = ?";
                branch.query(sql, values![carrier, warehouse, district, order]).await?;
                let sql = "UPDATE tpcc_order_line SET ol_delivery_d = ? WHERE ol_w_id = ? AND ol_d_id = ? AND ol_o_id = ?";
                branch.query(sql, values![self.now(), warehouse, district, order]).await?;
                let sql = "SELECT SUM(ol_amount) FROM tpcc_order_line WHERE ol_w_id = ? AND ol_d_id = ? AND ol_o_id = ?";
                let total = Cents::parse(&branch.row(sql, key).await?[0])?;
                let sql = format!(
                    "UPDATE tpcc_customer SET c_balance = c_balance + ?, c_delivery_cnt = c_delivery_cnt + 1 {CUSTOMER_BY_KEY}"
                );
                branch.query(&sql, values![total, warehouse, district, customer]).await?;
            }
            Ok(())
        })
        .await
    }

    async fn order_status(&mut self) -> Work {
        let warehouse = self.warehouse;
        let district = self.district();
        Branch::run(&self.shop.orders, self.tag, async |branch| {
            let customer = self.customer(branch, warehouse, district).await?;
            let sql = format!("SELECT c_balance, c_first, c_middle, c_last FROM tpcc_customer {CUSTOMER_BY_KEY}");
            branch.query(&sql, values![warehouse, district, customer]).await?;
            let sql = "SELECT o_id, o_carrier_id, o_entry_d FROM tpcc_order WHERE o_w_id = ? AND o_d_id = ? AND o_c_id = ? \
                ORDER BY o_id DESC LIMIT 1";
            let order = integer(&branch.row(sql, values![warehouse, district, customer]).await?[0])?;
            let sql = "SELECT ol_i_id, ol_supply_w_id, ol_quantity, ol_amount, ol_delivery_d FROM tpcc_order_line \
                WHERE ol_w_id = ? AND ol_d_id = ? AND ol_o_id = ?";
            branch.query(sql, values![warehouse, district, order]).await?;
            Ok(())
        })
        .await
    }

    async fn stock_level(&mut self) -> Work {
        let warehouse = self.warehouse;
        let district = self.district();
        let threshold = self.random.random_range(10..=20_u32);
        let items = Branch::run(&self.shop.orders, self.tag, async |branch| {
            let sql = "SELECT d_next_o_id FROM tpcc_district WHERE d_w_id = ? AND d_id = ?";
            let next_order = integer(&branch.row(sql, values![warehouse, district]).await?[0])?;
            let sql = "SELECT DISTINCT ol_i_id FROM tpcc_order_line WHERE ol_w_id = ? AND ol_d_id = ? AND ol_o_id < ? \
                AND ol_o_id >= ?";
            Ok(branch.query(sql, values![warehouse, district, next_order, next_order - 20]).await?.concat())
        })
        .await?;
        Branch::run(&self.shop.stock, self.tag, async |branch| {
            let items = items.join(", ");
            let sql = format!(
                "SELECT COUNT(*) FROM tpcc_stock WHERE s_w_id = ? AND s_quantity < ? AND s_i_id IN ({items})"
            );
            branch.query(&sql, values![warehouse, threshold]).await?;
            Ok(())
        })
        .await
    }

    /// Chooses a customer: by number, or in six cases of ten by last name.
    async fn customer(&mut self, branch: &mut Branch<'_>, warehouse: u32, district: u32) -> Result<u32> {
        if self.random.random_bool(0.4) {
            return Ok(self.non_uniform(1023, 1..=CUSTOMERS));
        }
        let name = last_name(self.non_uniform(255, 0..=CUSTOMERS / 3 - 1));
        let sql =
            "SELECT c_id FROM tpcc_customer WHERE c_w_id = ? AND c_d_id = ? AND c_last = ? ORDER BY c_first";
        let found = branch.query(sql, values![warehouse, district, name.as_str()]).await?;
        let middle =
            found.get(found.len().saturating_sub(1) / 2).or_fail(format!("no customer is named {name}"))?;
        integer(&middle[0])
    }

    /// The lines of a new order. They are sorted, as in the usual drivers, so that orders do not deadlock on the stock.
    fn lines(&mut self) -> Vec<Line> {
        let mut lines = Vec::new();
        for _ in 0..self.random.random_range(5..=15) {
            let item = self.non_uniform(8191, 1..=ITEMS);
            let supplier = self.some_warehouse(0.01);
            lines.push(Line { item, supplier, quantity: self.random.random_range(1..=10) });
        }
        lines.sort();
        if self.random.random_bool(0.01) {
            lines.pop();
            lines.push(Line { item: ITEMS + 1, supplier: self.warehouse, quantity: 1 });
        }
        lines
    }

    fn district(&mut self) -> u32 {
        self.random.random_range(1..=DISTRICTS)
    }

    /// The home warehouse, or with this probability the next one.
    fn some_warehouse(&mut self, remote_share: f64) -> u32 {
        if self.random.random_bool(remote_share) { self.warehouse % WAREHOUSES + 1 } else { self.warehouse }
    }

    /// The function NURand of clause 2.1.6.
    fn non_uniform(&mut self, mask: u32, range: RangeInclusive<u32>) -> u32 {
        let skewed = self.random.random_range(0..=mask) | self.random.random_range(range.clone());
        (skewed + 123) % (range.end() - range.start() + 1) + range.start()
    }

    /// A timestamp that differs between transactions.
    fn now(&self) -> Value {
        let seconds = self.number;
        Value::Text(format!(
            "2024-01-01 {:02}:{:02}:{:02}",
            seconds / 3600 % 24,
            seconds / 60 % 60,
            seconds % 60
        ))
    }
}
