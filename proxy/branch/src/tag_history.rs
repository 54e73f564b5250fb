//! What a session remembers of its tags, to notice a write that has [lost its xid](crate::lost_tags).

use atone_protocol::{Xid, XidPrefix};
use atone_sql::carrier::Carried;

#[derive(Default)]
pub struct TagHistory {
    /// The tag of the last text that has had one. The execution of a prepared statement sends no text.
    pub(crate) latest: Option<Xid>,
    /// The xid prefix of the last trace that a gateway started, and whose transaction was found to be over.
    pub(crate) finished_trace: Option<XidPrefix>,
}

impl TagHistory {
    /// The client has sent a statement's text, to run it or to prepare it.
    pub fn text_arrived(&mut self, carried: &Carried) {
        self.latest = carried.tags.first().and_then(|tag| tag.parse().ok()).or(self.latest);
    }

    /// The xid of the latest text, if that is not the one which the running statement carries.
    pub(crate) fn later_than(&self, carried: Xid) -> Option<Xid> {
        self.latest.filter(|latest| *latest != carried)
    }
}
