//! What writes or locks rows behind words that look like a plain read: views, row-level policies, operators, casts, domains, and
//! functions of users that are named like the server's own or called like a column. By names alone, of whatever schema.

use super::{analyze::Words, functions::passes_for_builtin, lexer::tokens};
use std::collections::{HashMap, HashSet};

/// Words by which the body of a routine, in whatever language, may change rows or run what does.
const WRITING: &str = "insert update delete merge truncate copy call execute alter drop create";
/// Operators that the server also uses unasked: for IN, BETWEEN, LIKE, ORDER BY, joins.
const IMPLIED: &str = "= <> < > <= >= ~ !~ ~~ !~~ ~~* !~~*";

/// Something that a user has made.
#[derive(Debug, Clone)]
pub struct Object {
    /// Its number in the catalogue.
    pub oid: u32,
    /// Its name or sign.
    pub name: String,
    /// What it is.
    pub role: Role,
    /// The numbers of what it is made of.
    pub uses: Vec<u32>,
}

/// What an [`Object`] is.
#[derive(Debug, Clone)]
pub enum Role {
    /// A function, aggregate or procedure.
    Routine {
        /// Its text.
        body: String,
        /// It takes a row, and `t.name` calls it.
        like_column: bool,
    },
    /// A view, or a table with policies.
    Relation {
        /// FOR UPDATE or FOR SHARE stands in it.
        locks: bool,
    },
    /// An operator.
    Operator,
    /// A cast.
    Cast {
        /// The server may use it unasked.
        implicit: bool,
    },
    /// A domain.
    Domain,
}

/// What a text may do without saying so.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Hidden {
    /// Write rows.
    pub writes: bool,
    /// Lock the rows that it gives.
    pub locks: bool,
}

/// Those of one database. Most have none.
#[derive(Debug, Default)]
pub struct Disguises {
    /// Relations that may write when they are read,
    writing: HashSet<String>,
    /// and those that lock.
    locking: HashSet<String>,
    /// What may write wherever it stands.
    names: HashSet<String>,
    signs: Vec<String>,
    /// Any statement may.
    everywhere: bool,
}

impl Disguises {
    /// Among all that users have made.
    pub fn among(objects: &[Object]) -> Self {
        let mut all = Self::default();
        for object in writers(objects) {
            let name = object.name.clone();
            match object.role {
                Role::Routine { like_column: false, .. } if !passes_for_builtin(&name) => {}
                Role::Routine { .. } | Role::Domain => drop(all.names.insert(name)),
                Role::Relation { .. } => drop(all.writing.insert(name)),
                Role::Operator if !IMPLIED.split(' ').any(|sign| sign == name) => all.signs.push(name),
                Role::Operator | Role::Cast { implicit: true } => all.everywhere = true,
                Role::Cast { implicit: false } => {
                    all.signs.push("::".into());
                    all.names.insert("cast".into());
                }
            }
        }
        let relations = || objects.iter().filter(|object| matches!(object.role, Role::Relation { .. }));
        let locks = relations().filter(|object| matches!(object.role, Role::Relation { locks: true }));
        let locking = with_users(locks.collect(), relations(), &HashMap::new());
        all.locking.extend(locking.into_iter().map(|object| object.name.clone()));
        all
    }

    /// What may be hidden in this text.
    pub fn within(&self, sql: &[u8]) -> Hidden {
        let has = |sign: &String| sql.windows(sign.len()).any(|part| part == sign.as_bytes());
        let mut hidden = Hidden { writes: self.everywhere || self.signs.iter().any(has), locks: false };
        if self.writing.is_empty() && self.locking.is_empty() && self.names.is_empty() {
            return hidden;
        }
        for standard in [true, false].into_iter().take(1 + usize::from(sql.contains(&b'\\'))) {
            let all = tokens(sql, standard).unwrap_or_default();
            let words = Words { sql, tokens: &all };
            // No relation is named before the first of these.
            let mut from = false;
            for name in (0..all.len()).filter_map(|at| words.name(at)) {
                hidden.writes |= self.names.contains(&name) || from && self.writing.contains(&name);
                hidden.locks |= from && self.locking.contains(&name);
                from |= matches!(name.as_str(), "from" | "table" | "copy");
            }
        }
        hidden
    }
}

/// Routines whose words may write, and all that leads to them.
fn writers(objects: &[Object]) -> Vec<&Object> {
    let mut saying: HashMap<String, Vec<&Object>> = HashMap::new();
    for object in objects {
        if let Role::Routine { body, .. } = &object.role {
            words(body).for_each(|word| saying.entry(word).or_default().push(object));
        }
    }
    let first = WRITING.split(' ').filter_map(|word| saying.get(word)).flatten().copied();
    with_users(first.collect(), objects.iter(), &saying)
}

/// These, and those `among` the others that are made of one or are `saying` its name, however far.
fn with_users<'o>(
    mut open: Vec<&'o Object>,
    among: impl Iterator<Item = &'o Object>,
    saying: &HashMap<String, Vec<&'o Object>>,
) -> Vec<&'o Object> {
    let mut users: HashMap<u32, Vec<&Object>> = HashMap::new();
    for object in among {
        object.uses.iter().for_each(|used| users.entry(*used).or_default().push(object));
    }
    let mut found = HashMap::new();
    while let Some(object) = open.pop() {
        if found.insert(object.oid, object).is_none() {
            let naming = words(&object.name).next().and_then(|word| saying.get(&word));
            open.extend(users.get(&object.oid).into_iter().chain(naming).flatten());
        }
    }
    found.into_values().collect()
}

/// Words and operators, in lower case. Strings and comments count too.
fn words(text: &str) -> impl Iterator<Item = String> {
    let names = text.split(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && c != '_');
    let signs = text.split(|c: char| !"+-*/<>=~!@#%^&|`?".contains(c));
    names.chain(signs).filter(|word| !word.is_empty()).map(str::to_ascii_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(more: &[(&str, Role, u32)]) -> Disguises {
        let first = [("bump", routine("UPDATE t SET v = 1"), 0), ("quiet", routine("SELECT updated"), 0)];
        let object = |((name, role, uses), oid): (&(&str, Role, u32), u32)| Object {
            oid,
            name: (*name).into(),
            role: role.clone(),
            uses: vec![*uses],
        };
        Disguises::among(&first.iter().chain(more).zip(1..).map(object).collect::<Vec<_>>())
    }

    fn routine(body: &str) -> Role {
        Role::Routine { body: body.into(), like_column: false }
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
        ]);
        for (sql, writes, locks) in [
            ("TABLE s.\"Sly\"", true, false),
            ("SELECT UPPER(1)", true, false),
            ("SELECT 'a\\'' FROM t, above -- '", false, true),
            ("SELECT held, bump FROM plain, sly WHERE s = 'held'", false, false),
        ] {
            assert_eq!(all.within(sql.as_bytes()), Hidden { writes, locks }, "{sql}");
        }
    }

    #[test]
    fn what_the_server_uses_unasked_may_be_anywhere() {
        for (name, role, anywhere) in [
            ("=", Role::Operator, true),
            ("###", Role::Operator, false),
            ("", Role::Cast { implicit: true }, true),
            ("", Role::Cast { implicit: false }, false),
        ] {
            assert_eq!(with(&[(name, role, 1)]).within(b"SELECT a IN (b)").writes, anywhere, "{name}");
        }
    }
}
