//! Decides whether Seata's client and a proxy mean the same table. Seata is another distributed transaction system, whose client
//! library can use Atone's coordinator. The two name tables differently:
//!
//! | | resource | table in a lock key |
//! |---|---|---|
//! | Seata's client | `seata:` and the JDBC URL | `table`, or `schema.table` if the SQL says so; perhaps quoted |
//! | a proxy | a name, with the address `host:port` on MySQL and `host:port/database` on PostgreSQL | `schema.table` |
//!
//! Hosts are not compared: one server has many addresses, and the URL may even lead to a proxy. A part that is unknown matches
//! anything, because a missed table costs more than a needless conflict.

/// The start of each resource name of Seata's clients. It keeps their locks apart from those of proxies.
pub(crate) const SEATA_PREFIX: &str = "seata:";

/// A table's name without its schema and quotes, in lower case. It is equal for the tables that may be the same.
pub(super) fn bare_name(table: &str) -> String {
    unquoted(table.rsplit('.').next().unwrap_or(table)).to_lowercase()
}

fn unquoted(name: &str) -> &str {
    name.trim_matches(['`', '"'])
}

fn is_same(one: &str, other: &str) -> bool {
    unquoted(one).to_lowercase() == unquoted(other).to_lowercase()
}

/// The parts of a JDBC URL that locate a table.
struct JdbcUrl<'a> {
    is_postgres: bool,
    database: Option<&'a str>,
    /// PostgreSQL's `currentSchema`, which may be a list.
    schemas: Option<&'a str>,
}

impl<'a> JdbcUrl<'a> {
    /// `None` for a kind of database that no proxy serves.
    fn parse(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("//")?;
        let is_postgres = scheme.contains("postgresql");
        if !is_postgres && !scheme.contains("mysql") && !scheme.contains("mariadb") {
            return None;
        }
        // The resource name of a long URL is cut, and ends with `#` and a hash.
        if rest.contains('#') {
            return Some(Self { is_postgres, database: None, schemas: None });
        }
        let (location, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let database = location.split_once('/').map(|(_, name)| name).filter(|name| !name.is_empty());
        let schemas = parameters.split('&').find_map(|parameter| parameter.strip_prefix("currentSchema="));
        Some(Self { is_postgres, database, schemas })
    }
}

/// A table as Seata's client names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeataTable {
    pub resource: String,
    pub table: String,
}

impl SeataTable {
    /// Its JDBC URL, without a password.
    pub(super) fn url(&self) -> &str {
        self.resource.strip_prefix(SEATA_PREFIX).unwrap_or(&self.resource)
    }

    /// Whether it may be the table that a proxy calls `table`, in the database at `address`. The address is `None` if no proxy of
    /// that database is connected.
    pub(super) fn may_be(&self, table: &str, address: Option<&str>) -> bool {
        let Some(url) = JdbcUrl::parse(self.url()) else { return false };
        let Some((schema, name)) = table.rsplit_once('.') else { return false };
        if bare_name(name) != bare_name(&self.table) {
            return false;
        }

        // Only the address of a PostgreSQL database has its name.
        if let Some((_, port_and_database)) = address.and_then(|address| address.rsplit_once(':')) {
            let is_same_database = match port_and_database.split_once('/') {
                Some((_, database)) => {
                    url.is_postgres && url.database.is_none_or(|own| is_same(own, database))
                }
                None => !url.is_postgres,
            };
            if !is_same_database {
                return false;
            }
        }

        // Compare the schema. It comes from the table's name if that has one, and otherwise from the URL. On MySQL the URL's
        // database is the schema.
        if let Some((qualifier, _)) = self.table.rsplit_once('.') {
            return is_same(qualifier, schema);
        }
        if url.is_postgres {
            // Seata replaces the commas of the list with `!`.
            return url.schemas.is_none_or(|list| list.split([',', '!']).any(|own| is_same(own, schema)));
        }
        url.database.is_none_or(|own| is_same(own, schema))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_compared_by_database_schema_and_name() {
        let mysql = Some("10.0.0.7:3306");
        let postgres = Some("10.0.0.7:5432/bank");
        for (url, own, table, address, expected) in [
            ("jdbc:mysql://db:3306/shop", "stock", "shop.stock", mysql, true),
            ("jdbc:mariadb://db/Shop", "`stock`", "shop.Stock", mysql, true),
            ("jdbc:mysql:loadbalance://a:1|b:2/shop", "stock", "shop.stock", None, true),
            ("jdbc:mysql://db/", "stock", "shop.stock", mysql, true),
            ("jdbc:mysql://db/sh#0123456789abcdef", "stock", "shop.stock", mysql, true),
            ("jdbc:mysql://db/other", "shop.stock", "shop.stock", mysql, true),
            ("jdbc:mysql://db/shop", "other.stock", "shop.stock", mysql, false),
            ("jdbc:mysql://db/other", "stock", "shop.stock", mysql, false),
            ("jdbc:mysql://db/shop", "stock", "shop.line", mysql, false),
            ("jdbc:mysql://db/shop", "stock", "shop.stock", postgres, false),
            ("jdbc:postgresql://db/bank", "stock", "public.stock", postgres, true),
            ("jdbc:postgresql://db/bank", "\"shop\".\"stock\"", "shop.stock", postgres, true),
            ("jdbc:postgresql://db/bank?currentSchema=a!shop", "stock", "shop.stock", postgres, true),
            ("jdbc:postgresql://db/bank?currentSchema=a", "stock", "shop.stock", postgres, false),
            ("jdbc:postgresql://db/other", "stock", "public.stock", postgres, false),
            ("jdbc:postgresql://db/shop", "stock", "shop.stock", mysql, false),
            ("jdbc:oracle:thin:@//db/shop", "stock", "shop.stock", None, false),
        ] {
            let seata = SeataTable { resource: format!("{SEATA_PREFIX}{url}"), table: own.to_owned() };
            assert_eq!(seata.may_be(table, address), expected, "{own} at {url}, and {table} at {address:?}");
        }
    }
}
