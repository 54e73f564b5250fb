//! Relays authentication packets until the server accepts or rejects the client. If only one of the two
//! connections is secure, a full password is re-encoded in between (`wire::mysql::auth`).
//!
//! The server sees the proxy's address and connection, which *mask* the client's. An account such as `'app'@'10.0.0.%'`, or one
//! with `REQUIRE SSL`, could then admit any client of the proxy. So the proxy applies the account's rules to the client itself.
//! It does so before the exchange if all accounts with this user name admit the client, or none does. Otherwise it checks after
//! the server's OK, when the account is known.
//!
//! For a MariaDB client on TLS, the proxy also adds to that OK a proof of its own certificate, made from the account's password
//! hash.
//!
//! The two connections are the *legs*. `Method` follows the authentication plugin, and chooses an action for each packet:
//!
//! * `Pass` forwards it unchanged. `Refuse` ends the exchange, because forwarding would expose a password.
//! * If only the database's leg is secure, the client encrypts its password. `GiveKey` sends it the proxy's public key, and
//!   `Decrypt` forwards the decrypted password.
//! * If only the client's leg is secure, the client sends its password in clear text. `AskKey` requests the database's public
//!   key, and `Encrypt` sends the password encrypted with it.

use super::access::{AccountCheck, Precheck, current_user};
use crate::{
    error::{self, malformed},
    shared::Frontend,
};
use atone_proxy_branch::ClientError;
use atone_proxy_database::Login;
use atone_proxy_io::{
    net::{Packets, password_key::encrypt, route::Origin},
    wire::mysql::{
        auth::{FAST_SUCCESS, FromClient, FromDatabase, Legs, Method, mixed, with_info},
        command, packet,
        reply::OkPacket,
    },
};
use bytes::Bytes;
use std::io;

/// The size limit for a handshake packet.
pub(crate) const HANDSHAKE_LIMIT: usize = 1 << 20;

/// One authentication exchange, at connect or for COM_CHANGE_USER.
pub(crate) struct AuthExchange<'a> {
    pub frontend: &'a Frontend,
    /// Where the client's connection comes from.
    pub origin: Origin,
    pub client: &'a mut Packets,
    /// The next sequence id towards the client.
    pub to_client: u8,
    pub database: &'a mut Packets,
    /// The sequence id that follows the request towards the server.
    pub to_database: u8,
    /// The capabilities that client and server agreed on.
    pub capabilities: u32,
    /// The state of the authentication plugin's exchange. It says what to do with each packet.
    pub method: &'a mut Method,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthOutcome {
    /// The server sent OK with these status flags.
    Accepted(u16),
    /// The server rejected the client, which has received the error. The server decides whether to
    /// disconnect.
    Refused,
    /// The proxy refused, so the server connection is unusable.
    Failed,
}

/// How the relayed part ended. The client has not been told yet.
enum Ending {
    Ok(Bytes),
    Error(Bytes),
    Failure(ClientError),
}

/// Which of the two connections are secure. The server counts a Unix socket as secure. `cleartext` says whether a password that
/// has arrived under TLS may go on to the server in clear text.
pub(crate) fn legs(frontend: &Frontend, client: &Packets, database: &Packets) -> Legs {
    match (client.is_tls(), database.is_tls() || database.is_socket()) {
        (false, true) => Legs::PlaintextClient,
        (true, false) => Legs::PlaintextDatabase { cleartext: frontend.route.may_expose_password() },
        _ => Legs::Alike,
    }
}

impl AuthExchange<'_> {
    /// Sends the frames in `request`, which is the handshake response or a COM_CHANGE_USER, and runs until the server or the
    /// proxy ends the exchange. `user` starts with the zero-terminated user name.
    pub(crate) async fn run(mut self, request: &[u8], user: &[u8]) -> io::Result<AuthOutcome> {
        let frontend = self.frontend;
        let check = AccountCheck {
            mysql: &frontend.mysql,
            resource: frontend.resource.backend.name(),
            masking: frontend.route.masking(self.origin, self.client, self.database),
            user: user.split(|byte| *byte == 0).next().unwrap_or_default(),
        };
        let must_check_account = check.masking.any();
        let needs_certificate_proof = self.client.is_tls() && frontend.mysql.is_mariadb();

        // Look at the accounts with this user name. That settles the check if all of them admit the client, or none does. A
        // `Login` has an account's password hash, which the proof needs. If the accounts are read only for the proof, a refusal
        // is ignored, and the server decides.
        let precheck = if must_check_account || needs_certificate_proof {
            check.before().await
        } else {
            Precheck::Undecided
        };
        let admitted_logins = match precheck {
            Precheck::Admit(logins) => Some(logins),
            Precheck::Refuse(error) if must_check_account => return self.fail(&error).await,
            Precheck::Refuse(_) | Precheck::Undecided => None,
        };
        let checks_later = must_check_account && admitted_logins.is_none();

        // Relay the exchange.
        self.database.write(request).await?;
        let ok = match self.relay(checks_later).await? {
            Ending::Ok(ok) => ok,
            Ending::Error(error) => return self.send_to_client(&error).await.map(|()| AuthOutcome::Refused),
            Ending::Failure(error) => return self.fail(&error).await,
        };

        // Ask the server which account it has chosen, if the check or the proof depends on that.
        let mut logins = admitted_logins.unwrap_or_default();
        let is_hash_unknown =
            logins.is_empty() || logins.iter().any(|login| login.password_hash != logins[0].password_hash);
        if checks_later || (needs_certificate_proof && is_hash_unknown) {
            match check.after(&current_user(self.database, self.capabilities).await?).await {
                Ok(login) => logins = vec![login],
                Err(error) if checks_later => {
                    self.database.send(&[command::QUIT], 0).await?;
                    return self.fail(&error).await;
                }
                // The account is unknown, so no password hash is assumed for it.
                Err(_) => logins.clear(),
            }
        }

        // Give the client the server's OK, with any proof as its info text.
        let parsed = OkPacket::read(&ok).ok_or_else(|| malformed("a short OK packet"))?;
        let ok = if needs_certificate_proof
            && let Some(login) = logins.first()
            && let Some(proof) = self.certificate_proof(login)
        {
            with_info(&ok, parsed.status_at, &proof)
        } else {
            ok.to_vec()
        };
        self.send_to_client(&ok).await?;
        Ok(AuthOutcome::Accepted(parsed.status))
    }

    /// MariaDB's proof that the proxy's certificate belongs to a server that knows the account's password hash.
    fn certificate_proof(&self, login: &Login) -> Option<Vec<u8>> {
        let certificate = self.frontend.route.client_tls.as_ref()?.certificate();
        self.method.certificate_proof(&login.password_hash, &certificate)
    }

    /// Relays packets in both directions until the server sends OK or an error.
    ///
    /// With `in_turns`, the client gets one packet through for each request of the server. Otherwise it could send a command
    /// ahead, which the server would run before the proxy has checked the account.
    async fn relay(&mut self, in_turns: bool) -> io::Result<Ending> {
        let legs = legs(self.frontend, self.client, self.database);
        let mut clients_turn = false;
        loop {
            // Pass on the client's packets.
            while (clients_turn || !in_turns) && has_whole_frame(self.client.arrived()) {
                let packet = self.client.packet(HANDSHAKE_LIMIT).await?;
                self.to_client = packet.sequence.wrapping_add(1);
                let action = self.method.on_client(&packet.payload, legs);

                // The proxy itself answers a request for the public key, so the client goes on at once.
                clients_turn = action == FromClient::GiveKey;
                if let Some(failure) = self.on_client(&packet.payload, action).await? {
                    return Ok(Ending::Failure(failure));
                }
            }
            if self.client.arrived().len().max(self.database.arrived().len()) > HANDSHAKE_LIMIT {
                return Err(malformed("authentication packet exceeds 1 MiB"));
            }
            tokio::select! {
                more = self.client.fill() => if !more? { return Err(io::ErrorKind::UnexpectedEof.into()) },
                more = self.database.fill() => if !more? { return Err(io::ErrorKind::UnexpectedEof.into()) },
            }

            // Pass on the server's packets. The first byte of OK is 0x00, and that of an error is 0xff.
            while has_whole_frame(self.database.arrived()) {
                let packet = self.database.packet(HANDSHAKE_LIMIT).await?;
                self.to_database = packet.sequence.wrapping_add(1);
                match (self.method.on_database(&packet.payload, legs), packet.payload.first()) {
                    (FromDatabase::Pass, Some(0x00)) => return Ok(Ending::Ok(packet.payload)),
                    (FromDatabase::Pass, Some(0xff)) => return Ok(Ending::Error(packet.payload)),
                    (FromDatabase::Pass, _) => {
                        // `FAST_SUCCESS` expects no answer, because the server's OK follows.
                        clients_turn = *packet.payload != FAST_SUCCESS;
                        self.send_to_client(&packet.payload).await?;
                    }
                    (FromDatabase::Encrypt(password), _) => {
                        // The packet has the server's public key after its first byte. `mixed` XORs the password with the nonce.
                        let hidden = encrypt(&packet.payload[1..], &mixed(&password, self.method.nonce()));
                        let hidden =
                            hidden.ok_or_else(|| malformed("the database's public key cannot be read"))?;
                        self.send_to_database(&hidden).await?;
                    }
                    (FromDatabase::Refuse, _) => {
                        return Ok(Ending::Failure(error::cleartext_password_refused()));
                    }
                }
            }
        }
    }

    /// Carries out `action` for a packet of the client. Returns the error if the proxy refuses the client.
    async fn on_client(&mut self, packet: &[u8], action: FromClient) -> io::Result<Option<ClientError>> {
        match action {
            FromClient::Pass => self.send_to_database(packet).await?,
            FromClient::GiveKey => {
                // The byte 1 marks a packet with further authentication data.
                let mut result = vec![1];
                result.extend(self.frontend.password_key.pem()?.as_bytes());
                self.send_to_client(&result).await?;
            }
            // The client has XORed its password with the nonce before it encrypted it. `mixed` reverses that.
            FromClient::Decrypt => match self.frontend.password_key.decrypt(packet)? {
                Some(hidden) => {
                    let password = mixed(&hidden, self.method.nonce());
                    self.send_to_database(&password).await?;
                }
                None => return Ok(Some(error::wrong_public_key())),
            },
            // `word` is the byte that requests the database's public key.
            FromClient::AskKey(word) => self.send_to_database(&[word]).await?,
            FromClient::Refuse => return Ok(Some(error::cleartext_password_refused())),
        }
        Ok(None)
    }

    async fn send_to_client(&mut self, payload: &[u8]) -> io::Result<()> {
        self.client.send(payload, self.to_client).await?;
        self.to_client = self.to_client.wrapping_add(1);
        Ok(())
    }

    async fn send_to_database(&mut self, payload: &[u8]) -> io::Result<()> {
        self.database.send(payload, self.to_database).await?;
        self.to_database = self.to_database.wrapping_add(1);
        Ok(())
    }

    async fn fail(&mut self, failure: &ClientError) -> io::Result<AuthOutcome> {
        self.send_to_client(&error::payload(failure)).await?;
        Ok(AuthOutcome::Failed)
    }
}

/// Whether a complete frame is buffered.
fn has_whole_frame(bytes: &[u8]) -> bool {
    packet::header(bytes).is_some_and(|(length, _)| bytes.len() >= packet::HEADER + length)
}
