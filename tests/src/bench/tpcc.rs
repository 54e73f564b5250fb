//! The tables and consistency conditions of TPC-C, scaled down. The first server has the orders, and the second the stock.
//! Each bench has its own transactions. `Tpcc.java` repeats the sizes.

use super::lab::{Server, number, run};
use crate::Result;

/// The number of warehouses.
pub const WAREHOUSES: u32 = 2;
/// The districts of each warehouse.
pub const DISTRICTS: u32 = 10;
/// The customers of each district. Each has one order at first, of which 70% are delivered.
pub const CUSTOMERS: u32 = 100;
/// The number of items.
pub const ITEMS: u32 = 2000;
const SYLLABLES: [&str; 10] =
    ["BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING"];
const PLACE: &str = "'first street name', 'second street', 'name of a city', 'XY', '123411111'";
const TIME: &str = "'2020-01-01 00:00:00'";

/// The conditions of clause 3.3.2. Each query counts the rows that break one.
const CONDITIONS: [(u32, &str); 7] = [
    (1, "tpcc_warehouse WHERE w_ytd <> (SELECT SUM(d_ytd) FROM tpcc_district WHERE d_w_id = w_id)"),
    (
        2,
        "tpcc_district WHERE d_next_o_id - 1 <> (SELECT MAX(o_id) FROM tpcc_order WHERE o_w_id = d_w_id AND o_d_id = d_id) \
         OR d_next_o_id - 1 <> (SELECT MAX(no_o_id) FROM tpcc_new_order WHERE no_w_id = d_w_id AND no_d_id = d_id)",
    ),
    (
        3,
        "(SELECT 1 FROM tpcc_new_order GROUP BY no_w_id, no_d_id HAVING MAX(no_o_id) - MIN(no_o_id) + 1 <> COUNT(*)) gaps",
    ),
    (
        4,
        "tpcc_district WHERE (SELECT SUM(o_ol_cnt) FROM tpcc_order WHERE o_w_id = d_w_id AND o_d_id = d_id) \
         <> (SELECT COUNT(*) FROM tpcc_order_line WHERE ol_w_id = d_w_id AND ol_d_id = d_id)",
    ),
    (
        5,
        "tpcc_order LEFT JOIN tpcc_new_order ON no_w_id = o_w_id AND no_d_id = o_d_id AND no_o_id = o_id \
         WHERE (o_carrier_id IS NULL) = (no_o_id IS NULL)",
    ),
    (
        9,
        "tpcc_district WHERE d_ytd <> (SELECT SUM(h_amount) FROM tpcc_history WHERE h_w_id = d_w_id AND h_d_id = d_id)",
    ),
    (
        12,
        "tpcc_customer WHERE c_balance + c_ytd_payment <> (SELECT COALESCE(SUM(ol_amount), 0) FROM tpcc_order \
          JOIN tpcc_order_line ON ol_w_id = o_w_id AND ol_d_id = o_d_id AND ol_o_id = o_id \
          WHERE o_w_id = c_w_id AND o_d_id = c_d_id AND o_c_id = c_id AND ol_delivery_d IS NOT NULL)",
    ),
];

async fn create(
    server: &mut Server,
    table: &str,
    columns: &str,
    rows: impl Iterator<Item = String>,
) -> Result<()> {
    let is_postgres = server.database.kind().is_postgres();
    let columns = if is_postgres { columns.to_owned() } else { columns.replace("TIMESTAMP", "DATETIME") };
    run(&mut server.direct, &format!("CREATE TABLE tpcc_{table} ({columns})")).await?;
    for rows in Vec::from_iter(rows).chunks(1000) {
        run(&mut server.direct, &format!("INSERT INTO tpcc_{table} VALUES ({})", rows.join("), ("))).await?;
    }
    run(&mut server.direct, &format!("ANALYZE {}tpcc_{table}", if is_postgres { "" } else { "TABLE " }))
        .await
        .map(drop)
}

fn address(of: char) -> String {
    format!(
        "{of}_street_1 VARCHAR(20), {of}_street_2 VARCHAR(20), {of}_city VARCHAR(20), {of}_state CHAR(2), {of}_zip CHAR(9)"
    )
}

fn text(length: u32) -> String {
    format!("'{}'", "x".repeat(length as usize))
}

/// The last name with this number, from 0 to a third of [`CUSTOMERS`].
pub fn last_name(number: u32) -> String {
    [100, 10, 1].map(|digit| SYLLABLES[(number / digit % 10) as usize]).concat()
}

/// The form of the table `history`.
#[derive(Clone, Copy)]
pub enum History {
    /// It has no key, as in the specification.
    WithoutKey,
    /// It has a generated primary key, which Seata needs.
    WithKey,
}

/// Creates and fills the tables, as in clauses 1.3 and 4.3.
pub async fn load(pair: &mut [Server], history: History) -> Result<()> {
    let districts = || (1..=WAREHOUSES).flat_map(|w| (1..=DISTRICTS).map(move |d| (w, d)));
    let customers = || districts().flat_map(|(w, d)| (1..=CUSTOMERS).map(move |c| (w, d, c)));
    let (is_delivered, lines) = (|order: u32| order * 10 <= CUSTOMERS * 7, |order: u32| 5 + order % 11);
    let server = &mut pair[0];

    let columns = format!(
        "w_id INT PRIMARY KEY, w_name VARCHAR(10), {}, w_tax DECIMAL(4,4), w_ytd DECIMAL(12,2)",
        address('w')
    );
    let rows =
        (1..=WAREHOUSES).map(|w| format!("{w}, 'warehouse', {PLACE}, 0.1, {}", 10 * CUSTOMERS * DISTRICTS));
    create(server, "warehouse", &columns, rows).await?;

    let columns = format!(
        "d_w_id INT, d_id INT, d_name VARCHAR(10), {}, d_tax DECIMAL(4,4), d_ytd DECIMAL(12,2), d_next_o_id INT, \
         PRIMARY KEY (d_w_id, d_id)",
        address('d')
    );
    let rows = districts()
        .map(|(w, d)| format!("{w}, {d}, 'district', {PLACE}, 0.1, {}, {}", 10 * CUSTOMERS, CUSTOMERS + 1));
    create(server, "district", &columns, rows).await?;

    let columns = format!(
        "c_w_id INT, c_d_id INT, c_id INT, c_first VARCHAR(16), c_middle CHAR(2), c_last VARCHAR(16), {}, c_phone CHAR(16), \
         c_since TIMESTAMP, c_credit CHAR(2), c_credit_lim DECIMAL(12,2), c_discount DECIMAL(4,4), c_balance DECIMAL(12,2), \
         c_ytd_payment DECIMAL(12,2), c_payment_cnt INT, c_delivery_cnt INT, c_data VARCHAR(500), PRIMARY KEY (c_w_id, c_d_id, c_id)",
        address('c')
    );
    let rows = customers().map(|(w, d, c)| {
        let last = last_name(c % (CUSTOMERS / 3));
        let (credit, phone, data) = (if c % 10 == 0 { "BC" } else { "GC" }, text(16), text(300 + c * 37 % 200));
        format!("{w}, {d}, {c}, 'first {c}', 'OE', '{last}', {PLACE}, {phone}, {TIME}, '{credit}', 50000, 0.25, -10, 10, 1, 0, {data}")
    });
    create(server, "customer", &columns, rows).await?;
    run(&mut server.direct, "CREATE INDEX by_name ON tpcc_customer (c_w_id, c_d_id, c_last, c_first)")
        .await?;

    let (key_column, key_value) = match history {
        History::WithoutKey => ("", ""),
        History::WithKey if server.database.kind().is_postgres() => {
            ("h_id SERIAL PRIMARY KEY, ", "DEFAULT, ")
        }
        History::WithKey => ("h_id INT AUTO_INCREMENT PRIMARY KEY, ", "DEFAULT, "),
    };
    let columns = format!(
        "{key_column}h_c_w_id INT, h_c_d_id INT, h_c_id INT, h_w_id INT, h_d_id INT, h_date TIMESTAMP, \
         h_amount DECIMAL(6,2), h_data VARCHAR(24)"
    );
    let rows =
        customers().map(|(w, d, c)| format!("{key_value}{w}, {d}, {c}, {w}, {d}, {TIME}, 10, {}", text(18)));
    create(server, "history", &columns, rows).await?;

    let columns = "o_w_id INT, o_d_id INT, o_id INT, o_c_id INT, o_entry_d TIMESTAMP, o_carrier_id INT, o_ol_cnt INT, \
        o_all_local INT, PRIMARY KEY (o_w_id, o_d_id, o_id), UNIQUE (o_w_id, o_d_id, o_c_id, o_id)";
    let rows = customers().map(|(w, d, o)| {
        let (customer, carrier) = (o * 37 % CUSTOMERS + 1, if is_delivered(o) { "1" } else { "NULL" });
        format!("{w}, {d}, {o}, {customer}, {TIME}, {carrier}, {}, 1", lines(o))
    });
    create(server, "order", columns, rows).await?;

    let rows = customers().filter(|(.., o)| !is_delivered(*o)).map(|(w, d, o)| format!("{w}, {d}, {o}"));
    create(
        server,
        "new_order",
        "no_w_id INT, no_d_id INT, no_o_id INT, PRIMARY KEY (no_w_id, no_d_id, no_o_id)",
        rows,
    )
    .await?;

    let columns = "ol_w_id INT, ol_d_id INT, ol_o_id INT, ol_number INT, ol_i_id INT, ol_supply_w_id INT, ol_delivery_d TIMESTAMP, \
        ol_quantity INT, ol_amount DECIMAL(6,2), ol_dist_info CHAR(24), PRIMARY KEY (ol_w_id, ol_d_id, ol_o_id, ol_number)";
    let rows = customers().flat_map(|(w, d, o)| {
        let (delivered, amount) = if is_delivered(o) { (TIME, 0) } else { ("NULL", o) };
        let item = move |n: u32| (o * 131 + n * 17 + d) % ITEMS + 1;
        (1..=lines(o)).map(move |n| {
            format!("{w}, {d}, {o}, {n}, {}, {w}, {delivered}, 5, {amount}, {}", item(n), text(24))
        })
    });
    create(server, "order_line", columns, rows).await?;
    load_stock(&mut pair[1]).await
}

async fn load_stock(server: &mut Server) -> Result<()> {
    let columns =
        "i_id INT PRIMARY KEY, i_im_id INT, i_name VARCHAR(24), i_price DECIMAL(5,2), i_data VARCHAR(50)";
    let rows = (1..=ITEMS).map(|i| format!("{i}, {i}, {}, {}, {}", text(19), i % 100 + 1, text(38)));
    create(server, "item", columns, rows).await?;
    let columns = format!(
        "s_w_id INT, s_i_id INT, s_quantity INT, {}, s_ytd INT, s_order_cnt INT, s_remote_cnt INT, s_data VARCHAR(50), \
         PRIMARY KEY (s_w_id, s_i_id)",
        Vec::from_iter((1..=DISTRICTS).map(|d| format!("s_dist_{d:02} CHAR(24)"))).join(", ")
    );
    let texts = vec![text(24); DISTRICTS as usize].join(", ");
    let stock = (1..=WAREHOUSES).flat_map(|w| (1..=ITEMS).map(move |i| (w, i)));
    let rows = stock.map(|(w, i)| format!("{w}, {i}, {}, {texts}, 0, 0, 0, {}", 10 + i * 37 % 91, text(38)));
    create(server, "stock", &columns, rows).await
}

/// What the tables hold, as far as it is checked.
pub struct Books {
    orders: u64,
    /// The number of rows that break each condition.
    broken: Vec<u64>,
    /// A sum over the order lines, less the same sum over the stock.
    unaccounted: u64,
}

impl Books {
    /// Reads the books from both servers.
    pub async fn read(pair: &mut [Server]) -> Result<Self> {
        let mut broken = Vec::new();
        for (_, rows) in CONDITIONS {
            broken.push(number(&mut pair[0].direct, &format!("SELECT COUNT(*) FROM {rows}")).await?);
        }
        let sold = format!(
            "SELECT COALESCE(SUM(ol_quantity * ol_i_id), 0) FROM tpcc_order_line WHERE ol_o_id > {CUSTOMERS}"
        );
        let taken = number(&mut pair[1].direct, "SELECT SUM(s_ytd * s_i_id) FROM tpcc_stock").await?;
        let unaccounted = number(&mut pair[0].direct, &sold).await?.wrapping_sub(taken);
        Ok(Self {
            orders: number(&mut pair[0].direct, "SELECT COUNT(*) FROM tpcc_order").await?,
            broken,
            unaccounted,
        })
    }

    /// What a run has broken, if it has committed this many New-Orders. The modes share the tables.
    pub fn faults_since(&self, before: &Self, new_orders: u64) -> Vec<String> {
        let worse =
            CONDITIONS.iter().zip(&self.broken).zip(&before.broken).filter(|((_, now), before)| now > before);
        let mut faults =
            Vec::from_iter(worse.map(|(((condition, _), _), _)| format!("condition {condition} is broken")));
        faults.extend((self.unaccounted != before.unaccounted).then(|| "the stock is wrong".to_owned()));
        let expected = before.orders + new_orders;
        faults.extend(
            (self.orders != expected).then(|| format!("there are {} orders, not {expected}", self.orders)),
        );
        faults
    }
}
