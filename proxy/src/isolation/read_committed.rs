//! The `read_committed` setting, and the limits of checked reads.
//!
//! An undo mark is a position in the sequence of undos that the proxy's view has seen. Given a mark from before a read, the view
//! can tell whether rows of its tables were undone since. Each dialect buffers the result until then.

/// The largest result that is buffered until its check.
pub const BUFFER_LIMIT: usize = 64 << 20;
/// The maximum number of attempts for a read that sees undone rows.
pub const MAX_READS: usize = 5;

/// Parses the setting. Returns true for `read_committed`.
pub fn read(name: &str, text: Option<&str>) -> Result<bool, String> {
    let text = text.map(str::trim).unwrap_or_default();
    match text.to_ascii_lowercase().as_str() {
        "" | "read_uncommitted" => Ok(false),
        "read_committed" => Ok(true),
        _ => {
            Err(format!("{name} is '{text}'; set it to 'read_committed' or 'read_uncommitted', the default"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::read;

    #[test]
    fn there_are_two_levels() {
        for text in [None, Some(""), Some(" "), Some("read_uncommitted"), Some("READ_UNCOMMITTED")] {
            assert_eq!(read("x", text), Ok(false), "{text:?}");
        }
        assert_eq!(read("x", Some(" Read_Committed ")), Ok(true));
        for text in ["read committed", "serializable", "1", "on"] {
            let why = read("x", Some(text)).unwrap_err();
            assert!(why.contains(text) && why.contains("'read_committed' or 'read_uncommitted'"), "{why}");
        }
    }
}
