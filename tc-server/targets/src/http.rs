//! Calls a target with HTTP POST, over a pool of connections. Redirects are not followed.
//!
//! A *target* is a service that the coordinator's configuration names. The coordinator calls it to deliver an application's
//! message, to confirm or cancel a TCC (try, confirm, cancel) branch, or to run or compensate a step of a saga. A `Call` is one
//! attempt at that. The header `atone-barrier` has a token that is the same in each attempt, so that the service can ignore a
//! duplicate.

use super::{Call, Failure, Receipt, Transport, settings};
use crate::config::TargetConfig;
use atone_protocol::targets::{FailureKind, Headers};
use atone_protocol::wall_clock::wall_ms;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::BoxFuture;
use hmac::{Hmac, Mac};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::header::RETRY_AFTER;
use hyper::{HeaderMap, Request, StatusCode, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sha2::Sha256;
use std::error::Error;
use std::time::{Duration, SystemTime};
use tower::ServiceExt;

/// The longest response that is read. After a longer one, the connection is closed.
const MAX_RESPONSE: usize = 16 << 10;
/// How long the body of a response may take. The status alone decides.
const BODY_TIMEOUT: Duration = Duration::from_millis(250);
/// Below the keep-alive time of common servers (gunicorn: 2 s), so that no call meets a closing connection.
const KEEP_ALIVE: Duration = Duration::from_millis(1500);
/// The ASCII characters that are escaped in the header `atone-key`, which has a message's key.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
/// `excerpt` masks only those words of a header's value that have at least this many bytes.
const MIN_SECRET: usize = 6;

pub(super) struct Http {
    /// Opens a connection without a request, for `probe`.
    connector: HttpsConnector<HttpConnector>,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    url: Uri,
    /// The user and password in the URL, if it has any.
    account: Option<Account>,
    /// Signs each call, if the target has a secret.
    signer: Option<Hmac<Sha256>>,
}

/// The credentials for Basic authentication.
struct Account {
    password: String,
    /// `user:password` in Base64, as the header `Authorization` has it.
    token: String,
}

impl Account {
    fn of(url: &Uri) -> Option<Self> {
        let (account, _host) = url.authority()?.as_str().rsplit_once('@')?;
        let (user, password) = account.split_once(':').unwrap_or((account, ""));
        Some(Self {
            password: password.to_owned(),
            token: BASE64_STANDARD.encode(format!("{user}:{password}")),
        })
    }
}

impl Http {
    pub(super) fn new(config: &TargetConfig, secret: Option<String>) -> Result<Self, String> {
        let is_base = |url: &Uri| url.host().is_some() && url.query().is_none() && !config.url.contains('#');
        let url = config.url.parse().ok().filter(is_base);
        let url =
            url.ok_or("url: expected a URL without a query, such as \"http://127.0.0.1:9000/payments\"")?;
        let account = Account::of(&url);
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);

        // The TLS connector passes `https` URLs on to this one, which would otherwise reject them.
        tcp.enforce_http(false);
        let connector = HttpsConnector::from((tcp, settings::tls(config)?));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(KEEP_ALIVE)
            .build(connector.clone());
        let signer = secret.map(|secret| Hmac::new_from_slice(secret.as_bytes())).transpose();
        Ok(Self {
            connector,
            client,
            url,
            account,
            signer: signer.map_err(|error| format!("the secret: {error}"))?,
        })
    }

    /// Builds the request for a call. Of two headers with one name, the first stays.
    fn request(&self, call: &Call) -> hyper::http::Result<Request<Full<Bytes>>> {
        let mut request = match call.path.trim_start_matches('/') {
            "" => Request::post(&self.url),
            path => Request::post(format!("{}/{path}", self.url.to_string().trim_end_matches('/'))),
        };
        request = request.header("atone-barrier", &call.token).header("content-length", call.body().len());
        if !call.key.is_empty() {
            request = request.header("atone-key", utf8_percent_encode(&call.key, ESCAPED).to_string());
        }

        // The signature is the HMAC-SHA-256 of `time.token.path.body`, with the time in Unix seconds.
        if let Some(mut signer) = self.signer.clone() {
            let now = wall_ms() / 1000;
            signer.update(format!("{now}.{}.{}.", call.token, call.path).as_bytes());
            signer.update(call.body());
            request =
                request.header("atone-signature", format!("t={now},v1={:x}", signer.finalize().into_bytes()));
        }
        let basic = self.account.as_ref().map(|account| format!("Basic {}", account.token));
        let basic = basic.as_deref().map(|basic| ("authorization", basic));
        let defaults = [
            ("content-type", call.content_type()),
            ("accept", "*/*"),
            ("user-agent", concat!("atone/", env!("CARGO_PKG_VERSION"))),
        ];
        for (name, value) in basic.into_iter().chain(call.headers.iter()).chain(defaults) {
            if request.headers_ref().is_some_and(|headers| !headers.contains_key(name)) {
                request = request.header(name, value);
            }
        }
        request.body(call.body().to_vec().into())
    }

    /// Makes one attempt. A 2xx status confirms the call, and any other is a failure whose text has the start of the body.
    async fn post(&self, call: Call) -> Result<Receipt, Failure> {
        let request = self.request(&call).map_err(|error| root_cause(&error))?;
        let (head, body) =
            self.client.request(request).await.map_err(|error| root_cause(&error))?.into_parts();
        let body = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, MAX_RESPONSE).collect()).await;

        // With 409 the service declines the call, which is final for a saga's action. With 425 it says that it is still at work.
        let kind = match head.status {
            status if status.is_success() => return Ok(Receipt::Confirmed),
            StatusCode::CONFLICT => FailureKind::Declined,
            StatusCode::TOO_EARLY => FailureKind::InProgress,
            _ => FailureKind::Failed,
        };
        let text =
            self.excerpt(&body.ok().and_then(Result::ok).unwrap_or_default().to_bytes(), &call.headers);
        let separator = if text.is_empty() { "" } else { ": " };
        Err(Failure {
            why: format!("HTTP {}{separator}{text}", head.status.as_u16()),
            kind,
            retry_after: retry_after(&head.headers),
        })
    }

    /// The start of a response, for display. A service may repeat the credentials that it refuses, so those of the URL are masked.
    /// So is each long word in the values of `sent`, the call's own headers.
    fn excerpt(&self, body: &[u8], sent: &Headers) -> String {
        let of_url = self.account.iter().flat_map(|account| [account.token.as_str(), &account.password]);
        let of_headers =
            sent.iter().flat_map(|(_, value)| value.split(' ')).filter(|word| word.len() >= MIN_SECRET);
        let mut text = String::from_utf8_lossy(body).into_owned();
        for secret in of_url.chain(of_headers).filter(|secret| !secret.is_empty()) {
            text = text.replace(secret, "***");
        }
        text.chars().filter(|c| !c.is_control()).take(200).collect()
    }
}

impl Transport for Http {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Receipt, Failure>> {
        Box::pin(self.post(call))
    }

    // A service has paths below its URL, so it can run TCC branches and saga steps. A broker cannot.
    fn has_paths(&self) -> bool {
        true
    }

    // Connects without sending a call.
    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            self.connector
                .clone()
                .oneshot(self.url.clone())
                .await
                .map(drop)
                .map_err(|error| root_cause(&*error))
        })
    }
}

/// A failure with the message of the innermost error.
fn root_cause(error: &dyn Error) -> Failure {
    error.source().map_or_else(|| error.to_string().into(), root_cause)
}

/// The pause that a response asks for, in seconds or as a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok();
    text.parse::<u32>().ok().map(|seconds| Duration::from_secs(seconds.into())).or_else(until_date)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_has_two_forms() {
        let read = |text: &str| retry_after(&HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]));
        assert_eq!(read("5"), Some(Duration::from_secs(5)));
        assert!(read("Fri, 01 Jan 2100 00:00:00 GMT").is_some());
        assert_eq!(["-1", "soon", "Sat, 01 Jan 2000 00:00:00 GMT"].map(read), [None; 3]);
    }

    /// The failure of a call to a service that answers with the status 401 and this body. `account` stands before the URL's host.
    async fn failure_text(account: &str, headers: Headers, body: &str) -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = format!("name = 'a'\nurl = 'http://{account}{}'", listener.local_addr().unwrap());
        let http = Http::new(&toml::from_str(&config).unwrap(), None).unwrap();
        let service = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            let response =
                format!("HTTP/1.1 401 Unauthorized\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
            stream
        };
        let (result, _stream) = tokio::join!(http.post(Call { headers, ..Call::default() }), service);
        result.expect_err("the call fails").why
    }

    #[tokio::test]
    async fn a_failure_hides_the_credentials_that_its_response_repeats() {
        let bearer = Headers::from_iter([("Authorization".to_owned(), "Bearer sesame".to_owned())]);
        assert_eq!(
            failure_text("", bearer, "token sesame has expired\n").await,
            "HTTP 401: token *** has expired"
        );
        for password in ["sesame", "with:colon", "pw"] {
            let account = format!("clerk:{password}");
            let body = format!("got Basic {}, which is {account}", BASE64_STANDARD.encode(&account));
            let text = failure_text(&format!("{account}@"), Headers::default(), &body).await;
            assert_eq!(text, "HTTP 401: got Basic ***, which is clerk:***");
        }
    }

    #[test]
    fn the_content_type_follows_the_payload() {
        let of = |body: &[u8]| Call { payload: Some(body.into()), ..Call::default() }.content_type();
        let types = ["application/json", "text/plain; charset=utf-8", "application/octet-stream"];
        assert_eq!([of(b"{}"), of(b"{"), of(b"\"\xff\"")], types);
    }

    #[test]
    fn an_account_in_the_url_is_sent_as_basic_authentication() {
        let http =
            Http::new(&toml::from_str("name = 'a'\nurl = 'http://u:p@127.0.0.1'").unwrap(), None).unwrap();
        assert_eq!(http.request(&Call::default()).unwrap().headers()["authorization"], "Basic dTpw");
    }
}
