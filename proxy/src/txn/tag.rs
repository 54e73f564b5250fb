//! Joins a local transaction to the global transaction that its statements are tagged with.
//!
//! A plain read only records the tag, so it is relayed like any other. The session enters the global transaction at
//! the first statement that may write or lock. The coordinator is not asked: Register refuses a finished xid.

use super::{
    ClientError, Scope,
    control::{ControlError, ControlSession},
};
use atone_protocol::Xid;

/// The xid that all tags of one statement agree on.
pub fn resolve<'a>(tags: impl IntoIterator<Item = &'a String>) -> Result<Option<Xid>, ClientError> {
    let mut found = None;
    for tag in tags {
        let malformed = |error| ClientError::misuse(format!("the statement's xid is malformed: {error}"));
        let xid: Xid = tag.parse().map_err(malformed)?;
        if let Some(other) = found.replace(xid).filter(|other| *other != xid) {
            return Err(ClientError::misuse(format!("the statement carries two xids, {other} and {xid}")));
        }
    }
    Ok(found)
}

/// Applies a statement's tag, or that of an earlier statement of its local transaction. `enters`: the statement
/// may write or lock rows.
pub async fn follow<S: ControlSession>(
    session: &mut S,
    tag: Option<Xid>,
    enters: bool,
) -> Result<(), ControlError<S::End>> {
    let joined = session.binding().joined();
    let Some(xid) = tag.or(joined) else { return Ok(()) };
    session.binding().check_same(xid)?;
    if session.binding().is_bound() {
        return Ok(());
    }
    if enters {
        session.prepare_to_enter().await?;
        session.binding().bind(xid, false, Scope::LocalTransaction);
    } else if joined.is_none() {
        session.check_unwritten().await?;
        session.binding().record_tag(xid);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_must_be_well_formed_and_agree() {
        let (one, two) = (Xid::from_u128(1), Xid::from_u128(2));
        assert_eq!(resolve(&[]), Ok(None));
        assert_eq!(resolve(&[one.to_string(), one.to_string().to_lowercase()]), Ok(Some(one)));
        assert!(resolve(&[one.to_string(), two.to_string()]).is_err());
        assert!(resolve(&[one.to_string(), String::new()]).is_err());
    }
}
