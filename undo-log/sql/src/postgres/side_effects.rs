//! Hidden side effects: writes and row locks in what looks like a plain read.
//!
//! They come from views, row-level policies, operators, casts, domains, routines with FOR UPDATE, and user
//! functions that are named like a built-in or called like a column. Matching is by name only, in any schema.
//!
//! `SideEffects::among` runs once for each load of the catalog. It finds the objects that write, lock, run DDL and so on, and all
//! objects that use those. Their names and operators are the *routes* to that effect. `reached_by` then only looks for routes in
//! a statement's text.
//!
//! For example, the function `audit()` has an INSERT, and the view `v` calls it. Then `v` is a route to a write, and
//! `SELECT * FROM v` may write.

use super::{
    bodies::{Locks, calls, locks, may_choose_names, skipped_tables, words},
    ddl::NestedDdl,
    functions::{calls_of_read, passes_for_builtin},
    lexer::token_list,
};
use crate::stored_code::StoredCode;
use crate::token::Kind;
use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap, HashSet},
};

/// Keywords with which a routine body, in any language, may change rows directly or indirectly.
const WRITING: &str = "insert update delete merge truncate copy call execute alter drop create";
/// Operators that the server also uses implicitly: for IN, BETWEEN, LIKE, ORDER BY and joins.
const IMPLIED: &str = "= <> < > <= >= ~ !~ ~~ !~~ ~~* !~~*";
/// What the catalog has in place of an aggregate's body.
const AGGREGATE_BODY: &str = "aggregate_dummy";

/// A user-defined object.
#[derive(Debug, Clone)]
pub struct Object {
    /// Its OID.
    pub oid: u32,
    /// Its name or operator symbol.
    pub name: String,
    /// Its kind.
    pub role: Role,
    /// The OIDs of its dependencies.
    pub uses: Vec<u32>,
}

impl Object {
    /// The text of a routine.
    fn body(&self) -> Option<&str> {
        if let Role::Routine { body, .. } = &self.role { Some(body) } else { None }
    }

    /// Whether it runs functions although it has no text that calls them, as an operator or an aggregate does.
    fn calls_without_text(&self) -> bool {
        match &self.role {
            Role::Operator | Role::Cast { .. } | Role::Domain => true,
            Role::Routine { body, .. } => body == AGGREGATE_BODY,
            Role::Relation { .. } => false,
        }
    }

    /// Whether it is a routine that may read a table.
    fn may_read_tables(&self) -> bool {
        let Role::Routine { body, only_computes: false, .. } = &self.role else { return false };

        // The catalog has no text for a body in SQL's standard form (`BEGIN ATOMIC` or `RETURN`), so an empty body may read
        // anything.
        body.is_empty() || words(body).any(|word| matches!(&*word, "from" | "table" | "execute"))
    }
}

/// The kind of an [`Object`].
#[derive(Debug, Clone)]
pub enum Role {
    /// A function, aggregate or procedure.
    Routine {
        /// Its text.
        body: String,

        /// It takes a row as its argument, so that `t.name` calls it without any parenthesis.
        like_column: bool,
        /// It is IMMUTABLE, and belongs to an extension or has a body that uses no table or other function.
        only_computes: bool,
    },
    /// A view, or a table with policies.
    Relation {
        /// It contains FOR UPDATE or FOR SHARE.
        locks: bool,
    },
    /// An operator.
    Operator,
    /// A cast.
    Cast {
        /// The server may apply it implicitly.
        implicit: bool,
    },
    /// A domain, or a type that holds values of one.
    Domain,
}

/// The hidden side effects that a statement may have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Hidden {
    /// It may write rows.
    pub writes: bool,
    /// It may lock the rows that it returns.
    pub locks: bool,
}

/// The objects with side effects that one statement reaches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reached {
    /// Its hidden side effects outside a global transaction.
    pub local: Hidden,
    /// The same inside one. Locks on written rows do not count there, because those rows get global locks anyway.
    pub global: Hidden,
    /// It reaches a routine whose body may write. Unlike `Hidden::writes`, this includes a plain call such as `SELECT audit()`.
    pub leads_to_write: bool,
    /// It is a SELECT that calls user functions, and all functions of those names only compute a value from their arguments.
    pub only_computes: bool,
    /// It reaches an operator, cast, domain or aggregate whose function may read a table that the statement does not name.
    pub reads_unnamed: bool,
    /// It reaches a routine with SKIP LOCKED. Such a read is a *claim*, by which a worker takes a job.
    pub leads_to_claim: bool,
    /// It reaches a routine that may change what the session's names mean, by setting the role or the search path, or by creating
    /// a temporary table.
    pub chooses_names: bool,
    /// The tables that it may read with SKIP LOCKED in a routine.
    pub claimed_tables: Vec<String>,
    /// The routines with DDL on tables that it reaches, each with its OID.
    pub nested_ddl: Vec<(u32, NestedDdl)>,
}

/// The objects with hidden side effects in one database. Most have none.
#[derive(Debug, Default)]
pub struct SideEffects {
    /// The routes to routines that write. Calls of names that are not built in are left out, because a statement with such a call
    /// is treated as a write anyway.
    writing: Routes,
    /// All routes to routines that write, including those calls.
    all_writing: Routes,
    /// The routes to routines, views and policies that lock rows.
    locking: Routes,
    /// The subset that locks rows without writing them.
    only_locking: Routes,
    /// The operators, casts, domains and aggregates whose functions may read a table.
    reading: Routes,
    /// Routines with SKIP LOCKED.
    claiming: Routes,
    /// The tables that any of those routines reads with SKIP LOCKED, as written.
    claimed: Vec<String>,
    /// The views, routines and triggers. `among` leaves this empty, and the code that loads the catalog fills it in.
    pub stored_code: StoredCode,
    /// Routines that may change what the session's names mean.
    renaming: Routes,
    /// The routines with DDL on tables.
    altering: Vec<Altering>,
    /// The routes to any routine in `altering`, as a quick first test.
    any_altering: Routes,
    /// The names whose functions all only compute a value.
    computing: HashSet<String>,
}

/// The tokens through which a statement reaches a set of objects.
#[derive(Debug, Clone, Default)]
struct Routes {
    /// Names that count where a table may stand.
    relations: HashSet<String>,
    /// Names that count before a parenthesis.
    called: HashSet<String>,
    /// Names that count anywhere.
    names: HashSet<String>,
    /// Operators, and `::` for a cast.
    signs: Vec<String>,
    /// Every statement may reach them.
    everywhere: bool,
}

/// A routine with DDL on tables.
#[derive(Debug)]
struct Altering {
    oid: u32,
    routes: Routes,
    /// The tables that its DDL names.
    ddl: NestedDdl,
}

impl SideEffects {
    /// Finds them among all user-defined objects.
    pub fn among(objects: &[Object]) -> Self {
        let index = Index::of(objects);

        // A call of a function that is not named like a built-in is assumed to write anyway.
        let all_writing = index.routes_to_writers();
        let mut writing = all_writing.clone();
        writing.called.retain(|name| passes_for_builtin(name));

        // A routine counts as a claim if its body has both words, `skip` and `locked`.
        let has_locked = |object: &&Object| index.mentioning("locked").any(|other| other.oid == object.oid);
        let claimers = Vec::from_iter(index.mentioning("skip").filter(has_locked));
        let standard_strings = true;
        let claimed = claimers
            .iter()
            .filter_map(|claimer| claimer.body())
            .flat_map(|body| skipped_tables(body, standard_strings));

        // Find the routines that change what names mean, and those with DDL.
        let renamers = objects.iter().filter(|object| object.body().is_some_and(may_choose_names));
        let mut with_ddl = Vec::new();
        let mut altering = Vec::new();
        for object in objects {
            if let Some(ddl) = object.body().and_then(NestedDdl::of) {
                with_ddl.push(object);
                altering.push(Altering { oid: object.oid, routes: index.routes_to(vec![object]), ddl });
            }
        }
        Self {
            stored_code: StoredCode::default(),
            computing: computing_names(objects),
            any_altering: index.routes_to(with_ddl),
            altering,
            renaming: index.routes_to(renamers.collect()),
            writing,
            all_writing,
            claimed: BTreeSet::from_iter(claimed).into_iter().collect(),
            claiming: index.routes_to(claimers),
            reading: index.routes_to_unnamed_readers(objects),
            locking: index.routes_to_lockers(Locks::ToWrite),
            only_locking: index.routes_to_lockers(Locks::ToRead),
        }
    }

    /// What this SQL reaches. It is lexed only if the database has objects with side effects.
    pub fn reached_by(&self, sql: &[u8]) -> Reached {
        let text = Text { sql, names: OnceCell::new() };
        let writes = self.writing.within(&text);
        let leads_to_claim = self.claiming.within(&text);

        // In a global transaction, locks on rows that the routine writes do not count, because those rows get global locks anyway.
        // They do not count for a claim outside one either, because the proxy checks a claim's written rows for global locks
        // before the client gets its reply.
        let locks_only_to_read = self.only_locking.within(&text);
        let locks_locally = if leads_to_claim { locks_only_to_read } else { self.locking.within(&text) };

        let mut nested_ddl = Vec::new();
        if self.any_altering.within(&text) {
            let reached = self.altering.iter().filter(|routine| routine.routes.within(&text));
            nested_ddl.extend(reached.map(|routine| (routine.oid, routine.ddl.clone())));
        }
        Reached {
            local: Hidden { writes, locks: locks_locally },
            global: Hidden { writes, locks: locks_only_to_read },
            leads_to_write: self.all_writing.within(&text),
            only_computes: self.only_computes(sql) && !self.all_writing.within(&text),
            reads_unnamed: self.reading.within(&text),
            leads_to_claim,
            chooses_names: self.renaming.within(&text),
            claimed_tables: if leads_to_claim { self.claimed.clone() } else { Vec::new() },
            nested_ddl,
        }
    }

    /// Computes `Reached::only_computes`, apart from the test for writes.
    fn only_computes(&self, sql: &[u8]) -> bool {
        // With a backslash, the session's `standard_conforming_strings` decides what is a string. Without one, either value gives
        // the same tokens.
        if self.computing.is_empty() || !sql.contains(&b'(') || sql.contains(&b'\\') {
            return false;
        }
        let Ok(list) = token_list(sql, true) else { return false };

        // `calls` has the functions that are not built in. It is empty unless the statement is a SELECT that only reads.
        let calls = calls_of_read(list.cursor()).unwrap_or_default();
        !calls.is_empty() && calls.iter().all(|name| self.computing.contains(name))
    }

    /// [`Reached::chooses_names`] for a DO. Its body is a string, in which `reached_by` would find no names.
    pub fn block_chooses_names(&self, sql: &str) -> bool {
        calls(sql).any(|name| self.renaming.called.contains(&name))
    }

    /// The hidden side effects of a DO, whose body is a string. Only locks are looked for, since a DO counts as a write anyway.
    pub fn within_block(&self, sql: &str, in_global_transaction: bool) -> Hidden {
        // In a global transaction, locks on written rows do not count, as in `reached_by`.
        let routes = if in_global_transaction { &self.only_locking } else { &self.locking };
        let lowest_grade = if in_global_transaction { Locks::ToRead } else { Locks::ToWrite };
        let names_locker =
            words(sql).any(|word| routes.relations.contains(&word) || routes.names.contains(&word));
        let calls_locker = calls(sql).any(|word| routes.called.contains(&word));
        Hidden { writes: false, locks: names_locker || calls_locker || locks(sql) >= lowest_grade }
    }
}

/// The names of which every routine only computes a value.
fn computing_names(objects: &[Object]) -> HashSet<String> {
    let mut computing = HashSet::new();
    let mut others = HashSet::new();
    for object in objects {
        if let Role::Routine { only_computes, .. } = object.role {
            let names = if only_computes { &mut computing } else { &mut others };
            names.insert(object.name.clone());
        }
    }
    &computing - &others
}

impl Routes {
    /// The routes to exactly these objects.
    fn to(objects: Vec<&Object>) -> Self {
        let mut all = Self::default();
        for object in objects {
            let name = object.name.clone();
            match object.role {
                Role::Routine { like_column: false, .. } => drop(all.called.insert(name)),
                Role::Routine { .. } | Role::Domain => drop(all.names.insert(name)),
                Role::Relation { .. } => drop(all.relations.insert(name)),
                Role::Operator if !IMPLIED.split(' ').any(|sign| sign == name) => all.signs.push(name),
                // The server may use these without any token in the statement.
                Role::Operator | Role::Cast { implicit: true } => all.everywhere = true,
                Role::Cast { implicit: false } => {
                    all.signs.push("::".into());
                    all.names.insert("cast".into());
                }
            }
        }
        all
    }

    /// Whether a text may take one of these routes.
    fn within(&self, text: &Text<'_>) -> bool {
        let has = |sign: &String| text.sql.windows(sign.len()).any(|part| part == sign.as_bytes());
        if self.everywhere || self.signs.iter().any(has) {
            return true;
        }
        // Avoid lexing the text if no name could match.
        let may_call = !self.called.is_empty() && text.sql.contains(&b'(');
        if self.relations.is_empty() && self.names.is_empty() && !may_call {
            return false;
        }
        let leads_here = |used: &NameUse| {
            self.names.contains(&used.name)
                || used.may_be_relation && self.relations.contains(&used.name)
                || used.is_called && self.called.contains(&used.name)
        };
        text.names().is_none_or(|names| names.iter().any(leads_here))
    }
}

/// SQL that is searched for several sets of routes. Its names are lexed on first use, and only once.
struct Text<'a> {
    sql: &'a [u8],
    names: OnceCell<Option<Vec<NameUse>>>,
}

/// One occurrence of a name.
struct NameUse {
    name: String,
    may_be_relation: bool,
    is_called: bool,
}

impl Text<'_> {
    /// The names in it, under both values of `standard_conforming_strings`. `None`: it may have any name.
    fn names(&self) -> Option<&[NameUse]> {
        let read = || {
            let mut names = self.names_under(true)?;
            if self.sql.contains(&b'\\') {
                names.extend(self.names_under(false)?);
            }
            Some(names)
        };
        self.names.get_or_init(read).as_deref()
    }

    /// The names under one value of `standard_conforming_strings`. `None` if the text may have any name.
    fn names_under(&self, standard: bool) -> Option<Vec<NameUse>> {
        let list = match token_list(self.sql, standard) {
            Ok(list) => list,
            Err(error) if error.is_limit() => return None,
            // The server does not run SQL that cannot be lexed.
            Err(_) => return Some(Vec::new()),
        };
        let words = list.cursor();
        let mut names = Vec::new();
        let mut may_be_relation = false;
        for (at, token) in words.tokens().iter().enumerate() {
            let name = match words.name(at) {
                Some(name) => name,
                // `U&"…"` may spell any name.
                None if token.kind == Kind::Quoted => return None,
                None => continue,
            };
            // Relation names appear only after one of these keywords.
            may_be_relation |= matches!(name.as_str(), "from" | "table" | "copy");
            // `(x).f` calls it too.
            let is_called =
                words.is_call(at) || words.follows_punct(at, b'.') && words.follows_punct(at - 1, b')');
            names.push(NameUse { name, may_be_relation, is_called });
        }
        Some(names)
    }
}

/// Which bodies count as users of a routine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    /// Those that call it.
    Call,
    /// Those that have its name anywhere.
    Mention,
}

/// Finds the user-defined objects by what they use.
#[derive(Default)]
struct Index<'o> {
    /// The routines, by each word in their bodies.
    by_word: HashMap<String, Vec<&'o Object>>,
    /// The routines, by each name that they call.
    by_call: HashMap<String, Vec<&'o Object>>,
    /// The objects, by the OID of each of their dependencies.
    by_dependency: HashMap<u32, Vec<&'o Object>>,
    /// The objects that may lock rows, each with its grade.
    lockers: Vec<(Locks, &'o Object)>,
}

impl<'o> Index<'o> {
    fn of(objects: &'o [Object]) -> Self {
        let mut index = Self::default();
        for object in objects {
            for used in &object.uses {
                index.by_dependency.entry(*used).or_default().push(object);
            }
            match &object.role {
                Role::Routine { body, .. } => {
                    words(body).for_each(|word| index.by_word.entry(word).or_default().push(object));
                    calls(body).for_each(|name| index.by_call.entry(name).or_default().push(object));
                    index.lockers.push((locks(body), object));
                }
                Role::Relation { locks: true } => index.lockers.push((Locks::ToRead, object)),
                _ => {}
            }
        }
        index
    }

    /// The routines whose bodies have this word.
    fn mentioning(&self, word: &str) -> impl Iterator<Item = &'o Object> {
        self.by_word.get(word).into_iter().flatten().copied()
    }

    /// The routes to the routines that may write. To be safe, any mention of such a routine counts as a use.
    fn routes_to_writers(&self) -> Routes {
        let writers = WRITING.split(' ').flat_map(|keyword| self.mentioning(keyword));
        Routes::to(self.with_users(writers.collect(), Use::Mention))
    }

    /// The routes to the objects whose locks have at least this grade. `Locks::ToWrite` means that a routine locks only tables
    /// which it also writes. `Locks::ToRead` is higher: it also locks rows that it only reads.
    fn routes_to_lockers(&self, lowest_grade: Locks) -> Routes {
        let lockers = self.lockers.iter().filter(|(grade, _)| *grade >= lowest_grade);
        self.routes_to(lockers.map(|(_, object)| *object).collect())
    }

    /// The routes to the objects that may read a table through a function which no text calls by name, and to those that use them.
    fn routes_to_unnamed_readers(&self, objects: &'o [Object]) -> Routes {
        let readers = objects.iter().filter(|object| object.may_read_tables());
        let mut found = self.with_users(readers.collect(), Use::Call);
        found.retain(|object| object.calls_without_text());

        // The index cannot tell which bodies use a cast, because a cast has no name. So each body is searched like a statement,
        // until a round finds no further routine.
        loop {
            found = self.with_users(found, Use::Call);
            let routes = Routes::to(found.clone());
            let known = HashSet::<u32>::from_iter(found.iter().map(|object| object.oid));
            let takes_route =
                |body: &str| routes.within(&Text { sql: body.as_bytes(), names: OnceCell::new() });
            let others = objects.iter().filter(|object| !known.contains(&object.oid));
            found.extend(others.filter(|object| object.body().is_some_and(takes_route)));
            if found.len() == known.len() {
                return routes;
            }
        }
    }

    /// The routes to these objects, and to those that use them.
    fn routes_to(&self, objects: Vec<&'o Object>) -> Routes {
        Routes::to(self.with_users(objects, Use::Call))
    }

    /// The `pending` objects and, transitively, those that depend on one or use it by name.
    fn with_users(&self, mut pending: Vec<&'o Object>, routine_use: Use) -> Vec<&'o Object> {
        let mut found = HashMap::new();
        while let Some(object) = pending.pop() {
            if found.insert(object.oid, object).is_some() {
                continue;
            }
            pending.extend(self.by_dependency.get(&object.oid).into_iter().flatten());

            // Only a plain routine needs a call. Any other object is used by the bodies that mention its name.
            let is_plain_routine = matches!(object.role, Role::Routine { like_column: false, .. });
            let bodies =
                if is_plain_routine && routine_use == Use::Call { &self.by_call } else { &self.by_word };
            // Bodies are indexed by lower-case words, so the name is split in the same way. For a name with several words, such
            // as `"Open Orders"`, the last one stands for it.
            if let Some(name) = words(&object.name).last() {
                pending.extend(bodies.get(&name).into_iter().flatten());
            }
        }
        found.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(more: &[(&str, Role, u32)]) -> SideEffects {
        let first = [("bump", routine("UPDATE t SET v = 1"), 0), ("quiet", routine("SELECT updated"), 0)];
        let object = |((name, role, uses), oid): (&(&str, Role, u32), u32)| Object {
            oid,
            name: (*name).into(),
            role: role.clone(),
            uses: vec![*uses],
        };
        SideEffects::among(&first.iter().chain(more).zip(1..).map(object).collect::<Vec<_>>())
    }

    fn routine(body: &str) -> Role {
        Role::Routine { body: body.into(), like_column: false, only_computes: false }
    }

    #[test]
    fn only_what_leads_to_a_write_or_a_lock_is_found() {
        let view = |locks| Role::Relation { locks };
        let all = with(&[
            ("Sly", view(false), 1),
            ("upper", routine("SELECT * FROM \"Sly\""), 0),
            ("held", view(true), 2),
            ("above", view(false), 5),
            ("plain", view(false), 2),
            ("=", Role::Operator, 2),
            ("price", routine("SELECT v FROM t FOR SHARE"), 0),
            ("total", routine("SELECT 2 * s.price ()"), 0),
            ("listed", routine("SELECT price FROM t"), 0),
        ]);
        for (sql, writes, locks) in [
            ("TABLE s.\"Sly\"", true, false),
            ("SELECT total()", false, true),
            ("SELECT listed(), price FROM t", false, false),
            ("SELECT UPPER(1)", true, false),
            ("SELECT 'a\\'' FROM t, above -- '", false, true),
            ("SELECT held, bump FROM plain, sly WHERE s = 'held'", false, false),
        ] {
            assert_eq!(all.reached_by(sql.as_bytes()).local, Hidden { writes, locks }, "{sql}");
        }
    }

    #[test]
    fn implicit_operators_and_casts_affect_every_statement() {
        for (name, role, anywhere) in [
            ("=", Role::Operator, true),
            ("###", Role::Operator, false),
            ("", Role::Cast { implicit: true }, true),
            ("", Role::Cast { implicit: false }, false),
        ] {
            assert_eq!(
                with(&[(name, role, 1)]).reached_by(b"SELECT a IN (b)").local.writes,
                anywhere,
                "{name}"
            );
        }
    }
}
