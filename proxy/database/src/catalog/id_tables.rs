//! The tables from which well-known libraries take blocks of ids.
//!
//! Such a library keeps its block in memory. After an undo of the table, it would hand out the same ids again.

pub struct IdTable {
    /// In lower case.
    pub name: &'static str,
    /// Some of its columns. They tell it from an application's table of the same name.
    pub(super) columns: &'static [&'static str],
}

/// Those of Leaf, of Tinyid, and of Flowable and Activiti.
pub const ID_TABLES: [IdTable; 3] = [
    IdTable { name: "leaf_alloc", columns: &["biz_tag", "max_id", "step"] },
    IdTable { name: "tiny_id_info", columns: &["biz_type", "max_id", "step"] },
    IdTable { name: "act_ge_property", columns: &["name_", "value_", "rev_"] },
];
