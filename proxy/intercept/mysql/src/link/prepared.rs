//! The session's prepared statements: their text, parameter types and long data.
//!
//! An execution names its statement only by an id, may omit the types that an earlier one sent, and may have had parameters
//! sent ahead as long data. The proxy keeps all three, because it needs the values to capture a write.
//!
//! A prepared write is refused if the schema or `sql_mode` may have changed, because the server would run its old
//! meaning.
//!
//! Texts that differ only in their xid tag *share* one statement on the server (`super::handles`). The client gets a *handle* for
//! each text, which is a statement id of the proxy. The shared statement has only one set of parameter types and long data. They
//! belong to its *user*, the handle that has used it last.
//!
//! An *epoch* is a counter of possible changes to the settings (`super::session_settings`). The *context* epoch counts those of
//! the default schema and of `sql_mode`.
//!
//! Most methods take the `payload` of a command, and work on the statement that it names. `attributes` says whether commands
//! carry query attributes.
//!
//! *Long data* is a parameter value that the client sends in pieces before the execution, with COM_STMT_SEND_LONG_DATA. A `head`
//! is the start of a command that has not been read in full. In each command that names a statement, bytes 1 to 4 are the
//! statement's id.

use super::{
    command::Command,
    handles::{ColumnSource, Handles, Resolved},
    session_settings::Epochs,
};
use crate::{
    plan::{Plans, Sql},
    settings::Settings,
};
use atone_proxy_branch::tag::Comments;
use atone_proxy_io::memory::Charge;
use atone_proxy_io::wire::mysql::{
    command,
    packet::HEADER,
    params::{self, Param, ParamType},
};
use atone_sql::{carrier::Carried, control::Control};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The long data kept per session. A statement that exceeds it is refused in a global transaction.
const LONG_DATA_LIMIT: usize = 64 << 20;
/// The bytes of a COM_STMT_SEND_LONG_DATA before its data: the command, the statement and the parameter.
const LONG_DATA_HEAD: usize = 7;

/// The most statements that are remembered by name.
const MAX_NAMES: usize = 1000;

/// An id that no statement has.
const NO_STATEMENT: u32 = u32::MAX - 1;

/// The commands that name a statement.
const COMMANDS_WITH_ID: [u8; 6] = [
    command::STMT_EXECUTE,
    command::STMT_BULK_EXECUTE,
    command::STMT_SEND_LONG_DATA,
    command::STMT_RESET,
    command::STMT_FETCH,
    command::STMT_CLOSE,
];

/// What the proxy knows of a session's prepared statements, those of the binary protocol and those of the SQL command PREPARE.
#[derive(Default)]
pub(crate) struct Statements {
    /// The statements by the server's id. A shared one has the tag and the types of its user.
    known: BTreeMap<u32, Prepared>,
    handles: Handles,
    /// The number of bytes of long data that are kept for all statements.
    long_data: usize,
    /// What that long data has taken from the proxy's memory budget.
    long_data_memory: Charge,
    /// The last statement prepared, unless that failed.
    last: Option<u32>,
    /// A statement was prepared whose text was too large to keep. An unknown id may then name that one.
    has_oversized: bool,
    /// Statements prepared with the SQL command PREPARE, by name.
    by_name: BTreeMap<String, NamedStatement>,
    /// The entry of `by_name` that the running EXECUTE names, with the values of its USING variables in place of its parameters.
    /// `None` if those were not read.
    pub with_values: Option<NamedStatement>,
}

/// A statement that the SQL command PREPARE has defined.
#[derive(Clone)]
pub(crate) struct NamedStatement {
    /// The context epoch at which it was prepared.
    pub epoch: u64,
    pub text: Bytes,
}

struct Prepared {
    /// The statement's text, lexed once for all executions.
    sql: Sql,
    /// The same text under the settings of its last execution. They may have been unknown when it was prepared.
    last_executed: Option<Sql>,
    /// The same statement with result columns that the proxy has added, if that has been prepared too.
    extended: Option<Extended>,
    /// The number of parameters.
    params: u16,
    /// The control operation, if the statement is one, such as `SELECT atone_commit(?)`.
    control: Option<Control>,
    /// What the statement's comments carry, such as its tag.
    carried: Carried,
    /// The parameter types of the last execution that has sent any.
    types: Vec<ParamType>,
    /// The server's statement may not have `types`, so the next execution must carry them. The execution that sent them was
    /// refused, or the statement has a new user, or has been prepared again.
    types_unsent: bool,
    /// The handle that has made all executions of this statement, if a single one has. That handle may change its types without a
    /// new prepare, as it could without the proxy.
    typed_by: Option<u32>,
    /// For each parameter, the long data that was sent for the next execution.
    long_values: Vec<Option<Vec<u8>>>,
    /// Some long data was too large to keep.
    too_long: bool,
    /// The epochs at which the statement was prepared. They identify the settings under which the server has read its text.
    reading: Epochs,
}

/// A prepared locking read with added columns (`super::added_columns`).
struct Extended {
    /// The SQL of the added columns.
    columns: String,
    /// The server's id of the statement with those columns.
    id: u32,
}

/// Whether the proxy has replaced the command's id by `NO_STATEMENT`. `Statements::resolve` does that for the close of a handle
/// whose statement has other handles.
pub(super) fn names_no_statement(payload: &[u8]) -> bool {
    params::statement_id(payload) == Some(NO_STATEMENT)
}

/// The index of the parameter that a COM_STMT_SEND_LONG_DATA is for. It follows the command byte and the statement's id.
fn long_data_parameter(payload: &[u8]) -> Option<usize> {
    let index = payload.get(5..LONG_DATA_HEAD)?;
    Some(usize::from(u16::from_le_bytes([index[0], index[1]])))
}

impl Statements {
    /// Records a prepared statement, with the settings epochs that decide its meaning.
    pub(crate) fn prepared(
        &mut self,
        id: u32,
        params: u16,
        sql: Sql,
        control: Option<Control>,
        carried: Carried,
        reading: Epochs,
    ) {
        let prepared = Prepared {
            sql,
            last_executed: None,
            extended: None,
            params,
            control,
            carried,
            types: Vec::new(),
            types_unsent: false,
            typed_by: None,
            long_values: vec![None; usize::from(params)],
            too_long: false,
            reading,
        };
        self.last = Some(id);
        self.known.insert(id, prepared);
    }

    /// The id of the statement that a command names, with these columns added, if that has been prepared.
    pub(super) fn extended(&self, payload: &[u8], columns: &str) -> Option<u32> {
        self.get(payload)?
            .extended
            .as_ref()
            .filter(|extended| extended.columns == columns)
            .map(|extended| extended.id)
    }

    /// Records the id under which the server has prepared the named statement with these added columns.
    pub(super) fn extended_prepared(&mut self, payload: &[u8], columns: &str, id: u32) {
        if let Some(prepared) = self.get_mut(payload) {
            prepared.extended = Some(Extended { columns: columns.to_owned(), id });
        }
    }

    /// Forgets the named statement's version with added columns, and returns its id for the caller to close.
    pub(super) fn take_extended(&mut self, payload: &[u8]) -> Option<u32> {
        Some(self.get_mut(payload)?.extended.take()?.id)
    }

    /// An execution with its parameter types, so that another statement can take it. `None` if they are not known.
    pub(super) fn with_types(&self, payload: &[u8], attributes: bool) -> Option<Vec<u8>> {
        let prepared = self.get(payload)?;
        let count = usize::from(prepared.params);
        if params::has_types(payload, count, attributes) {
            return Some(payload.to_vec());
        }
        params::with_types(payload, count, attributes, &prepared.types)
    }

    /// Builds an execution that has only the `chosen` parameters of this one. See [`params::selection`].
    pub(super) fn selection(&self, payload: &[u8], attributes: bool, chosen: &[usize]) -> Option<Vec<u8>> {
        let prepared = self.get(payload)?;
        let count = usize::from(prepared.params);
        params::selection(payload, count, attributes, prepared.types.clone(), &prepared.long_values, chosen)
    }

    pub(super) fn has_handles(&self) -> bool {
        !self.handles.is_empty()
    }

    /// Whether this id is one of the proxy's.
    pub(crate) fn is_handle(&self, id: u32) -> bool {
        self.handles.get(id).is_some()
    }

    pub(crate) fn has_room_for_handle(&self) -> bool {
        !self.handles.is_full()
    }

    /// The id of the statement that a tagged text can share, and the epochs at which it was prepared. `now` has the current
    /// definitions behind its result columns. The proxy repeats the server's earlier reply to the prepare, so those must be
    /// unchanged.
    pub(crate) fn find_shared(
        &self,
        text: &[u8],
        comments: Comments,
        now: &ColumnSource,
    ) -> Option<(u32, Epochs)> {
        let id = self.handles.find(text, comments, now)?;
        Some((id, self.known.get(&id)?.reading))
    }

    /// Lets later texts share a statement that has just been prepared, with this reply.
    pub(crate) fn share(
        &mut self,
        id: u32,
        text: &[u8],
        reply: Vec<u8>,
        comments: Comments,
        source: ColumnSource,
    ) {
        self.handles.share(id, Bytes::copy_from_slice(text), reply, comments, source);
    }

    /// Gives a shared statement a new handle. Returns the reply to the client's COM_STMT_PREPARE.
    pub(crate) fn add_handle(&mut self, id: u32, comments: Comments) -> Option<Vec<u8>> {
        let (handle, reply) = self.handles.add(id, comments)?;
        let mut reply = reply.to_vec();
        reply.get_mut(HEADER + 1..HEADER + 5)?.copy_from_slice(&handle.to_le_bytes());
        self.last = Some(handle);
        Some(reply)
    }

    /// For an execution or long data that names a handle: the server's id of its statement, and the parameter types that it will
    /// run with. An execution that omits its types keeps the handle's last ones. The list is empty for long data, or if `head`
    /// cannot be decoded.
    fn coming_types(&self, head: &[u8], attributes: bool) -> Option<(u32, Vec<ParamType>)> {
        let handle = params::statement_id(head)?;
        let own = self.handles.get(handle)?;
        let prepared = self.known.get(&own.statement)?;
        let is_user = self.handles.user(own.statement) == Some(handle);
        let mut types = if is_user { prepared.types.clone() } else { own.types.to_vec() };
        if head[0] != command::STMT_EXECUTE
            || params::note_types(head, prepared.params.into(), attributes, &mut types).is_none()
        {
            types.clear();
        }
        types.truncate(prepared.params.into());
        Some((own.statement, types))
    }

    /// The server's id of the shared statement, if that must be prepared again before this command, because other handles have
    /// run it with other types. MySQL would convert a parameter to its earlier type, so that after a number `'02134'` becomes
    /// 2134.
    pub(super) fn outdated_by(&self, head: &[u8], attributes: bool) -> Option<u32> {
        let (id, types) = self.coming_types(head, attributes)?;

        // `is_inherited` says that the server's types may come from another handle. They cannot if this one has made all
        // executions so far.
        let is_inherited = self.known.get(&id)?.typed_by != params::statement_id(head);
        (is_inherited && self.handles.has_seen_other_types(id, &types)).then_some(id)
    }

    /// Records the parameter types with which a shared statement is about to run, and updates `typed_by`. It does nothing unless
    /// the command names a handle.
    pub(super) fn note_handle_types(&mut self, head: &[u8], attributes: bool) {
        let Some((id, types)) = self.coming_types(head, attributes) else { return };

        // A fresh statement has not run with any type yet, so this handle is the first to give it types.
        let is_fresh = !self.handles.has_seen_types(id);
        self.handles.note_types(id, &types);
        if let Some(prepared) = self.known.get_mut(&id) {
            let handle = params::statement_id(head);
            let has_made_all_executions = is_fresh || prepared.typed_by == handle;
            prepared.typed_by = if has_made_all_executions { handle } else { None };
        }
    }

    /// The server has prepared the text of a shared statement again.
    pub(super) fn replace_shared(&mut self, old: u32, new: u32) {
        if let Some(prepared) = self.known.remove(&old) {
            self.known.insert(new, Prepared { types_unsent: true, ..prepared });
        }
        self.handles.replace(old, new);
    }

    /// Makes the handle that a command names the user of its statement, and returns the id to send to the server. `None` if the
    /// command names no handle.
    ///
    /// The id is `NO_STATEMENT` if the command must not reach the statement: a close while other handles remain, or a fetch from
    /// a cursor that is gone.
    pub(super) fn resolve(&mut self, head: &[u8], is_mariadb: bool) -> Option<Resolved> {
        let named = params::statement_id(head).filter(|_| COMMANDS_WITH_ID.contains(&head[0]))?;

        // On MariaDB the id -1 means the last prepared statement.
        let handle = if named == u32::MAX && is_mariadb { self.last? } else { named };
        let id = self.handles.get(handle)?.statement;
        let user = self.handles.user(id)?;
        let to_statement = Resolved { id, needs_reset: None };
        let to_no_statement = Resolved { id: NO_STATEMENT, needs_reset: None };

        // A close reaches the statement only if this is its last open handle. Any other command of the current user goes to the
        // statement as it is.
        match head[0] {
            command::STMT_CLOSE => {
                let was_last_handle = self.handles.remove(handle);
                return Some(if was_last_handle { to_statement } else { to_no_statement });
            }
            _ if user == handle => return Some(to_statement),
            // Another handle has used the statement since, which has closed this handle's cursor.
            command::STMT_FETCH => return Some(to_no_statement),
            _ => {}
        }

        self.hand_over(id, user, handle, head[0])
    }

    /// Makes `handle` the user of the shared statement `id` in place of `user`, before a command with this `code`. It drops the
    /// long data of the last user, and swaps the parameter types and the tag.
    fn hand_over(&mut self, id: u32, user: u32, handle: u32, code: u8) -> Option<Resolved> {
        // The methods below find a statement by the start of a command that names it.
        let statement = [&[code][..], &id.to_le_bytes()].concat();
        let needs_reset = self.sent_ahead(&statement).then_some(id);
        if needs_reset.is_some() {
            // The last user cannot be executed without its long data, so its handle becomes invalid.
            self.handles.remove(user);
            self.forget_long_data(&statement);
        }
        let prepared = self.known.get_mut(&id)?;
        if let Some(user) = self.handles.get_mut(user) {
            user.types = std::mem::take(&mut prepared.types).into();
        }
        let own = self.handles.get_mut(handle)?;
        prepared.types = std::mem::take(&mut own.types).into();
        prepared.types_unsent = true;
        prepared.carried = own.comments.carried();
        self.handles.set_user(id, handle);
        Some(Resolved { id, needs_reset })
    }

    /// The client has prepared a statement whose text is too large to keep.
    pub(crate) fn prepared_oversized(&mut self) {
        self.has_oversized = true;
    }

    pub(crate) fn has_oversized(&self) -> bool {
        self.has_oversized
    }

    /// The SQL command PREPARE has defined this name, with the context epoch and text if they are known.
    pub(crate) fn name_defined(&mut self, name: String, statement: Option<NamedStatement>) {
        match statement.filter(|_| self.by_name.len() < MAX_NAMES) {
            Some(statement) => self.by_name.insert(name, statement),
            None => self.by_name.remove(&name),
        };
    }

    /// A statement may have redefined any name.
    pub(crate) fn forget_names(&mut self) {
        self.by_name.clear();
    }

    /// The statement that the SQL command PREPARE has defined under this name, if it is known.
    pub(crate) fn named(&self, name: &str) -> Option<&NamedStatement> {
        self.by_name.get(name)
    }

    fn get(&self, payload: &[u8]) -> Option<&Prepared> {
        self.known.get(&params::statement_id(payload)?)
    }

    fn get_mut(&mut self, payload: &[u8]) -> Option<&mut Prepared> {
        self.known.get_mut(&params::statement_id(payload)?)
    }

    /// What the text of an executed statement carries.
    pub(crate) fn carried(&self, payload: &[u8]) -> Carried {
        self.get(payload).map(|prepared| prepared.carried.clone()).unwrap_or_default()
    }

    /// For each parameter of an execution, whether it was sent as long data.
    pub(crate) fn long_parameters(&self, payload: &[u8]) -> Option<Vec<bool>> {
        Some(self.get(payload)?.long_values.iter().map(Option::is_some).collect())
    }

    /// The proxy has refused a COM_STMT_PREPARE, so MariaDB's id -1 must name no statement. The server has not seen the failure,
    /// and would take its previous one.
    pub(crate) fn refused(&mut self) {
        self.last = Some(NO_STATEMENT);
    }

    /// Resolves the id -1, which on MariaDB means the last prepared statement.
    pub(crate) fn numbered(&self, command: Command) -> Command {
        match (params::statement_id(&command.payload), self.last) {
            (Some(u32::MAX), Some(last)) if COMMANDS_WITH_ID.contains(&command.code()) => {
                let payload = [&command.payload[..1], &last.to_le_bytes(), &command.payload[5..]].concat();
                Command::new(payload)
            }
            _ => command,
        }
    }

    /// Updates this record for a command that goes to the server. After a COM_STMT_PREPARE there is no last statement until
    /// `prepared` records its success.
    pub(crate) fn note(&mut self, payload: &[u8]) {
        match payload.first() {
            Some(&command::STMT_PREPARE) => self.last = None,
            Some(&command::STMT_CLOSE) => {
                if self.last == params::statement_id(payload) {
                    self.last = None;
                }
                if let Some(gone) = params::statement_id(payload).and_then(|id| self.known.remove(&id)) {
                    self.long_data -= gone.long_values.iter().flatten().map(Vec::len).sum::<usize>();
                    self.long_data_memory.lower_to(self.long_data);
                }
            }
            Some(&command::STMT_RESET) => self.forget_long_data(payload),
            Some(&command::STMT_SEND_LONG_DATA) => self.keep_long_data(payload),
            _ => {}
        }
    }

    /// Records long data that was too large to keep. The parameter still counts as sent ahead.
    pub(crate) fn too_long(&mut self, payload: &[u8]) {
        let id = params::statement_id(payload);
        let id = if id == Some(u32::MAX) { self.last } else { id };
        if let Some(prepared) = id.and_then(|id| self.known.get_mut(&id)) {
            prepared.too_long = true;
            if let Some(slot) =
                long_data_parameter(payload).and_then(|index| prepared.long_values.get_mut(index))
            {
                slot.get_or_insert_default();
            }
        }
    }

    /// Keeps the data of a COM_STMT_SEND_LONG_DATA, if it is within the limit and the memory budget.
    fn keep_long_data(&mut self, payload: &[u8]) {
        let total = self.long_data + payload.len().saturating_sub(LONG_DATA_HEAD);
        let has_room = total <= LONG_DATA_LIMIT && self.long_data_memory.raise_to(total).is_ok();
        let Some(prepared) = self.get_mut(payload) else {
            return;
        };
        let Some(index) = long_data_parameter(payload) else { return };
        let Some(slot) = prepared.long_values.get_mut(index) else { return };
        let data = &payload[LONG_DATA_HEAD..];
        let kept = slot.get_or_insert_default();
        if !has_room {
            prepared.too_long = true;
        } else {
            kept.extend_from_slice(data);
            self.long_data += data.len();
        }
    }

    /// The server discards long data after an execution or a reset.
    pub(crate) fn forget_long_data(&mut self, payload: &[u8]) {
        let Some(prepared) = self.get_mut(payload) else {
            return;
        };
        prepared.too_long = false;
        self.long_data -=
            prepared.long_values.iter_mut().filter_map(Option::take).map(|d| d.len()).sum::<usize>();
        self.long_data_memory.lower_to(self.long_data);
    }

    /// Whether the next execution has long data. Such an execution cannot be repeated.
    pub(crate) fn sent_ahead(&self, payload: &[u8]) -> bool {
        self.get(payload).is_some_and(|p| p.too_long || p.long_values.iter().any(Option::is_some))
    }

    pub(crate) fn sql(&self, payload: &[u8]) -> Option<&Sql> {
        self.get(payload).map(|prepared| &prepared.sql)
    }

    /// The statement that a command names, lexed and planned under these settings. The result is kept for the next execution.
    pub(super) fn sql_under(&mut self, payload: &[u8], plans: &Plans, settings: &Settings) -> Option<Sql> {
        let Prepared { sql, last_executed, .. } = self.get_mut(payload)?;
        last_executed.take_if(|last| !last.is_under(settings));
        Some(last_executed.get_or_insert_with(|| plans.under(sql, settings)).clone())
    }

    pub(crate) fn control(&self, payload: &[u8]) -> Option<Control> {
        self.get(payload)?.control.clone()
    }

    /// The epochs at which the statement that a command names was prepared.
    pub(crate) fn reading(&self, payload: &[u8]) -> Option<Epochs> {
        self.get(payload).map(|p| p.reading)
    }

    /// Records the parameter types of a relayed execution. Later ones may omit them.
    pub(crate) fn note_types(&mut self, payload: &[u8], attributes: bool) {
        let Some(prepared) = self.get_mut(payload) else {
            return;
        };
        if params::note_types(payload, usize::from(prepared.params), attributes, &mut prepared.types)
            .is_none()
        {
            prepared.types.clear();
        }
    }

    /// Records whether an execution reached the server. If not, the next one must carry its types.
    pub(crate) fn executed(&mut self, payload: &[u8], sent: bool) {
        if let Some(prepared) = self.get_mut(payload) {
            prepared.types_unsent = !sent;
        }
    }

    /// The execution with the types added, if the server has not seen them.
    pub(crate) fn with_unseen_types(&self, payload: &[u8], attributes: bool) -> Option<Vec<u8>> {
        let prepared = self.get(payload).filter(|prepared| prepared.types_unsent)?;
        params::with_types(payload, usize::from(prepared.params), attributes, &prepared.types)
    }

    /// An execution was too large to inspect, so any types may have changed.
    pub(super) fn forget_types(&mut self) {
        self.known.values_mut().for_each(|p| p.types.clear());
    }

    /// The single executions that MariaDB's COM_STMT_BULK_EXECUTE stands for, one for each row of parameters. `None`: it cannot
    /// be split.
    pub(crate) fn bulk_rows(&mut self, payload: &[u8]) -> Option<Vec<Vec<u8>>> {
        if self.sent_ahead(payload) {
            return None;
        }
        let prepared = self.get_mut(payload)?;
        params::bulk_rows(payload, usize::from(prepared.params), &mut prepared.types)
    }

    /// Decodes an execution's parameters, and remembers their types. `None`: they cannot be decoded.
    pub(crate) fn params(&mut self, payload: &[u8], attributes: bool) -> Option<Vec<Param>> {
        let prepared = self.get_mut(payload)?;
        if prepared.too_long {
            return None;
        }
        let count = usize::from(prepared.params);
        params::execute(payload, count, attributes, &mut prepared.types, &prepared.long_values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(code: u8, id: u32, rest: &[u8]) -> Vec<u8> {
        [&[code][..], &id.to_le_bytes(), rest].concat()
    }

    #[test]
    fn long_data_lasts_for_one_execution_and_close_frees_it() {
        let mut statements = Statements::default();
        let sql = crate::plan::Plans::new(Default::default()).read("SELECT ?".into(), None);
        statements.prepared(7, 1, sql, None, Carried::default(), Epochs::default());
        let execute = command(command::STMT_EXECUTE, 7, b"");
        let data = command(command::STMT_SEND_LONG_DATA, 7, b"\0\0abc");
        statements.note(&data);
        assert!(statements.sent_ahead(&execute));
        statements.forget_long_data(&execute);
        assert!(!statements.sent_ahead(&execute));
        statements.note(&data);
        statements.note(&command(command::STMT_CLOSE, 7, b""));
        assert_eq!((statements.long_data, statements.sql(&execute).is_some()), (0, false));
    }
}
