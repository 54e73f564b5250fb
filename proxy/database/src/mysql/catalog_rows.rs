//! The rows that the catalog's queries return for a table.

/// The parent table of a foreign key, as lock keys name it.
pub(super) fn locked_as(parent: &crate::Parent) -> String {
    let (schema, name) = &parent.table;
    format!("{schema}.{name}")
}

/// A row of `information_schema.COLUMNS`.
#[derive(PartialEq, Eq)]
pub(super) struct ColumnRow {
    pub(super) name: String,
    /// The type without its arguments, such as `decimal`.
    pub(super) data_type: String,
    /// The type as it is declared, such as `decimal(10,2) unsigned`.
    pub(super) full_type: String,
    pub(super) charset: Option<String>,
    /// Further attributes, such as `auto_increment` or `VIRTUAL GENERATED`.
    pub(super) extra: String,
    /// `YES` or `NO`.
    pub(super) is_nullable: String,
    pub(super) default: Option<String>,
    pub(super) generation_expression: Option<String>,
}

impl ColumnRow {
    pub(super) fn is_generated(&self) -> bool {
        let extra = self.extra.to_uppercase();
        ["VIRTUAL GENERATED", "STORED GENERATED", "PERSISTENT"].iter().any(|word| extra.contains(word))
    }

    pub(super) fn is_invisible(&self) -> bool {
        self.extra.to_uppercase().contains("INVISIBLE")
    }
}

/// One part of a unique index, from `information_schema.STATISTICS`.
pub(super) struct KeyRow {
    pub(super) index: String,
    /// `None` if the part is an expression.
    pub(super) column: Option<String>,
    /// The length of the indexed prefix, if only a prefix is indexed.
    pub(super) prefix: Option<u32>,
    /// Always `None` on MariaDB.
    pub(super) expression: Option<String>,
}
