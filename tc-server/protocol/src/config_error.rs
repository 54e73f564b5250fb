//! Keeps the values of a configuration file out of its error messages, since a value may be a URL with a password.

/// A deserializer's message without the string that it quotes. `invalid type: string "mysql://u:p@h", expected a sequence`
/// becomes `invalid type: string, expected a sequence`.
pub fn without_quoted_string(message: &str) -> String {
    // The string may itself have the words that follow it, so their last occurrence counts.
    match message
        .split_once(": string \"")
        .and_then(|(fault, rest)| Some((fault, rest.rsplit_once("\", expected ")?)))
    {
        Some((fault, (_, expected))) => format!("{fault}: string, expected {expected}"),
        None => message.to_owned(),
    }
}
