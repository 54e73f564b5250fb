//! What `pg_catalog` says about a table as a whole: its kind, triggers, policies and constraints.
//!
//! An undo *suppresses* triggers by setting `session_replication_role = replica`. That turns off the ordinary ones (`tgenabled`
//! is `O`), but not those that are enabled ALWAYS (`A`) or REPLICA (`R`). A table's *heirs* are the tables that inherit from it.

use atone_sql::postgres::quote;
use tokio_postgres::{Error, Row};

/// One row about the table with the OID `$1`. `TableFacts` explains each column, in the field of the same name. The query needs
/// [`super::partition_tree::TREE`] in front, which lists the table and its partitions.
///
/// The catalog's codes in it:
///
/// * `_RETURN` is the rule that defines a view, and `D` marks a disabled rule or trigger. OIDs from 16384 on are not built in.
/// * `typtype = 'e'` is an enum, which runs no user's code. A `contype` is `c` for CHECK, `n` for NOT NULL, `u` for UNIQUE and
///   `x` for an exclusion constraint.
/// * A `relreplident` of `n` means no replica identity. `d` means the primary key, so a table without one has none either.
/// * `conkey` has the numbers of a constraint's columns, where 0 is the whole row. The `pg_attrdef` test beside it finds the
///   columns from which a generated one among them is computed.
/// * A `polcmd` is `r` for SELECT, `w` for UPDATE, `d` for DELETE and `*` for all, and the role 0 is PUBLIC. A writable row may
///   be unreadable if a SELECT policy is restrictive. It may also be if a permissive UPDATE or DELETE policy has no permissive
///   policy for reading beside it that covers its roles, and whose condition is the same or `true`.
/// * `:varattno` precedes a column's number in the stored form of a policy's expression. 0 is the whole row, and a negative
///   number is a system column. With either, or with a generated column, `policy_columns` is NULL.
pub(super) const QUERY: &str = "SELECT n.nspname AS schema, c.relname AS name, c.relkind::text AS kind, \
    c.relpersistence::text AS persistence, c.relrowsecurity AS has_row_security, \
    EXISTS (SELECT FROM tree t JOIN pg_class p ON p.oid = t.oid \
        WHERE p.relkind NOT IN ('r', 'p') OR p.relpersistence <> 'p') AS has_unsuitable_partition, \
    EXISTS (SELECT FROM tree t JOIN pg_rewrite r ON r.ev_class = t.oid \
        WHERE r.rulename <> '_RETURN' AND r.ev_enabled <> 'D') AS has_rules, \
    ARRAY(SELECT DISTINCT g.tgname::text FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid \
        WHERE NOT g.tgisinternal AND g.tgenabled IN ('A', 'R') ORDER BY 1) AS always_enabled_triggers, \
    rn.nspname AS root_schema, rc.relname AS root_name, \
    ARRAY(SELECT DISTINCT g.tgname::text FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid \
        WHERE NOT g.tgisinternal AND g.tgenabled = 'O' ORDER BY 1) AS ordinary_triggers, \
    has_parameter_privilege('session_replication_role', 'SET') AS may_set_replication_role, \
    c.relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM tree t JOIN pg_class p ON p.oid = t.oid \
            WHERE p.relkind <> 'p' AND p.relhassubclass OR p.relkind NOT IN ('r', 'p')) \
        AND NOT EXISTS (SELECT FROM tree t JOIN pg_rewrite r ON r.ev_class = t.oid) \
        AND NOT EXISTS (SELECT FROM tree t JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum > 0 \
            AND NOT a.attisdropped JOIN pg_type y ON y.oid = a.atttypid \
            WHERE y.typnamespace <> 'pg_catalog'::regnamespace AND y.typtype <> 'e') \
        AND NOT EXISTS (SELECT FROM pg_depend d \
            WHERE d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass, 'pg_opclass'::regclass) \
            AND (d.classid = 'pg_attrdef'::regclass AND d.objid IN (SELECT e.oid FROM tree t \
                    JOIN pg_attrdef e ON e.adrelid = t.oid) \
                OR d.classid = 'pg_constraint'::regclass AND d.objid IN (SELECT e.oid FROM tree t \
                    JOIN pg_constraint e ON e.conrelid = t.oid) \
                OR d.classid = 'pg_class'::regclass AND (d.objid IN (SELECT oid FROM tree) \
                    OR d.objid IN (SELECT e.indexrelid FROM tree t JOIN pg_index e ON e.indrelid = t.oid)))) \
        AS has_code_only_in_triggers, \
    EXISTS (SELECT FROM tree t JOIN pg_constraint k ON k.conrelid = t.oid AND k.contype IN ('c', 'n') AND NOT k.convalidated) \
        OR EXISTS (SELECT FROM pg_attribute a JOIN pg_constraint k ON k.contypid = a.atttypid AND NOT k.convalidated \
            WHERE a.attrelid = c.oid AND a.atttypid >= 16384) AS has_unvalidated_constraint, \
    EXISTS (SELECT FROM tree t JOIN pg_class p ON p.oid = t.oid AND p.relkind = 'r' AND p.relreplident IN ('d', 'n') \
        JOIN pg_publication b ON b.pubdelete AND (b.puballtables \
            OR b.oid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid IN (p.oid, rc.oid)) \
            OR b.oid IN (SELECT pnpubid FROM pg_publication_namespace WHERE pnnspid = p.relnamespace)) \
        WHERE p.relreplident = 'n' OR NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = p.oid AND i.indisprimary)) \
        AS lacks_replica_identity, \
    ARRAY(SELECT DISTINCT unnest(r.names) FROM tree t JOIN pg_constraint k ON k.conrelid = t.oid AND k.contype = 'c', \
        LATERAL (SELECT array_agg(a.attname::text) FROM pg_attribute a \
            WHERE a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' \
            AND (k.conkey && ARRAY[a.attnum, 0::int2] OR EXISTS (SELECT FROM pg_attrdef f JOIN pg_depend d \
                ON d.classid = 'pg_attrdef'::regclass AND d.objid = f.oid AND d.refclassid = 'pg_class'::regclass \
                WHERE f.adrelid = t.oid AND f.adnum = ANY (k.conkey) AND d.refobjid = t.oid AND d.refobjsubid = a.attnum)) \
        ) r(names) WHERE cardinality(r.names) > 1) AS related_by_check, \
    EXISTS (SELECT FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid WHERE NOT g.tgisinternal AND g.tgenabled <> 'D') \
        AS has_enabled_triggers, \
    ARRAY(SELECT DISTINCT p.prosrc FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid \
        JOIN pg_proc p ON p.oid = g.tgfoid WHERE NOT g.tgisinternal AND g.tgenabled IN ('O', 'A')) AS trigger_bodies, \
    EXISTS (SELECT FROM tree t JOIN pg_constraint d ON d.conrelid = t.oid AND d.condeferrable \
    WHERE d.contype = 'x' OR d.contype = 'u' AND EXISTS (SELECT FROM pg_attribute a \
    WHERE a.attrelid = t.oid AND a.attnum = ANY (d.conkey) AND a.attgenerated <> '')) \
        OR EXISTS (SELECT FROM tree t JOIN pg_attribute a ON a.attrelid = t.oid AND a.attgenerated <> '' \
            JOIN pg_constraint f ON f.contype = 'f' AND (f.conrelid = t.oid AND a.attnum = ANY (f.conkey) \
                OR f.confrelid = t.oid AND a.attnum = ANY (f.confkey))) AS has_unverifiable_constraint, \
    EXISTS (SELECT FROM tree t WHERE row_security_active(t.oid)) AS policies_bind_service_account, \
    c.relforcerowsecurity AND NOT (SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE oid = c.relowner) AS policies_bind_owner, \
    EXISTS (SELECT FROM pg_policy w WHERE w.polrelid = c.oid AND CASE WHEN w.polcmd = 'r' THEN NOT w.polpermissive \
    WHEN w.polcmd IN ('w', 'd') AND w.polpermissive THEN NOT EXISTS (SELECT FROM pg_policy r WHERE r.polrelid = c.oid \
    AND r.polcmd IN ('r', '*') AND r.polpermissive AND (r.polroles = '{0}' OR r.polroles @> w.polroles) \
    AND pg_get_expr(r.polqual, c.oid) IN ('true', pg_get_expr(w.polqual, c.oid))) ELSE false END) AS may_write_unreadable_rows, \
    current_user::text AS service_account, \
    ARRAY(SELECT l.oid || ' ' || a.attname FROM pg_attribute a JOIN pg_collation l ON l.oid = a.attcollation \
        WHERE a.attrelid = c.oid AND NOT l.collisdeterministic) AS nondeterministic_collations, \
    ARRAY(WITH RECURSIVE heirs (oid) AS (SELECT inhrelid FROM pg_inherits WHERE inhparent = c.oid AND c.relkind = 'r' \
            UNION SELECT i.inhrelid FROM heirs h JOIN pg_inherits i ON i.inhparent = h.oid) \
        SELECT (SELECT s.nspname || '.' || h.relname FROM pg_class h JOIN pg_namespace s ON s.oid = h.relnamespace \
            WHERE h.oid = heirs.oid) FROM heirs) AS heirs, \
    (SELECT CASE WHEN NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid AND concat(polqual, polwithcheck) ~ ':varattno (0|-)') \
            AND bool_and(a.attgenerated = '') IS NOT FALSE THEN coalesce(array_agg(DISTINCT a.attname::text), '{}') END \
        FROM pg_policy p JOIN pg_depend d ON d.classid = p.tableoid AND d.objid = p.oid AND d.refclassid = c.tableoid AND d.refobjid = c.oid \
        JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum = d.refobjsubid WHERE p.polrelid = c.oid) AS policy_columns \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    JOIN pg_class rc ON rc.oid = coalesce(pg_partition_root(c.oid), c.oid) \
    JOIN pg_namespace rn ON rn.oid = rc.relnamespace WHERE c.oid = $1";

/// The result of [`QUERY`]. What it says of triggers, rules and constraints includes those of the table's partitions.
pub(super) struct TableFacts {
    pub schema: String,
    pub name: String,
    /// Its `relkind`: `r` for a table, `p` for a partitioned one, `v` for a view, and so on.
    pub kind: String,
    /// Its `relpersistence`: `p` for permanent, `u` for unlogged, `t` for temporary.
    pub persistence: String,
    /// The schema of the root of its partition tree, which may be the table itself.
    pub root_schema: String,
    /// The name of that root.
    pub root_name: String,
    /// The tables that inherit from it, directly or not.
    pub heirs: Vec<String>,
    /// It or one of its partitions is not a permanent table.
    pub has_unsuitable_partition: bool,
    /// It has an enabled rewrite rule.
    pub has_rules: bool,
    /// It is published for logical replication without a replica identity, so a DELETE would fail.
    pub lacks_replica_identity: bool,
    /// It has a user's trigger that is enabled in any way.
    pub has_enabled_triggers: bool,
    /// The names of the triggers that `session_replication_role = replica` suppresses.
    pub ordinary_triggers: Vec<String>,
    /// The names of those that fire even then.
    pub always_enabled_triggers: Vec<String>,
    /// The source of each function that a client's write would run as a trigger.
    pub trigger_bodies: Vec<String>,
    /// The catalog shows that the service account may suppress triggers.
    pub may_set_replication_role: bool,
    /// Only its triggers can run a user's code. It has no rules or heirs, and no user's function in its types, defaults,
    /// constraints or indexes.
    pub has_code_only_in_triggers: bool,
    /// It has a deferrable exclusion constraint, or a generated column in a deferrable unique constraint or in a foreign key.
    /// PostgreSQL checks those with triggers, so suppressing triggers would turn them off, and the undo cannot check them by
    /// itself.
    pub has_unverifiable_constraint: bool,
    /// A CHECK or NOT NULL is `NOT VALID`, so an old row may violate it.
    pub has_unvalidated_constraint: bool,
    /// The stored columns that a CHECK relates to another column, as `CHECK (low <= high)` does. A generated column stands for
    /// those that it is computed from.
    pub related_by_check: Vec<String>,
    /// For each column with a nondeterministic collation: the collation's OID, a space, and the column's name.
    pub nondeterministic_collations: Vec<String>,
    pub has_row_security: bool,
    /// Row-level security applies to the service account, so its policies would hide rows from the undo.
    pub policies_bind_service_account: bool,
    /// Row-level security is forced, and the table's owner is not exempt from it.
    pub policies_bind_owner: bool,
    /// A policy may allow an UPDATE or DELETE of a row that no policy lets the same role read.
    pub may_write_unreadable_rows: bool,
    /// The stored columns that its policies read. `None` if one may read any.
    pub policy_columns: Option<Vec<String>>,
    /// The role that has run the query.
    pub service_account: String,
}

impl TableFacts {
    pub(super) fn read(row: &Row) -> Result<Self, Error> {
        Ok(Self {
            schema: row.try_get("schema")?,
            name: row.try_get("name")?,
            kind: row.try_get("kind")?,
            persistence: row.try_get("persistence")?,
            root_schema: row.try_get("root_schema")?,
            root_name: row.try_get("root_name")?,
            heirs: row.try_get("heirs")?,
            has_unsuitable_partition: row.try_get("has_unsuitable_partition")?,
            has_rules: row.try_get("has_rules")?,
            lacks_replica_identity: row.try_get("lacks_replica_identity")?,
            has_enabled_triggers: row.try_get("has_enabled_triggers")?,
            ordinary_triggers: row.try_get("ordinary_triggers")?,
            always_enabled_triggers: row.try_get("always_enabled_triggers")?,
            trigger_bodies: row.try_get("trigger_bodies")?,
            may_set_replication_role: row.try_get("may_set_replication_role")?,
            has_code_only_in_triggers: row.try_get("has_code_only_in_triggers")?,
            has_unverifiable_constraint: row.try_get("has_unverifiable_constraint")?,
            has_unvalidated_constraint: row.try_get("has_unvalidated_constraint")?,
            related_by_check: row.try_get("related_by_check")?,
            nondeterministic_collations: row.try_get("nondeterministic_collations")?,
            has_row_security: row.try_get("has_row_security")?,
            policies_bind_service_account: row.try_get("policies_bind_service_account")?,
            policies_bind_owner: row.try_get("policies_bind_owner")?,
            may_write_unreadable_rows: row.try_get("may_write_unreadable_rows")?,
            policy_columns: row.try_get("policy_columns")?,
            service_account: row.try_get("service_account")?,
        })
    }

    /// The name under which its rows are locked. A partition shares the locks of its root.
    pub(super) fn locked_as(&self) -> String {
        format!("{}.{}", self.root_schema, self.root_name)
    }

    /// Whether it is an ordinary table, and so neither partitioned nor a view.
    pub(super) fn is_ordinary(&self) -> bool {
        self.kind == "r"
    }

    pub(super) fn is_partitioned(&self) -> bool {
        self.kind == "p"
    }

    pub(super) fn is_temporary(&self) -> bool {
        self.persistence == "t"
    }

    fn is_unlogged(&self) -> bool {
        self.persistence == "u"
    }

    fn is_system_catalog(&self) -> bool {
        matches!(self.schema.as_str(), "pg_catalog" | "information_schema" | "pg_toast")
    }

    /// Whether no global transaction may write it, not even in an XA branch, which needs no undo.
    pub(super) fn is_non_transactional(&self) -> bool {
        let is_table = self.is_ordinary() || self.is_partitioned();
        !is_table || self.is_unlogged() || self.schema == "atone" || self.is_system_catalog()
    }

    /// Why the proxy cannot capture and undo the writes of this table, regardless of its columns. `None` if nothing here prevents
    /// that.
    pub(super) fn obstacle(&self) -> Option<String> {
        let why = match self.kind.as_str() {
            "r" | "p" if self.schema == "atone" => "it belongs to the proxy",
            "r" | "p" if self.is_system_catalog() => "it is a system catalog",
            "r" | "p" if self.is_unlogged() => {
                "it is unlogged: a crash would empty it. Run ALTER TABLE … SET LOGGED, or list it in exclude_tables"
            }
            "r" | "p" if self.has_unsuitable_partition => {
                "one of its partitions is a foreign or unlogged table"
            }
            "r" | "p" if self.has_rules => "it has rules, which rewrite statements. Use triggers instead",
            "r" | "p" if self.policies_bind_service_account => {
                let service = quote(&self.service_account);
                return Some(format!(
                    "it has row-level security, whose policies would hide rows from the undo. Run ALTER ROLE {service} BYPASSRLS"
                ));
            }
            "r" | "p" if self.lacks_replica_identity => {
                "it is published without a replica identity, so an undo could not delete its rows. Add a primary key, or set \
                 REPLICA IDENTITY FULL"
            }
            "r" | "p" => return None,
            "v" => "it is a view, not a table. Write its table",
            "m" => "it is a materialized view, not a table",
            "f" => "it is a foreign table",
            "S" => "it is a sequence, not a table",
            _ => "it is not a table",
        };
        Some(why.to_owned())
    }

    /// What an operator can do about triggers that an undo would fire. `may_suppress_triggers` says whether the service account
    /// may set `session_replication_role`.
    pub(super) fn trigger_remedy(&self, may_suppress_triggers: bool) -> &'static str {
        if !self.always_enabled_triggers.is_empty() {
            "It is enabled ALWAYS or REPLICA. Wait until the tool that has added it, such as pg_repack, has finished, or run \
             ALTER TABLE … ENABLE TRIGGER"
        } else if may_suppress_triggers {
            "Disabling it would also disable the check of a deferrable exclusion constraint, or of a deferrable unique constraint or a \
             foreign key on a generated column. Make that constraint NOT DEFERRABLE, or use an ordinary column"
        } else {
            "To let the undo disable ordinary triggers, run: GRANT SET ON PARAMETER session_replication_role TO the service account"
        }
    }
}
