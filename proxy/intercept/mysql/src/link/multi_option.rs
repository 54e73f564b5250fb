//! The server's multi-statement option.
//!
//! The proxy sends multi-statements of its own to save round trips, so it enables the option even for a client that has not. It
//! leaves the option on until the client could notice, for example by sending a multi-statement that the server should reject.

/// Whether the client wants multi-statements, and whether the server's connection allows them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MultiOption {
    Off,
    /// The client has it off, and the proxy has enabled it on the server.
    Borrowed,
    On,
    /// The client has enabled it, but a reset may have disabled it on the server.
    Unconfirmed,
}

impl MultiOption {
    /// The state after the client has chosen, in its handshake or by COM_SET_OPTION.
    pub(crate) fn chosen(is_on: bool) -> Self {
        if is_on { Self::On } else { Self::Off }
    }

    pub(crate) fn is_on_for_client(self) -> bool {
        matches!(self, Self::On | Self::Unconfirmed)
    }

    /// The proxy is about to send a multi-statement. Returns whether it must enable the option first.
    pub(crate) fn needed(&mut self) -> bool {
        let was_off = matches!(self, Self::Off | Self::Unconfirmed);
        *self = if self.is_on_for_client() { Self::On } else { Self::Borrowed };
        was_off
    }

    /// The client is about to notice the option. Returns whether the proxy must disable it first.
    pub(crate) fn given_back(&mut self) -> bool {
        let was_borrowed = *self == Self::Borrowed;
        *self = if was_borrowed { Self::Off } else { *self };
        was_borrowed
    }

    /// The state after COM_RESET_CONNECTION or COM_CHANGE_USER. The proxy gives a borrowed option back before it sends either, so
    /// the server has it off if the client has.
    pub(crate) fn session_reset(&mut self) {
        *self = if self.is_on_for_client() { Self::Unconfirmed } else { Self::Off };
    }
}

#[cfg(test)]
mod tests {
    use super::MultiOption::{Borrowed, Off, On, Unconfirmed};

    #[test]
    fn the_option_is_switched_only_when_the_server_has_it_wrong() {
        for (state, needed, given_back, reset) in [
            (Off, (true, Borrowed), (false, Off), Off),
            (Borrowed, (false, Borrowed), (true, Off), Off),
            (On, (false, On), (false, On), Unconfirmed),
            (Unconfirmed, (true, On), (false, Unconfirmed), Unconfirmed),
        ] {
            let [mut a, mut b, mut c] = [state; 3];
            c.session_reset();
            assert_eq!(((a.needed(), a), (b.given_back(), b), c), (needed, given_back, reset), "{state:?}");
        }
    }
}
