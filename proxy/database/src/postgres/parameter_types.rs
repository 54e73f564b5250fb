//! Finds a type in which a value can be sent to an owner's function. The value's own type may be unsafe for that. The server
//! checks a domain's constraints on a parameter before the function begins. Any user's code in them would thus run as the service
//! account, and not as the owner.
//!
//! For example, a value of a domain over `text` whose CHECK calls a user's function is sent as `text`, and is cast to the domain
//! inside the function. An *owner's function* is the one through which statements run as a table's owner
//! (`super::owner_function`).

use super::{
    BackendError,
    code_sql::{functions_in_x, is_code, is_privileged, parts_of_y, y_has_code},
    owner_function::ParameterType,
    pool::Session,
};
use std::collections::{BTreeMap, BTreeSet};
use tokio_postgres::{Error, Row, types::Type};

/// Built-in types have smaller OIDs.
pub(super) const FIRST_USER_OID: u32 = 16_384;

/// Describes the types `$1` and their *parts*, which are the types that they are made of or that their constraints use. Each row
/// has the name, the base type of a domain, the element type of an array, the array type, whether the type can have code of its
/// own, and its parts. Any domain of an unprivileged role counts as having code, because no lock keeps that role from adding a
/// constraint.
const TYPES: &str = concat!(
    "WITH RECURSIVE types(oid) AS (SELECT unnest($1) UNION SELECT unnest(ARRAY( \
        SELECT part.oid FROM pg_type y CROSS JOIN LATERAL (",
    parts_of_y!(),
    ") part(oid) WHERE y.oid = t.oid AND y.oid >= 16384)) FROM types t) \
    SELECT y.oid, format_type(y.oid, -1) AS name, y.typbasetype AS base, y.typelem AS element, y.typarray AS array_type, ",
    y_has_code!(),
    " OR y.typtype = 'd' AND NOT EXISTS (SELECT FROM pg_roles r WHERE r.oid = y.typowner AND ",
    is_privileged!(),
    ") AS has_code, ARRAY(",
    parts_of_y!(),
    ") AS parts FROM pg_type y WHERE y.oid = ANY (ARRAY(TABLE types))"
);

/// A row of [`TYPES`]. An OID of 0 means that there is no such type.
struct Described {
    name: String,
    base: u32,
    element: u32,
    array: u32,
    has_code: bool,
    parts: Vec<u32>,
}

struct Types(BTreeMap<u32, Described>);

impl Types {
    fn read(rows: &[Row]) -> Result<Self, Error> {
        let read = |row: &Row| {
            let described = Described {
                name: row.try_get("name")?,
                base: row.try_get("base")?,
                element: row.try_get("element")?,
                array: row.try_get("array_type")?,
                has_code: row.try_get("has_code")?,
                parts: row.try_get("parts")?,
            };
            Ok((row.try_get("oid")?, described))
        };
        rows.iter().map(read).collect::<Result<_, _>>().map(Self)
    }

    /// Whether receiving a value of this type may run code, in the type itself or in any of its parts.
    fn runs_code(&self, oid: u32) -> bool {
        let mut to_visit = vec![oid];
        let mut seen = BTreeSet::new();
        while let Some(oid) = to_visit.pop() {
            let Some(described) = self.0.get(&oid) else { continue };
            if described.has_code {
                return true;
            }
            if seen.insert(oid) {
                to_visit.extend(&described.parts);
            }
        }
        false
    }

    /// A type with the same binary form that runs no code. It strips the domains that can run code, also from the elements of an
    /// array. `None` if such a domain is inside a composite or range type, or inside an array of arrays.
    fn without_code(&self, mut oid: u32) -> Option<u32> {
        let mut is_array = false;
        while self.runs_code(oid) {
            let described = self.0.get(&oid)?;
            if described.base != 0 {
                // A domain has the binary form of its base type.
                oid = described.base;
            } else if described.element != 0 && !is_array {
                oid = described.element;
                is_array = true;
            } else {
                return None;
            }
        }
        if is_array {
            self.0.get(&oid).map(|element| element.array).filter(|array| *array != 0)
        } else {
            Some(oid)
        }
    }
}

impl Session {
    /// How to send a value of each type. `Err` names a type for which there is no way.
    pub(crate) async fn parameter_types(
        &mut self,
        oids: &[u32],
    ) -> Result<Vec<Result<ParameterType, String>>, BackendError> {
        let mut types = Types(BTreeMap::new());
        if oids.iter().any(|oid| *oid >= FIRST_USER_OID) {
            let rows = self.recurring_query(TYPES, &[(&oids, Type::OID_ARRAY)]).await?;
            types = self.finish(Types::read(&rows))?;
        }
        let name = |oid: u32| types.0.get(&oid).map(|found| found.name.clone());
        let how_to_send = |&oid: &u32| match types.without_code(oid) {
            Some(sent_as) if sent_as == oid => Ok(ParameterType { sent_as, cast: None }),
            Some(sent_as) => Ok(ParameterType { sent_as, cast: name(oid) }),
            None => Err(name(oid).unwrap_or_default()),
        };
        Ok(oids.iter().map(how_to_send).collect())
    }
}
