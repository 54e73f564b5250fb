//! What writes or locks rows behind words that look like a plain read: views, row-level policies, operators, casts, domains, and
//! functions of users that are named like the server's own or called like a column; and routines with FOR UPDATE in them. By names alone, of whatever schema.

use super::{
    analyze::Words,
    bodies::{Locks, calls, locks, words},
    functions::passes_for_builtin,
    lexer::tokens,
};
use crate::token::Kind;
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
    /// A domain, or a type that holds values of one.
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
    writing: Ways,
    /// With the calls that hide nothing.
    all_writing: Ways,
    locking: Ways,
    /// Of these, what does not lock for a write of its own.
    only_locking: Ways,
}

/// By what in its text a statement comes to some objects.
#[derive(Debug, Clone, Default)]
struct Ways {
    relations: HashSet<String>,
    /// Before a bracket.
    called: HashSet<String>,
    /// Wherever they stand.
    names: HashSet<String>,
    signs: Vec<String>,
    /// Any statement may.
    everywhere: bool,
}

/// Routines by what stands in their bodies.
type Saying<'o> = HashMap<String, Vec<&'o Object>>;

impl Disguises {
    /// Among all that users have made.
    pub fn among(objects: &[Object]) -> Self {
        let (mut saying, mut calling, mut locking) = (Saying::new(), Saying::new(), Vec::new());
        for object in objects {
            match &object.role {
                Role::Routine { body, .. } => {
                    words(body).for_each(|word| saying.entry(word).or_default().push(object));
                    calls(body).for_each(|word| calling.entry(word).or_default().push(object));
                    locking.push((locks(body), object));
                }
                Role::Relation { locks: true } => locking.push((Locks::ToRead, object)),
                _ => {}
            }
        }
        let writers = WRITING.split(' ').filter_map(|word| saying.get(word)).flatten().copied();
        let all_writing = Ways::to(with_users(writers.collect(), objects, &saying, &saying));
        let mut writing = all_writing.clone();
        // Other calls are known to write.
        writing.called.retain(|name| passes_for_builtin(name));
        let lockers = |least| {
            let first = locking.iter().filter(|(locks, _)| *locks >= least).map(|(_, object)| *object);
            Ways::to(with_users(first.collect(), objects, &saying, &calling))
        };
        Self { writing, all_writing, locking: lockers(Locks::ToWrite), only_locking: lockers(Locks::ToRead) }
    }

    /// What may be hidden in this text. `inside` a global transaction what is written is locked anyway, and its locks do not count.
    pub fn within(&self, sql: &[u8], inside: bool) -> Hidden {
        Hidden { writes: self.writing.within(sql), locks: self.lockers(inside).0.within(sql) }
    }

    /// Does a text lead to a routine that is known to write, openly or not?
    pub fn lead_to_a_write(&self, sql: &[u8]) -> bool {
        self.all_writing.within(sql)
    }

    /// What may be hidden in a DO, whose body is a string.
    pub fn within_block(&self, sql: &str, inside: bool) -> Hidden {
        let (ways, least) = self.lockers(inside);
        let named = words(sql).any(|word| ways.relations.contains(&word) || ways.names.contains(&word));
        Hidden {
            writes: false,
            locks: named || locks(sql) >= least || calls(sql).any(|word| ways.called.contains(&word)),
        }
    }

    fn lockers(&self, inside: bool) -> (&Ways, Locks) {
        if inside { (&self.only_locking, Locks::ToRead) } else { (&self.locking, Locks::ToWrite) }
    }
}

impl Ways {
    fn to(objects: Vec<&Object>) -> Self {
        let mut all = Self::default();
        for object in objects {
            let name = object.name.clone();
            match object.role {
                Role::Routine { like_column: false, .. } => drop(all.called.insert(name)),
                Role::Routine { .. } | Role::Domain => drop(all.names.insert(name)),
                Role::Relation { .. } => drop(all.relations.insert(name)),
                Role::Operator if !IMPLIED.split(' ').any(|sign| sign == name) => all.signs.push(name),
                Role::Operator | Role::Cast { implicit: true } => all.everywhere = true,
                Role::Cast { implicit: false } => {
                    all.signs.push("::".into());
                    all.names.insert("cast".into());
                }
            }
        }
        all
    }

    fn within(&self, sql: &[u8]) -> bool {
        let has = |sign: &String| sql.windows(sign.len()).any(|part| part == sign.as_bytes());
        if self.everywhere || self.signs.iter().any(has) {
            return true;
        }
        if self.relations.is_empty()
            && self.names.is_empty()
            && (self.called.is_empty() || !sql.contains(&b'('))
        {
            return false;
        }
        [true, false].into_iter().take(1 + usize::from(sql.contains(&b'\\'))).any(|standard| {
            let all = tokens(sql, standard).unwrap_or_default();
            let words = Words { sql, tokens: &all };
            // `U&"…"` may spell any name.
            if (0..all.len()).any(|at| all[at].kind == Kind::Quoted && words.name(at).is_none()) {
                return true;
            }
            // No relation is named before the first of these.
            let mut from = false;
            (0..all.len()).filter_map(|at| Some((at, words.name(at)?))).any(|(at, name)| {
                from |= matches!(name.as_str(), "from" | "table" | "copy");
                // `(x).f` calls it too.
                let called = words.is_punct(at + 1, b'(')
                    || at > 1 && words.is_punct(at - 1, b'.') && words.is_punct(at - 2, b')');
                self.names.contains(&name)
                    || from && self.relations.contains(&name)
                    || called && self.called.contains(&name)
            })
        })
    }
}

/// These, and those `among` the others that are made of one or are `saying` its name (`calling` it, if it is a routine), however far.
fn with_users<'o>(
    mut open: Vec<&'o Object>,
    among: &'o [Object],
    saying: &Saying<'o>,
    calling: &Saying<'o>,
) -> Vec<&'o Object> {
    let mut users: HashMap<u32, Vec<&Object>> = HashMap::new();
    for object in among {
        object.uses.iter().for_each(|used| users.entry(*used).or_default().push(object));
    }
    let mut found = HashMap::new();
    while let Some(object) = open.pop() {
        if found.insert(object.oid, object).is_none() {
            let by =
                if let Role::Routine { like_column: false, .. } = object.role { calling } else { saying };
            let naming = words(&object.name).last().and_then(|word| by.get(&word));
            open.extend(users.get(&object.oid).into_iter().chain(naming).flatten());
        }
    }
    found.into_values().collect()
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
            assert_eq!(all.within(sql.as_bytes(), false), Hidden { writes, locks }, "{sql}");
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
            assert_eq!(with(&[(name, role, 1)]).within(b"SELECT a IN (b)", false).writes, anywhere, "{name}");
        }
    }
}
