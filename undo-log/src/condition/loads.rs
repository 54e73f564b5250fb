//! Which tables a statement *loads*, and what identifies the loaded rows.
//!
//! A statement loads a table's rows if it names them by a unique key, or if each column of the primary key is returned, copied or
//! fixed by a condition. Columns that the statement equates count as one. A table is loaded unless its values can be followed, and
//! show that it is only searched.

use super::{
    Conditions, Form, Naming, Restriction, TableUse,
    flow::{Flow, Output},
};
use crate::{
    outline::Conjunct,
    table::{Key, Table},
};
use std::collections::{BTreeMap, BTreeSet};

/// What the analysis needs to know of a table.
#[derive(Debug, Clone, Copy)]
pub struct TableDefinition<'a> {
    /// Its columns and keys.
    pub table: &'a Table,
    /// The collation of each column under which different strings may be equal, by the column's name.
    pub collations: &'a BTreeMap<String, String>,
}

impl TableDefinition<'_> {
    pub(super) fn collation(&self, column: usize) -> Option<&String> {
        self.collations.get(&self.table.columns[column].name)
    }
}

/// Some rows of one table that a statement loads. The default is any row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Load {
    /// The conditions that they meet, with the constants of equal columns.
    pub restriction: Restriction,
    /// How the statement names them.
    pub naming: Naming,
    /// The columns of the row key whose values can be found in the result.
    pub returned: Vec<ReturnedColumn>,
}

/// Where a result has the values of one column of a row key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReturnedColumn {
    /// The index into [`Table::columns`].
    pub column: usize,
    /// Each of these places has all of them. The best comes first.
    pub places: Vec<(Form, Place)>,
}

/// A column of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// Any that the server describes as this column of this table.
    Described {
        /// The index into [`Conditions::uses`].
        table: usize,
        /// The index into that table's [`Table::columns`].
        column: usize,
    },
    /// The one with this index.
    At {
        /// The index, counted from 0.
        position: usize,
        /// The number of columns that the result must have.
        width: usize,
    },
}

/// All that a statement does with the values of one table column.
#[derive(Default)]
struct Destinations<'a> {
    /// The conjuncts that fix it, each with the form of the column that they name.
    constants: Vec<(&'a Conjunct, Naming, Form)>,
    /// The outputs that have it, each with its place if that is known.
    outputs: BTreeSet<(Form, Option<Place>)>,
}

impl<'a> Destinations<'a> {
    fn of(flow: &Flow<'a>, start: usize) -> Self {
        let mut found = Self::default();
        let mut seen = BTreeSet::new();
        let mut open = vec![(start, Form::Same)];
        while let Some((index, form)) = open.pop() {
            if !seen.insert((index, form)) {
                continue;
            }
            let node = &flow.nodes[index];
            found
                .constants
                .extend(node.constants.iter().map(|(conjunct, naming)| (*conjunct, *naming, form)));
            let place = |output| match (output, &node.stored[..]) {
                (Output::Described, [Some((table, column))]) => {
                    Some(Place::Described { table: *table, column: *column })
                }
                (Output::At { position, width }, _) => Some(Place::At { position, width }),
                (Output::Described | Output::Elsewhere, _) => None,
            };
            found.outputs.extend(node.output.map(|output| (form, place(output))));
            open.extend(node.edges.iter().map(|(next, step)| (*next, form.then(*step))));
        }
        found
    }

    fn naming(&self) -> Option<Naming> {
        // Several keys may give one computed value.
        let naming =
            |(_, naming, form): &(_, Naming, Form)| if *form <= Form::Equal { *naming } else { Naming::Rows };
        self.constants.iter().map(naming).max()
    }
}

impl Conditions {
    /// The loads of each of [`Self::uses`]. `tables` has the definition of each that is a table.
    ///
    /// A table without a load is only searched. One in a common table expression has a load for each reference to that.
    pub fn loads(&self, tables: &[Option<TableDefinition<'_>>]) -> Vec<Vec<Load>> {
        let flow = Flow::of(self, tables);
        let loads_of = |(index, place): (usize, TableUse<'_>)| {
            let Some(TableDefinition { table, .. }) = tables[index] else { return Vec::new() };
            let instances =
                flow.iter().flat_map(|flow| flow.instances.iter().map(move |instance| (flow, instance)));
            let mut own = instances.filter(|(_, (of, _))| *of == index).peekable();
            if own.peek().is_none() && (flow.is_none() || !place.is_common_table()) {
                return vec![Load { restriction: place.lasting_restriction(table), ..Load::default() }];
            }
            own.filter_map(|(flow, (_, first))| place.load(flow, table, *first)).collect()
        };
        self.uses().enumerate().map(loads_of).collect()
    }
}

impl TableUse<'_> {
    fn is_common_table(&self) -> bool {
        self.conditions.outline.common_table(&self.name().span()).is_some()
    }

    /// `first` is the node of the table's first column.
    fn load(&self, flow: &Flow<'_>, table: &Table, first: usize) -> Option<Load> {
        let parts = table.unique_keys().flat_map(|key| &key.parts);
        let columns =
            BTreeMap::from_iter(parts.map(|part| (part.column, Destinations::of(flow, first + part.column))));
        let naming_by = |key: &Key| key.parts.iter().map(|part| columns[&part.column].naming()).min()?;
        let naming =
            table.unique_keys().filter_map(naming_by).max().unwrap_or_default().max(self.naming(table));
        let key =
            || table.key.parts.iter().filter_map(|part| Some((part.column, columns.get(&part.column)?)));
        let has_key =
            !table.is_keyless() && key().all(|(_, one)| one.naming().is_some() || !one.outputs.is_empty());
        if naming == Naming::Search && !has_key {
            return None;
        }

        // Collect the evidence that can rule rows out.
        let mut restriction = self.lasting_restriction(table);
        let own = self.conjuncts();
        for (column, destinations) in &columns {
            let is_new = |conjunct: &Conjunct| {
                restriction.filter.is_none() || !own.iter().any(|one| std::ptr::eq(*one, conjunct))
            };
            let usable = destinations
                .constants
                .iter()
                .filter(|(conjunct, _, form)| *form <= Form::Equal && is_new(conjunct));
            for (conjunct, ..) in Vec::from_iter(usable) {
                self.conditions.restrict_like(&mut restriction, conjunct, table, *column);
            }
        }
        let returned = key().filter(|_| !table.is_keyless()).map(|(column, destinations)| {
            let known = destinations.outputs.iter().filter(|(form, _)| *form != Form::Computed);
            ReturnedColumn {
                column,
                places: known.filter_map(|(form, place)| Some((*form, (*place)?))).collect(),
            }
        });
        Some(Load { restriction, naming, returned: returned.filter(|one| !one.places.is_empty()).collect() })
    }
}

#[cfg(test)]
mod tests;
