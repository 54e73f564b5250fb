//! The writes of one local transaction, as `crate::WriteLog` reports them to the coordinator. The reports show whether an
//! application has repeated a write that Atone failed.
//!
//! A write has two ids. That of its *shape*, the statement without its values, lets a retry with new values count as its
//! repetition, which is right after a lock conflict. Its *exact id* covers its values too. If Atone has refused a write, the
//! reason usually depends on the row. So only a statement with the same exact id counts as its repetition.

use atone_protocol::failed_writes::{MAX_WRITES, WriteId};
use atone_sql::shape::Shape;
use foldhash::fast::FixedState;
use std::{
    hash::{BuildHasher, Hash},
    sync::Arc,
};

/// A statement, with one of its two ids.
#[derive(Clone)]
pub(crate) struct Write {
    pub shape: Arc<Shape>,
    pub id: WriteId,
}

/// The exact id of a statement. It is the same in every proxy of a release.
pub(crate) fn exact_id(shape: &Shape, values: impl Hash) -> WriteId {
    FixedState::default().hash_one((shape.id, values)) as WriteId
}

/// The statements of one local transaction. Each list has at most [`MAX_WRITES`] entries, with distinct ids.
#[derive(Default)]
pub(crate) struct LoggedWrites {
    /// The writes and locking reads, by their shapes.
    pub shapes: Vec<Write>,
    /// The same statements as in `shapes`, by their exact ids.
    pub exact: Vec<Write>,
    /// PostgreSQL: the statements that have changed a row or published a message, by their shapes. They are reported as failed if
    /// the server answers the COMMIT with ROLLBACK.
    pub effective: Vec<Write>,
}

fn add_to(list: &mut Vec<Write>, shape: &Arc<Shape>, id: WriteId) {
    if list.len() < MAX_WRITES && list.iter().all(|known| known.id != id) {
        list.push(Write { shape: shape.clone(), id });
    }
}

impl LoggedWrites {
    /// Adds a statement that is about to run. `exact_id` is `None` if its values are not known.
    pub(crate) fn add(&mut self, shape: &Arc<Shape>, exact_id: Option<WriteId>) {
        add_to(&mut self.shapes, shape, shape.id);
        add_to(&mut self.exact, shape, exact_id.unwrap_or(shape.id));
    }

    pub(crate) fn add_effective(&mut self, shape: &Arc<Shape>) {
        add_to(&mut self.effective, shape, shape.id);
    }

    /// Removes a statement that has failed, so that the commit of its local transaction is no repetition of it.
    pub(crate) fn remove(&mut self, shape: &Shape, exact_id: Option<WriteId>) {
        for list in [&mut self.shapes, &mut self.exact, &mut self.effective] {
            list.retain(|write| write.id != shape.id && Some(write.id) != exact_id);
        }
    }

    pub(crate) fn has(&self, shape: &Shape) -> bool {
        self.shapes.iter().any(|known| known.id == shape.id)
    }

    /// The distinct ids of the statements whose shape passes this test. Those of the shapes come first.
    pub(crate) fn ids(&self, is_wanted: impl Fn(&Shape) -> bool) -> Vec<WriteId> {
        // A published message is only in `effective`. A statement whose values are unknown is in `exact` under its shape's id,
        // and must not be listed twice.
        let messages = self.effective.iter().filter(|write| !self.has(&write.shape));
        let with_values = self.exact.iter().filter(|write| write.id != write.shape.id);
        let all = self.shapes.iter().chain(messages).chain(with_values);
        all.filter(|write| is_wanted(&write.shape)).map(|write| write.id).collect()
    }

    pub(crate) fn clear(&mut self) {
        self.shapes.clear();
        self.exact.clear();
        self.effective.clear();
    }
}
