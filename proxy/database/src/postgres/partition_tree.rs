//! The start of the catalog queries that also cover a table's partitions.

/// The table itself and all its partitions.
pub(super) const TREE: &str = "WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION ALL \
    SELECT i.inhrelid FROM tree t JOIN pg_class c ON c.oid = t.oid AND c.relkind = 'p' \
    JOIN pg_inherits i ON i.inhparent = t.oid) ";
